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
    limit: Grant  # The most that the token allows. The grants of `limit.name` are narrowed to this.
    starts_s: int
    expires_s: int  # no later than the earliest expiry in `chain`
    chain: tuple[x509.Certificate, ...]
    attached: tuple[str, ...]  # further volumes that the token may reach through junctions, by name or as ALL_VOLUMES
    id: str  # identifies the token in a revocation (core/access/revoked_tokens.py)
    signed: str = ""  # the binding to whatever existed when it was signed, which applies in attached volumes

    @property
    def identity(self) -> str:
        return f"{self.limit.name}/{self.label}"

    def limit_in(self, volume: str) -> Grant:
        """Return the most that the token allows in a volume.

        An attached volume is covered whole. In the token's own volume, access always stays within the token's directory.
        """
        is_attached = bool(volume) and (volume in self.attached or ALL_VOLUMES in self.attached)
        if self.limit.volume not in (volume, ALL_VOLUMES) and is_attached:
            return replace(self.limit, volume=volume, path=b"", binding=self.signed if volume in self.attached else "")
        return self.limit


@dataclass(frozen=True, slots=True)
class Delegation:
    """The terms on which a mount acts for one of its users.

    `mounted` is the mounted path, `limit` is the most that the user may do, and `top` is the inode of `limit.path`.
    """

    mounted: bytes
    limit: Grant
    top: int


@dataclass(frozen=True, slots=True)
class RemoteCaller:
    """Who is calling. `identity` is the name in the certificate, NAME/LABEL for a token, and empty without either."""

    identity: str
    address: str = ""  # its IP address
    expires_s: float = 0.0  # when the certificate or token expires, in seconds since the epoch; 0 means never
    limit: Grant | None = None  # an upper bound on the caller's grants, set by a token or a mirror
    mirror: RemoteCaller | None = None  # the mirror that relays its requests
    insecure: bool = False  # the server runs without TLS, so it cannot tell clients apart
    certificate: Verified | None = None  # the certificate of the caller, of its token's issuer, or of its mirror
    # The token's issuer, if it signed the token in another client's name. Only administrators may do that.
    issuer: str = ""
    dashboard: RemoteCaller | None = None  # the dashboard that makes the call for this visitor
    relay: RemoteCaller | None = None  # the follower that has relayed its admin call
    looks_only: bool = False  # the visitor's login is read-only
    token: Token | None = None  # in a volume that is attached through a junction, `limit` differs from `token.limit`
    delegation: Delegation | None = None
    token_id: str = ""  # also set if a mirror has verified the token and `token` is None

    @property
    def name(self) -> str:
        return name_of(self.identity)

    def as_mount(self, path: bytes) -> tuple[RemoteCaller, bytes]:
        """Return the caller and the path by which a session's grant is chosen.

        For a delegated session, these are the delegating mount and its mounted path. Otherwise they are `self` and `path`.
        """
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
