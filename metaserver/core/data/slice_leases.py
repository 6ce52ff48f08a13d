"""Leases of slice numbers: which slices a session may add to files.

Only a number leased to the session can enter an extent map, from LeaseIds until the session ends or returns the range. After
that it never can, because numbers are not reused. Garbage collection relies on this: an object whose slice is neither in use,
nor queued for deletion, nor leased will never be needed (docs/OBJECTS.md).

Each session has one small value. Clients return a range when they have nothing left to commit from it, so a session has only a
few. If a client never returns any, its oldest ranges are revoked.
"""

from __future__ import annotations

import errno
from bisect import bisect_left
from operator import itemgetter
from typing import TYPE_CHECKING, Final

from metaserver.core import codec, keys
from metaserver.core.errors import FsError

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Sequence

    from metaserver.core.txn import ReadTxn, WriteTxn

    Ranges = Sequence[tuple[int, int]]

RANGES_MAX: Final = 256

_last: Final = itemgetter(1)


def of_session(txn: ReadTxn, session: int) -> Ranges:
    """The first and last number of each range, ascending."""
    value = txn.get(keys.slice_lease(session))
    return () if value is None else codec.decode_ranges(value)


def require_new(txn: ReadTxn, session: int, slices: Iterable[int], joined: Collection[int] = ()) -> None:
    """EINVAL unless all `slices` are leased to the session and, as far as the state shows, unused. Those in `joined`
    are in use and must be stored in objects."""
    value = txn.get(keys.slice_lease(session))
    if value is None:
        raise FsError(errno.EINVAL, f"session {session} has no slices")
    first, last = codec.last_range(value)  # nearly always the right one, because numbers are used in order
    for number in slices:
        if not first <= number <= last and not _has(codec.decode_ranges(value), number):
            raise FsError(errno.EINVAL, f"slice {number} is not leased to the session")
        if number in joined:
            if txn.get(keys.doomed(number)) is not None or txn.get(keys.inline(number)) is not None:
                raise FsError(errno.EINVAL, f"slice {number} cannot be joined: it was deleted or is inline")
        elif txn.get(keys.doomed(number)) is not None or txn.get(keys.slice_refs(number)) is not None:
            raise FsError(errno.EINVAL, f"slice {number} was deleted or is shared")


def _has(ranges: Ranges, number: int) -> bool:
    at = bisect_left(ranges, number, key=_last)
    return at < len(ranges) and ranges[at][0] <= number


def add(txn: WriteTxn, session: int, first: int, last: int, returned: Collection[int]) -> None:
    """Lease a new range, and remove the ranges that begin with one of `returned`."""
    left = [one for one in of_session(txn, session) if one[0] not in returned]
    left.append((first, last))
    txn.put(keys.slice_lease(session), codec.encode_ranges(left[-RANGES_MAX:]))
