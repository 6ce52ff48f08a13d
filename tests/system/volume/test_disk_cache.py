"""The disk cache of real mounts of a volume in S3, on disks that fill up, are emptied, or hang."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

import keelfs as api
from tests.kit.real.cluster import Cluster, keelfs
from tests.kit.real.small_disk import fill, free_bytes
from tests.kit.stores.object_servers import Bucket
from tests.kit.waiting import wait_for

pytestmark = pytest.mark.full

MIB = 1 << 20
MODEL = os.urandom(6 * MIB)


@pytest.fixture(scope="module")
def bucket(moto: int) -> Iterator[Bucket]:
    with closing(Bucket(moto)) as new_bucket:
        yield new_bucket


@pytest.fixture(scope="module")
def site(bucket: Bucket, module_home: Path) -> Iterator[Cluster]:
    """A cluster whose mount `mnt`, which has no disk cache, has written the test files."""
    with Cluster(module_home, store=bucket.url, env=bucket.env) as cluster:
        cluster.start("--block-size", "256KiB")
        root = cluster.mount("mnt", "--cache-size", "0")
        for name, data in (("model", MODEL), ("other", MODEL[:MIB]), ("scan", MODEL * 2)):
            with (root / name).open("wb", buffering=0) as file:
                file.write(data)
                os.fsync(file.fileno())
        yield cluster


def cached_bytes(path: Path) -> int:
    return int(json.loads(keelfs("warmup", "--check", "--json", path, check=False).stdout)["cached_bytes"])


def hints(site: Cluster) -> list[str]:
    return [hint["cause"] for hint in json.loads(site.keelfs("top", site.address, "--json").stdout)["hints"]]


def test_a_warmed_model_is_not_evicted_by_a_checkpoint_a_scan_or_another_client(
    site: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    disks = [site.home / "one", site.home / "two"]
    root = site.mount("trainer", "--cache-dir", ":".join(map(str, disks)), "--cache-size", "14MiB")
    keelfs("warmup", root / "model")
    assert all(any(disk.glob("blocks/*/*/chunks/*/*/*")) for disk in disks)
    (root / "checkpoint").write_bytes(MODEL * 3)
    assert (root / "scan").read_bytes() == MODEL * 2
    for name, value in site.env.items():
        monkeypatch.setenv(name, value)
    with api.Volume(site.url, cache_dir=disks, cache_size="1MiB") as volume, volume.open("other", "rb") as file:
        assert file.read() == MODEL[:MIB]
    assert cached_bytes(root / "model") == len(MODEL)

    for disk in disks:
        shutil.rmtree(disk)
    assert cached_bytes(root / "model") == 0
    keelfs("warmup", root / "model")
    site.unmount("trainer")


def test_the_cache_shrinks_and_warns_when_its_disk_fills_up(site: Cluster) -> None:
    (disk := site.home / "node.cache").mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=20m", "keelfs-test", disk], check=True)
    try:
        root = site.mount("node", "--cache-free", "25%")
        keelfs("warmup", root / "model")
        fill(disk, 2 * MIB)
        wait_for(lambda: free_bytes(disk) >= 5 * MIB, "the cache to shrink")
        assert cached_bytes(root / "model") > 0
        fill(disk, MIB)
        wait_for(lambda: not any(disk.glob("blocks/*/*/chunks/*/*/*")), "the cache to give up")
        assert "--cache-free" in keelfs("warmup", root / "other", check=False).stderr
        assert (root / "model").read_bytes() == MODEL
        assert "--cache-free" in site.log("node")
        site.unmount("node")
    finally:
        subprocess.run(["umount", "-l", disk], check=True)


def test_a_mount_can_start_read_and_unmount_while_its_cache_disk_hangs(site: Cluster) -> None:
    disk = site.mount("disk", "--cache-size", 0, "--attr-cache", 0, "--entry-cache", 0) / "cache"
    early = site.mount("early", "--cache-dir", disk)
    keelfs("warmup", early / "model")
    site.mounts["disk"].send_signal(signal.SIGSTOP)
    try:
        assert (early / "model").read_bytes() == MODEL
        assert "hangs or fails" in keelfs("warmup", early / "other", check=False).stderr
        wait_for(lambda: "cache-disk-out" in hints(site), "the hint", every_s=1)
        assert (site.mount("late", "--cache-dir", disk, "--cache-group", "g") / "model").read_bytes() == MODEL
        site.unmount("late")
    finally:
        site.mounts["disk"].send_signal(signal.SIGCONT)
    wait_for(lambda: cached_bytes(early / "model") == len(MODEL), "the disk to come back", every_s=1)
    site.unmount("early")
