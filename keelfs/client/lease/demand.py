"""Decides when a mount asks for the lease on an existing directory.

This affects only speed. A mount asks after a few changes of names in a row. A directory is *contended* if other mounts
change it. The mount then waits for a quiet time before it asks, so mounts that take turns in a directory do not pass a lease
back and forth.

After a recall, the mount makes a few changes without the lease, which lets a reader such as `ls` finish, and then asks again.
If it is refused, or the lease is recalled before it has paid off, the mount asks again when it has made twice as many changes.
So readers that never stop cause few recalls, and the mount is without its lease for at most about twice as long as they read.

A lease loads the directory's entries. Removals make use of these entries, so a series of removals justifies leasing a directory
of any size.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from keelfs.base.bounded import Recent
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
    """Decides which directories are worth a lease. `clock` returns monotonic seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._histories: Recent[int, _History] = Recent(_HISTORIES_MAX)

    def count(self, ino: int, *, is_expected: bool, is_removal: bool) -> int:
        """Count a change in a directory without a lease, and decide whether to request one.

        Return the largest number of entries that is worth loading, or 0 if no lease should be requested. `is_expected` means
        that the change continues work in other directories, so that the mount need not wait for further changes in this one.
        """
        history, now_s = self._history(ino), self._clock()
        if now_s < history.contended_until_s:
            return 0
        if now_s > history.changed_s + IN_A_ROW_S:
            history.changes, history.removals, history.needed = 0, 0, CHANGES_MIN
        history.changed_s = now_s
        history.changes += 1
        history.removals = history.removals + 1 if is_removal else 0
        asks_early = is_expected and history.needed == CHANGES_MIN
        if history.changes < history.needed and not asks_early:
            return 0
        uses_entries = history.removals > history.needed or (is_removal and asks_early)
        entries_max = _ANY_SIZE if uses_entries else history.needed * ENTRIES_PER_CHANGE
        history.changes, history.needed = 0, min(2 * history.needed, CHANGES_MAX)
        return entries_max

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
