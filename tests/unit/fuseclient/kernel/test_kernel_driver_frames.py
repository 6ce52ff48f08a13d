"""The driver against a fake kernel: a socket that preserves frame boundaries, as /dev/fuse does."""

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
from keelfs.fuseclient.kernel.route_context import RouteContext
from tests.kit.client.toy_filesystem import ROOT, ToyFilesystem
from tests.kit.waiting import let_pass_async, until

ALL_FLAGS = struct.pack("<IIIII44x", 7, 45, 131072, 0xFFFFFFFF, 0x7FF)


class FakeKernel:
    """Sends requests to the driver, and reads its replies."""

    def __init__(self) -> None:
        self.ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self.ours.setblocking(False)
        self.toy = ToyFilesystem()
        self.fd = theirs.detach()
        self.driver = KernelDriver(self.fd, self.toy, DriverOptions(stop_grace_s=0.2))
        self.serving = asyncio.ensure_future(self.driver.serve())
        self.unique = 100

    async def ask(self, opcode: int, nodeid: int = 1, body: bytes = b"", **fields: int) -> tuple[int, bytes]:
        """Send a request, and return the error and the body of its reply."""
        unique = await self.submit(opcode, nodeid, body, **fields)
        reply = await self.reply()
        length, error, reply_unique = protocol.OUT_HEADER.unpack_from(reply)
        assert length == len(reply)
        assert reply_unique == unique
        return error, reply[16:]

    async def submit(self, opcode: int, nodeid: int = 1, body: bytes = b"", pid: int = 1, unique: int = 0) -> int:
        """Send a request without waiting for a reply, and return its `unique` ID."""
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
    fake = FakeKernel()
    error, body = await fake.ask(Opcode.INIT, 0, ALL_FLAGS)
    assert error == 0
    assert len(body) == protocol.INIT_OUT.size
    yield fake
    await fake.close()


async def test_init_negotiates_the_features_that_both_sides_support() -> None:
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


async def test_init_with_a_newer_major_version_is_renegotiated() -> None:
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


async def test_a_request_waits_for_a_lease_renewal_and_keeps_its_data(kernel: FakeKernel) -> None:
    node = kernel.toy.add(ROOT, b"f", 0o100644, Caller(0, 0, 0))
    kernel.toy.renewal = renewal = asyncio.get_running_loop().create_future()
    await kernel.submit(Opcode.WRITE, node.ino, protocol.WRITE_IN.pack(node.ino, 0, 4, 0, 0, 0) + b"data")
    await until(lambda: kernel.driver.stats().get("write"), "the request")
    kernel.toy.renewal = None
    await kernel.ask(Opcode.LOOKUP, 1, b"x" * 99 + b"\0")
    assert not node.size
    renewal.set_result(None)
    await kernel.reply()
    assert await kernel.ask(Opcode.READ, node.ino, protocol.READ_IN.pack(node.ino, 0, 9, 0, 0, 0)) == (0, b"data")


async def test_the_root_inode_is_mapped_to_and_from_node_id_1(kernel: FakeKernel) -> None:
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
async def test_a_write_with_borrowed_root_credentials_clears_the_set_id_bits(
    kernel: FakeKernel, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    """Overlayfs writes as root on behalf of any user, so the kernel does not ask the mount to clear the bits."""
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
async def test_a_malformed_frame_is_counted_and_the_next_request_is_served(kernel: FakeKernel, frame: bytes) -> None:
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
        (Opcode.IOCTL, protocol.IOCTL_IN.pack(0, protocol.IOCTL_32BIT, 0x40046602, 0, 2, 0) + b"ab", errno.EINVAL),
        (Opcode.IOCTL, protocol.IOCTL_IN.pack(0, 0, 0x40046602, 0, 4, 0) + bytes(4), errno.ENOTTY),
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
async def test_invalid_requests_get_the_right_errno(kernel: FakeKernel, opcode: int, body: bytes, code: int) -> None:
    assert await kernel.ask(opcode, 99, body) == (-code, b"")


async def test_the_file_system_is_notified_of_the_lookup_retry_after_estale(kernel: FakeKernel) -> None:
    """After ESTALE, the kernel looks up the path once more."""
    await kernel.ask(Opcode.LOOKUP, 99, b"nothing\0")
    assert not kernel.toy.calls
    await kernel.ask(Opcode.OPEN, 99, bytes(8))
    assert [call[0] for call in kernel.toy.calls] == ["open", "expect_repeated_lookups"]


async def test_forget_lowers_the_lookup_count_and_gets_no_reply(kernel: FakeKernel) -> None:
    _, body = await kernel.ask(Opcode.MKDIR, 1, struct.pack("<II", 0o755, 0) + b"d\0")
    nodeid = struct.unpack_from("<Q", body)[0]
    for _ in range(3):
        await kernel.ask(Opcode.LOOKUP, 1, b"d\0")
    await kernel.submit(Opcode.FORGET, nodeid, struct.pack("<Q", 3))
    assert (await kernel.ask(Opcode.STATFS))[0] == 0
    assert kernel.toy.forgotten == []
    await kernel.submit(Opcode.BATCH_FORGET, 0, struct.pack("<IIQQQQ", 2, 0, nodeid, 1, 4711, 9))
    assert (await kernel.ask(Opcode.STATFS))[0] == 0
    assert kernel.toy.forgotten == [nodeid]
    await kernel.submit(Opcode.FORGET, nodeid, b"")
    await kernel.reply()  # a malformed FORGET gets a reply, which the kernel would ignore
    assert (await kernel.ask(Opcode.STATFS))[0] == 0


@pytest.mark.parametrize("error", [FsError(errno.EACCES, "refused"), asyncio.CancelledError(), RuntimeError("a bug")], ids=repr)
async def test_a_failed_lookup_does_not_make_the_kernel_drop_a_cached_name(
    kernel: FakeKernel, monkeypatch: pytest.MonkeyPatch, error: BaseException
) -> None:
    """If the kernel dropped the name, it would detach whatever is mounted on it."""
    await kernel.ask(Opcode.MKDIR, 1, struct.pack("<II", 0o755, 0) + b"name\0")
    _, first_reply = await kernel.ask(Opcode.LOOKUP, 1, b"name\0")
    monkeypatch.setattr(kernel.toy, "lookup", Mock(side_effect=error))
    monkeypatch.setattr(KernelNotifier, "void_answers", Mock())
    code, second_reply = await kernel.ask(Opcode.LOOKUP, 1, b"name\0")
    assert (code, second_reply[:8]) == (0, first_reply[:8])
    monkeypatch.setattr(FileEnds, "is_deferred", Mock(return_value=True))  # the kernel would believe the reply's size of 0
    assert await kernel.ask(Opcode.LOOKUP, 1, b"name\0") == (-errno.ENOMEM, b"")


async def test_a_hanging_lookup_is_interrupted_when_its_caller_is_killed(
    kernel: FakeKernel, monkeypatch: pytest.MonkeyPatch
) -> None:
    dying: set[int] = set()
    monkeypatch.setattr("keelfs.fuseclient.kernel.waiting.is_dying", lambda pid: pid in dying)
    unique = await kernel.submit(Opcode.LOOKUP, 1, b"hanglookup\0", pid=4242)
    await kernel.submit(Opcode.INTERRUPT, 0, struct.pack("<Q", unique), unique=unique + 1)
    assert (await kernel.ask(Opcode.STATFS))[0] == 0
    assert kernel.driver.stats()["in_flight"] == 1, "a signal that does not kill changes nothing"
    dying.add(4242)
    reply = await kernel.reply()  # the driver checks the caller again by itself
    assert protocol.OUT_HEADER.unpack(reply) == (16, -errno.ENOMEM, unique), (
        "after any other error, an older kernel drops the name"
    )
    kernel.toy.unhang()
    assert (await kernel.ask(Opcode.STATFS))[0] == 0
    assert kernel.driver.stats()["in_flight"] == 0


async def test_a_change_is_not_interrupted_when_its_caller_is_killed(
    kernel: FakeKernel, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("keelfs.fuseclient.kernel.waiting.is_dying", lambda pid: True)
    gate: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    kernel.toy.mkdir = lambda *_: gate  # type: ignore[method-assign,assignment]
    unique = await kernel.submit(Opcode.MKDIR, 1, struct.pack("<II", 0o755, 0) + b"d\0")
    await kernel.submit(Opcode.INTERRUPT, 0, struct.pack("<Q", unique))
    assert (await kernel.ask(Opcode.STATFS))[0] == 0
    gate.set_result(kernel.toy.getattr(ROOT, None))
    length, error, reply_unique = protocol.OUT_HEADER.unpack_from(await kernel.reply())
    assert (length, error, reply_unique) == (144, 0, unique)


async def test_the_slow_create_of_a_killed_caller_is_abandoned_and_its_file_closed(
    kernel: FakeKernel, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("keelfs.fuseclient.kernel.waiting.is_dying", lambda pid: True)
    monkeypatch.setattr("keelfs.fuseclient.kernel.waiting.CHANGE_GRACE_S", 0.25)
    gate: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    kernel.toy.create = lambda *_: gate  # type: ignore[method-assign,assignment]
    unique = await kernel.submit(Opcode.CREATE, 1, struct.pack("<IIII", os.O_WRONLY, 0o644, 0, 0) + b"f\0")
    await kernel.submit(Opcode.INTERRUPT, 0, struct.pack("<Q", unique))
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
async def test_an_exiting_program_waits_for_its_flush_unless_the_mount_is_cut_off(
    kernel: FakeKernel, monkeypatch: pytest.MonkeyPatch, cut_off: bool
) -> None:
    monkeypatch.setattr("keelfs.fuseclient.kernel.waiting.is_exiting", lambda pid: True)
    monkeypatch.setattr("keelfs.fuseclient.kernel.waiting.EXIT_GRACE_S", 0.01)
    monkeypatch.setattr("keelfs.fuseclient.kernel.waiting._EXIT_POLL_S", 0.01)
    gate: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    kernel.toy.flush = lambda *_: gate  # type: ignore[method-assign,assignment]
    kernel.toy.cut_off = cut_off
    unique = await kernel.submit(Opcode.FLUSH, 1, bytes(24))
    if not cut_off:
        await let_pass_async(0.1, "longer than the grace")
        gate.set_result(None)
    assert protocol.OUT_HEADER.unpack(await kernel.reply()) == (16, -errno.EINTR if cut_off else 0, unique)


async def test_a_direct_read_by_a_killed_process_is_interrupted_even_without_o_direct(
    kernel: FakeKernel, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The kernel sends no INTERRUPT for an asynchronous read through a handle that the mount has made direct."""
    monkeypatch.setattr("keelfs.fuseclient.kernel.waiting.is_dying", lambda pid: True)
    monkeypatch.setattr("keelfs.fuseclient.kernel.waiting._EXIT_POLL_S", 0.01)
    monkeypatch.setattr(kernel.toy, "read", lambda *_: asyncio.get_running_loop().create_future())
    body = protocol.READ_IN.pack(1, 0, 9, protocol.READ_LOCKOWNER, 1, os.O_RDONLY)
    assert await kernel.ask(Opcode.READ, 1, body) == (-errno.EINTR, b"")


async def test_an_interrupt_for_an_unknown_request_is_ignored(kernel: FakeKernel) -> None:
    await kernel.submit(Opcode.INTERRUPT, 0, struct.pack("<Q", 4711))
    assert (await kernel.ask(Opcode.STATFS))[0] == 0


async def test_a_completed_future_is_answered_without_a_new_task(kernel: FakeKernel) -> None:
    done: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    done.set_result(b"target")
    kernel.toy.readlink = lambda ino: done  # type: ignore[method-assign,assignment,return-value]
    before = len(asyncio.all_tasks())
    assert await kernel.ask(Opcode.READLINK) == (0, b"target")
    assert len(asyncio.all_tasks()) == before


async def test_a_read_reply_of_many_buffers_arrives_complete(kernel: FakeKernel) -> None:
    kernel.toy.read = lambda *_: [b"%04d" % k for k in range(1500)]  # type: ignore[method-assign]
    body = struct.pack("<QQIIQII", 1, 0, 6000, 0, 0, 0, 0)
    error, data = await kernel.ask(Opcode.READ, 1, body)
    assert error == 0
    assert data == b"".join(b"%04d" % k for k in range(1500))


@pytest.mark.parametrize("is_written", [False, True])
async def test_a_concurrent_write_refuses_a_read_that_would_report_a_new_eof(kernel: FakeKernel, is_written: bool) -> None:
    """After the write, the kernel would ignore the new end of file, and show zeros up to the old one."""
    ino, read_result = 5, asyncio.get_running_loop().create_future()
    kernel.toy.read, kernel.toy.write = Mock(return_value=read_result), Mock(return_value=5)  # type: ignore[method-assign]
    kernel.driver._notifier.ends.changed(ino, 1 << 20)
    unique = await kernel.submit(Opcode.READ, ino, struct.pack("<QQIIQII", 1, 8192, 4096, 0, 0, 0, 0))
    other = (Opcode.WRITE, ino, struct.pack("<QQIIQII", 1, 0, 5, 0, 0, 0, 0) + b"hello") if is_written else (Opcode.STATFS,)
    assert (await kernel.ask(*other))[0] == 0
    read_result.set_result([b"the end"])
    assert protocol.OUT_HEADER.unpack_from(await kernel.reply())[1:] == (-errno.ESTALE if is_written else 0, unique)


async def test_a_direct_read_of_a_followed_file_waits_for_the_end_of_a_round(kernel: FakeKernel) -> None:
    """Regression: its end made the kernel ignore the round's end of the file, so cached readers on a sidecar got zeros."""
    ino, rounds, notifier = 5, {5}, kernel.driver._notifier
    kernel.toy.read = Mock(return_value=[b"data"])  # type: ignore[method-assign]
    notifier.last_pages.follow(ino, 4)
    notifier.ends.is_deferred = rounds.__contains__  # type: ignore[method-assign]
    unique = await kernel.submit(Opcode.READ, ino, struct.pack("<QQIIQII", 1, 0, 4, protocol.READ_LOCKOWNER, 0, 0, 0))
    assert (await kernel.ask(Opcode.STATFS))[0] == 0
    assert unique in kernel.driver._pending
    rounds.clear()
    assert protocol.OUT_HEADER.unpack_from(await kernel.reply())[1:] == (0, unique)


@pytest.mark.parametrize("opcode", [Opcode.READ, Opcode.GETATTR])
async def test_a_request_overtaken_by_a_change_is_retried_once(kernel: FakeKernel, opcode: Opcode) -> None:
    notifier, is_read = kernel.driver._notifier, opcode == Opcode.READ
    result = [b"data"] if is_read else await result_of(kernel.toy.getattr(ROOT, None))
    calls = Mock(side_effect=(answers := [asyncio.get_running_loop().create_future() for _ in range(2)]))
    setattr(kernel.toy, "read" if is_read else "getattr", calls)
    unique = await kernel.submit(opcode, 1, struct.pack("<QQIIQII", 1, 0, 4, 0, 0, 0, 0) if is_read else bytes(16))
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
async def test_an_inode_is_invalidated_again_after_each_cache_filling_request_or_reply(
    kernel: FakeKernel, opcode: Opcode, body: bytes, result: object
) -> None:
    invalid, answer = kernel.driver._invalid, asyncio.get_running_loop().create_future()
    setattr(kernel.toy, opcode.name.lower().removesuffix("plus"), call := Mock(return_value=answer))

    def invalidate_twice() -> list[bool]:
        return [invalid.must_invalidate(ROOT, data=opcode != Opcode.GETXATTR) for _ in range(2)]

    invalidate_twice()
    await kernel.submit(opcode, 1, body)
    await until(lambda: call.called)
    assert invalidate_twice() == [True, False]
    answer.set_result(result)
    await kernel.reply()
    assert invalidate_twice() == [True, False]


async def test_a_retained_write_buffer_cannot_expose_the_next_request(kernel: FakeKernel) -> None:
    retained: list[memoryview] = []

    def write(ino: int, fh: int, offset: int, data: memoryview, kill_priv: bool, flags: int, pid: int) -> int:
        retained.append(data)
        return len(data)

    kernel.toy.write = write  # type: ignore[method-assign]
    body = struct.pack("<QQIIQII", 1, 0, 5, 0, 0, 0, 0) + b"hello"
    assert (await kernel.ask(Opcode.WRITE, 1, body))[0] == 0
    with pytest.raises(ValueError, match="released"):
        bytes(retained[0])


async def test_pending_requests_are_cancelled_after_the_grace_period() -> None:
    kernel = FakeKernel()
    await kernel.ask(Opcode.INIT, 0, ALL_FLAGS)
    await kernel.submit(Opcode.LOOKUP, 1, b"hanglookup\0")
    await kernel.ask(Opcode.STATFS)
    assert kernel.driver.stats()["in_flight"] == 1
    await kernel.close()
    assert kernel.driver.stats()["in_flight"] == 0
    assert len(asyncio.all_tasks()) == 1


@pytest.mark.full
@settings(max_examples=60, deadline=None)
@given(frames=st.lists(st.tuples(st.integers(0, 60), st.binary(max_size=120)), max_size=30))
def test_arbitrary_frames_do_not_stop_the_driver(frames: list[tuple[int, bytes]]) -> None:
    async def run() -> None:
        kernel = FakeKernel()
        await kernel.ask(Opcode.INIT, 0, ALL_FLAGS)
        for opcode, body in frames:
            if opcode not in (Opcode.DESTROY, Opcode.INIT):
                await kernel.submit(opcode, 1, body)
        unique = await kernel.submit(Opcode.STATFS)
        while protocol.OUT_HEADER.unpack_from(await kernel.reply())[2] != unique:
            pass
        await kernel.close()

    asyncio.run(run())


def test_a_pending_sigkill_is_parsed_from_the_process_status() -> None:
    alive = "Name:\tcat\nSigPnd:\t0000000000000000\nShdPnd:\t0000000000002000\n"
    assert not callers.parse_dying(alive)
    assert callers.parse_dying(alive.replace("SigPnd:\t0000000000000000", "SigPnd:\t0000000000000100"))
    assert callers.parse_dying(alive.replace("ShdPnd:\t0000000000002000", "ShdPnd:\t0000000000000100"))
    assert not callers.is_dying(0)
    assert not callers.is_dying(os.getpid())
    assert not callers.is_dying(1 << 30)


def lock_body(owner: int, kind: int = 0, type_: int = 1, pid: int = 77) -> bytes:
    return protocol.LK_IN.pack(3, owner, 5, 2**63 - 1, type_, pid, kind)


async def test_setlk_reaches_the_file_system_and_getlk_returns_the_conflicting_lock(kernel: FakeKernel) -> None:
    assert await kernel.ask(Opcode.SETLK, body=lock_body(1)) == (0, b"")
    assert kernel.toy.calls[-1] == ("setlk", 0, 1, 5, 2**63 - 1, False, True)
    assert (await kernel.ask(Opcode.SETLK, body=lock_body(2)))[0] == -errno.EAGAIN
    assert await kernel.ask(Opcode.GETLK, body=lock_body(2)) == (0, protocol.LK_OUT.pack(5, 2**63 - 1, 1, 77))
    assert await kernel.ask(Opcode.GETLK, body=lock_body(1)) == (0, protocol.LK_OUT.pack(5, 2**63 - 1, 2, 77))
    await kernel.ask(Opcode.SETLK, body=lock_body(1, protocol.LK_FLOCK))
    assert kernel.toy.calls[-1][1] == 1


async def test_any_signal_interrupts_a_blocking_lock_request(kernel: FakeKernel) -> None:
    """The caller is the test process itself, which has no fatal signal pending."""
    await kernel.ask(Opcode.SETLK, body=lock_body(1))
    unique = await kernel.submit(Opcode.SETLKW, body=lock_body(2), pid=os.getpid())
    await kernel.submit(Opcode.INTERRUPT, 0, struct.pack("<Q", unique))
    _, error, reply_unique = protocol.OUT_HEADER.unpack_from(await kernel.reply())
    assert (error, reply_unique) == (-errno.EINTR, unique)


async def test_open_does_not_disable_flush_for_read_only_files(kernel: FakeKernel) -> None:
    """The mount must learn of every close, because even a read-only file may be locked."""
    _, body = await kernel.ask(Opcode.OPEN, body=protocol.OPEN_IN.pack(os.O_RDONLY, 0))
    assert not protocol.OPEN_OUT.unpack(body)[1] & protocol.FOPEN_NOFLUSH


@pytest.mark.parametrize(
    ("syscall", "expected"),
    [
        ("running\n", None),
        ("72 0x3 0x26 0x7ffe 0x0 0x0 0x0 0x7ffe 0x7f\n", True),
        ("72 0x3 0x7 0x7ffe 0x0 0x0 0x0 0x7ffe 0x7f\n", False),
        ("-1 0x7ffe 0x7f\n", False),
        ("", False),
    ],
)
def test_an_ofd_lock_wait_is_recognized_from_the_callers_system_call(syscall: str, expected: bool | None) -> None:
    assert callers.parse_ofd_lock_wait(syscall) is expected


@pytest.mark.parametrize(("opcode", "creates"), [(Opcode.OPEN, False), (Opcode.CREATE, True)])
async def test_an_abandoned_open_clears_the_record_of_a_starting_program(
    kernel: FakeKernel, opcode: Opcode, creates: bool
) -> None:
    port = RouteContext(kernel.toy, kernel.fd)
    port.programs.opened(ROOT, 7, 4242)
    file = Opened(7)
    unseen.close_opened(port, opcode, ROOT, (kernel.toy.getattr(ROOT, None), file) if creates else file)
    assert not port.programs


def test_the_proc_stat_file_of_a_running_thread_is_never_read(monkeypatch: pytest.MonkeyPatch) -> None:
    """execve(2) holds that file's lock while it waits for its FLUSH, so the mount and the program would wait for each other."""
    monkeypatch.setattr(callers, "parse_exiting", lambda stat: pytest.fail("it was read"))
    assert not callers.is_exiting(os.getpid())
    assert not callers.was_killed(os.getpid())


@pytest.mark.parametrize(("script", "is_killed"), [("exit 9", False), ("kill $$", True)])
def test_an_exit_is_distinguished_from_a_kill(script: str, is_killed: bool) -> None:
    with subprocess.Popen(["sh", "-c", script]) as process:
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        assert (callers.is_exiting(process.pid), callers.was_killed(process.pid)) == (True, is_killed)


def test_max_background_scales_with_the_write_buffer() -> None:
    """Regression: a single direct write of 2 GiB arrived all at once."""
    assert [DriverOptions().for_buffer(mib << 20).max_background for mib in (300, 4096, 1 << 20)] == [512, 4096, 0xFFFF]
