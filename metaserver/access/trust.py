"""The CAs that this node trusts now, and its own certificate. The server calls `refresh` every second."""

from __future__ import annotations

from typing import TYPE_CHECKING

from keelfs.base.log import get_logger
from keelfs.metaserver.node_time import NodeTime
from keelfs.tls.certificate_expiry import Reminder

if TYPE_CHECKING:
    from keelfs.tls.contexts import CertificateStatus, TlsFiles
    from keelfs.tls.verified import Verified

_log = get_logger(__name__)


class Trust:
    """The CAs that this node trusts. `files` is None without TLS. `clock` returns seconds since the epoch."""

    def __init__(self, files: TlsFiles | None, time: NodeTime) -> None:
        self._files = files
        self.clock = time.earliest_s
        self._reminder = Reminder()
        self.standing: CertificateStatus | None = None

    def refresh(self) -> None:
        """Pick up renewed TLS files, and warn if this node's certificate expires soon."""
        if self._files is None:
            return
        from keelfs.tls.contexts import contexts_of  # slow to import, and a server without TLS does not need it

        self.standing = contexts_of(self._files).status()
        if warning := self._reminder.due(self.standing.own.expires_s, self.clock()):
            _log.warning(warning, certificate=self._files.cert)

    def authorities(self) -> frozenset[bytes]:
        """The certificates of the CAs, as DER."""
        self.refresh()
        return self.standing.trusted if self.standing is not None else frozenset()

    def accepts(self, certificate: Verified | None) -> bool:
        """Whether the certificate, if any, is unexpired and its CA is still trusted."""
        if certificate is None or self._is_valid(certificate):
            return True
        self.refresh()  # its CA may have been added within the last second
        return self._is_valid(certificate)

    def _is_valid(self, certificate: Verified) -> bool:
        return self.standing is not None and certificate.is_valid(self.standing.trusted, self.clock())
