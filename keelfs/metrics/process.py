"""The standard metrics of a process."""

from __future__ import annotations

from typing import Any, Final

from prometheus_client import ProcessCollector

from keelfs import __version__
from keelfs.metrics.metric import Kind, Metric, MetricGroup

BUILD: Final[Metric[Any]] = Metric(
    "keelfs_build_info", "gauge", "Always 1. The label gives the version.", lambda _: {__version__: 1}, ("version",)
)
_COLLECTOR: Final = ProcessCollector(registry=None)
_ROWS: Final[tuple[tuple[str, Kind, str], ...]] = (
    ("process_cpu_seconds_total", "counter", "CPU time of the process."),
    ("process_resident_memory_bytes", "gauge", "Resident memory, including the pages of mapped files."),
    ("process_virtual_memory_bytes", "gauge", "Size of the address space."),
    ("process_open_fds", "gauge", "Open file descriptors."),
    ("process_max_fds", "gauge", "Limit of open file descriptors."),
    ("process_start_time_seconds", "gauge", "When the process started."),
)


def _collect(_: object) -> dict[str, float]:
    return {sample.name: sample.value for family in _COLLECTOR.collect() for sample in family.samples}


def _metric(name: str, kind: Kind, meaning: str) -> Metric[dict[str, float]]:
    return Metric(name, kind, meaning, lambda samples: samples.get(name))


PROCESS: Final[MetricGroup[Any, dict[str, float]]] = MetricGroup(_collect, [_metric(*row) for row in _ROWS])
#: The metrics of a process that has none of its own.
BASIC: Final[tuple[MetricGroup[Any, Any], ...]] = (MetricGroup(lambda _: True, (BUILD,)), PROCESS)
