"""Sorts records with little memory, for rules that need another order than that of the keys.

A record is one large number whose highest bits are the sort key. Records are stored as bytes, a few dozen each, in runs that
are sorted separately and merged when they are read.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from heapq import merge

from keelfs.core.invariants.workspace import Workspace


class Sorted:
    """Numbers in sorted order: add all, then read them as often as needed. `width`: bytes of the largest."""

    def __init__(self, workspace: Workspace, width: int) -> None:
        self._width = width
        self._run_records = workspace.part_keys
        self._runs = workspace.runs()

    @contextmanager
    def adding(self) -> Iterator[Callable[[int], None]]:
        """A function that adds a record. Each part of the work needs its own."""
        records: list[int] = []

        def add(record: int) -> None:
            records.append(record)
            if len(records) >= self._run_records:
                self._pack(records)

        yield add
        if records:
            self._pack(records)

    def __iter__(self) -> Iterator[int]:
        return self.between(0, 1 << 8 * self._width)

    def between(self, first: int, stop: int) -> Iterator[int]:
        """The records from `first` on, and below `stop`."""
        found = [(run, places) for run in self._runs if (places := self._places(run, first, stop))]
        return merge(*[self._read(run, places) for run, places in found])

    def count(self, first: int, stop: int) -> int:
        """How many records `between` has."""
        return sum([len(self._places(run, first, stop)) for run in self._runs])

    def last_below(self, stop: int) -> int:
        """The highest record below `stop`; 0 if there is none."""
        return max([record for run in self._runs for record in self._read(run, self._places(run, 0, stop)[-1:])], default=0)

    def splits(self) -> list[int]:
        """Ascending records that divide all into parts of about a run's length."""
        every = min(self._run_records, 64)
        step = self._run_records // every * self._width
        samples = sorted(
            [record for run in self._runs for record in self._read(run, range(step - self._width, len(run), step))]
        )
        return samples[every::every]

    def _pack(self, records: list[int]) -> None:
        records.sort()
        width = self._width
        self._runs.append(memoryview(b"".join([record.to_bytes(width) for record in records])))
        records.clear()

    def _places(self, run: memoryview, first: int, stop: int) -> range:
        places = range(0, len(run), self._width)

        def record(at: int) -> int:
            return int.from_bytes(run[at : at + self._width])

        if record(places[-1]) < first or record(0) >= stop:  # most runs; a search would read more of their pages
            return range(0)
        return places[bisect_left(places, first, key=record) : bisect_left(places, stop, key=record)]

    def _read(self, run: memoryview, places: range) -> Iterator[int]:
        width, number = self._width, int.from_bytes
        return (number(run[at : at + width]) for at in places)
