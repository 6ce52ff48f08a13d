"""Decides which block a full cache gives up for a new one, if any. Pure logic; times are nanoseconds since the epoch.

- A block that is read for the first time replaces only one that has expired. So a scan does not evict the working set.
- A block that was read before replaces only one that has not been used since then. So a new working set gets in, and a data
  set that is larger than the cache does not evict the blocks that the same epoch still needs.
- If that other block was reused and has not expired, it takes two such earlier reads. With shuffled epochs, one is mere chance.
"""

from __future__ import annotations

import enum
from bisect import bisect_left
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

SECOND_NS: Final = 10**9
REUSED: Final = 2
#: A block expires this long after its last use, by its number of reads.
KEPT_NS: Final = (600 * SECOND_NS, 600 * SECOND_NS, 6 * 3600 * SECOND_NS)
_POOL_MAX: Final = 2048
#: The last three digits of a modification time, by the number of reads. All other digits mean one read.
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


class Past(NamedTuple):
    """The last two reads of a block that is not cached. 0: unknown."""

    last_ns: int = 0
    earlier_ns: int = 0

    def after_miss(self, now_ns: int, grain_ns: int) -> Past:
        return self if abs(now_ns - self.last_ns) < grain_ns else Past(now_ns, self.last_ns)


class Candidate(NamedTuple):
    """A file that may be evicted."""

    use: BlockUse
    path: str
    size: int


def grain_ns(limit_bytes: int) -> int:
    """The time within which reads of a block count as one. Recording one costs a write, and a large cache changes slowly."""
    return min(max(limit_bytes // (10 << 30), 1), 60) * SECOND_NS


def first_use(demand: OfferReason, past: Past, now_ns: int) -> BlockUse:
    """The initial record of use for a block that enters the cache."""
    if demand is OfferReason.WRITTEN:
        return BlockUse(now_ns - KEPT_NS[0], 0)
    return BlockUse(now_ns, REUSED if demand is OfferReason.WARMED else bool(past.last_ns) + (demand is OfferReason.READ))


def after_read(use: BlockUse, now_ns: int, grain_ns: int) -> BlockUse | None:
    """A block's record of use after a read; None if there is nothing new to record."""
    if use.reads and abs(now_ns - use.at_ns) < grain_ns:
        return None
    return BlockUse(now_ns, min(use.reads + 1, REUSED))


def victim(oldest: Iterable[Candidate], demand: OfferReason, past: Past, now_ns: int, grain_ns: int) -> Candidate | None:
    """The block to evict, or None if the new one stays out."""

    def gives_way(one: Candidate) -> bool:
        if demand in (OfferReason.WARMED, OfferReason.WRITTEN):
            return demand is OfferReason.WARMED
        has_expired = _expiry_ns(one) <= now_ns
        if not past.last_ns:
            return has_expired
        read_ns = past.last_ns if has_expired or one.use.reads < REUSED else past.earlier_ns
        return one.use.at_ns + grain_ns <= read_ns and past.last_ns <= now_ns - grain_ns

    return min(filter(gives_way, oldest), key=_expiry_ns, default=None)


def _expiry_ns(one: Candidate) -> int:
    return one.use.at_ns + KEPT_NS[one.use.reads]


class EvictionPool:
    """The least recently used of the files that were sampled. Those that were reused are listed apart."""

    def __init__(self) -> None:
        self._lists: tuple[list[Candidate], list[Candidate]] = ([], [])

    def offer(self, one: Candidate) -> None:
        known = self._lists[one.use.reads == REUSED]
        at = bisect_left(known, one)
        if known[at : at + 1] != [one]:
            known.insert(at, one)
            del known[_POOL_MAX:]

    def oldest(self, look_up: Callable[[str], Candidate | None]) -> list[Candidate]:
        """The first of each list. `look_up` returns a file's present state, or None if it is no longer a candidate."""
        for known in self._lists:
            while known and (found := look_up(known[0].path)) != known[0]:
                del known[0]
                if found is not None:
                    self.offer(found)
        return [known[0] for known in self._lists if known]
