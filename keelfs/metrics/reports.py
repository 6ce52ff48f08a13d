"""The metrics in a MountReport: `keelfs_mount_*` of one mount, and `keelfs_mounts_*`, the leader's sums by volume."""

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

_WRAP: Final = 1 << 64  # sums of lies may exceed a field; Prometheus then sees a reset
_GAUGES: Final = ("dirty_bytes", "journal_changes", "requests_waiting", "cache_bytes", "cache_disks_out", "cache_disks_full")


def _from_zero(counters: Mapping[str, int], names: Iterable[str]) -> dict[str, int]:
    """The counters, with 0 for missing ones. Prometheus' increase() misses the first event of a new series."""
    return {name: counters.get(name, 0) for name in names}


#: The names lack their prefix.
_ROWS: Final[tuple[Metric[MountReport], ...]] = (
    Metric(
        "operation_duration_seconds",
        "histogram",
        "Time to answer a request of the kernel.",
        lambda it: dict(it.operations),
        ("operation",),
    ),
    Metric(
        "meta_duration_seconds",
        "histogram",
        "Round trips to the metadata service.",
        lambda it: it.meta if it.meta.counts else None,
    ),
    Metric(
        "store_duration_seconds",
        "histogram",
        "Requests to the object store, including failed ones.",
        lambda it: dict(it.store),
        ("operation",),
    ),
    Metric(
        "store_errors_total",
        "counter",
        "Failed requests to the object store. A missing object is not an error.",
        lambda it: _from_zero(it.store_errors, STORE_OPERATIONS),
        ("operation",),
    ),
    Metric(
        "store_retries_total", "counter", "Store requests that were sent again after a failure.", lambda it: it.store_retries
    ),
    Metric(
        "store_hedged_total",
        "counter",
        "Store requests that were sent again because they were late.",
        lambda it: it.store_hedged,
    ),
    Metric(
        "cache_hits_total",
        "counter",
        "Accesses that a cache answered.",
        lambda it: _from_zero(it.cache_hits, CACHES),
        ("cache",),
    ),
    Metric(
        "cache_misses_total",
        "counter",
        "Accesses that a cache could not answer.",
        lambda it: _from_zero(it.cache_misses, CACHES),
        ("cache",),
    ),
    Metric(
        "cache_bytes", "gauge", "Size of the disk cache. Mounts that share one each count all of it.", lambda it: it.cache_bytes
    ),
    Metric(
        "cache_disks_out", "gauge", "Cache disks that are taken out because they hang or fail.", lambda it: it.cache_disks_out
    ),
    Metric("cache_disks_full", "gauge", "Cache disks that are too full to cache anything.", lambda it: it.cache_disks_full),
    Metric("errors_total", "counter", "Requests that were answered with EIO.", lambda it: it.errors),
    Metric("set_aside_files_total", "counter", "Files that were set aside.", lambda it: it.set_aside_files),
    Metric("read_bytes_total", "counter", "Bytes read, except from the kernel's page cache.", lambda it: it.read_bytes),
    Metric("written_bytes_total", "counter", "Bytes written.", lambda it: it.written_bytes),
    Metric("dirty_bytes", "gauge", "Written data that is not stored yet.", lambda it: it.dirty_bytes),
    Metric(
        "journal_changes", "gauge", "Changes under leases that the leader has not answered yet.", lambda it: it.journal_changes
    ),
    Metric("waiting_requests", "gauge", "Requests of the kernel that wait for an answer.", lambda it: it.requests_waiting),
)


def _by_volume(read: Callable[[MountReport], Reading]) -> Callable[[Mapping[str, MountReport]], Reading]:
    return lambda sums: {(volume, *key): value for volume, one in sums.items() for key, value in series(read(one)).items()}


OF_MOUNT: Final = tuple(replace(row, name=f"keelfs_mount_{row.name}") for row in _ROWS)
OF_MOUNTS: Final = tuple(
    Metric(f"keelfs_mounts_{row.name}", row.kind, row.meaning, _by_volume(row.read), ("volume", *row.labels)) for row in _ROWS
)


async def sums(
    totals: Mapping[str, Tally], sessions: Sequence[LiveSession], label_of: Callable[[int], str], labels: Iterable[str]
) -> dict[str, MountReport]:
    """What OF_MOUNTS reads: by label, the counters in `totals` and the gauges of these sessions. All `labels` are present."""
    gauges: defaultdict[str, Counter[str]] = defaultdict(Counter, {label: Counter() for label in (*labels, *totals)})
    async for session in paced(sessions):
        moment, found = session.reports.moment, gauges[label_of(session.volume)]
        for name in _GAUGES:
            found[name] += getattr(moment, name)
    made = {}
    async for label, found in paced(list(gauges.items())):
        made[label] = report = MountReport()
        _set(report, {(name, ""): value for name, value in found.items()})
        if (tally := totals.get(label)) is not None:
            _set(report, tally.numbers)
            for (name, key), durations in tally.durations.items():
                latency = getattr(report, name)[key] if key else getattr(report, name)
                latency.counts.extend([count % _WRAP for count in durations.counts])
                latency.sum_s = durations.sum_s
    return made


def _set(report: MountReport, numbers: Mapping[tuple[str, str], float]) -> None:
    for (name, key), number in numbers.items():
        if key:
            getattr(report, name)[key] = number % _WRAP
        else:
            setattr(report, name, number % _WRAP)
