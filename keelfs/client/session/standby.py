"""A client's standby connection: an idle one to the node that would serve it next (docs/internals/proxies.md).

It only saves a TLS handshake. Whatever goes wrong with it, the client connects as it would without one.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import Iterable
from typing import NamedTuple

from keelfs.client.session.tls import ConnectionSecurity
from keelfs.client.volume_url import Address
from keelfs.protocol.client_stream import ClientStream, Disconnected
from keelfs.protos import meta_pb2 as pb


class _Held(NamedTuple):
    address: Address
    stream: ClientStream
    tls: ssl.SSLContext | None


class Standby:
    """Holds at most one connection. Call `close` at the end."""

    def __init__(self, access: ConnectionSecurity) -> None:
        self._access = access
        self._held: _Held | None = None

    @property
    def address(self) -> Address | None:
        """The standby connection's address; None if it is unusable, as it is once the certificate has been renewed."""
        held = self._held
        return held.address if held is not None and held.stream.stays and held.tls is self._tls() else None

    async def connect(self, nodes: Iterable[Address], request: pb.Standby, timeout_s: float) -> None:
        """Keep or open a connection to the first of the nodes that accepts one. `timeout_s`: for each node."""
        for address in nodes:
            if address == self.address:
                return
            if (held := await self._open(address, request, timeout_s)) is not None:
                self.close()
                self._held = held
                return
        self.close()

    def take(self, address: Address) -> ClientStream | None:
        """The connection, if it leads to this node. It then belongs to the caller."""
        if self._held is None or address != self.address:
            return None
        stream, self._held = self._held.stream, None
        return stream

    def close(self) -> None:
        held, self._held = self._held, None
        if held is not None:
            held.stream.abort()

    async def _open(self, address: Address, request: pb.Standby, timeout_s: float) -> _Held | None:
        if self._access.refusal(address) is None:
            with contextlib.suppress(TimeoutError, Disconnected):
                async with asyncio.timeout(timeout_s):  # noqa: TID251  # no operation runs this
                    stream = await ClientStream.connect(address.host, address.port, tls := self._tls())
                    await stream.stand_by(request)
                return _Held(address, stream, tls)
        return None

    def _tls(self) -> ssl.SSLContext | None:
        return self._access.tls.current() if self._access.tls is not None else None
