"""Creates TLS contexts from files: mutual TLS 1.3, where both sides show a certificate of the cluster's own CA.

Rules:
- Host names are not checked between nodes. The URI in the certificate identifies the other side (certificates.py), so users of
  a context must call `peer_principal`.
- A bad file is reported before the first connection, in one sentence with its path, not by a failed handshake later.
- A key that other users may read is refused; one that its group may read (as orchestrators mount secrets) is accepted.
- Files may be renewed while a node runs: `Contexts` detects changes. The old ones stay in use while the new ones are invalid.
"""

from __future__ import annotations

import datetime
import functools
import os
import ssl
import stat
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NamedTuple, NoReturn

from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509 import Certificate

from keelfs.base import pods
from keelfs.base.errors import failing_as
from keelfs.base.local_files import fingerprint
from keelfs.base.log import get_logger
from keelfs.tls import verified
from keelfs.tls.certificates import (
    CA_NAME,
    CertificateError,
    Principal,
    alternative_names,
    common_name,
    issued_by,
    load_certificates,
    principals,
    read_file,
)

log = get_logger(__name__)

# Invalid files are checked again after this time even if they are unchanged, because they may have become valid.
_RETRY_S: Final = 10.0


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """Paths of PEM files: the CA that must have signed the other side's certificate, and this process's own certificate and
    key.
    """

    ca: str
    cert: str
    key: str

    @classmethod
    def of(cls, directory: str | os.PathLike[str], name: str) -> TlsFiles:
        """The files for a name in a directory, as `keelfs cluster certs` lays them out."""
        base = Path(directory)
        return cls(os.fspath(base / f"{CA_NAME}.crt"), os.fspath(base / f"{name}.crt"), os.fspath(base / f"{name}.key"))


@dataclass(frozen=True, slots=True)
class PemBytes:
    """The files' contents, as gRPC wants them."""

    ca: bytes
    cert: bytes
    key: bytes = field(repr=False)


def server_context(files: TlsFiles, *, clock: Callable[[], float] = time.time) -> ssl.SSLContext:
    """Create a server-side TLS context that requires a client certificate. Raises CertificateError."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.num_tickets = 0  # no session resumption: a ticket would outlive a renewed certificate
    context.set_alpn_protocols(["h2"])  # gRPC requires ALPN; clients that offer no protocol are unaffected
    return _prepare(context, files, clock)


def client_port_context(files: TlsFiles, *, clock: Callable[[], float] = time.time) -> ssl.SSLContext:
    """Like `server_context`, but the client certificate is optional, since a client may use a token.

    Raises CertificateError.
    """
    context = server_context(files, clock=clock)
    context.verify_mode = ssl.CERT_OPTIONAL
    return context


def browser_context(files: TlsFiles, *, clock: Callable[[], float] = time.time) -> ssl.SSLContext:
    """Like `client_port_context`, but prefer HTTP/1.1 if the client offers it. Raises CertificateError."""
    context = client_port_context(files, clock=clock)
    context.set_alpn_protocols(["http/1.1", "h2"])
    return context


def client_context(files: TlsFiles, *, clock: Callable[[], float] = time.time) -> ssl.SSLContext:
    """The TLS context for connecting. It checks the peer's certificate, but not the host name. Raises CertificateError."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    return _prepare(context, files, clock)


def pem_bytes(files: TlsFiles, *, clock: Callable[[], float] = time.time) -> PemBytes:
    """Validate the files, and return their contents for gRPC's credentials. Raises CertificateError."""
    client_context(files, clock=clock)
    return PemBytes(read_file(Path(files.ca)), read_file(Path(files.cert)), read_file(Path(files.key)))


def own_principal(files: TlsFiles) -> Principal:
    """The identity in the certificate of `files`. Raises CertificateError unless it is exactly one node or client."""
    identities = principals(alternative_names(load_certificates(Path(files.cert))[0])[1])
    if len(identities) != 1:
        raise CertificateError(f"{files.cert}: it names {len(identities)} KeelFS nodes or clients instead of one")
    return identities[0]


def peer_principal(certificate: dict[str, Any] | None) -> Principal | None:
    """The identity in a verified certificate (`getpeercert()`); None unless it is exactly one node or client."""
    names = (certificate or {}).get("subjectAltName", ())
    identities = principals(value for kind, value in names if kind == "URI")
    return identities[0] if len(identities) == 1 else None


class CertificateStatus(NamedTuple):
    """This process's certificate, and the CAs that it trusts."""

    own: verified.Verified
    trusted: frozenset[bytes]
    ca_names: tuple[str, ...]


class _Loaded(NamedTuple):
    server: ssl.SSLContext
    client_port: ssl.SSLContext
    browsers: ssl.SSLContext
    client: ssl.SSLContext
    pem: PemBytes
    identities: tuple[Principal, ...]
    status: CertificateStatus


class Contexts:
    """The TLS contexts for one set of files, rebuilt when a file has changed. Thread-safe.

    If the new files are invalid or half written, the last valid contexts stay in use, and the reason is logged.
    """

    def __init__(self, files: TlsFiles, *, clock: Callable[[], float] = time.time) -> None:
        """Load the files. Raises CertificateError."""
        self._files = files
        self._clock = clock
        self._last_signature = self._signature()
        self._loaded = self._load()
        self._last_error = ""
        self._tried_s = clock()

    @property
    def identities(self) -> tuple[Principal, ...]:
        """The identities in this process's certificate. A renewal cannot change them."""
        return self._loaded.identities

    def server(self) -> ssl.SSLContext:
        return self._current().server

    def client_port(self) -> ssl.SSLContext:
        return self._current().client_port

    def browsers(self) -> ssl.SSLContext:
        return self._current().browsers

    def client(self) -> ssl.SSLContext:
        return self._current().client

    def accepts(self, certificate: verified.Verified) -> bool:
        """Whether the certificate is unexpired, and its CA still trusted."""
        return certificate.is_valid(self.status().trusted, self._clock())

    def pem(self) -> PemBytes:
        return self._current().pem

    def status(self) -> CertificateStatus:
        return self._current().status

    def _current(self) -> _Loaded:
        signature = self._signature()
        changed = signature != self._last_signature
        if not changed and not (self._last_error and self._clock() - self._tried_s >= _RETRY_S):
            return self._loaded
        self._last_signature, self._tried_s = signature, self._clock()
        try:
            loaded = self._load()
            if loaded.identities != self._loaded.identities:
                names = " and ".join(map(str, loaded.identities)) or "nobody"
                raise CertificateError(f"{self._files.cert}: it is the certificate of {names}, no longer of this node")
        except CertificateError as error:
            if changed or str(error) != self._last_error:
                log.warning("the new certificates cannot be used; keeping the old ones: %s", error)
            self._last_error = str(error)
        else:
            self._loaded, self._last_error = loaded, ""
            log.info("the certificates were reloaded for new connections: %s", self._files.cert)
        return self._loaded

    def _load(self) -> _Loaded:
        files, clock = self._files, self._clock
        own = load_certificates(Path(files.cert))[0]
        server = server_context(files, clock=clock)
        trusted = verified.trusted_by(server)
        names = tuple(common_name(ca.subject) for ca in load_certificates(Path(files.ca)))
        return _Loaded(
            server,
            client_port_context(files, clock=clock),
            browser_context(files, clock=clock),
            client_context(files, clock=clock),
            pem_bytes(files, clock=clock),
            principals(alternative_names(own)[1]),
            CertificateStatus(verified.of_certificate(own.public_bytes(Encoding.DER), trusted), trusted, names),
        )

    def _signature(self) -> tuple[tuple[int, int, int] | None, ...]:
        return tuple(fingerprint(path) for path in (self._files.ca, self._files.cert, self._files.key))


@functools.lru_cache(maxsize=16)
def contexts_of(files: TlsFiles) -> Contexts:
    """Return the process-wide Contexts for these files. Raises CertificateError."""
    return Contexts(files)


def _prepare(context: ssl.SSLContext, files: TlsFiles, clock: Callable[[], float]) -> ssl.SSLContext:
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_mode = ssl.CERT_REQUIRED
    _check_files(files, clock)
    try:
        context.load_verify_locations(cafile=files.ca)
    except (ssl.SSLError, OSError) as error:
        raise CertificateError(f"{files.ca}: not a CA's certificate that can be used") from error
    try:
        context.load_cert_chain(files.cert, files.key, password=_no_password)
    except ssl.SSLError as error:
        if error.reason == "KEY_VALUES_MISMATCH":
            raise CertificateError(f"{files.key}: not the key of {files.cert}") from error
        raise CertificateError(f"{files.key}: not a private key that can be used (PEM, without a password)") from error
    except _PasswordNeeded as error:
        raise CertificateError(f"{files.key}: the key is encrypted; a server cannot ask for the password") from error
    except OSError as error:
        raise CertificateError(f"{files.key}: {error.strerror}") from error
    return context


class _PasswordNeeded(Exception):
    pass


def _no_password() -> NoReturn:
    raise _PasswordNeeded


def _check_files(files: TlsFiles, clock: Callable[[], float]) -> None:
    """Check the files for errors that would otherwise appear only in a handshake."""
    ca, own = load_certificates(Path(files.ca)), load_certificates(Path(files.cert))
    now = datetime.datetime.fromtimestamp(clock(), datetime.UTC)
    valid = [issuer for issuer in ca if issuer.not_valid_before_utc <= now <= issuer.not_valid_after_utc]
    if not valid:
        _check_validity(files.ca, ca[0], now)
    _check_validity(files.cert, own[0], now)
    for issuer in ca:
        if issuer not in valid and issued_by(own[0], (issuer,)):  # the file has several CAs during a rotation
            _check_validity(files.ca, issuer, now)
    if not issued_by(own[0], (*valid, *own[1:])):
        raise CertificateError(f"{files.cert}: not signed by {files.ca}; they belong to different clusters")
    with failing_as(f"{files.key}", CertificateError):
        mode = os.stat(files.key).st_mode
    if mode & stat.S_IRWXO:
        raise CertificateError(f"{files.key}: other users can read or change this key; protect it with chmod 600")
    if mode & stat.S_IWGRP:
        raise CertificateError(f"{files.key}: its group can change this key; protect it with chmod 600")


def _check_validity(path: str, certificate: Certificate, now: datetime.datetime) -> None:
    if now > certificate.not_valid_after_utc:
        when = f"{certificate.not_valid_after_utc:%Y-%m-%d %H:%M} UTC"
        advice = pods.renew_certificate("make a new one with: keelfs cluster certs renew")
        raise CertificateError(f"{path}: the certificate expired on {when}; {advice}")
    if now < certificate.not_valid_before_utc:
        raise CertificateError(
            f"{path}: not valid before {certificate.not_valid_before_utc:%Y-%m-%d %H:%M} UTC; is the clock right?"
        )
