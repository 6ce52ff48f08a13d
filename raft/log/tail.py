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
    """A cache of the newest log entries.

    Invariant: `_entries[_dropped:]` are the consecutive entries from `_first` on, and use `_bytes` <= `_bytes_max`.
    """

    __slots__ = ("_bytes", "_bytes_max", "_dropped", "_entries", "_first")

    def __init__(self, bytes_max: int, first: int) -> None:
        self._bytes_max = bytes_max
        self._entries: list[LogEntry] = []
        # The number of dropped entries at the front. They are removed in bulk, because removing from the front of a list is
        # slow.
        self._dropped = 0
        self._first = first
        self._bytes = 0

    @property
    def first(self) -> int:
        """The index of the oldest entry in the tail or, if it is empty, of the next entry."""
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
            self._bytes -= len(self._entries[self._dropped].payload) + _OVERHEAD
            self._dropped += 1
            self._first += 1
        self._compact()

    def read(self, first: int, last: int, bytes_max: int) -> tuple[LogEntry, ...]:
        """Return the entries from `first` to `last`, inclusive, which must be in the tail.

        Returns as many as fit in `bytes_max` of log records, but at least one.
        """
        assert self._first <= first <= last
        shift = self._dropped - self._first
        start, stop = first + shift, last + shift + 1
        entries, remaining = self._entries, bytes_max
        end = start
        while end < stop and (remaining := remaining - record_size(len(entries[end].payload))) >= 0:
            end += 1
        return tuple(entries[start : max(end, start + 1)])

    def truncate(self, index: int) -> None:
        """Drop the entries after `index`."""
        keep = max(index + 1 - self._first, 0) + self._dropped
        self._bytes -= sum(len(entry.payload) + _OVERHEAD for entry in self._entries[keep:])
        del self._entries[keep:]
        self._first = min(self._first, index + 1)
        self._compact()

    def _compact(self) -> None:
        """Remove the dropped entries from the list once they make up more than a quarter of it."""
        if self._dropped * 4 > len(self._entries):
            del self._entries[: self._dropped]
            self._dropped = 0

    def clear(self, first: int) -> None:
        """Drop everything; the next entry is `first`."""
        self._entries, self._dropped, self._first, self._bytes = [], 0, first, 0
