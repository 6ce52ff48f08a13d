"""Squashed callers at the client: who is mapped, and that the server is asked to check them."""

from __future__ import annotations

import inspect
import os

import pytest

from keelfs.base.errors import FsError
from keelfs.client import operations
from keelfs.client.filesystem import FileSystem
from keelfs.client.operations import AttrChanges, Caller, member
from keelfs.client.squash import Squash, SquashedCalls
from keelfs.protos import meta_pb2 as pb
from tests.kit.client.kernel_calls import answer
from tests.kit.client.local_meta import ROOT, LocalMeta
from tests.kit.client.local_mount import SUPERUSER, USER, data_path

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
    return cred.uid, cred.gid, not cred.skip_checks


@pytest.mark.parametrize(
    ("who", "uid", "mapped"),
    [("none", 0, False), ("none", 7, False), ("root", 0, True), ("root", 7, False), ("all", 0, True), ("all", 7, True)],
)
def test_who_is_mapped(who: str, uid: int, mapped: bool) -> None:
    assert Squash(who).maps(Caller(uid, uid, 1)) == mapped


async def test_no_operation_with_a_caller_bypasses_squashing(meta: LocalMeta) -> None:
    """A wrapper passes on every call that it does not define, so a new operation would run with root's own rights."""
    files = FileSystem(meta, data_path(meta))
    squashed = SquashedCalls(files, Squash("root"))
    with_caller = [
        name
        for protocol in (operations.Operations, *operations._PARTS.values())
        for name, function in inspect.getmembers(protocol, inspect.isfunction)
        if "Caller" in function.__annotations__.values()
    ]
    assert {"lookup", "setattr", "copy_range", "opendir"} <= set(with_caller)
    assert [name for name in with_caller if member(squashed, name) == member(files, name)] == []


async def test_changes_of_mapped_callers_are_enforced_and_of_others_not(meta: LocalMeta) -> None:
    fs = SquashedCalls(FileSystem(meta, data_path(meta)), Squash("root", 99, 98))
    chmod(meta, ROOT, 0o777)
    await fs.names.mkdir(ROOT, b"d", 0o755, 0, SUPERUSER)
    assert last(meta, "mkdir") == (99, 98, True)
    await fs.names.mkdir(ROOT, b"e", 0o755, 0, USER)
    assert last(meta, "mkdir") == (USER.uid, USER.gid, False)
    await fs.names.unlink(ROOT, b"f", SUPERUSER)
    assert last(meta, "unlink") == (99, 98, True)
    await fs.io.tmpfile(ROOT, 0o644, 0, os.O_RDWR, SUPERUSER)
    assert last(meta, "tmpfile") == (99, 98, True)


async def test_what_is_known_is_not_told_to_a_mapped_caller_unasked(meta: LocalMeta) -> None:
    fs = SquashedCalls(FileSystem(meta, data_path(meta)), Squash("root"))
    await answer(fs.names.lookup(ROOT, b"f", USER))
    chmod(meta, ROOT, 0o700)
    assert await answer(fs.names.lookup(ROOT, b"f", USER)) is not None
    for action in (
        fs.names.lookup(ROOT, b"f", SUPERUSER),
        fs.listings.opendir(ROOT, SUPERUSER),
        fs.attributes.access(ROOT, 4, SUPERUSER),
    ):
        with pytest.raises(FsError, match="EACCES"):
            await answer(action)
    assert await answer(fs.attributes.access(ROOT, 4, USER)) is None
    chmod(meta, ROOT, 0o755)
    assert await answer(fs.names.lookup(ROOT, b"none", SUPERUSER)) is None


async def test_a_truncation_that_is_refused_forgets_nothing(meta: LocalMeta) -> None:
    """The client drops what lies beyond the new end before it sends the change."""
    fs = SquashedCalls(FileSystem(meta, data_path(meta)), Squash("root"))
    ino = meta.path(b"f").ino
    opened = await answer(fs.io.open(ino, os.O_WRONLY, USER))
    fs.io.write(ino, opened.fh, 0, memoryview(b"kept"), False)
    with pytest.raises(FsError):
        await fs.attributes.setattr(ino, AttrChanges(FATTR_SIZE, 0, 0, 0, 0, 0, 0, 0), None, SUPERUSER)
    await answer(fs.locks.flush(ino, opened.fh, 0))
    assert meta.content(ino) == b"kept"


async def test_through_a_descriptor_nothing_is_checked_but_set_id_falls(meta: LocalMeta) -> None:
    fs = SquashedCalls(FileSystem(meta, data_path(meta)), Squash("root"))
    ino = meta.path(b"f").ino
    chmod(meta, ino, 0o666)
    opened = await answer(fs.io.open(ino, os.O_WRONLY, SUPERUSER))
    assert last(meta, "open")[2]
    chmod(meta, ino, 0o644)
    await fs.attributes.setattr(ino, AttrChanges(FATTR_SIZE, 0, 0, 0, 5, 0, 0, 0), opened.fh, SUPERUSER)
    assert meta.asked("setattr")[-1].valid == FATTR_SIZE | FATTR_KILL
    chmod(meta, ino, 0o4644)
    await answer(fs.io.write(ino, opened.fh, 0, memoryview(b"x"), False))
    await answer(fs.locks.flush(ino, opened.fh, 0))
    assert not meta.inode(ino).mode & 0o4000
    chmod(meta, ino, 0o4644)
    await answer(fs.io.fallocate(ino, opened.fh, 0, 100, 0, SUPERUSER))
    assert not meta.inode(ino).mode & 0o4000
    fs.locks.release(ino, opened.fh)
    assert not fs._theirs
