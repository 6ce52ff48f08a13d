"""The records of snapshots: finds them by slot, name and age, and counts the space that they keep.

A snapshot's *number* is the version of the entry that created it, followed by its *slot*. So numbers order snapshots by age,
and can be compared with the versions of inodes. The slot is the short form that fits into inode numbers (namespace.py). A
volume uses its slots in turn, so that a mount has long forgotten a deleted snapshot when its slot is used again.
"""

from __future__ import annotations

import hashlib
import json
import struct
from collections.abc import Iterator
from enum import IntEnum
from functools import lru_cache
from typing import Final, NamedTuple

from keelfs.core import codec, keys
from keelfs.core.errors import CorruptState
from keelfs.core.inode.inode_flags import NODUMP, TRASH
from keelfs.core.model import Inode, Usage
from keelfs.core.space import budgets
from keelfs.core.txn import ReadTxn, WriteTxn

SLOT_BITS: Final = 15
#: Slot 0 is the live state, and the highest one has the directories `.snapshots`.
SLOTS: Final = range(1, (1 << SLOT_BITS) - 1)
#: In place of a directory: the whole volume.
ANYWHERE: Final = 0

_HEAD: Final = struct.Struct(">BQQQIHQHQ")
_SPACE: Final = struct.Struct(">BQQ")


class Scope(IntEnum):
    """What a snapshot is for, and so what it leaves out. Sessions can read only those of the scope USER: the others are taken
    without anybody asking, and would show what was closed or removed since."""

    USER = 0
    BACKUP = 1
    TASK = 2  # exists while the service reads it


#: A snapshot leaves out the inodes that have this among their `marks`, and everything below them.
LEFT_OUT: Final = {Scope.USER: TRASH, Scope.BACKUP: TRASH | NODUMP, Scope.TASK: 0}


class Snapshot(NamedTuple):
    """A snapshot's record. `path`: of the directory from the volume's root, with a leading "/", when the snapshot was created;
    empty if unknown. `created_ns`: the time of day, `steady_ns`: the steady time. `period`: of the schedule that created it, or
    empty. `holds`: names, each of which prevents deletion. `payers`: the directories whose budgets pay for its space. `above`:
    the directories above it then, as deep as grants reach. `creator`: see `creator_of`. `uid`: the user who has created it;
    0 for root and for the service."""

    number: int
    volume: int
    directory: int
    name: bytes
    scope: Scope
    path: bytes
    created_ns: int
    steady_ns: int
    period: str = ""
    holds: tuple[str, ...] = ()
    payers: tuple[int, ...] = ()
    was_mounted: bool = False  # a session has had its root in it
    above: tuple[int, ...] = ()
    creator: int = 0
    uid: int = 0

    @property
    def version(self) -> int:
        """The snapshot has all changes up to this version."""
        return self.number >> SLOT_BITS

    @property
    def slot(self) -> int:
        return slot_of(self.number)


class Head(NamedTuple):
    """Sums up the snapshots of one directory. `newest`: a number for each scope, or 0. `version`: of the last change.
    `hidden`: how many of `total` have another scope than USER.

    The head of ANYWHERE sums up the volume, with all scopes in `newest[0]`. It outlasts the snapshots, to keep `last_slot`.
    Its `untracked` is the version of the last change that saves no inode, and still calls for a new backup."""

    newest: tuple[int, ...] = (0, 0, 0)
    total: int = 0
    last_slot: int = 0
    version: int = 0
    hidden: int = 0
    untracked: int = 0

    @property
    def shown(self) -> int:
        """How many snapshots users see. Only these count against limits."""
        return self.total - self.hidden


def marks(inode: Inode) -> int:
    """The flags that count for LEFT_OUT. A file keeps an inherited NODUMP when it is moved out of its directory, perhaps as the
    final model. So the flag counts only on directories."""
    return inode.flags if inode.is_dir else inode.flags & ~NODUMP


def creator_of(identity: str) -> int:
    """The number that stands for an identity and its tokens in place of a directory, so that a head counts their snapshots.
    No live inode has it. 0 if there is no identity."""
    name = identity.partition("/")[0].encode()
    return 1 << 63 | int.from_bytes(hashlib.blake2b(name, digest_size=7).digest()) if name else 0


def creator_of_user(uid: int) -> int:
    """Like `creator_of`, for a user. 0 for root."""
    return 3 << 62 | uid if uid else 0


def slot_of(number: int) -> int:
    return number & (1 << SLOT_BITS) - 1


def first_number(version: int) -> int:
    """The lowest number of a snapshot that has the changes of this version."""
    return version << SLOT_BITS


# --- values -------------------------------------------------------------------------------------------------------------


def encode(one: Snapshot) -> bytes:
    texts = {"name": one.name.decode("latin-1"), "path": one.path.decode("latin-1")}
    return codec.MARK + json.dumps(one._asdict() | texts, separators=(",", ":")).encode()


@lru_cache(256)
def decode(value: bytes) -> Snapshot:
    try:
        one = Snapshot(**json.loads(value.removeprefix(codec.MARK) if value.startswith(codec.MARK) else b""))
        numbers = (
            one.number,
            one.volume,
            one.directory,
            one.created_ns,
            one.steady_ns,
            one.creator,
            one.uid,
            *one.payers,
            *one.above,
        )
        texts: tuple[object, ...] = (one.name, one.path, one.period, *one.holds)
        if any(type(number) is not int for number in numbers) or any(type(text) is not str for text in texts):
            raise TypeError("a field has the wrong type")
        name, path = (str(text).encode("latin-1") for text in texts[:2])
        holds, payers, above = tuple(one.holds), tuple(one.payers), tuple(one.above)
        return one._replace(name=name, path=path, scope=Scope(one.scope), holds=holds, payers=payers, above=above)
    except (ValueError, TypeError) as error:
        raise CorruptState(f"not the record of a snapshot: {error}") from error


@lru_cache(1024)
def decode_head(value: bytes) -> Head:
    if len(value) != _HEAD.size or value[0] != codec.VERSION:
        raise CorruptState("not the head of a directory's snapshots")
    fields = _HEAD.unpack(value)
    return Head(fields[1:4], *fields[4:])


def encode_head(one: Head) -> bytes:
    return _HEAD.pack(codec.VERSION, *one.newest, *one[1:])


def encode_space(space: Usage) -> bytes:
    if min(space) < 0:
        raise CorruptState(f"a snapshot would keep {space}")
    return _SPACE.pack(codec.VERSION, *space)


def decode_space(value: bytes) -> Usage:
    if len(value) != _SPACE.size or value[0] != codec.VERSION:
        raise CorruptState("not the space of a snapshot")
    return Usage._make(_SPACE.unpack(value)[1:])


# --- reading ------------------------------------------------------------------------------------------------------------


_NO_HEAD: Final = Head()


def head(txn: ReadTxn, volume: int, directory: int) -> Head:
    value = txn.get(keys.snapshot_head(volume, directory))
    return _NO_HEAD if value is None else decode_head(value)


def in_slot(txn: ReadTxn, volume: int, slot: int) -> Snapshot | None:
    """The snapshot that has this slot. None if there is none, or it was deleted."""
    value = txn.get(keys.snapshot(volume, slot))
    one = None if value is None else decode(value)
    return None if one is None or is_deleted(txn, one) else one


def by_number(txn: ReadTxn, volume: int, number: int) -> Snapshot | None:
    """The snapshot with this number; None if there is none, or it was deleted."""
    one = in_slot(txn, volume, slot_of(number))
    return one if one is not None and one.number == number else None


def by_name(txn: ReadTxn, volume: int, directory: int, name: bytes) -> Snapshot | None:
    value = txn.get(keys.snapshot_name(volume, directory, name))
    return None if value is None else known(txn, volume, codec.decode_counter(value))


def known(txn: ReadTxn, volume: int, number: int) -> Snapshot:
    """A snapshot that the state refers to, deleted or not. Raises CorruptState if it is missing."""
    value = txn.get(keys.snapshot(volume, slot_of(number)))
    if value is None or (one := decode(value)).number != number:
        raise CorruptState(f"snapshot {number} is referenced but missing")
    return one


def is_deleted(txn: ReadTxn, one: Snapshot) -> bool:
    """Whether a snapshot is deleted. It keeps its record and its slot until removal.py has dealt with its versions."""
    return txn.get(keys.deleted_snapshot(one.volume, one.number)) is not None


def numbers(
    txn: ReadTxn, volume: int, directory: int = ANYWHERE, scope: int = 0, last: int = keys.U64_MAX - 1
) -> Iterator[int]:
    """The snapshots of one scope of a directory up to the number `last`, the newest first. ANYWHERE has those of all scopes."""
    ages = txn.scan(keys.snapshot_ages(volume, directory, scope), keys.snapshot_age(volume, directory, scope, last + 1))
    return (keys.U64_MAX - keys.number_at(key, len(key) - 8) for key, _ in ages)


def of_directory(txn: ReadTxn, volume: int, directory: int) -> list[Snapshot]:
    """All snapshots of a directory, the oldest first."""
    found = sorted([number for scope in Scope for number in numbers(txn, volume, directory, scope)])
    return [known(txn, volume, number) for number in found]


def space(txn: ReadTxn, volume: int, number: int) -> Usage:
    """The data and the inodes that are saved under this snapshot. Older ones may need some of them too."""
    value = txn.get(keys.snapshot_space(volume, number))
    return budgets.NOTHING if value is None else decode_space(value)


def saved_inodes(txn: ReadTxn, volume: int) -> int:
    """How many versions of inodes a volume's snapshots have saved, including deleted snapshots."""
    return sum([decode_space(value).inodes for _, value in txn.scan(keys.snapshot_space(volume, 0)[:-8])])


# --- writing ------------------------------------------------------------------------------------------------------------


def store(txn: WriteTxn, one: Snapshot) -> None:
    txn.put(keys.snapshot(one.volume, one.slot), encode(one))


def add(txn: WriteTxn, one: Snapshot) -> None:
    is_hidden = one.scope is not Scope.USER
    store(txn, one)
    txn.put(keys.snapshot_name(one.volume, one.directory, one.name), codec.encode_counter(one.number))
    for directory, scope in indexes(one):
        txn.put(keys.snapshot_age(one.volume, directory, scope, one.number), codec.MARK)
        before = head(txn, one.volume, directory)
        last_slot = before.last_slot if is_hidden else one.slot  # no mount reads a hidden one, so its slot is reused at once
        after = Head(before.newest, before.total + 1, last_slot, one.version, before.hidden + is_hidden, before.untracked)
        _store_head(txn, one.volume, directory, scope, after)


def delete(txn: WriteTxn, one: Snapshot, version: int) -> None:
    """Make the snapshot invisible, and leave its versions to removal.py."""
    txn.delete(keys.snapshot_name(one.volume, one.directory, one.name))
    txn.put(keys.deleted_snapshot(one.volume, one.number), codec.MARK)
    for directory, scope in indexes(one):
        txn.delete(keys.snapshot_age(one.volume, directory, scope, one.number))
        before = head(txn, one.volume, directory)
        after = before._replace(total=before.total - 1, version=version, hidden=before.hidden - (one.scope is not Scope.USER))
        _store_head(txn, one.volume, directory, scope, after)


def note_untracked(txn: WriteTxn, volume: int, version: int) -> None:
    """Record a change of this version that saves no inode, so that the volume gets its next backup."""
    if (before := head(txn, volume, ANYWHERE)).total:
        txn.put(keys.snapshot_head(volume, ANYWHERE), encode_head(before._replace(untracked=version)))


def indexes(one: Snapshot) -> tuple[tuple[int, int], ...]:
    """The (directory, scope) pairs that list a snapshot by age and count it in a head: its own, the whole volume's, and those
    of the identity and the user that have created it."""
    usual = (one.directory, one.scope), (ANYWHERE, 0)
    return (*usual, *[(creator, 0) for creator in (one.creator, creator_of_user(one.uid)) if creator])


def _store_head(txn: WriteTxn, volume: int, directory: int, scope: int, changed: Head) -> None:
    newest = [*changed.newest]
    newest[scope] = next(numbers(txn, volume, directory, scope), 0)
    if changed.total or directory == ANYWHERE:
        txn.put(keys.snapshot_head(volume, directory), encode_head(changed._replace(newest=tuple(newest))))
    else:
        txn.delete(keys.snapshot_head(volume, directory))


def charge(txn: WriteTxn, volume: int, number: int, more: Usage, sign: int = 1) -> None:
    """Add to the space of a snapshot, and to the budgets that pay for it."""
    if more == budgets.NOTHING:
        return
    key, total = keys.snapshot_space(volume, number), budgets.plus(space(txn, volume, number), more, sign)
    if total == budgets.NOTHING:
        txn.delete(key)
    else:
        txn.put(key, encode_space(total))
    budgets.charge(txn, volume, [keys.tree(payer) for payer in known(txn, volume, number).payers], more, sign)
