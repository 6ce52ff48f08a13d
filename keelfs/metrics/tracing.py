"""Exports a mount's slow operations as OpenTelemetry traces. Imported only with `--trace-slow`.

A span is made after its operation has ended, from the same samples that `keelfs client log` shows. A thread of the SDK sends
the spans from a bounded queue, so the mount never waits for the collector.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
import time
from typing import TYPE_CHECKING, Final

from keelfs import __version__
from keelfs.base import extras, no_proxy
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.log import get_logger, quiet_library
from keelfs.base.printable import plain
from keelfs.base.tasks import BackgroundTasks
from keelfs.client.statistics.operation_log import Filter, OperationLog

try:
    from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
    from opentelemetry.sdk.resources import OTELResourceDetector, Resource
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExportResult
    from opentelemetry.trace import SpanKind, StatusCode, set_span_in_context
except ImportError as missing:
    raise extras.missing("tracing", missing) from missing

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Sequence

    from opentelemetry.sdk.trace import ReadableSpan
    from opentelemetry.trace import Tracer

    from keelfs.client.statistics.operation_log import LoggedOperation, OperationBatch
    from keelfs.client.statistics.reports import Statistics

TRACES_PER_S: Final = 10
_LAST_EXPORT_S: Final = 2.0  # how long an exiting mount waits for the collector

_log = get_logger(__name__)


@contextlib.asynccontextmanager
async def tracing(statistics: Statistics, from_s: float) -> AsyncIterator[None]:
    """Trace the operations that take at least `from_s`. Raises ClientError."""
    quiet_library("opentelemetry")  # the library logs every failed attempt; _Exporter logs only the first
    attributes = {
        "service.name": "keelfs-mount",
        "service.version": __version__,
        "host.name": socket.gethostname(),
        "keelfs.volume": statistics.meta.url.volume,
        "keelfs.mountpoint": plain(str(statistics.mountpoint)),
    }
    try:
        provider = TracerProvider(resource=Resource(attributes).merge(OTELResourceDetector().detect()), shutdown_on_exit=False)
        provider.add_span_processor(BatchSpanProcessor(_Exporter()))
    except ValueError as error:
        raise ClientError(f"cannot set up tracing: {error}; check the OTEL_* variables", exit_code=ExitCode.USAGE) from error
    no_proxy.apply_to_libraries()
    spans = Spans(provider.get_tracer("keelfs", __version__))
    tasks = BackgroundTasks()
    tasks.start(OperationLog(statistics, Filter(from_s=from_s), spans.take).follow(), name="tracing")
    try:
        yield
    finally:
        tasks.cancel()
        shutdown = threading.Thread(target=provider.shutdown, name="last traces", daemon=True)
        shutdown.start()
        await asyncio.to_thread(shutdown.join, _LAST_EXPORT_S)


class _Exporter(OTLPSpanExporter):
    _has_failed = False

    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        result = SpanExportResult.FAILURE
        try:
            result = super().export(spans)
        finally:
            had_failed, self._has_failed = self._has_failed, result is SpanExportResult.FAILURE
            if self._has_failed and not had_failed:
                _log.warning("the collector does not accept traces, so they are dropped; check OTEL_EXPORTER_OTLP_ENDPOINT")
        return result


class Spans:
    """Makes spans for at most TRACES_PER_S operations a second."""

    def __init__(self, tracer: Tracer, clock: Callable[[], float] = time.monotonic) -> None:
        self._tracer = tracer
        self._clock = clock
        self._second = self._traced_count = 0

    async def take(self, batch: OperationBatch) -> None:
        """Trace the finished operations of a batch; only the slowest if there are too many."""
        if (second := int(self._clock())) != self._second:
            self._second, self._traced_count = second, 0
        ended = sorted(
            (logged for logged in batch.operations if logged.result != "waiting"), key=lambda logged: -logged.duration_s
        )
        for logged in ended[: TRACES_PER_S - self._traced_count]:
            self._traced_count += 1
            self._trace(logged)

    def _trace(self, logged: LoggedOperation) -> None:
        facts: dict[str, str | int | None] = {
            "file.path": plain(logged.path),
            "process.pid": logged.pid or None,
            "process.executable.name": plain(logged.process) or None,
            "process.user.id": logged.uid,
            "keelfs.result": logged.result,
            "keelfs.target": plain(logged.target) or None,
            "keelfs.bytes": logged.bytes or None,
        }
        attributes = {key: value for key, value in facts.items() if value is not None}
        span = self._tracer.start_span(logged.operation, kind=SpanKind.SERVER, attributes=attributes, start_time=logged.time_ns)
        if logged.result not in ("ok", "ENOENT", "ENODATA"):  # ENOENT and ENODATA are normal results
            span.set_status(StatusCode.ERROR, logged.result)
        # Only the durations of the parts are measured, so their order is assumed: a read needs the metadata first, and written
        # data is stored before it is committed.
        parts = [("metadata service", logged.meta_s), ("object store", logged.store_s)]
        at_ns, end_ns = logged.time_ns, logged.time_ns + round(logged.duration_s * 1e9)
        for name, length_s in parts if logged.operation == "read" else reversed(parts):
            if length_s:
                child = self._tracer.start_span(name, set_span_in_context(span), SpanKind.CLIENT, start_time=at_ns)
                at_ns = min(at_ns + round(length_s * 1e9), end_ns)
                child.end(at_ns)
        span.end(end_ns)
