"""A client's standby connection: an idle connection to the node that would serve it next (docs/internals/proxies.md).

It only saves a TLS handshake. If it fails in any way, the client opens a new connection as usual.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import Iterable
from typing import NamedTuple

from keelfs.base import dialing
from keelfs.client.session.tls import ConnectionSecurity
from keelfs.client.volume_url import Address
from keelfs.protocol.client_stream import ClientStream, Disconnected
from keelfs.protos import meta_pb2 as pb


class _Connection(NamedTuple):
    address: Address
    stream: ClientStream
    tls: ssl.SSLContext | None


class Standby:
    """Holds at most one connection. Call `close` at the end."""

    def __init__(self, access: ConnectionSecurity) -> None:
        self._access = access
        self._held: _Connection | None = None

    @property
    def address(self) -> Address | None:
        """The standby connection's address, or None if there is no usable connection.

        A connection becomes unusable when the certificate is renewed.
        """
        connection = self._held
        return (
            connection.address if connection is not None and connection.stream.stays and connection.tls is self._tls() else None
        )

    async def connect(self, nodes: Iterable[Address], request: pb.Standby, timeout_s: float) -> None:
        """Keep or open a connection to the first of the nodes that accepts one. `timeout_s` applies to each node."""
        for address in nodes:
            if address == self.address:
                return
            if (connection := await self._open(address, request, timeout_s)) is not None:
                self.close()
                self._held = connection
                return
        self.close()

    def take(self, address: Address) -> ClientStream | None:
        """Hand the connection over to the caller if it goes to `address`. Otherwise return None."""
        if self._held is None or address != self.address:
            return None
        stream, self._held = self._held.stream, None
        return stream

    def close(self) -> None:
        connection, self._held = self._held, None
        if connection is not None:
            connection.stream.abort()

    async def _open(self, address: Address, request: pb.Standby, timeout_s: float) -> _Connection | None:
        async def attempt(dial: dialing.Dial) -> _Connection:
            async with asyncio.timeout(timeout_s):  # noqa: TID251  # always runs in a task
                tls = self._tls()
                stream = await ClientStream.open(dial, tls)
                await stream.stand_by(request)
            return _Connection(address, stream, tls)

        if self._access.refusal(address) is None:
            with contextlib.suppress(OSError, Disconnected):  # includes TimeoutError
                return await dialing.reach(address.host, address.port, attempt)
        return None

    def _tls(self) -> ssl.SSLContext | None:
        return self._access.tls.current() if self._access.tls is not None else None
