"""The dashboard's logins. A browser's cookie is a random key; the visitor's token stays in this process."""

from __future__ import annotations

import math
import secrets
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Final

from cryptography.hazmat.primitives.serialization import Encoding

from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.quantity import parse_duration
from keelfs.metaserver.access import tokens
from keelfs.metaserver.access.policy import Denied
from keelfs.tls.certificates import CertificateError, load_certificates, read_file

if TYPE_CHECKING:
    from collections.abc import Callable

    from keelfs.client.session.tls import ClientTlsFiles
    from keelfs.core.access.grant import Grant

TTL: Final = "12h"
LINK_S: Final = 600.0
PER_NAME_MAX: Final = 32


def sign_login(files: ClientTlsFiles | None, now_s: float, ttl: str = TTL, *, actions: bool) -> str:
    """Sign a login token with a client certificate's key. Raises ClientError."""
    if files is None or files.cert is None or files.key is None:
        message = "a token is signed with a client's key; give --tls-ca, --tls-cert and --tls-key"
        raise ClientError(message, exit_code=ExitCode.USAGE)
    ttl_s = math.ceil(parse_duration(ttl))
    try:
        return tokens.create_login(now_s, ttl_s, load_certificates(files.cert), read_file(files.key), actions=actions)
    except (CertificateError, Denied) as error:
        raise ClientError(str(error), exit_code=ExitCode.USAGE) from error


@dataclass(slots=True)
class Login:
    """A visitor's login. `name` and `token` are empty for a cluster without TLS."""

    name: str = ""
    token: str = field(default="", repr=False)
    expires_s: float = math.inf
    looks_only: bool = False
    grants: tuple[Grant, ...] = ()  # cached, and used only to decide what pages offer; the servers enforce access
    key: str = field(default_factory=secrets.token_urlsafe, repr=False)  # in the cookie
    form_key: str = field(default_factory=secrets.token_urlsafe, repr=False)  # the CSRF token in each form


class Logins:
    """The current logins.

    `files` are the dashboard's own TLS files, or None if the cluster has no TLS. `clock` returns seconds since the epoch.
    """

    def __init__(self, files: ClientTlsFiles | None, clock: Callable[[], float]) -> None:
        self._files = files
        self._clock = clock
        self._by_key: dict[str, Login] = {}
        self._links: dict[str, tuple[str, float]] = {}  # code -> token, and when the link expires
        self._anonymous = Login() if files is None else None

    def find(self, key: str) -> Login | None:
        login = self._anonymous or self._by_key.get(key)
        return login if login is not None and self._clock() < login.expires_s else None

    def verify(self, token: str) -> Login:
        """Check a token against the CA, so that invalid tokens cause no work for the cluster. Raises ClientError."""
        token = "".join(token.split())  # terminals wrap lines
        try:
            trusted = load_certificates(Path(self._files.ca)) if self._files is not None else []
            authorities = frozenset(certificate.public_bytes(Encoding.DER) for certificate in trusted)
            holder = tokens.verify_login(token if token.isprintable() else "", authorities, "", self._clock())
        except (CertificateError, Denied) as error:
            raise ClientError(str(error), exit_code=ExitCode.DENIED) from error
        return Login(holder.name, token, holder.expires_s, holder.looks_only)

    def add(self, login: Login) -> None:
        """Store a login, and drop the expired ones. If an identity has too many logins, its oldest is dropped too."""
        live = [entry for entry in (*self._by_key.values(), login) if self._clock() < entry.expires_s]
        surplus = [entry.key for entry in live if entry.name == login.name][:-PER_NAME_MAX]
        self._by_key = {entry.key: entry for entry in live if entry.key not in surplus}

    def remove(self, login: Login) -> None:
        self._by_key.pop(login.key, None)

    def create_link(self, token: str) -> str:
        """Create a single-use login link for a token, and return the link's code."""
        code = secrets.token_urlsafe()
        self._links[code] = token, self._clock() + LINK_S
        return code

    def redeem(self, code: str) -> str:
        """Return the token of a login link, and invalidate the link. Raises ClientError if it is used or expired."""
        token, expires_s = self._links.pop(code, ("", 0.0))
        if self._clock() >= expires_s:
            raise ClientError("this link has been used or has expired; log in with a token", exit_code=ExitCode.DENIED)
        return token
