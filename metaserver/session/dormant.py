"""The dormant sessions: those that have expired, and whose clients may still come back with unsent changes.

The state keeps what those changes need (core/ops/session.py). This table decides when to give up on a client: after KEPT_S of
this leadership, or when all dormant sessions together weigh too much. Then the identity that weighs most loses one, so a tenant
cannot push out the sessions of others. Within an identity, the same holds for its mounted directories.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import Final, NamedTuple

from keelfs.core.model import CLOSING, SessionRecord

KEPT_S: Final = 14 * 86_400.0
#: A session weighs SESSION_WEIGHT, and one more for each result that it keeps. So there are at most 8,192.
SESSION_WEIGHT: Final = 64
WEIGHT_MAX: Final = 1 << 19


class _Kept(NamedTuple):
    identity: str
    root: int
    weight: int
    since_s: float


class DormantSessions:
    """For one leadership. Times are monotonic seconds, so a wrong time of day ends no session."""

    def __init__(self) -> None:
        self._kept: dict[int, _Kept] = {}  # by session, oldest first
        self._weight = 0
        self._identity_weights: Counter[str] = Counter()
        self._root_weights: defaultdict[str, Counter[int]] = defaultdict(Counter)  # by identity
        self._by_root: dict[tuple[str, int], dict[int, None]] = {}  # the sessions, oldest first
        self.closing: set[int] = set()  # those whose closing needs more steps

    def __len__(self) -> int:
        return len(self._kept)

    def __iter__(self) -> Iterator[int]:
        return iter(self._kept)

    def add(self, record: SessionRecord, now_s: float) -> None:
        self.remove(record.session)
        if record.dormant == CLOSING:
            self.closing.add(record.session)
            return
        kept = self._kept[record.session] = _Kept(record.identity, record.root, SESSION_WEIGHT + record.dormant - 1, now_s)
        self._by_root.setdefault(kept[:2], {})[record.session] = None
        self._weigh(kept, 1)

    def remove(self, number: int) -> None:
        self.closing.discard(number)
        if (kept := self._kept.pop(number, None)) is not None:
            self._weigh(kept, -1)
            del self._by_root[kept[:2]][number]
            if not self._by_root[kept[:2]]:
                del self._by_root[kept[:2]], self._root_weights[kept.identity][kept.root]
            if not self._root_weights[kept.identity]:
                del self._root_weights[kept.identity], self._identity_weights[kept.identity]

    def surplus(self, now_s: float) -> int:
        """The next session to close; 0 if all may stay."""
        oldest = next(iter(self._kept), 0)
        if oldest and self._kept[oldest].since_s < now_s - KEPT_S:
            return oldest
        if self._weight <= WEIGHT_MAX:
            return 0
        [(identity, _)] = self._identity_weights.most_common(1)
        [(root, _)] = self._root_weights[identity].most_common(1)
        return next(iter(self._by_root[identity, root]))

    def _weigh(self, kept: _Kept, sign: int) -> None:
        self._weight += sign * kept.weight
        self._identity_weights[kept.identity] += sign * kept.weight
        self._root_weights[kept.identity][kept.root] += sign * kept.weight
