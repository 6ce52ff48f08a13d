"""Decides how long a read waits for other members of the cache group, and whether a late member is to blame.
Pure logic: no I/O.

A read has one timeout for all members together, and nothing that they send extends it. But a block's *owner*, the member that
caches it, may be late only because the store is slow. An owner's claims about that cannot be verified, so this process judges
the store by its own fetches:
 - While these fetches take more than half a timeout, a read waits twice as long as the slowest fetch, up to `deadline_s`.
   Otherwise all readers would turn to a store that is overloaded already.
 - A late owner is to blame only if the store then delivers the block clearly faster.

For read-ahead, the time counts from when a program needs the block. A busy group queues such requests for seconds, and readers
that gave up on them would fetch the blocks a second time.
"""

from __future__ import annotations

import contextlib
import math
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Final

from keelfs.base.bounded import BoundedMap
from keelfs.client.blocks.memory import BlockRef
from keelfs.client.group.placement import CacheMember
from keelfs.client.group.settings import GroupSettings

_SUSPECTS_MAX: Final = 4096


class PeerTimeout:
    """Decides how long to wait for members.

    `clock` must be monotonic. `blame` is called with each owner that turns out to be slower than the store.
    """

    def __init__(self, settings: GroupSettings, clock: Callable[[], float], blame: Callable[[CacheMember], None]) -> None:
        self.clock = clock
        self._settings = settings
        self._blame = blame
        # For each block, the owner that failed to deliver it and the seconds spent waiting.
        self._suspects: BoundedMap[BlockRef, tuple[CacheMember, float]] = BoundedMap(_SUSPECTS_MAX)
        self._fetching: dict[object, float] = {}  # start times of running fetches from the store, oldest first
        # For each block that is being read ahead: the time at which a program began to wait for it, or None.
        self._ahead: dict[BlockRef, float | None] = {}
        self._ahead_counts: Counter[BlockRef] = Counter()  # the number of running fetches for each block in `_ahead`
        self._slowest_s = 0.0  # the duration of the slowest recent fetch from the store
        self._slowest_counts_until_s = -math.inf

    def due_s(self, since_s: float, ref: BlockRef | None = None) -> float:
        """Return the time at which a read that began at `since_s` stops waiting for members.

        A later call may return a later time. Without `ref`, read-ahead gets no more time than other reads.
        """
        now_s, timeout_s = self.clock(), self._settings.silence_s
        store_s = max(self._recent_s(now_s), now_s - next(iter(self._fetching.values()), now_s))
        wait_s = max(timeout_s, 2 * store_s)
        due_s = since_s + wait_s
        if ref is not None and ref in self._ahead:
            needed_s = self._ahead[ref]
            due_s = max(due_s, now_s + timeout_s / 8 if needed_s is None else needed_s + wait_s)
        return min(due_s, since_s + self._settings.deadline_s)

    @contextlib.contextmanager
    def read_ahead(self, ref: BlockRef) -> Iterator[None]:
        """Mark a fetch as read-ahead, which no program needs yet.

        Calls for one block may overlap, because a read stream with little memory fetches a block in several parts.
        """
        self._ahead.setdefault(ref, None)
        self._ahead_counts[ref] += 1
        try:
            yield
        finally:
            self._ahead_counts[ref] -= 1
            if not self._ahead_counts[ref]:
                del self._ahead[ref], self._ahead_counts[ref]

    def needed(self, ref: BlockRef) -> None:
        """Record when a program begins to wait for a block that is being read ahead."""
        if self._ahead.get(ref, 0.0) is None:
            self._ahead[ref] = self.clock()

    def suspect(self, ref: BlockRef, owner: CacheMember, lost_s: float) -> None:
        """Record that a read has waited `lost_s` seconds for the block's owner, without getting the block."""
        self._suspects.put(ref, (owner, lost_s))

    @contextlib.contextmanager
    def own_fetch(self, ref: BlockRef) -> Iterator[None]:
        """Measure the duration of a fetch from the store. Failed fetches are ignored."""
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
