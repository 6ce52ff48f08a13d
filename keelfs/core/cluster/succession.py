"""Ownership of the data: when one cluster replaces another, the old one accepts no more writes.

    EPOCH    version u8 | JSON of a Handover   this cluster has replaced another one
    FENCE    version u8 | JSON of a Handover   another cluster has replaced this one

Rules
 - Each promotion increases the epoch by one. A fence has a higher epoch than the cluster that it fences.
 - A fenced cluster changes no files, whichever client asks and whichever node leads: `apply` refuses it (machine.py). Work that
   only finishes earlier operations (sessions, orphans, removed trees) continues.
 - The fence of a switchover *pauses* the cluster: nothing at all changes, not even the time. The paused state therefore equals
   the state from which the successor starts, so the cluster can become a mirror without a new copy (mirror.py).
 - The first cluster to fence this one becomes its successor. A fence from any other cluster is refused, because two clusters
   cannot own the same data.
 - A fence is alone in its log entry, so every acknowledged change is either before or after that entry. Mirrors stop before the
   fence.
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
#: A promotion skips this many versions, because mounts may have seen versions that the mirror never received. Versions have 44
#: bits on the wire.
VERSIONS_APART: Final = 1 << 30
#: The start of the message that `text` returns. The health check recognizes a fenced node by it.
REPLACED: Final = "this cluster was replaced and accepts no writes"


@dataclass(frozen=True, slots=True)
class Handover:
    """The record of one cluster's replacement by another.

    `cluster` and `source` are the other cluster's id and the admin addresses of its nodes. `index` and `digest` identify the
    last record of the replaced cluster that the successor has; index 0 means all records before the fence. `at` is the index of
    this cluster's entry that records the handover.
    """

    epoch: int
    cluster: str
    source: str
    index: int
    digest: str  # hexadecimal
    at: int
    clients: str = ""  # only in FENCE: the addresses where the successor serves clients, separated by commas
    own: str = ""  # the promoted cluster's own id; a copy that is restored elsewhere has a different id
    ahead: int = 0  # only in EPOCH: the offset from a log index to its version
    store: str = ""  # only in EPOCH, if the promoted mirror has its own store: where its backups should go
    backups: str = ""  # set with `store`: the archive and the store that the backups used at the promotion
    former_store: str = ""  # only in a switchover: the store that the former owner keeps as a mirror


def encode(handover: Handover) -> bytes:
    return VERSION + json.dumps(asdict(handover), sort_keys=True).encode()


def decode(value: bytes) -> Handover:
    """Decode the record of a handover. Raises CorruptState."""
    if value[:1] != VERSION:
        raise CorruptState("the record of the data's owner has an unknown format")
    try:
        handover = Handover(**json.loads(value[1:]))
        bytes.fromhex(handover.digest)
        if min(handover.epoch, handover.index, handover.at, handover.ahead) < 0 or not handover.cluster:
            raise ValueError(f"{handover}")
    except (ValueError, TypeError) as error:
        raise CorruptState(f"the record of the data's owner cannot be read: {error}") from error
    return handover


def predecessor(txn: ReadTxn) -> Handover | None:
    """Return the handover in which this cluster replaced another one, or None."""
    value = txn.get(keys.EPOCH)
    return None if value is None else decode(value)


def fence(txn: ReadTxn) -> Handover | None:
    """Return the handover in which another cluster replaced this one, or None if this cluster owns its data."""
    value = txn.get(keys.FENCE)
    return None if value is None else decode(value)


def pause(txn: ReadTxn) -> Handover | None:
    """Return the fence with which a switchover has paused this cluster, or None."""
    handover = fence(txn)
    return handover if handover is not None and handover.former_store else None


def switchover(txn: ReadTxn) -> Handover | None:
    """Return the last promotion if it was a switchover, and None otherwise."""
    handover = predecessor(txn)
    return handover if handover is not None and handover.former_store else None


def epoch(txn: ReadTxn) -> int:
    handover = predecessor(txn)
    return handover.epoch if handover is not None else 0


def versions_ahead(txn: ReadTxn) -> int:
    """Return the offset from the index of a log entry to its version.

    A damaged record gives 0, because raising would make every entry fail. fsck reports the damage.
    """
    epoch_value, ahead_value = txn.get(keys.EPOCH), txn.get(keys.AHEAD)
    return 0 if epoch_value is None and ahead_value is None else _ahead(epoch_value, ahead_value)


@lru_cache(4)  # cached, because this is called for every entry
def _ahead(epoch_value: bytes | None, ahead_value: bytes | None) -> int:
    try:
        return max(decode(epoch_value).ahead if epoch_value else 0, codec.decode_counter(ahead_value) if ahead_value else 0)
    except CorruptState:
        return 0


def log_index(txn: ReadTxn, ctx: Context) -> int:
    """Return the index of the entry that is being applied."""
    return ctx.version - versions_ahead(txn)


def text(handover: Handover) -> str:
    """Describe a fence for users."""
    where = f"keel://{handover.clients}" if handover.clients else handover.source
    return f"{REPLACED}: cluster {handover.cluster} at {where} owns the data (epoch {handover.epoch})"


def require_newer(txn: ReadTxn, claimed_epoch: int) -> None:
    """Raise FsError (EINVAL) unless the epoch that another cluster claims is above this one's."""
    if claimed_epoch <= epoch(txn):
        raise FsError(errno.EINVAL, f"epoch {claimed_epoch} is over: this cluster has owned its data since epoch {epoch(txn)}")


def replace(txn: WriteTxn, ctx: Context, op: entry.Fence) -> Result:
    """Fence this cluster. The result has the index of the fence in `first`, and `count` 1 if the fence is new.

    Raises EEXIST if a different cluster has fenced this one already, and EINVAL if the epoch is not above this cluster's.
    """
    positions.check(op.cluster, op.source)
    if op.epoch > EPOCH_MAX or len(op.digest) > DIGEST_BYTES or len(op.clients) > positions.SOURCE_MAX:
        raise FsError(errno.EINVAL, "invalid epoch or record")
    existing = fence(txn)
    if existing is not None:
        if existing.cluster == op.cluster:
            return Result(first=existing.at)
        raise FsError(
            errno.EEXIST, f"cluster {existing.cluster} at {existing.source} was promoted before (epoch {existing.epoch})"
        )
    require_newer(txn, op.epoch)
    index = log_index(txn, ctx)
    handover = Handover(op.epoch, op.cluster, op.source, op.index, op.digest.hex(), index, op.clients, former_store=op.store)
    txn.put(keys.FENCE, encode(handover))
    return Result(first=index, count=1)
