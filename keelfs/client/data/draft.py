"""The contents of a file that the volume has refused, as a list of the places where its bytes can still be read."""

from __future__ import annotations

import contextlib
from bisect import bisect_left, bisect_right
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from operator import attrgetter
from typing import NamedTuple

from keelfs.base.errors import FsError
from keelfs.client.attr import Attr
from keelfs.objects.object_store import ObjectStoreError


class DraftPiece(NamedTuple):
    """Bytes `start` to `end` of a file. `read(off, length)` returns the first ones. `is_own`: this mount has written them."""

    start: int
    end: int
    off: int
    read: Callable[[int, int], Awaitable[bytes]]
    is_own: bool = True

    def within(self, start: int, end: int, shift: int = 0) -> DraftPiece:
        start, end = max(start, self.start), min(end, self.end)
        return self._replace(start=start + shift, end=end + shift, off=self.off + start - self.start)


@dataclass(slots=True)
class Draft:
    """A refused file's contents. `attr` has the size, owner and mode. `pieces` are sorted and disjoint; gaps are holes. `why`:
    the refusal. `lacks_base`: what the file had before is not known. `is_torn`: some pieces could not be read."""

    attr: Attr
    why: str
    size: int
    pieces: list[DraftPiece] = field(default_factory=list)
    lacks_base: bool = False
    is_torn: bool = False

    def between(self, start: int, end: int, shift: int = 0) -> list[DraftPiece]:
        return [one.within(start, end, shift) for one in self.pieces[self._span(start, end)]]

    def put(self, start: int, end: int, pieces: Iterable[DraftPiece] = ()) -> None:
        """Replace a range by these pieces, which lie in it."""
        span = self._span(start, end)
        old = self.pieces[span]
        before = [one.within(0, start) for one in old[:1] if one.start < start]
        after = [one.within(end, one.end) for one in old[-1:] if one.end > end]
        self.pieces[span] = [*before, *pieces, *after]

    def resize(self, size: int) -> None:
        self.put(size, max(size, self.size))
        self.size = size
        self.lacks_base &= size > 0

    def shift(self, start: int, by: int) -> None:
        """Move everything from `start` on."""
        self.put(min(start, start + by), self.size, self.between(start, self.size, by))
        self.size += by

    async def blocks(self, block_bytes: int) -> AsyncIterator[tuple[int, bytes]]:
        """The offset and the bytes of each aligned block that is not a hole. Unreadable bytes are zeros."""
        at = 0
        while rest := self.pieces[self._span(at, self.size)][:1]:
            start = max(at, rest[0].start - rest[0].start % block_bytes)
            at = start + block_bytes
            found = self.between(start, at, -start)
            block = bytearray(found[-1].end)
            for one in found:
                data = None
                with contextlib.suppress(FsError, ObjectStoreError):
                    data = await one.read(one.off, one.end - one.start)
                if data is None:
                    self.is_torn = True
                else:
                    block[one.start : one.start + len(data)] = data
            yield start, bytes(block)

    @property
    def is_own(self) -> bool:
        """Whether this mount has written all of it."""
        return all(one.is_own for one in self.pieces)

    @property
    def reason(self) -> str:
        """The text of `why`, plus how the copy differs from the file that its program wrote."""
        own = sum(one.end - one.start for one in self.pieces if one.is_own)
        if self.is_torn or (self.lacks_base and own < self.size):
            return f"{self.why}; the copy is incomplete, and has zeros for the bytes that could not be read"
        if not self.is_own:
            return f"{self.why}; the copy has the refused writes over the file's current contents"
        return self.why

    def _span(self, start: int, end: int) -> slice:
        first = bisect_right(self.pieces, start, key=attrgetter("end"))
        return slice(first, bisect_left(self.pieces, end, first, key=attrgetter("start")) if start < end else first)
