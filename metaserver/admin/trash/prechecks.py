"""Checks the moves of a restore together against quotas and the greatest depth, so that none of them is refused later."""

from __future__ import annotations

import errno
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Final, NoReturn

from keelfs.base.paced import paced
from keelfs.core import keys
from keelfs.core.errors import FsError
from keelfs.core.footprint import find
from keelfs.core.inode.inode_flags import TRASHED
from keelfs.core.inode.usage import Cost, cost_of
from keelfs.core.model import DEPTH_MAX, Inode
from keelfs.core.space.accounting import UsageAccounting
from keelfs.core.space.links import Shift
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.admin.trash.planning import Move, RestoreRefused

#: Only this many moves are examined for files that a quota counts already. The others count in full.
_SHIFTS_MAX: Final = 100


class _Unwritable:
    """The state for an accounting that only checks."""

    def __init__(self, txn: ReadTxn) -> None:
        self.get, self.scan = txn.get, txn.scan

    def put(self, key: bytes, value: bytes = b"", /) -> NoReturn:
        raise AssertionError("a check writes nothing")

    delete = put


async def require_room(txn: ReadTxn, volume: int, moves: Sequence[Move], now_ns: int) -> None:
    """Raise RestoreRefused unless all moves fit."""
    sums = _Sums(UsageAccounting(_Unwritable(txn), now_ns))
    move = moves[0]
    try:
        async for move in paced(moves):
            if (inode := find(txn, move.ino)) is not None:
                sums.add(move, inode)
        move = moves[0]
        async for _ in paced(sums.checks(volume)):
            pass
    except FsError as error:
        raise RestoreRefused(move.place, error.errno, error.detail) from error


class _Sums:
    """What a restore adds to each account."""

    def __init__(self, accounting: UsageAccounting) -> None:
        self._accounting = accounting
        self._live: dict[int, Cost] = defaultdict(Cost)  # by the live directory below which it arrives
        self._shifts: list[tuple[Shift, Cost]] = []
        self._restored: dict[int, Cost] = defaultdict(Cost)  # by the removed directory that has a quota
        self._owners: dict[tuple[bytes, int], Cost] = defaultdict(Cost)
        # For each directory that gets files: the live directory at or above it, its future depth, and the removed directories
        # with quotas in between.
        self._ways: dict[int, tuple[int, int, tuple[int, ...]]] = {}

    def add(self, move: Move, inode: Inode) -> None:
        accounting = self._accounting
        if move.target.after is None and move.target.ino not in self._ways:
            self._ways[move.target.ino] = move.target.ino, len(accounting.above(move.target.ino)), ()
        live, depth, limited = self._way(move.target.ino)
        cost = accounting.cost_with_contents(inode)
        is_open = accounting.removals.unnamed.find(inode.ino) is not None
        may_be_counted = is_open or (bool(cost.files) if inode.is_dir else inode.nlink > 1)
        if may_be_counted and len(self._shifts) < _SHIFTS_MAX:
            self._shifts.append((Shift(live, inode, 1), cost))
        else:
            self._live[live] = self._live[live].plus(cost)
        for number in limited:
            self._restored[number] = self._restored[number].plus(cost)
        for owner in ((keys.USER, inode.uid), (keys.GROUP, inode.gid)) if inode.flags & TRASHED and not is_open else ():
            self._owners[owner] = self._owners[owner].plus(cost_of(inode))
        if inode.is_dir:
            accounting.require_height(inode.ino, DEPTH_MAX - depth)
            self._extend(move.target.ino, inode.ino)

    def _way(self, ino: int) -> tuple[int, int, tuple[int, ...]]:
        """Return the way of a directory, which may be inside a tree that an earlier move brings back."""
        below: list[int] = []
        for ancestor in self._accounting.above(ino) if ino not in self._ways else ():
            if ancestor in self._ways:
                for child in reversed(below):
                    self._extend(ancestor, ancestor := child)
                break
            below.append(ancestor)
        if ino not in self._ways:
            raise FsError(errno.EAGAIN, "its directory has just left the trash; try again")
        return self._ways[ino]

    def _extend(self, parent: int, child: int) -> None:
        live, depth, limited = self._ways[parent]
        has_quota = self._accounting.accounts.tree(child).limits is not None
        self._ways[child] = live, depth + 1, (*limited, child) if has_quota else limited

    def checks(self, volume: int) -> Iterator[None]:
        """Make the checks, and yield after each. Raises FsError."""
        self._accounting.require_restore(self._live, self._shifts)
        for number, cost in self._restored.items():
            self._accounting.require_directories([(number, cost)])
            yield
        for (prefix, number), cost in self._owners.items():
            self._accounting.require_owner(volume, prefix, number, cost)
            yield
