"""What a Raft group knows about the moves of a volume (docs/internals/moves.md). A volume has no record until it begins one,
unless it was loaded from a dump.

    source   HERE -> COPYING -> PAUSED -> HANDED_OVER -> LEAVING -> GONE       an abort: COPYING or PAUSED -> HERE
    target   GONE -> DISCARDING -> ARRIVING -> ARRIVED -> HERE                 an abort: ARRIVING -> DISCARDING -> GONE

While a group has keys of a volume that it does not own, the volume's record is marked `away`, and no query finds it. The volume
keeps its name there.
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
    """How far a move is. From PAUSED on, no operation on the volume takes effect in this group, except the move's steps."""

    HERE = 0
    COPYING = 1
    ARRIVED = 2  # it is served here, and deletes no objects yet: the mirrors of its source may still show it
    PAUSED = 3
    HANDED_OVER = 4  # the target owns it, and may not know that yet
    LEAVING = 5  # the target serves it, and its keys are being removed here
    ARRIVING = 6
    DISCARDING = 7  # the keys of an earlier attempt are being removed
    GONE = 8

    @property
    def word(self) -> str:
        """The phase's name in MoveStatus.phase."""
        return self.name.lower()


class Ticket(NamedTuple):
    """Orders all attempts to move a volume: by its completed moves, and then by a number that its source raises."""

    moves: int = 0
    attempt: int = 0


@dataclass(frozen=True, slots=True)
class Move:
    """The record of a volume's moves. `group`: the other side of the last move. `batches`: how many the target has. `aborted`:
    the groups that may still have keys of an aborted move, each with the ticket that discards them; `why`: the reason of the
    last abort. `owner`: the cluster id under which the volume owns its objects, as long as it is in the Raft cluster
    `owner_in`. `since`: the log index at which it arrived here. `arrived_ns`: the steady time at which it arrived or its load
    ended; unlike an index, that still holds after a restore or a promotion. `dropped`: in hex, the last key whose note the
    target has dropped, while it drops them all."""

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
        """The next attempt's number. It is at least the time of day, so a restored source does not repeat a number."""
        return max(self.attempt + 1, wall_ns)

    def after_abort(self, why: str, wall_ns: int) -> Move:
        """The record after an abort, which takes its own ticket so that the target refuses the attempt's late messages."""
        after = replace(self, phase=Phase.HERE, attempt=self.next_attempt(wall_ns), why=why)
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
#: Of a key that moves with a volume.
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
        numbers += [number for one in move.aborted for number in one]
        if any(type(one) is not int for one in numbers) or {*map(type, (move.why, move.owner, move.owner_in))} != {str}:
            raise TypeError("a field has the wrong type")
        if len(bytes.fromhex(move.dropped)) > KEY_BYTES_MAX:
            raise ValueError("a key is too long")
        return replace(move, aborted=tuple([(group, moves, attempt) for group, moves, attempt in move.aborted]))
    except (ValueError, TypeError, IndexError) as error:
        raise CorruptState(f"the record of a volume's move cannot be read: {error}") from error


def find(txn: ReadTxn, volume: int) -> Move:
    """The record of a volume's move, or NEVER_MOVED. Raises CorruptState."""
    value = txn.get(keys.move(volume))
    return NEVER_MOVED if value is None else decode(value)


def store(txn: WriteTxn, volume: int, move: Move) -> None:
    txn.put(keys.move(volume), encode(move))


def all_moves(txn: ReadTxn) -> Iterator[tuple[int, Move]]:
    """The sound records, each with its volume."""
    for key, value in txn.scan(keys.MOVES):
        try:
            yield keys.short_at(key, len(keys.MOVES)), decode(value)
        except CorruptState:
            continue


def is_frozen(txn: ReadTxn, volume: int) -> bool:
    """Like `find(...).is_frozen`, and fast enough for each entry. True if the phase is damaged: the volume may be elsewhere."""
    value = txn.get(keys.move(volume))
    return value is not None and value[:2] not in _SERVED


def may_delete(txn: ReadTxn, volume: int) -> bool:
    """Whether this group may delete the objects in the volume's delete queue."""
    value = txn.get(keys.move(volume))
    return value is None or value[:2] in _DELETING


def by_name(txn: ReadTxn, name: str) -> Move:
    """The record of the volume that has this name here, even if it is away. Raises CorruptState."""
    value = txn.get(keys.volume_name(name)) if name.isascii() and len(name) <= NAME_MAX else None
    return NEVER_MOVED if value is None else find(txn, codec.decode_count(value))


def incomplete(txn: ReadTxn) -> list[int]:
    """The volumes of other groups of which this state has keys. Meanwhile it cannot be checked or repaired."""
    return [volume for volume, move in all_moves(txn) if move.is_away and move.is_under_way]


def owner_id(txn: ReadTxn, volume: int, cluster: str) -> str:
    """The id under which a volume of the Raft cluster `cluster` owns its objects. A restored or promoted copy of a group has
    a new id, so its volumes must take ownership of their objects."""
    return find(txn, volume).owner_id(cluster)
