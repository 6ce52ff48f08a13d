"""Notices changes and opens of the inodes that policies are about to remove, so that the last check needs no walk.

These inodes get no new leases. A proposal cannot be withdrawn, so from then on their opens wait for its outcome.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field

from keelfs.core import keys
from keelfs.core.entry import Entry, NoteReads


@dataclass(slots=True, eq=False)
class PendingRemoval:
    """One batch of a pass. Add an inode to `inodes` in the same step that reads it."""

    inodes: set[int] = field(default_factory=set)
    changed: set[int] = field(default_factory=set)  # includes recorded reads
    opened: set[int] = field(default_factory=set)
    is_proposed: bool = False
    waiting_opens: list[Callable[[], None]] = field(default_factory=list)


class PendingRemovals:
    """`active` has at most one removal for each running pass."""

    def __init__(self) -> None:
        self.active: list[PendingRemoval] = []

    def __contains__(self, ino: int) -> bool:
        return bool(self.active) and any(ino in removal.inodes for removal in self.active)

    @contextlib.contextmanager
    def begin(self) -> Iterator[PendingRemoval]:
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
        """Whether an open has to wait. Then `resume` is called later."""
        for removal in self.active:
            if removal.is_proposed and ino in removal.inodes:
                removal.waiting_opens.append(resume)
                return True
        return False
