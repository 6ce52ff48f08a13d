"""lease_ids: lease inode or slice numbers to a session. Result: first, count.

Both kinds are stored per session. An inode number leaves its range when it is used. A slice range stays until the session
returns it or ends (slice_leases.py). Unused numbers are lost; there are enough.
"""

from __future__ import annotations

import errno
from typing import Final

from keelfs.core import codec, keys, numbers
from keelfs.core.context import Context
from keelfs.core.data import slice_leases
from keelfs.core.entry import LEASE_INODES, LEASE_SLICES, LeaseIds, Result
from keelfs.core.errors import FsError
from keelfs.core.model import ORIGIN_SHIFT
from keelfs.core.tree import inode_creation
from keelfs.core.txn import WriteTxn

COUNT_MAX: Final = 1 << 20
_COUNTERS: Final = {LEASE_INODES: keys.NEXT_INO, LEASE_SLICES: keys.NEXT_SLICE}


def apply(txn: WriteTxn, ctx: Context, op: LeaseIds) -> Result:
    counter = _COUNTERS.get(op.kind)
    if counter is None or not 0 < op.count <= COUNT_MAX:
        raise FsError(errno.EINVAL, f"lease of {op.count} numbers of kind {op.kind}")
    first = numbers.next_free(txn, counter, op.count)
    if op.kind == LEASE_SLICES and first + op.count > 1 << ORIGIN_SHIFT:
        raise FsError(errno.ENOSPC, "no slice numbers are left")
    if op.kind == LEASE_INODES:
        value = txn.get(keys.lease(ctx.session))
        ranges = [] if value is None else codec.decode_ranges(value)
        ranges.append((first, first + op.count - 1))
        txn.put(keys.lease(ctx.session), codec.encode_ranges(ranges[-inode_creation.RANGES_MAX :]))
    else:
        slice_leases.add(txn, ctx.session, first, first + op.count - 1, op.returned)
    txn.put(counter, codec.encode_counter(first + op.count))
    return Result(first=first, count=op.count)
