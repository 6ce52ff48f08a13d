"""Makes a mount use renewed certificates, and warns before the one in use expires.

    a new certificate     reconnect, once the leader has accepted it on a trial connection
    a CA was removed      reconnect: the server may be one that only this CA vouched for
    a CA was added        nothing

The mount looks at its files at random intervals of up to half a session's lifetime, so mounts do not reconnect all at once.
"""

from __future__ import annotations

import asyncio
import random
import time
from typing import TYPE_CHECKING

import structlog

from protos.certificate_expiry import Reminder

if TYPE_CHECKING:
    from fuseclient.session.meta_client import MetaClient
    from fuseclient.tls import TlsContext

_log = structlog.get_logger(__name__)


class CertificateWatch:
    """For a client that has just connected with `tls`. `run` lasts until cancelled."""

    def __init__(self, meta: MetaClient, tls: TlsContext) -> None:
        self._meta = meta
        self._tls = tls
        self._trusted, self._certificate = self._read()
        self._reminder = Reminder()
        self._obstacle = ""

    async def run(self) -> None:
        while True:
            await self.look(time.time())
            await asyncio.sleep(self._meta.ttl_s * random.uniform(0.1, 0.5))

    async def look(self, now_s: float) -> None:
        """Check the files once. `now_s`: since the epoch."""
        trusted, certificate = await asyncio.to_thread(self._read)
        dropped, self._trusted = self._trusted - trusted, trusted
        if dropped or (certificate != self._certificate and await self._is_usable(certificate)):
            self._certificate = certificate
            self._meta.reconnect("reconnecting with the renewed certificates")
        elif warning := self._reminder.due(self._meta.certificate_expires_s, now_s):
            _log.warning(warning, certificate=str(self._tls.files.cert or "the one that signed the token"))

    def _read(self) -> tuple[set[bytes], bytes]:
        return set(self._tls.current().get_ca_certs(binary_form=True)), self._tls.contents()[2] or b""

    async def _is_usable(self, certificate: bytes) -> bool:
        if await asyncio.to_thread(lambda: _names(certificate) == _names(self._certificate)):
            obstacle = await self._meta.try_credentials()
        else:
            obstacle = "it has another name, and a session cannot change its name; mount again, or put the old files back"
        if obstacle and obstacle != self._obstacle:
            _log.warning("the new certificate cannot be used; keeping the connection", why=obstacle)
        self._obstacle = obstacle
        return not obstacle


def _names(certificate: bytes) -> list[str]:
    from cryptography import x509  # here, because it loads slowly and is needed only after a renewal

    try:
        names = x509.load_pem_x509_certificate(certificate).extensions.get_extension_for_class(x509.SubjectAlternativeName)
    except (ValueError, x509.ExtensionNotFound):
        return []
    return names.value.get_values_for_type(x509.UniformResourceIdentifier)
