"""The counters that give inodes, slices, sessions, volumes, ACLs and origins their numbers.

Numbers are unique among the Raft groups of a cluster (invariant G1), so that a volume keeps them when it moves. A counter's
range is cut into stripes, which belong to the groups in turn. A counter is above every number in its state, also those that
came with a volume. So it may point into another group's stripe, and `next_free` then skips to the next own one.

A cluster with one group has no stripes.
"""

from __future__ import annotations

import errno
from collections.abc import Sequence
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.errors import FsError
from keelfs.core.txn import ReadTxn, WriteTxn

GROUPS_MAX: Final = 64

#: The numbers in a stripe. That is the most that one allocation, clone or load can take, because it needs them in a row.
STRIPES: Final = {keys.NEXT_INO: 1 << 30, keys.NEXT_SLICE: 1 << 20}


def counter(txn: ReadTxn, key: bytes) -> int:
    """All numbers of this kind in the state are below it."""
    value = txn.get(key)
    return keys.FIRST_NUMBER[key] if value is None else codec.decode_counter(value)


def next_free(txn: ReadTxn, key: bytes, count: int = 1, start: int = 0) -> int:
    """The first of `count` unused numbers in a row, from `start` on. The caller raises the counter past them. EFBIG if they do
    not fit into a stripe."""
    first, group = max(counter(txn, key), start), txn.get(keys.OWN_GROUP)
    if group is None:
        return first
    width = STRIPES.get(key, 1)
    if count > width:
        raise FsError(errno.EFBIG, f"with several Raft groups, one clone or load has at most {width} inodes")
    period = width * GROUPS_MAX
    stripe = first - first % period + (codec.decode_counter(group) - 1) * width
    first = max(first, stripe)
    return first if first + count <= stripe + width else stripe + period


def raise_to(txn: WriteTxn, floors: Sequence[int]) -> None:
    """Give no number below another group's counters any more. `floors` are in the order of keys.FIRST_NUMBER."""
    for key, floor in zip(keys.FIRST_NUMBER, floors, strict=False):
        if counter(txn, key) < floor:
            txn.put(key, codec.encode_counter(floor))
