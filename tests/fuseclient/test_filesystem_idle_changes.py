"""Changes that leave everything but the ctime as it is: when the service hears of them, and which wait for its answer."""

from __future__ import annotations

import asyncio
import errno
import os
from contextlib import suppress
from typing import Any

import pytest
from local_meta import ROOT, LocalMeta
from local_mount import NS, SUPERUSER, mount
from test_filesystem_names import answer, at_once

from keelfs.base.errors import FsError
from keelfs.client.attr import times_of
from keelfs.client.files.idle_changes import UNANSWERED_MAX
from keelfs.client.filesystem import FileSystem
from keelfs.client.operations import IMMUTABLE_FL, AttrChanges, Caller, member
from keelfs.protos import meta_pb2 as pb
from tests.logs import capture_logs

pytestmark = pytest.mark.usefixtures("privileges")

MODE, UID, GID, MTIME, KILL_SUIDGID = 1, 2, 4, 32, 1 << 11
BY_ROOT, BY_OWNER, BY_OTHER = SUPERUSER, Caller(1000, 1000, 1), Caller(7, 7, 1)
TO_OWNER = AttrChanges(UID | GID | KILL_SUIDGID, 0, 1000, 1000, 0, 0, 0, 0)


@pytest.fixture
def meta(meta: LocalMeta) -> LocalMeta:
    meta.populate(ROOT, [b"f"])
    meta.foreign(setattr=pb.SetAttr(ino=meta.path(b"f").ino, valid=UID | GID, uid=1000, gid=1000))
    return meta


@pytest.fixture
async def fs(fs: FileSystem) -> FileSystem:
    await answer(fs.names.lookup(ROOT, b"f", BY_ROOT))
    return fs


def chmod(mode: int) -> AttrChanges:
    return AttrChanges(MODE, mode, 0, 0, 0, 0, 0, 0)


async def test_a_chown_to_the_owner_shows_at_once_and_goes_with_the_chmod_behind_it(fs: FileSystem, meta: LocalMeta) -> None:
    before = meta.path(b"f")
    chowned = await fs.attributes.setattr(before.ino, TO_OWNER, None, BY_ROOT)
    assert meta.changes == 0
    assert times_of(chowned)[2] > before.ctime_ns
    assert at_once(fs.attributes.getattr(before.ino, None)) == chowned
    meta.foreign(setattr=pb.SetAttr(ino=before.ino, valid=UID, uid=5), told=False)
    await fs.attributes.setattr(before.ino, chmod(0o600), None, BY_ROOT)
    after = meta.path(b"f")
    assert (after.uid, after.mode & 0o7777) == (5, 0o600), "the other mount's chown stays"
    await fs.close()
    assert meta.counts["setattr"] == 1


async def test_it_does_not_undo_what_another_mount_changes_before_it_is_sent(fs: FileSystem, meta: LocalMeta) -> None:
    before = meta.path(b"f")
    await fs.attributes.setattr(before.ino, chmod(before.mode & 0o7777), None, BY_ROOT)
    assert meta.changes == 0
    meta.foreign(setattr=pb.SetAttr(ino=before.ino, valid=MODE, mode=0o640))
    await fs.fsync(before.ino, 0, False)
    assert meta.changes == 1
    assert meta.path(b"f").mode & 0o7777 == 0o640


async def test_alone_it_is_told_a_moment_later_with_the_time_that_was_shown(fs: FileSystem, meta: LocalMeta) -> None:
    ino = meta.path(b"f").ino
    chowned = await fs.attributes.setattr(ino, TO_OWNER, None, BY_OWNER)
    await answer(fs.fsync(ino, 0, False))
    assert meta.counts["setattr"] == 1
    assert meta.inode(ino).ctime_ns == times_of(chowned)[2]
    assert at_once(fs.attributes.getattr(ino, None)).fields.version >> 20 == meta.inode(ino).version
    assert fs.fsync(ino, 0, False) is None


@pytest.mark.parametrize("look", ["getattr", "fsyncdir"])
async def test_whoever_asks_the_service_waits_until_it_has_heard(fs: FileSystem, meta: LocalMeta, look: str) -> None:
    ino = meta.path(b"f").ino
    chowned = await fs.attributes.setattr(ino, TO_OWNER, None, BY_ROOT)
    fs.cache.attrs.drop(ino)
    await answer(member(fs, look)(ino, None))
    assert meta.inode(ino).ctime_ns == times_of(chowned)[2]


@pytest.mark.parametrize(
    ("changes", "caller", "before"),
    [
        (AttrChanges(UID, 0, 0, 0, 0, 0, 0, 0), BY_ROOT, {}),
        (AttrChanges(GID, 0, 0, 0, 0, 0, 0, 0), BY_ROOT, {}),
        (AttrChanges(UID | MTIME, 0, 1000, 0, 0, 0, 5, 0), BY_ROOT, {}),
        (chmod(0o600), BY_OWNER, {}),
        (TO_OWNER, BY_OTHER, {}),
        (TO_OWNER, Caller(1000, 1000, 1, enforce=True), {}),
        (TO_OWNER, BY_ROOT, {"setattr": pb.SetAttr(valid=MODE, mode=0o4755)}),
        (TO_OWNER, BY_ROOT, {"setxattr": pb.SetXattr(name=b"security.capability", value=b"x")}),
        (TO_OWNER, BY_ROOT, {"set_flags": pb.SetFlags(flags=IMMUTABLE_FL)}),
    ],
    ids=["uid", "gid", "time", "mode", "no-right", "enforced", "set-id", "capability", "immutable"],
)
async def test_what_is_more_than_that_waits_for_the_service(
    fs: FileSystem, meta: LocalMeta, changes: AttrChanges, caller: Caller, before: dict[str, Any]
) -> None:
    ino = meta.path(b"f").ino
    for op, made in before.items():
        made.ino = ino
        meta.foreign(**{op: made})
    await answer(fs.attributes.getattr(ino, None))
    with suppress(FsError):
        await fs.attributes.setattr(ino, changes, None, caller)
    assert meta.counts["setattr"] == 1


async def test_set_id_bits_of_a_chmod_outlive_the_chown_before_it(fs: FileSystem, meta: LocalMeta) -> None:
    ino = meta.path(b"f").ino
    await fs.attributes.setattr(ino, TO_OWNER, None, BY_ROOT)
    await fs.attributes.setattr(ino, chmod(0o4755), None, BY_ROOT)
    assert [request.valid & (MODE | UID) for request in meta.asked("setattr")] == [MODE]


async def test_a_capability_is_given_after_the_chown_that_would_take_it(fs: FileSystem, meta: LocalMeta) -> None:
    ino = meta.path(b"f").ino
    await fs.attributes.setattr(ino, TO_OWNER, None, BY_ROOT)
    await fs.attributes.setxattr(ino, b"security.capability", b"x", 0, BY_ROOT)
    await fs.close()
    assert list(meta.counts)[-2:] == ["setattr", "setxattr"]


async def test_a_file_that_is_removed_at_once_is_no_failure(fs: FileSystem, meta: LocalMeta) -> None:
    with capture_logs() as logs:
        await fs.attributes.setattr(meta.path(b"f").ino, TO_OWNER, None, BY_ROOT)
        await fs.names.unlink(ROOT, b"f", BY_ROOT)
        await fs.close()
    assert meta.counts["setattr"] == 1
    assert not logs


async def test_beyond_a_number_of_them_they_wait_for_their_turn(fs: FileSystem, meta: LocalMeta) -> None:
    names = [b"n%d" % number for number in range(UNANSWERED_MAX + 1)]
    meta.populate(ROOT, names)
    inodes = [(await answer(fs.names.lookup(ROOT, name, BY_ROOT))).ino for name in names]
    to_root = AttrChanges(UID, 0, 0, 0, 0, 0, 0, 0)
    meta.holding = True
    for ino in inodes[:-1]:
        await fs.attributes.setattr(ino, to_root, None, BY_ROOT)
    one_more = asyncio.create_task(fs.attributes.setattr(inodes[-1], to_root, None, BY_ROOT))
    await asyncio.sleep(0)
    assert meta.counts["setattr"] == 1
    assert not one_more.done()
    meta.deliver()
    await one_more
    meta.holding = False


async def test_a_strong_mount_is_answered_by_the_service(meta: LocalMeta) -> None:
    fs = mount(meta, strong=True)
    ino = (await answer(fs.names.lookup(ROOT, b"f", BY_ROOT))).ino
    await fs.attributes.setattr(ino, TO_OWNER, None, BY_ROOT)
    assert meta.counts["setattr"] == 1


# the time of what was just written


async def written(fs: FileSystem, size: int) -> tuple[int, int]:
    attr, opened = await fs.io.create(ROOT, b"new", 0o600, 0, os.O_WRONLY, BY_ROOT)
    await answer(fs.io.write(attr.ino, opened.fh, 0, memoryview(bytes(size)), False))
    return attr.ino, opened.fh


@pytest.mark.parametrize(("size", "setattrs"), [(4096, 0), (4097, 1)])
async def test_the_commit_of_a_small_file_is_its_utimens(fs: FileSystem, meta: LocalMeta, size: int, setattrs: int) -> None:
    """tar's whole file: create, write, utimens, chown, chmod, close."""
    ino, fh = await written(fs, size)
    timed = await fs.attributes.setattr(ino, AttrChanges(MTIME, 0, 0, 0, 0, 0, 5 * NS, 0), fh, BY_ROOT)
    assert timed.fields.mtime_s == 5
    await fs.cache.settled()
    assert (meta.inode(ino).mtime_ns, meta.inode(ino).size) == (5 * NS, size)
    assert (meta.counts["commit_slices"], meta.counts["setattr"]) == (1, setattrs)
    await fs.attributes.setattr(ino, AttrChanges(UID | GID, 0, 0, 0, 0, 0, 0, 0), fh, BY_ROOT)
    await fs.attributes.setattr(ino, chmod(0o644), fh, BY_ROOT)
    assert fs.locks.flush(ino, fh, 0) is None
    fs.locks.release(ino, fh)
    await fs.close()
    assert (meta.counts["create"], meta.counts["commit_slices"], meta.counts["setattr"]) == (1, 1, setattrs + 1)


async def test_a_commit_that_was_sent_before_has_not_set_the_time(fs: FileSystem, meta: LocalMeta) -> None:
    ino, fh = await written(fs, 10)
    file = fs.cache.files[ino].data
    real = file.flush

    async def flush() -> object:
        """As if another flush had just made the commit, with the time of the write."""
        file.mtime_ns = file.written_ns
        return await real()

    file.flush = flush
    await fs.attributes.setattr(ino, AttrChanges(MTIME, 0, 0, 0, 0, 0, 5 * NS, 0), fh, BY_ROOT)
    assert meta.inode(ino).mtime_ns == 5 * NS


async def test_what_could_not_be_stored_with_its_time_is_left_for_the_close(fs: FileSystem, meta: LocalMeta) -> None:
    ino, fh = await written(fs, 10)
    meta.failures["commit_slices"] = errno.ENOSPC
    await fs.attributes.setattr(ino, AttrChanges(MTIME, 0, 0, 0, 0, 0, 5 * NS, 0), fh, BY_ROOT)
    assert (meta.inode(ino).mtime_ns, meta.inode(ino).size) == (5 * NS, 0)
    meta.failures.clear()
    await answer(fs.locks.flush(ino, fh, 0))
    assert (meta.inode(ino).mtime_ns, meta.inode(ino).size) == (5 * NS, 10)
