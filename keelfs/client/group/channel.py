"""One TCP connection between two members, on the event loop. Every wait has a limit, and every failure is a MemberFailed.

It uses the socket directly: data arrives in the caller's buffer, and files leave by sendfile(2).
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import socket
from collections.abc import Callable
from concurrent.futures import Executor
from typing import Self, TypeVar

from keelfs.base.buffers import Buffer
from keelfs.base.errors import ClientError

T = TypeVar("T")


class MemberFailed(ClientError):
    """The connection is of no use any more."""


class MemberSilent(MemberFailed):
    """The member has sent or accepted nothing for too long."""


class MemberUnfit(MemberFailed):
    """The member answers, but wrongly or too slowly."""


class MemberLate(MemberUnfit):
    """The time for the exchange is over."""


class Channel:
    """One task uses it at a time. `silence_s`: the longest wait for any progress. `until_s`: by the loop's clock, when the
    current exchange must be over. Then `extend` may return a later time."""

    def __init__(self, sock: socket.socket, silence_s: float) -> None:
        self.silence_s = silence_s
        self.until_s = math.inf
        self.extend: Callable[[], float] | None = None
        self._sock = sock
        self._fd = sock.fileno()
        self._loop = asyncio.get_running_loop()
        self._is_watched = False
        self._readable: asyncio.Future[bool] | None = None
        self._waits_since_s = 0.0
        self._gives_up_s = self._timer_s = math.inf  # for `_readable`; when the timer fires
        self._timer: asyncio.TimerHandle | None = None
        sock.setblocking(False)
        with contextlib.suppress(OSError):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    @classmethod
    async def connect(cls, host: str, port: int, silence_s: float, until_s: float = math.inf) -> Self:
        """`host` is an IP address."""
        try:
            channel = cls(socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET), silence_s)
        except OSError as error:
            raise _failed(error) from error
        channel.until_s = until_s
        try:
            channel._sock.connect_ex((host, port))  # the first `send` reports an error
            await channel._until_writable()
        except BaseException:
            channel.close()
            raise
        return channel

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._unwatch()
        self._sock.close()

    def interrupt(self) -> None:
        """Make the task that uses the connection fail."""
        with contextlib.suppress(OSError):
            self._sock.shutdown(socket.SHUT_RDWR)

    async def receive(self, size: int, wait_s: float = 0.0) -> memoryview:
        """Read a short message. It lets other tasks run first. `wait_s` replaces `silence_s` until the first byte."""
        view = memoryview(bytearray(size))
        await self.fill(view, None, await self._until_readable(wait_s or self.silence_s))
        return view

    async def fill(self, view: memoryview, on_progress: Callable[[int], None] | None = None, may_wait: bool = True) -> None:
        """Read into all of `view`. `on_progress` gets the number of new bytes. After a timeout it looks once more, because
        this process may have been the slow one."""
        while view:
            try:
                got = self._sock.recv_into(view)
            except BlockingIOError:
                if not may_wait:
                    raise self._silent() from None
                may_wait = await self._until_readable(self.silence_s)
                continue
            except OSError as error:
                raise _failed(error) from error
            if not got:
                raise MemberFailed("it has closed the connection")
            view, may_wait = view[got:], True
            if on_progress is not None:
                on_progress(got)

    async def send(self, *parts: Buffer) -> None:
        rest, size = list(parts), sum(map(len, parts))
        while True:
            try:
                sent = self._sock.sendmsg(rest[:512])
            except BlockingIOError:
                sent = 0
            except OSError as error:
                raise _failed(error) from error
            size -= sent
            if not size:
                return
            while sent >= len(rest[0]):
                sent -= len(rest.pop(0))
            rest[0] = memoryview(rest[0])[sent:]
            await self._until_writable()

    async def send_file(self, fd: int, size: int, threads: Executor) -> None:
        """Send the first `size` bytes of a file. A thread waits for the disk, but never for the network."""
        at = 0
        while at < size:
            try:
                sent = await in_thread(threads, os.sendfile, self._fd, fd, at, size - at)
            except BlockingIOError:
                await self._until_writable()
                continue
            except OSError as error:
                raise _failed(error) from error
            if not sent:
                raise MemberFailed("the cached file was cut short")
            at += sent
            if at < size:
                await self._until_writable()

    def _until_readable(self, wait_s: float) -> asyncio.Future[bool]:
        """False if the time is over. The watch and the timer stay for the next call: new ones would cost more than the read."""
        now_s = self._require_time()
        if not self._is_watched:
            self._is_watched = True
            self._loop.add_reader(self._fd, self._on_readable)
        self._gives_up_s = now_s + wait_s
        if self._gives_up_s < self._timer_s or self.until_s < self._timer_s:
            self._set_timer()
        self._readable = self._loop.create_future()
        return self._readable

    def _set_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer_s = min(self._gives_up_s, self.until_s)
        self._timer = self._loop.call_at(self._timer_s, self._on_timer)

    def _on_timer(self) -> None:
        if self._readable is not None and self._gives_up_s > self._timer_s and self._has_time(self._timer_s):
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

    async def _until_writable(self) -> None:
        now_s = self._require_time()
        ready: asyncio.Future[bool] = self._loop.create_future()
        timer = self._loop.call_later(min(self.silence_s, self.until_s - now_s), _settle, ready, False)
        self._loop.add_writer(self._fd, _settle, ready, True)
        try:
            if not await ready:
                raise self._silent()
        finally:
            timer.cancel()
            self._loop.remove_writer(self._fd)

    def _require_time(self) -> float:
        """A wait begins. Returns the time."""
        now_s = self._waits_since_s = self._loop.time()
        if now_s >= self.until_s and not self._has_time(now_s):
            raise MemberLate("it is too slow")
        return now_s

    def _has_time(self, now_s: float) -> bool:
        if now_s >= self.until_s and self.extend is not None:
            self.until_s = self.extend()
        return now_s < self.until_s

    def _silent(self) -> MemberFailed:
        """After a wait in vain. A member that is at work sends something four times within `silence_s`."""
        waited_s = self._loop.time() - self._waits_since_s
        if waited_s < self.silence_s * 3 / 4:
            return MemberLate("it is too slow")
        return MemberSilent(f"it has not answered for {waited_s:.2g} s")


async def in_thread(threads: Executor, call: Callable[..., T], *arguments: object) -> T:
    """For a call that uses descriptors. A cancellation waits for it, so that they are not closed meanwhile."""
    running = asyncio.get_running_loop().run_in_executor(threads, call, *arguments)
    try:
        return await asyncio.shield(running)
    except asyncio.CancelledError:
        await asyncio.gather(running, return_exceptions=True)
        raise


def _settle(future: asyncio.Future[bool], result: bool) -> None:
    if not future.done():
        future.set_result(result)


def _failed(error: OSError) -> MemberFailed:
    return MemberFailed(error.strerror or str(error))
