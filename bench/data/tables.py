"""From samples to the tables: the figures beside their goals, and the projection for a large node."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Iterator
from itertools import product
from operator import attrgetter
from typing import Final

from bench.data.experiment import JUICEFS, KEELFS, LARGE, LOCKED, SHARD_STREAMS, Samples
from bench.data.meter import Sample
from bench.models.figures import Figure, number
from bench.models.jobs import PAGE_BYTES

CORES: Final = 64
LINK_GBIT: Final = 100
_TITLES: Final = {"write": "write", "cold": "cold read", "cached": "read from the disk cache"}
_SUFFIXES: Final = {LOCKED: "", LARGE: " with READs of 4 MiB"}
#: What, the unit, the case, how a sample gives it, and the goal for the ratio to JuiceFS.
_COMPARED: Final[tuple[tuple[str, str, str, Callable[[Sample], float], float | None], ...]] = (
    ("write", "MB/s", "write", attrgetter("mb_per_s"), 1.0),
    ("write, CPU of the mount", "s/GB", "write", attrgetter("cpu"), 1.0),
    ("cold read", "MB/s", "cold", attrgetter("mb_per_s"), 1.1),
    ("cold read, CPU of the mount", "s/GB", "cold", attrgetter("cpu"), 0.8),
    ("cold read, kept in the disk cache", "MB", "cold", attrgetter("kept_mb"), None),
    ("cold read without a disk cache", "MB/s", "uncached", attrgetter("mb_per_s"), None),
    ("cold read without a disk cache, CPU of the mount", "s/GB", "uncached", attrgetter("cpu"), None),
    ("read from the disk cache", "MB/s", "cached", attrgetter("mb_per_s"), None),
    ("read from the disk cache, CPU of the mount", "s/GB", "cached", attrgetter("cpu"), None),
    ("read from the disk cache, one stream", "MB/s", "single", attrgetter("mb_per_s"), 1.0),
    ("random reads of 4 KiB from the disk cache", "reads/s", "random", lambda one: one.mb_per_s * 1e6 / PAGE_BYTES, 1.0),
)
#: The most seconds per GB under the lock, and for the busiest thread.
LOCK_GOALS: Final = {"write": 0.25, "cold": 0.15, "cached": 0.08}
_THREAD_GOAL: Final = 0.08
_FETCHED_GOAL: Final = 1.02


def _median(samples: list[Sample], field: str) -> float:
    return float(statistics.median(getattr(one, field) for one in samples))


def figures(samples: Samples, juicefs: str, buffer_mib: int) -> Iterator[Figure]:
    """Those for which there are samples. `juicefs`: its name and version."""
    for what, unit, case, value, goal in _COMPARED:
        ours, theirs = (
            statistics.median(map(value, found)) if (found := samples.get((system, case))) else None
            for system in (KEELFS, JUICEFS)
        )
        if ours is not None:
            yield Figure(what, unit, ours, theirs, juicefs, None if theirs is None else goal)
    for system, suffix in _SUFFIXES.items():
        for case, most in LOCK_GOALS.items():
            if found := samples.get((system, case)):
                yield Figure(f"{_TITLES[case]}{suffix}, under the interpreter lock", "s/GB", _median(found, "lock"), goal=most)
    if found := samples.get((KEELFS, "cached")):
        yield Figure(f"{_TITLES['cached']}, the busiest thread", "s/GB", _median(found, "busiest_thread"), goal=_THREAD_GOAL)
        yield Figure(f"{_TITLES['cached']}, the event loop's thread", "s/GB", _median(found, "main_thread"))
    if found := samples.get((LARGE, "cached")):
        what = f"{_TITLES['cached']}{_SUFFIXES[LARGE]}, the busiest thread"
        yield Figure(what, "s/GB", _median(found, "busiest_thread"), goal=_THREAD_GOAL)
    for count in SHARD_STREAMS:
        for one in samples.get((KEELFS, f"streams{count}"), ()):
            yield Figure(f"the store sent, for {count} streams", "MB", one.store_mb, one.moved_mb, "read", _FETCHED_GOAL)
    in_one = {key: found for key, found in samples.items() if key[0] in (KEELFS, LOCKED)}
    peaks = [(one.memory_mib, case) for (_, case), found in in_one.items() for one in found]
    if peaks:
        peak_mib, case = max(peaks)
        yield Figure(f"the mount's peak memory above its idle size (`{case}`)", "MiB", peak_mib, buffer_mib, "its buffer", 1)


def projection(samples: Samples) -> str:
    """A table of what each resource would allow, from the rounds with TLS. Empty without those."""
    rows = []
    for (case, title), (system, suffix) in product(_TITLES.items(), _SUFFIXES.items()):
        if found := samples.get((system, case)):
            limits = {
                "the lock": 1 / _median(found, "lock"),
                "the event loop": 1 / _median(found, "main_thread"),
                "the cores": CORES / (_median(found, "cpu") + _median(found, "programs_cpu")),
                "the link": float("inf") if case == "cached" else LINK_GBIT / 8,
            }
            least = min(limits, key=limits.__getitem__)
            cells = " | ".join("-" if limit == float("inf") else number(limit) for limit in limits.values())
            rows.append(f"| {title}{suffix} | {cells} | **{number(limits[least])}**, limited by {least} |")
    head = f"| GB/s | the lock | the event loop | {CORES} cores | a link of {LINK_GBIT} Gbit/s | projected |"
    label = f"**A projection, not a measurement:** one mount on a node with {CORES} cores like these, with TLS."
    return "\n".join([label, "", head, "|---" * 6 + "|", *rows]) if rows else ""
