"""The metrics that come from a MountReport.

A mount exports its own as `keelfs_mount_*`. The leader exports their sums by volume as `keelfs_mounts_*`.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from keelfs.base.paced import paced
from keelfs.metrics.metric import Metric, series
from keelfs.protos.latency import CACHES, STORE_OPERATIONS
from keelfs.protos.report_pb2 import MountReport

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from keelfs.metaserver.activity.tally import Tally
    from keelfs.metaserver.session.sessions import LiveSession
    from keelfs.metrics.metric import Reading

# Mounts can report any value, so sums may overflow a 64-bit field. They wrap around, which Prometheus treats as a counter
# reset.
_WRAP: Final = 1 << 64
_GAUGES: Final = ("dirty_bytes", "journal_changes", "requests_waiting", "cache_bytes", "cache_disks_out", "cache_disks_full")


def _from_zero(counters: Mapping[str, int], names: Iterable[str]) -> dict[str, int]:
    """Return the named counters, with 0 for the missing ones.

    A series must start at 0, or Prometheus' increase() would miss its first event.
    """
    return {name: counters.get(name, 0) for name in names}


#: OF_MOUNT and OF_MOUNTS add their prefixes to these names.
_ROWS: Final[tuple[Metric[MountReport], ...]] = (
    Metric(
        "operation_duration_seconds",
        "histogram",
        "Time to answer a request of the kernel.",
        lambda report: dict(report.operations),
        ("operation",),
    ),
    Metric(
        "meta_duration_seconds",
        "histogram",
        "Round trips to the metadata service.",
        lambda report: report.meta if report.meta.counts else None,
    ),
    Metric(
        "store_duration_seconds",
        "histogram",
        "Requests to the object store, including failed ones.",
        lambda report: dict(report.store),
        ("operation",),
    ),
    Metric(
        "store_errors_total",
        "counter",
        "Failed requests to the object store. A missing object is not an error.",
        lambda report: _from_zero(report.store_errors, STORE_OPERATIONS),
        ("operation",),
    ),
    Metric(
        "store_retries_total",
        "counter",
        "Store requests that were sent again after a failure.",
        lambda report: report.store_retries,
    ),
    Metric(
        "store_hedged_total",
        "counter",
        "Store requests that were sent again because they were late.",
        lambda report: report.store_hedged,
    ),
    Metric(
        "cache_hits_total",
        "counter",
        "Accesses that a cache answered.",
        lambda report: _from_zero(report.cache_hits, CACHES),
        ("cache",),
    ),
    Metric(
        "cache_misses_total",
        "counter",
        "Accesses that a cache could not answer.",
        lambda report: _from_zero(report.cache_misses, CACHES),
        ("cache",),
    ),
    Metric(
        "cache_bytes",
        "gauge",
        "Size of the disk cache. Mounts that share one each count all of it.",
        lambda report: report.cache_bytes,
    ),
    Metric(
        "cache_disks_out",
        "gauge",
        "Cache disks that are taken out because they hang or fail.",
        lambda report: report.cache_disks_out,
    ),
    Metric(
        "cache_disks_full", "gauge", "Cache disks that are too full to cache anything.", lambda report: report.cache_disks_full
    ),
    Metric("errors_total", "counter", "Requests that were answered with EIO.", lambda report: report.errors),
    Metric("set_aside_files_total", "counter", "Files that were set aside.", lambda report: report.set_aside_files),
    Metric("read_bytes_total", "counter", "Bytes read, except from the kernel's page cache.", lambda report: report.read_bytes),
    Metric("written_bytes_total", "counter", "Bytes written.", lambda report: report.written_bytes),
    Metric("dirty_bytes", "gauge", "Written data that is not stored yet.", lambda report: report.dirty_bytes),
    Metric(
        "journal_changes",
        "gauge",
        "Changes under leases that the leader has not answered yet.",
        lambda report: report.journal_changes,
    ),
    Metric(
        "waiting_requests", "gauge", "Requests of the kernel that wait for an answer.", lambda report: report.requests_waiting
    ),
)


def _by_volume(read: Callable[[MountReport], Reading]) -> Callable[[Mapping[str, MountReport]], Reading]:
    return lambda sums: {
        (volume, *key): value for volume, report in sums.items() for key, value in series(read(report)).items()
    }


OF_MOUNT: Final = tuple(replace(row, name=f"keelfs_mount_{row.name}") for row in _ROWS)
OF_MOUNTS: Final = tuple(
    Metric(f"keelfs_mounts_{row.name}", row.kind, row.meaning, _by_volume(row.read), ("volume", *row.labels)) for row in _ROWS
)


async def sums(
    totals: Mapping[str, Tally], sessions: Sequence[LiveSession], label_of: Callable[[int], str], labels: Iterable[str]
) -> dict[str, MountReport]:
    """Return a summed report for each volume label, as the input of OF_MOUNTS.

    Counters come from `totals`, and gauges from `sessions`. Every label in `labels` gets a report.
    """
    gauges: defaultdict[str, Counter[str]] = defaultdict(Counter, {label: Counter() for label in (*labels, *totals)})
    async for session in paced(sessions):
        moment, gauge_sums = session.reports.moment, gauges[label_of(session.volume)]
        for name in _GAUGES:
            gauge_sums[name] += getattr(moment, name)
    by_label = {}
    async for label, gauge_sums in paced(list(gauges.items())):
        by_label[label] = report = MountReport()
        _set(report, {(name, ""): value for name, value in gauge_sums.items()})
        if (tally := totals.get(label)) is not None:
            _set(report, tally.numbers)
            for (name, key), durations in tally.durations.items():
                latency = getattr(report, name)[key] if key else getattr(report, name)
                latency.counts.extend([count % _WRAP for count in durations.counts])
                latency.sum_s = durations.sum_s
    return by_label


def _set(report: MountReport, numbers: Mapping[tuple[str, str], float]) -> None:
    for (name, key), number in numbers.items():
        if key:
            getattr(report, name)[key] = number % _WRAP
        else:
            setattr(report, name, number % _WRAP)
