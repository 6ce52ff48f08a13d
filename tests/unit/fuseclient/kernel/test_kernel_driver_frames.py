"""The driver against a stand-in for the kernel: a socket that keeps frames apart, as /dev/fuse does."""

from __future__ import annotations

import asyncio
import errno
import os
import socket
import struct
import subprocess
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import Mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keelfs.base.errors import ClientError, FsError
from keelfs.base.tasks import result_of
from keelfs.client.files import permission
from keelfs.client.operations import FATTR_SIZE, Caller, Opened
from keelfs.fuseclient.kernel import callers, protocol, unseen
from keelfs.fuseclient.kernel.file_ends import FileEnds
from keelfs.fuseclient.kernel.loop import KernelDriver
from keelfs.fuseclient.kernel.negotiation import DriverOptions
from keelfs.fuseclient.kernel.notify import KernelNotifier
from keelfs.fuseclient.kernel.protocol import Opcode
from keelfs.fuseclient.kernel.routes import RouteContext
from tests.kit.client.toy_filesystem import ROOT, ToyFilesystem
from tests.kit.waiting import let_pass_async, until

ALL_FLAGS = struct.pack("<IIIII44x", 7, 45, 131072, 0xFFFFFFFF, 0x7FF)


class FakeKernel:
    """Asks, and reads what comes back."""

    def __init__(self) -> None:
        self.ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self.ours.setblocking(False)
        self.toy = ToyFilesystem()
        self.fd = theirs.detach()
        self.driver = KernelDriver(self.fd, self.toy, DriverOptions(stop_grace_s=0.2))
        self.serving = asyncio.ensure_future(self.driver.serve())
        self.unique = 100

    async def ask(self, opcode: int, nodeid: int = 1, body: bytes = b"", **fields: int) -> tuple[int, bytes]:
        """The error and the body of the reply."""
        unique = await self.tell(opcode, nodeid, body, **fields)
        reply = await self.reply()
        length, error, answered = protocol.OUT_HEADER.unpack_from(reply)
        assert length == len(reply)
        assert answered == unique
        return error, reply[16:]

    async def tell(self, opcode: int, nodeid: int = 1, body: bytes = b"", pid: int = 1, unique: int = 0) -> int:
        self.unique += 2
        unique = unique or self.unique
        frame = protocol.IN_HEADER.pack(40 + len(body), opcode, unique, nodeid, 0, 0, pid, 0) + body
        await self.send(frame)
        return unique

    async def send(self, frame: bytes) -> None:
        await asyncio.get_running_loop().sock_sendall(self.ours, frame)

    async def reply(self) -> bytes:
        return await asyncio.wait_for(asyncio.get_running_loop().sock_recv(self.ours, 1 << 21), 60)

    async def close(self) -> None:
        self.ours.close()
        await asyncio.wait_for(self.serving, 60)
        os.close(self.fd)


@pytest.fixture
async def kernel() -> AsyncIterator[FakeKernel]:
    made = FakeKernel()
    error, body = await made.ask(Opcode.INIT, 0, ALL_FLAGS)
    assert error == 0
    assert len(body) == protocol.INIT_OUT.size
    yield made
    await made.close()


async def test_init_takes_what_both_know() -> None:
    kernel = FakeKernel()
    error, body = await kernel.ask(Opcode.INIT, 0, struct.pack("<IIII", 7, 31, 65536, 0x0FFFFFFF))
    assert error == 0
    major, minor, readahead, flags, _, _, max_write, gran, pages, _, flags2, _ = protocol.INIT_OUT.unpack(body)
    assert (major, minor, readahead, max_write, gran, pages) == (7, 31, 65536, 1 << 20, 1, 1024)
    assert flags & ~0x0FFFFFFF == 0
    assert flags2 == 0
    assert flags & protocol.InitFlag.DONT_MASK
    assert kernel.driver.ready.is_set()
    await kernel.close()


async def test_syncfs_is_served_where_the_kernel_offers_it() -> None:
    kernel = FakeKernel()
    _, body = await kernel.ask(Opcode.INIT, 0, struct.pack("<IIIII44x", 7, 47, 131072, 0xFFFFFFFF, 1 << 12))
    assert protocol.INIT_OUT.unpack(body)[-2] == 1 << 12
    assert await kernel.ask(Opcode.SYNCFS, 1, bytes(8)) == (0, b"")
    assert ("syncfs",) in kernel.toy.calls
    await kernel.close()


async def test_a_later_major_version_is_asked_to_come_back() -> None:
    kernel = FakeKernel()
    error, body = await kernel.ask(Opcode.INIT, 0, struct.pack("<IIII", 8, 0, 0, 0))
    assert (error, struct.unpack_from("<I", body)) == (0, (7,))
    assert not kernel.driver.ready.is_set()
    assert (await kernel.ask(Opcode.INIT, 0, ALL_FLAGS))[0] == 0
    assert kernel.driver.ready.is_set()
    await kernel.close()


async def test_an_old_kernel_is_refused_with_a_reason() -> None:
    kernel = FakeKernel()
    error, _ = await kernel.ask(Opcode.INIT, 0, struct.pack("<IIII", 7, 30, 0, 0))
    assert error == -errno.EPROTO
    with pytest.raises(ClientError, match=r"7\.30.*7\.31.*Linux 5\.4"):
        await kernel.serving
    kernel.ours.close()
    os.close(kernel.fd)


async def test_a_request_waits_for_a_lease_that_rests_and_keeps_its_data(kernel: FakeKernel) -> None:
    node = kernel.toy.add(ROOT, b"f", 0o100644, Caller(0, 0, 0))
    kernel.toy.renewal = renewal = asyncio.get_running_loop().create_future()
    await kernel.tell(Opcode.WRITE, node.ino, protocol.WRITE_IN.pack(node.ino, 0, 4, 0, 0, 0) + b"data")
    await until(lambda: kernel.driver.stats().get("write"), "the request")
    kernel.toy.renewal = None
    await kernel.ask(Opcode.LOOKUP, 1, b"x" * 99 + b"\0")
    assert not node.size
    renewal.set_result(None)
    await kernel.reply()
    assert await kernel.ask(Opcode.READ, node.ino, protocol.READ_IN.pack(node.ino, 0, 9, 0, 0, 0)) == (0, b"data")


async def test_the_root_is_translated_both_ways(kernel: FakeKernel) -> None:
    error, body = await kernel.ask(Opcode.GETATTR, 1, bytes(16))
    assert error == 0
    assert struct.unpack_from("<Q", body, 16) == (ROOT,)
    error, body = await kernel.ask(Opcode.MKDIR, 1, struct.pack("<II", 0o755, 0) + b"d\0")
    nodeid = struct.unpack_from("<Q", body)[0]
    assert kernel.toy.nodes[nodeid].parent == ROOT
    error, body = await kernel.ask(Opcode.LOOKUP, nodeid, b"..\0")
    assert struct.unpack_from("<Q", body) == (1,)
    error, _ = await kernel.ask(Opcode.RENAME, 1, struct.pack("<Q", 1) + b"d\0e\0")
    assert error == 0
    assert b"e" in kernel.toy.nodes[ROOT].entries
    assert kernel.driver.stats()["nodes"] == 1


@pytest.mark.parametrize("change", ["write", "truncate", "open"])
async def test_lent_credentials_keep_no_set_id_bits(kernel: FakeKernel, monkeypatch: pytest.MonkeyPatch, change: str) -> None:
    """Overlayfs writes as root for whoever uses it, so the kernel does not say that the bits fall."""
    root, user = 501, 502
    monkeypatch.setattr(permission, "capabilities_of", lambda pid: -1 if pid == root else 0)
    node = kernel.toy.add(ROOT, b"program", 0o104755, Caller(0, 0, 0))
    requests = {
        "write": (Opcode.WRITE, protocol.WRITE_IN.pack(node.ino, 0, 1, 0, 0, 0) + b"x"),
        "truncate": (Opcode.SETATTR, protocol.SETATTR_IN.pack(FATTR_SIZE, *bytes(12))),
        "open": (Opcode.OPEN, protocol.OPEN_IN.pack(os.O_WRONLY | os.O_TRUNC, 0)),
    }
    assert (await kernel.ask(Opcode.LOOKUP, 1, b"program\0"))[0] == 0
    for pid, mode in ((root, 0o104755), (user, 0o100755)):
        assert (await kernel.ask(requests[change][0], node.ino, requests[change][1], pid=pid))[0] == 0
        assert node.mode == mode


@pytest.mark.parametrize(
    "frame",
    [b"x", bytes(39), bytes(40), struct.pack("<II", 41, 1) + bytes(32), bytes(5000)],
    ids=["one byte", "short", "length 0", "length wrong", "zeros"],
)
async def test_what_is_no_request_is_counted_and_the_next_is_served(kernel: FakeKernel, frame: bytes) -> None:
    await kernel.send(frame)
    if len(frame) >= 40:
        assert struct.unpack_from("<i", await kernel.reply(), 4) == (-errno.EIO,)
    assert (await kernel.ask(Opcode.STATFS))[0] == 0
    assert kernel.driver.stats()["malformed"] == 1


@pytest.mark.parametrize(
    ("opcode", "body", "code"),
    [
        (Opcode.LOOKUP, b"no nul", errno.EIO),
        (Opcode.READ, b"short", errno.EIO),
        (Opcode.IOCTL, bytes(32), errno.ENOTTY),
        (Opcode.IOCTL, protocol.IOCTL_IN.pack(0, 0, 0x40086602, 0, 2, 0) + b"ab", errno.EINVAL),
        (Opcode.IOCTL, protocol.IOCTL_IN.pack(0, 0, 0x401C5820, 0, 28, 0) + b"\xff" * 28, errno.EOPNOTSUPP),
        (Opcode.SETLK, bytes(40), errno.EIO),
        (Opcode.COPY_FILE_RANGE, bytes(55), errno.EIO),
        (Opcode.TMPFILE, bytes(16), errno.EIO),
        (4096, b"", errno.ENOSYS),
        (0xFFFFFFFF, b"", errno.ENOSYS),
        (0, b"", errno.ENOSYS),
        (Opcode.GETATTR, bytes(16), errno.ESTALE),  # an inode that is gone: the kernel looks its name up again
        (Opcode.LOOKUP, b"nothing\0", errno.ENOENT),
    ],
)
async def test_refusals(kernel: FakeKernel, opcode: int, body: bytes, code: int) -> None:
    assert await kernel.ask(opcode, 99, body) == (-code, b"")


async def test_who_looks_again_is_known(kernel: FakeKernel) -> None:
    """The kernel does so once, after ESTALE."""
    await kernel.ask(Opcode.LOOKUP, 99, b"nothing\0")
    assert not kernel.toy.calls
    await kernel.ask(Opcode.OPEN, 99, bytes(8))
    assert [call[0] for call in kernel.toy.calls] == ["open", "looks_again"]


async def test_forgetting_is_not_answered(kernel: FakeKernel) -> None:
    _, body = await kernel.ask(Opcode.MKDIR, 1, struct.pack("<II", 0o755, 0) + b"d\0")
    nodeid = struct.unpack_from("<Q", body)[0]
    for _ in range(3):
        await kernel.ask(Opcode.LOOKUP, 1, b"d\0")
    await kernel.tell(Opcode.FORGET, nodeid, struct.pack("<Q", 3))
    assert (await kernel.ask(Opcode.STATFS))[0] == 0
    assert kernel.toy.forgotten == []
    await kernel.tell(Opcode.BATCH_FORGET, 0, struct.pack("<IIQQQQ", 2, 0, nodeid, 1, 4711, 9))
    assert (await kernel.ask(Opcode.STATFS))[0] == 0
    assert kernel.toy.forgotten == [nodeid]
    await kernel.tell(Opcode.FORGET, nodeid, b"")
    await kernel.reply()  # malformed; the kernel would ignore what nobody waits for
    assert (await kernel.ask(Opcode.STATFS))[0] == 0


@pytest.mark.parametrize("error", [FsError(errno.EACCES, "refused"), asyncio.CancelledError(), RuntimeError("a bug")], ids=repr)
async def test_no_failed_lookup_takes_a_name_from_the_kernel(
    kernel: FakeKernel, monkeypatch: pytest.MonkeyPatch, error: BaseException
) -> None:
    """The kernel would detach the mounts on it."""
    await kernel.ask(Opcode.MKDIR, 1, struct.pack("<II", 0o755, 0) + b"name\0")
    _, found = await kernel.ask(Opcode.LOOKUP, 1, b"name\0")
    monkeypatch.setattr(kernel.toy, "lookup", Mock(side_effect=error))
    monkeypatch.setattr(KernelNotifier, "void_answers", Mock())
    code, kept = await kernel.ask(Opcode.LOOKUP, 1, b"name\0")
    assert (code, kept[:8]) == (0, found[:8])
    monkeypatch.setattr(FileEnds, "is_deferred", Mock(return_value=True))  # the kernel would believe the reply's size of 0
    assert await kernel.ask(Opcode.LOOKUP, 1, b"name\0") == (-errno.ENOMEM, b"")


async def test_a_caller_that_dies_is_let_go(kernel: FakeKernel, monkeypatch: pytest.MonkeyPatch) -> None:
    dying: set[int] = set()
    monkeypatch.setattr("keelfs.fuseclient.kernel.waiting.is_dying", lambda pid: pid in dying)
    unique = await kernel.tell(Opcode.LOOKUP, 1, b"hanglookup\0", pid=4242)
    await kernel.tell(Opcode.INTERRUPT, 0, struct.pack("<Q", unique), unique=unique + 1)
    assert (await kernel.ask(Opcode.STATFS))[0] == 0
    assert kernel.driver.stats()["in_flight"] == 1, "a signal that does not kill changes nothing"
    dying.add(4242)
    reply = await kernel.reply()  # found by looking again
    assert protocol.OUT_HEADER.unpack(reply) == (16, -errno.ENOMEM, unique), (
        "after any other error, an older kernel drops the name"
    )
    kernel.toy.unhang()
    assert (await kernel.ask(Opcode.STATFS))[0] == 0
    assert kernel.driver.stats()["in_flight"] == 0


async def test_a_change_is_waited_for_by_a_dying_caller(kernel: FakeKernel, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("keelfs.fuseclient.kernel.waiting.is_dying", lambda pid: True)
    gate: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    kernel.toy.mkdir = lambda *_: gate  # type: ignore[method-assign,assignment]
    unique = await kernel.tell(Opcode.MKDIR, 1, struct.pack("<II", 0o755, 0) + b"d\0")
    await kernel.tell(Opcode.INTERRUPT, 0, struct.pack("<Q", unique))
    assert (await kernel.ask(Opcode.STATFS))[0] == 0
    gate.set_result(kernel.toy.getattr(ROOT, None))
    length, error, answered = protocol.OUT_HEADER.unpack_from(await kernel.reply())
    assert (length, error, answered) == (144, 0, unique)


async def test_a_change_that_takes_too_long_is_left_and_what_it_opened_is_closed(
    kernel: FakeKernel, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("keelfs.fuseclient.kernel.waiting.is_dying", lambda pid: True)
    monkeypatch.setattr("keelfs.fuseclient.kernel.waiting.CHANGE_GRACE_S", 0.25)
    gate: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    kernel.toy.create = lambda *_: gate  # type: ignore[method-assign,assignment]
    unique = await kernel.tell(Opcode.CREATE, 1, struct.pack("<IIII", os.O_WRONLY, 0o644, 0, 0) + b"f\0")
    await kernel.tell(Opcode.INTERRUPT, 0, struct.pack("<Q", unique))
    assert protocol.OUT_HEADER.unpack(await kernel.reply()) == (16, -errno.EINTR, unique)
    closed: list[tuple[int, int]] = []
    monkeypatch.setattr(kernel.toy, "release", lambda ino, fh: closed.append((ino, fh)))
    forgotten: list[tuple[int, bytes]] = []
    monkeypatch.setattr(KernelNotifier, "expire_entry", lambda _, parent, name: forgotten.append((parent, name)))
    gate.set_result((kernel.toy.getattr(ROOT, None), Opened(7)))
    assert (await kernel.ask(Opcode.STATFS))[0] == 0
    assert closed == [(ROOT, 7)]
    assert forgotten == [(ROOT, b"f")], "the kernel was told that there is no new file"


@pytest.mark.parametrize("cut_off", [True, False])
async def test_a_program_that_has_exited_waits_for_its_data_unless_the_service_is_away(
    kernel: FakeKernel, monkeypatch: pytest.MonkeyPatch, cut_off: bool
) -> None:
    monkeypatch.setattr("keelfs.fuseclient.kernel.waiting.is_exiting", lambda pid: True)
    monkeypatch.setattr("keelfs.fuseclient.kernel.waiting.EXIT_GRACE_S", 0.01)
    monkeypatch.setattr("keelfs.fuseclient.kernel.waiting._LOOK_FOR_EXITS_S", 0.01)
    gate: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    kernel.toy.flush = lambda *_: gate  # type: ignore[method-assign,assignment]
    kernel.toy.cut_off = cut_off
    unique = await kernel.tell(Opcode.FLUSH, 1, bytes(24))
    if not cut_off:
        await let_pass_async(0.1, "longer than the grace")
        gate.set_result(None)
    assert protocol.OUT_HEADER.unpack(await kernel.reply()) == (16, -errno.EINTR if cut_off else 0, unique)


async def test_a_killed_direct_reader_is_released_without_o_direct(kernel: FakeKernel, monkeypatch: pytest.MonkeyPatch) -> None:
    """The kernel sends no INTERRUPT for an asynchronous read through a handle that the mount has made direct."""
    monkeypatch.setattr("keelfs.fuseclient.kernel.waiting.is_dying", lambda pid: True)
    monkeypatch.setattr("keelfs.fuseclient.kernel.waiting._LOOK_FOR_EXITS_S", 0.01)
    monkeypatch.setattr(kernel.toy, "read", lambda *_: asyncio.get_running_loop().create_future())
    body = protocol.READ_IN.pack(1, 0, 9, protocol.READ_LOCKOWNER, 1, os.O_RDONLY)
    assert await kernel.ask(Opcode.READ, 1, body) == (-errno.EINTR, b"")


async def test_an_interrupt_for_nothing_is_ignored(kernel: FakeKernel) -> None:
    await kernel.tell(Opcode.INTERRUPT, 0, struct.pack("<Q", 4711))
    assert (await kernel.ask(Opcode.STATFS))[0] == 0


async def test_a_done_future_is_answered_in_the_same_turn(kernel: FakeKernel) -> None:
    done: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    done.set_result(b"target")
    kernel.toy.readlink = lambda ino: done  # type: ignore[method-assign,assignment,return-value]
    before = len(asyncio.all_tasks())
    assert await kernel.ask(Opcode.READLINK) == (0, b"target")
    assert len(asyncio.all_tasks()) == before


async def test_answers_in_many_pieces_are_whole(kernel: FakeKernel) -> None:
    kernel.toy.read = lambda *_: [b"%04d" % k for k in range(1500)]  # type: ignore[method-assign]
    body = struct.pack("<QQIIQII", 1, 0, 6000, 0, 0, 0, 0)
    error, data = await kernel.ask(Opcode.READ, 1, body)
    assert error == 0
    assert data == b"".join(b"%04d" % k for k in range(1500))


@pytest.mark.parametrize("is_written", [False, True])
async def test_a_write_makes_the_driver_distrust_the_new_end_in_a_waiting_read(kernel: FakeKernel, is_written: bool) -> None:
    """The kernel would ignore that end, and show zeros up to the old one."""
    ino, found = 5, asyncio.get_running_loop().create_future()
    kernel.toy.read, kernel.toy.write = Mock(return_value=found), Mock(return_value=5)  # type: ignore[method-assign]
    kernel.driver._notifier.ends.changed(ino, 1 << 20)  # noqa: SLF001
    unique = await kernel.tell(Opcode.READ, ino, struct.pack("<QQIIQII", 1, 8192, 4096, 0, 0, 0, 0))
    other = (Opcode.WRITE, ino, struct.pack("<QQIIQII", 1, 0, 5, 0, 0, 0, 0) + b"hello") if is_written else (Opcode.STATFS,)
    assert (await kernel.ask(*other))[0] == 0
    found.set_result([b"the end"])
    assert protocol.OUT_HEADER.unpack_from(await kernel.reply())[1:] == (-errno.EINTR if is_written else 0, unique)


@pytest.mark.parametrize("opcode", [Opcode.READ, Opcode.GETATTR])
async def test_a_request_that_changes_overtake_is_repeated_once(kernel: FakeKernel, opcode: Opcode) -> None:
    notifier, is_read = kernel.driver._notifier, opcode == Opcode.READ  # noqa: SLF001
    result = [b"data"] if is_read else await result_of(kernel.toy.getattr(ROOT, None))
    calls = Mock(side_effect=(answers := [asyncio.get_running_loop().create_future() for _ in range(2)]))
    setattr(kernel.toy, "read" if is_read else "getattr", calls)
    unique = await kernel.tell(opcode, 1, struct.pack("<QQIIQII", 1, 0, 4, 0, 0, 0, 0) if is_read else bytes(16))
    for count, answer in enumerate(answers, 1):
        await until(lambda: calls.call_count == count)  # noqa: B023
        if is_read:
            assert list(notifier.blockers(ROOT).reads) == ([(0, 4)] if count == 1 else [])
        else:
            notifier.invalid.inodes[ROOT] = False
            notifier.invalidate_inode(ROOT, data=False)
        answer.set_result(result)
    if not is_read:
        assert protocol.OUT_HEADER.unpack_from(await kernel.reply())[2] == 0, "the omitted invalidation comes first"
    assert protocol.OUT_HEADER.unpack_from(await kernel.reply())[1:] == (0, unique)


@pytest.mark.parametrize(
    ("opcode", "body", "result"),
    [
        (Opcode.READ, bytes(40), []),
        (Opcode.WRITE, bytes(40), 0),
        (Opcode.READDIR, bytes(40), []),
        (Opcode.READDIRPLUS, bytes(40), []),
        (Opcode.READLINK, b"", b"target"),
        (Opcode.GETXATTR, bytes(8) + b"system.posix_acl_access\0", b""),
    ],
    ids=lambda value: getattr(value, "name", ""),
)
async def test_an_invalidation_is_sent_after_a_request_that_fills_a_cache_and_after_its_answer(
    kernel: FakeKernel, opcode: Opcode, body: bytes, result: object
) -> None:
    invalid, answer = kernel.driver._invalid, asyncio.get_running_loop().create_future()  # noqa: SLF001
    setattr(kernel.toy, opcode.name.lower().removesuffix("plus"), call := Mock(return_value=answer))

    def invalidate_twice() -> list[bool]:
        return [invalid.needs(ROOT, data=opcode != Opcode.GETXATTR) for _ in range(2)]

    invalidate_twice()
    await kernel.tell(opcode, 1, body)
    await until(lambda: call.called)
    assert invalidate_twice() == [True, False]
    answer.set_result(result)
    await kernel.reply()
    assert invalidate_twice() == [True, False]


async def test_what_keeps_the_data_of_a_write_cannot_read_the_next_request(kernel: FakeKernel) -> None:
    kept: list[memoryview] = []

    def write(ino: int, fh: int, offset: int, data: memoryview, kill_priv: bool) -> int:
        kept.append(data)
        return len(data)

    kernel.toy.write = write  # type: ignore[method-assign]
    body = struct.pack("<QQIIQII", 1, 0, 5, 0, 0, 0, 0) + b"hello"
    assert (await kernel.ask(Opcode.WRITE, 1, body))[0] == 0
    with pytest.raises(ValueError, match="released"):
        bytes(kept[0])


async def test_pending_requests_are_cancelled_after_the_grace_period() -> None:
    kernel = FakeKernel()
    await kernel.ask(Opcode.INIT, 0, ALL_FLAGS)
    await kernel.tell(Opcode.LOOKUP, 1, b"hanglookup\0")
    await kernel.ask(Opcode.STATFS)
    assert kernel.driver.stats()["in_flight"] == 1
    await kernel.close()
    assert kernel.driver.stats()["in_flight"] == 0
    assert len(asyncio.all_tasks()) == 1


@pytest.mark.full
@settings(max_examples=60, deadline=None)
@given(frames=st.lists(st.tuples(st.integers(0, 60), st.binary(max_size=120)), max_size=30))
def test_no_frames_end_the_driver(frames: list[tuple[int, bytes]]) -> None:
    async def run() -> None:
        kernel = FakeKernel()
        await kernel.ask(Opcode.INIT, 0, ALL_FLAGS)
        for opcode, body in frames:
            if opcode not in (Opcode.DESTROY, Opcode.INIT):
                await kernel.tell(opcode, 1, body)
        unique = await kernel.tell(Opcode.STATFS)
        while protocol.OUT_HEADER.unpack_from(await kernel.reply())[2] != unique:
            pass
        await kernel.close()

    asyncio.run(run())


def test_dying_is_read_from_the_process_status() -> None:
    alive = "Name:\tcat\nSigPnd:\t0000000000000000\nShdPnd:\t0000000000002000\n"
    assert not callers.parse_dying(alive)
    assert callers.parse_dying(alive.replace("SigPnd:\t0000000000000000", "SigPnd:\t0000000000000100"))
    assert callers.parse_dying(alive.replace("ShdPnd:\t0000000000002000", "ShdPnd:\t0000000000000100"))
    assert not callers.is_dying(0)
    assert not callers.is_dying(os.getpid())
    assert not callers.is_dying(1 << 30)


def lk(owner: int, kind: int = 0, type_: int = 1, pid: int = 77) -> bytes:
    return protocol.LK_IN.pack(3, owner, 5, 2**63 - 1, type_, pid, kind)


async def test_a_lock_reaches_the_file_system_and_who_is_in_the_way_comes_back(kernel: FakeKernel) -> None:
    assert await kernel.ask(Opcode.SETLK, body=lk(1)) == (0, b"")
    assert kernel.toy.calls[-1] == ("setlk", 0, 1, 5, 2**63 - 1, False, True)
    assert (await kernel.ask(Opcode.SETLK, body=lk(2)))[0] == -errno.EAGAIN
    assert await kernel.ask(Opcode.GETLK, body=lk(2)) == (0, protocol.LK_OUT.pack(5, 2**63 - 1, 1, 77))
    assert await kernel.ask(Opcode.GETLK, body=lk(1)) == (0, protocol.LK_OUT.pack(5, 2**63 - 1, 2, 77))
    await kernel.ask(Opcode.SETLK, body=lk(1, protocol.LK_FLOCK))
    assert kernel.toy.calls[-1][1] == 1


async def test_any_signal_ends_a_wait_for_a_lock(kernel: FakeKernel) -> None:
    """This very process stands for the caller, and it is not dying."""
    await kernel.ask(Opcode.SETLK, body=lk(1))
    unique = await kernel.tell(Opcode.SETLKW, body=lk(2), pid=os.getpid())
    await kernel.tell(Opcode.INTERRUPT, 0, struct.pack("<Q", unique))
    _, error, answered = protocol.OUT_HEADER.unpack_from(await kernel.reply())
    assert (error, answered) == (-errno.EINTR, unique)


async def test_each_close_is_told_of(kernel: FakeKernel) -> None:
    """Also that of a file that is open for reading only: its owner may have locked it."""
    _, body = await kernel.ask(Opcode.OPEN, body=protocol.OPEN_IN.pack(os.O_RDONLY, 0))
    assert not protocol.OPEN_OUT.unpack(body)[1] & protocol.FOPEN_NOFLUSH


@pytest.mark.parametrize(
    ("syscall", "found"),
    [
        ("running\n", None),
        ("72 0x3 0x26 0x7ffe 0x0 0x0 0x0 0x7ffe 0x7f\n", True),
        ("72 0x3 0x7 0x7ffe 0x0 0x0 0x0 0x7ffe 0x7f\n", False),
        ("-1 0x7ffe 0x7f\n", False),
        ("", False),
    ],
)
def test_the_kind_of_a_wait_is_read_from_its_system_call(syscall: str, found: bool | None) -> None:
    assert callers.parse_locks_open_file(syscall) is found


@pytest.mark.parametrize(("opcode", "creates"), [(Opcode.OPEN, False), (Opcode.CREATE, True)])
async def test_a_program_whose_caller_died_before_the_open_is_not_starting_any_more(
    kernel: FakeKernel, opcode: Opcode, creates: bool
) -> None:
    port = RouteContext(kernel.toy, kernel.fd)
    port.programs.opened(ROOT, 7, 4242)
    file = Opened(7)
    unseen.succeeded(port, opcode, ROOT, (kernel.toy.getattr(ROOT, None), file) if creates else file)
    assert not port.programs


def test_the_stat_of_a_running_thread_is_never_read(monkeypatch: pytest.MonkeyPatch) -> None:
    """execve(2) holds that file's lock while it waits for its FLUSH, so the mount and the program would wait for each other."""
    monkeypatch.setattr(callers, "parse_exiting", lambda stat: pytest.fail("it was read"))
    assert not callers.is_exiting(os.getpid())
    assert not callers.was_killed(os.getpid())


@pytest.mark.parametrize(("script", "is_killed"), [("exit 9", False), ("kill $$", True)])
def test_an_exit_is_told_from_a_kill(script: str, is_killed: bool) -> None:
    with subprocess.Popen(["sh", "-c", script]) as process:
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        assert (callers.is_exiting(process.pid), callers.was_killed(process.pid)) == (True, is_killed)


def test_the_kernel_sends_no_more_writes_at_once_than_a_large_buffer_holds() -> None:
    """One direct write of 2 GiB arrived all at once."""
    assert [DriverOptions().for_buffer(mib << 20).max_background for mib in (300, 4096, 1 << 20)] == [512, 4096, 0xFFFF]
