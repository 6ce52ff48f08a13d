"""Chooses the few events of a busy stream that are looked at, so that counting costs almost nothing for the others."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

#: The first so many events after `restart` are all samples. After each so many more samples, the gaps are twice as long.
RUN: Final = 32


class Sampler:
    """Call `restart` once a second. Then 1,000 events a second give 160 samples, and 100,000 give 370.

    `draw` returns random numbers from 0 to 1. With fixed gaps, a program that alternates two operations would show only one.
    """

    def __init__(self, draw: Callable[[], float]) -> None:
        self._draw = draw
        self._taken = 0
        self._skip = 0  # events before the next sample

    def restart(self) -> None:
        self._taken = self._skip = 0

    def pick(self, count: int) -> Sequence[tuple[int, int]]:
        """The samples among the next `count` events: the position of each, and how many events it stands for."""
        self._skip -= count
        if self._skip >= 0:
            return ()
        picked = []
        while self._skip < 0:
            picked.append((count + self._skip, 1 << self._taken // RUN))
            self._taken += 1
            mean_gap = 1 << self._taken // RUN
            self._skip += 1 + int(self._draw() * (2 * mean_gap - 1))
        return picked
