"""The admin port: gRPC behind a proxy in the same process.

    client -> Listener (limits, TLS) -> RequestHeads -> a Unix socket that only this process reaches -> grpc.aio

gRPC for Python does not limit idle connections, reads certificates only at its start, and stops its server at a request that it
cannot parse. So clients connect to the proxy, which has the same limits as the other ports, uses renewed certificates, and
forwards only requests that gRPC survives. If the gRPC server stops all the same, a new one is started behind the proxy.

gRPC does not see a client's certificate. So the proxy binds its end of each Unix socket to a random name, which gRPC reports as
the peer, and keeps the caller under that name. A client cannot influence this name.

TLS admits clients without a certificate. Nothing from such a client reaches gRPC until the headers of its first call have
presented a token with a grant. Until then, the proxy itself sends any refusal, and the connection counts as an *opening*: a
connection that is not established yet and has stricter limits (listener.py). The gate (admin/gate.py) still authenticates every
call.

With a dashboard, a connection that begins like HTTP/1 is relayed to the dashboard's process. It stays an opening, so that
browsers cannot use up the administrators' connections.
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
from keelfs.raft.consensus.notices import LogThrottle

if TYPE_CHECKING:
    from keelfs.tls.verified import Verified

_log = get_logger(__name__)

_HTTP1_METHODS: Final = (b"GET ", b"HEAD ", b"POST ", b"PUT ", b"OPTIONS ")
CALLS_MAX: Final = 4096  # concurrent calls
#: The limit on concurrent calls per connection, halved without a certificate. Clients queue further calls, so that a burst
#: stays within the other limits.
CALLS_PER_CONNECTION: Final = 100
#: The limit on the bytes of one identity's unfinished requests. A request is unfinished if it has not fully arrived, or if it
#: was refused and the client has not read the refusal. Each counts as 64 KiB plus its data, which also keeps one identity from
#: using up CALLS_MAX.
UNFINISHED_BYTES_MAX: Final = 16 << 20
TRUSTED_BYTES_MAX: Final = 192 << 20  # the corresponding limit for administrators and mirrors
_WRITE_HIGH_BYTES: Final = 128 << 10
_BROWSER_HIGH_BYTES: Final = 64 << 10  # lower, because browsers connect without a certificate
_ABSTRACT: Final = "unix-abstract:"  # how gRPC writes an abstract address of unix(7)
_POLL_S: Final = 0.5
_RESTARTS_MAX: Final = 10  # more gRPC restarts than this within _RESTART_WINDOW_S are fatal
_RESTART_WINDOW_S: Final = 60.0
_NO_DASHBOARD: Final = b"HTTP/1.1 503 Unavailable\r\nRefresh: 2\r\nConnection: close\r\n\r\nThe dashboard is starting.\n"


class AdminPort:
    """The admin port. Call `start`, and always call `stop`, even if `start` fails.

    `make` returns a new, unstarted gRPC server with its services. `directory` holds the Unix sockets, and must not be used for
    anything else. The port keeps the gate's `connections` up to date.
    """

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
        self._unfinished = CallShares()  # counts the bytes of unfinished requests
        self._token_connections = CallShares()
        self._bearers: dict[_Client, RemoteCaller] = {}  # the caller of each connection that uses a token
        self.has_dashboard: Final = dashboard
        self.connections: Final = gate.connections
        self._make = make
        self._directory = directory
        self._on_fatal = on_fatal
        self._notices = LogThrottle()
        self._listener = Listener(lambda opening: _Client(opening, self), limits=limits, on_fatal=on_fatal, tls=tls)
        # Sockets are addressed through this descriptor, because the path of a Unix socket must be short.
        self._directory_fd = -1
        self._servers: list[grpc.aio.Server] = []  # the last one serves; the others may still have calls in progress
        self._watching = BackgroundTasks()
        self.connect_tasks: Final = BackgroundTasks()  # each connects a client to gRPC or the dashboard

    async def start(self, host: str, port: int) -> tuple[str, int]:
        """Start serving, and return the address in use. Raises OSError."""
        self._directory.mkdir(mode=0o700, exist_ok=True)
        for stale_socket in self._directory.iterdir():  # sockets of a process that was killed
            stale_socket.unlink()
        self._directory_fd = os.open(self._directory, os.O_RDONLY | os.O_DIRECTORY)
        os.fchmod(self._directory_fd, 0o700)
        await self._serve()
        self._watching.start(self._watch(), "admin port")
        return await self._listener.start(host, port)

    async def stop(self, grace_s: float) -> None:
        """Accept no new calls; running ones get `grace_s` to finish."""
        await self._watching.close()
        await asyncio.gather(*(server.stop(grace_s) for server in self._servers), return_exceptions=True)
        await self._listener.close(grace_s)
        await self.connect_tasks.wait()
        if self._directory_fd >= 0:
            os.close(self._directory_fd)
            self._directory_fd = -1

    def review(self, accepts: Callable[[Verified | None], bool]) -> None:
        """End the connections whose certificate or token is no longer accepted."""
        for caller, close, *_ in tuple(self.connections.values()):
            if not accepts(caller.certificate):
                self.refused(caller.address, "its certificate has expired, or its CA is no longer trusted")
                close()
        for client, bearer in self._bearers.items():
            if not self.gate.has_grant(bearer):
                client.close_unless_renewed()

    def add_bearer(self, client: _Client, bearer: RemoteCaller) -> None:
        """Charge a connection to the token `bearer`, or raise AdminError if that exceeds a limit.

        All tokens together may use half of the port's connections.
        """
        if not self._token_connections.has_room(bearer, 1, max(self._listener.limits.settled // (2 * NAMES), 2)):
            message = "this node has too many connections with tokens; use one channel for many calls, or ask another node"
            raise AdminError(errno.EAGAIN, "too-many-connections", message)
        self._token_connections.add(bearer, 1)
        self._bearers[client] = bearer

    def renew_bearer(self, client: _Client, bearer: RemoteCaller) -> bool:
        """Charge a connection to the token `bearer` instead of its previous one. Returns False if `bearer` is at its limit."""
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

    def hold(self, caller: RemoteCaller, delta_bytes: int) -> bool:
        """Adjust the caller's bytes of unfinished requests. Returns False if an increase exceeds its limit."""
        self._unfinished.add(caller, delta_bytes)
        if delta_bytes <= 0 or self._unfinished.has_room(caller, 0, UNFINISHED_BYTES_MAX):
            return True
        return self._unfinished.has_room(caller, 0, TRUSTED_BYTES_MAX) and self.gate.is_trusted(caller)

    def counts(self) -> tuple[int, int, int]:
        return self._listener.counts()

    @property
    def path(self) -> str:
        """The Unix socket of the current gRPC server."""
        return f"/proc/self/fd/{self._directory_fd}/{len(self._servers)}"

    @property
    def dashboard_path(self) -> str:
        return f"/proc/self/fd/{self._directory_fd}/{DASHBOARD_SOCKET}"

    def refused(self, peer: str, reason: str, kind: str = "") -> None:
        """Log a refusal, rate limited by `kind` or else by `reason`. Pass a `kind` if the client can influence `reason`."""
        if self._notices.due(kind or reason):
            _log.warning("a connection to the admin port was refused", peer=peer, reason=reason)

    async def _serve(self) -> None:
        server = self._make()
        self._servers.append(server)
        server.add_insecure_port(f"unix:{self.path}")
        await server.start()

    async def _watch(self) -> None:
        """Replace the gRPC server when it has stopped by itself. There is no callback for that, so it is polled."""
        stop_times: list[float] = []
        try:
            while True:
                if (reason := await _stop_reason(self._servers[-1])) is None:
                    continue
                _log.error("the gRPC server of the admin port has stopped; starting another one", reason=reason)
                now = time.monotonic()
                stop_times = [*(stopped_s for stopped_s in stop_times if now - stopped_s < _RESTART_WINDOW_S), now]
                if len(stop_times) > _RESTARTS_MAX:
                    raise ServerError(f"the admin port does not stay up: {reason}")
                await self._serve()
        except Exception as error:
            self._on_fatal(error)


async def _stop_reason(server: grpc.aio.Server) -> str | None:
    """Wait briefly for the server to stop. Returns the reason, or None if it is still running."""
    try:
        still_runs = await server.wait_for_termination(_POLL_S)
    except Exception as error:
        return repr(error)
    return None if still_runs else "it was stopped"


class _Side(asyncio.Protocol):
    """One side of a proxied connection. Data that one side receives is written to the other side."""

    def __init__(self) -> None:
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = connection = cast("asyncio.Transport", transport)
        connection.set_write_buffer_limits(_WRITE_HIGH_BYTES)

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
        """Stop reading until `resume` is called, because the other side's write buffer is full."""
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
        self._caller = RemoteCaller("")  # used only for limits; the gate authenticates each call
        self._first_head: FirstHead | None = None  # set until the client has presented a certificate or a valid token
        self._withheld = bytearray()  # data received before the token was accepted
        self._is_closing = False
        self._has_backend = not port.has_dashboard  # whether gRPC or the dashboard has been chosen for this client
        self._is_browser = False
        self._heads = RequestHeads()
        self._counted_bytes = 0
        # The stream limit to inject into gRPC's first frame. gRPC's own option would apply to all connections alike.
        self._streams_max = 0
        self._server = _Server(self)
        self._early: bytes | None = b""  # received before the connection to gRPC was made; None afterwards
        self._deadline = Alarm(self.abort)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._caller = caller = of_connection(transport)
        self._opening.register(cast("asyncio.Transport", transport), caller.name)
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
        if self._has_backend:
            self._port.connect_tasks.start(self._connect_backend(self._name, self._port.path))

    def _choose_backend(self, first: bytes) -> None:
        """Decide between the dashboard and gRPC."""
        self._has_backend, self._is_browser = True, first.startswith(_HTTP1_METHODS)
        if self._is_browser:  # the dashboard reads the client's address from the socket's name
            name = f"{self._name} {self._caller.address}"
            self._port.connect_tasks.start(self._connect_backend(name, self._port.dashboard_path))
        else:
            self._port.connect_tasks.start(self._connect_backend(self._name, self._port.path))

    async def _connect_backend(self, name: str, path: str) -> None:
        """Connect to gRPC or the dashboard, and then process the data that the client has sent meanwhile."""
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as unix_socket:
                unix_socket.bind(f"\0{name}")
                unix_socket.connect(path)  # a Unix socket connects at once, or fails
                connected = socket.socket(fileno=unix_socket.detach())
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
        # The backend is not connected yet, so buffer the data. Pausing limits the buffer to one read.
        if self._early is not None:
            self._early += data
            self.pause()
            if not self._has_backend:
                self._choose_backend(data)
            return
        if self._is_browser:
            self._deadline.cancel()  # the dashboard limits the life of its connections
            self._server.write(data)
            return
        try:
            if self._first_head is not None:
                self._withhold(self._first_head, data)
                return
            forwardable = self._heads.feed(data)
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
        # Only a complete request shows that the peer is a real client. Until then, the connection has a time limit, and may be
        # closed to make room for new connections.
        if self._heads.begun and self._deadline.is_set and self._caller.token is None:
            self._deadline.cancel()
            self._opening.settled()
        if forwardable:
            self._server.write(forwardable)

    def reply(self, data: bytes) -> None:
        """Pass on data from gRPC or the dashboard."""
        if self._transport is not None and not self._is_browser:
            if self._streams_max:
                data = limit_streams(data, self._streams_max)
                self._streams_max = 0
            self._heads.note_replies(data)
            self._count_unfinished()
        self.write(data)

    def _count_unfinished(self) -> bool:
        delta_bytes = self._heads.unfinished_bytes - self._counted_bytes
        self._counted_bytes = self._heads.unfinished_bytes
        return not delta_bytes or self._hold(delta_bytes)

    def _hold(self, delta_bytes: int) -> bool:
        """Adjust the bytes of unfinished requests. If they exceed the limit, abort the connection and return False."""
        if not (fits := self._port.hold(self._caller, delta_bytes)):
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
        """Buffer data instead of forwarding it, and start checking the token once it has arrived. Raises BadHead."""
        self._withheld += data
        if head.begun:
            self.pause()
        elif head.read(data):
            self._opening.is_served = True
            self._port.connect_tasks.start(self._admit(head))

    async def _admit(self, head: FirstHead) -> None:
        """Let the client through to gRPC if its token has a grant, or else answer its first call with the reason."""
        try:
            bearer = await self._port.gate.admit(self._caller, head.authorization)
            if self._transport is None or self._is_closing:
                return
            self._port.add_bearer(self, bearer)
        except AdminError as error:
            # Leave closing to the client or the deadline. Closing now could reset the connection before the client reads the
            # answer.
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
        """Close the connection unless the client presents a new token within the opening timeout."""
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
        self._opening.unregister()
        self._server.abort()  # closing would wait forever if the other process does not read

    def hold_back(self) -> None:
        """Apply backpressure by pausing reads.

        A browser is aborted instead: no real one sends that much, and a paused connection would not notice a disconnect.
        """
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
