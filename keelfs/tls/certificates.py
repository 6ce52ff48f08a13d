"""Creates and describes the certificates of a cluster: its own CA, and one certificate per node and per client.

Rules:
- Identity is a URI in the certificate, `keelfs:node:<name>` or `keelfs:client:<name>`: addresses change, names do not, and a
  client's certificate can never pass for a node's. Addresses are included as well, for clients that check them (gRPC).
- Files are never overwritten, except by a renewal. A key is written before its certificate, each atomically, and the key has
  mode 0600 from its first byte on.
- Validity begins a day in the past, so that machines whose clocks differ can use a new certificate at once.

EC P-256, because every TLS library of the last ten years supports it and a handshake costs a fraction of RSA's.

contexts.py uses the files for TLS, and keelfs/cli/commands/certs.py has the commands.
"""

from __future__ import annotations

import contextlib
import datetime
import os
import secrets
import tempfile
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from keelfs.base.addresses import canonical_host, ip_of
from keelfs.base.directory_syncs import make_directory, sync_directory
from keelfs.base.errors import ClientError, failing_as
from keelfs.base.local_files import drafting
from keelfs.base.names import NAME
from keelfs.base.printable import quoted
from keelfs.base.text_files import read_text

CA_NAME: Final = "ca"
CA_DAYS: Final = 3652
LEAF_DAYS: Final = 1826
BACKDATED: Final = datetime.timedelta(days=1)
NODE_URI: Final = "keelfs:node:"
CLIENT_URI: Final = "keelfs:client:"
FILE_BYTES_MAX: Final = 256 << 10

_HOST_MAX: Final = 253


class CertificateError(ClientError):
    """A certificate or key cannot be made, read or used. The text is a complete message and contains no part of a key."""


@dataclass(frozen=True, slots=True)
class Principal:
    """The identity in a certificate."""

    kind: str  # "node" or "client"
    name: str

    def __str__(self) -> str:
        return f"{self.kind} {self.name}"


@dataclass(frozen=True, slots=True)
class Description:
    """The content of one certificate."""

    path: str
    kind: str  # "ca", "node", "client" or "other"
    name: str
    hosts: tuple[str, ...]
    serial: str  # hexadecimal
    issuer: str
    not_before: datetime.datetime  # UTC
    not_after: datetime.datetime


def principals(uris: Iterable[str]) -> tuple[Principal, ...]:
    """The KeelFS names among a certificate's URIs; other URIs are ignored."""
    identities = []
    for uri in uris:
        for prefix, kind in ((NODE_URI, "node"), (CLIENT_URI, "client")):
            if uri.startswith(prefix) and NAME.fullmatch(uri.removeprefix(prefix)):
                identities.append(Principal(kind, uri.removeprefix(prefix)))
    return tuple(identities)


# -- creating ---------------------------------------------------------------------------------------------------------------


def make_ca(directory: Path, *, days: int = CA_DAYS, clock: Callable[[], float] = time.time) -> Path:
    """Create a CA: `ca.crt` and `ca.key` in `directory`, which is created when missing. Raises CertificateError."""
    with failing_as(str(directory), CertificateError):
        make_directory(directory)
    _require_absent(directory, CA_NAME)
    key = ec.generate_private_key(ec.SECP256R1())
    return _write(directory, CA_NAME, key, self_signed(key, days, clock))


def self_signed(key: ec.EllipticCurvePrivateKey, days: int, clock: Callable[[], float] = time.time) -> x509.Certificate:
    """Create the self-signed certificate of a new CA, with a random name."""
    name = x509.Name(
        [
            x509.NameAttribute(NameOID.ORGANIZATION_NAME, "KeelFS"),
            x509.NameAttribute(NameOID.COMMON_NAME, f"KeelFS CA {secrets.token_hex(4)}"),
        ]
    )
    usage = _key_usage(signs_certificates=True)
    return (
        _builder(name, name, key.public_key(), days, clock)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )


def make_node(
    directory: Path, name: str, hosts: Sequence[str], *, days: int = LEAF_DAYS, clock: Callable[[], float] = time.time
) -> Path:
    """Create a certificate for the node `name` at these DNS names and IP addresses, signed by the CA in `directory`. It is
    valid for serving and for connecting. Raises CertificateError."""
    if not hosts:
        raise CertificateError(f"the certificate of node {name!r} needs at least one host name or address")
    uses = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    return _make_leaf(directory, name, NODE_URI, [_general_name(host) for host in hosts], uses, days, clock)


def make_client(directory: Path, name: str, *, days: int = LEAF_DAYS, clock: Callable[[], float] = time.time) -> Path:
    """Create a certificate for the client `name`, signed by the CA in `directory`. Raises CertificateError."""
    return _make_leaf(directory, name, CLIENT_URI, [], [ExtendedKeyUsageOID.CLIENT_AUTH], days, clock)


def renew(path: Path, *, hosts: Sequence[str] = (), days: int = LEAF_DAYS, clock: Callable[[], float] = time.time) -> Path:
    """Replace a node's or client's certificate and key, keeping its name and addresses. Raises CertificateError.

    The CA in the same directory signs the new certificate. `hosts` are added to a node's addresses. Running processes reload
    the files.
    """
    old, directory = describe(path), path.parent
    if old.kind not in ("node", "client"):
        raise CertificateError(
            f"{path}: it is not the certificate of a node or client; replace a CA with: keelfs cluster certs add-ca"
        )
    if hosts and old.kind != "node":
        raise CertificateError(f"{path}: it is a client's certificate, and only those of nodes name hosts")
    load_ca(directory)  # fail here, so that errors name the user's directory and not the temporary one
    with tempfile.TemporaryDirectory(prefix=".renewed-", dir=directory) as temp_dir:
        draft = Path(temp_dir)
        for name in (f"{CA_NAME}.crt", f"{CA_NAME}.key"):
            (draft / name).symlink_to(f"../{name}")
        if old.kind == "node":
            make_node(draft, old.name, list(dict.fromkeys((*old.hosts, *hosts))), days=days, clock=clock)
        else:
            make_client(draft, old.name, days=days, clock=clock)
        os.replace(draft / f"{old.name}.key", path.with_suffix(".key"))
        os.replace(draft / f"{old.name}.crt", path)
    sync_directory(directory)
    return path


def extend_if_due(path: Path, *, clock: Callable[[], float] = time.time) -> bool:
    """Re-sign a certificate if less than a third of its lifetime remains and its CA's key is in the same directory.

    Return whether it was re-signed. Its key, names and lifetime are unchanged. Only one file is replaced, so neither a crash
    nor a concurrent call can leave a certificate without its key. Raises CertificateError.
    """
    if not os.access(path.with_name(f"{CA_NAME}.key"), os.R_OK):
        return False
    old, *chain = load_certificates(path)
    begin_s, end_s, now_s = old.not_valid_before_utc.timestamp(), old.not_valid_after_utc.timestamp(), clock()
    lifetime = old.not_valid_after_utc - old.not_valid_before_utc - BACKDATED
    has_begun = begin_s <= now_s  # false if it was issued while the clock was ahead
    if has_begun and end_s - now_s > lifetime.total_seconds() / 3:
        return False
    ca, ca_key = load_ca(path.parent)
    key = old.public_key()
    expires_with_ca = has_begun and old.not_valid_after_utc >= ca.not_valid_after_utc
    if expires_with_ca or chain or not issued_by(old, (ca,)) or not isinstance(key, ec.EllipticCurvePublicKey):
        return False
    builder = _builder(old.subject, ca.subject, key, max(lifetime.days, 1), clock, not_later=ca.not_valid_after_utc)
    for extension in old.extensions:
        builder = builder.add_extension(extension.value, extension.critical)
    write_file(path, builder.sign(ca_key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM), 0o644, replace=True)
    return True


def make_all(
    directory: Path,
    nodes: Sequence[str],
    hosts: Sequence[str],
    clients: Sequence[str] = (),
    *,
    days: int = LEAF_DAYS,
    clock: Callable[[], float] = time.time,
) -> list[Path]:
    """Create a CA and certificates for `nodes` and `clients`, and return their paths. All nodes get the same `hosts`.

    The arguments are validated before any file is created. Raises CertificateError.
    """
    names = [*nodes, *clients]
    for name in names:
        _check_name(name)
        if names.count(name) > 1:
            raise CertificateError(f"{name!r} is named twice; every node and client needs a name of its own")
    for host in hosts:
        _general_name(host)
    for name in (CA_NAME, *names):
        _require_absent(directory, name)
    paths = [make_ca(directory, clock=clock)]
    paths += [make_node(directory, name, hosts, days=days, clock=clock) for name in nodes]
    return paths + [make_client(directory, name, days=days, clock=clock) for name in clients]


def make_missing(directory: Path, client: str, nodes: Iterable[str], hosts: Sequence[str]) -> None:
    """Create the CA, the client's certificate and the nodes' certificates, skipping any that exist. Raises CertificateError."""

    def missing(name: str) -> bool:
        return not (directory / f"{name}.crt").exists()

    if missing(CA_NAME):
        make_ca(directory)
    if missing(client):
        make_client(directory, client)
    for name in filter(missing, nodes):
        make_node(directory, name, hosts)


def _make_leaf(
    directory: Path,
    name: str,
    prefix: str,
    hosts: list[x509.GeneralName],
    uses: list[x509.ObjectIdentifier],
    days: int,
    clock: Callable[[], float],
) -> Path:
    _check_name(name)
    _require_absent(directory, name)
    ca, ca_key = load_ca(directory)
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name(
        [x509.NameAttribute(NameOID.ORGANIZATION_NAME, "KeelFS"), x509.NameAttribute(NameOID.COMMON_NAME, name)]
    )
    builder = _builder(subject, ca.subject, key.public_key(), days, clock, not_later=ca.not_valid_after_utc)
    certificate = (
        builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(uses), critical=False)
        .add_extension(x509.SubjectAlternativeName([*hosts, x509.UniformResourceIdentifier(prefix + name)]), critical=False)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key()), critical=False)
        .sign(ca_key, hashes.SHA256())
    )
    return _write(directory, name, key, certificate)


def _check_name(name: str) -> None:
    if not NAME.fullmatch(name) or name == CA_NAME:
        raise CertificateError(f"{name[:64]!r} is not a name for a certificate; use up to 32 of a-z, 0-9 and '-', but not 'ca'")


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    public: ec.EllipticCurvePublicKey,
    days: int,
    clock: Callable[[], float],
    not_later: datetime.datetime | None = None,
) -> x509.CertificateBuilder:
    now = datetime.datetime.fromtimestamp(int(clock()), datetime.UTC)
    end = now + datetime.timedelta(days=days)
    if not_later is not None and end > not_later:
        end = not_later
    if end <= now:
        raise CertificateError("the certificate would have expired already; is the CA too old, or the clock wrong?")
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(public)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - BACKDATED)
        .not_valid_after(end)
    )


def _key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=True,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        encipher_only=False,
        decipher_only=False,
    )


def missing_hosts(hosts: Iterable[str], named: Collection[str]) -> list[str]:
    """Return the hosts that are not among a certificate's, however an address is spelled. Raises CertificateError."""
    present = set(map(canonical_host, named))
    return [host for host in hosts if canonical_host(str(_general_name(host).value)) not in present]


def _general_name(host: str) -> x509.GeneralName:
    if (ip := ip_of(host.strip("[]"))) is not None:
        return x509.IPAddress(ip)
    if not 0 < len(host) <= _HOST_MAX or not host.isascii() or any(not (c.isalnum() or c in "-._*") for c in host):
        raise CertificateError(f"{host[:64]!r} is not a host name or IP address (give it without a port)")
    return x509.DNSName(host.removesuffix(".") or host)


# -- reading ----------------------------------------------------------------------------------------------------------------


def describe(path: Path) -> Description:
    """Describe the first certificate of a PEM file. Raises CertificateError."""
    return _description(path, load_certificates(path)[0])


def common_name(name: x509.Name) -> str:
    common = name.get_attributes_for_oid(NameOID.COMMON_NAME)
    return str(common[0].value) if common else name.rfc4514_string()


def _description(path: Path, certificate: x509.Certificate) -> Description:
    names = alternative_names(certificate)
    identities = principals(names[1])
    name = common_name(certificate.subject)
    if len(identities) == 1:
        kind, name = identities[0].kind, identities[0].name
    else:
        kind = "ca" if is_ca(certificate) else "other"
    return Description(
        path=os.fspath(path),
        kind=kind,
        name=name,
        hosts=names[0],
        serial=f"{certificate.serial_number:x}",
        issuer=certificate.issuer.rfc4514_string(),
        not_before=certificate.not_valid_before_utc,
        not_after=certificate.not_valid_after_utc,
    )


def describe_all(place: Path) -> list[Description]:
    """Describe every certificate in a file, or in the *.crt files of a directory. Raises CertificateError."""
    with failing_as(f"{place}", CertificateError):
        paths = sorted(path for path in place.iterdir() if path.suffix == ".crt") if place.is_dir() else [place]
    return [_description(path, certificate) for path in paths for certificate in load_certificates(path)]


def load_certificates(path: Path) -> list[x509.Certificate]:
    """All certificates of a PEM file, at least one. Raises CertificateError."""
    data = read_file(path)
    try:
        return x509.load_pem_x509_certificates(data)
    except ValueError as error:
        raise CertificateError(f"{path}: not a certificate in PEM format") from error


def alternative_names(certificate: x509.Certificate) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """The certificate's alternative names: its host names and addresses, and its URIs."""
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound, ValueError:
        return (), ()
    hosts = [str(host) for host in (*names.get_values_for_type(x509.DNSName), *names.get_values_for_type(x509.IPAddress))]
    return tuple(hosts), tuple(names.get_values_for_type(x509.UniformResourceIdentifier))


def is_ca(certificate: x509.Certificate) -> bool:
    try:
        return certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    except x509.ExtensionNotFound, ValueError:
        return False


def issued_by(certificate: x509.Certificate, issuers: Iterable[x509.Certificate]) -> bool:
    """Whether one of `issuers` has signed the certificate."""
    for issuer in issuers:
        with contextlib.suppress(ValueError, TypeError, InvalidSignature):
            certificate.verify_directly_issued_by(issuer)
            return True
    return False


def read_file(path: Path) -> bytes:
    """The text of a PEM file, at most 256 KiB. Raises CertificateError that names the path."""
    with failing_as(f"{path}", CertificateError):
        return read_text(path, FILE_BYTES_MAX).encode()


def load_ca(directory: Path) -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey]:
    """Load the signing CA: ca.key, and the matching certificate from ca.crt. Raises CertificateError."""
    path, key_path = directory / f"{CA_NAME}.crt", directory / f"{CA_NAME}.key"
    if not path.exists() and key_path.exists():
        raise CertificateError(f"{path} is missing beside the CA's key; copy it from any node or client")
    if not path.exists():
        raise CertificateError(f"{path}: there is no CA; make one with: keelfs cluster certs init {quoted(directory)}")
    if not key_path.exists():
        raise CertificateError(
            f"{key_path}: the CA's key is not here; run this command in the directory where it is kept. If it is lost, replace "
            f"the CA with: keelfs cluster certs add-ca --key-lost {quoted(directory)}"
        )
    key = load_key(key_path)
    certificate = certificate_of(key, path)
    if certificate is None:
        raise CertificateError(f"{key_path}: not the key of {path}")
    return certificate, key


def certificate_of(key: ec.EllipticCurvePrivateKey, path: Path) -> x509.Certificate | None:
    """Return the certificate in `path` that matches this key, or None. Raises CertificateError."""
    return next((certificate for certificate in load_certificates(path) if certificate.public_key() == key.public_key()), None)


def load_key(key_path: Path) -> ec.EllipticCurvePrivateKey:
    """Load an elliptic-curve private key from a PEM file. Raises CertificateError."""
    try:
        key = serialization.load_pem_private_key(read_file(key_path), password=None)
    except (ValueError, TypeError) as error:
        raise CertificateError(f"{key_path}: not a private key that can be used (PEM, without a password)") from error
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise CertificateError(f"{key_path}: not an elliptic-curve key; use the tool that made this CA")
    return key


# -- files ------------------------------------------------------------------------------------------------------------------


def _advice_if_exists(name: str) -> str:
    """Return the advice for a name whose files already exist.

    It does not suggest recreating the CA, because the cluster would then reject all its existing certificates.
    """
    if name == CA_NAME:
        return "add certificates of the same CA with 'keelfs cluster certs node|client', or name another directory"
    return "replace it with 'keelfs cluster certs renew', or choose another name"


def _require_absent(directory: Path, name: str) -> None:
    for path in (directory / f"{name}.key", directory / f"{name}.crt"):
        if os.path.lexists(path):
            raise CertificateError(f"{path} exists, and is not overwritten; {_advice_if_exists(name)}")


def write_key(path: Path, key: ec.EllipticCurvePrivateKey) -> None:
    """Write a private key to a PEM file that only its owner can read. Raises CertificateError."""
    pem = key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    write_file(path, pem, 0o600)


def _write(directory: Path, name: str, key: ec.EllipticCurvePrivateKey, certificate: x509.Certificate) -> Path:
    write_key(directory / f"{name}.key", key)
    path = directory / f"{name}.crt"
    try:
        write_file(path, certificate.public_bytes(serialization.Encoding.PEM), 0o644)
    except BaseException:
        (directory / f"{name}.key").unlink(missing_ok=True)  # we created it, and it is useless without its certificate
        raise
    return path


def write_file(path: Path, data: bytes, mode: int, *, replace: bool = False) -> None:
    """Write a file, atomically and durably. Raises CertificateError."""
    try:
        with drafting(path, replace=replace) as file:
            file.write(data)
            os.fchmod(file.fileno(), mode)
    except FileExistsError as error:
        raise CertificateError(f"{path} exists, and is not overwritten; {_advice_if_exists(path.stem)}") from error
    except OSError as error:
        raise CertificateError(f"{path}: {error.strerror}") from error
