"""Answers the changes that name a `.snapshots` directory or an inode below it.

The state machine does not know these inodes, so nothing is logged. Nor is a create of an entry of the trash, which would open
that entry even for a user from whom it is hidden.
"""

from __future__ import annotations

import errno

from keelfs.core import footprint
from keelfs.core.declaration import Does
from keelfs.core.entry import Clone, CopyRange, Create, Link, Op, Result, Run, SetLock, steps_of
from keelfs.core.errors import FsError
from keelfs.core.inode.inode_flags import TRASH, require_open
from keelfs.core.lock.locks import F_UNLCK, F_WRLCK
from keelfs.core.snapshots.namespace import INO_BITS, NAME, WithSnapshots, is_list, list_of
from keelfs.core.tree import directory
from keelfs.core.tree.loaded_trash import REMOVED


def refusal() -> FsError:
    return FsError(errno.EROFS, "snapshots are read-only")


def may_concern(op: Op) -> bool:
    """Whether the operation may name `.snapshots`, an inode below it, or an entry of the trash. Few changes pass this."""
    for step in steps_of(op):
        numbers = getattr(step, "ino", 0) | getattr(step, "parent", 0) | getattr(step, "ino2", 0) | getattr(step, "parent2", 0)
        if numbers >> INO_BITS or NAME in (getattr(step, "name", b""), getattr(step, "name2", b"")):
            return True
        if type(step) is Create and REMOVED.fullmatch(step.name):
            return True
    return False


def answer(txn: WithSnapshots, volume: int, op: Op) -> Result | None:
    """Return the result of a change that names a snapshot, or None if the state machine must decide.

    Raises FsError for a refusal, and CorruptState.
    """

    def is_read_only(ino: int) -> bool:
        return txn.is_read_only(ino) and any(inode.volume == volume for inode in footprint.find_all(txn, [ino]))

    if isinstance(op, Run):
        for step in filter(may_concern, op.steps):
            answer(txn, volume, step)
        return None
    for opened_in in footprint.find_all(txn, [op.parent] if isinstance(op, Create) else []):
        if opened_in.flags & TRASH and opened_in.volume == volume:
            require_open(opened_in)
    if any(is_read_only(getattr(op, field, 0)) for field in ("parent", "parent2", "ino2")):
        raise refusal()
    for parent, name in ((getattr(op, "parent" + side, 0), getattr(op, "name" + side, b"")) for side in ("", "2")):
        entry = directory.find(txn, parent, name) if name == NAME else None
        if entry is not None and entry.ino == list_of(parent) and is_read_only(entry.ino):
            raise refusal() if Does.REMOVE_NAME in op.declared.does else FsError(errno.EEXIST, "the directory has snapshots")
    if isinstance(op, SetLock) and op.type == F_UNLCK and not txn.may_be_live(op.ino):
        return Result()  # close(2) must not fail after the snapshot was deleted
    if not is_read_only(ino := getattr(op, "ino", 0)):
        return None
    if isinstance(op, Clone):
        if is_list(ino):
            raise FsError(errno.EINVAL, ".snapshots cannot be cloned; clone one of the snapshots in it")
        return None
    # A snapshot cannot be write-locked, so a read lock never conflicts and need not be recorded.
    if isinstance(op, SetLock) and op.type != F_WRLCK:
        return Result(inode=footprint.find(txn, ino))
    if isinstance(op, CopyRange):  # programs fall back to read(2) and write(2) after this error
        raise FsError(errno.EOPNOTSUPP, "the source is in a snapshot")
    raise FsError(errno.EXDEV, "the file is in a snapshot") if isinstance(op, Link) else refusal()
