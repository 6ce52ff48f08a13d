"""Squashing in the client: which callers are mapped, and that the server checks their permissions."""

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
    """Change the mode as another mount would."""
    meta.foreign(setattr=pb.SetAttr(ino=ino, valid=1, mode=mode))


def last_credentials(meta: LocalMeta, op: str) -> tuple[int, int, bool]:
    """Return the uid and gid of the last request of kind `op`, and whether the service must check their permissions."""
    cred = meta.requests_for(op)[-1].cred
    return cred.uid, cred.gid, not cred.skip_checks


@pytest.mark.parametrize(
    ("mode", "uid", "mapped"),
    [("none", 0, False), ("none", 7, False), ("root", 0, True), ("root", 7, False), ("all", 0, True), ("all", 7, True)],
)
def test_the_squash_mode_decides_which_callers_are_mapped(mode: str, uid: int, mapped: bool) -> None:
    assert Squash(mode).maps(Caller(uid, uid, 1)) == mapped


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


async def test_the_server_checks_permissions_only_for_squashed_callers(meta: LocalMeta) -> None:
    fs = SquashedCalls(FileSystem(meta, data_path(meta)), Squash("root", 99, 98))
    chmod(meta, ROOT, 0o777)
    await fs.names.mkdir(ROOT, b"d", 0o755, 0, SUPERUSER)
    assert last_credentials(meta, "mkdir") == (99, 98, True)
    await fs.names.mkdir(ROOT, b"e", 0o755, 0, USER)
    assert last_credentials(meta, "mkdir") == (USER.uid, USER.gid, False)
    await fs.names.unlink(ROOT, b"f", SUPERUSER)
    assert last_credentials(meta, "unlink") == (99, 98, True)
    await fs.io.tmpfile(ROOT, 0o644, 0, os.O_RDWR, SUPERUSER)
    assert last_credentials(meta, "tmpfile") == (99, 98, True)


async def test_cached_metadata_does_not_let_a_squashed_caller_bypass_permissions(meta: LocalMeta) -> None:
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


async def test_a_refused_truncation_by_a_squashed_caller_keeps_buffered_writes(meta: LocalMeta) -> None:
    """The client normally discards buffered data beyond the new size before it sends the truncation."""
    fs = SquashedCalls(FileSystem(meta, data_path(meta)), Squash("root"))
    ino = meta.path(b"f").ino
    opened = await answer(fs.io.open(ino, os.O_WRONLY, USER))
    fs.io.write(ino, opened.fh, 0, memoryview(b"kept"), False)
    with pytest.raises(FsError):
        await fs.attributes.setattr(ino, AttrChanges(FATTR_SIZE, 0, 0, 0, 0, 0, 0, 0), None, SUPERUSER)
    await answer(fs.locks.flush(ino, opened.fh, 0))
    assert meta.content(ino) == b"kept"


async def test_squashed_writes_to_an_open_file_skip_checks_but_clear_setuid(meta: LocalMeta) -> None:
    fs = SquashedCalls(FileSystem(meta, data_path(meta)), Squash("root"))
    ino = meta.path(b"f").ino
    chmod(meta, ino, 0o666)
    opened = await answer(fs.io.open(ino, os.O_WRONLY, SUPERUSER))
    assert last_credentials(meta, "open")[2]
    chmod(meta, ino, 0o644)
    await fs.attributes.setattr(ino, AttrChanges(FATTR_SIZE, 0, 0, 0, 5, 0, 0, 0), opened.fh, SUPERUSER)
    assert meta.requests_for("setattr")[-1].valid == FATTR_SIZE | FATTR_KILL
    chmod(meta, ino, 0o4644)
    await answer(fs.io.write(ino, opened.fh, 0, memoryview(b"x"), False))
    await answer(fs.locks.flush(ino, opened.fh, 0))
    assert not meta.inode(ino).mode & 0o4000
    chmod(meta, ino, 0o4644)
    await answer(fs.io.fallocate(ino, opened.fh, 0, 100, 0, SUPERUSER))
    assert not meta.inode(ino).mode & 0o4000
    fs.locks.release(ino, opened.fh)


async def test_squashed_writes_clear_setuid_through_a_handle_from_before_a_takeover(meta: LocalMeta) -> None:
    files = FileSystem(meta, data_path(meta))
    ino = meta.path(b"f").ino
    chmod(meta, ino, 0o4666)
    opened = await answer(SquashedCalls(files, Squash("root")).io.open(ino, os.O_WRONLY, SUPERUSER))
    successor = SquashedCalls(files, Squash("root"))
    await answer(successor.io.write(ino, opened.fh, 0, memoryview(b"x"), False))
    await answer(successor.locks.flush(ino, opened.fh, 0))
    assert not meta.inode(ino).mode & 0o4000
