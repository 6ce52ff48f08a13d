"""Which of its leased slice numbers a session has used, and which of its packs it may still join (invariants I12, I36).

The state does not record the first owner of a slice. If a number entered two files as new, removing one would delete the data
of the other. So each leased range is divided into pages, with one bit per number. A page exists from its first use until the
lease ends.

A pack is open while its end is unused. A join must take bytes beyond all earlier ones, so it cannot regain those of another
file.
"""

from __future__ import annotations

import errno
import struct
from itertools import takewhile
from typing import TYPE_CHECKING, Final, NamedTuple

from metaserver.core import codec, keys
from metaserver.core.errors import CorruptState, FsError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from metaserver.core.txn import WriteTxn

PAGE: Final = 256  # numbers
_HEAD: Final = struct.Struct(f">BQ{PAGE // 8}s")  # version, session, bits
_PACK: Final = struct.Struct(">QII")  # slice, size, end of the used bytes


class Use(NamedTuple):
    """An operation puts bytes between `start` and `end` of a slice into a file. The defaults use up a new slice."""

    slice: int
    size: int = 0
    start: int = 0
    end: int = 0
    joins: bool = False


def page_of(number: int, first: int, last: int) -> int:
    """The last number of the page that has `number`, in the leased range from `first` to `last`."""
    return min(first + ((number - first) | (PAGE - 1)), last)


def session_of(page: bytes) -> int:
    """Raises CorruptState if the value is not a page."""
    if len(page) < _HEAD.size or (len(page) - _HEAD.size) % _PACK.size or page[0] != codec.VERSION:
        raise CorruptState(f"{len(page)} bytes are not a page of used slice numbers")
    return int.from_bytes(page[1:9], "big")


def added(page: bytes | None, session: int, use: Use) -> bytes:
    """The page after one more use. EINVAL if the use is not allowed."""
    number, size, start, end, joins = use
    if page is None:
        page = _HEAD.pack(codec.VERSION, session, b"")
    elif session_of(page) != session:
        raise CorruptState(f"slice {number} is leased to session {session}, but its page belongs to another one")
    if joins:
        if not any((one, whole) == (number, size) and used <= start for one, whole, used in _packs(page)):
            raise FsError(errno.EINVAL, f"slice {number} is not a pack of {size} bytes that is unused from byte {start} on")
        page = _closed(page, {number})
    else:
        at, bit = 9 + number % PAGE // 8, 1 << number % 8
        if page[at] & bit:
            raise FsError(errno.EINVAL, f"slice {number} was committed before")
        page = b"%b%c%b" % (page[:at], page[at] | bit, page[at + 1 :])
    return page + _PACK.pack(number, size, end) if end < size else page


def close_packs(txn: WriteTxn, deleted: set[int]) -> None:
    """These slices leave the delete queue, which has prevented joins until now."""
    last = 0
    for number in sorted(deleted):
        if number <= last:
            continue
        found = next(iter(txn.scan(keys.SLICE_USES, keys.slice_uses(number - 1))), None)
        if found is None:
            return
        key, page = found
        last = keys.number_at(key)
        if (after := _closed(page, deleted)) != page:
            txn.put(key, after)


def forget(txn: WriteTxn, first: int, last: int) -> None:
    """Delete the pages of a range whose lease ends."""
    end = keys.slice_uses(last)
    pages = txn.scan(keys.SLICE_USES, keys.slice_uses(max(first - 1, 0)))
    for key, _ in list(takewhile(lambda pair: pair[0] <= end, pages)):
        txn.delete(key)


def _packs(page: bytes) -> Iterable[tuple[int, int, int]]:
    return _PACK.iter_unpack(page[_HEAD.size :])


def _closed(page: bytes, numbers: set[int]) -> bytes:
    """The page without these packs. It may belong to another volume, so damage must not make this fail."""
    packs = [page[at : at + _PACK.size] for at in range(_HEAD.size, len(page), _PACK.size)]
    return page[: _HEAD.size] + b"".join([one for one in packs if int.from_bytes(one[:8], "big") not in numbers])
