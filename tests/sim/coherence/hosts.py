"""Processes as asyncio event loops in simulated time, and TCP between them."""

from __future__ import annotations

import asyncio
import errno
import zlib
from collections import deque
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

from tests.sim.world import Violation, World

_TURN_S = 0.00002
_THREAD_S = 0.001
_RESEND_S = 0.2


def stable_hash(obj: object) -> int:
    """Return a hash that does not depend on the object's address, so that sets have the same order in every run."""
    return _hashed.setdefault(id(obj), (len(_hashed), obj))[0]


_hashed: dict[int, tuple[int, object]] = {}  # keeps each object alive, so that its id is not reused


async def pause(seconds: float) -> None:
    """Let simulated time pass."""
    await asyncio.sleep(seconds)


class _Task(asyncio.Task):
    __hash__ = stable_hash


class _Future(asyncio.Future):
    __hash__ = stable_hash


class Network:
    """The network between hosts. As with TCP, data that is blocked by a cut arrives once the cut is healed.

    `cuts` and `delays_s` are keyed by (source, target).
    """

    def __init__(self, world: World) -> None:
        self.world = world
        self.rng = world.rng("network")
        self.hosts: dict[str, Host] = {}  # by address: the latest process there
        self.cuts: set[tuple[str, str]] = set()
        self.delays_s: dict[tuple[str, str], float] = {}
        self.upload_s = 0.0  # the longest time that the store takes for an upload; it hangs while this is infinite

    def carry(self, source: str, target: str, arrive: Callable[[], None]) -> None:
        def attempt() -> None:
            if (source, target) in self.cuts:
                self.world.after(_RESEND_S, attempt)
            else:
                arrive()

        self.world.after(self.rng.uniform(0.1, 1.0) * self.delays_s.get((source, target), 0.0005), attempt)


class Host(asyncio.BaseEventLoop):
    """One process, with its own clock. Work for a thread pool runs on the loop instead, after a short delay.

    It has a machine of its own, unless `machine` is the address of another host.
    """

    def __init__(self, network: Network, address: str, machine: str = "") -> None:
        super().__init__()
        self.machine = zlib.crc32((machine or address).encode())
        self.network, self.world, self.address = network, network.world, address
        self.is_dead = self.is_frozen = False
        self.ports: dict[int, Callable[[End], object]] = {}  # the accept callback of each listening port
        self.ends: list[End] = []
        self._due: deque[asyncio.Handle] = deque()
        self._has_turn = False
        self._error: Violation | None = None
        self._rate, self._since_s, self._then_s = 1.0, 0.0, 0.0
        network.hosts[address] = self

    # --- faults ---

    def kill(self, *, silently: bool = False) -> None:
        """With `silently`, no peer learns of it, as after a power loss."""
        self.is_dead = True
        self.ports.clear()
        for end in self.ends if silently else ():
            end.vanish()
        self.reset_connections()

    def freeze(self, is_frozen: bool) -> None:
        self.is_frozen = is_frozen
        self._plan_turn()

    def set_rate(self, rate: float) -> None:
        self._rate, self._since_s, self._then_s = rate, self.world.now, self.time()

    def reset_connections(self) -> None:
        ends, self.ends = self.ends, []
        for end in ends:
            end.finish(ConnectionResetError(errno.ECONNRESET, "reset"))

    # --- the loop ---

    def time(self) -> float:
        return self._then_s + (self.world.now - self._since_s) * self._rate

    def call_soon(self, callback, *arguments, context=None):
        self._post(handle := asyncio.Handle(callback, arguments, self, context))
        return handle

    call_soon_threadsafe = call_soon

    def call_at(self, when, callback, *arguments, context=None):
        handle = asyncio.TimerHandle(when, callback, arguments, self, context)
        self.world.after(max(when - self.time(), 0) / self._rate, partial(self._post, handle))
        return handle

    def create_future(self):
        return _Future(loop=self)

    def create_task(self, coroutine, *, name=None, context=None):
        return _Task(coroutine, loop=self, name=name, context=context)

    def run_in_executor(self, executor, function, *arguments):
        async def later():
            await asyncio.sleep(_THREAD_S)
            return function(*arguments)

        return self.create_task(later())

    def call_exception_handler(self, context) -> None:
        if isinstance(context.get("exception"), Violation):
            self._error = context["exception"]
            return
        self._error = Violation(f"{self.address}: {context['message']}")
        self._error.__cause__ = context.get("exception")

    def _post(self, handle: asyncio.Handle) -> None:
        if not handle.cancelled() and not self.is_dead:
            self._due.append(handle)
            self._plan_turn()

    def _plan_turn(self) -> None:
        if not self._has_turn:
            self._has_turn = True
            self.world.after(_TURN_S, self._turn)

    def _turn(self) -> None:
        self._has_turn = False
        if self.is_dead or self.is_frozen:
            return
        due, self._due = self._due, deque()
        asyncio._set_running_loop(self)
        for handle in due:
            if not handle.cancelled():
                handle._run()
        asyncio._set_running_loop(None)
        if self._error is not None:
            raise self._error

    # --- sockets ---

    async def create_server(self, factory, host, port):
        self.ports[port] = lambda end: end.begin(factory())
        return SimpleNamespace(sockets=[SimpleNamespace(getsockname=lambda: (host, port))])

    async def connect_accepted_socket(self, factory, end, **_):
        end.begin(factory())

    async def create_connection(self, factory, host, port, ssl=None):
        end, answered = End(self, host), self.create_future()

        def arrive() -> None:
            other = self.network.hosts[host]
            if (accept := other.ports.get(port)) is not None and not end.is_closing():
                end.peer = End(other, self.address, end)
                other.call_soon(accept, end.peer)
            self.network.carry(host, self.address, lambda: answered.done() or answered.set_result(None))

        self.network.carry(self.address, host, arrive)
        try:
            await answered
            if end.peer is None or end.is_closing():
                raise ConnectionRefusedError(errno.ECONNREFUSED, "refused")
        except BaseException:
            end.abort()
            raise
        end.begin(protocol := factory())
        return end, protocol


class End(asyncio.Transport):
    """One end of a connection, and its socket. Its buffers have no limit."""

    def __init__(self, host: Host, remote: str, peer: End | None = None) -> None:
        super().__init__({"peername": (remote, 0), "socket": self})
        self.peer = peer
        self._host, self._remote = host, remote
        self._protocol: Any = None
        self._sent: deque[bytes] = deque()  # data in flight; b"" means EOF
        self._received: deque[bytes] = deque()
        self._is_paused = self._is_closed = False
        host.ends.append(self)

    def begin(self, protocol: asyncio.Protocol) -> None:
        self._protocol = protocol
        protocol.connection_made(self)
        self._host.call_soon(partial(protocol.connection_lost, None) if self._is_closed else self._read)

    def finish(self, error: Exception | None = None) -> None:
        """Close this end. With an `error`, the data in flight is lost."""
        if self._is_closed:
            return
        if error is not None:
            self._sent.clear()
        self.write_eof()
        self._is_closed = True
        if self._protocol is not None:
            self._host.call_soon(self._protocol.connection_lost, error)

    close = abort = finish

    def vanish(self) -> None:
        self._sent.clear()
        self._is_closed = True

    def write(self, data) -> None:
        if data:
            self._send(bytes(data))

    def write_eof(self) -> None:
        self._send(b"")

    def _send(self, data: bytes) -> None:
        if not self._is_closed and self.peer is not None:
            self._sent.append(data)
            self._host.network.carry(self._host.address, self._remote, self._arrive)

    def _arrive(self) -> None:
        if self._sent:
            self.peer.receive(self._sent.popleft())

    def receive(self, data: bytes) -> None:
        self._host.world.trace(f"{self._remote} -> {self._host.address}: {len(data)} bytes")
        self._received.append(data)
        self._host.call_soon(self._read)

    def _read(self) -> None:
        while self._received and self._protocol is not None and not (self._is_paused or self._is_closed):
            if data := self._received.popleft():
                self._protocol.data_received(data)
            elif not self._protocol.eof_received():
                self.close()

    def pause_reading(self) -> None:
        self._is_paused = True

    def resume_reading(self) -> None:
        if self._is_paused:
            self._is_paused = False
            self._host.call_soon(self._read)

    def is_closing(self) -> bool:
        return self._is_closed

    def set_protocol(self, protocol) -> None:
        self._protocol = protocol

    def get_write_buffer_size(self) -> int:
        return 0

    def getpeername(self) -> tuple[str, int]:
        return self._remote, 0

    def getsockopt(self, level: int, option: int, size: int) -> bytes:
        return bytes(size)

    def shutdown(self, how: int) -> None:
        self.close()

    def setsockopt(self, *_, **__) -> None: ...

    setblocking = set_write_buffer_limits = setsockopt
