"""The Secrets of the chart's metadata cluster: a CA, the nodes' certificates, and one Secret for each client.

A certificate is renewed when a third of its lifetime is left, or when the CA has changed. Other keys of a Secret are kept. If
the nodes' Secret exists but the CA's does not, the administrator supplies the certificates, and nothing is changed.
"""

from __future__ import annotations

import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from cryptography import x509

from keelfs.csi.meta import addresses
from keelfs.tls import certificates

CA: Final = "keelfs-ca"
ADMIN: Final = "keelfs-admin"
DRIVER_IDENTITY: Final = "csi"

Secrets = dict[str, dict[str, str]]  # the values of each Secret, by its name


@dataclass(frozen=True, slots=True)
class WantedSecrets:
    namespace: str
    replicas: int
    clients: Sequence[str]  # besides the administrator and the driver
    days: int

    @property
    def identities(self) -> dict[str, str]:
        """The clients' identities, by the name of their Secret."""
        return {ADMIN: "admin", "keelfs-csi": DRIVER_IDENTITY} | {f"keelfs-client-{name}": name for name in self.clients}

    @property
    def secrets(self) -> list[str]:
        """The names of the Secrets, in the order in which to write them.

        The CA's Secret comes first. If an interrupted run left only the nodes' Secret, the next run would assume that the
        administrator supplies the certificates.
        """
        return [CA, addresses.NAME, *self.identities]


def issue(spec: WantedSecrets, existing: Secrets, now_s: float) -> Secrets:
    """Return the desired contents of all Secrets, with certificates issued or renewed as needed. Raises CertificateError."""
    if addresses.NAME in existing and CA not in existing:
        return existing
    with tempfile.TemporaryDirectory() as name:
        issuer = _Issuer(Path(name), existing.get(CA), spec.days, now_s)
        trusted = {"ca.crt": issuer.files["ca.crt"]}
        pods = [addresses.pod(number) for number in range(spec.replicas)]
        nodes = existing.get(addresses.NAME, {}) | trusted
        for pod in pods:
            hosts = [
                *(addresses.host(service, spec.namespace) for service in (pod, addresses.NAME)),
                "localhost",
                "127.0.0.1",
            ]
            nodes |= issuer.renewed(nodes, pod, pod, hosts)
        secrets = {CA: issuer.files, addresses.NAME: nodes}
        servers = {"servers": ",".join(addresses.host(pod, spec.namespace) for pod in pods)}
        for secret, identity in spec.identities.items():
            old = existing.get(secret, {})
            secrets[secret] = old | trusted | servers | issuer.renewed(old, "tls", identity)
        return secrets


class _Issuer:
    """A CA in a temporary directory."""

    def __init__(self, directory: Path, files: Mapping[str, str] | None, days: int, now_s: float) -> None:
        self._directory, self._days, self._now_s = directory, days, now_s
        if files is None:
            certificates.make_ca(directory, clock=lambda: now_s)
            files = self._read("ca", "ca")
        self.files = dict(files)
        for name in ("ca.crt", "ca.key"):
            (directory / name).write_text(files.get(name, ""))
            (directory / name).chmod(0o600)
        self._signer = certificates.load_ca(directory)[0]

    def renewed(self, old: Mapping[str, str], stem: str, identity: str, hosts: Sequence[str] = ()) -> dict[str, str]:
        """Return new files STEM.crt and STEM.key, or nothing if those in `old` need no renewal.

        With `hosts`, the certificate is for a node, otherwise for a client.
        """
        if f"{stem}.key" in old and self._needs_no_renewal(old.get(f"{stem}.crt", "")):
            return {}
        if hosts:
            certificates.make_node(self._directory, identity, hosts, days=self._days, clock=lambda: self._now_s)
        else:
            certificates.make_client(self._directory, identity, days=self._days, clock=lambda: self._now_s)
        return self._read(identity, stem)

    def _needs_no_renewal(self, pem: str) -> bool:
        try:
            old = x509.load_pem_x509_certificate(pem.encode())
        except ValueError:
            return False
        remaining_days = (old.not_valid_after_utc.timestamp() - self._now_s) / 86400
        has_begun = old.not_valid_before_utc.timestamp() <= self._now_s  # false if it was issued while the clock was ahead
        return has_begun and remaining_days > self._days / 3 and certificates.issued_by(old, [self._signer])

    def _read(self, name: str, stem: str) -> dict[str, str]:
        return {f"{stem}.{kind}": (self._directory / f"{name}.{kind}").read_text() for kind in ("crt", "key")}
