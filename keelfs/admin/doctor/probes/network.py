"""Probes of the network path to one node. They need no grant, and the node neither counts nor logs them."""

from __future__ import annotations

import fcntl
import socket
import ssl
import struct
import sys
import termios
import time
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from cryptography import x509

from keelfs.admin.doctor import facts
from keelfs.admin.doctor.probes import credentials
from keelfs.base import dialing
from keelfs.client.session.tls import ClientTlsFiles
from keelfs.client.volume_url import parse_address
from keelfs.protos.framing import MAGIC, framed

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from keelfs.admin.doctor.probe import Probe, Probes

_LARGE_BYTES: Final = 32 << 10  # several jumbo frames, and less than a new connection's window
_TCP_INFO: Final = struct.Struct("60xI4xI")  # tcpi_pmtu, tcpi_rtt (microseconds)
_CONNECTIONS: Final = 3
_POLL_S: Final = 0.01


class _ConnectionTest(NamedTuple):
    route: facts.RouteFacts | facts.Unknown
    certificate: facts.CertificateFacts | None


def observe(probes: Probes, name: str, ports: Sequence[facts.PortFacts], ca: Path | None) -> None:
    """Start the probes of a node. `ports` holds its client, admin and optionally peer port. `ca` is None without TLS."""
    trips = [probes.start(partial(_round_trip_s, port.address, probes.limit_s), steps=2) for port in ports]
    connection_test = probes.start(partial(_test_connection, ports[0].address, ca, probes.limit_s), steps=3)
    probes.observe(facts.ReachabilityFacts, name, partial(_ports, ports, trips, connection_test), steps=4)
    probes.observe(facts.RouteFacts, name, partial(_route, connection_test), steps=4)
    if ca is not None:
        probes.observe(
            facts.CertificateFacts, name, partial(_certificate, connection_test, parse_address(ports[1].address).host), steps=4
        )


def _ports(
    ports: Sequence[facts.PortFacts], trips: Sequence[Probe[float]], connection_test: Probe[_ConnectionTest]
) -> facts.ReachabilityFacts:
    results = [trip.result() for trip in trips]
    if not isinstance(results[0], facts.Unknown) and isinstance(outcome := connection_test.result(), facts.Unknown):
        results[0] = outcome
    return facts.ReachabilityFacts(
        tuple(
            port._replace(error=result.reason) if isinstance(result, facts.Unknown) else port._replace(round_trip_s=result)
            for port, result in zip(ports, results, strict=True)
        )
    )


_UNREACHED: Final = facts.Unknown("its client port does not work")


def _route(connection_test: Probe[_ConnectionTest]) -> facts.RouteFacts | facts.Unknown:
    outcome = connection_test.result()
    return _UNREACHED if isinstance(outcome, facts.Unknown) else outcome.route


def _certificate(connection_test: Probe[_ConnectionTest], admin_host: str) -> facts.CertificateFacts | facts.Unknown:
    outcome = connection_test.result()
    if isinstance(outcome, facts.Unknown) or outcome.certificate is None:
        return _UNREACHED
    return replace(outcome.certificate, used_at=admin_host, is_trusted=True)  # the handshake has verified it


def _connect(address: str, limit_s: float) -> socket.socket:
    parsed = parse_address(address)
    return dialing.open_socket(parsed.host, parsed.port, limit_s)


def _tcp_info(connection: socket.socket) -> tuple[int, ...]:
    return _TCP_INFO.unpack(connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size))


def _round_trip_s(address: str, limit_s: float) -> float | facts.Unknown:
    """Return the shortest round-trip time to an address, as measured by the kernel to exclude this process's load."""
    trips_us = []
    for _ in range(_CONNECTIONS):
        try:
            with _connect(address, limit_s) as connection:
                trips_us.append(_tcp_info(connection)[1])
        except OSError as error:
            return facts.Unknown(error.strerror or str(error))
    return min(trips_us) / 1e6


def _test_connection(address: str, ca: Path | None, limit_s: float) -> _ConnectionTest | facts.Unknown:
    host = parse_address(address).host
    with _connect(address, limit_s) as plain:
        if ca is None:
            return _ConnectionTest(_send_large(plain, host, limit_s), None)
        with ClientTlsFiles(ca).context().current().wrap_socket(plain, do_handshake_on_connect=False) as secure:
            try:
                secure.do_handshake()
            except TimeoutError:
                # Since OpenSSL 3.5, the first message has a post-quantum key, and already fills a packet.
                if lost_bytes := _unacknowledged_bytes(secure):
                    return _ConnectionTest(facts.RouteFacts(host, _tcp_info(secure)[0], lost_bytes, arrived=False), None)
                return facts.Unknown(
                    "it accepts connections, but completes no TLS handshake; the server may hang, or its MTU may be too large"
                )
            except ssl.SSLError as error:
                return facts.Unknown(f"TLS fails: {getattr(error, 'verify_message', '') or error.reason}")
            peer_certificate = x509.load_der_x509_certificate(secure.getpeercert(binary_form=True) or b"")
            return _ConnectionTest(_send_large(secure, host, limit_s), credentials.certificate([peer_certificate], ca))


def _send_large(connection: socket.socket, host: str, limit_s: float) -> facts.RouteFacts | facts.Unknown:
    """Send a large frame and wait until TCP acknowledges it. The last byte is withheld, so the node never reads the frame."""
    deadline_s = time.monotonic() + limit_s
    arrived = False
    try:
        connection.sendall(MAGIC + framed(bytes(_LARGE_BYTES))[:-1])
        while not (arrived := not _unacknowledged_bytes(connection)) and time.monotonic() < deadline_s:
            connection.getpeername()  # raises after a reset
            time.sleep(_POLL_S)
    except TimeoutError:
        pass
    except OSError:
        return facts.Unknown("the node has closed the connection; it may expect TLS")
    return facts.RouteFacts(host, _tcp_info(connection)[0], _LARGE_BYTES, arrived)


def _unacknowledged_bytes(connection: socket.socket) -> int:
    return int.from_bytes(fcntl.ioctl(connection, termios.TIOCOUTQ, bytes(4)), sys.byteorder)
