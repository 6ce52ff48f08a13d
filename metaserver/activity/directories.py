"""The directories that change most, and those that grow fastest. Both are found from samples of the applied changes.

A directory's account holds the usage of everything below it. Once a directory appears in a sample, it and its ancestors are
*followed*: their accounts are read regularly, and the growth is the difference between two readings. Growth before the first
sample is not seen.
"""

from __future__ import annotations

import contextlib
from collections import Counter, defaultdict, deque
from collections.abc import Iterator, Sequence
from itertools import islice, takewhile
from typing import Final, NamedTuple

from keelfs.base.paced import paced
from keelfs.core import keys
from keelfs.core.codec import AccountRecord
from keelfs.core.entry import Item, Result
from keelfs.core.errors import CorruptState
from keelfs.core.inode.usage import UNIT
from keelfs.core.space import quotas
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.activity.sampler import Sampler

FOLLOWED_MAX: Final = 8192
FOLLOWED_PER_VOLUME_MAX: Final = 2048
_LEVELS_MAX: Final = 32  # how many levels are followed upwards from a sampled directory
_SAMPLES_MAX: Final = 4096  # per time slot of the window; the sampler stays below this


class Hot(NamedTuple):
    """A busy directory. `changes` is an estimate for the window, and `mounts` counts the sessions in the samples."""

    volume: int
    ino: int
    changes: int
    mounts: int


class Growth(NamedTuple):
    """The growth of a directory tree since the start of the window. `bytes` and `inodes` may be negative."""

    volume: int
    ino: int
    parent: int
    bytes: int
    inodes: int

    @property
    def weight(self) -> int:
        return max(self.bytes + UNIT * self.inodes, 0)


class _Followed(NamedTuple):
    volume: int
    readings: deque[tuple[int, int]]  # bytes and inodes, at the start of each slot


def account(txn: ReadTxn, ino: int) -> AccountRecord | None:
    """The directory's account; None if it is gone or damaged."""
    with contextlib.suppress(CorruptState):
        if (value := txn.get(keys.tree(ino))) is not None:
            return quotas.decode_contents(value)
    return None


def _reading(usage: AccountRecord) -> tuple[int, int]:
    return usage.bytes, usage.files + usage.dirs


class Directories:
    """Samples the changes of directories during one leadership.

    The window has `slots` time slots, and `advance_slot` begins the next one.
    """

    def __init__(self, txn: ReadTxn, slots: int) -> None:
        self._txn = txn
        self._slots = slots
        self.sampler: Final = Sampler()
        self._changes: deque[Counter[tuple[int, int, int]]] = deque([Counter()], slots)  # by volume, directory, session
        self._followed: dict[int, _Followed] = {}
        self._counts: Counter[int] = Counter()  # the number of followed directories in each volume

    def observe(self, items: Sequence[Item], results: Sequence[Result]) -> None:
        """Sample an applied entry. Inodes come from the results, because a request may name a directory of another volume."""
        for position, weight in self.sampler.pick(len(items)):
            result = results[position]
            inode = result.parent2 or result.parent or result.inode
            if inode is None or result.again or result.parts:
                continue
            ino = inode.ino if inode.is_dir else inode.parent
            session, changes = items[position].session, self._changes[-1]
            if ino and session and len(changes) < _SAMPLES_MAX:
                changes[inode.volume, ino, session] += weight
            if result.inode is not None and result.inode.is_dir and result.inode.nlink:
                ino = result.inode.ino  # a new directory is followed from the start
            if ino not in self._followed:
                self._follow(inode.volume, ino)

    def _follow(self, volume: int, ino: int) -> None:
        """Start following a directory and its ancestors. Near the limits, the upper directories take priority."""
        remaining = min(FOLLOWED_MAX - len(self._followed), FOLLOWED_PER_VOLUME_MAX - self._counts[volume])
        if remaining <= 0:
            return
        with contextlib.suppress(CorruptState):  # the directory is removed or damaged, which must not make sampling fail
            unfollowed = takewhile(lambda ancestor: ancestor[0] not in self._followed, quotas.above(self._txn, ino))
            for number, usage in list(islice(unfollowed, _LEVELS_MAX))[-remaining:]:
                self._followed[number] = _Followed(volume, deque([_reading(usage)], self._slots))
                self._counts[volume] += 1

    async def advance_slot(self) -> None:
        """Begin a slot, and stop following directories that have not changed for a whole window."""
        self._changes.append(Counter())
        parents: set[int] = set()
        idle = []
        async for ino, (_, readings) in paced(list(self._followed.items())):
            if (usage := account(self._txn, ino)) is not None:
                readings.append(_reading(usage))
                parents.add(usage.parent)
            if usage is None or readings.count(readings[-1]) == self._slots:
                idle.append(ino)
        for ino in idle:
            # Keep an idle directory while one of its children is followed. `_follow` stops at that child, so it would not add
            # the parent again.
            if ino not in parents:
                self._counts[self._followed.pop(ino).volume] -= 1
        self._counts = +self._counts

    async def hot(self, volume: int) -> list[Hot]:
        """Return the recently changed directories of `volume` (0 for all volumes), most changes first."""
        changes: Counter[tuple[int, int]] = Counter()
        sessions: defaultdict[int, set[int]] = defaultdict(set)
        async for (volume_id, ino, session), count in paced([sample for slot in self._changes for sample in slot.items()]):
            if volume in (0, volume_id):
                changes[volume_id, ino] += count
                sessions[ino].add(session)
        return [Hot(volume_id, ino, count, len(sessions[ino])) for (volume_id, ino), count in changes.most_common()]

    async def growing(self, volume: int) -> list[Growth]:
        """Return the directories that account for the growth of `volume` (0 for all volumes), fastest first."""
        growths = []
        async for ino, (volume_id, readings) in paced(list(self._followed.items())):
            if volume in (0, volume_id) and (usage := account(self._txn, ino)) is not None:
                (size, inodes), (size_before, inodes_before) = _reading(usage), readings[0]
                growths.append(Growth(volume_id, ino, usage.parent, size - size_before, inodes - inodes_before))
        return sorted(growth_sources(growths), key=lambda growth: (growth.bytes, growth.inodes), reverse=True)


def growth_sources(directories: Sequence[Growth]) -> Iterator[Growth]:
    """Yield the deepest directories that account for the growth.

    A directory is replaced by its subdirectories if one of them clearly dominates. If several grow at similar rates, such as
    run7/shard*, their parent is reported. A volume's root would be uninformative, so it is reported only for its own files.
    """
    inodes = {directory.ino for directory in directories}
    by_parent: defaultdict[int, list[Growth]] = defaultdict(list)
    for directory in directories:
        by_parent[directory.parent if directory.parent in inodes else 0].append(directory)
    pending = by_parent.pop(0, [])
    while pending:
        directory = pending.pop()
        children = by_parent.pop(directory.ino, [])
        weights = sorted([child.weight for child in children], reverse=True)
        own_weight = max(directory.weight - sum(weights), 0)
        first, second = (*weights, 0, 0)[:2]
        child_dominates = 2 * first >= own_weight + sum(weights) and 2 * first >= 3 * max(second, own_weight)
        if child_dominates or not directory.parent or not directory.weight:
            pending += children
        if directory.weight and not child_dominates and (directory.parent or own_weight > first):
            yield directory
