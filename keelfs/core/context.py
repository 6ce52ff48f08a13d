"""The context in which an operation is applied, and the inode lookups that nearly every operation needs.

Rules
 - `volume` confines a session: an inode of another volume gives ENOENT. It does not give ESTALE, because machine.py uses that
   error for a session that is not open. Volume 0 stands for the service, which sees all volumes.
 - A removed inode gives ENOENT, even when it is used as a parent. So no names can be created in a removed directory that is
   still the working directory of a process.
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

#: The maximum age of the timestamp of a change that a client made under a lease.
LATE_NS: Final = 86_400 * 1_000_000_000
#: A journaled change that is older than this gets its arrival time as its ctime. A journal is sent within 10 s unless something
#: has failed.
CTIME_AGE_NS: Final = 15 * 1_000_000_000


class Context(NamedTuple):
    """The inputs of an operation besides its own fields and the state.

    - `version`: the new version of everything that the entry changes. It equals the entry's index until a promotion moves
      versions ahead (cluster/succession.py).
    - `now_ns`: the time for inode timestamps. It equals `wall_ns` unless the change comes from a journal and was made earlier.
    - `seq`, `is_late`: copied from the Item.
    - `accounting`: the accounts, including the changes that this entry has made so far.
    - `entry_ns`: the entry's steady time. Every expiry must be measured by it, because a wrong clock makes `now_ns` and
      `wall_ns` jump.
    - `wall_ns`: the entry's time of day.
    - `identity`: the identity that requested the change, if the change does not come from a session.
    - `overdrafts`: for an accepted change, collects the bytes that have exceeded a quota (overdraft.py).
    """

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
    overdrafts: list[int] | None = None

    def ctime_ns(self, at_ns: int = 0) -> int:
        """Return the ctime for a change that was made at `at_ns`, or at `now_ns` if `at_ns` is 0.

        A late or delayed change gets the time of its arrival instead. Otherwise an incremental backup on another mount, which
        looks for ctimes after its last run, could miss the change.
        """
        at_ns = at_ns or self.now_ns
        return self.wall_ns if self.is_late or self.wall_ns - at_ns > CTIME_AGE_NS else at_ns


def journal_time(at_ns: int, wall_ns: int) -> int:
    """Return the timestamp for a journaled change.

    This is `at_ns`, which the client's programs have already seen, or `wall_ns` if `at_ns` is 0, too old or in the future.
    """
    return at_ns if at_ns and 0 <= wall_ns - at_ns <= LATE_NS else wall_ns


def gone(ino: int) -> FsError:
    """Return the error for an inode that does not exist, or whose existence must be hidden from the caller."""
    return FsError(errno.ENOENT, f"inode {ino} is gone")


def load(txn: ReadTxn, ino: int) -> Inode:
    """Load an inode. Raises ENOENT if it does not exist."""
    value = txn.get(inode_key(ino))
    if value is None:
        raise gone(ino)
    return decode_inode(ino, value)


def load_in(txn: ReadTxn, volume: int, ino: int) -> Inode:
    """Load an inode. Raises ENOENT if it does not exist or belongs to another volume."""
    inode = load(txn, ino)
    if inode.volume != volume:
        raise gone(ino)
    return inode


def load_known(txn: ReadTxn, ino: int) -> Inode:
    """Load an inode that the state refers to. Raises CorruptState if it is missing."""
    value = txn.get(inode_key(ino))
    if value is None:
        raise CorruptState(f"inode {ino} is referenced but missing")
    return decode_inode(ino, value)


def load_for(txn: ReadTxn, ctx: Context, ino: int) -> Inode:
    """Load an inode for an operation. Raises ENOENT if it does not exist or is outside the session's volume."""
    value = txn.get(inode_key(ino)) if 0 <= ino < 1 << 64 else None
    if value is None:
        raise gone(ino)
    inode = decode_inode(ino, value)
    if ctx.volume and inode.volume != ctx.volume:
        raise gone(ino)
    return inode


def load_volume(txn: ReadTxn, number: int, *, loading: bool = False, destroyed: bool = False) -> Volume:
    """Load a volume. Raises ENOENT if it does not exist or belongs to another Raft group.

    A volume that is being loaded or destroyed also gives ENOENT, unless `loading` or `destroyed` allows it.
    """
    value = txn.get(volume_key(number)) if number < 1 << 32 else None
    volume = None if value is None else decode_volume(number, value)
    if volume is None or volume.away or (volume.loading and not loading) or (volume.destroyed and not destroyed):
        raise FsError(errno.ENOENT, f"volume {number} does not exist")
    return volume
