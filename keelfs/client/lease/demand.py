"""Decides when a mount asks for the lease on an existing directory.

A mount asks during bulk work (bulk_work.py), and after a few removals in a row. A directory is *contended* if other mounts
change it. The mount then waits for a quiet time before it asks, so mounts that take turns in a directory do not pass a lease
back and forth.

After a recall, the mount makes a few changes without the lease, which lets a reader such as `ls` finish, and then asks again.
If it is refused, or the lease is recalled before it has paid off, the mount asks again when it has made twice as many changes.
So readers that never stop cause few recalls, and the mount is without its lease for at most about twice as long as they read.

A lease loads the directory's entries. Removals make use of these entries, so a series of removals justifies leasing a directory
of any size. A mount that has emptied and removed a directory is probably removing a tree. In the next few directories, it
therefore asks for the lease at the first removal.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from keelfs.base.bounded import Recent
from keelfs.client.lease import bulk_work
from keelfs.core.declaration import Does
from keelfs.core.operations import changes_that

REMOVALS: Final = changes_that(Does.REMOVE_NAME) - changes_that(Does.ADD_NAME)
CHANGES_MIN: Final = 4
CHANGES_MAX: Final = 1024
#: After this long without a change in a directory, the count of its changes starts again.
IN_A_ROW_S: Final = 1.0
QUIET_S: Final = 2.0
#: Loading this many entries costs about as much as one change at the service. A large directory needs more changes first.
ENTRIES_PER_CHANGE: Final = 32
#: After this many changes, a lease has saved more than its grant and its recall cost.
PAID_OFF_CHANGES: Final = 8
#: After the recall of a lease that has paid off, the mount asks again at this change. With CHANGES_MIN it might ask at once.
RECALLED_CHANGES: Final = CHANGES_MIN + 1
#: After the mount has removed a directory, it asks for a lease at the first removal in each of this many further directories.
#: One would not be enough, because `rm -r` may enter several directories before it removes the next.
TREE_DIRECTORIES: Final = 8
_ANY_SIZE: Final = CHANGES_MAX * ENTRIES_PER_CHANGE
_HISTORIES_MAX: Final = 20_000


@dataclass(slots=True)
class _History:
    needed: int
    changes: int = 0
    removals: int = 0  # the number of consecutive removals
    changed_s: float = -math.inf
    leased_changes: int = 0  # the changes under a lease since the last recall
    contended_until_s: float = -math.inf


class Demand:
    """Decides which directories are worth a lease. The arguments are those of BulkWork."""

    def __init__(self, clock: Callable[[], float], parent_of: Callable[[int], int] = lambda ino: 0) -> None:
        self.bulk: Final = bulk_work.BulkWork(clock, parent_of)
        self._clock = clock
        self._histories: Recent[int, _History] = Recent(_HISTORIES_MAX)
        self._removed_s: Recent[int, float] = Recent(_HISTORIES_MAX)  # by directory: when its last removal was answered
        self._tree_directories = 0  # counts down from TREE_DIRECTORIES
        self._tree_until_s = -math.inf

    def count(
        self, ino: int, *, saves_lease: bool, is_removal: bool, loses_subdirectory: bool = False, is_in_tree: bool = False
    ) -> int:
        """Count a change in a directory without a lease, and decide whether to request one.

        Return the largest number of entries that is worth loading, or 0 if no lease should be requested. `saves_lease` means
        that the change also involves a leased directory, which the mount would otherwise have to return. `is_in_tree` means
        that the change is a removal below a pruned directory (tree_removal.py).
        """
        history, now_s = self._history(ino), self._clock()
        if now_s < history.contended_until_s:
            return 0
        if now_s > history.changed_s + IN_A_ROW_S:
            history.changes, history.removals, history.needed = 0, 0, CHANGES_MIN
        history.changed_s = now_s
        history.changes += 1
        history.removals = history.removals + 1 if is_removal and self.is_removing(ino) else int(is_removal)
        may_ask_early = history.needed == CHANGES_MIN
        may_be_in_tree = is_removal and self._tree_directories > 0 and now_s < self._tree_until_s
        if not self.bulk.covers(ino):
            history.changes = min(history.changes, history.removals)
            # A job that removes its previous checkpoint, and then its marker, must not claim the directory of all checkpoints.
            may_ask_early &= history.removals > int(loses_subdirectory)
            may_be_in_tree &= history.removals == 1
        if is_in_tree and history.needed == CHANGES_MIN:
            entries_max = _ANY_SIZE
        elif may_ask_early and may_be_in_tree:
            self._tree_directories -= 1
            entries_max = _ANY_SIZE
        elif history.changes >= history.needed or (may_ask_early and (saves_lease or self.bulk.has_made(ino))):
            changes = history.needed if is_removal else max(history.needed, bulk_work.BULK_FILES)
            entries_max = _ANY_SIZE if history.removals > history.needed else changes * ENTRIES_PER_CHANGE
        elif may_ask_early and self.bulk.covers_only_process(ino):
            entries_max = CHANGES_MIN * ENTRIES_PER_CHANGE  # this may be its only change here
        else:
            return 0
        history.changes, history.needed = 0, min(2 * history.needed, CHANGES_MAX)
        return entries_max

    def note_removal(self, directory: int) -> None:
        """Record that a removal of one of the directory's entries has been answered."""
        self._removed_s.put(directory, self._clock())

    def is_removing(self, directory: int) -> bool:
        """Return whether a removal in the directory would follow the last one without a pause."""
        removed_s = self._removed_s.peek(directory)
        return removed_s is not None and self._clock() < removed_s + bulk_work.PAUSE_S

    def removed(self, ino: int) -> None:
        """Record that this mount has removed an inode, which may be part of removing a tree.

        This has an effect only if the inode is a directory from which the mount has been removing entries without a lease.
        """
        if (history := self._histories.get(ino)) is not None and history.removals:
            self._histories.drop(ino)
            self._tree_directories = TREE_DIRECTORIES
            self._tree_until_s = self._clock() + IN_A_ROW_S

    def is_contended(self, ino: int) -> bool:
        history = self._histories.peek(ino)
        return history is not None and self._clock() < history.contended_until_s

    def has_changed(self, ino: int) -> bool:
        """Whether this is a directory that the mount has changed lately."""
        return self._histories.peek(ino) is not None

    def changed_elsewhere(self, ino: int) -> None:
        """Mark a directory that another mount has changed as contended."""
        history = self._history(ino)
        history.changes = history.removals = 0
        history.contended_until_s = max(history.contended_until_s, self._clock() + QUIET_S)

    def note_leased_change(self, ino: int) -> None:
        """Count a change of names that the mount has made under the directory's lease."""
        if (history := self._histories.peek(ino)) is not None:
            history.leased_changes += 1

    def recalled(self, ino: int) -> None:
        """Decide after how many changes to ask again for a directory that was recalled for another mount.

        If that mount changes the directory, `changed_elsewhere` follows.
        """
        history = self._history(ino)
        has_paid_off = history.leased_changes >= PAID_OFF_CHANGES
        history.needed = RECALLED_CHANGES if has_paid_off else max(history.needed, RECALLED_CHANGES)
        history.changes = history.removals = history.leased_changes = 0
        history.changed_s = self._clock()  # or the time under the lease would count as a pause

    def _history(self, ino: int) -> _History:
        history = self._histories.get(ino)
        if history is None:
            history = _History(CHANGES_MIN)
            self._histories.put(ino, history)
        return history
