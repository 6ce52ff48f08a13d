"""Sums up the space that snapshots retain, and keeps them from using up the reserve of a nearly full metadata disk.

Removals are still allowed on such a disk, because they usually free space. But removing a file that a snapshot covers saves a
copy of its inode, so the metadata grows. During a shortage, snapshots may therefore use only a part of the space that was free
when the shortage began.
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
#: During a shortage, snapshots may save one inode per this many free bytes. A saved inode takes about a quarter of that.
_BYTES_PER_INODE: Final = 4096


async def retained_usage(txn: ReadTxn, volume: int = 0) -> Usage:
    """Return the space that the snapshots of `volume` (0 for all volumes) keep.

    This includes deleted snapshots, but not those with a damaged record.
    """
    total, prefix = budgets.NOTHING, keys.snapshot_space(volume, 0)[:-8] if volume else keys.SNAPSHOT_SPACE
    async for _, value in paced(Paged(txn).scan(prefix)):
        with contextlib.suppress(CorruptState):
            total = budgets.plus(total, catalog.decode_space(value))
    return total


async def protect_reserve(txn: ReadTxn, writes: Writes, available_bytes: Callable[[], int]) -> None:
    """Keep `writes.may_save` up to date until cancelled. `available_bytes` returns the unused part of the reserve."""
    allowed: int | None = None
    while True:
        if writes.space_short is None:
            allowed, writes.may_save = None, True
        else:
            saved = (await retained_usage(txn)).inodes
            if allowed is None:
                allowed = saved + available_bytes() // _BYTES_PER_INODE
            writes.may_save = saved <= allowed
        await asyncio.sleep(INTERVAL_S)
