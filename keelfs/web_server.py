"""Runs a web application under uvicorn: the dashboard, the webhook or a gateway."""

from __future__ import annotations

import asyncio
import os
import select
import signal
import socket
import ssl
import threading
from typing import TYPE_CHECKING, Final

import uvicorn
from uvicorn.protocols.http.h11_impl import H11Protocol

from keelfs.base import dialing
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.local_files import fingerprint
from keelfs.base.log import get_logger
from keelfs.base.pidfd import pidfd_open
from keelfs.base.resolver import resolver

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from starlette.applications import Starlette
    from starlette.types import ASGIApp

CONNECTIONS_MAX: Final = 512
_CONNECTION_LIFETIME_S: Final = 30.0
_SHUTDOWN_TIMEOUT_S: Final = 2

_log = get_logger(__name__)


class _Connection(H11Protocol):
    """An HTTP connection with a limited lifetime, because uvicorn would wait for a request forever.

    A request in progress is answered before the connection closes.
    """

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        self._expiry_timer = self.loop.call_later(_CONNECTION_LIFETIME_S, self._expire)
        # If a metadata server has forwarded the connection over a Unix socket, the peer's name contains the real client's
        # address (metaserver/port/admin_port.py).
        if isinstance(name := transport.get_extra_info("peername"), bytes):
            self.client = (name.partition(b" ")[2].decode("ascii"), 0)

    def _expire(self) -> None:
        self.shutdown()
        self._expiry_timer = self.loop.call_later(_CONNECTION_LIFETIME_S, self._drop_if_unread)

    def _drop_if_unread(self) -> None:
        """Abort the connection if it is closing or has unsent data, which the client may never read."""
        self._expiry_timer = self.loop.call_later(_CONNECTION_LIFETIME_S, self._drop_if_unread)
        if self.transport.is_closing() or self.transport.get_write_buffer_size():
            self.transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self._expiry_timer.cancel()
        super().connection_lost(exc)


def listen_on(host: str, port: int) -> socket.socket:
    """Return a socket that listens on this address. Raises ClientError."""
    try:
        ip = dialing.own_ips(resolver.resolve(host))[0]
        return socket.create_server(dialing.socket_address(ip, port), family=dialing.family_of(ip))
    except OSError as error:
        reason = error.strerror if isinstance(error, socket.gaierror) else os.strerror(error.errno or 0)
        message = f"cannot listen on {host}:{port}: {reason}; choose another address with --listen"
        raise ClientError(message) from error


def listen_behind_server(path: Path) -> socket.socket:
    """Listen on a Unix socket for connections from the parent server, and make this process exit when the parent does."""
    os.chdir(path.parent)  # the path of a Unix socket has to be short
    path.unlink(missing_ok=True)
    parent = pidfd_open(os.getppid())

    def exit_with_parent() -> None:
        select.select([parent], [], [])
        os.kill(os.getpid(), signal.SIGTERM)

    threading.Thread(target=exit_with_parent, daemon=True).start()
    os.nice(5)
    return socket.create_server(path.name, family=socket.AF_UNIX)


def http_config(
    app: ASGIApp, connection: type[asyncio.Protocol], cert: Path | None, key: Path | None, *, stop_s: int
) -> uvicorn.Config:
    """Configure uvicorn, for HTTPS if given a certificate. Raises ClientError.

    At shutdown, running requests get `stop_s` seconds to finish.
    """
    config = uvicorn.Config(
        app,
        http=connection,
        ws="none",
        lifespan="off",
        log_config=None,
        log_level="error",
        access_log=False,  # the log would reveal login links and presigned URLs, which are secrets
        server_header=False,
        proxy_headers=False,
        timeout_graceful_shutdown=stop_s,
        ssl_certfile=cert,
        ssl_keyfile=key,
    )
    try:
        config.load()
    except OSError as error:
        message = f"{cert} (--https-cert) and {key} (--https-key) cannot be used: {error}"
        raise ClientError(message, exit_code=ExitCode.USAGE) from error
    if config.ssl is not None and cert is not None:
        _follow_renewals(config.ssl, cert.absolute(), (key or cert).absolute())
    return config


def _follow_renewals(context: ssl.SSLContext, cert: Path, key: Path) -> None:
    """Reload the certificate for new connections when its files change. If they are invalid, keep the previous one."""
    last_fingerprints = fingerprint(cert), fingerprint(key)

    def select_context(connection: ssl.SSLObject | ssl.SSLSocket, *_: object) -> None:
        nonlocal last_fingerprints, context
        if (fingerprints := (fingerprint(cert), fingerprint(key))) != last_fingerprints:
            last_fingerprints = fingerprints
            renewed = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            try:
                renewed.load_cert_chain(cert, key, password="")  # without a password, OpenSSL would prompt for one
                context = renewed
            except OSError as error:
                _log.warning("the new HTTPS certificate cannot be used; keeping the old one", path=str(cert), why=str(error))
        connection.context = context

    context.sni_callback = select_context  # also called if the client names no host


def configure(app: Starlette, cert: Path | None, key: Path | None) -> uvicorn.Config:
    """Configure uvicorn for an app, for HTTPS if given a certificate. Raises ClientError."""
    config = http_config(app, _Connection, cert, key, stop_s=_SHUTDOWN_TIMEOUT_S)
    config.limit_concurrency = CONNECTIONS_MAX
    return config


async def serve(config: uvicorn.Config, listening: socket.socket, ready: Callable[[], None] = lambda: None) -> None:
    """Serve until SIGTERM or Ctrl-C. `ready` is called once the handlers for a graceful shutdown are installed."""
    server = uvicorn.Server(config)
    # After its shutdown, uvicorn raises the signal again. These handlers keep that from killing the process.
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: setattr(server, "should_exit", True))
    ready()
    await server.serve([listening])
