"""Answers `GET /metrics` on the event loop of a server or mount.

The HTTP server of prometheus-client starts a thread for every connection, without a limit, and would read state that belongs to
the event loop. This one has the limits of the other ports.
"""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Generic, cast

import structlog
from prometheus_client import generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

from keelfs.metrics.catalog import Source
from metaserver.config import EXIT_ADDRESS, ServerError, split_address
from metaserver.port.listener import Listener, PortLimits

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterator, Sequence

    from prometheus_client import Metric as Family

    from keelfs.metrics.catalog import Metric
    from metaserver.port.listener import Opening

_log = structlog.get_logger(__name__)

_LIMITS: Final = PortLimits(settled=16, openings=16)
_REQUEST_BYTES_MAX: Final = 16 << 10
_FAMILIES: Final = {"gauge": GaugeMetricFamily, "counter": CounterMetricFamily}
_ANSWER: Final = (
    b"HTTP/1.1 %b\r\nContent-Type: text/plain; version=0.0.4; charset=utf-8\r\n"
    b"Content-Length: %d\r\nConnection: close\r\n\r\n%b"
)


@contextlib.asynccontextmanager
async def serving(address: str, metrics: Sequence[Metric[Source]], source: Source) -> AsyncIterator[int]:
    """Serve the metrics of `source`, and yield the port. Raises ServerError."""
    collector = _Collector(metrics, source)
    listener = Listener(
        lambda opening: _Scrape(opening, lambda: generate_latest(collector)),
        limits=_LIMITS,
        on_fatal=lambda error: _log.error("the metrics port could not accept a connection", exc_info=error),
    )
    try:
        try:
            _, port = await listener.start(*split_address("metrics", address))
        except OSError as error:
            why = f"cannot listen on {address} (--metrics): {error.strerror}; choose another address"
            raise ServerError(why, EXIT_ADDRESS) from error
        yield port
    finally:
        await listener.close(0)


@dataclass(frozen=True, slots=True)
class _Collector(Generic[Source]):
    metrics: Sequence[Metric[Source]]
    source: Source

    def collect(self) -> Iterator[Family]:
        for one in self.metrics:
            yield _FAMILIES[one.kind](one.name, one.meaning, value=one.read(self.source))


class _Scrape(asyncio.Protocol):
    """One request. The connection stays an opening, so newer ones displace it if it is silent."""

    def __init__(self, opening: Opening, render: Callable[[], bytes]) -> None:
        self._opening = opening
        self._render = render
        self._request = b""
        self._transport: asyncio.Transport  # since `connection_made`

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._opening.made(self._transport)

    def data_received(self, data: bytes) -> None:
        self._request += data
        if len(self._request) > _REQUEST_BYTES_MAX:
            self._transport.abort()
        elif b"\r\n\r\n" in self._request:
            wanted = self._request.startswith((b"GET /metrics ", b"GET /metrics?"))
            status, body = (b"200 OK", self._render()) if wanted else (b"404 Not Found", b"The metrics are at /metrics.\n")
            self._transport.write(_ANSWER % (status, len(body), body))
            self._transport.close()

    def connection_lost(self, exc: Exception | None) -> None:
        self._opening.gone()
