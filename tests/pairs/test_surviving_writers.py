"""Programs that keep a file open for writing while their mount loses its session. The mount has takeover."""

from __future__ import annotations

import contextlib
import errno
import mmap
import os
import shutil
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest

from tests.kit.outcomes import errno_of
from tests.kit.real.backed import SIZE
from tests.kit.real.cluster import Cluster, frozen
from tests.kit.real.held_mounts import Held, children, mounted
from tests.kit.servers.disk_images import clone_disk
from tests.kit.waiting import wait_for

pytestmark = pytest.mark.full


@pytest.fixture
def mount(home: Path) -> Iterator[Held]:
    with Cluster(home) as cluster:
        cluster.start()
        cluster.keelfs("grant", "add", "team", cluster.url)
        cluster.keelfs("token", "create", cluster.url, "--grant", "team", "--out", home / "token")
        with mounted(held_mount := Held(cluster, "held"), "--token-file", home / "token"):
            (held_mount.path / "model").write_bytes(b"o" * SIZE)
            yield held_mount


@contextlib.contextmanager
def mapped(mount: Held) -> Iterator[tuple[int, mmap.mmap]]:
    fd = os.open(mount.path / "model", os.O_RDWR)
    try:
        with mmap.mmap(fd, 0) as mapping:
            yield fd, mapping
    finally:
        errno_of(os.close, fd)


def stored(mount: Held) -> bytes:
    return (mount.cluster.mount("other") / "model").read_bytes()[:4]


def restore(cluster: Cluster, until: datetime) -> None:
    with cluster.admin() as client:
        store = client.backup_settings().store
        client.flush_backups()
    cluster.kill(*cluster.nodes)
    shutil.rmtree(cluster.data())
    cluster.keelfs("backup", "restore", store, "--data", cluster.data(), "--until", until.isoformat())
    cluster.server.start()


def test_open_writers_continue_after_access_is_granted_again(mount: Held) -> None:
    cluster = mount.cluster
    with mapped(mount) as (fd, mapping):
        cluster.keelfs("grant", "revoke", "team", cluster.url)
        wait_for(lambda: errno_of(os.listdir, mount.path) == errno.EACCES, "the revocation")
        cluster.keelfs("grant", "add", "team", cluster.url)
        wait_for(lambda: not errno_of(os.listdir, mount.path), "the new session")
        os.write(fd, b"a")
        mount.kill_worker()
        os.write(fd, b"b")
        mapping[2:3] = b"c"
        os.fsync(fd)
    assert stored(mount) == b"abco"


@pytest.mark.parametrize("during_takeover", [False, True])
def test_writers_opened_before_a_restore_get_eio_and_store_nothing(mount: Held, during_takeover: bool) -> None:
    cluster = mount.cluster
    with mapped(mount) as (fd, mapping):
        os.fsync(fd)
        kept = datetime.now(UTC)
        os.pwrite(fd, b"lost", 0)  # a restore that loses nothing fences nobody
        os.fsync(fd)
        with mount.pause() if during_takeover else contextlib.nullcontext():
            restore(cluster, kept)
        wait_for(lambda: not errno_of((mount.path / "new").touch), "the new session")
        for offset, event in enumerate((lambda: None, mount.kill_worker)):
            event()
            mapping[offset : offset + 1] = b"x"
            assert [errno_of(os.write, fd, b"x"), errno_of(os.fsync, fd)] == [errno.EIO] * 2
    with mapped(mount) as (fd, mapping):
        mapping[2:3] = b"n"
        os.fsync(fd)
    assert stored(mount) == b"oono"


def test_a_writer_gets_eio_after_a_start_from_a_disk_that_is_older_than_its_mount(home: Path) -> None:
    with Cluster(home) as cluster:
        cluster.start()
        (cluster.mount("first") / "log").touch()
        cluster.unmount("first")
        cluster.server.stop()
        clone_disk(cluster.data(), home / "copy")
        cluster.server.start()
        with mounted(mount := Held(cluster, "held")):
            fd = os.open(mount.path / "log", os.O_WRONLY | os.O_SYNC)
            os.write(fd, b"lost")
            with frozen(children(mount.holder)[0]):
                cluster.kill(*cluster.nodes)
                shutil.rmtree(cluster.data())
                (home / "copy").rename(cluster.data())
                cluster.server.start()
                with open(cluster.mount("other") / "log", "wb") as log:
                    for _ in range(20):  # the file's version overtakes the lost one
                        os.pwrite(log.fileno(), b"n", 0)
                        os.fsync(log)
            wait_for(lambda: not errno_of((mount.path / "new").touch), "the new session")
            assert [errno_of(os.write, fd, b"more"), errno_of(os.close, fd)] == [errno.EIO] * 2
            assert (mount.path / "log").read_bytes() == b"n"
