"""Sorts records with little memory, for rules that need another order than that of the keys.

A record is one large number whose highest bits are the sort key. Records are stored as bytes, a few dozen each, in runs that
are sorted separately and merged when they are read.
"""

from __future__ import annotations

from collections.abc import Iterator
from heapq import merge
from typing import Final

_RUN: Final = 1 << 19


class Sorted:
    """Call `add` for all records, then read them as often as needed. `width`: bytes of the largest number."""

    def __init__(self, width: int) -> None:
        self._width = width
        self._runs: list[bytes] = []
        self._last: list[int] = []

    def add(self, record: int) -> None:
        self._last.append(record)
        if len(self._last) >= _RUN:
            self._pack()

    def __iter__(self) -> Iterator[int]:
        self._last.sort()
        if not self._runs:
            return iter(self._last)
        return merge(*[self._read(run) for run in self._runs], self._last)

    def _pack(self) -> None:
        self._last.sort()
        width = self._width
        self._runs.append(b"".join([record.to_bytes(width, "big") for record in self._last]))
        self._last = []

    def _read(self, run: bytes) -> Iterator[int]:
        width = self._width
        for at in range(0, len(run), width):
            yield int.from_bytes(run[at : at + width], "big")
