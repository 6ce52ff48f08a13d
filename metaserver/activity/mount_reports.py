"""The reports that one session has sent about its mount (protos/report.proto). The leader treats them as untrusted.

Counters are cumulative since the mount's start, so the leader takes the difference from the previous report, and may skip
reports. A counter that goes backwards, is not a number, or grows implausibly fast counts as unchanged. Unknown keys in a
report's maps are ignored.
"""

from __future__ import annotations

import contextlib
import operator
from collections.abc import Iterable
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from keelfs.metaserver.activity.tally import Tally
from keelfs.protos import decoding
from keelfs.protos.latency import BUCKETS, CACHES, MOUNT_OPERATIONS, STORE_OPERATIONS, Durations
from keelfs.protos.report_pb2 import Latency, MountReport
from keelfs.protos.user_loads import JOB_CHARS_MAX, REPORTED_MAX, UserLoad, load_of

REPORT_BYTES_MAX: Final = 8 << 10
TEXT_CHARS_MAX: Final = 255
SET_ASIDE_MAX: Final = 100
GAUGE_MAX: Final = 1 << 42
#: Rates cover between WINDOW_S and WINDOW_S + SLOT_S.
WINDOW_S: Final = 15.0
SLOT_S: Final = 5.0
#: A process that started at most this long before its session is assumed not to have reported in an earlier session.
START_S: Final = 30.0

_EVENTS_PER_S: Final = 1e6
_BYTES_PER_S: Final = 1e11
_WAITING_MAX: Final = 100_000  # the most requests that a mount can plausibly have waiting at once
_LATE_S: Final = 60.0  # how long a report may have been in transit
_NO_COUNTS: Final = [0] * BUCKETS
_NO_LATENCY: Final = Latency()

HISTOGRAMS: Final = {"operations": MOUNT_OPERATIONS, "store": STORE_OPERATIONS}
COUNTER_MAPS: Final = {"store_errors": STORE_OPERATIONS, "cache_hits": CACHES, "cache_misses": CACHES}
#: The plain counters, each with its largest plausible increase per second.
COUNTERS: Final = {
    "errors": _EVENTS_PER_S,
    "set_aside_files": _EVENTS_PER_S,
    "store_retries": _EVENTS_PER_S,
    "store_hedged": _EVENTS_PER_S,
    "read_bytes": _BYTES_PER_S,
    "written_bytes": _BYTES_PER_S,
    "cpu_s": 1024.0,
}


class MountGauges(NamedTuple):
    """The fields of the newest report that are not counters."""

    version: str = ""
    host: str = ""
    mountpoint: str = ""
    uptime_ms: int = 0
    dirty_bytes: int = 0
    journal_changes: int = 0
    requests_waiting: int = 0
    longest_wait_ms: int = 0
    longest_store_wait_ms: int = 0
    rss_bytes: int = 0
    cache_bytes: int = 0
    cache_disks_out: int = 0
    cache_disks_full: int = 0
    failing_members: str = ""
    cache_disks_damaged: int = 0
    lacks_key: bool = False


class TallySummary(NamedTuple):
    """A compact summary of a Tally over `span_s`, which makes it cheap to sort and evaluate thousands of mounts."""

    span_s: float = 0.0
    operations: float = 0.0
    operations_s: float = 0.0
    meta: float = 0.0
    meta_s: float = 0.0
    store: float = 0.0
    store_s: float = 0.0
    store_errors: float = 0.0
    cache_hits: float = 0.0
    cache_misses: float = 0.0
    errors: float = 0.0
    read_bytes: float = 0.0
    written_bytes: float = 0.0
    cpu_s: float = 0.0
    set_aside_files: float = 0.0
    store_retries: float = 0.0
    store_hedged: float = 0.0

    def per_s(self, amount: float) -> float:
        return amount / max(self.span_s, 1.0)

    @property
    def hit_ratio(self) -> float | None:
        accesses = self.cache_hits + self.cache_misses
        return self.cache_hits / accesses if accesses else None


_NO_SUMS: Final = TallySummary()
_NO_GAUGES: Final = MountGauges()
_FIELD_INDEX: Final = {name: position for position, name in enumerate(TallySummary._fields)}
_read_gauges: Final = operator.attrgetter(*MountGauges._fields)


class _KeptReport(NamedTuple):
    """A stored report. `raw` stays encoded to save memory, and `sums` totals the counters' increases up to this report."""

    at_s: float
    raw: bytes
    sums: TallySummary


def mean_s(count: float, sum_s: float) -> float:
    return sum_s / count if count else 0.0


def without_locks(by_operation: dict[str, Durations]) -> Iterable[Durations]:
    """Return all durations except those of locks, which depend on other programs rather than on the mount's speed."""
    return (durations for operation, durations in by_operation.items() if operation != "lock")


def activity_hash(raw: bytes) -> int:
    """Return a hash of a report, ignoring the fields that change even in an idle mount."""
    with contextlib.suppress(DecodeError):
        report = decoding.decode(MountReport, raw)
        report.uptime_ms = report.cpu_s = report.rss_bytes = 0
        raw = report.SerializeToString(deterministic=True)
    return hash(raw)


class MountReports:
    """The reports of one session at one leader. Times are monotonic seconds."""

    __slots__ = ("_began_s", "_marks", "_newest", "_recent", "_skipped", "_users", "is_new", "moment", "set_aside")

    def __init__(self, now_s: float) -> None:
        self._began_s = now_s
        self.is_new = False  # whether the session was opened at this leader, as opposed to resumed here
        self._newest: _KeptReport | None = None
        self._marks: list[_KeptReport] = []  # Earlier reports, about SLOT_S apart. The window begins at the first.
        self._recent = _NO_SUMS
        # The first report, if it was skipped; it may still serve as the baseline.
        self._skipped: _KeptReport | None = None
        self._users: tuple[UserLoad, ...] = ()
        self.moment = _NO_GAUGES
        self.set_aside: tuple[tuple[str, str], ...] = ()  # the original and the new path of each set-aside file

    @property
    def has_reported(self) -> bool:
        return self._newest is not None

    def is_due(self, now_s: float, gap_s: float) -> bool:
        return self._newest is None or now_s - self._newest.at_s >= gap_s

    def skip(self, raw: bytes, now_s: float) -> None:
        """Skip a report without decoding it. Counters are cumulative, so the next recorded report includes its counts."""
        if self._newest is None and self._skipped is None and len(raw) <= REPORT_BYTES_MAX:
            self._skipped = _KeptReport(now_s, raw, _NO_SUMS)

    def take(self, raw: bytes, now_s: float) -> Tally | None:
        """Record a report, and return what has happened since the last one; None if the report is not valid."""
        if len(raw) > REPORT_BYTES_MAX:
            return None
        try:
            report = decoding.decode(MountReport, raw)
        except DecodeError:
            return None
        previous = self._newest or self._first_mark(report, raw, now_s)
        span_s = now_s - previous.at_s
        delta = difference(report, decoding.decode(MountReport, previous.raw), span_s)
        newest = self._newest = _KeptReport(now_s, raw, _plus(previous.sums, delta, span_s))
        marks = self._marks = self._marks or [previous]
        while len(marks) > 1 and marks[1].at_s <= now_s - WINDOW_S:
            del marks[0]
        if now_s - marks[-1].at_s >= SLOT_S / 2:
            marks.append(newest)
        self._recent = TallySummary._make(map(operator.sub, newest.sums, marks[0].sums, strict=True))
        self.moment = MountGauges._make(
            [value[:TEXT_CHARS_MAX] if isinstance(value, str) else min(value, GAUGE_MAX) for value in _read_gauges(report)]
        )
        self.set_aside = tuple(
            [(file.path[:TEXT_CHARS_MAX], file.place[:TEXT_CHARS_MAX]) for file in report.set_aside[:SET_ASIDE_MAX]]
        )
        self._users = tuple(filter(_is_plausible, map(load_of, report.users[:REPORTED_MAX])))
        return delta

    def _first_mark(self, report: MountReport, raw: bytes, now_s: float) -> _KeptReport:
        """Return the baseline against which the first report is compared.

        A new mount counts from zero, except for the CPU time of its startup. An older mount may already have been counted
        elsewhere, so its baseline is the first report that arrived here.
        """
        skipped, self._skipped = self._skipped, None
        if self.is_new and report.uptime_ms / 1000 <= now_s - self._began_s + START_S:
            return _KeptReport(self._began_s, MountReport(cpu_s=report.cpu_s).SerializeToString(), _NO_SUMS)
        if skipped is not None:
            with contextlib.suppress(DecodeError):
                decoding.decode(MountReport, skipped.raw)
                return skipped
        return _KeptReport(now_s, raw, _NO_SUMS)

    def recent(self, now_s: float) -> TallySummary:
        """Return the sums over the window that ends with the newest report, or zeros if that report is stale."""
        return self._recent if self._newest is not None and now_s - self._newest.at_s < 2 * WINDOW_S else _NO_SUMS

    def recent_users(self, now_s: float) -> tuple[UserLoad, ...]:
        """The busiest users of the newest report; none if that report is old."""
        return () if self.recent(now_s) is _NO_SUMS else self._users

    def recent_tally(self, now_s: float) -> Tally:
        """Return the full tally, including histograms, for the same window as `recent`. This takes about 0.1 ms."""
        if self._newest is None or self.recent(now_s) is _NO_SUMS:
            return Tally()
        newest, oldest = decoding.decode(MountReport, self._newest.raw), decoding.decode(MountReport, self._marks[0].raw)
        return difference(newest, oldest, self._recent.span_s)


def difference(new: MountReport, old: MountReport, span_s: float) -> Tally:
    """Return the increase of the counters between two reports that arrived `span_s` apart, without implausible values."""
    span_s += _LATE_S
    tally = Tally()
    if (durations := _latency_delta(new.meta, old.meta, span_s)) is not None:
        tally.durations["meta", ""] = durations
    for name, keys in HISTOGRAMS.items():
        now, before = getattr(new, name), getattr(old, name)
        for key in keys:
            if key in now and (durations := _latency_delta(now[key], before[key] if key in before else _NO_LATENCY, span_s)):
                tally.durations[name, key] = durations
    for name, keys in COUNTER_MAPS.items():
        now, before = getattr(new, name), getattr(old, name)
        for key in keys:
            if key in now and 0 < (increase := now[key] - before.get(key, 0)) <= _EVENTS_PER_S * span_s:
                tally.numbers[name, key] = increase
    for name, max_per_s in COUNTERS.items():
        if 0 < (increase := getattr(new, name) - getattr(old, name)) <= max_per_s * span_s:
            tally.numbers[name, ""] = increase
    return tally


def _is_plausible(load: UserLoad) -> bool:
    rates_ok = all(0 <= rate <= _BYTES_PER_S for rate in (load.read_bytes_per_s, load.written_bytes_per_s))
    return rates_ok and 0 <= load.operations_per_s <= _EVENTS_PER_S and len(load.job) <= JOB_CHARS_MAX


def _latency_delta(new: Latency, old: Latency, span_s: float) -> Durations | None:
    if new == old:
        return None
    counts = list(map(operator.sub, new.counts[:], old.counts[:] or _NO_COUNTS, strict=False))
    if len(counts) != BUCKETS or min(counts) < 0 or not 0 < sum(counts) <= _EVENTS_PER_S * span_s:
        return None
    increase_s = new.sum_s - old.sum_s
    return Durations(counts, increase_s) if 0 <= increase_s <= _WAITING_MAX * span_s else None  # NaN fails the comparison


def _plus(sums: TallySummary, delta: Tally, span_s: float) -> TallySummary:
    values = list(sums)
    values[0] += span_s
    for (name, operation), durations in delta.durations.items():
        if operation != "lock":
            values[_FIELD_INDEX[name]] += sum(durations.counts)
            values[_FIELD_INDEX[name] + 1] += durations.sum_s
    for (name, _), number in delta.numbers.items():
        values[_FIELD_INDEX[name]] += number
    return TallySummary._make(values)
