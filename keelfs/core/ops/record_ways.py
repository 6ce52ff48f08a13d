"""record_ways: give the next entries of the trash from before format 11 the digest of their way (tree/old_places.py).

From then on, no change of permissions can reveal them. Raising the format takes the first step, and keys.UNRECORDED says where
the next one begins. Without that key, the operation does nothing.
"""

from __future__ import annotations

import contextlib
from itertools import islice
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.cluster import moves
from keelfs.core.entry import Result
from keelfs.core.errors import CorruptState
from keelfs.core.inode.inode_flags import TRASHED
from keelfs.core.inode.lookup import find
from keelfs.core.space import budgets
from keelfs.core.tree import trash
from keelfs.core.txn import WriteTxn

#: The entries and directories that one step reads. Other operations wait meanwhile.
STEP: Final = 500


def apply(txn: WriteTxn, _ctx: object, _op: object) -> Result:
    if (value := txn.get(keys.UNRECORDED)) is not None:
        step(txn, codec.decode_counter(value))
    return Result()


def step(txn: WriteTxn, after: int) -> None:
    ways: dict[int, bytes] = {}
    work = 0
    for key, value in [*islice(txn.scan(keys.REMOVAL, keys.removal(after)), STEP)]:
        with contextlib.suppress(CorruptState, ValueError):  # damage must not prevent the upgrade
            work += _record(txn, keys.number_at(key), budgets.decode_removal(value), ways)
        if (work := work + 1) >= STEP:
            txn.put(keys.UNRECORDED, codec.encode_counter(keys.number_at(key)))
            return
    if txn.get(keys.UNRECORDED) is not None:
        txn.delete(keys.UNRECORDED)


def _record(txn: WriteTxn, ino: int, removal: budgets.Removal, ways: dict[int, bytes]) -> int:
    """Return how many directories were read. `ways` has the digests that this step knows, by directory."""
    entry = find(txn, ino) if removal.origin is None and moves.may_change(txn, removal.volume) else None
    if entry is None or not entry.uid or not entry.flags & TRASHED:
        return 0
    work = 0
    if (old_place := trash.former_parent(txn, entry)) not in ways:
        way = trash.way_up(txn, old_place)
        ways[old_place], work = trash.digest_of(way), len(way)
    origin = budgets.Origin(entry.ctime_ns, budgets.UNKNOWN, ways[old_place])
    txn.put(keys.removal(ino), budgets.encode_removal(removal._replace(origin=origin)))
    return work
