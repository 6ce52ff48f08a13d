"""What the leader counts: the durations of its requests, the reports of mounts, and busy directories.

Values are aggregated as they arrive: for the node's metrics (totals.py), and in a sliding window for each volume. So no query
has to scan the histograms of all sessions. A sample of the requests is timed, from the arrival of their frame until their
answer is handed to the connection.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections import Counter, defaultdict, deque
from collections.abc import Sequence
from functools import partial
from typing import Final, NamedTuple

from keelfs.base.paced import paced
from keelfs.metaserver.activity.directories import Directories
from keelfs.metaserver.activity.mount_reports import SLOT_S, WINDOW_S, without_locks
from keelfs.metaserver.activity.sampler import PERIOD_S, Sampler
from keelfs.metaserver.activity.tally import LEADER, Tally
from keelfs.metaserver.resources import ServerResources
from keelfs.metaserver.session.sessions import LiveSession
from keelfs.metaserver.session.streams import Stream
from keelfs.protocol import wire
from keelfs.protos.activity_pb2 import Period
from keelfs.protos.latency import Durations, quantile_s

ALL: Final = 0  # used in place of a volume's number, for the sum over all volumes
#: Rate limits for reading reports: per session, and per identity. A skipped report's counts are included in the next one.
REPORT_GAP_S: Final = 0.5
REPORTS_PER_S: Final = 1000
_TIMED_MAX: Final = 256  # how many requests of one stream are timed at once
_SET_ASIDE_MAX: Final = 500
_SLOTS: Final = int(WINDOW_S / SLOT_S) + 1
_PERIOD_S: Final = _SLOTS * SLOT_S  # each period of the timeline covers one full window
TIMELINE_S: Final = 3600


class ProcessLoad(NamedTuple):
    """The leader process's load over `span_s` seconds: its CPU time, and the number and total duration of its log syncs."""

    span_s: float
    cpu_s: float
    syncs: float
    syncs_s: float


class _Slot(NamedTuple):
    began: ProcessLoad  # readings of the clocks and counters
    tallies: defaultdict[int, Tally]  # by volume, and ALL


class LeaderActivity:
    """The statistics of one leadership, which runs `run` as a task. Without `config.statistics` it counts nothing."""

    def __init__(self, resources: ServerResources) -> None:
        self.is_on: Final = resources.config.statistics
        self._resources = resources
        self._totals = resources.totals
        self._clock = resources.clock
        self._sampler = Sampler()
        self._slots = deque([self._new_slot()], _SLOTS)
        self._periods: deque[tuple[float, Period]] = deque(maxlen=int(TIMELINE_S / _PERIOD_S))  # (end time, period)
        self.set_aside: Final[deque[tuple[str, str, str]]] = deque(maxlen=_SET_ASIDE_MAX)  # client, path, place
        self.directories: Final = Directories(resources.store, _SLOTS)

    async def run(self) -> None:
        for second in itertools.count(1):
            await asyncio.sleep(PERIOD_S)
            self._sampler.restart()
            self.directories.sampler.restart()
            if second % _PERIOD_S == 0:
                self._periods.append((self._clock(), self._period()))
            if second % SLOT_S == 0:
                self._slots.append(self._new_slot())
                await self.directories.advance_slot()

    def _new_slot(self) -> _Slot:
        return _Slot(self._readings(), defaultdict(Tally))

    def _readings(self) -> ProcessLoad:
        syncs = self._resources.syncs()
        return ProcessLoad(self._clock(), time.process_time(), sum(syncs.counts), syncs.sum_s)

    # --- counting ---

    def sample_requests(self, stream: Stream, requests: Sequence[bytes], arrived_s: float) -> None:
        """Choose the requests of a frame that are timed."""
        for position, weight in self._sampler.pick(len(requests)):
            request_id, kind = wire.identify(requests[position])
            if kind and len(stream.timed) < _TIMED_MAX:
                stream.timed[request_id] = partial(self._answered, stream.volume, kind, arrived_s, weight)

    def _answered(self, volume: int, kind: str, arrived_s: float, weight: int) -> None:
        seconds = self._clock() - arrived_s
        tallies = self._slots[-1].tallies
        key = (LEADER, kind)
        for durations in (self._totals.requests[kind], tallies[volume].durations[key], tallies[ALL].durations[key]):
            durations.observe(seconds, weight)

    def take_report(self, session: LiveSession, raw: bytes, streams: int, *, is_last: bool) -> None:
        """Add a mount's report to the totals, unless it follows the previous one too soon.

        `streams` is the number of streams of the mount's identity. The more there are, the fewer reports of each mount are
        read.
        """
        now_s = session.last_contact_s
        gap_s = min(max(REPORT_GAP_S, streams / REPORTS_PER_S), WINDOW_S - SLOT_S / 2)
        if not is_last and not session.reports.is_due(now_s, gap_s):
            return
        already_reported = set(session.reports.set_aside)
        delta = session.reports.take(raw, now_s)
        self.set_aside.extend(
            [(session.client, *file) for file in session.reports.set_aside[::-1] if file not in already_reported]
        )
        if delta is None:
            self._totals.reports_ignored += 1
            return
        tallies = self._slots[-1].tallies
        label = self._totals.label(self._resources.store, session.volume)
        for tally in (self._totals.mounts[label], tallies[session.volume], tallies[ALL]):
            tally.add(delta)

    # --- the window ---

    def cpu_share(self) -> float:
        """Return the recent CPU use, as a fraction of one core.

        It is averaged over at least 5 s, so that the start of a leadership does not look like load.
        """
        recent = self.load()
        return recent.cpu_s / max(recent.span_s, 5.0)

    def load(self) -> ProcessLoad:
        now, began = self._readings(), self._slots[0].began
        load = ProcessLoad._make([new - old for new, old in zip(now, began, strict=True)])
        return load._replace(span_s=max(load.span_s, 1.0))

    def recent(self, volume: int) -> Tally:
        """The tally of the current window for one volume, or for ALL."""
        total = Tally()
        for slot in self._slots:
            if volume in slot.tallies:
                total.add(slot.tallies[volume])
        return total

    async def requests(self) -> Counter[int]:
        """The number of requests in the current window, by volume and for ALL."""
        counts = Counter[int]()
        async for volume, tally in paced([pair for slot in self._slots for pair in slot.tallies.items()]):
            counts[volume] += sum([sum(durations.counts) for durations in tally.durations_of(LEADER).values()])
        return counts

    def timeline(self) -> list[Period]:
        """The recent periods, oldest first, up to the present window. Empty if nothing is counted."""
        now_s, periods = self._clock(), []
        for end_s, period in (*self._periods, (now_s, self._period())) if self.is_on else ():
            period.age_s = now_s - end_s
            periods.append(period)
        return [period for period in periods if period.age_s <= TIMELINE_S]

    def _period(self) -> Period:
        recent, span_s = self.recent(ALL), self.load().span_s
        counts = Durations.total(without_locks(recent.durations_of("operations"))).counts
        return Period(
            operations_per_s=sum(counts) / span_s,
            read_bytes_per_s=recent.number("read_bytes") / span_s,
            written_bytes_per_s=recent.number("written_bytes") / span_s,
            errors_per_s=(recent.number("errors") + recent.number("store_errors")) / span_s,
            p99_s=quantile_s(counts, 0.99) if any(counts) else None,
        )
