"""Tells which entries show new damage. Applied to an older copy of the state, such an entry may give another result."""

from __future__ import annotations

import errno
from collections.abc import Sequence
from typing import Final

from keelfs.core import volumes
from keelfs.core.entry import Entry, Repair, Result

_KNOWN_MAX: Final = 1000


class KnownDamage:
    """The failures since the last repair. One that repeats is not new: a copy that was made after the first fails alike. So a
    program that keeps trying does not cause a base of the backups each time. To forget a failure only costs a base."""

    def __init__(self) -> None:
        self._known: set[tuple[int, int, str]] = set()  # volume, inode, and the text that names the operation and the damage

    def learn(self, entry: Entry, results: Sequence[Result], *, has_failed: bool) -> bool:
        """Follow an applied entry, and return whether it has met new damage or has a repair. `has_failed`: it was rolled back
        and applied again. That is not needed in a volume that is in quarantine, where only the results show a failure."""
        is_new = has_repeated = False
        for item, result in zip(entry.items, results, strict=True):
            if type(item.op) is Repair:
                self._known.clear()
                is_new = True
            elif result.damaged and result.errno != errno.EROFS:
                failure = entry.volume, getattr(item.op, "ino", 0), result.detail
                if failure in self._known:
                    has_repeated = True
                    continue
                is_new = True
                if result.errno and entry.volume != volumes.CLUSTER and len(self._known) < _KNOWN_MAX:
                    self._known.add(failure)
        return is_new or (has_failed and not has_repeated)
