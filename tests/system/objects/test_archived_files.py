"""How programs and commands handle a file whose objects are in an archive storage class.

The tests change the class directly in the bucket, so the metadata does not record it. A restore can cause the same situation.
"""

from __future__ import annotations

import errno
import json
import os
import random
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from keelfs.admin.stores.moving import move
from keelfs.base.errors import ClientError
from keelfs.client.warmup.requests import CacheAction, name_of
from tests.kit.real.cluster import VOLUME, Cluster, answer
from tests.kit.real.gateways import Gateway, Keys, login, refused
from tests.kit.real.kernel_caches import sync_file_system
from tests.kit.stores.object_servers import CREDENTIALS
from tests.kit.stores.strict_s3 import StrictS3, place
from tests.kit.syscalls import copy_file_range
from tests.kit.waiting import wait_for

pytestmark = pytest.mark.full

DATA = random.Random(1).randbytes(4 << 20)
RECALL = "keelfs file recall"


@pytest.fixture(scope="module")
def s3() -> Iterator[StrictS3]:
    with StrictS3().running() as server, pytest.MonkeyPatch.context() as patch:
        for name, value in CREDENTIALS.items():
            patch.setenv(name, value)
        yield server
        assert not server.bucket.restores


@pytest.fixture(scope="module")
def site(module_home: Path, s3: StrictS3) -> Iterator[Cluster]:
    """old/cold is archived, and old/warm is not."""
    with Cluster(module_home, store=place(s3)) as cluster:
        (old := cluster.start_mounted() / "old").mkdir()
        (old / "cold").write_bytes(DATA)
        s3.bucket.set_class("GLACIER")
        (old / "warm").write_bytes(DATA)
        sync_file_system(old)
        cluster.unmount("mnt")
        cluster.mount("mnt")
        yield cluster


def assert_archived(path: Path, flags: int = 0, offset: int = 0) -> None:
    with open(os.open(path, flags), "rb", buffering=0) as file, pytest.raises(OSError, match="No medium") as caught:
        os.pread(file.fileno(), 4096, offset)
    assert caught.value.errno == errno.ENOMEDIUM


def test_reading_an_archived_file_fails_and_the_log_names_the_file(site: Cluster) -> None:
    cold = site.mountpoint / "old/cold"
    assert_archived(cold)
    assert_archived(cold, os.O_DIRECT)
    wait_for(lambda: RECALL in site.log("mnt"), "the log line")
    assert str(cold) in site.log("mnt")
    assert "object store" not in site.log("mnt")
    mapping = "import mmap; mmap.mmap(0, 0, prot=mmap.PROT_READ)[0]"
    with cold.open() as file:
        assert subprocess.call([sys.executable, "-c", mapping], stdin=file, cwd=site.home) == -signal.SIGBUS
    warmup = site.keelfs("warmup", cold.parent, check=False)
    assert warmup.returncode
    assert RECALL in warmup.stderr


def test_an_archived_file_can_be_cloned_and_written(site: Cluster) -> None:
    site.keelfs("file", "clone", site.mountpoint / "old/cold", clone := site.mountpoint / "clone")
    with clone.open("r+b", buffering=0) as file:
        os.pwrite(file.fileno(), b"x" * 5000, 8190)
        file.truncate(1 << 20)
    with clone.open("ab") as file:
        file.write(b"end")
    with clone.open("rb", buffering=0) as file:
        assert os.pread(file.fileno(), 4096, 8192) + os.pread(file.fileno(), 9, 1 << 20) == b"x" * 4096 + b"end"
    assert_archived(clone, offset=4096)
    compaction = site.keelfs("compact", clone, check=False)
    assert compaction.returncode
    assert RECALL in compaction.stderr
    clone.unlink()


def test_copying_an_archived_file_fails_like_reading_it(site: Cluster) -> None:
    copy = site.mountpoint / "copy"
    assert (
        "No medium"
        in subprocess.run(["cp", site.mountpoint / "old/cold", copy], capture_output=True, text=True, check=False).stderr
    )
    with (site.mountpoint / "old/cold").open() as source, copy.open("w") as target, pytest.raises(OSError, match="No medium"):
        copy_file_range(source.fileno(), target.fileno(), len(DATA))
    assert not copy.stat().st_size
    copy.unlink()


def test_copy_file_range_probes_only_one_segment_even_for_a_trashed_file(home: Path) -> None:
    with StrictS3().running() as s3, Cluster(home, store=place(s3), env=CREDENTIALS) as cluster:
        cluster.start("--trash-days", 1)
        (file := cluster.mount("writer") / "file").write_bytes(DATA * 2)
        file.unlink()
        cluster.unmount("writer")
        (removed,) = (cluster.mount("mnt") / ".trash").glob("*/0/*-file")
        s3.seen.clear()
        with removed.open() as source, (cluster.mountpoint / "copy").open("w") as target:
            assert copy_file_range(source.fileno(), target.fileno(), 1 << 30) == 2 * len(DATA)
        ranges = [fields["range"].removeprefix("bytes=").split("-") for _, key, _, fields in s3.seen if "/chunks/" in key]
        assert len(ranges) == 2  # a segment, and its block's checksums
        assert all(int(last) - int(first) < 64 << 10 for first, last in ranges)


def test_fsck_counts_archived_objects_and_does_not_treat_them_as_damage(site: Cluster, s3: StrictS3) -> None:
    report = answer(site, "fsck", "--deep", "--repair", "--yes", site.url)
    assert (report["clean"], report["archived"], report["unread"]) == (True, 1, 1)
    assert RECALL in str(report["repair"]["remarks"])
    site.keelfs("gc", site.url, "--delete")
    assert "GLACIER" in s3.bucket.classes().values()


def test_exports_and_mirrors_report_the_archived_data_that_they_skip(site: Cluster, s3: StrictS3) -> None:
    site.keelfs("backup", "verify", site.address)
    export = site.keelfs("export", f"{site.url}/old", place(s3, "out"), check=False)
    assert export.returncode
    assert RECALL in export.stderr
    assert list(s3.bucket.classes("out/")) == ["out/warm"]
    with site.mirror("far", "--store", f"file://{site.home}/copies") as far:
        far.server.start()
        wait_for(lambda: "1 archived blocks" in far.keelfs("mirror", "status", far.address, check=False).stdout, "the status")
        mirror_copy = far.keelfs("mirror", "copy", far.address, "--json", check=False)
        assert mirror_copy.returncode
        assert RECALL in mirror_copy.stderr
        assert json.loads(mirror_copy.stdout)["lost"] == []


def test_storage_class_prices_can_be_set_and_removed(site: Cluster) -> None:
    site.keelfs("volume", "set", site.url, "--price", "GLACIER=0.5", "--price", "STANDARD=2")
    assert answer(site, "volume", "set", site.url, "--price", "STANDARD=")["settings"]["prices"] == {"GLACIER": 0.5}


def test_gateways_refuse_to_read_or_copy_an_archived_file(site: Cluster) -> None:
    (keys := Keys(site)).add("team")
    with Gateway(keys) as gateway:
        with refused("InvalidObjectState"):
            gateway.client().get_object(Bucket="old", Key="cold")
        with refused("InvalidObjectState"):
            gateway.client().copy_object(Bucket="old", Key="copy", CopySource="old/cold")
    with Gateway(keys, "webdav") as gateway:
        assert gateway.send("COPY", "/old/cold", login() | {"Destination": "http://gateway/old/copy"})[0] == 409
        status, body = gateway.send("GET", "/old/cold", login())
        assert status == 409
        assert RECALL.encode() in body


def test_a_passthrough_mount_reports_archived_files(site: Cluster) -> None:
    site.keelfs("snapshot", "create", site.mountpoint / "old", "v1")
    mount = site.mount("passthrough", "--passthrough", "64MiB", url=f"{site.url}/old@v1")
    for name in ("cold", "warm"):
        os.getxattr(mount / name, name_of(CacheAction.FINISH, 0))
    assert_archived(mount / "cold")
    assert (mount / "warm").read_bytes() == DATA
    site.unmount("passthrough")
    site.keelfs("snapshot", "delete", site.mountpoint / "old", "v1")


def test_the_mounts_of_a_cache_group_report_archived_files(site: Cluster) -> None:
    names = [f"cache-group{number}" for number in range(2)]
    for mount in [site.mount(name, "--cache-group", "ours") for name in names]:
        assert_archived(mount / "old/cold")
        assert (mount / "old/warm").read_bytes() == DATA
        assert_archived(mount / "old/cold")
        site.keelfs("file", "clone", mount / "old/cold", clone := mount / mount.name)
        with clone.open("r+b", buffering=0) as file:
            file.write(b"written")
        clone.unlink()
    for name in names:
        assert "cannot fetch" not in site.log(name)
        site.unmount(name)


def test_a_move_to_another_store_is_refused_until_archived_data_is_recalled(site: Cluster, s3: StrictS3) -> None:
    """Keep this test last, because it takes the objects out of the archive class."""
    with site.admin() as client:
        with pytest.raises(ClientError, match="has archived data"):
            move(client, VOLUME, place(s3, "second"), print, settle_s=0)
        with pytest.raises(ClientError, match="1 blocks are archived"):
            move(client, VOLUME, place(s3, "second"), print, force=True, settle_s=0)
        report = answer(site, "fsck", "--deep", site.url)
        assert (report["clean"], report["unread"]) == (True, 1)
        assert_archived(site.mountpoint / "old/cold")
        s3.bucket.set_class("STANDARD")
        move(client, VOLUME, place(s3, "second"), print, settle_s=0)
    assert (site.mountpoint / "old/cold").read_bytes() == DATA
