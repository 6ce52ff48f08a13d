"""Detects log entries that reveal new damage in the state.

Replaying such an entry on an older copy of the state may give a different result, so backups need a new base after it.
"""

from __future__ import annotations

import errno
from collections.abc import Sequence
from typing import Final

from keelfs.core import volumes
from keelfs.core.entry import Entry, Repair, Result

_KNOWN_MAX: Final = 1000


class KnownDamage:
    """The failures seen since the last repair.

    A repeated failure is not new damage, because a copy made after its first occurrence fails in the same way. So a program
    that keeps retrying does not trigger a new backup base each time. Forgetting a failure only costs an extra base.
    """

    def __init__(self) -> None:
        self._failures: set[tuple[int, int, str]] = set()  # (volume, inode, description of the operation and the damage)

    def record_entry(self, entry: Entry, results: Sequence[Result], *, has_failed: bool) -> bool:
        """Record an applied entry's failures, and return whether it revealed new damage or contains a repair.

        `has_failed` means that the entry was rolled back and applied again. That does not happen in a quarantined volume, where
        only the results show a failure.
        """
        is_new = has_repeated = False
        for item, result in zip(entry.items, results, strict=True):
            if type(item.op) is Repair:
                self._failures.clear()
                is_new = True
            elif result.damaged and result.errno != errno.EROFS:
                failure = entry.volume, getattr(item.op, "ino", 0), result.detail
                if failure in self._failures:
                    has_repeated = True
                    continue
                is_new = True
                if result.errno and entry.volume != volumes.CLUSTER and len(self._failures) < _KNOWN_MAX:
                    self._failures.add(failure)
        return is_new or (has_failed and not has_repeated)
