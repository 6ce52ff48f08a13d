"""A utimens of a file that was just written: it shares the request that commits the data."""

from __future__ import annotations

import errno
import os

import pytest

from keelfs.client.filesystem import FileSystem
from keelfs.client.operations import AttrChanges
from tests.kit.client.kernel_calls import answer
from tests.kit.client.local_meta import ROOT, LocalMeta
from tests.kit.client.local_mount import NS, SUPERUSER

pytestmark = pytest.mark.usefixtures("privileges")

MODE, UID, GID, MTIME = 1, 2, 4, 32
BY_ROOT = SUPERUSER


def chmod(mode: int) -> AttrChanges:
    return AttrChanges(MODE, mode, 0, 0, 0, 0, 0, 0)


async def create_and_write(fs: FileSystem, size: int) -> tuple[int, int]:
    attr, opened = await fs.io.create(ROOT, b"new", 0o600, 0, os.O_WRONLY, BY_ROOT)
    await answer(fs.io.write(attr.ino, opened.fh, 0, memoryview(bytes(size)), False))
    return attr.ino, opened.fh


@pytest.mark.parametrize(("size", "setattrs"), [(4096, 0), (4097, 1)])
async def test_utimens_of_a_small_file_is_merged_into_its_commit(
    fs: FileSystem, meta: LocalMeta, size: int, setattrs: int
) -> None:
    """These are all the calls that tar makes for a file: create, write, utimens, chown, chmod, close."""
    ino, fh = await create_and_write(fs, size)
    attr = await fs.attributes.setattr(ino, AttrChanges(MTIME, 0, 0, 0, 0, 0, 5 * NS, 0), fh, BY_ROOT)
    assert attr.fields.mtime_s == 5
    await fs.cache.settled()
    assert (meta.inode(ino).mtime_ns, meta.inode(ino).size) == (5 * NS, size)
    assert (meta.counts["commit_slices"], meta.counts["setattr"]) == (1, setattrs)
    await fs.attributes.setattr(ino, AttrChanges(UID | GID, 0, 0, 0, 0, 0, 0, 0), fh, BY_ROOT)
    await fs.attributes.setattr(ino, chmod(0o644), fh, BY_ROOT)
    assert fs.locks.flush(ino, fh, 0) is None
    fs.locks.release(ino, fh)
    await fs.close()
    assert (meta.counts["create"], meta.counts["commit_slices"], meta.counts["setattr"]) == (1, 1, setattrs + 2)


async def test_utimens_takes_effect_if_another_flush_commits_first(fs: FileSystem, meta: LocalMeta) -> None:
    ino, fh = await create_and_write(fs, 10)
    file = fs.cache.files[ino].data
    real_flush = file.flush

    async def flush() -> object:
        """As if another flush had just made the commit, with the time of the write."""
        file.mtime_ns = file.written_ns
        return await real_flush()

    file.flush = flush
    await fs.attributes.setattr(ino, AttrChanges(MTIME, 0, 0, 0, 0, 0, 5 * NS, 0), fh, BY_ROOT)
    assert meta.inode(ino).mtime_ns == 5 * NS


async def test_close_retries_a_commit_that_failed_during_utimens(fs: FileSystem, meta: LocalMeta) -> None:
    ino, fh = await create_and_write(fs, 10)
    meta.failures["commit_slices"] = errno.ENOSPC
    await fs.attributes.setattr(ino, AttrChanges(MTIME, 0, 0, 0, 0, 0, 5 * NS, 0), fh, BY_ROOT)
    assert (meta.inode(ino).mtime_ns, meta.inode(ino).size) == (5 * NS, 0)
    meta.failures.clear()
    await answer(fs.locks.flush(ino, fh, 0))
    assert (meta.inode(ino).mtime_ns, meta.inode(ino).size) == (5 * NS, 10)
