"""Tracks which slice numbers a session has used, and which of its packs have bytes left (invariants I12, I36).

The state does not count the first reference to a slice. If two files both committed the same number as a new slice, removing
one would delete the data of the other. So each allocated range is divided into *pages*, with one bit per number. A page exists
from its first use until the allocation ends.

A commit *joins* a pack if it uses further bytes of a pack that was committed before. The pack is *open* while it has unused
bytes at its end. A join must start after all bytes that were used so far, so that it cannot gain access to another file's data.
"""

from __future__ import annotations

import errno
import struct
from collections.abc import Iterable
from itertools import takewhile
from typing import Final, NamedTuple

from keelfs.core import codec, keys
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.txn import WriteTxn

PAGE: Final = 256  # slice numbers per page
_HEAD: Final = struct.Struct(f">BQ{PAGE // 8}s")  # version, session, bits
_PACK: Final = struct.Struct(">QII")  # slice, size, end of the used bytes


class SliceUse(NamedTuple):
    """An operation's use of the bytes `start` to `end` of a slice. With the defaults, it consumes a new slice entirely."""

    slice: int
    size: int = 0
    start: int = 0
    end: int = 0
    joins: bool = False


def page_of(number: int, first: int, last: int) -> int:
    """Return the last number of the page that contains `number`, in the allocated range from `first` to `last`."""
    return min(first + ((number - first) | (PAGE - 1)), last)


def session_of(page: bytes) -> int:
    """Return the session that a page belongs to. Raises CorruptState if the value is not a page."""
    if len(page) < _HEAD.size or (len(page) - _HEAD.size) % _PACK.size or page[0] != codec.VERSION:
        raise CorruptState(f"{len(page)} bytes are not a page of used slice numbers")
    return int.from_bytes(page[1:9], "big")


def added(page: bytes | None, session: int, use: SliceUse) -> bytes:
    """Return the page with one more use recorded. Raises EINVAL if the use is not allowed."""
    number, size, start, end, joins = use
    if page is None:
        page = _HEAD.pack(codec.VERSION, session, b"")
    elif session_of(page) != session:
        raise CorruptState(f"slice {number} is allocated to session {session}, but its page belongs to another one")
    if joins:
        offset = _find(page, number)
        if offset < 0 or (pack := _PACK.unpack_from(page, offset))[1] != size or pack[2] > start:
            raise FsError(errno.EINVAL, f"slice {number} is not a pack of {size} bytes that is unused from byte {start} on")
        page = page[:offset] + page[offset + _PACK.size :]
    else:
        offset, bit = 9 + number % PAGE // 8, 1 << number % 8
        if page[offset] & bit:
            raise FsError(errno.EINVAL, f"slice {number} was committed before")
        page = b"%b%c%b" % (page[:offset], page[offset] | bit, page[offset + 1 :])
    return page + _PACK.pack(number, size, end) if end < size else page


def merged(uses: Iterable[SliceUse]) -> list[SliceUse]:
    """Shorten a list of uses without changing its effect, by merging consecutive valid uses of the same pack."""
    firsts: list[SliceUse] = []
    ends: list[int] = []
    for use in uses:
        if use.joins and firsts and firsts[-1][:2] == use[:2] and ends[-1] <= use.start:
            ends[-1] = use.end
        else:
            firsts.append(use)
            ends.append(use.end)
    return [use if use.end == end else use._replace(end=end) for use, end in zip(firsts, ends, strict=True)]


def close_packs(txn: WriteTxn, slice_ids: set[int]) -> None:
    """Forbid further joins of these slices, which are leaving the delete queue.

    Until now, their entries in that queue have prevented joins.
    """
    key = page = b""
    for number in sorted(slice_ids):
        if keys.slice_uses(number) > key:
            key, page = next(iter(txn.scan(keys.SLICE_USES, keys.slice_uses(number - 1))), (b"", b""))
            if not key:
                return
        if (offset := _find(page, number)) >= 0:
            page = page[:offset] + page[offset + _PACK.size :]
            txn.put(key, page)


def forget(txn: WriteTxn, first: int, last: int) -> None:
    """Delete the pages of a range whose allocation ends."""
    end = keys.slice_uses(last)
    pages = txn.scan(keys.SLICE_USES, keys.slice_uses(max(first - 1, 0)))
    for key, _ in list(takewhile(lambda pair: pair[0] <= end, pages)):
        txn.delete(key)


def _find(page: bytes, number: int) -> int:
    """Return the offset of an open pack in the page, or -1.

    This must not fail on damage, because the page may belong to another volume.
    """
    needle = number.to_bytes(8, "big")
    offset = page.find(needle, _HEAD.size)
    while offset >= 0 and (offset - _HEAD.size) % _PACK.size:
        offset = page.find(needle, offset + 1)
    return offset
