"""A server with certificates in this process, and clients with grants."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from keelfs.core import entry as ops
from keelfs.core.access import grant as grants
from keelfs.core.access.grant import Grant, Role
from keelfs.metaserver.access.binding import AWAITED
from keelfs.metaserver.access.directories import has_directory
from keelfs.tls.certificates import make_missing
from keelfs.tls.contexts import TlsFiles
from tests.kit.servers.stream_peer import Harness, Peer, serving


class Site:
    """A server with TLS, and its clients. `admin` connects as the first administrator."""

    def __init__(self, harness: Harness, certs: Path) -> None:
        self.server = harness.server
        self.certs = certs
        self._harness = harness
        self._clients: dict[str, Harness] = {}
        self.admin = self.client("admin")

    def client(self, name: str) -> Harness:
        """Return a Harness that connects with this client's certificate, which is created if it is missing."""
        if name not in self._clients:
            make_missing(self.certs, name, (), ())
            self._clients[name] = Harness(self.server, self._harness.listen, self._harness.admin, TlsFiles.of(self.certs, name))
        return self._clients[name]

    async def apply(self, op: ops.Op) -> None:
        assert self.server.leader_state is not None
        result = await self.server.leader_state.writes.call(op)
        assert not result.errno, result

    async def grant(self, name: str, role: Role = Role.MOUNT, **terms: Any) -> None:
        """Add a grant. A mount grant applies to the volume "vol", unless `terms` names another."""
        terms = {"volume": "vol"} | terms if role is Role.MOUNT else terms
        grant = Grant(name, role, **terms)
        await self.apply(ops.AddGrant(grants.encode_bound(replace(grant, binding=AWAITED) if has_directory(grant) else grant)))

    async def revoke(self, name: str) -> None:
        await self.apply(ops.RevokeGrant(name))

    async def mounted(self, name: str, **terms: Any) -> Peer:
        """Give a client this mount grant, and return a stream that is attached at the grant's directory."""
        await self.grant(name, **terms)
        return await self.client(name).peer(volume=terms.get("volume", "vol"), subdir=terms.get("path", b""))

    async def close(self) -> None:
        for client in self._clients.values():
            await client.close_peers()


@asynccontextmanager
async def secured(directory: Path, **config: Any) -> AsyncIterator[Site]:
    """Run a server with TLS, without creating a volume. A later call with the same directory reuses its state and
    certificates.
    """
    certs = directory / "certs"
    make_missing(certs, "admin", ["server"], ["127.0.0.1"])
    async with serving(directory / "data", volume=False, tls=TlsFiles.of(certs, "server"), **config) as harness:
        site = Site(harness, certs)
        try:
            yield site
        finally:
            await site.close()
