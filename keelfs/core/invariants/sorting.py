"""An external merge sort, for checks that need their data in a different order than the keys of the state.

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
    """A sorted collection of numbers of up to `width` bytes. Add all of them first, then read them as often as needed."""

    def __init__(self, workspace: Workspace, width: int) -> None:
        self._width = width
        self._run_records = workspace.part_keys
        self._runs = workspace.runs()

    @contextmanager
    def adding(self) -> Iterator[Callable[[int], None]]:
        """Provide a function that adds a record. Each parallel part of the work needs its own."""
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
        """Yield the records with first <= record < stop, in order."""
        ranges = [(run, offsets) for run in self._runs if (offsets := self._offsets(run, first, stop))]
        return merge(*[self._read(run, offsets) for run, offsets in ranges])

    def count(self, first: int, stop: int) -> int:
        """Count the records with first <= record < stop."""
        return sum([len(self._offsets(run, first, stop)) for run in self._runs])

    def last_below(self, stop: int) -> int:
        """Return the highest record below `stop`, or 0 if there is none."""
        return max([record for run in self._runs for record in self._read(run, self._offsets(run, 0, stop)[-1:])], default=0)

    def splits(self) -> list[int]:
        """Return ascending split points that divide the records into parts of about one run's length."""
        samples_per_run = min(self._run_records, 64)
        step = self._run_records // samples_per_run * self._width
        samples = sorted(
            [record for run in self._runs for record in self._read(run, range(step - self._width, len(run), step))]
        )
        return samples[samples_per_run::samples_per_run]

    def _pack(self, records: list[int]) -> None:
        records.sort()
        width = self._width
        self._runs.append(memoryview(b"".join([record.to_bytes(width) for record in records])))
        records.clear()

    def _offsets(self, run: memoryview, first: int, stop: int) -> range:
        offsets = range(0, len(run), self._width)

        def record(offset: int) -> int:
            return int.from_bytes(run[offset : offset + self._width])

        # Most runs lie entirely outside the range. Checking their ends first avoids a bisection, which would read more of their
        # pages.
        if record(offsets[-1]) < first or record(0) >= stop:
            return range(0)
        return offsets[bisect_left(offsets, first, key=record) : bisect_left(offsets, stop, key=record)]

    def _read(self, run: memoryview, offsets: range) -> Iterator[int]:
        width, number = self._width, int.from_bytes
        return (number(run[offset : offset + width]) for offset in offsets)
