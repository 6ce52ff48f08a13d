"""The records of snapshots: finds them by slot, name and age, and counts the space that they keep.

Each snapshot has a *slot*, which is a small ID that fits into inode numbers (namespace.py). Its *number* has the version of the
entry that created it in the upper bits, and the slot in the lower bits. So numbers order snapshots by age, and can be compared
with the versions of inodes. A volume assigns its slots round-robin, so that mounts have long forgotten a deleted snapshot when
its slot is reused.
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
#: Slot 0 is the live state, and the highest slot is reserved for the `.snapshots` directories.
SLOTS: Final = range(1, (1 << SLOT_BITS) - 1)
#: Used in place of a directory's number to mean the whole volume.
ANYWHERE: Final = 0

_HEAD: Final = struct.Struct(">BQQQIHQHQ")
_SPACE: Final = struct.Struct(">BQQ")


class Scope(IntEnum):
    """The purpose of a snapshot, which determines what it excludes.

    Sessions can read only USER snapshots. The others are taken automatically, and would expose files that their owners have
    since restricted or removed.
    """

    USER = 0
    BACKUP = 1
    TASK = 2  # temporary: exists only while the service reads it for a clone or a dump


#: For each scope, the inode flags that exclude an inode, and everything below it, from a snapshot. See also `marks`.
LEFT_OUT: Final = {Scope.USER: TRASH, Scope.BACKUP: TRASH | NODUMP, Scope.TASK: 0}


class Barrier(NamedTuple):
    """The permissions that a directory above a snapshot had (former_barriers.py). `access` is its ACL in hex, or empty."""

    depth: int
    uid: int
    gid: int
    mode: int
    access: str


class Snapshot(NamedTuple):
    """The stored record of a snapshot."""

    number: int
    volume: int
    directory: int
    name: bytes
    scope: Scope
    path: bytes  # the directory's absolute path in the volume when the snapshot was created; empty if unknown
    created_ns: int  # the time of day at its creation
    steady_ns: int  # the steady time at its creation
    period: str = ""  # the period of the schedule that created it, if any
    holds: tuple[str, ...] = ()  # names, each of which prevents deletion
    payers: tuple[int, ...] = ()  # the directories whose budgets pay for its space
    was_mounted: bool = False  # whether a session has ever had its root in it
    # The directory's ancestors when the snapshot was created, down to the greatest depth that a grant's path can have.
    above: tuple[int, ...] = ()
    creator: int = 0  # a hash of the identity that created it (`creator_of`)
    uid: int = 0  # the user who created it; 0 for root and for the service
    barriers: tuple[Barrier, ...] = ()  # since format 11

    @property
    def version(self) -> int:
        """The version of the last log entry whose changes the snapshot includes."""
        return self.number >> SLOT_BITS

    @property
    def slot(self) -> int:
        return slot_of(self.number)


class Head(NamedTuple):
    """A summary of the snapshots of one directory.

    `newest` has the number of the newest snapshot of each scope, or 0. `version` is the version at which a snapshot was last
    created or deleted. `hidden` counts the snapshots in `total` whose scope is not USER.

    The Head of ANYWHERE summarizes the whole volume, and has the newest snapshot of any scope in `newest[0]`. This Head is kept
    even without snapshots, to preserve `last_slot`. Its `untracked` is the version of the last change that requires a new
    backup although no snapshot saved an inode for it.
    """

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
    """Return the inode's flags that are compared with LEFT_OUT.

    NODUMP counts only on directories, because a file keeps the inherited flag when it is moved elsewhere, as when a training
    job moves its final model out of a scratch directory.
    """
    return inode.flags if inode.is_dir else inode.flags & ~NODUMP


def creator_of(identity: str) -> int:
    """Hash an identity into a number that takes the place of a directory in the key of a Head.

    That Head counts the snapshots of the identity and its tokens. The number never equals that of a live inode. It is 0 for an
    empty identity.
    """
    name = identity.partition("/")[0].encode()
    return 1 << 63 | int.from_bytes(hashlib.blake2b(name, digest_size=7).digest()) if name else 0


def creator_of_user(uid: int) -> int:
    """Like `creator_of`, but return the number of the Head that counts one user's snapshots. Returns 0 for root."""
    return 3 << 62 | uid if uid else 0


def slot_of(number: int) -> int:
    return number & (1 << SLOT_BITS) - 1


def first_number(version: int) -> int:
    """The lowest number of a snapshot that has the changes of this version."""
    return version << SLOT_BITS


# --- values -------------------------------------------------------------------------------------------------------------


def encode(snapshot: Snapshot) -> bytes:
    texts = {"name": snapshot.name.decode("latin-1"), "path": snapshot.path.decode("latin-1")}
    fields = snapshot._asdict() | texts
    if not snapshot.barriers:
        del fields["barriers"]  # as in format 10
    return codec.MARK + json.dumps(fields, separators=(",", ":")).encode()


@lru_cache(256)
def decode(value: bytes) -> Snapshot:
    try:
        snapshot = Snapshot(**json.loads(value.removeprefix(codec.MARK) if value.startswith(codec.MARK) else b""))
        barriers = tuple([Barrier(*barrier) for barrier in snapshot.barriers])
        numbers = (
            snapshot.number,
            snapshot.volume,
            snapshot.directory,
            snapshot.created_ns,
            snapshot.steady_ns,
            snapshot.creator,
            snapshot.uid,
            *snapshot.payers,
            *snapshot.above,
            *[number for barrier in barriers for number in barrier[:4]],
        )
        texts: tuple[object, ...] = (snapshot.name, snapshot.path, snapshot.period, *snapshot.holds)
        texts += tuple([barrier.access for barrier in barriers])
        if any(type(number) is not int for number in numbers) or any(type(text) is not str for text in texts):
            raise TypeError("a field has the wrong type")
        name, path = (str(text).encode("latin-1") for text in texts[:2])
        holds, payers, above = tuple(snapshot.holds), tuple(snapshot.payers), tuple(snapshot.above)
        return snapshot._replace(
            name=name, path=path, scope=Scope(snapshot.scope), holds=holds, payers=payers, above=above, barriers=barriers
        )
    except (ValueError, TypeError) as error:
        raise CorruptState(f"not the record of a snapshot: {error}") from error


@lru_cache(1024)
def decode_head(value: bytes) -> Head:
    if len(value) != _HEAD.size or value[0] != codec.VERSION:
        raise CorruptState("not the head of a directory's snapshots")
    fields = _HEAD.unpack(value)
    return Head(fields[1:4], *fields[4:])


def encode_head(summary: Head) -> bytes:
    return _HEAD.pack(codec.VERSION, *summary.newest, *summary[1:])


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
    snapshot = None if value is None else decode(value)
    return None if snapshot is None or is_deleted(txn, snapshot) else snapshot


def by_number(txn: ReadTxn, volume: int, number: int) -> Snapshot | None:
    """The snapshot with this number; None if there is none, or it was deleted."""
    snapshot = in_slot(txn, volume, slot_of(number))
    return snapshot if snapshot is not None and snapshot.number == number else None


def by_name(txn: ReadTxn, volume: int, directory: int, name: bytes) -> Snapshot | None:
    value = txn.get(keys.snapshot_name(volume, directory, name))
    return None if value is None else load_known(txn, volume, codec.decode_counter(value))


def load_known(txn: ReadTxn, volume: int, number: int) -> Snapshot:
    """Load a snapshot that the state refers to, even a deleted one. Raises CorruptState if it is missing."""
    value = txn.get(keys.snapshot(volume, slot_of(number)))
    if value is None or (snapshot := decode(value)).number != number:
        raise CorruptState(f"snapshot {number} is referenced but missing")
    return snapshot


def is_deleted(txn: ReadTxn, snapshot: Snapshot) -> bool:
    """Whether a snapshot is marked as deleted.

    A deleted snapshot keeps its record and its slot until removal.py has processed all old values that were saved for it.
    """
    return txn.get(keys.deleted_snapshot(snapshot.volume, snapshot.number)) is not None


def numbers(
    txn: ReadTxn, volume: int, directory: int = ANYWHERE, scope: int = 0, last: int = keys.U64_MAX - 1
) -> Iterator[int]:
    """Yield the numbers of a directory's snapshots in one scope, newest first, skipping numbers above `last`.

    With the directory ANYWHERE, this yields the snapshots of the whole volume, in all scopes.
    """
    ages = txn.scan(keys.snapshot_ages(volume, directory, scope), keys.snapshot_age(volume, directory, scope, last + 1))
    return (keys.U64_MAX - keys.number_at(key, len(key) - 8) for key, _ in ages)


def of_directory(txn: ReadTxn, volume: int, directory: int) -> list[Snapshot]:
    """All snapshots of a directory, the oldest first."""
    all_numbers = sorted([number for scope in Scope for number in numbers(txn, volume, directory, scope)])
    return [load_known(txn, volume, number) for number in all_numbers]


def space(txn: ReadTxn, volume: int, number: int) -> Usage:
    """Return the bytes and inodes that are saved under this snapshot. Older snapshots may share some of them."""
    value = txn.get(keys.snapshot_space(volume, number))
    return budgets.NOTHING if value is None else decode_space(value)


def saved_inodes(txn: ReadTxn, volume: int) -> int:
    """How many versions of inodes a volume's snapshots have saved, including deleted snapshots."""
    return sum([decode_space(value).inodes for _, value in txn.scan(keys.snapshot_space(volume, 0)[:-8])])


# --- writing ------------------------------------------------------------------------------------------------------------


def store(txn: WriteTxn, snapshot: Snapshot) -> None:
    txn.put(keys.snapshot(snapshot.volume, snapshot.slot), encode(snapshot))


def add(txn: WriteTxn, snapshot: Snapshot) -> None:
    is_hidden = snapshot.scope is not Scope.USER
    store(txn, snapshot)
    txn.put(keys.snapshot_name(snapshot.volume, snapshot.directory, snapshot.name), codec.encode_counter(snapshot.number))
    for directory, scope in indexes(snapshot):
        txn.put(keys.snapshot_age(snapshot.volume, directory, scope, snapshot.number), codec.MARK)
        before = head(txn, snapshot.volume, directory)
        # Mounts never read a hidden snapshot, so its slot can be reused at once.
        last_slot = before.last_slot if is_hidden else snapshot.slot
        after = Head(before.newest, before.total + 1, last_slot, snapshot.version, before.hidden + is_hidden, before.untracked)
        _store_head(txn, snapshot.volume, directory, scope, after)


def delete(txn: WriteTxn, snapshot: Snapshot, version: int) -> None:
    """Make the snapshot invisible. removal.py later processes the old values that were saved for it."""
    txn.delete(keys.snapshot_name(snapshot.volume, snapshot.directory, snapshot.name))
    txn.put(keys.deleted_snapshot(snapshot.volume, snapshot.number), codec.MARK)
    for directory, scope in indexes(snapshot):
        txn.delete(keys.snapshot_age(snapshot.volume, directory, scope, snapshot.number))
        before = head(txn, snapshot.volume, directory)
        after = before._replace(
            total=before.total - 1, version=version, hidden=before.hidden - (snapshot.scope is not Scope.USER)
        )
        _store_head(txn, snapshot.volume, directory, scope, after)


def note_untracked(txn: WriteTxn, volume: int, version: int) -> None:
    """Record a change at `version` for which no snapshot saved an inode. Otherwise the next backup would be skipped."""
    if (before := head(txn, volume, ANYWHERE)).total:
        txn.put(keys.snapshot_head(volume, ANYWHERE), encode_head(before._replace(untracked=version)))


def indexes(snapshot: Snapshot) -> tuple[tuple[int, int], ...]:
    """Return the (directory, scope) pairs under which a snapshot is listed by age and counted in a Head.

    There is one each for its directory, the whole volume, and the identity and the user that created it.
    """
    common = (snapshot.directory, snapshot.scope), (ANYWHERE, 0)
    return (*common, *[(creator, 0) for creator in (snapshot.creator, creator_of_user(snapshot.uid)) if creator])


def _store_head(txn: WriteTxn, volume: int, directory: int, scope: int, new_head: Head) -> None:
    newest = [*new_head.newest]
    newest[scope] = next(numbers(txn, volume, directory, scope), 0)
    if new_head.total or directory == ANYWHERE:
        txn.put(keys.snapshot_head(volume, directory), encode_head(new_head._replace(newest=tuple(newest))))
    else:
        txn.delete(keys.snapshot_head(volume, directory))


def charge(txn: WriteTxn, volume: int, number: int, delta: Usage, sign: int = 1) -> None:
    """Add to the space of a snapshot, and to the budgets that pay for it."""
    if delta == budgets.NOTHING:
        return
    key = keys.snapshot_space(volume, number)
    total = budgets.plus(space(txn, volume, number), delta, sign)
    if total == budgets.NOTHING:
        txn.delete(key)
    else:
        txn.put(key, encode_space(total))
    budgets.charge(txn, volume, [keys.tree(payer) for payer in load_known(txn, volume, number).payers], delta, sign)
