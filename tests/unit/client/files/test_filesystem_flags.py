"""Inode flags in the client: who may change them, and how they restrict writes, truncations and opens."""

from __future__ import annotations

import errno
import os

import pytest

from keelfs.client.attr import Attr
from keelfs.client.files.permission import flags_allow
from keelfs.client.filesystem import FileSystem
from keelfs.client.operations import APPEND_FL, IMMUTABLE_FL, NODUMP_FL, AttrChanges, Caller
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.attr_layout import ATTR_BYTES
from tests.kit.client.kernel_calls import answer, at_once, refusal
from tests.kit.client.local_meta import ROOT, LocalMeta
from tests.kit.client.local_mount import SUPERUSER, USER

pytestmark = pytest.mark.usefixtures("privileges")

OWNER = Caller(1000, 1000, 0)  # pid 0 cannot be inspected, so it has no capabilities


async def create_file(fs: FileSystem, flags: int = os.O_RDWR) -> tuple[int, int]:
    attr, file = await fs.io.create(ROOT, b"f", 0o644, 0o022, flags | os.O_CREAT, USER)
    return attr.ino, file.fh


async def test_getflags_is_answered_from_the_cache_until_a_remote_change(fs: FileSystem, meta: LocalMeta) -> None:
    ino, _ = await create_file(fs)
    assert at_once(fs.attributes.getflags(ino)) == 0
    assert await fs.attributes.setflags(ino, IMMUTABLE_FL | NODUMP_FL, SUPERUSER) == IMMUTABLE_FL | NODUMP_FL
    before = len(meta.sent)
    assert at_once(fs.attributes.getflags(ino)) == IMMUTABLE_FL | NODUMP_FL
    assert len(meta.sent) == before
    meta.foreign(set_flags=pb.SetFlags(ino=ino, flags=0))
    assert await answer(fs.attributes.getflags(ino)) == 0


async def test_changing_the_immutable_or_append_flag_requires_privileges(fs: FileSystem) -> None:
    ino, _ = await create_file(fs)
    assert await refusal(fs.attributes.setflags(ino, IMMUTABLE_FL, OWNER)) == errno.EPERM
    assert await refusal(fs.attributes.setflags(ino, 0x04, SUPERUSER)) == errno.EOPNOTSUPP
    await fs.attributes.setflags(ino, APPEND_FL, SUPERUSER)
    assert await refusal(fs.attributes.setflags(ino, 0, OWNER)) == errno.EPERM
    assert await fs.attributes.setflags(ino, APPEND_FL | NODUMP_FL, OWNER) == APPEND_FL | NODUMP_FL


async def test_only_the_owner_may_change_the_flags(fs: FileSystem) -> None:
    """Before Linux 5.13, the kernel does not check this."""
    ino, _ = await create_file(fs)
    assert await refusal(fs.attributes.setflags(ino, NODUMP_FL, OWNER._replace(uid=1001))) == errno.EPERM


async def test_buffered_writes_are_committed_before_a_file_becomes_immutable(fs: FileSystem, meta: LocalMeta) -> None:
    ino, fh = await create_file(fs)
    fs.io.write(ino, fh, 0, memoryview(b"before"), False)
    await fs.attributes.setflags(ino, IMMUTABLE_FL, SUPERUSER)
    assert meta.content(ino) == b"before"
    assert await refusal(fs.io.write(ino, fh, 0, memoryview(b"after"), False)) == errno.EPERM
    assert await answer(fs.io.read(ino, fh, 0, 100)) == [b"before"]


async def test_an_immutable_flag_set_by_another_mount_makes_the_next_write_fail(fs: FileSystem, meta: LocalMeta) -> None:
    ino, fh = await create_file(fs)
    fs.io.write(ino, fh, 0, memoryview(b"x"), False)
    await answer(fs.locks.flush(ino, fh, 0))
    meta.foreign(set_flags=pb.SetFlags(ino=ino, flags=IMMUTABLE_FL))
    assert await refusal(fs.io.write(ino, fh, 0, memoryview(b"y"), False)) == errno.EPERM
    meta.foreign(set_flags=pb.SetFlags(ino=ino, flags=0))
    assert await answer(fs.io.write(ino, fh, 0, memoryview(b"y"), False)) == 1


async def test_a_refused_truncation_keeps_buffered_writes(fs: FileSystem, meta: LocalMeta) -> None:
    """The client normally discards buffered data beyond the new size before it sends the truncation.

    It must not do so here: inode flags are the only reason for which the server refuses a truncation.
    """
    ino, fh = await create_file(fs, os.O_WRONLY | os.O_APPEND)
    await fs.attributes.setflags(ino, APPEND_FL, SUPERUSER)
    assert await answer(fs.io.write(ino, fh, 0, memoryview(b"a line"), False)) == 6
    truncation = AttrChanges(8, 0, 0, 0, 1, 0, 0, 0)
    assert await refusal(fs.attributes.setattr(ino, truncation, fh, USER)) == errno.EPERM
    await answer(fs.locks.flush(ino, fh, 0))
    assert meta.content(ino) == b"a line"


@pytest.mark.parametrize(
    ("flags", "open_flags", "code"),
    [
        (IMMUTABLE_FL, os.O_RDONLY, 0),
        (IMMUTABLE_FL, os.O_WRONLY, errno.EPERM),
        (IMMUTABLE_FL, os.O_RDONLY | os.O_TRUNC, errno.EPERM),
        (APPEND_FL, os.O_WRONLY, errno.EPERM),
        (APPEND_FL, os.O_RDWR | os.O_APPEND, 0),
        (APPEND_FL, os.O_WRONLY | os.O_APPEND | os.O_TRUNC, errno.EPERM),
        (NODUMP_FL, os.O_WRONLY | os.O_TRUNC, 0),
    ],
)
async def test_create_of_an_existing_file_respects_its_inode_flags(
    fs: FileSystem, meta: LocalMeta, flags: int, open_flags: int, code: int
) -> None:
    """The kernel believed that the name did not exist, so it sends only a CREATE and no OPEN."""
    meta.populate(ROOT, [b"f"])
    meta.foreign(set_flags=pb.SetFlags(ino=meta.path(b"f").ino, flags=flags))
    creating = fs.io.create(ROOT, b"f", 0o644, 0, open_flags | os.O_CREAT, SUPERUSER)
    if code:
        assert await refusal(creating) == code
        assert not meta.holds
    else:
        await creating


async def test_open_sends_the_access_mode_and_o_append_to_the_server(fs: FileSystem, meta: LocalMeta) -> None:
    meta.populate(ROOT, [b"f"])
    ino = meta.path(b"f").ino
    for flags in (os.O_RDONLY, os.O_WRONLY | os.O_APPEND, os.O_RDWR | os.O_SYNC | os.O_NONBLOCK):
        await answer(fs.io.open(ino, flags, USER))
    assert [request.flags for request in meta.requests_for("open")] == [os.O_RDONLY, os.O_WRONLY | os.O_APPEND, os.O_RDWR]


def test_a_file_without_flags_may_be_opened_for_truncation() -> None:
    attr = Attr(bytes(ATTR_BYTES))
    assert flags_allow(attr, os.O_WRONLY | os.O_TRUNC)
