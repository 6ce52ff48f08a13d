"""The webhook's HTTPS certificate. The replicas share it through a Secret, renew it, and make the API server trust it.

The certificate is self-signed, and the webhook's configuration trusts both the current and the previous one. After a replica
adds a new certificate to that configuration, it waits until the next refresh before presenting the certificate, so that no
request fails.
"""

from __future__ import annotations

import datetime
import ssl
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from keelfs.base.errors import ClientError
from keelfs.base.libc import memfd_create
from keelfs.csi.api import SECRET, Api, ResourceKind
from keelfs.csi.secret import encoded, values

#: The name of the Service, the Secret and the MutatingWebhookConfiguration.
NAME: Final = "keelfs-webhook"
CONFIGURATION: Final = ResourceKind(
    "admissionregistration.k8s.io/v1", "MutatingWebhookConfiguration", "mutatingwebhookconfigurations"
)
LIFETIME_S: Final = 90 * 86400
_BACKDATED_S: Final = 3600


class WebhookCertificate:
    """Keeps the certificate of `context` valid."""

    def __init__(self, api: Api, context: ssl.SSLContext) -> None:
        self._api = api
        self._context = context
        self._loaded_pem = ""

    async def refresh(self, now_s: float) -> None:
        """Renew, publish and load the certificate as needed. Raises ClientError, also if it loses a race with a replica."""
        # Read the configuration before the Secret, so that writing an outdated CA bundle fails with a conflict.
        configuration = await self._api.get(CONFIGURATION, NAME)
        secret = await self._api.get(SECRET, NAME, self._api.namespace)
        if configuration is None or secret is None:
            raise ClientError(f"the Secret or the MutatingWebhookConfiguration {NAME} is missing; install the chart again")
        data = values(secret)
        if _is_due(data.get("tls.crt", ""), now_s):
            data = {"previous.crt": data.get("tls.crt", ""), **_create(f"{NAME}.{self._api.namespace}.svc", now_s)}
            await self._api.replace(SECRET, secret | {"data": encoded(data)})
        bundle = data["tls.crt"] + data.get("previous.crt", "")
        client_config = encoded({"caBundle": bundle})
        outdated = [
            webhook
            for webhook in configuration["webhooks"]
            if webhook["clientConfig"].get("caBundle") != client_config["caBundle"]
        ]
        if outdated:
            webhooks = [{"name": webhook["name"], "clientConfig": client_config} for webhook in outdated]
            version = {"resourceVersion": configuration["metadata"]["resourceVersion"]}
            await self._api.patch(CONFIGURATION, NAME, "", {"metadata": version, "webhooks": webhooks}, strategic=True)
        if self._loaded_pem != data["tls.crt"] and not (outdated and self._loaded_pem and self._loaded_pem in bundle):
            _load(self._context, data["tls.crt"] + data["tls.key"])
            self._loaded_pem = data["tls.crt"]


def _load(context: ssl.SSLContext, pem: str) -> None:
    """Load a certificate and its key from memory, so that the key never reaches a disk."""
    with open(memfd_create("tls"), "wb", buffering=0) as file:
        file.write(pem.encode())
        context.load_cert_chain(f"/proc/self/fd/{file.fileno()}")


def _is_due(pem: str, now_s: float) -> bool:
    try:
        return x509.load_pem_x509_certificate(pem.encode()).not_valid_after_utc.timestamp() - now_s < LIFETIME_S / 2
    except ValueError:
        return True


def _create(host: str, now_s: float) -> dict[str, str]:
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"{NAME} {int(now_s)}")])
    not_before, not_after = (
        datetime.datetime.fromtimestamp(now_s + offset_s, datetime.UTC) for offset_s in (-_BACKDATED_S, LIFETIME_S)
    )
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number(), not_before, not_after)
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(host)]), critical=False)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .sign(key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return {"tls.crt": certificate.public_bytes(pem).decode(), "tls.key": private.decode()}
