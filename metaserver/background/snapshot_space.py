"""Sums up what snapshots keep, and stops them from filling the reserve of a disk that is nearly full.

Such a disk still admits removals, because they usually free space. But a removal from a snapshot's tree saves the inode, and
the metadata grows. So during a shortage, snapshots may take only a part of the space that was left when it began.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

from keelfs.base.paced import paced
from keelfs.core import keys
from keelfs.core.errors import CorruptState
from keelfs.core.model import Usage
from keelfs.core.paging import Paged
from keelfs.core.snapshots import catalog
from keelfs.core.space import budgets
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.replica.writes import Writes

INTERVAL_S: Final = 0.5
#: One more inode may be saved for so many bytes of free space. It takes about a quarter of them.
_BYTES_PER_INODE: Final = 4096


async def kept(txn: ReadTxn, volume: int = 0) -> Usage:
    """What the snapshots of a volume keep, also deleted ones, but not those with a damaged record. 0: of all volumes."""
    total, prefix = budgets.NOTHING, keys.snapshot_space(volume, 0)[:-8] if volume else keys.SNAPSHOT_SPACE
    async for _, value in paced(Paged(txn).scan(prefix)):
        with contextlib.suppress(CorruptState):
            total = budgets.plus(total, catalog.decode_space(value))
    return total


async def protect_reserve(txn: ReadTxn, writes: Writes, available_bytes: Callable[[], int]) -> None:
    """Set `writes.may_save` until cancelled. `available_bytes`: what is left of the reserve."""
    allowed: int | None = None
    while True:
        if writes.space_short is None:
            allowed, writes.may_save = None, True
        else:
            saved = (await kept(txn)).inodes
            allowed = saved + available_bytes() // _BYTES_PER_INODE if allowed is None else allowed
            writes.may_save = saved <= allowed
        await asyncio.sleep(INTERVAL_S)
