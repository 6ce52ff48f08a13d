"""Turns samples into two tables: the measured figures, and the projection for a large node."""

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
#: The title, the unit, the case, and a function that extracts the value.
_COMPARED: Final[tuple[tuple[str, str, str, Callable[[Sample], float]], ...]] = (
    ("write", "MB/s", "write", attrgetter("mb_per_s")),
    ("write, CPU of the mount", "s/GB", "write", attrgetter("cpu")),
    ("cold read", "MB/s", "cold", attrgetter("mb_per_s")),
    ("cold read, CPU of the mount", "s/GB", "cold", attrgetter("cpu")),
    ("cold read, kept in the disk cache", "MB", "cold", attrgetter("kept_mb")),
    ("cold read without a disk cache", "MB/s", "uncached", attrgetter("mb_per_s")),
    ("cold read without a disk cache, CPU of the mount", "s/GB", "uncached", attrgetter("cpu")),
    ("read from the disk cache", "MB/s", "cached", attrgetter("mb_per_s")),
    ("read from the disk cache, CPU of the mount", "s/GB", "cached", attrgetter("cpu")),
    ("read from the disk cache, one stream", "MB/s", "single", attrgetter("mb_per_s")),
    ("random reads of 4 KiB from the disk cache", "reads/s", "random", lambda sample: sample.mb_per_s * 1e6 / PAGE_BYTES),
)
LOCK_CASES: Final = tuple(_TITLES)


def _median(samples: list[Sample], field: str) -> float:
    return float(statistics.median(getattr(sample, field) for sample in samples))


def figures(samples: Samples, juicefs: str, buffer_mib: int) -> Iterator[Figure]:
    """Yield the figures for which there are samples. `juicefs` is the name and version of JuiceFS."""
    for title, unit, case, value in _COMPARED:
        ours, theirs = (
            statistics.median(map(value, runs)) if (runs := samples.get((system, case))) else None
            for system in (KEELFS, JUICEFS)
        )
        if ours is not None:
            yield Figure(title, unit, ours, theirs, juicefs)
    for system, suffix in _SUFFIXES.items():
        for case in LOCK_CASES:
            if runs := samples.get((system, case)):
                yield Figure(f"{_TITLES[case]}{suffix}, under the interpreter lock", "s/GB", _median(runs, "lock"))
    if runs := samples.get((KEELFS, "cached")):
        yield Figure(f"{_TITLES['cached']}, the busiest thread", "s/GB", _median(runs, "busiest_thread"))
        yield Figure(f"{_TITLES['cached']}, the event loop's thread", "s/GB", _median(runs, "main_thread"))
    if runs := samples.get((LARGE, "cached")):
        title = f"{_TITLES['cached']}{_SUFFIXES[LARGE]}, the busiest thread"
        yield Figure(title, "s/GB", _median(runs, "busiest_thread"))
    for count in SHARD_STREAMS:
        for sample in samples.get((KEELFS, f"streams{count}"), ()):
            yield Figure(f"the store sent, for {count} streams", "MB", sample.store_mb, sample.moved_mb, "read")
    keelfs_samples = {key: runs for key, runs in samples.items() if key[0] in (KEELFS, LOCKED)}
    peaks = [(sample.memory_mib, case) for (_, case), runs in keelfs_samples.items() for sample in runs]
    if peaks:
        peak_mib, case = max(peaks)
        yield Figure(f"the mount's peak memory above its idle size (`{case}`)", "MiB", peak_mib, buffer_mib, "its buffer")


def projection(samples: Samples) -> str:
    """Return a table of the throughput that each resource would allow. It is empty unless the rounds with TLS were run."""
    rows = []
    for (case, title), (system, suffix) in product(_TITLES.items(), _SUFFIXES.items()):
        if runs := samples.get((system, case)):
            limits = {
                "the lock": 1 / _median(runs, "lock"),
                "the event loop": 1 / _median(runs, "main_thread"),
                "the cores": CORES / (_median(runs, "cpu") + _median(runs, "programs_cpu")),
                "the link": float("inf") if case == "cached" else LINK_GBIT / 8,
            }
            bottleneck = min(limits, key=limits.__getitem__)
            cells = " | ".join("-" if limit == float("inf") else number(limit) for limit in limits.values())
            rows.append(f"| {title}{suffix} | {cells} | **{number(limits[bottleneck])}**, limited by {bottleneck} |")
    head = f"| GB/s | the lock | the event loop | {CORES} cores | a link of {LINK_GBIT} Gbit/s | projected |"
    label = f"**A projection, not a measurement:** one mount on a node with {CORES} cores like these, with TLS."
    return "\n".join([label, "", head, "|---" * 6 + "|", *rows]) if rows else ""
