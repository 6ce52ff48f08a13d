"""Decides how long a read waits for other members, and whether a late owner is to blame. Pure logic: no I/O.

A read waits one timeout for all members together, whatever they send. But an owner may be late because the store is slow, and
its word proves nothing. So this process trusts only its own fetches from the store:
 - While these take more than half a timeout, a read waits twice as long as the slowest, up to `deadline_s`. Otherwise all
   readers would turn to a store that is overloaded already.
 - A late owner is to blame only if the store then delivers the block clearly faster.
"""

from __future__ import annotations

import contextlib
import math
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from fuseclient.data.memory import BlockRef
    from fuseclient.group.placement import Member
    from fuseclient.group.settings import GroupSettings

_SUSPECTS_MAX: Final = 4096


class Patience:
    """`clock` returns monotonic seconds. `blame` is told of each owner that was slower than the store."""

    def __init__(self, settings: GroupSettings, clock: Callable[[], float], blame: Callable[[Member], None]) -> None:
        self.clock = clock
        self._settings = settings
        self._blame = blame
        self._suspects: dict[BlockRef, tuple[Member, float]] = {}  # owners that have not delivered, and the seconds lost
        self._fetching: dict[object, float] = {}  # when own fetches began, oldest first
        self._slowest_s = 0.0  # of the recent ones
        self._slowest_counts_until_s = -math.inf

    def due_s(self, since_s: float) -> float:
        """When a read that began at `since_s` stops waiting for members. A later call may give a later time."""
        now_s = self.clock()
        store_s = max(self._recent_s(now_s), now_s - next(iter(self._fetching.values()), now_s))
        return since_s + max(self._settings.silence_s, min(2 * store_s, self._settings.deadline_s))

    def suspect(self, ref: BlockRef, owner: Member, lost_s: float) -> None:
        """A read has waited for the owner in vain."""
        if len(self._suspects) >= _SUSPECTS_MAX:
            self._suspects.clear()
        self._suspects[ref] = (owner, lost_s)

    @contextlib.contextmanager
    def own_fetch(self, ref: BlockRef) -> Iterator[None]:
        """Times a fetch from the store. One that fails says nothing."""
        suspect, token = self._suspects.pop(ref, None), object()
        self._fetching[token] = self.clock()
        try:
            yield
        finally:
            began_s = self._fetching.pop(token)
        now_s = self.clock()
        if now_s - began_s >= self._recent_s(now_s):
            self._slowest_s, self._slowest_counts_until_s = now_s - began_s, now_s + self._settings.deadline_s
        if suspect is not None and now_s - began_s < suspect[1] * 2 / 3:
            self._blame(suspect[0])

    def _recent_s(self, now_s: float) -> float:
        return self._slowest_s if now_s < self._slowest_counts_until_s else 0.0
