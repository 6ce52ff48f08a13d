"""The catalog of a cluster with several Raft groups: the groups, and the places of volumes (docs/internals/groups.md).

    RAFT_GROUP   version u8 | JSON of a Group
    PLACE        version u8 | group u8 | moves u32 | created i64

The first group keeps the original, and every other group logs a copy. A volume without a place is in the first group.
"""

from __future__ import annotations

import enum
import errno
import json
import struct
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from keelfs.core import codec, keys, numbers
from keelfs.core.cluster import moves
from keelfs.core.cluster_entry import JoinCatalog, SetGroup, SetPlace
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.naming import require_volume_name
from keelfs.core.numbers import GROUPS_MAX
from keelfs.core.result import Result
from keelfs.core.txn import ReadTxn, WriteTxn

if TYPE_CHECKING:  # commands import this module
    from keelfs.core.context import Context

FIRST: Final = 1
NODES_MAX: Final = 256
_TEXT_MAX: Final = 64
_VERSION: Final = b"\x01"
_PLACE: Final = struct.Struct(">cBIq")


class Group(NamedTuple):
    """A Raft group in the catalog. `nodes`: their names; empty = all members of the first group, with their roles there. In the
    other groups' copies, the first group's record lists these members. `founder`: the incarnation of the one node that may
    found the group. `draining`: it gets no new volumes."""

    number: int
    nodes: tuple[str, ...] = ()
    founder: str = ""
    draining: bool = False


class Place(NamedTuple):
    """Where a volume is. `moves`: how often it had moved when it came to this group. `created_ns` tells the volumes of one name
    apart, and orders them: the first group's clock gives it, also to the volumes of other groups."""

    group: int
    moves: int = 0
    created_ns: int = 0

    @property
    def rank(self) -> tuple[int, int]:
        """The sort key of places for one name. The highest is valid: that of the newer volume, or of its later move."""
        return self.created_ns, self.moves

    def op(self, name: str, how: How) -> SetPlace:
        return SetPlace(name, self.group, self.moves, how, self.created_ns)


class How(enum.IntEnum):
    """What SetPlace does."""

    COPY = 0  # store the place as the first group has it; group 0: there is none
    REGISTER = 1  # store it, unless the name has a place that it cannot replace
    RELEASE = 2  # delete this very place, unless its volume is here
    RESERVE = 3  # give a free name a place, with the present time


def own_group(txn: ReadTxn) -> int:
    """The group that this state belongs to."""
    value = txn.get(keys.OWN_GROUP)
    return FIRST if value is None else codec.decode_counter(value)


def exists(txn: ReadTxn) -> bool:
    """Whether this state has a catalog. A cluster with one group has none, nor has a new group until it copies it."""
    return txn.get(keys.OWN_GROUP) is not None


# --- groups ---


def encode_group(one: Group) -> bytes:
    return _VERSION + json.dumps({"nodes": one.nodes, "founder": one.founder, "draining": one.draining}).encode()


def decode_group(key: bytes, value: bytes) -> Group:
    """Decode the record of a Raft group. Raises CorruptState."""
    try:
        found = json.loads(value[1:])
        if value[:1] != _VERSION or len(key) != 2 or not FIRST <= key[1] <= GROUPS_MAX:
            raise ValueError("it has an unknown format")
        return Group(key[1], tuple(map(str, found["nodes"])), str(found["founder"]), bool(found["draining"]))
    except (ValueError, TypeError, KeyError) as error:
        replace = f"keelfs cluster group set {int.from_bytes(key[1:2])} --nodes NAMES"
        raise CorruptState(f"the record of a Raft group cannot be read: {error}; replace it with `{replace}`") from error


def groups(txn: ReadTxn) -> list[Group]:
    """All Raft groups, by number. Empty in a cluster with one group."""
    return list(filter(None, [group(txn, key[1]) for key, _ in txn.scan(keys.RAFT_GROUP) if len(key) == 2]))


def sound_groups(txn: ReadTxn) -> list[Group]:
    """The Raft groups whose records can be decoded, so that their nodes are known."""
    found = []
    for key, value in txn.scan(keys.RAFT_GROUP):
        with suppress(CorruptState):
            found.append(decode_group(key, value))
    return found


def group(txn: ReadTxn, number: int) -> Group | None:
    """The group with this number, or None. If its record is damaged, it has neither nodes nor a founder: it still confirms
    revocations, may be on any node, and none may found it."""
    value = txn.get(key := keys.raft_group(number)) if FIRST <= number <= GROUPS_MAX else None
    try:
        return None if value is None else decode_group(key, value)
    except CorruptState:
        return Group(number)


def set_group(txn: WriteTxn, _ctx: Context, op: SetGroup) -> Result:
    """Add a group, or replace its record."""
    _require_number(op.number)
    if len(op.nodes) > NODES_MAX or any(len(text) > _TEXT_MAX for text in (*op.nodes, op.founder)):
        raise FsError(errno.EINVAL, f"a Raft group has at most {NODES_MAX} nodes, with names of up to {_TEXT_MAX} characters")
    txn.put(keys.raft_group(op.number), encode_group(Group(op.number, op.nodes, op.founder, op.draining)))
    return Result()


def join(txn: WriteTxn, _ctx: Context, op: JoinCatalog) -> Result:
    """Make this state a member of the catalog: it now takes its group's numbers, above the first group's counters."""
    _require_number(op.group)
    if exists(txn) and own_group(txn) != op.group:
        raise FsError(errno.EEXIST, f"this is Raft group {own_group(txn)}, not {op.group}")
    txn.put(keys.OWN_GROUP, codec.encode_counter(op.group))
    numbers.raise_to(txn, op.counters)
    return Result()


def _require_number(number: int) -> None:
    if not FIRST <= number <= GROUPS_MAX:
        raise FsError(errno.EINVAL, f"Raft groups have the numbers {FIRST} to {GROUPS_MAX}")


# --- places ---


def decode_place(value: bytes) -> Place:
    """Decode the place of a volume. Raises CorruptState."""
    if len(value) != _PLACE.size or value[:1] != _VERSION or not FIRST <= value[1] <= GROUPS_MAX:
        raise CorruptState("the place of a volume has an unknown format")
    return Place(*_PLACE.unpack(value)[1:])


def place(txn: ReadTxn, name: str) -> Place | None:
    value = txn.get(keys.place(name))
    return None if value is None else decode_place(value)


def places(txn: ReadTxn) -> Iterator[tuple[str, Place]]:
    """The sound ones, by the volume's name."""
    for key, value in txn.scan(keys.PLACE):
        with suppress(CorruptState):
            yield key[1:].decode("latin-1"), decode_place(value)


def names(txn: ReadTxn, prefix: bytes) -> set[str]:
    """The names of volumes in the keys with this prefix: VOLUME_NAME or PLACE."""
    return {key[1:].decode("latin-1") for key, _ in txn.scan(prefix)}


def volume_counts(txn: ReadTxn) -> Counter[int]:
    """The number of volumes in each group. Only the first group's state gives its own count."""
    counts = Counter([value[1] for _, value in txn.scan(keys.PLACE) if len(value) > 1])
    counts[FIRST] = sum(1 for _ in txn.scan(keys.VOLUME_NAME))
    return counts


def local_place(txn: ReadTxn, name: str) -> Place | None:
    """The place that this group's volume of that name should have. None if there is no such volume here."""
    if txn.get(keys.volume_name(name)) is None or (move := moves.by_name(txn, name)).is_away:
        return None
    return Place(own_group(txn), move.moves, _created_ns(txn, name))


def _created_ns(txn: ReadTxn, name: str) -> int:
    number = codec.decode_count(txn.get(keys.volume_name(name)) or b"")
    return codec.decode_volume(number, txn.get(keys.volume(number)) or b"").created_ns


def home(txn: ReadTxn, name: str) -> int:
    """The group to ask about a volume. If that is this one and it lacks the volume, there is none, and its place is released.
    So a group that has given a volume away must name the target, until its catalog has the new place, and no longer: the name
    may be used again."""
    here, listed = local_place(txn, name), place(txn, name)
    if here is None and (move := moves.by_name(txn, name)).phase in (moves.Phase.HANDED_OVER, moves.Phase.LEAVING):
        here = Place(move.group, move.moves, _created_ns(txn, name))
    if here is not None and (listed is None or listed.rank <= here.rank):
        return here.group
    return FIRST if listed is None else listed.group


def is_listed_elsewhere(txn: ReadTxn, name: str, own: int) -> bool:
    """Like `home(txn, name) != own` for a volume of this group, but mostly with a single read. Lists omit such a volume.
    So damage gives False, unlike in `is_outdated`: fsck must find the volume."""
    try:
        return (listed := place(txn, name)) is not None and listed.group != own and home(txn, name) != own
    except CorruptState:
        return False


def is_outdated(txn: ReadTxn, volume: int) -> bool:
    """Whether this group was restored with a volume that has moved on, or whose name belongs to a newer volume. True if
    damage hides that."""
    value = txn.get(keys.volume(volume)) if exists(txn) else None
    try:
        return value is not None and home(txn, codec.decode_volume(volume, value).name) != own_group(txn)
    except CorruptState:
        return True


def may_create(txn: ReadTxn, name: str) -> bool:
    """Whether the name is free for a new volume of this group, as far as the catalog knows (invariant G2)."""
    own, listed = own_group(txn), place(txn, name)
    if own == FIRST:
        return listed is None
    return listed is not None and (listed.group, listed.moves) == (own, 0)


def _replaces(new: Place, old: Place) -> bool:
    """Whether a registration may replace the listed place: it repeats it, has a higher rank, or comes from the listed group for
    another volume. In the last case, that group has lost the listed volume in a restore."""
    return new == old or new.rank > old.rank or (new.group == old.group and new.created_ns != old.created_ns)


def set_place(txn: WriteTxn, ctx: Context, op: SetPlace) -> Result:
    """Reserve, register, release or copy the place of a volume's name. EEXIST if that is refused. Damage gives EIO, because it
    would otherwise stop the group: the entry has no volume."""
    require_volume_name(op.name)
    new, key = Place(op.group, op.moves, ctx.wall_ns if op.action == How.RESERVE else op.created_ns), keys.place(op.name)
    if op.group or op.action != How.COPY:
        _require_number(op.group)
    if op.action != How.COPY:
        try:
            here, listed = local_place(txn, op.name), place(txn, op.name)
        except CorruptState as damage:
            raise FsError(errno.EIO, f"the metadata is damaged: {damage}; run `keelfs fsck --repair`") from damage
        for holder in filter(None, (listed, here)):
            if op.action == How.RESERVE and (holder.group, holder.moves) == (new.group, 0):
                return Result()
            if op.action == How.RESERVE or (op.action == How.REGISTER and not _replaces(new, holder)):
                raise FsError(errno.EEXIST, f"a volume of that name is in Raft group {holder.group}; choose another name")
        if op.action == How.RELEASE and (listed != new or (here is not None and here.group == new.group)):
            raise FsError(errno.EEXIST, "the name is in use again")
    if op.group and op.action != How.RELEASE:
        txn.put(key, _PLACE.pack(_VERSION, *new))
    elif txn.get(key) is not None:
        txn.delete(key)
    return Result()
