"""Tracks the renames that pass through a mount.

Renaming a directory also moves any mountpoints below it. The commands of plain users need to know that, because they must not
reach files that such a mount hides (commands/caller_mounts.py).
"""

from __future__ import annotations

import contextlib
import time
from array import array
from collections.abc import AsyncIterator, Awaitable
from typing import Final

from keelfs.client.session.events import Event

#: Directory entries, each as its directory's inode and its name.
EntryNames = set[tuple[int, bytes]]

#: Entries are hashed into a fixed table. A flood of renames can cause false positives, but cannot evict a record.
_SLOTS: Final = 1 << 18


class RenameTracker:
    """Knows which entries are being renamed, and when they last were."""

    def __init__(self) -> None:
        #: Fired before a rename. A subscriber may return an awaitable, for which the rename waits.
        self.begins: Final[Event[[EntryNames], Awaitable[object] | None]] = Event()
        self._running: list[EntryNames] = []
        self._ended_s = array("I")  # empty until it is needed

    @contextlib.asynccontextmanager
    async def renaming(self, entries: EntryNames) -> AsyncIterator[None]:
        self._running.append(entries)
        try:
            for obstacle in filter(None, self.begins.ask(entries)):
                await obstacle
            yield
        finally:
            self._running.remove(entries)

    def note_directory(self, entries: EntryNames) -> None:
        """Record that a rename has moved a directory."""
        self._ended_s = self._ended_s or array("I", [0]) * _SLOTS
        for entry in entries:
            self._ended_s[hash(entry) % _SLOTS] = int(time.monotonic()) + 1

    def may_have_moved(self, entries: EntryNames, since_s: float) -> bool:
        """Return whether any of the entries is being renamed, or may have been renamed since the monotonic time `since_s`."""
        if any(running & entries for running in self._running):
            return True
        return bool(self._ended_s) and any(self._ended_s[hash(entry) % _SLOTS] > max(since_s, 0) for entry in entries)
