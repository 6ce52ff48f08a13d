"""Detects sequential reads, and decides how far ahead of each to fetch. Pure logic: no I/O.

The kernel does its own read-ahead, and splits and reorders the requests of programs. So a stream is recognized within a
tolerance. Several programs may read one file at once.

All streams of a process share one memory budget. A stream fetches only what it has room for, so nothing is evicted before it is
read. A stream's read-ahead window grows only while its reads have to wait. If memory is short, streams fetch parts of blocks.

Threads often divide a file among themselves. So a stream does not fetch ahead beyond the offset at which another one began.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections import OrderedDict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

from keelfs.base.bounded import BoundedMap
from keelfs.client.blocks.fair_shares import USER, HeldByUser

_STREAMS_MAX: Final = 256  # per file
_TOLERANCE_SHIFT: Final = 21  # a read within 2 MiB of a stream's `next` belongs to it
_UNIT_MIN: Final = 256 << 10
#: Read-ahead is at most this multiple of what the stream has read, so a program that stops early wastes little.
_AHEAD_FACTOR: Final = 4
#: A stream that has not advanced for this long loses its share of the memory.
_IDLE_S: Final = 10.0


@dataclass(slots=True, eq=False)
class ReadStream:
    """A sequential reader. All numbers are offsets in its file, or bytes."""

    began: int
    next: int  # the end of the furthest read
    continued: int = 0  # how much it has read after its first request
    planned_at: int = 0  # the value of `next` at the last call of ReadAhead.plan
    plan_at: int = 0  # ReadAhead.plan must be called again when `next` reaches this offset
    fetched_to: int = 0  # fetches have been started up to here
    window: int = 0  # how far beyond `next` it may fetch
    unit: int = 0  # it fetches aligned pieces of this size
    reserved: int = 0  # how much of the shared memory it holds
    user: int = 0


class Streams:
    """The streams of one file."""

    def __init__(self) -> None:
        self._by_position: BoundedMap[int, ReadStream] = BoundedMap(_STREAMS_MAX)
        self._beginnings: list[int] = []  # the sorted start offsets of the streams that have proved sequential

    def note(self, offset: int, size: int) -> ReadStream | None:
        """Record a read. Returns the stream that it belongs to, or None if it looks random."""
        streams = self._by_position
        near = offset >> _TOLERANCE_SHIFT
        end = offset + size
        for position in (near, near + 1, near - 1):
            stream = streams.get(position)
            if stream is not None and abs(offset - stream.next) <= 1 << _TOLERANCE_SHIFT:
                # A jump within the tolerance may be a coincidence; only an exact continuation counts as sequential.
                if offset == stream.next:
                    if not stream.continued:
                        del self._beginnings[_STREAMS_MAX:]
                        insort(self._beginnings, stream.began)
                    stream.continued += size
                if end > stream.next:
                    stream.next = end
                    if end >> _TOLERANCE_SHIFT != position:
                        del streams[position]
                        streams.put(end >> _TOLERANCE_SHIFT, stream)
                return stream if stream.continued or not offset else None
        streams.put(end >> _TOLERANCE_SHIFT, new_stream := ReadStream(offset, end))
        return None if offset else new_stream

    def stop_of(self, stream: ReadStream, size: int) -> int:
        """Return the offset at which a stream will probably stop: where the next stream began, or at the file's `size`.

        Beginnings that the stream has already passed are forgotten.
        """
        beginnings = self._beginnings
        index = bisect_right(beginnings, stream.began)
        del beginnings[index : bisect_left(beginnings, stream.next)]
        return min(beginnings[index], size) if index < len(beginnings) else size

    def all(self) -> Iterable[ReadStream]:
        return self._by_position.values()


class ReadAhead:
    """Divides the read-ahead memory among users, and each user's share among that user's streams.

    `capacity` returns the current size of that memory in bytes. `clock` returns monotonic seconds.
    """

    def __init__(self, block_bytes: int, window_max: int, capacity: Callable[[], int], clock: Callable[[], float]) -> None:
        self._block_bytes = block_bytes
        self._window_max = window_max
        self._capacity = capacity
        self._clock = clock
        self._active_s: OrderedDict[ReadStream, float] = OrderedDict()  # when each has last advanced, oldest first
        self._streams = HeldByUser()  # the number of active streams
        self._reserved = 0

    def plan(self, stream: ReadStream, offset: int, stop: int, *, waits: bool) -> tuple[int, int]:
        """Return the start and the end of the range to prefetch now, which may be empty.

        The caller rounds the range up to `stream.unit`. `offset` is that of the stream's last read, and `waits` is true if that
        read cannot be answered at once. `stop` comes from Streams.stop_of.
        """
        # Nothing is left to prefetch. This includes a small file that is read in a single request.
        if stream.next >= stop:
            self.end((stream,))
            stream.unit = stream.unit or self._block_bytes
            return stop, stop
        self._renew(stream)
        capacity = self._capacity()
        parts = len(self._streams) * self._streams[stream.user]
        # The stream gets an equal share, but not memory that other streams still hold.
        share = min(capacity // parts, capacity - self._reserved + stream.reserved)
        # Two units must fit: the one that is being read, and the next.
        unit = min(self._block_bytes, max(_UNIT_MIN, 1 << max(share // 2, 1).bit_length() - 1))
        window = max(2 * stream.window if waits else stream.window, unit)
        window = min(window, max(share - unit, unit), max(self._window_max // parts, 2 * unit))
        # The stream's reserved memory shrinks only as fast as the stream consumes what was prefetched.
        reserved = min(max(window + unit, stream.reserved - (stream.next - stream.planned_at)), stop - offset)
        self._reserved += reserved - stream.reserved
        start = max(stream.fetched_to, offset) if stream.fetched_to else offset - offset % unit
        end = min(stream.next + min(window, _AHEAD_FACTOR * stream.continued), stop)
        stream.unit, stream.window, stream.reserved = unit, window, reserved
        stream.planned_at, stream.fetched_to = stream.next, max(end, stream.fetched_to)
        stream.plan_at = stream.next + min(unit, _AHEAD_FACTOR * stream.continued)
        return start, end

    def end(self, streams: Iterable[ReadStream]) -> None:
        for stream in streams:
            if self._active_s.pop(stream, None) is not None:
                self._reserved -= stream.reserved
                self._streams.add(stream.user, -1)
                stream.reserved = 0

    def _renew(self, stream: ReadStream) -> None:
        if stream not in self._active_s:
            stream.user = USER.get()
            self._streams.add(stream.user, 1)
        now_s = self._active_s[stream] = self._clock()
        self._active_s.move_to_end(stream)
        while now_s - self._active_s[oldest := next(iter(self._active_s))] > _IDLE_S:
            self.end((oldest,))
