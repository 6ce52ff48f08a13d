"""Limits the number of locks of a session."""

from __future__ import annotations

import errno
from collections.abc import Iterable
from typing import Final

from keelfs.core.errors import CorruptState, FsError
from keelfs.core.lock import lock_table
from keelfs.core.txn import ReadTxn

#: The limit per session, including waiting lock requests. Requests that are still being replicated are not counted.
LOCKED_MAX: Final = 65536
#: The lower limit per session that applies while its identity is at its limit.
RESTRICTED_MAX: Final = 256


def too_many_locks() -> FsError:
    return FsError(errno.ENOLCK, f"the session has {LOCKED_MAX} locks, or its identity is at its limit; release some")


class LockCounts:
    """Counts the sessions' locks. One object per leadership."""

    def __init__(self, txn: ReadTxn) -> None:
        self._txn = txn
        self._restricted: set[int] = set()

    def count(self, session: int) -> int:
        try:
            return lock_table.count(self._txn, session)
        except CorruptState:  # the next lock operation reports it
            return 0

    def is_full(self, session: int) -> bool:
        return self.count(session) >= (RESTRICTED_MAX if session in self._restricted else LOCKED_MAX)

    def restrict(self, sessions: Iterable[int], restricted: bool) -> None:
        """Apply or lift RESTRICTED_MAX for these sessions.

        The lower limit applies while a session's token has used up its share of the identity's limit.
        """
        if restricted:
            self._restricted.update(sessions)
        else:
            self._restricted.difference_update(sessions)

    def drop_session(self, session: int) -> None:
        self._restricted.discard(session)
