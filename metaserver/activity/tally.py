"""Counts that can be added up: of one report, of a volume in the last seconds, or since the server started."""

from __future__ import annotations

import bisect
import operator
from collections import defaultdict
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from protos.latency import BOUNDS_S, BUCKETS

if TYPE_CHECKING:
    from collections.abc import Iterable

#: A field of MountReport, or LEADER; and the key in that field's map, or "".
Key = tuple[str, str]

LEADER: Final = "leader"


@dataclass(slots=True)
class Durations:
    """A histogram with the buckets of protos/latency.py. `counts` is not cumulative."""

    counts: list[int] = field(default_factory=lambda: [0] * BUCKETS)
    sum_s: float = 0.0

    @classmethod
    def total(cls, parts: Iterable[Durations]) -> Durations:
        made = cls()
        for part in parts:
            made.add(part)
        return made

    def observe(self, seconds: float, times: int) -> None:
        self.counts[bisect.bisect_left(BOUNDS_S, seconds)] += times
        self.sum_s += seconds * times

    def add(self, other: Durations) -> None:
        self.counts = list(map(operator.add, self.counts, other.counts))
        self.sum_s += other.sum_s


@dataclass(slots=True)
class Tally:
    """Histograms and counters. What has not happened has no key."""

    durations: defaultdict[Key, Durations] = field(default_factory=lambda: defaultdict(Durations))
    numbers: defaultdict[Key, float] = field(default_factory=lambda: defaultdict(int))

    def add(self, other: Tally) -> None:
        for key, durations in other.durations.items():
            self.durations[key].add(durations)
        for key, number in other.numbers.items():
            self.numbers[key] += number

    def durations_of(self, name: str) -> dict[str, Durations]:
        """The histograms of one field, by operation."""
        return {operation: one for (of, operation), one in self.durations.items() if of == name}

    def number(self, name: str) -> float:
        """The sum of one field's counters."""
        return sum([number for (of, _), number in self.numbers.items() if of == name])
