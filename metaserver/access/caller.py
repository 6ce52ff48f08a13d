"""The authenticated client at the other end of a connection."""

from __future__ import annotations

import ssl
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from keelfs.core.access.grant import ALL_VOLUMES, NODE

if TYPE_CHECKING:
    import asyncio

    from cryptography import x509

    from keelfs.core.access.grant import Grant
    from keelfs.tls.verified import Verified


@dataclass(frozen=True, slots=True, weakref_slot=True)
class Token:
    """A token that was signed with the key of `chain[0]`, the certificate of `issuer`. Times are seconds since the epoch."""

    issuer: str
    label: str
    limit: Grant  # its name says whose grants apply
    starts_s: int
    expires_s: int  # no later than the certificates
    chain: tuple[x509.Certificate, ...]
    attached: tuple[str, ...]  # names of volumes, or ALL_VOLUMES
    id: str  # core/access/revoked_tokens.py

    @property
    def identity(self) -> str:
        return f"{self.limit.name}/{self.label}"

    def limit_in(self, volume: str) -> Grant:
        """The token's limit in a volume. In its own volume, a token never reaches beyond its directory."""
        is_attached = bool(volume) and (volume in self.attached or ALL_VOLUMES in self.attached)
        if self.limit.volume not in (volume, ALL_VOLUMES) and is_attached:
            return replace(self.limit, volume=volume, path=b"")
        return self.limit


@dataclass(frozen=True, slots=True)
class Delegation:
    """A mount of the path `mounted` acts for one of its users, within `limit`. `top` is the inode of the limit's directory."""

    mounted: bytes
    limit: Grant
    top: int


@dataclass(frozen=True, slots=True)
class RemoteCaller:
    """Who is calling. `identity` is the name in the certificate, NAME/LABEL for a token, and empty without either."""

    identity: str
    address: str = ""  # its IP address
    expires_s: float = 0.0  # of its certificate or token, since the epoch; 0: never
    limit: Grant | None = None  # from a token or a mirror: the caller gets no more than this
    mirror: RemoteCaller | None = None  # the mirror that relays its requests
    insecure: bool = False  # the server runs without TLS, so it cannot tell clients apart
    certificate: Verified | None = None  # its own, the one that signed its token, or its mirror's
    issuer: str = ""  # the token's issuer, if that is another name; it must then be an administrator
    dashboard: RemoteCaller | None = None  # the dashboard that makes the call for this visitor
    relay: RemoteCaller | None = None  # the follower that has relayed its admin call
    looks_only: bool = False  # the visitor's login is read-only
    token: Token | None = None  # below a junction, `limit` is not the token's own
    delegation: Delegation | None = None
    token_id: str = ""  # set even if only a mirror has seen the token

    @property
    def name(self) -> str:
        return name_of(self.identity)

    def as_mount(self, path: bytes) -> tuple[RemoteCaller, bytes]:
        """The caller and path by which a session's grant is chosen: the mount's for a delegated session, else its own."""
        return (self, path) if self.delegation is None else (replace(self, delegation=None), self.delegation.mounted)

    def depends_on(self, name: str) -> bool:
        """Whether a change of this name's grants concerns the caller."""
        return name in (self.name, self.issuer) or (self.mirror is not None and name == self.mirror.name)


def name_of(identity: str) -> str:
    """The name whose grants apply: the identity without a token's label."""
    return identity.partition("/")[0]


def of_connection(transport: asyncio.BaseTransport) -> RemoteCaller:
    """The caller of a connection whose TLS handshake, if any, is complete."""
    address = (transport.get_extra_info("peername") or ("",))[0]
    if transport.get_extra_info("ssl_object") is None:
        return RemoteCaller("", address, insecure=True)
    from keelfs.tls import verified  # slow to import, and a server without TLS does not need it
    from keelfs.tls.contexts import peer_principal

    certificate = transport.get_extra_info("peercert")
    principal = peer_principal(certificate)
    if principal is None:
        return RemoteCaller("", address)
    name = NODE + principal.name if principal.kind == "node" else principal.name
    verified_cert = verified.of_connection(transport.get_extra_info("ssl_object"))
    return RemoteCaller(name, address, ssl.cert_time_to_seconds(certificate["notAfter"]), certificate=verified_cert)
