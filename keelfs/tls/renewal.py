"""Lets a running server renew the certificates that it can: its own and `admin.crt`, if the CA's key is in their directory.

That is so for `keelfs up` and for servers on loopback. Nodes on other machines have no such key, and only warn. The
certificates of other clients are left alone: their users have copies, which a renewal here would not reach.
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

_LOOK_S: Final = 3600.0


@contextlib.contextmanager
def renewing(certificate: Path, *, every_s: float = _LOOK_S, clock: Callable[[], float] = time.time) -> Iterator[None]:
    """Renew what is due now, because the server may have been off for long, and then regularly while the context lasts."""
    ending = threading.Event()

    def keep() -> None:
        while not ending.wait(every_s):
            _renew(certificate, clock)

    _renew(certificate, clock)
    threading.Thread(target=keep, name="certificates", daemon=True).start()
    try:
        yield
    finally:
        ending.set()


def _renew(certificate: Path, clock: Callable[[], float]) -> None:
    for path in (certificate, certificate.with_name("admin.crt")):
        try:
            if path.exists() and extend_if_due(path, clock=clock):
                _log.info("a certificate was renewed", certificate=str(path))
        except (CertificateError, OSError) as error:
            _log.warning("a certificate cannot be renewed; see `keelfs cluster certs renew`", reason=str(error))
