"""The directories that change most, and those that grow fastest. Both are found from samples of the applied changes.

A directory's account holds the usage of everything below it. So the growth of a sampled directory, and of those above it, is
the difference between two readings of their accounts. The first reading follows the first sample.
"""

from __future__ import annotations

import contextlib
from collections import Counter, defaultdict, deque
from collections.abc import Iterator, Sequence
from itertools import islice, takewhile
from typing import Final, NamedTuple

from keelfs.base.paced import paced
from keelfs.core import codec, keys
from keelfs.core.codec import KeptAccount
from keelfs.core.entry import Item, Result
from keelfs.core.errors import CorruptState
from keelfs.core.inode.usage import UNIT
from keelfs.core.space import quotas
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.activity.sampler import Sampler

FOLLOWED_MAX: Final = 8192
FOLLOWED_PER_VOLUME_MAX: Final = 2048
_LEVELS_MAX: Final = 32  # above a sampled directory
_SAMPLES_MAX: Final = 4096  # in a slot; the sampler gives fewer


class Hot(NamedTuple):
    """`changes` is an estimate for the window. `mounts`: how many sessions were seen making them."""

    volume: int
    ino: int
    changes: int
    mounts: int


class Growth(NamedTuple):
    """How much more is below a directory than at the window's start. `bytes` and `inodes` may be negative."""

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


def account(txn: ReadTxn, ino: int) -> KeptAccount | None:
    """None if the directory is gone or damaged."""
    with contextlib.suppress(CorruptState):
        if (value := txn.get(keys.tree(ino))) is not None:
            return codec.decode_account(value)
    return None


def _reading(held: KeptAccount) -> tuple[int, int]:
    return held.bytes, held.files + held.dirs


class Directories:
    """For one leadership. The window has `slots` slots; `turn` begins the next one."""

    def __init__(self, txn: ReadTxn, slots: int) -> None:
        self._txn = txn
        self._slots = slots
        self.sampler: Final = Sampler()
        self._changes: deque[Counter[tuple[int, int, int]]] = deque([Counter()], slots)  # by volume, directory, session
        self._followed: dict[int, _Followed] = {}
        self._counts: Counter[int] = Counter()  # of `_followed`, by volume

    def observe(self, items: Sequence[Item], results: Sequence[Result]) -> None:
        """Sample an applied entry. Only results count: a request may name a directory of another volume."""
        for at, weight in self.sampler.pick(len(items)):
            result = results[at]
            inode = result.parent2 or result.parent or result.inode
            if inode is None or result.again or result.parts:
                continue
            ino = inode.ino if inode.is_dir else inode.parent
            if ino and (session := items[at].session) and len(changes := self._changes[-1]) < _SAMPLES_MAX:
                changes[inode.volume, ino, session] += weight
            if result.inode is not None and result.inode.is_dir and result.inode.nlink:
                ino = result.inode.ino  # a new directory is followed from the start
            if ino not in self._followed:
                self._follow(inode.volume, ino)

    def _follow(self, volume: int, ino: int) -> None:
        """Follow a directory and those above it. If there is too little room, the upper ones matter more."""
        remaining = min(FOLLOWED_MAX - len(self._followed), FOLLOWED_PER_VOLUME_MAX - self._counts[volume])
        if remaining <= 0:
            return
        with contextlib.suppress(CorruptState):  # it is gone already, or damaged; an observer must not fail
            new = takewhile(lambda one: one[0] not in self._followed, quotas.above(self._txn, ino))
            for number, held in list(islice(new, _LEVELS_MAX))[-remaining:]:
                self._followed[number] = _Followed(volume, deque([_reading(held)], self._slots))
                self._counts[volume] += 1

    async def turn(self) -> None:
        """Begin a slot, and stop following directories that have not changed for a whole window."""
        self._changes.append(Counter())
        above: set[int] = set()
        idle = []
        async for ino, (_, readings) in paced(list(self._followed.items())):
            if (held := account(self._txn, ino)) is not None:
                readings.append(_reading(held))
                above.add(held.parent)
            if held is None or readings.count(readings[-1]) == self._slots:
                idle.append(ino)
        for ino in idle:
            if ino not in above:  # `_follow` stops at the first followed directory
                self._counts[self._followed.pop(ino).volume] -= 1
        self._counts = +self._counts

    async def hot(self, volume: int) -> list[Hot]:
        """Most changes first. `volume` 0: in all volumes."""
        changes: Counter[tuple[int, int]] = Counter()
        sessions: defaultdict[int, set[int]] = defaultdict(set)
        async for (of, ino, session), count in paced([one for slot in self._changes for one in slot.items()]):
            if volume in (0, of):
                changes[of, ino] += count
                sessions[ino].add(session)
        return [Hot(of, ino, count, len(sessions[ino])) for (of, ino), count in changes.most_common()]

    async def growing(self, volume: int) -> list[Growth]:
        """The directories that explain the growth, fastest first. `volume` 0: in all volumes."""
        found = []
        async for ino, (of, readings) in paced(list(self._followed.items())):
            if volume in (0, of) and (held := account(self._txn, ino)) is not None:
                (size, inodes), (size_before, inodes_before) = _reading(held), readings[0]
                found.append(Growth(of, ino, held.parent, size - size_before, inodes - inodes_before))
        return sorted(explaining(found), key=lambda one: (one.bytes, one.inodes), reverse=True)


def explaining(directories: Sequence[Growth]) -> Iterator[Growth]:
    """The deepest directories that explain the growth. A directory is replaced by its subdirectories if one of them clearly
    leads. If several grow alike, such as run7/shard*, their parent is the answer. A volume's root says nothing, so it counts
    only for its own files."""
    known = {one.ino for one in directories}
    below: defaultdict[int, list[Growth]] = defaultdict(list)
    for one in directories:
        below[one.parent if one.parent in known else 0].append(one)
    pending = below.pop(0, [])
    while pending:
        one = pending.pop()
        children = below.pop(one.ino, [])
        weights = sorted([child.weight for child in children], reverse=True)
        own = max(one.weight - sum(weights), 0)
        first, second = (*weights, 0, 0)[:2]
        one_leads = 2 * first >= own + sum(weights) and 2 * first >= 3 * max(second, own)
        if one_leads or not one.parent or not one.weight:
            pending += children
        if one.weight and not one_leads and (one.parent or own > first):
            yield one
