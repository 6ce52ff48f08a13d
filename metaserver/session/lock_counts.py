"""Limits the number of locks of a session.

Counting a session's locks in the state is slow. So the leader counts lock requests in memory, and counts the locks themselves
only when LOCKED_MAX requests have come since the last count.
"""

from __future__ import annotations

import errno
from typing import TYPE_CHECKING, Final

from metaserver.core.errors import FsError
from metaserver.core.lock import lock_table

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from metaserver.core.txn import ReadTxn

#: Per session, waiting requests included. Up to half as many more are possible between two counts.
LOCKED_MAX: Final = 65536
#: What a session may still have while its identity is at its limit.
RESTRICTED_MAX: Final = 256
_AGAIN_S: Final = 1.0  # between two counts of a session that is at the limit


def too_many_locks() -> FsError:
    return FsError(errno.ENOLCK, f"the session has {LOCKED_MAX} locks, or its identity is at its limit; release some")


class LockCounts:
    """One object per leadership. `clock` is monotonic seconds."""

    def __init__(self, txn: ReadTxn, clock: Callable[[], float]) -> None:
        self._txn = txn
        self._clock = clock
        self._asked: dict[int, int] = {}  # session -> an upper bound of its locks
        self._full_until_s: dict[int, float] = {}
        self._restricted: set[int] = set()

    def take(self, session: int) -> bool:
        """Count one more lock request of the session; False when it has too many locks."""
        asked = self._asked.get(session, 0) + 1
        limit = RESTRICTED_MAX if session in self._restricted else LOCKED_MAX
        if asked > limit:
            if self._clock() < self._full_until_s.get(session, 0.0):
                return False
            asked = lock_table.count(self._txn, session, limit) + 1
            if asked > limit:
                self._full_until_s[session] = self._clock() + _AGAIN_S
                return False
            asked = min(asked, limit // 2)  # otherwise a session close to the limit would be counted at every request
        self._asked[session] = asked
        return True

    def estimate(self, session: int) -> int:
        """The session's locks at the last count, plus its requests since."""
        return self._asked.get(session, 0)

    def recount(self, session: int) -> int:
        if session in self._asked:
            self._asked[session] = lock_table.count(self._txn, session, LOCKED_MAX)
        return self.estimate(session)

    def restrict(self, sessions: Iterable[int], restricted: bool) -> None:
        """Note whether these sessions have their token's part of their identity's limit."""
        if restricted:
            self._restricted.update(filter(self._asked.__contains__, sessions))
        else:
            self._restricted.difference_update(sessions)

    def drop_session(self, session: int) -> None:
        self._restricted.discard(session)
        self._asked.pop(session, None)
        self._full_until_s.pop(session, None)
