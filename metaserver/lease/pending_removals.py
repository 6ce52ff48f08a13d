"""Tracks changes and opens of the inodes that a policy is about to remove.

The final check before the removal then need not read these inodes again. They get no new leases. A proposed removal cannot be
withdrawn, so opens that arrive after the proposal wait for its outcome.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field

from keelfs.core import keys
from keelfs.core.entry import Entry, NoteReads


@dataclass(slots=True, eq=False)
class PendingRemoval:
    """One batch of removals in a policy's pass.

    Add an inode to `inodes` in the same step of the event loop that reads it, or a change in between would be missed.
    """

    inodes: set[int] = field(default_factory=set)
    changed: set[int] = field(default_factory=set)  # a read that is recorded in the use map also counts as a change
    opened: set[int] = field(default_factory=set)
    is_proposed: bool = False
    waiting_opens: list[Callable[[], None]] = field(default_factory=list)


class PendingRemovals:
    """The removals that are being prepared or logged. `active` has at most one for each running pass."""

    def __init__(self) -> None:
        self.active: list[PendingRemoval] = []

    def __contains__(self, ino: int) -> bool:
        return bool(self.active) and any(ino in removal.inodes for removal in self.active)

    @contextlib.contextmanager
    def begin(self) -> Iterator[PendingRemoval]:
        """Track a new batch within this context, and resume its deferred opens on exit."""
        self.active.append(removal := PendingRemoval())
        try:
            yield removal
        finally:
            self.active.remove(removal)
            for resume in removal.waiting_opens:
                resume()

    def written(self, entry: Entry, writes: Sequence[bytes]) -> None:
        """Note the inodes that an applied entry has changed. The removal of a name changes its directory."""
        if not self.active:
            return
        inodes = {keys.number_at(key) for key in writes[::2] if key.startswith(keys.INODE)}
        inodes.update(*[item.op.used for item in entry.items if isinstance(item.op, NoteReads)])
        for removal in self.active:
            removal.changed |= removal.inodes & inodes

    def note_open(self, ino: int) -> None:
        for removal in self.active:
            if ino in removal.inodes:
                removal.opened.add(ino)

    def defers_open(self, ino: int, resume: Callable[[], None]) -> bool:
        """Defer an open if its file's removal has been proposed. If so, return True and call `resume` after the outcome."""
        for removal in self.active:
            if removal.is_proposed and ino in removal.inodes:
                removal.waiting_opens.append(resume)
                return True
        return False
