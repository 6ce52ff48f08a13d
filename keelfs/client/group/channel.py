"""One TCP connection between two members of a cache group. It runs on the event loop, every wait has a timeout, and every
failure raises MemberFailed.

The connection carries the handshake, short messages, and bulk data whose length a message has announced. Messages and bulk data
are encrypted if the handshake agreed on that. Threads transfer the bulk data, so that it does not delay the event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import select
import socket
import struct
import time
from collections.abc import Callable, Iterator
from select import POLLIN, POLLOUT
from typing import Final, Self

from keelfs.base import buffers
from keelfs.base.buffers import Buffer
from keelfs.base.errors import ClientError
from keelfs.base.workers import Workers
from keelfs.client.group.records import RecordCipher
from keelfs.objects.cipher import TAG_BYTES

_LENGTH: Final = struct.Struct("<I")
_RECORD_BYTES: Final = 256 << 10  # the size of a record of bulk data, which fits into a CPU core's cache
# The size of one read during the handshake. It leaves room for the first request, which usually arrives together with the last
# handshake message.
_HANDSHAKE_BYTES: Final = 128
_PROGRESS_BYTES: Final = 4 * _RECORD_BYTES
#: A thread works on one transfer for this long. Then it yields to other transfers, and the event loop checks the timeouts. The
#: step must not be much shorter: on a busy machine each switch is slow, and a short step would transfer only one socket buffer.
_STEP_S: Final = 0.1
_TAMPERED: Final = "its data fails authentication, so it was changed on the way"


class MemberFailed(ClientError):
    """The connection has failed and cannot be used any more."""


class MemberSilent(MemberFailed):
    """The member has sent or accepted nothing for too long."""


class MemberUnfit(MemberFailed):
    """The member answers, but wrongly or too slowly."""


class MemberLate(MemberUnfit):
    """The deadline of the exchange has passed."""


class MemberChannel:
    """A connection to a member, which one task at a time may use.

    `silence_s` is the longest wait for progress. `until_s` is the deadline of the exchange, on the loop's clock; when it is
    reached, `extend` may return a later one. The handshake sets the ciphers `sending` and `receiving`.
    """

    def __init__(self, sock: socket.socket, threads: Workers, silence_s: float) -> None:
        self.silence_s = silence_s
        self.until_s = math.inf
        self.extend: Callable[[], float] | None = None
        self.sending: RecordCipher | None = None
        self.receiving: RecordCipher | None = None
        self._sock = sock
        self._threads = threads
        self._inbox = b""  # received, and not yet read
        self._step: asyncio.Future[bool] | None = None
        self._fd = sock.fileno()
        self._loop = asyncio.get_running_loop()
        self._is_watched = False
        self._readable: asyncio.Future[bool] | None = None
        self._waits_since_s = 0.0
        self._read_deadline_s = math.inf  # when `_readable` times out
        self._timer_s = math.inf  # when `_timer` fires
        self._timer: asyncio.TimerHandle | None = None
        sock.setblocking(False)
        with contextlib.suppress(OSError):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    @classmethod
    def connect(cls, host: str, port: int, threads: Workers, silence_s: float) -> Self:
        """Begin to connect to a member. `host` is an IP address."""
        try:
            channel = cls(socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET), threads, silence_s)
        except OSError as error:
            raise _failed(error) from error
        try:
            channel._sock.connect((host, port))
        except BlockingIOError:
            pass  # the first `write` waits for the connection, and reports a failure
        except OSError as error:
            channel.close()
            raise _failed(error) from error
        return channel

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._unwatch()
        if self._step is None or self._step.done():
            self._sock.close()
        else:
            # A thread still uses the descriptor. Close it only afterwards, or its number could be reused for another file.
            self.interrupt()
            self._step.add_done_callback(self._close_after)

    def _close_after(self, step: asyncio.Future[bool]) -> None:
        step.exception()  # retrieve the exception, so that asyncio does not log it
        self._sock.close()

    def interrupt(self) -> None:
        """Make the task that uses the connection fail."""
        with contextlib.suppress(OSError):
            self._sock.shutdown(socket.SHUT_RDWR)

    # the handshake

    async def read(self, size: int) -> bytes:
        self._inbox = self._inbox or self._try_recv(_HANDSHAKE_BYTES)
        while len(self._inbox) < size:
            await self._until_ready(POLLIN)
            self._inbox += self._try_recv(_HANDSHAKE_BYTES)
        data, self._inbox = self._inbox[:size], self._inbox[size:]
        return data

    async def write(self, *parts: Buffer) -> None:
        rest = memoryview(b"".join(parts))
        while rest := rest[self._try_send(rest) :]:
            await self._until_ready(POLLOUT)

    # messages

    async def receive(self, limit: int, likely: int, wait_s: float = 0.0) -> memoryview:
        """Receive a message of at most `limit` bytes.

        A message of up to `likely` bytes needs only one system call. If `wait_s` is set, it replaces `silence_s` as the timeout
        for the first byte.
        """
        inbox, read_size = self._inbox, _LENGTH.size + likely + TAG_BYTES
        while True:
            if len(inbox) >= _LENGTH.size:
                end = _LENGTH.size + _LENGTH.unpack_from(inbox)[0]
                if end > _LENGTH.size + limit + TAG_BYTES:
                    raise MemberUnfit("it does not follow the protocol")
                if (read_size := end - len(inbox)) <= 0:
                    break
            if not await self._until_readable(self.silence_s if inbox else wait_s or self.silence_s):
                self._raise_unless_ready(POLLIN)
            inbox += self._try_recv(read_size)
        message, self._inbox = memoryview(inbox)[_LENGTH.size : end], inbox[end:]
        if self.receiving is None:
            return message
        if (decrypted := self.receiving.decrypt(message)) is None:
            raise MemberFailed(_TAMPERED)
        return memoryview(decrypted)

    async def send(self, *parts: Buffer) -> None:
        """Send the parts as one message."""
        if rest := self.begin_send(*parts):
            await self.write(rest)

    def begin_send(self, *parts: Buffer) -> bytes:
        """Like `send`, without waiting. Returns the bytes that the socket has not taken; the caller must `write` them next."""
        message = b"".join(parts)
        if self.sending is not None:
            message = self.sending.encrypt(message)
        length = _LENGTH.pack(len(message))
        sent = self._try_send(length, message)
        return b"" if sent == len(length) + len(message) else (length + message)[sent:]

    # bulk data

    async def receive_bulk(self, view: memoryview, on_progress: Callable[[int], None]) -> None:
        """Fill all of `view`. `on_progress` gets the number of new bytes, on the event loop, once they are authenticated."""
        await self._move(self._receiving_bulk(view, on_progress), POLLIN)

    async def send_bulk(self, data: Buffer) -> None:
        await self._move(self._sending_bulk(memoryview(data)), POLLOUT)

    async def _move(self, moves: Iterator[None], event: int) -> None:
        while True:
            self._step = self._threads.run(self._advance, moves, event)
            if await asyncio.shield(self._step):
                return
            await self._until_ready(event)

    def _advance(self, moves: Iterator[None], event: int) -> bool:
        """Run `moves` in a thread for one time slice, and return whether it has finished.

        `moves` yields whenever the socket would block.
        """
        until_s = time.monotonic() + min(_STEP_S, self.silence_s / 8)
        return all((left_s := until_s - time.monotonic()) > 0 and self._is_ready(event, left_s) for _ in moves)

    def _receiving_bulk(self, view: memoryview, on_progress: Callable[[int], None]) -> Iterator[None]:
        cipher, unreported = self.receiving, 0
        scratch = view if cipher is None else buffers.allocate(min(len(view), _RECORD_BYTES) + TAG_BYTES)
        for offset in range(0, len(view), _RECORD_BYTES):
            piece = view[offset : offset + _RECORD_BYTES]
            record = piece if cipher is None else scratch[: len(piece) + TAG_BYTES]
            buffered, self._inbox = self._inbox[: len(record)], self._inbox[len(record) :]
            record[: len(buffered)] = buffered
            rest = record[len(buffered) :]
            while rest and (rest := rest[self._try_recv_into(rest) :]):
                yield
            if cipher is not None and not cipher.decrypt_into(record, piece):
                raise MemberFailed(_TAMPERED)
            unreported += len(piece)
            if unreported == _PROGRESS_BYTES or offset + len(piece) == len(view):
                self._loop.call_soon_threadsafe(on_progress, unreported)
                unreported = 0

    def _sending_bulk(self, view: memoryview) -> Iterator[None]:
        cipher = self.sending
        scratch = view if cipher is None else buffers.allocate(min(len(view), _RECORD_BYTES) + TAG_BYTES)
        for offset in range(0, len(view), _RECORD_BYTES):
            rest = piece = view[offset : offset + _RECORD_BYTES]
            if cipher is not None:
                rest = scratch[: len(piece) + TAG_BYTES]
                cipher.encrypt_into(piece, rest)
            while rest := rest[self._try_send(rest) :]:
                yield

    # nonblocking system calls: they transfer zero bytes if the socket is not ready

    def _try_recv(self, size: int) -> bytes:
        try:
            data = self._sock.recv(size)
        except BlockingIOError:
            return b""
        except OSError as error:
            raise _failed(error) from error
        if not data:
            raise MemberFailed("it has closed the connection")
        return data

    def _try_recv_into(self, view: memoryview) -> int:
        try:
            count = self._sock.recv_into(view)
        except BlockingIOError:
            return 0
        except OSError as error:
            raise _failed(error) from error
        if not count:
            raise MemberFailed("it has closed the connection")
        return count

    def _try_send(self, *parts: Buffer) -> int:
        try:
            return self._sock.sendmsg(parts, (), socket.MSG_NOSIGNAL)
        except BlockingIOError:
            return 0
        except OSError as error:
            raise _failed(error) from error

    # waits

    def _is_ready(self, event: int, wait_s: float) -> bool:
        poller = select.poll()
        poller.register(self._fd, event)
        return bool(poller.poll(wait_s * 1000))

    async def _until_ready(self, event: int) -> None:
        if not await (self._until_readable(self.silence_s) if event == POLLIN else self._until_writable()):
            self._raise_unless_ready(event)

    def _raise_unless_ready(self, event: int) -> None:
        """Handle a wait that has timed out: raise MemberLate or MemberSilent, unless the socket is ready by now.

        The socket is checked again because this process may have caused the delay. Even a busy member sends four frames within
        `silence_s`. So the member counts as silent only after a wait of nearly that length. A shorter wait was cut off by the
        deadline, and raises MemberLate.
        """
        if self._is_ready(event, 0):
            return
        waited_s = self._loop.time() - self._waits_since_s
        if waited_s < self.silence_s * 3 / 4:
            raise MemberLate("it is too slow")
        raise MemberSilent(f"it has not answered for {waited_s:.2g} s")

    def _until_readable(self, wait_s: float) -> asyncio.Future[bool]:
        """Return a future whose result is True when data arrives, or False on timeout.

        The reader callback and the timer are reused between calls, because registering them costs more than the read.
        """
        now_s = self._require_time()
        if not self._is_watched:
            self._is_watched = True
            self._loop.add_reader(self._fd, self._on_readable)
        self._read_deadline_s = now_s + wait_s
        if self._read_deadline_s < self._timer_s or self.until_s < self._timer_s:
            self._set_timer()
        self._readable = self._loop.create_future()
        return self._readable

    def _set_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer_s = min(self._read_deadline_s, self.until_s)
        self._timer = self._loop.call_at(self._timer_s, self._on_timer)

    def _on_timer(self) -> None:
        if self._readable is not None and self._read_deadline_s > self._timer_s and self._has_time(self._timer_s):
            self._set_timer()
            return
        self._timer, self._timer_s = None, math.inf
        if self._readable is not None:
            _settle(self._readable, False)
            self._readable = None

    def _on_readable(self) -> None:
        if self._readable is None:
            self._unwatch()
        else:
            _settle(self._readable, True)
            self._readable = None

    def _unwatch(self) -> None:
        if self._is_watched:
            self._is_watched = False
            self._loop.remove_reader(self._fd)

    async def _until_writable(self) -> bool:
        now_s = self._require_time()
        ready: asyncio.Future[bool] = self._loop.create_future()
        timer = self._loop.call_later(min(self.silence_s, self.until_s - now_s), _settle, ready, False)
        self._loop.add_writer(self._fd, _settle, ready, True)
        try:
            return await ready
        finally:
            timer.cancel()
            self._loop.remove_writer(self._fd)

    def _require_time(self) -> float:
        """Note the start of a wait, and return the time. Raises MemberLate if no time is left."""
        now_s = self._waits_since_s = self._loop.time()
        if now_s >= self.until_s and not self._has_time(now_s):
            raise MemberLate("it is too slow")
        return now_s

    def _has_time(self, now_s: float) -> bool:
        if now_s >= self.until_s and self.extend is not None:
            self.until_s = self.extend()
        return now_s < self.until_s


def _settle(future: asyncio.Future[bool], result: bool) -> None:
    if not future.done():
        future.set_result(result)


def _failed(error: OSError) -> MemberFailed:
    return MemberFailed(error.strerror or str(error))
