"""Waits until the kernel has no old page of a file, even if a request of this mount blocks the notification.

The kernel drops pages in order, and stops at each one that a request holds:
- A READ may wait for the object store. Its pages hold no data yet. So the ranges around them are dropped separately, and the
  driver repeats the read before it answers, from the new contents.
- A truncation keeps the kernel from writing the dirty pages of a mapping, and may itself wait for the mount that waits for this
  one. Then the wait ends early. Programs here may read old pages until their own truncation has returned.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from keelfs.fuseclient.kernel.negotiation import PAGE_BYTES

#: A notification that takes longer counts as blocked.
BLOCKED_S: Final = 0.25


class Blockers(NamedTuple):
    """The unanswered requests for one file. `reads`: offset and size in bytes of those that the driver will repeat."""

    reads: Sequence[tuple[int, int]] = ()
    truncating: bool = False


def around(reads: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    """The ranges of pages that these reads do not touch, as offset and length in bytes. The last has length 0: to the end."""
    ranges, at = [], 0
    for offset, size in sorted(reads):
        start = offset - offset % PAGE_BYTES
        if start > at:
            ranges.append((at, start - at))
        at = max(at, -(-(offset + size) // PAGE_BYTES) * PAGE_BYTES)
    return [*ranges, (at, 0)]


async def without_old_pages(
    whole: asyncio.Future[None], blockers: Callable[[], Blockers], drop: Callable[[int, int], asyncio.Future[None] | None]
) -> None:
    """Wait until no old page is visible. `whole` is the drop of all pages. `drop` starts on a range; None if it is done."""
    await asyncio.wait([whole], timeout=BLOCKED_S)
    while not whole.done():
        reads, truncating = blockers()
        if reads:
            parts = [part for offset, length in around(reads) if (part := drop(offset, length)) is not None]
            if not parts or not (await asyncio.wait(parts, timeout=BLOCKED_S))[1]:
                return
        else:
            await asyncio.wait([whole], timeout=BLOCKED_S)
        if truncating and blockers().truncating:
            return
