"""The dormant sessions: those that have expired, and whose clients may still come back with unsent changes.

The state keeps what those changes need (core/ops/session.py). This table decides when to give up on a client: after KEPT_S of
this leadership, or when all dormant sessions together weigh too much. Then the identity that weighs most loses one, so a tenant
cannot push out the sessions of others. Within an identity, the same holds for its mounted directories.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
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
        self._weight += kept.weight

    def remove(self, number: int) -> None:
        self.closing.discard(number)
        if (kept := self._kept.pop(number, None)) is not None:
            self._weight -= kept.weight

    def surplus(self, now_s: float) -> int:
        """The next session to close; 0 if all may stay."""
        oldest = next(iter(self._kept), 0)
        if oldest and self._kept[oldest].since_s < now_s - KEPT_S:
            return oldest
        if self._weight <= WEIGHT_MAX:
            return 0
        return next(iter(_heaviest(_heaviest(self._kept, lambda one: one.identity), lambda one: one.root)))


def _heaviest(kept: dict[int, _Kept], group: Callable[[_Kept], object]) -> dict[int, _Kept]:
    weights: Counter[object] = Counter()
    for one in kept.values():
        weights[group(one)] += one.weight
    [(most, _)] = weights.most_common(1)
    return {number: one for number, one in kept.items() if group(one) == most}
