"""The counters that give inodes, slices, sessions, volumes, ACLs and origins their numbers.

Numbers are unique among the Raft groups of a cluster (invariant G1), so that a volume keeps them when it moves. A counter's
range is divided into stripes, which are assigned to the groups round-robin. A counter is above every number in its state,
including numbers that arrived with a moved volume. It may therefore point into another group's stripe, in which case
`next_free` skips to this group's next stripe.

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

#: The width of a stripe, by counter. It limits the size of one allocation, clone or load, which needs consecutive numbers.
STRIPES: Final = {keys.NEXT_INO: 1 << 30, keys.NEXT_SLICE: 1 << 20}


def counter(txn: ReadTxn, key: bytes) -> int:
    """Return the value of a counter. All numbers of its kind in the state are lower."""
    value = txn.get(key)
    return keys.FIRST_NUMBER[key] if value is None else codec.decode_counter(value)


def next_free(txn: ReadTxn, key: bytes, count: int = 1, start: int = 0) -> int:
    """Return the first of `count` consecutive unused numbers, at or after `start`.

    The caller must advance the counter past them. Raises EFBIG if they do not fit into a stripe.
    """
    first = max(counter(txn, key), start)
    group = txn.get(keys.OWN_GROUP)
    if group is None:
        return first
    width = STRIPES.get(key, 1)
    if count > width:
        raise FsError(errno.EFBIG, f"with several Raft groups, one clone or load has at most {width} inodes")
    period = width * GROUPS_MAX
    stripe = first - first % period + (codec.decode_counter(group) - 1) * width
    first = max(first, stripe)
    return first if first + count <= stripe + width else stripe + period


def skip(txn: WriteTxn, key: bytes, count: int) -> None:
    """Advance a counter past `count` of this Raft group's own numbers. Different counts give different next numbers."""
    first = next_free(txn, key)
    if txn.get(keys.OWN_GROUP) is not None:
        width = STRIPES.get(key, 1)
        finished_stripes = (first % width + count) // width
        count += finished_stripes * width * (GROUPS_MAX - 1)  # the other groups' stripes in between
    txn.put(key, codec.encode_counter(first + count))


def raise_to(txn: WriteTxn, floors: Sequence[int]) -> None:
    """Raise each counter to at least its floor. `floors` are another group's counters, in the order of keys.FIRST_NUMBER."""
    for key, floor in zip(keys.FIRST_NUMBER, floors, strict=False):
        if counter(txn, key) < floor:
            txn.put(key, codec.encode_counter(floor))
