"""The metrics of the CSI plugins. docs/reference/metrics.md lists them."""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass, field
from typing import Any, Final

from keelfs.metrics.metric import Metric, MetricGroup
from keelfs.metrics.process import BASIC
from keelfs.protos.latency import Durations


@dataclass(frozen=True, slots=True)
class CallMetrics:
    counts: Counter[tuple[str, str]] = field(default_factory=Counter)  # by call and status code
    durations: defaultdict[str, Durations] = field(default_factory=lambda: defaultdict(Durations))  # by call

    def add(self, call: str, code: str, seconds: float) -> None:
        self.counts[call, code] += 1
        self.durations[call].observe(seconds)


_ROWS: Final[tuple[Metric[CallMetrics], ...]] = (
    Metric("keelfs_csi_calls_total", "counter", "CSI calls that have ended.", lambda metrics: metrics.counts, ("call", "code")),
    Metric(
        "keelfs_csi_call_duration_seconds",
        "histogram",
        "Time to answer a CSI call.",
        lambda metrics: metrics.durations,
        ("call",),
    ),
)
PLUGIN: Final[tuple[MetricGroup[CallMetrics, Any], ...]] = (MetricGroup(lambda calls: calls, _ROWS), *BASIC)
