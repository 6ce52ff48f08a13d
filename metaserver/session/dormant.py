"""The dormant sessions: those that have expired, and whose clients may still come back with unsent changes.

The state keeps what those changes need (core/ops/session.py). This table decides when to close such a session for good: after
KEPT_S of steady time, or when the total weight of all dormant sessions exceeds WEIGHT_MAX. In that case the heaviest
identity loses a session, so a tenant cannot evict the sessions of others. Within that identity, the heaviest mounted directory
loses its oldest session.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import Final, NamedTuple

from keelfs.core.model import CLOSING, SessionRecord

KEPT_S: Final = 14 * 86_400.0
#: A session weighs SESSION_WEIGHT, plus 1 for each stored result. So there are at most 8,192 dormant sessions.
SESSION_WEIGHT: Final = 64
WEIGHT_MAX: Final = 1 << 19


class _DormantSession(NamedTuple):
    identity: str
    root: int
    weight: int
    since_s: float


class DormantSessions:
    """The dormant sessions during one leadership. Times are monotonic seconds, so a wrong wall clock closes no session."""

    def __init__(self) -> None:
        self._sessions: dict[int, _DormantSession] = {}  # by session, oldest first
        self._weight = 0
        self._identity_weights: Counter[str] = Counter()
        self._root_weights: defaultdict[str, Counter[int]] = defaultdict(Counter)  # by identity
        self._by_root: dict[tuple[str, int], dict[int, None]] = {}  # the sessions, oldest first
        self.closing: set[int] = set()  # sessions that need more log entries to finish closing

    def __len__(self) -> int:
        return len(self._sessions)

    def __iter__(self) -> Iterator[int]:
        return iter(self._sessions)

    def add(self, record: SessionRecord, now_s: float) -> None:
        self.remove(record.session)
        if record.dormant == CLOSING:
            self.closing.add(record.session)
            return
        # `record.dormant` is 1 plus the number of the session's stored results.
        session = self._sessions[record.session] = _DormantSession(
            record.identity, record.root, SESSION_WEIGHT + record.dormant - 1, now_s
        )
        self._by_root.setdefault(session[:2], {})[record.session] = None
        self._add_weight(session, 1)

    def remove(self, number: int) -> None:
        self.closing.discard(number)
        if (session := self._sessions.pop(number, None)) is not None:
            self._add_weight(session, -1)
            del self._by_root[session[:2]][number]
            if not self._by_root[session[:2]]:
                del self._by_root[session[:2]], self._root_weights[session.identity][session.root]
            if not self._root_weights[session.identity]:
                del self._root_weights[session.identity], self._identity_weights[session.identity]

    def next_to_close(self, now_s: float) -> int:
        """Return the number of the next session to close, or 0 if all may stay."""
        oldest = next(iter(self._sessions), 0)
        if oldest and self._sessions[oldest].since_s < now_s - KEPT_S:
            return oldest
        if self._weight <= WEIGHT_MAX:
            return 0
        [(identity, _)] = self._identity_weights.most_common(1)
        [(root, _)] = self._root_weights[identity].most_common(1)
        return next(iter(self._by_root[identity, root]))

    def _add_weight(self, session: _DormantSession, sign: int) -> None:
        self._weight += sign * session.weight
        self._identity_weights[session.identity] += sign * session.weight
        self._root_weights[session.identity][session.root] += sign * session.weight
