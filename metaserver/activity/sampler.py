"""Samples a busy stream of events at random, so that the events that are not sampled cost almost nothing."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import Final

from keelfs.base.chance import CHANCE

PERIOD_S: Final = 1.0
#: The gap is the number of events from one sample to the next. The first RUN samples of a period use the initial gap, which is
#: 1 if the previous period had fewer than 2 * RUN events.
RUN: Final = 32
#: After the first RUN samples, the gap doubles every _STEP samples.
_STEP: Final = 12


class Sampler:
    """Picks samples with gaps that grow with the load. Call `restart` every PERIOD_S.

    A steady stream yields about RUN samples per period, and a burst of 100,000 events yields 175.

    The gaps are random: with fixed ones, a program that alternates two operations would show only one.
    """

    def __init__(self, chance: Random = CHANCE) -> None:
        self._draw = chance.random
        self._taken = 0  # samples in this period
        self._events = 0  # the number of events that these samples represent
        self._first_gap = self._mean_gap = 1
        self._skip = 0  # events before the next sample

    def restart(self) -> None:
        self._first_gap = self._mean_gap = max(1, self._events // RUN)
        self._taken = self._events = 0
        self._skip = int(self._draw() * self._mean_gap)

    def pick(self, count: int) -> Sequence[tuple[int, int]]:
        """Pick samples from the next `count` events. Return the position of each, and how many events it represents."""
        self._skip -= count
        if self._skip >= 0:
            return ()
        picked = []
        while self._skip < 0:
            picked.append((count + self._skip, self._mean_gap))
            self._taken += 1
            self._events += self._mean_gap
            self._mean_gap = self._first_gap << max(0, (self._taken - RUN) // _STEP + 1)
            self._skip += 1 + int(self._draw() * (2 * self._mean_gap - 1))
        return picked
