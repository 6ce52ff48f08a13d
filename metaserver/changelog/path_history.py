"""Path history: where directories were before they were moved or removed, and which clients closed sessions belonged to.

A record names inodes and sessions by number, and the current state is not enough to find the path at that time. So each block
of the changelog stores the few facts that its entries ended. All stored facts are kept in memory: at most FACTS_MAX, dropping
the oldest. A path at some moment is the current path with every move since then undone.

Moves of files are not stored, because there may be as many as operations.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from keelfs.base.bounded import BoundedMap
from keelfs.core import codec, keys
from keelfs.core import entry as ops
from keelfs.core.declaration import Does
from keelfs.core.entry import Item, Result
from keelfs.core.errors import CorruptState
from keelfs.core.model import SessionRecord
from keelfs.core.operations import types_that
from keelfs.protos import changelog_pb2

FACTS_MAX: Final = 200_000

_NOTED: Final = types_that(Does.MOVE_DIRECTORY | Does.CHANGE_SESSIONS) | {ops.Run}


class Moment(NamedTuple):
    """The place of a change in the log: its entry, its item there, and its step if the item is a run."""

    entry: int
    item: int = 0
    step: int = 0


NEVER: Final = Moment(0)


class FormerName(NamedTuple):
    """A directory was called `name` in `parent` until the change at `until`."""

    until: Moment
    parent: int
    name: bytes


class Who(NamedTuple):
    volume: int
    client: str
    identity: str


class PathHistory:
    """The stored facts. Use it on the event loop only."""

    def __init__(self) -> None:
        self._moves: dict[int, list[FormerName]] = {}
        self._order: deque[int] = deque()
        self._open: dict[int, Who] = {}
        self._closed: BoundedMap[int, Who] = BoundedMap(FACTS_MAX)

    def begin(self, sessions: Iterable[SessionRecord]) -> None:
        """Load the sessions that are open in the state."""
        self._open = {one.session: Who(one.volume, one.client, one.identity) for one in sessions}

    def load(self, kept: changelog_pb2.History) -> None:
        """Add the facts of a block. Call this in the order of blocks."""
        for one in kept.facts:
            self._add(one)

    def learn(self, index: int, items: Sequence[Item], results: Sequence[Result]) -> list[changelog_pb2.HistoryFact]:
        """Record and return the facts that an entry ended. Runs for every entry; a typical item costs one set lookup."""
        noted = _NOTED
        for item in items:
            if type(item.op) in noted:
                return self._learn_all(index, items, results)
        return []

    def _learn_all(self, index: int, items: Sequence[Item], results: Sequence[Result]) -> list[changelog_pb2.HistoryFact]:
        found: list[changelog_pb2.HistoryFact] = []
        for at, (item, result) in enumerate(zip(items, results, strict=True)):
            if type(item.op) in _NOTED and not result.errno and not result.again:
                found += self._learn(Moment(index, at), item.op, result)
        for one in found:
            self._add(one)
        return found

    def place(self, directory: int, when: Moment) -> FormerName | None:
        """Where the directory was just before the change at `when`; None: where it is now."""
        return next((move for move in self._moves.get(directory, ()) if move.until >= when), None)

    def moved(self, directory: int) -> Moment:
        """The directory's last known move, or NEVER."""
        moves = self._moves.get(directory)
        return moves[-1].until if moves else NEVER

    def who(self, session: int) -> Who | None:
        return self._open.get(session) or self._closed.get(session)

    def _learn(self, when: Moment, op: object, result: Result) -> list[changelog_pb2.HistoryFact]:
        match op:
            case ops.OpenSession():
                self._open[result.first] = Who(op.volume, op.client, op.identity)
            case ops.ReceiveVolume():
                for key, value in zip(op.keys, op.values, strict=False):
                    if key[:1] == keys.SESSION:
                        with contextlib.suppress(CorruptState):  # the target does not check a batch that it has already
                            one = codec.decode_session(keys.number_at(key), value, 0)
                            self._open[one.session] = Who(one.volume, one.client, one.identity)
            case ops.CloseSession():
                who = self._open.pop(op.session, None)
                if who is not None:
                    closed = changelog_pb2.HistoryFact(
                        index=when.entry, session=op.session, volume_id=who.volume, client=who.client, identity=who.identity
                    )
                    return [closed]
            case ops.Run():
                steps = enumerate(zip(op.steps, result.parts, strict=True))
                moving = [(at, step, part) for at, (step, part) in steps if type(step) in _NOTED and _has_directory(part)]
                return [fact for at, step, part in moving for fact in self._learn(when._replace(step=at), step, part)]
            case ops.RmDir() | ops.RemoveTree() | ops.Expire() if result.inode is not None and result.inode.is_dir:
                return [_left(when, result.inode.ino, op.parent, op.name)]
            case ops.Rename():
                sides = ((result.inode, op.parent, op.name), (result.other, op.parent2, op.name2))
                return [_left(when, one.ino, parent, name) for one, parent, name in sides if one is not None and one.is_dir]
        return []

    def _add(self, one: changelog_pb2.HistoryFact) -> None:
        if one.session:
            self._closed.put(one.session, Who(one.volume_id, one.client, one.identity))
            return
        until = Moment(one.index, one.item, one.step)
        self._moves.setdefault(one.directory, []).append(FormerName(until, one.parent, one.name))
        self._order.append(one.directory)
        if len(self._order) > FACTS_MAX:
            oldest = self._order.popleft()
            moves = self._moves[oldest]
            del moves[0]
            if not moves:
                del self._moves[oldest]


def _has_directory(result: Result) -> bool:
    return result.other is not None or (result.inode is not None and result.inode.is_dir)


def _left(when: Moment, directory: int, parent: int, name: bytes) -> changelog_pb2.HistoryFact:
    index, item, step = when
    return changelog_pb2.HistoryFact(index=index, item=item, step=step, directory=directory, parent=parent, name=name)
