"""Renews a running server's certificate and `admin.crt` automatically, if the CA's key is in their directory.

This applies to `keelfs up` and to servers on loopback. Nodes on other machines lack the key, and only warn. Other client
certificates are not renewed, because their users have copies that a renewal here would not reach.
"""

from __future__ import annotations

import contextlib
import threading
import time
from typing import TYPE_CHECKING, Final

from keelfs.base.log import get_logger
from keelfs.tls.certificates import CertificateError, extend_if_due

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

_log = get_logger(__name__)

_CHECK_INTERVAL_S: Final = 3600.0


@contextlib.contextmanager
def renewing(
    certificate: Path, *, every_s: float = _CHECK_INTERVAL_S, clock: Callable[[], float] = time.time
) -> Iterator[None]:
    """Renew certificates periodically while the context is active.

    The first check runs immediately, because the server may have been down for a long time.
    """
    stop = threading.Event()

    def renew_periodically() -> None:
        while not stop.wait(every_s):
            _renew(certificate, clock)

    _renew(certificate, clock)
    threading.Thread(target=renew_periodically, name="certificates", daemon=True).start()
    try:
        yield
    finally:
        stop.set()


def _renew(certificate: Path, clock: Callable[[], float]) -> None:
    for path in (certificate, certificate.with_name("admin.crt")):
        try:
            if path.exists() and extend_if_due(path, clock=clock):
                _log.info("a certificate was renewed", certificate=str(path))
        except (CertificateError, OSError) as error:
            _log.warning("a certificate cannot be renewed; see `keelfs cluster certs renew`", reason=str(error))
