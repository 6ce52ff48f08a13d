"""Decides which block, if any, a full cache evicts for a new one. Pure logic; times are nanoseconds since the epoch.

- If the new block is being read for the first time, the victim must have expired (KEPT_NS). So a scan does not evict the
  working set.
- If the new block was read before, the victim must have been unused since that earlier read. So a new working set can enter the
  cache, but a data set that is larger than the cache does not evict blocks that the current training epoch still needs.
- If the victim was reused and has not expired, the new block must have had two earlier reads since the victim's last use. With
  shuffled training epochs, a single such read can be a coincidence.
"""

from __future__ import annotations

import enum
from bisect import bisect_left
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

SECOND_NS: Final = 10**9
REUSED: Final = 2
#: How long after its last use a block expires, indexed by its number of reads.
KEPT_NS: Final = (600 * SECOND_NS, 600 * SECOND_NS, 6 * 3600 * SECOND_NS)
_POOL_MAX: Final = 2048
#: The last three digits of a file's mtime encode how often it was read: `_MARKS[n]` stands for n reads. Any other digits mean
#: one read.
_MARKS: Final = (1, 0, 2)
_READS: Final = {mark: reads for reads, mark in enumerate(_MARKS)}


class OfferReason(enum.Enum):
    """Why a block is offered to the cache."""

    WRITTEN = enum.auto()  # it may never be read, so it takes only free space
    PREFETCHED = enum.auto()
    READ = enum.auto()
    WARMED = enum.auto()  # a user has asked for it


class BlockUse(NamedTuple):
    """When a block was last used, and how often it was read: 0, 1 or REUSED."""

    at_ns: int
    reads: int

    @classmethod
    def of(cls, mtime_ns: int) -> BlockUse:
        mark = mtime_ns % 1000
        return cls(mtime_ns - mark, _READS.get(mark, 1))

    @property
    def mtime_ns(self) -> int:
        return self.at_ns - self.at_ns % 1000 + _MARKS[self.reads]


class PastReads(NamedTuple):
    """The times of the last two reads of a block that is not cached, or 0 if unknown."""

    last_ns: int = 0
    earlier_ns: int = 0

    def after_miss(self, now_ns: int, grain_ns: int) -> PastReads:
        return self if abs(now_ns - self.last_ns) < grain_ns else PastReads(now_ns, self.last_ns)


class Candidate(NamedTuple):
    """A file that may be evicted."""

    use: BlockUse
    path: str
    size: int


def grain_ns(limit_bytes: int) -> int:
    """Return the interval within which reads of a block count as one.

    Recording a read costs a write. A large cache changes slowly, so it can use a longer interval.
    """
    return min(max(limit_bytes // (10 << 30), 1), 60) * SECOND_NS


def first_use(reason: OfferReason, past: PastReads, now_ns: int) -> BlockUse:
    """The initial record of use for a block that enters the cache."""
    if reason is OfferReason.WRITTEN:
        return BlockUse(now_ns - KEPT_NS[0], 0)
    if reason is OfferReason.WARMED:
        return BlockUse(now_ns, REUSED)
    return BlockUse(now_ns, bool(past.last_ns) + (reason is OfferReason.READ))


def after_read(use: BlockUse, now_ns: int, grain_ns: int) -> BlockUse | None:
    """A block's record of use after a read; None if there is nothing new to record."""
    if use.reads and abs(now_ns - use.at_ns) < grain_ns:
        return None
    return BlockUse(now_ns, min(use.reads + 1, REUSED))


def victim(oldest: Iterable[Candidate], reason: OfferReason, past: PastReads, now_ns: int, grain_ns: int) -> Candidate | None:
    """Choose the block to evict. Return None if the new block should not be admitted."""

    def is_evictable(candidate: Candidate) -> bool:
        if reason in (OfferReason.WARMED, OfferReason.WRITTEN):
            return reason is OfferReason.WARMED
        has_expired = _expiry_ns(candidate) <= now_ns
        if not past.last_ns:
            return has_expired
        read_ns = past.last_ns if has_expired or candidate.use.reads < REUSED else past.earlier_ns
        return candidate.use.at_ns + grain_ns <= read_ns and past.last_ns <= now_ns - grain_ns

    return min(filter(is_evictable, oldest), key=_expiry_ns, default=None)


def _expiry_ns(candidate: Candidate) -> int:
    return candidate.use.at_ns + KEPT_NS[candidate.use.reads]


class EvictionPool:
    """The least recently used of the sampled files. Reused files have a separate list."""

    def __init__(self) -> None:
        self._lists: tuple[list[Candidate], list[Candidate]] = ([], [])

    def offer(self, candidate: Candidate) -> None:
        candidates = self._lists[candidate.use.reads == REUSED]
        index = bisect_left(candidates, candidate)
        if candidates[index : index + 1] != [candidate]:
            candidates.insert(index, candidate)
            del candidates[_POOL_MAX:]

    def oldest(self, look_up: Callable[[str], Candidate | None]) -> list[Candidate]:
        """Return the oldest file of each list.

        `look_up` returns a file's current state, or None if the file is no longer a candidate.
        """
        for candidates in self._lists:
            while candidates and (current := look_up(candidates[0].path)) != candidates[0]:
                del candidates[0]
                if current is not None:
                    self.offer(current)
        return [candidates[0] for candidates in self._lists if candidates]
