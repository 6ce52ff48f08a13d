"""A Raft group's record of the moves of a volume (docs/internals/moves.md).

A volume has no record until its first move begins, unless it was loaded from a dump.

    source   HERE -> COPYING -> PAUSED -> HANDED_OVER -> LEAVING -> GONE       an abort: COPYING or PAUSED -> HERE
    target   GONE -> DISCARDING -> ARRIVING -> ARRIVED -> HERE                 an abort: ARRIVING -> DISCARDING -> GONE

While a group has keys of a volume that it does not own, the volume's record is marked `away`, and no query finds the volume.
The volume's name stays in use in that group.
"""

from __future__ import annotations

import enum
import json
from collections.abc import Iterator
from dataclasses import asdict, dataclass, replace
from typing import Final, NamedTuple

from keelfs.core import codec, keys
from keelfs.core.errors import CorruptState
from keelfs.core.model import NAME_MAX
from keelfs.core.txn import ReadTxn, WriteTxn


class Phase(enum.IntEnum):
    """The phase of a move. From PAUSED on, only the move's own steps take effect on the volume in this group."""

    HERE = 0
    COPYING = 1
    ARRIVED = 2  # served here, but no objects are deleted yet, because the source's mirrors may still show the volume
    PAUSED = 3
    HANDED_OVER = 4  # the target owns the volume, but might not know that yet
    LEAVING = 5  # the target serves the volume, and its keys are being removed here
    ARRIVING = 6
    DISCARDING = 7  # the keys of an earlier attempt are being removed
    GONE = 8

    @property
    def word(self) -> str:
        """The phase's name in MoveStatus.phase."""
        return self.name.lower()


class Ticket(NamedTuple):
    """Orders the attempts to move a volume: by the number of completed moves, then by the source's attempt number."""

    moves: int = 0
    attempt: int = 0


@dataclass(frozen=True, slots=True)
class Move:
    """The record of a volume's moves.

    - `group`: the other Raft group in the last move.
    - `batches`: the number of batches that the target has received.
    - `aborted`: (group, moves, attempt) for each group that may still have keys from an aborted move. The last two numbers are
      the Ticket that makes the group discard those keys.
    - `why`: the reason for the last abort.
    - `since`: the log index at which the volume arrived here.
    - `owner`: the cluster id that owns the volume's objects, as long as the volume is in the Raft cluster `owner_in`.
    - `dropped`: the key, in hex, up to which the target has deleted its list of received keys.
    - `arrived_ns`: the steady time at which the volume arrived or finished loading. Unlike an index, it stays valid after a
      restore or a promotion.
    """

    phase: Phase = Phase.HERE
    moves: int = 0
    attempt: int = 0
    group: int = 0
    batches: int = 0
    aborted: tuple[tuple[int, int, int], ...] = ()
    why: str = ""
    since: int = 0
    owner: str = ""
    owner_in: str = ""
    dropped: str = ""
    arrived_ns: int = 0

    @property
    def ticket(self) -> Ticket:
        return Ticket(self.moves, self.attempt)

    @property
    def was_attempted(self) -> bool:
        """Whether the record describes a move, and not just the time at which the volume was loaded."""
        return replace(self, arrived_ns=0) != NEVER_MOVED

    def owner_id(self, cluster: str) -> str:
        return self.owner if self.owner and self.owner_in == cluster else cluster

    def next_attempt(self, wall_ns: int) -> int:
        """Return the next attempt number. It is at least the time of day, so that a restored source repeats no number."""
        return max(self.attempt + 1, wall_ns)

    def after_abort(self, reason: str, wall_ns: int) -> Move:
        """Return the record after an abort. It has a new ticket, so that the target refuses the attempt's late messages."""
        after = replace(self, phase=Phase.HERE, attempt=self.next_attempt(wall_ns), why=reason)
        return replace(after, aborted=(*self.aborted, (self.group, *after.ticket)))

    @property
    def is_under_way(self) -> bool:
        return self.phase not in (Phase.HERE, Phase.GONE)

    @property
    def is_frozen(self) -> bool:
        return self.phase >= Phase.PAUSED

    @property
    def is_away(self) -> bool:
        """Whether another group owns the volume."""
        return self.phase > Phase.PAUSED


NEVER_MOVED: Final = Move()
#: The maximum length of a key that moves with a volume.
KEY_BYTES_MAX: Final = 300
#: The source can abort a move in these phases.
UNCOMMITTED: Final = (Phase.COPYING, Phase.PAUSED)
_SERVED: Final = frozenset(codec.MARK + bytes([phase]) for phase in Phase if phase < Phase.PAUSED)
_DELETING: Final = _SERVED - {codec.MARK + bytes([Phase.ARRIVED])}


def encode(move: Move) -> bytes:
    fields = asdict(move)
    return codec.MARK + bytes([fields.pop("phase")]) + json.dumps(fields, sort_keys=True).encode()


def decode(value: bytes) -> Move:
    """Decode the record of a volume's move. Raises CorruptState."""
    try:
        if value[:1] != codec.MARK:
            raise ValueError("unknown format")
        move = Move(Phase(value[1]), **json.loads(value[2:]))
        numbers = [*move.ticket, move.group, move.batches, move.since, move.arrived_ns]
        numbers += [number for abort in move.aborted for number in abort]
        if any(type(number) is not int for number in numbers) or {*map(type, (move.why, move.owner, move.owner_in))} != {str}:
            raise TypeError("a field has the wrong type")
        if len(bytes.fromhex(move.dropped)) > KEY_BYTES_MAX:
            raise ValueError("a key is too long")
        return replace(move, aborted=tuple([(group, moves, attempt) for group, moves, attempt in move.aborted]))
    except (ValueError, TypeError, IndexError) as error:
        raise CorruptState(f"the record of a volume's move cannot be read: {error}") from error


def find(txn: ReadTxn, volume: int) -> Move:
    """Return the record of a volume's move, or NEVER_MOVED. Raises CorruptState."""
    value = txn.get(keys.move(volume))
    return NEVER_MOVED if value is None else decode(value)


def store(txn: WriteTxn, volume: int, move: Move) -> None:
    txn.put(keys.move(volume), encode(move))


def all_moves(txn: ReadTxn) -> Iterator[tuple[int, Move]]:
    """Yield (volume, move) for all move records, skipping damaged ones."""
    for key, value in txn.scan(keys.MOVES):
        try:
            yield keys.short_at(key, len(keys.MOVES)), decode(value)
        except CorruptState:
            continue


def is_frozen(txn: ReadTxn, volume: int) -> bool:
    """Like `find(...).is_frozen`, but fast enough to call for every entry.

    A damaged phase counts as frozen, because another group may own the volume.
    """
    value = txn.get(keys.move(volume))
    return value is not None and value[:2] not in _SERVED


def may_change(txn: ReadTxn, volume: int) -> bool:
    """Whether the servers' own work may write a volume's keys: it is neither frozen nor in quarantine."""
    return not is_frozen(txn, volume) and txn.get(keys.quarantine(volume)) is None


def may_delete(txn: ReadTxn, volume: int) -> bool:
    """Whether this group may delete the objects in the volume's delete queue."""
    value = txn.get(keys.move(volume))
    return value is None or value[:2] in _DELETING


def by_name(txn: ReadTxn, name: str) -> Move:
    """Return the move record of the volume with this name, even if the volume is away. Raises CorruptState."""
    value = txn.get(keys.volume_name(name)) if name.isascii() and len(name) <= NAME_MAX else None
    return NEVER_MOVED if value is None else find(txn, codec.decode_count(value))


def incomplete(txn: ReadTxn) -> list[int]:
    """Return the volumes of other groups that have keys in this state.

    While there are any, fsck can neither check nor repair the state.
    """
    return [volume for volume, move in all_moves(txn) if move.is_away and move.is_under_way]


def owner_id(txn: ReadTxn, volume: int, cluster: str) -> str:
    """Return the cluster id that owns the objects of a volume in the Raft cluster `cluster`.

    A restored or promoted copy of a group has a new id, so its volumes must take ownership of their objects.
    """
    return find(txn, volume).owner_id(cluster)
