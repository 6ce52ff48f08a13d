"""Ownership of the data: when one cluster replaces another, the old one accepts no more writes.

    EPOCH    version u8 | JSON of a Handover   this cluster has replaced another one
    FENCE    version u8 | JSON of a Handover   another cluster has replaced this one

Rules
 - Each promotion increases the epoch by one. A fence has a higher epoch than the cluster that it fences.
 - A fenced cluster changes no files, whichever client asks and whichever node leads: `apply` refuses it (machine.py). Work that
   only finishes earlier operations (sessions, orphans, removed trees) continues.
 - The fence of a switchover *pauses* the cluster: nothing at all changes, not even the time. So its state stays the one that
   its successor starts from, and it can become a mirror without a new copy (mirror.py).
 - The first cluster that fences is the successor. Any other is refused, because two clusters cannot own the same data.
 - The entry of a fence holds nothing else, so every acknowledged change is either before it or after it. Mirrors stop before
   it.
 - Versions never run backwards, although a mirror's own log may be shorter than its source's. A version is the index of the
   log entry plus `versions_ahead`, which each promotion sets, and a move may raise. Never compare a version with a log index.
"""

from __future__ import annotations

import errno
import json
from dataclasses import asdict, dataclass
from functools import lru_cache
from typing import Final

from keelfs.core import codec, entry, keys
from keelfs.core.chain import DIGEST_BYTES
from keelfs.core.cluster import positions
from keelfs.core.context import Context
from keelfs.core.entry import Result
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.txn import ReadTxn, WriteTxn

VERSION: Final = b"\x01"
EPOCH_MAX: Final = 1 << 32
#: A promotion skips so many versions, because mounts may have seen some that the mirror never got. The wire has 44 bits.
VERSIONS_APART: Final = 1 << 30
#: How `text` begins. The health check recognizes a fenced node by it.
REPLACED: Final = "this cluster was replaced and accepts no writes"


@dataclass(frozen=True, slots=True)
class Handover:
    """One cluster's replacement by another. `cluster` and `source` are the other cluster's id and the admin addresses of its
    nodes. `index` and `digest` are those of the replaced cluster's last record that its successor has; 0: all before the fence.
    `at` is the entry of this cluster that records the handover."""

    epoch: int
    cluster: str
    source: str
    index: int
    digest: str  # hexadecimal
    at: int
    clients: str = ""  # addresses where the other cluster serves clients, separated by commas; only for a successor
    own: str = ""  # who was promoted, in its own words: a copy of it that is restored elsewhere is another cluster
    ahead: int = 0  # only for an epoch: see `versions_ahead`
    store: str = ""  # only for an epoch: where the backups of a promoted mirror with its own store belong
    backups: str = ""  # with `store`: the archive and the store of the backups at that time
    former_store: str = ""  # only in a switchover: the store that the former owner keeps as a mirror


def encode(turn: Handover) -> bytes:
    return VERSION + json.dumps(asdict(turn), sort_keys=True).encode()


def decode(value: bytes) -> Handover:
    """Decode the record of a handover. Raises CorruptState."""
    if value[:1] != VERSION:
        raise CorruptState("the record of the data's owner has an unknown format")
    try:
        turn = Handover(**json.loads(value[1:]))
        bytes.fromhex(turn.digest)
        if min(turn.epoch, turn.index, turn.at, turn.ahead) < 0 or not turn.cluster:
            raise ValueError(f"{turn}")
    except (ValueError, TypeError) as error:
        raise CorruptState(f"the record of the data's owner cannot be read: {error}") from error
    return turn


def predecessor(txn: ReadTxn) -> Handover | None:
    """The cluster that this one has replaced, or None."""
    value = txn.get(keys.EPOCH)
    return None if value is None else decode(value)


def fence(txn: ReadTxn) -> Handover | None:
    """The cluster that has replaced this one. None: this cluster owns its data."""
    value = txn.get(keys.FENCE)
    return None if value is None else decode(value)


def pause(txn: ReadTxn) -> Handover | None:
    """The fence with which a switchover has paused this cluster, or None."""
    turn = fence(txn)
    return turn if turn is not None and turn.former_store else None


def switchover(txn: ReadTxn) -> Handover | None:
    """The last promotion, if it was a switchover."""
    turn = predecessor(txn)
    return turn if turn is not None and turn.former_store else None


def epoch(txn: ReadTxn) -> int:
    turn = predecessor(txn)
    return turn.epoch if turn is not None else 0


def versions_ahead(txn: ReadTxn) -> int:
    """What is added to the index of a log entry to get its version. 0 if the record is damaged: that must not stop every
    entry, and fsck reports it."""
    value, moved = txn.get(keys.EPOCH), txn.get(keys.AHEAD)
    return 0 if value is None and moved is None else _ahead(value, moved)


@lru_cache(4)  # each entry reads it
def _ahead(value: bytes | None, moved: bytes | None) -> int:
    try:
        return max(decode(value).ahead if value else 0, codec.decode_counter(moved) if moved else 0)
    except CorruptState:
        return 0


def log_index(txn: ReadTxn, ctx: Context) -> int:
    """The index of the entry that is being applied."""
    return ctx.version - versions_ahead(txn)


def text(turn: Handover) -> str:
    """A description of the fence for users."""
    where = f"keel://{turn.clients}" if turn.clients else turn.source
    return f"{REPLACED}: cluster {turn.cluster} at {where} owns the data (epoch {turn.epoch})"


def require_newer(txn: ReadTxn, claimed: int) -> None:
    """Raise FsError (EINVAL) unless the epoch that another cluster claims is above this one's."""
    if claimed <= epoch(txn):
        raise FsError(errno.EINVAL, f"epoch {claimed} is over: this cluster owns its data since epoch {epoch(txn)}")


def replace(txn: WriteTxn, ctx: Context, op: entry.Fence) -> Result:
    """Fence this cluster. `first`: the entry of the fence; count 1: the fence is new. Raises FsError: EEXIST if another cluster
    was first, EINVAL if the epoch is not above this cluster's."""
    positions.check(op.cluster, op.source)
    if op.epoch > EPOCH_MAX or len(op.digest) > DIGEST_BYTES or len(op.clients) > positions.SOURCE_MAX:
        raise FsError(errno.EINVAL, "invalid epoch or record")
    before = fence(txn)
    if before is not None:
        if before.cluster == op.cluster:
            return Result(first=before.at)
        raise FsError(errno.EEXIST, f"cluster {before.cluster} at {before.source} was promoted before (epoch {before.epoch})")
    require_newer(txn, op.epoch)
    at = log_index(txn, ctx)
    turn = Handover(op.epoch, op.cluster, op.source, op.index, op.digest.hex(), at, op.clients, former_store=op.store)
    txn.put(keys.FENCE, encode(turn))
    return Result(first=at, count=1)
