"""What a TLS handshake costs with this machine's OpenSSL settings. It limits how fast mounts can leave a dead node."""

from __future__ import annotations

import contextlib
import ssl
import time
from pathlib import Path
from typing import Final

from keelfs.client.session.tls import ClientTlsFiles
from keelfs.tls.contexts import TlsFiles, client_port_context

_HANDSHAKES: Final = 100
_FLIGHTS: Final = 2


def cpu_s(certs: Path, node: str) -> tuple[float, float]:
    """Return the CPU seconds of one handshake for a client with a token, and for the node.

    `certs` is the certificate directory.
    """
    files = TlsFiles.of(certs, node)
    client, server = ClientTlsFiles(Path(files.ca)).context().current(), client_port_context(files)
    used_s = [0.0, 0.0]
    for _ in range(_HANDSHAKES):
        up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
        ends = client.wrap_bio(down, up), server.wrap_bio(up, down, server_side=True)
        for side in (0, 1) * _FLIGHTS:
            began_s = time.thread_time()
            with contextlib.suppress(ssl.SSLWantReadError):
                ends[side].do_handshake()
            used_s[side] += time.thread_time() - began_s
        assert all(end.version() for end in ends), "the handshake is incomplete"
    return used_s[0] / _HANDSHAKES, used_s[1] / _HANDSHAKES
