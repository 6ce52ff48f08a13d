"""The admin port: gRPC behind a proxy in the same process.

    client -> Listener (limits, TLS) -> RequestHeads -> a Unix socket that only this process reaches -> grpc.aio

gRPC for Python does not limit idle connections, reads certificates only at its start, and stops its server at a request that it
cannot parse. So clients connect to the proxy, which has the same limits as the other ports, uses renewed certificates, and
forwards only requests that gRPC survives. If the gRPC server stops all the same, a new one is started behind the proxy.

gRPC does not see a client's certificate. So the proxy binds its end of each Unix socket to a random name, which gRPC reports as
the peer, and keeps the caller under that name. Nothing that a client sends has a part in this.

TLS lets clients in without a certificate. gRPC gets no byte from such a client until the head of its first call has shown a
token with a grant. Until then the connection is an opening, and the proxy itself answers a refusal. The gate still
authenticates every call.

With a dashboard, a connection that begins like HTTP/1 is relayed to the dashboard's process. It stays an opening, so that
browsers cannot take the places of administrators.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import secrets
import socket
import ssl
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Final, cast

import grpc

from keelfs.base.clock import Alarm
from keelfs.base.log import get_logger
from keelfs.base.tasks import BackgroundTasks
from keelfs.core.access.grant import NODE
from keelfs.metaserver.access.caller import RemoteCaller, of_connection
from keelfs.metaserver.admin.base_service import code_of
from keelfs.metaserver.admin.call import AdminConnection
from keelfs.metaserver.admin.gate import Gate
from keelfs.metaserver.config import DASHBOARD_SOCKET, ServerError
from keelfs.metaserver.errors import AdminError
from keelfs.metaserver.limits.call_shares import NAMES, CallShares
from keelfs.metaserver.port.listener import LINGER_S, Listener, Opening, PortLimits
from keelfs.metaserver.port.request_heads import (
    HEAD_BYTES_MAX,
    SETTINGS,
    BadHead,
    FirstHead,
    NotHttp2,
    RequestHeads,
    limit_streams,
)
from keelfs.raft.consensus.notices import Notices

if TYPE_CHECKING:
    from keelfs.tls.verified import Verified

_log = get_logger(__name__)

_HTTP1_METHODS: Final = (b"GET ", b"HEAD ", b"POST ", b"PUT ", b"OPTIONS ")
CALLS_MAX: Final = 4096  # under way at a time
#: Clients are asked to queue further calls, so that a burst stays within the other limits. Half as many without a certificate.
CALLS_PER_CONNECTION: Final = 100
#: Of one name's requests that have not fully arrived, or whose refusal it has not read.
#: Each counts as 64 KiB and its data, so it cannot take all calls either.
UNFINISHED_BYTES_MAX: Final = 16 << 20
TRUSTED_BYTES_MAX: Final = 192 << 20  # the same for administrators and mirrors
_WRITE_HIGH_BYTES: Final = 128 << 10
_BROWSER_HIGH_BYTES: Final = 64 << 10  # browsers need no certificate
_ABSTRACT: Final = "unix-abstract:"  # how gRPC writes an abstract address of unix(7)
_LOOK_S: Final = 0.5
_ENDS_MAX: Final = 10  # gRPC servers that may stop within _ENDS_S; with one more, the process ends
_ENDS_S: Final = 60.0
_NO_DASHBOARD: Final = b"HTTP/1.1 503 Unavailable\r\nRefresh: 2\r\nConnection: close\r\n\r\nThe dashboard is starting.\n"


class AdminPort:
    """The admin port. `make` returns a new gRPC server with its services, not started. `directory` is for this port only. Call
    `start`, and `stop` in any case. The port keeps the `connections` of the gate up to date."""

    def __init__(
        self,
        make: Callable[[], grpc.aio.Server],
        directory: Path,
        gate: Gate,
        *,
        limits: PortLimits,
        on_fatal: Callable[[BaseException], None],
        tls: Callable[[], ssl.SSLContext] | None = None,
        dashboard: bool = False,
    ) -> None:
        self.gate: Final = gate
        self._unfinished = CallShares()  # bytes
        self._token_connections = CallShares()
        self._bearers: dict[_Client, RemoteCaller] = {}  # of the connections that a token has opened
        self.has_dashboard: Final = dashboard
        self.connections: Final = gate.connections
        self._make = make
        self._directory = directory
        self._on_fatal = on_fatal
        self._notices = Notices()
        self._listener = Listener(lambda opening: _Client(opening, self), limits=limits, on_fatal=on_fatal, tls=tls)
        self._inside = -1  # the open directory: the path of a Unix socket has to be short
        self._servers: list[grpc.aio.Server] = []  # the last one serves; the others may still have calls in progress
        self._watching = BackgroundTasks()
        self.reaching: Final = BackgroundTasks()  # each connects a client to gRPC or the dashboard

    async def start(self, host: str, port: int) -> tuple[str, int]:
        """Start serving, and return the address in use. Raises OSError."""
        self._directory.mkdir(mode=0o700, exist_ok=True)
        for left in self._directory.iterdir():  # sockets of a process that was killed
            left.unlink()
        self._inside = os.open(self._directory, os.O_RDONLY | os.O_DIRECTORY)
        os.fchmod(self._inside, 0o700)
        await self._serve()
        self._watching.start(self._watch(), "admin port")
        return await self._listener.start(host, port)

    async def stop(self, grace_s: float) -> None:
        """Accept no new calls; running ones get `grace_s` to finish."""
        await self._watching.close()
        await asyncio.gather(*(server.stop(grace_s) for server in self._servers), return_exceptions=True)
        await self._listener.close(grace_s)
        await self.reaching.wait()
        if self._inside >= 0:
            os.close(self._inside)
            self._inside = -1

    def review(self, accepts: Callable[[Verified | None], bool]) -> None:
        """End the connections whose certificate or token is no longer accepted."""
        for shown, close, *_ in tuple(self.connections.values()):
            if not accepts(shown.certificate):
                self.refused(shown.address, "its certificate has expired, or its CA is no longer trusted")
                close()
        for client, bearer in self._bearers.items():
            if not self.gate.has_grant(bearer):
                client.close_unless_renewed()

    def add_bearer(self, client: _Client, bearer: RemoteCaller) -> None:
        """Count a connection for a token. All tokens together get half of the port's connections. Raises AdminError."""
        if not self._token_connections.has_room(bearer, 1, max(self._listener.limits.settled // (2 * NAMES), 2)):
            why = "this node has too many connections with tokens; use one channel for many calls, or ask another node"
            raise AdminError(errno.EAGAIN, "too-many-connections", why)
        self._token_connections.add(bearer, 1)
        self._bearers[client] = bearer

    def renew_bearer(self, client: _Client, bearer: RemoteCaller) -> bool:
        """Count a connection for another token. False if that token has no room for it."""
        if (previous := self._bearers.get(client)) is None:
            return False
        self.remove_bearer(client)
        try:
            self.add_bearer(client, bearer)
        except AdminError:
            self.add_bearer(client, previous)
            return False
        return True

    def remove_bearer(self, client: _Client) -> None:
        if (bearer := self._bearers.pop(client, None)) is not None:
            self._token_connections.add(bearer, -1)

    def hold(self, caller: RemoteCaller, more: int) -> bool:
        """Count more or fewer bytes of unfinished requests. False if the caller has grown beyond its limit."""
        self._unfinished.add(caller, more)
        if more <= 0 or self._unfinished.has_room(caller, 0, UNFINISHED_BYTES_MAX):
            return True
        return self._unfinished.has_room(caller, 0, TRUSTED_BYTES_MAX) and self.gate.is_trusted(caller)

    def counts(self) -> tuple[int, int, int]:
        return self._listener.counts()

    @property
    def path(self) -> str:
        """The Unix socket of the current gRPC server."""
        return f"/proc/self/fd/{self._inside}/{len(self._servers)}"

    @property
    def dashboard_path(self) -> str:
        return f"/proc/self/fd/{self._inside}/{DASHBOARD_SOCKET}"

    def refused(self, peer: str, why: str, kind: str = "") -> None:
        """Log a refusal, unless one of its kind is recent. Give a `kind` if the client can vary `why`."""
        if self._notices.due(kind or why):
            _log.warning("a connection to the admin port was refused", peer=peer, reason=why)

    async def _serve(self) -> None:
        server = self._make()
        self._servers.append(server)
        server.add_insecure_port(f"unix:{self.path}")
        await server.start()

    async def _watch(self) -> None:
        """Replace the gRPC server when it has stopped by itself. There is no callback for that, so it is polled."""
        ends: list[float] = []
        try:
            while True:
                if (reason := await _ended(self._servers[-1])) is None:
                    continue
                _log.error("the gRPC server of the admin port has stopped; starting another one", reason=reason)
                now = time.monotonic()
                ends = [*(end for end in ends if now - end < _ENDS_S), now]
                if len(ends) > _ENDS_MAX:
                    raise ServerError(f"the admin port does not stay up: {reason}")
                await self._serve()
        except Exception as error:
            self._on_fatal(error)


async def _ended(server: grpc.aio.Server) -> str | None:
    """Why it has stopped by itself; None while it runs."""
    try:
        still_runs = await server.wait_for_termination(_LOOK_S)
    except Exception as error:
        return repr(error)
    return None if still_runs else "it was stopped"


class _Side(asyncio.Protocol):
    """One of the two connections of a client: what it receives is written to the other one."""

    def __init__(self) -> None:
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = made = cast("asyncio.Transport", transport)
        made.set_write_buffer_limits(_WRITE_HIGH_BYTES)

    def buffer_at_most(self, size: int) -> None:
        if self._transport is not None:
            self._transport.set_write_buffer_limits(size)

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def write(self, data: bytes) -> None:
        if self._transport is not None:
            self._transport.write(data)

    def pause(self) -> None:
        """Read nothing until `resume`: the other side has too much to write."""
        if self._transport is not None:
            self._transport.pause_reading()

    def resume(self) -> None:
        if self._transport is not None:
            self._transport.resume_reading()


class _Client(_Side):
    """The connection from the client."""

    def __init__(self, opening: Opening, port: AdminPort) -> None:
        super().__init__()
        self._opening = opening
        self._port = port
        self._name = f"keelfs-{secrets.token_hex(16)}"
        self._caller = RemoteCaller("")  # for whom the connection counts; a token here authenticates no call
        self._first_head: FirstHead | None = None  # while the client has shown neither a certificate nor a valid token
        self._withheld = bytearray()  # what it has sent meanwhile
        self._is_closing = False
        self._has_chosen = not port.has_dashboard  # between the dashboard and gRPC
        self._is_browser = False
        self._heads = RequestHeads()
        self._counted_bytes = 0
        self._streams_max = 0  # to add to gRPC's first frame; its own option would apply to all connections
        self._server = _Server(self)
        self._early: bytes | None = b""  # received before the connection to gRPC was made; None afterwards
        self._deadline = Alarm(self.abort)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._caller = caller = of_connection(transport)
        self._opening.made(cast("asyncio.Transport", transport), caller.name)
        self._deadline.set(self._opening.limits.opening_s)
        self._port.connections[_ABSTRACT + self._name] = AdminConnection(caller, self.abort, self._on_authorized, self._holding)
        if not (caller.insecure or caller.name.startswith(NODE)):  # a node relays the calls of many clients
            self._streams_max = CALLS_PER_CONNECTION if caller.name else CALLS_PER_CONNECTION // 2
        if not (caller.insecure or caller.name):
            self._first_head = FirstHead()
        if (name := caller.name) and not self._opening.identify(name):
            self._port.refused(self._opening.peer, f"{name} has half of the port's connections, which is the limit")
            self.abort()
            return
        if self._has_chosen:
            self._port.reaching.start(self._reach(self._name, self._port.path))

    def _choose(self, first: bytes) -> None:
        """Decide between the dashboard and gRPC."""
        self._has_chosen, self._is_browser = True, first.startswith(_HTTP1_METHODS)
        if self._is_browser:  # the dashboard reads the client's address from the name
            name = f"{self._name} {self._caller.address}"
            self._port.reaching.start(self._reach(name, self._port.dashboard_path))
        else:
            self._port.reaching.start(self._reach(self._name, self._port.path))

    async def _reach(self, name: str, path: str) -> None:
        """Connect to gRPC or the dashboard, then read."""
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as own:
                own.bind(f"\0{name}")
                own.connect(path)  # a Unix socket connects at once, or fails
                connected = socket.socket(fileno=own.detach())
            await asyncio.get_running_loop().create_unix_connection(lambda: self._server, sock=connected)
        except OSError as error:
            if self._is_browser:
                self.write(_NO_DASHBOARD)
                self.close()
            else:
                self._port.refused(self._opening.peer, f"gRPC does not answer: {error}")
                self.abort()
            return
        early, self._early = self._early, None
        if self._transport is None:
            self._server.abort()
        elif early:
            if self._is_browser:
                self.buffer_at_most(_BROWSER_HIGH_BYTES)
                self._server.buffer_at_most(_BROWSER_HIGH_BYTES)
            self._transport.resume_reading()
            self.data_received(early)

    def data_received(self, data: bytes) -> None:
        if self._is_closing:
            return
        if self._early is not None:  # nowhere to forward it yet; pausing bounds the buffer to one read
            self._early += data
            self.pause()
            if not self._has_chosen:
                self._choose(data)
            return
        if self._is_browser:
            self._deadline.cancel()  # the dashboard limits the life of its connections
            self._server.write(data)
            return
        try:
            if self._first_head is not None:
                self._withhold(self._first_head, data)
                return
            passed = self._heads.passable(data)
        except BadHead as error:
            self._port.refused(self._opening.peer, str(error), type(error).__name__)
            if isinstance(error, NotHttp2):
                self.write(SETTINGS)  # this tells a mount that it uses the wrong port
                self.close()
            else:
                self.abort()
            return
        if not self._count_unfinished():
            return
        # Only a whole request proves a real client. Until then, the connection has a time limit and can be displaced.
        if self._heads.begun and self._deadline.is_set and self._caller.token is None:
            self._deadline.cancel()
            self._opening.settled()
        if passed:
            self._server.write(passed)

    def reply(self, data: bytes) -> None:
        """Pass on data from gRPC or the dashboard."""
        if self._transport is not None and not self._is_browser:
            if self._streams_max:
                data, self._streams_max = limit_streams(data, self._streams_max), 0
            self._heads.note_replies(data)
            self._count_unfinished()
        self.write(data)

    def _count_unfinished(self) -> bool:
        more, self._counted_bytes = self._heads.unfinished_bytes - self._counted_bytes, self._heads.unfinished_bytes
        return not more or self._hold(more)

    def _hold(self, more: int) -> bool:
        """Count more or fewer bytes of unfinished requests. Beyond the limit, abort the connection and return False."""
        if not (fits := self._port.hold(self._caller, more)):
            self._port.refused(self._opening.peer, "its identity has too many bytes of unfinished requests")
            self.abort()
        return fits

    @contextlib.contextmanager
    def _holding(self, size: int) -> Iterator[None]:
        self._hold(HEAD_BYTES_MAX + size)
        try:
            yield
        finally:
            self._hold(-HEAD_BYTES_MAX - size)

    def _withhold(self, head: FirstHead, data: bytes) -> None:
        """Keep data from gRPC, and have the token checked once it has arrived. Raises BadHead."""
        self._withheld += data
        if head.begun:
            self.pause()
        elif head.read(data):
            self._opening.is_served = True
            self._port.reaching.start(self._admit(head))

    async def _admit(self, head: FirstHead) -> None:
        """Let the client through to gRPC if its token has a grant, or else answer its first call with the reason."""
        try:
            bearer = await self._port.gate.admit(self._caller, head.authorization)
            if self._transport is None or self._is_closing:
                return
            self._port.add_bearer(self, bearer)
        except AdminError as error:
            # The client closes, or the deadline does. Closing now could reset the connection before it has read the answer.
            self._is_closing, self._opening.is_served = True, False
            self._server.pause()
            self.write(head.refusal(code_of(error).value[0], error))
        else:
            self._caller, self._first_head = bearer, None
            self._deadline.cancel()
            self._opening.settled()
        withheld, self._withheld = bytes(self._withheld), bytearray()
        self.resume()
        self.data_received(withheld)

    def close_unless_renewed(self) -> None:
        """Give the client as long to show a new token as it had for its first."""
        self._deadline.set(self._opening.limits.opening_s)

    def _on_authorized(self, caller: RemoteCaller) -> None:
        if self._deadline.is_set and not self._is_closing and self._port.renew_bearer(self, caller):
            self._deadline.cancel()

    def pause_writing(self) -> None:
        self._server.pause()

    def resume_writing(self) -> None:
        self._server.resume()

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._deadline.cancel()
        self._port.connections.pop(_ABSTRACT + self._name, None)
        self._port.hold(self._caller, -self._counted_bytes)
        self._port.remove_bearer(self)
        self._opening.gone()
        self._server.abort()  # closing would wait forever if the other process does not read

    def hold_back(self) -> None:
        """Pause reading. Abort a browser instead: none sends that much, and a paused connection would not notice its end."""
        if self._is_browser:
            self.abort()
        else:
            self.pause()

    def close(self) -> None:
        """Close the connection after gRPC has closed its own. Unsent data may still go out within LINGER_S."""
        if self._transport is not None:
            self._is_closing = True
            self._transport.close()
            self._deadline.reset(LINGER_S)


class _Server(_Side):
    """The connection to gRPC or the dashboard."""

    def __init__(self, client: _Client) -> None:
        super().__init__()
        self._client = client

    def data_received(self, data: bytes) -> None:
        self._client.reply(data)

    def pause_writing(self) -> None:
        self._client.hold_back()

    def resume_writing(self) -> None:
        self._client.resume()

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._client.close()
