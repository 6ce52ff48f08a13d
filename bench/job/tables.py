"""The tables and the chart of the job. Times are medians of the steps, and counts are means."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

from bench.job.counters import LOST_STREAM, NOTIFICATION, REASON, REQUEST
from bench.job.running import JUICEFS, KEELFS, SIMULATED, Sample
from bench.job.workload import PHASES, Job

_TITLES: Final = {KEELFS: "KeelFS", JUICEFS: "JuiceFS", SIMULATED: "KeelFS, simulated"}
_COLUMNS: Final = ("time", "slowest call", "CPU per rank", "requests per rank", "invalidations per change", "disconnected")
_SPEED: Final = "speed relative to JuiceFS"
_GROWTH: Final = {"servers_ms": "servers' CPU per rank, relative to the fewest mounts", "beyond_idle_ms": "without idle load"}
_RARE: Final = 0.05  # kinds with fewer requests per rank are not listed


class Result(NamedTuple):
    """All steps of one phase, on one system of one size."""

    system: str
    job: Job
    phase: str
    samples: list[Sample]

    @property
    def is_complete(self) -> bool:
        return bool(self.samples) and not self.samples[-1].unfinished

    @property
    def seconds(self) -> float:
        return median(sample.seconds for sample in self.samples)

    @property
    def servers_ms(self) -> float:
        return median(sample.servers_cpu_s for sample in self.samples) * 1e3 / self.job.ranks

    @property
    def beyond_idle_ms(self) -> float:
        return median(max(sample.servers_cpu_s - sample.idle_cpu_s, 0) for sample in self.samples) * 1e3 / self.job.ranks

    @property
    def mounts_ms(self) -> float:
        return median(sample.mounts_cpu_s for sample in self.samples) * 1e3 / self.job.ranks

    def counts(self, prefix: str) -> Counter[str]:
        total = sum((sample.counts for sample in self.samples), Counter[str]())
        return Counter({name.removeprefix(prefix): count for name, count in total.items() if name.startswith(prefix)})

    def per_rank(self, count: int) -> float:
        return count / len(self.samples) / self.job.ranks

    def kinds(self, prefix: str) -> str:
        shares = [(kind, self.per_rank(count)) for kind, count in self.counts(prefix).most_common()]
        return ", ".join(f"{share:.2f} {kind}" for kind, share in shares if share >= _RARE)

    def cells(self) -> list[str]:
        """Return a cell for each of _COLUMNS."""
        if not self.samples:
            return ["not run", "", "", "", "", ""]
        disconnected = "" if self.system == JUICEFS else f"{len(self.counts(LOST_STREAM)):,}"
        if not self.is_complete:
            last = self.samples[-1]
            return [f"**over {last.seconds:.0f} s**; unfinished ranks: {last.unfinished:,}", "", "", "", "", disconnected]
        call_s, call = max(sample.slowest for sample in self.samples)
        times = [f"{self.seconds:.2f} s", f"{call_s:.2f} s, {call}", f"{self.mounts_ms:.1f} + {self.servers_ms:.1f} ms"]
        if self.system == JUICEFS:
            return [*times, "", "", ""]
        changes = sum(sample.changes for sample in self.samples)
        received = sum(self.counts(NOTIFICATION + kind).total() for kind in ("inval", "watch_ended"))
        invalidations = f"{received / changes:.1f}" if changes else ""
        return [*times, f"{self.per_rank(self.counts(REQUEST).total()):.1f}", invalidations, disconnected]


def progress(result: Result) -> str:
    """Describe a result in more detail than the tables do."""
    figures = "; ".join(f"{column} {cell}" for column, cell in zip(_COLUMNS, result.cells(), strict=True) if cell)
    kinds = [f"    {prefix.strip()}s per rank: {text}" for prefix in (REQUEST, NOTIFICATION) if (text := result.kinds(prefix))]
    kinds += [f"    {count} streams lost: {reason}" for reason, count in result.counts(REASON).most_common(3)]
    return "\n".join([f"{result.system}, {result.job.mounts} mounts, {result.phase}: {figures}", *kinds])


def _table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [f"| {' | '.join(row)} |" for row in rows]
    return "\n".join([f"| {' | '.join(head)} |", "|---" * len(head) + "|", *lines]) if lines else ""


def _ratio(result: Result, base: Result, figure: Callable[[Result], float]) -> str:
    return f"{figure(result) / figure(base):.2f}" if result.is_complete and base.is_complete and figure(base) else ""


def tables(results: Sequence[Result]) -> str:
    """Make a table for the real mounts, one for the simulated ones, and one of the requests in the largest jobs."""
    real, simulated, requests = [], [], []
    peers = {(result.job, result.phase): result for result in results if result.system == JUICEFS}
    ours = [result for result in results if result.system != JUICEFS]
    for phase in PHASES:
        largest, smallest = {}, None
        for result in sorted((result for result in ours if result.phase == phase), key=lambda result: result.job):
            row = [phase, f"{result.job.mounts:,}", *result.cells()]
            if result.system == SIMULATED:
                smallest = smallest or result
                simulated.append([*row, *(_ratio(result, smallest, attrgetter(figure)) for figure in _GROWTH)])
            elif (peer := peers.get((result.job, phase))) is not None:
                real.append([*row, *peer.cells()[:3], _ratio(peer, result, attrgetter("seconds"))])
            else:
                real.append([*row, *[""] * 4])
            if result.is_complete:
                kind = "simulated" if result.system == SIMULATED else "real"
                largest[kind] = [phase, f"{result.job.mounts:,} {kind}", result.kinds(REQUEST)]
        requests += [row for row in largest.values() if row[-1]]
    parts = (
        _table(["phase", "real mounts", *_COLUMNS, *(f"JuiceFS: {column}" for column in _COLUMNS[:3]), _SPEED], real),
        _table(["phase", "simulated mounts", *_COLUMNS, *_GROWTH.values()], simulated),
        _table(["phase", "mounts", "requests per rank, by kind"], requests),
    )
    return "\n\n".join(filter(None, parts))


def draw(results: Sequence[Result], file: Path) -> None:
    """Draw the cost of a save against the number of mounts."""
    from bench.charts import draw_growth  # matplotlib would slow the start of every run

    seconds: dict[str, dict[int, float]] = {}
    servers_ms: dict[str, dict[int, float]] = {}
    for result in results:
        if result.phase == "save" and result.is_complete:
            legend = f"{_TITLES[result.system]}, {result.job.ranks // result.job.mounts} ranks per node"
            seconds.setdefault(legend, {})[result.job.mounts] = result.seconds
            servers_ms.setdefault(legend, {})[result.job.mounts] = result.servers_ms
    panels = {"CPU time of the servers per rank, ms": servers_ms, "Time with all nodes on one machine, s": seconds}
    draw_growth(file, "Saving one checkpoint (lower is better)", panels)
