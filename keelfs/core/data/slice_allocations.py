"""Allocations of slice numbers: which slices a session may add to files.

A session may commit only slice numbers that are allocated to it. An allocation lasts from AllocateIds until the session closes
or returns the range. After that, its numbers can never be committed, because they are not allocated again. Garbage collection
relies on this: an object whose slice is neither in use, nor queued for deletion, nor allocated will never be needed
(docs/internals/objects.md).

All ranges of a session are stored in one small value. Clients return a range when they have nothing left to commit from it, so
a session has only a few ranges. If a client never returns any, its oldest ranges are revoked.
"""

from __future__ import annotations

import contextlib
import errno
from bisect import bisect_left
from collections.abc import Collection, Iterable, Sequence
from operator import itemgetter
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.data import slice_uses
from keelfs.core.data.slice_uses import SliceUse
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.model import StateSettings
from keelfs.core.txn import ReadTxn, WriteTxn

Ranges = Sequence[tuple[int, int]]

RANGES_MAX: Final = 256
# The limit for all ranges of a session together. It bounds the number of pages, which are the bitmaps of the slice numbers that
# the session has used (slice_uses.py).
NUMBERS_MAX: Final = 1 << 21

_last: Final = itemgetter(1)


def of_session(txn: ReadTxn, session: int) -> Ranges:
    """Return the first and last number of each range that is allocated to a session, in ascending order."""
    value = txn.get(keys.slice_allocation(session))
    return () if value is None else codec.decode_ranges(value)


def prepare(txn: ReadTxn, session: int, uses: Iterable[SliceUse]) -> dict[bytes, bytes]:
    """Check that a session may commit these slices, and return the updated pages for `write`.

    Raises EINVAL unless each slice is allocated to the session, and is either unused or a pack that still has unused bytes at
    its end.
    """
    value = txn.get(keys.slice_allocation(session))
    if value is None:
        raise FsError(errno.EINVAL, f"session {session} has no slices")
    first, last = codec.last_range(value)  # nearly always the right range, because numbers are used in order
    pages: dict[bytes, bytes] = {}
    for use in uses:
        number = use.slice
        if not first <= number <= last:
            first, last = require_range(codec.decode_ranges(value), number)
        if use.joins and txn.get(keys.pending_deletion(number)) is not None:
            raise FsError(errno.EINVAL, f"slice {number} cannot be joined: it was deleted")
        key = keys.slice_uses(slice_uses.page_of(number, first, last))
        pages[key] = slice_uses.added(pages.get(key) or txn.get(key), session, use)
    return pages


def require_in_store(settings: StateSettings, number: int) -> None:
    """Raise EIO for a new slice whose number was allocated before the volume switched to another object store.

    The slice's objects may exist only in the old store, because the switch copies only committed slices.
    """
    if number < settings.slices_min:
        raise FsError(errno.EIO, f"slice {number} was begun before the volume moved to another store; write the data again")


def write(txn: WriteTxn, pages: dict[bytes, bytes]) -> None:
    for key, page in pages.items():
        txn.put(key, page)


def has_page(ranges: Ranges, last: int) -> bool:
    """Whether `last` is the last slice number of a page within one of these ranges."""
    allocation = range_of(ranges, last)
    return allocation is not None and slice_uses.page_of(last, *allocation) == last


def range_of(ranges: Ranges, number: int) -> tuple[int, int] | None:
    index = bisect_left(ranges, number, key=_last)
    return ranges[index] if index < len(ranges) and ranges[index][0] <= number else None


def require_range(ranges: Ranges, number: int) -> tuple[int, int]:
    """Like `range_of`, but raises EINVAL if there is none."""
    if (allocation := range_of(ranges, number)) is None:
        raise FsError(errno.EINVAL, f"slice {number} is not allocated to the session")
    return allocation


def add(txn: WriteTxn, session: int, first: int, last: int, returned: Collection[int]) -> None:
    """Allocate a new range. Remove the ranges that begin with one of `returned`, and old ones beyond the limits."""
    ranges, total = [(first, last)], last - first + 1
    for begin, end in reversed(of_session(txn, session)):
        if begin in returned or len(ranges) >= RANGES_MAX or total + end - begin >= NUMBERS_MAX:
            slice_uses.forget(txn, begin, end)
        else:
            ranges.append((begin, end))
            total += end - begin + 1
    txn.put(keys.slice_allocation(session), codec.encode_ranges(ranges[::-1]))


def drop_session(txn: WriteTxn, session: int) -> None:
    # The session must close even if its allocations are damaged. A repair then removes the leftover pages.
    with contextlib.suppress(CorruptState):
        for first, last in of_session(txn, session):
            slice_uses.forget(txn, first, last)
    txn.delete(keys.slice_allocation(session))
