"""`keelfs warmup` on real mounts of a volume in S3."""

from __future__ import annotations

import errno
import json
import os
import random
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from keelfs.admin.mounting import warming
from keelfs.base.part import Part
from keelfs.client.warmup.requests import PIECE_BYTES, CacheAction, name_of
from keelfs.client.warmup.samples import MISSES_MIN
from keelfs.csi.node import child
from tests.kit.real.cluster import Cluster, keelfs
from tests.kit.stores.lake import Lake
from tests.kit.stores.object_servers import Bucket
from tests.kit.waiting import wait_for

pytestmark = pytest.mark.full

MIB = 1 << 20
SIZES = {"models/large": 9 * MIB, "models/deep/small": 100_000, "models/inline": 10, "other": 9 * MIB, "pinned": 6 * MIB}
MODELS = 9 * MIB + 100_000
NOBODY = 65534


def contents(name: str) -> bytes:
    return random.Random(name).randbytes(SIZES[name])


@pytest.fixture(scope="module")
def bucket(moto: int) -> Iterator[Bucket]:
    with closing(Bucket(moto)) as bucket:
        yield bucket


@pytest.fixture(scope="module")
def site(bucket: Bucket, module_home: Path) -> Iterator[Cluster]:
    """`mnt` has written the files and has no cache. `r` has a cache of 12 MiB."""
    with Cluster(module_home, store=bucket.url, env=bucket.env) as cluster:
        cluster.start("--block-size", "1MiB")
        root = cluster.mount("mnt", "--cache-size", "0")
        (root / "models/deep").mkdir(parents=True)
        for name in SIZES:
            (root / name).write_bytes(contents(name))
        (root / "models/link").symlink_to("large")
        (root / "models/outside").symlink_to("/etc/passwd")
        (root / "models/loop").symlink_to("..")
        cluster.mount("r", "--cache-size", "12MiB")
        yield cluster


@pytest.fixture
def r(site: Cluster) -> Path:
    warmup(site.home / "r", "--evict")
    return site.home / "r"


def warmup(*words: object, code: int = 0, said: str = "") -> dict[str, Any]:
    process = keelfs("warmup", *words, "--json", check=False, stdin=said)
    assert process.returncode == code, process.stdout + process.stderr
    report: dict[str, Any] = json.loads(process.stdout)
    return report


def test_a_warm_up_fetches_only_what_is_missing(r: Path) -> None:
    assert warmup(r / "models", "--check", code=3)["cached_bytes"] == 0
    assert warmup("--files-from", "-", said=f"{r}/models/deep/small\n")["fetched_bytes"] == 100_000
    report = warmup(r / "models")
    assert report.pop("seconds") > 0
    assert report == {
        "files": 3,
        "bytes": MODELS,
        "cached_bytes": MODELS,
        "fetched_bytes": 9 * MIB,
        "pinned_bytes": 0,
        "evicted_bytes": 0,
        "files_with_copy": 0,
        "files_to_copy": 0,
        "stopped": None,
        "failed": 0,
        "failures": [],
    }
    assert "(100%)" in keelfs("warmup", r / "models", "--check").stdout
    assert warmup(r / "models/link", "--evict")["evicted_bytes"] == 9 * MIB
    assert warmup(r / "models", "--check", code=3)["cached_bytes"] == 100_000


def test_warmed_files_need_no_store_and_failed_files_are_listed(site: Cluster, bucket: Bucket, r: Path) -> None:
    before = bucket.keys()
    for name in ("warm", "lost"):
        (site.mountpoint / name).write_bytes(name.encode() * 500_000)
    warmup(r / "warm")
    for key in bucket.keys().keys() - before.keys():
        bucket.delete(key)
    report = warmup(r / "warm", r / "lost", r / "absent", "/etc/passwd", code=3)
    assert {failure["path"] for failure in report["failures"]} == {str(r / "lost"), str(r / "absent"), "/etc/passwd"}
    site.unmount("r")  # drops its memory cache
    assert (site.mount("r", "--cache-size", "12MiB") / "warm").read_bytes() == b"warm" * 500_000
    for name in ("warm", "lost"):
        (site.mountpoint / name).unlink()


def test_pinned_files_are_not_evicted_by_another_warm_up(r: Path) -> None:
    assert warmup(r / "pinned", "--pin")["pinned_bytes"] == 6 * MIB
    process = keelfs("warmup", r / "other", check=False)
    assert process.returncode == 3
    assert "cannot hold all" in process.stderr
    assert warmup(r / "pinned", "--check")["cached_bytes"] == 6 * MIB
    assert "90%" in warmup(r / "other", "--pin", code=3)["stopped"]


def test_warming_a_huge_sparse_file_fetches_only_its_data(site: Cluster, r: Path) -> None:
    with (site.mountpoint / "sparse").open("wb") as file:
        file.seek(1 << 50)
        file.write(b"x" * 10_000)
    assert warmup(r / "sparse")["fetched_bytes"] == 10_000


def test_reading_many_small_files_prefetches_the_rest_of_the_directory(site: Cluster, r: Path) -> None:
    (site.mountpoint / "samples").mkdir()
    for number in range(MISSES_MIN + 8):
        with (site.mountpoint / f"samples/{number}").open("wb", buffering=0) as file:
            file.write(bytes(5000))
            os.fsync(file.fileno())  # one object per file
    for number in range(MISSES_MIN):
        assert (r / f"samples/{number}").read_bytes() == bytes(5000)
    wait_for(lambda: not keelfs("warmup", "--check", r / "samples", check=False).returncode, "the prefetch", every_s=0.2)


def test_warmup_explains_usage_errors(site: Cluster, r: Path) -> None:
    for words, text in (
        ((site.mountpoint / "other",), "no disk cache"),
        ((r / "other", "--group"), "no cache group"),
        ((r, "--pin", "--evict"), "exclude each other"),
    ):
        process = keelfs("warmup", *words, check=False)
        assert (process.returncode, text in process.stderr) == (2, True), process.stderr


def test_warmup_check_fails_if_it_finds_no_files(tmp_path: Path) -> None:
    (tmp_path / "list").touch()
    assert "no files" in warmup("--check", "--files-from", tmp_path / "list", code=3)["stopped"]


def test_warmup_of_a_url_prints_advice_and_no_table() -> None:
    process = keelfs("warmup", "keel://host/volume/model", check=False)
    assert (process.returncode, process.stdout, "below a mountpoint" in process.stderr) == (3, "", True), process.stderr


def _errno_as_nobody(path: Path, action: CacheAction) -> int:
    script = "import os, sys\ntry: os.getxattr(*sys.argv[1:])\nexcept OSError as error: sys.exit(error.errno)"
    command = ["/usr/bin/python3", "-I", "-S", "-c", script, path.name, name_of(action, 0).decode()]
    return subprocess.run(command, cwd=path.parent, user=NOBODY, group=NOBODY, extra_groups=[], check=False).returncode


def test_plain_users_can_warm_readable_files_but_cannot_pin_or_evict(site: Cluster, r: Path) -> None:
    (site.mountpoint / "pinned").chmod(0o600)
    (site.mountpoint / "other").chmod(0o644)
    assert _errno_as_nobody(r / "other", CacheAction.FETCH) == 0
    assert _errno_as_nobody(r / "pinned", CacheAction.FETCH) == errno.EACCES
    assert _errno_as_nobody(r / "other", CacheAction.PIN) == _errno_as_nobody(r / "other", CacheAction.EVICT) == errno.EPERM
    squashed = site.mount("squashed", "--squash", "all")
    assert [failure["why"] for failure in warmup(squashed / "pinned", squashed / "other", code=3)["failures"]] == [
        "Permission denied"
    ]
    site.unmount("squashed")


def test_plain_users_cannot_pin_through_an_overlay_mounted_by_root(site: Cluster, r: Path, home: Path) -> None:
    (site.mountpoint / "other").chmod(0o644)
    for name in ("empty", "merged"):
        (home / name).mkdir()
    subprocess.run(["mount", "-t", "overlay", "x", "-o", f"lowerdir={r}:{home}/empty", home / "merged"], check=True)
    try:
        assert _errno_as_nobody(home / "merged/other", CacheAction.CHECK) == 0
        assert _errno_as_nobody(home / "merged/other", CacheAction.PIN) == errno.EPERM
    finally:
        subprocess.run(["umount", home / "merged"], check=True)


def test_the_csi_node_plugin_warms_files_with_cache_requests(r: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert SIZES["other"] > PIECE_BYTES
    monkeypatch.delattr(child, "_READ_BYTES")  # it must not fall back to reading
    assert child.warm(str(r), ["other"]) == SIZES["other"]
    warmup(r / "other", "--check")


def test_a_cache_group_stores_each_block_once(site: Cluster) -> None:
    first = site.mount("first", "--cache-group", "g", "--group-timeout", "60s")
    site.mount("second", "--cache-group", "g", "--group-timeout", "60s", "--driver", "pyfuse3")
    wait_for(lambda: "members=2" in site.log("first"), "the second member")
    assert warmup(first / "other", "--group")["fetched_bytes"] == 9 * MIB
    assert warmup(site.home / "second/other", "--group")["fetched_bytes"] == 0
    assert warmup(first / "other", "--group", "--check")["cached_bytes"] == 9 * MIB
    assert warmup(first / "other")["cached_bytes"] == 9 * MIB
    assert warmup(first / "other", "--group", "--evict")["evicted_bytes"] == 9 * MIB
    assert warmup(site.home / "second/other", "--check", code=3)["cached_bytes"] == 0
    warmup(first / "pinned", "--pin")
    warmup(site.home / "second/pinned", "--group", "--evict")
    warmup(first / "pinned", "--check")


def test_the_part_option_splits_a_large_file_only_in_a_group_warm_up() -> None:
    large = warming.WarmupFile("large", 64 * PIECE_BYTES, False, (1, 100))
    files = [large, *(warming.WarmupFile(str(ino), 10, False, (1, ino)) for ino in range(20))]

    def pieces(part_files: list[warming.WarmupFile]) -> list[tuple[str, int]]:
        return [
            (file.path, offset) for file in part_files for offset in range(0, file.size, PIECE_BYTES) if file.has_piece(offset)
        ]

    for by_piece, sharers in ((True, 3), (False, 1)):
        parts = [pieces(warming.files_of_part(files, Part(index, 3), by_piece=by_piece)) for index in range(3)]
        assert sorted(piece for part in parts for piece in part) == sorted(pieces(files))
        assert sum("large" in dict(part) for part in parts) == sharers


def test_warm_up_parts_on_different_mounts_together_cover_all_imported_files(site: Cluster, moto: int) -> None:
    with closing(Lake(moto)) as lake:
        sizes = {"large": 17 * MIB} | {f"packed/{number}": 10_000 + number for number in range(9)}
        for name, size in sizes.items():
            lake.put(name, random.Random(name).randbytes(size))
        site.keelfs("import", lake.url(), site.mountpoint / "imported")
    tops = [site.mount(name, "--cache-group", "parts", "--group-timeout", "60s") / "imported" for name in ("p0", "p1")]
    wait_for(lambda: all("members=2" in site.log(name) for name in ("p0", "p1")), "both members")
    paths = [[tops[0]], [tops[1] / "packed", tops[1] / "large"], [tops[1]]]
    reports = [warmup(*paths[index], "--group", "--part", f"{index}/3") for index in range(3)]
    assert (
        sum(report["bytes"] for report in reports)
        == warmup(tops[0], "--group", "--check")["cached_bytes"]
        == sum(sizes.values())
    )
    assert sorted(warmup(tops[0] / "large", "--part", f"{index}/2")["cached_bytes"] for index in range(2)) == [0, 17 * MIB]
