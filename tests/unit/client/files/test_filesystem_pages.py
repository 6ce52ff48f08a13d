"""The kernel's pages of an open file across lost connections."""

from __future__ import annotations

import inspect
import os

import pytest

from keelfs.client.filesystem import FileSystem
from keelfs.client.operations import FATTR_SIZE
from keelfs.client.session.events import EXPIRED, LOST, RECONNECTED
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.attr_layout import VERSION_SHIFT, stamp
from tests.kit.client.local_meta import ROOT, LocalMeta
from tests.kit.client.local_mount import USER, Kernel, data_path


async def test_pages_are_dropped_again_after_a_read_that_races_with_a_reconnect(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: the mount assumed that the pages were already dropped, so reads returned stale data after the next outage."""
    meta, kernel = LocalMeta(), Kernel()
    meta.populate(ROOT, [b"f"])
    fs, ino, read = FileSystem(meta, data_path(meta)), meta.path(b"f").ino, meta.read
    fs.attach_kernel(kernel)
    fh = (await fs.io.open(ino, os.O_RDONLY, USER)).fh
    fs.cache.forget_all()

    async def overtaken(request: pb.Request) -> pb.Response:
        fs.cache.forget_all()
        return await read(request)

    monkeypatch.setattr(meta, "read", overtaken)
    reading = fs.io.read(ino, fh, 0, 4096)
    assert inspect.isawaitable(reading)
    await reading
    kernel.inodes.clear()
    fs.cache.forget_all()
    assert (ino, True) in kernel.inodes


async def test_a_second_open_also_drops_the_pages_until_the_first_open_has_finished() -> None:
    """The kernel drops the pages in the first caller's thread, which may run later than the second caller's."""
    meta = LocalMeta()
    meta.populate(ROOT, [b"f"])
    fs, ino = FileSystem(meta, data_path(meta)), meta.path(b"f").ino
    fs.attach_kernel(Kernel())
    first, second = [await fs.io.open(ino, os.O_RDONLY, USER) for _ in range(2)]
    assert (first.keep_cache, second.keep_cache) == (False, False)
    fs.io.read(ino, first.fh, 0, 4096)
    assert (await fs.io.open(ino, os.O_RDONLY, USER)).keep_cache


async def test_an_invalidation_passes_the_old_file_size_to_the_kernel_driver() -> None:
    """The driver needs the old size to check that a short read has shortened the file (fuseclient/kernel/file_ends.py)."""
    meta, kernel = LocalMeta(), Kernel()
    meta.populate(ROOT, [b"f"])
    fs, ino = FileSystem(meta, data_path(meta)), meta.path(b"f").ino
    fs.attach_kernel(kernel)
    meta.foreign(setattr=pb.SetAttr(ino=ino, valid=FATTR_SIZE, size=3000))
    await fs.io.open(ino, os.O_RDONLY, USER)
    meta.foreign(setattr=pb.SetAttr(ino=ino, valid=FATTR_SIZE, size=100))
    fs.cache.forget_all()
    assert kernel.old_sizes == [(ino, 3000)] * 2


@pytest.mark.parametrize("is_restored", [False, True])
async def test_pages_are_dropped_if_a_restored_cluster_reuses_the_file_version(
    monkeypatch: pytest.MonkeyPatch, is_restored: bool
) -> None:
    meta, kernel = LocalMeta(), Kernel()
    meta.populate(ROOT, [b"f"])
    monkeypatch.setattr(meta, "trusted_s", lambda: 1.0)
    fs, inode = FileSystem(meta, data_path(meta)), meta.path(b"f")
    fs.attach_kernel(kernel)
    await fs.io.open(inode.ino, os.O_RDONLY, USER)
    fs.reset(LOST)
    meta.attachment.stamps[inode.ino] = stamp(inode.version << VERSION_SHIFT, inode.ctime_ns + is_restored)
    fs.reset(RECONNECTED)
    assert kernel.inodes.count((inode.ino, True)) == is_restored
    await fs.close()


@pytest.mark.parametrize("reason", [LOST, EXPIRED])
async def test_a_closed_file_keeps_its_pages_unless_the_cluster_has_forgotten_the_session(reason: str) -> None:
    meta = LocalMeta()
    meta.populate(ROOT, [b"f"])
    fs, ino = FileSystem(meta, data_path(meta)), meta.path(b"f").ino
    fs.attach_kernel(Kernel())
    fs.table.release(ino, (await fs.io.open(ino, os.O_RDONLY, USER)).fh)
    fs.reset(reason)
    fs.reset(RECONNECTED)
    assert (await fs.io.open(ino, os.O_RDONLY, USER)).keep_cache == (reason == LOST)
