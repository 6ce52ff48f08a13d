"""The context in which an operation is applied, and the inode lookups that nearly every operation needs.

Rules
 - `volume` confines a session: inodes of other volumes do not exist for it (ENOENT, not ESTALE, which machine.py returns for a
   session that is not open). 0 is the service, which sees all volumes.
 - An inode that is gone is ENOENT, also as a parent: a removed directory that a process still has as its working directory
   takes no new names.
"""

from __future__ import annotations

import errno
from typing import Final, NamedTuple

from keelfs.core.codec import decode_inode, decode_volume
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.keys import inode as inode_key
from keelfs.core.keys import volume as volume_key
from keelfs.core.model import Inode, Volume
from keelfs.core.space.accounting import UsageAccounting
from keelfs.core.txn import ReadTxn

#: How old a change may be that a client made under a lease.
LATE_NS: Final = 86_400 * 1_000_000_000
#: How old its ctime may be. A journal waits for 10 s at most, unless something has failed.
CTIME_AGE_NS: Final = 15 * 1_000_000_000


class Context(NamedTuple):
    """What an operation is applied with. `version` becomes the version of everything the entry changes. It is the entry's
    index, until a promotion moves it ahead (cluster/succession.py). `seq` is the item's. `accounting` holds the accounts as
    changed by the entry so far. `now_ns` is for the times of inodes: the entry's time of day, `wall_ns`, unless a mount's
    journal sets it back. Both jump with a wrong clock. Whatever expires must count from `entry_ns`, the steady time.
    `identity`: who has asked the service for the change, if it is no session's. `is_late`: see Item."""

    version: int
    now_ns: int
    session: int
    volume: int
    seq: int
    accounting: UsageAccounting
    entry_ns: int
    wall_ns: int
    identity: str = ""
    is_late: bool = False

    def ctime_ns(self, at_ns: int = 0) -> int:
        """The ctime of a change that was made at `at_ns`; 0: at `now_ns`. Incremental backups look for ctimes after their last
        run, so a change that another mount may have missed gets the time of its arrival."""
        at_ns = at_ns or self.now_ns
        return self.wall_ns if self.is_late or self.wall_ns - at_ns > CTIME_AGE_NS else at_ns


def journal_time(at_ns: int, wall_ns: int) -> int:
    """The time of a change from a journal: what the client's programs have seen, unless it is too old or in the future."""
    return at_ns if at_ns and 0 <= wall_ns - at_ns <= LATE_NS else wall_ns


def gone(ino: int) -> FsError:
    """The error for an inode that does not exist, and for one that the caller may not know of."""
    return FsError(errno.ENOENT, f"inode {ino} is gone")


def load(txn: ReadTxn, ino: int) -> Inode:
    """The inode; ENOENT if it is gone."""
    value = txn.get(inode_key(ino))
    if value is None:
        raise gone(ino)
    return decode_inode(ino, value)


def load_in(txn: ReadTxn, volume: int, ino: int) -> Inode:
    """The inode; ENOENT if it is gone or belongs to another volume."""
    inode = load(txn, ino)
    if inode.volume != volume:
        raise gone(ino)
    return inode


def load_known(txn: ReadTxn, ino: int) -> Inode:
    """An inode that the state refers to. If it is missing, that is damage: CorruptState."""
    value = txn.get(inode_key(ino))
    if value is None:
        raise CorruptState(f"inode {ino} is referenced but missing")
    return decode_inode(ino, value)


def load_for(txn: ReadTxn, ctx: Context, ino: int) -> Inode:
    """The inode that an operation names. ENOENT if it is gone or belongs to another volume than the session."""
    value = txn.get(inode_key(ino)) if 0 <= ino < 1 << 64 else None
    if value is None:
        raise gone(ino)
    inode = decode_inode(ino, value)
    if ctx.volume and inode.volume != ctx.volume:
        raise gone(ino)
    return inode


def load_volume(txn: ReadTxn, number: int, *, loading: bool = False, destroyed: bool = False) -> Volume:
    """The volume. ENOENT if it does not exist, is away, or is in a state that the caller does not accept."""
    value = txn.get(volume_key(number)) if number < 1 << 32 else None
    volume = None if value is None else decode_volume(number, value)
    if volume is None or volume.away or (volume.loading and not loading) or (volume.destroyed and not destroyed):
        raise FsError(errno.ENOENT, f"volume {number} does not exist")
    return volume
