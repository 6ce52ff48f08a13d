"""allocate_ids: allocate inode or slice numbers to a session. Result: first, count.

Both kinds are stored per session. An inode number leaves its range when it is used. A slice range stays until the session
returns it or ends (slice_allocations.py). Unused numbers are never allocated again.
"""

from __future__ import annotations

import errno
from typing import Final

from keelfs.core import codec, keys, numbers
from keelfs.core.context import Context
from keelfs.core.data import slice_allocations
from keelfs.core.entry import INODE_IDS, SLICE_IDS, AllocateIds, Result
from keelfs.core.errors import FsError
from keelfs.core.model import ORIGIN_SHIFT
from keelfs.core.tree import inode_creation
from keelfs.core.txn import WriteTxn

COUNT_MAX: Final = 1 << 20
_COUNTERS: Final = {INODE_IDS: keys.NEXT_INO, SLICE_IDS: keys.NEXT_SLICE}


def apply(txn: WriteTxn, ctx: Context, op: AllocateIds) -> Result:
    counter = _COUNTERS.get(op.kind)
    if counter is None or not 0 < op.count <= COUNT_MAX:
        raise FsError(errno.EINVAL, f"cannot allocate {op.count} numbers of kind {op.kind}")
    first = numbers.next_free(txn, counter, op.count)
    if op.kind == SLICE_IDS and first + op.count > 1 << ORIGIN_SHIFT:
        raise FsError(errno.ENOSPC, "no slice numbers are left")
    if op.kind == INODE_IDS:
        value = txn.get(keys.inode_allocation(ctx.session))
        ranges = [] if value is None else codec.decode_ranges(value)
        ranges.append((first, first + op.count - 1))
        txn.put(keys.inode_allocation(ctx.session), codec.encode_ranges(ranges[-inode_creation.RANGES_MAX :]))
    else:
        slice_allocations.add(txn, ctx.session, first, first + op.count - 1, op.returned)
    txn.put(counter, codec.encode_counter(first + op.count))
    return Result(first=first, count=op.count)
