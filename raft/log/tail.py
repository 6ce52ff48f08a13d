"""The newest entries of the log, in memory, for the state machine and for followers that keep up.

A memory limit decides how many; the oldest are dropped first. All durable entries are also in the log on disk, so the tail may
drop entries at any time. It may also hold entries that are not durable yet.
"""

from __future__ import annotations

from collections.abc import Iterable

from keelfs.raft.log.record import LogEntry, record_size

#: Memory of an entry besides its payload: the tuple, two integers, the payload's object header.
_OVERHEAD = 200


class Tail:
    """Invariant: `_entries[_gone:]` are the entries from `_first` on, without a gap, and take `_bytes` <= `_bytes_max`."""

    __slots__ = ("_bytes", "_bytes_max", "_entries", "_first", "_gone")

    def __init__(self, bytes_max: int, first: int) -> None:
        self._bytes_max = bytes_max
        self._entries: list[LogEntry] = []
        self._gone = 0  # dropped entries at the front; removed in bulk, because removing from the front of a list is slow
        self._first = first
        self._bytes = 0

    @property
    def first(self) -> int:
        """The oldest entry here; if there is none, the index of the next one."""
        return self._first

    @property
    def size_bytes(self) -> int:
        """The approximate memory use."""
        return self._bytes

    def append(self, entries: Iterable[LogEntry]) -> None:
        """Append entries that continue the tail."""
        for entry in entries:
            self._entries.append(entry)
            self._bytes += len(entry.payload) + _OVERHEAD
        while self._bytes > self._bytes_max:
            self._bytes -= len(self._entries[self._gone].payload) + _OVERHEAD
            self._gone += 1
            self._first += 1
        self._shed()

    def read(self, first: int, last: int, bytes_max: int) -> tuple[LogEntry, ...]:
        """Entries `first`..`last`, which must be here: as many as take `bytes_max` in a log, but at least one."""
        assert self._first <= first <= last
        shift = self._gone - self._first
        start, stop = first + shift, last + shift + 1
        entries, remaining = self._entries, bytes_max
        at = start
        while at < stop and (remaining := remaining - record_size(len(entries[at].payload))) >= 0:
            at += 1
        return tuple(entries[start : max(at, start + 1)])

    def truncate(self, index: int) -> None:
        """Drop the entries after `index`."""
        keep = max(index + 1 - self._first, 0) + self._gone
        self._bytes -= sum(len(entry.payload) + _OVERHEAD for entry in self._entries[keep:])
        del self._entries[keep:]
        self._first = min(self._first, index + 1)
        self._shed()

    def _shed(self) -> None:
        """Remove dropped entries from the list when they are more than a small part of it."""
        if self._gone * 4 > len(self._entries):
            del self._entries[: self._gone]
            self._gone = 0

    def clear(self, first: int) -> None:
        """Drop everything; the next entry is `first`."""
        self._entries, self._gone, self._first, self._bytes = [], 0, first, 0
