"""Additive statistics, which can cover one report, a volume's last seconds, or the time since the server started."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field
from typing import Final

from keelfs.protos.latency import Durations

#: Identifies a statistic. The first part is the name of a MountReport field, or LEADER for the leader's own measurements. The
#: second part is the key within that field, or "" if the field is not a map.
Key = tuple[str, str]

LEADER: Final = "leader"


@dataclass(slots=True)
class Tally:
    """Histograms and counters. Events that have not occurred have no key."""

    durations: defaultdict[Key, Durations] = field(default_factory=lambda: defaultdict(Durations))
    numbers: defaultdict[Key, float] = field(default_factory=lambda: defaultdict(int))

    def add(self, other: Tally) -> None:
        for key, durations in other.durations.items():
            self.durations[key].add(durations)
        for key, number in other.numbers.items():
            self.numbers[key] += number

    def durations_of(self, name: str) -> dict[str, Durations]:
        """The histograms of one field, by operation."""
        return {operation: durations for (field_name, operation), durations in self.durations.items() if field_name == name}

    def number(self, name: str) -> float:
        """The sum of one field's counters."""
        return sum([number for (field_name, _), number in self.numbers.items() if field_name == name])
