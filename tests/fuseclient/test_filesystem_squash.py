"""Squashed callers at the client: who is mapped, and that the server is asked to check them."""

from __future__ import annotations

import os

import pytest
from local_meta import ROOT, LocalMeta
from local_mount import SUPERUSER, USER, data_path
from test_filesystem_names import answer

from keelfs.base.errors import FsError
from keelfs.client.operations import Caller, Changes
from keelfs.client.squash import Squash, SquashedFileSystem
from keelfs.protos import meta_pb2 as pb

pytestmark = pytest.mark.usefixtures("privileges")

FATTR_SIZE, FATTR_KILL = 1 << 3, 1 << 11


@pytest.fixture
def meta(meta: LocalMeta) -> LocalMeta:
    meta.populate(ROOT, [b"f"])
    return meta


def chmod(meta: LocalMeta, ino: int, mode: int) -> None:
    """By another mount."""
    meta.foreign(setattr=pb.SetAttr(ino=ino, valid=1, mode=mode))


def last(meta: LocalMeta, op: str) -> tuple[int, int, bool]:
    """Whose the last such request was, and whether the service checks their permissions."""
    cred = meta.asked(op)[-1].cred
    return cred.uid, cred.gid, cred.enforce


@pytest.mark.parametrize(
    ("who", "uid", "mapped"),
    [("none", 0, False), ("none", 7, False), ("root", 0, True), ("root", 7, False), ("all", 0, True), ("all", 7, True)],
)
def test_who_is_mapped(who: str, uid: int, mapped: bool) -> None:
    assert Squash(who).maps(Caller(uid, uid, 1)) == mapped


async def test_changes_of_mapped_callers_are_enforced_and_of_others_not(meta: LocalMeta) -> None:
    fs = SquashedFileSystem(meta, data_path(meta), Squash("root", 99, 98))
    chmod(meta, ROOT, 0o777)
    await fs.mkdir(ROOT, b"d", 0o755, 0, SUPERUSER)
    assert last(meta, "mkdir") == (99, 98, True)
    await fs.mkdir(ROOT, b"e", 0o755, 0, USER)
    assert last(meta, "mkdir") == (USER.uid, USER.gid, False)
    await fs.unlink(ROOT, b"f", SUPERUSER)
    assert last(meta, "unlink") == (99, 98, True)
    await fs.tmpfile(ROOT, 0o644, 0, os.O_RDWR, SUPERUSER)
    assert last(meta, "tmpfile") == (99, 98, True)


async def test_what_is_known_is_not_told_to_a_mapped_caller_unasked(meta: LocalMeta) -> None:
    fs = SquashedFileSystem(meta, data_path(meta), Squash("root"))
    await answer(fs.lookup(ROOT, b"f", USER))
    chmod(meta, ROOT, 0o700)
    assert await answer(fs.lookup(ROOT, b"f", USER)) is not None
    for action in (fs.lookup(ROOT, b"f", SUPERUSER), fs.opendir(ROOT, SUPERUSER), fs.access(ROOT, 4, SUPERUSER)):
        with pytest.raises(FsError, match="EACCES"):
            await answer(action)
    assert await answer(fs.access(ROOT, 4, USER)) is None
    chmod(meta, ROOT, 0o755)
    assert await answer(fs.lookup(ROOT, b"none", SUPERUSER)) is None


async def test_a_truncation_that_is_refused_forgets_nothing(meta: LocalMeta) -> None:
    """The client drops what lies beyond the new end before it sends the change."""
    fs = SquashedFileSystem(meta, data_path(meta), Squash("root"))
    ino = meta.path(b"f").ino
    opened = await answer(fs.open(ino, os.O_WRONLY, USER))
    fs.write(ino, opened.fh, 0, memoryview(b"kept"), False)
    with pytest.raises(FsError):
        await fs.setattr(ino, Changes(FATTR_SIZE, 0, 0, 0, 0, 0, 0, 0), None, SUPERUSER)
    await answer(fs.flush(ino, opened.fh, 0))
    assert meta.content(ino) == b"kept"


async def test_through_a_descriptor_nothing_is_checked_but_set_id_falls(meta: LocalMeta) -> None:
    fs = SquashedFileSystem(meta, data_path(meta), Squash("root"))
    ino = meta.path(b"f").ino
    chmod(meta, ino, 0o666)
    opened = await answer(fs.open(ino, os.O_WRONLY, SUPERUSER))
    assert last(meta, "open")[2]
    chmod(meta, ino, 0o644)
    await fs.setattr(ino, Changes(FATTR_SIZE, 0, 0, 0, 5, 0, 0, 0), opened.fh, SUPERUSER)
    assert meta.asked("setattr")[-1].valid == FATTR_SIZE | FATTR_KILL
    chmod(meta, ino, 0o4644)
    await answer(fs.write(ino, opened.fh, 0, memoryview(b"x"), False))
    await answer(fs.flush(ino, opened.fh, 0))
    assert not meta.inode(ino).mode & 0o4000
    chmod(meta, ino, 0o4644)
    await answer(fs.fallocate(ino, opened.fh, 0, 100, 0, SUPERUSER))
    assert not meta.inode(ino).mode & 0o4000
    fs.release(ino, opened.fh)
    assert not fs._theirs
