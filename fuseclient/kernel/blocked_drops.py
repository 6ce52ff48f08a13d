"""Waits until the kernel has no stale page of a file, even if a request of this mount blocks the notification.

The kernel drops pages in order, and blocks at each page that a request has locked. There are three such requests:

- A READ may be waiting for the object store. Its pages hold no data yet. So the ranges around them are dropped separately, and
  the driver repeats the read on the new contents before it answers.
- A WRITE keeps its last page locked if that page is incomplete, and so cannot be read. The WRITE may be waiting for an answer
  that in turn waits for this drop, such as a reservation of quota. So the ranges around that page are dropped separately too.
- A truncation keeps the kernel from writing the dirty pages of a memory mapping. The truncation may be waiting for another
  mount, which in turn waits for this mount to acknowledge the invalidation. To avoid that deadlock, the wait for the drop ends
  early. Programs on this mount may then read stale pages until the truncation has returned.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from keelfs.fuseclient.kernel.negotiation import PAGE_BYTES

#: A notification that takes longer counts as blocked.
BLOCKED_S: Final = 0.25


class Blockers(NamedTuple):
    """The unanswered requests that may block a drop of one file's pages.

    `reads` has the offset and size, in bytes, of each READ that the driver will repeat, and of each WRITE's last byte.
    """

    reads: Sequence[tuple[int, int]] = ()
    truncating: bool = False


def ranges_around(reads: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    """Return the page-aligned ranges that these reads do not touch, as (offset, length) in bytes.

    The last range has length 0, which means up to the end of the file.
    """
    ranges, position = [], 0
    for offset, size in sorted(reads):
        start = offset - offset % PAGE_BYTES
        if start > position:
            ranges.append((position, start - position))
        position = max(position, -(-(offset + size) // PAGE_BYTES) * PAGE_BYTES)
    return [*ranges, (position, 0)]


async def wait_until_pages_dropped(
    full_drop: asyncio.Future[None], blockers: Callable[[], Blockers], drop: Callable[[int, int], asyncio.Future[None] | None]
) -> None:
    """Wait until no stale page of a file is visible.

    `full_drop` completes when all its pages are dropped. `drop(offset, length)` starts to drop a range, and returns a future,
    or None if there is nothing to wait for.
    """
    await asyncio.wait([full_drop], timeout=BLOCKED_S)
    while not full_drop.done():
        reads, truncating = blockers()
        if reads:
            range_drops = [future for offset, length in ranges_around(reads) if (future := drop(offset, length)) is not None]
            if not range_drops:
                return
            _, blocked = await asyncio.wait(range_drops, timeout=BLOCKED_S)
            if not blocked:
                return
        else:
            await asyncio.wait([full_drop], timeout=BLOCKED_S)
        # Give up if a truncation was pending both before and after the wait. It may be waiting, through another mount, for this
        # function to return.
        if truncating and blockers().truncating:
            return
