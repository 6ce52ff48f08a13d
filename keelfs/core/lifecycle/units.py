"""Measures a *unit*: an entry that a rule with keep=N matches, with everything below it. The rule treats it as a whole."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.inode.inode_flags import JUNCTION, PRIVILEGED
from keelfs.core.lifecycle import walk
from keelfs.core.lifecycle.clock import Cutoffs
from keelfs.core.lifecycle.selection import FileSelection
from keelfs.core.lifecycle.uses import UseMap
from keelfs.core.lifecycle.walk import WalkedEntry
from keelfs.core.model import Inode
from keelfs.core.txn import ReadTxn

#: Limits on the size of a unit. The leader keeps all inode numbers of a unit in memory while removing it, and checks the trash
#: budgets of all (uid, gid) pairs in the unit in one step.
ENTRIES_MAX: Final = 250_000
OWNERS_MAX: Final = 1000


class Unit:
    """The statistics that `survey` collects for the entry `top` and everything below it."""

    def __init__(self, top: WalkedEntry) -> None:
        self.top: Final = top
        self.entries = self.size = 0
        #: The number of non-empty files in the unit's top two levels. Deeper files are not counted, because their number varies
        #: even among complete checkpoints.
        self.parts = 0
        self.ctime_ns, self.mtime_ns, self.read_ns = top.inode.ctime_ns, top.inode.mtime_ns, 0  # the latest in the unit
        self.largest = (0, 0, 0)  # the size, data version and mtime of its largest file
        self.owners: Final = set[tuple[int, int]]()
        self.is_protected = False  # something in it must not be removed
        self.digest = b""  # differs after any change or recorded read

    def reloaded(self, txn: ReadTxn) -> Unit:
        """Return a new, unmeasured Unit for the same entry, with its inode reloaded."""
        value = txn.get(keys.inode(ino := self.top.inode.ino))
        return Unit(self.top if value is None else self.top._replace(inode=codec.decode_inode(ino, value)))

    def survey(self, txn: ReadTxn, wall_ns: int, entries_max: int) -> Iterator[WalkedEntry]:
        """Measure the unit, and yield each entry, after which the caller may pause. Stops once it exceeds `entries_max`."""
        top, uses = self.top.inode, UseMap(txn, self.top.inode.volume)
        digest, parts = hashlib.sha256(), set[int]()
        levels: list[Iterator[WalkedEntry]] = [iter([self.top])]
        while levels and self.entries <= entries_max:
            if (entry := next(levels[-1], None)) is None:
                levels.pop()
                continue
            inode, read_ns = entry.inode, 0
            if inode.is_dir:
                self.is_protected |= txn.get(keys.policy(top.volume, inode.ino)) is not None
                if (subdirectory := walk.enter(txn, entry)) is not None:
                    levels.append(walk.entries(txn, subdirectory))
            if inode.is_reg:
                # Consider the access time too, because it arrives within a second, whereas the use map can lag by a minute.
                read_ns = max(uses.read_ns(inode.ino), inode.atime_ns if inode.atime_ns <= wall_ns else 0)
                self.size += inode.size
                self.largest = max(self.largest, (inode.size, inode.data_version, inode.mtime_ns))
                if inode.size and len(levels) <= 3:
                    parts.add(inode.ino)
            self.entries += 1
            self.ctime_ns, self.mtime_ns = max(self.ctime_ns, inode.ctime_ns), max(self.mtime_ns, inode.mtime_ns)
            self.read_ns = max(self.read_ns, read_ns)
            self.owners.add((inode.uid, inode.gid))
            self.is_protected |= bool(inode.flags & (PRIVILEGED | JUNCTION)) or not belongs_to(entry, top.uid)
            digest.update(b"%d %d %d %d %b/" % (inode.ino, inode.ctime_ns, inode.data_version, read_ns, entry.name))
            yield entry
        self.parts, self.digest = len(parts), digest.digest()[:16]

    @property
    def modified_ns(self) -> int:
        return max(self.ctime_ns, self.top.directory.moved_ns)

    def is_old(self, selection: FileSelection, cutoffs: Cutoffs, *, counts_reads: bool = True) -> bool:
        """Whether everything in the unit is as old as `selection` requires.

        The condition unmodified=0s is always met, even if a wrong clock has put a timestamp in the future.
        """
        used_ns = max(self.modified_ns, self.read_ns) if counts_reads else self.modified_ns
        ages = (selection.unmodified_ns or None, self.modified_ns), (selection.unused_ns, used_ns)
        return all(age_ns is None or stamp_ns < cutoffs.before(age_ns) for age_ns, stamp_ns in ages)


def belongs_to(entry: WalkedEntry, uid: int) -> bool:
    """Whether this user is root, or owns the entry or its directory.

    A user can make a policy remove any of the user's own units, simply by creating newer ones. Without this check, that would
    also remove other users' files deeper inside the unit.
    """
    return uid in (0, entry.inode.uid, entry.directory.inode.uid)


def holds_data(txn: ReadTxn, inode: Inode, files_min: int = 1) -> bool:
    """Whether an entry has any data, and at least `files_min` files."""
    if not inode.is_dir:
        return inode.is_reg and inode.size > 0
    value = txn.get(keys.tree(inode.ino))
    return value is not None and (account := codec.decode_account(value)).files >= max(files_min, 1) and account.bytes > 0


def names_in_link(txn: ReadTxn, ino: int) -> list[bytes]:
    """Return the components of a symlink's target. The servers cannot resolve it, because they do not know the mountpoint."""
    return [name for name in (txn.get(keys.symlink(ino)) or b"").split(b"/") if name not in (b"", b".")]
