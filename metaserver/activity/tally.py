"""Counts that can be added up: of one report, of a volume in the last seconds, or since the server started."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field
from typing import Final

from keelfs.protos.latency import Durations

#: A field of MountReport, or LEADER; and the key in that field's map, or "".
Key = tuple[str, str]

LEADER: Final = "leader"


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
