"""Path history: where directories were before they were moved or removed, and which client each closed session belonged to.

A changelog record refers to inodes and sessions by number, and the current state does not show what their paths and clients
were at that time. So each block of the changelog stores a *fact* for each directory name and each session that its entries have
removed. The newest FACTS_MAX facts are kept in memory. The path at an earlier moment is the current path with all later moves
undone.

Moves of files are not stored, because there may be as many of them as operations.

The former permissions of directories are facts too, so that a user sees no change that was out of their reach when it was made.
They have a bound of their own, because a recursive chmod must not cost every reader its paths.
"""

from __future__ import annotations

import contextlib
from bisect import bisect_left
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from keelfs.base.bounded import BoundedMap
from keelfs.core import codec, keys
from keelfs.core import entry as ops
from keelfs.core.cluster import formats
from keelfs.core.declaration import Does
from keelfs.core.entry import Item, Result
from keelfs.core.errors import CorruptState
from keelfs.core.model import SessionRecord
from keelfs.core.operations import types_that
from keelfs.core.result import Permissions
from keelfs.protos import changelog_pb2

FACTS_MAX: Final = 200_000
#: Former permissions count as one more fact for each this many bytes of their ACL.
_ACL_BYTES_PER_FACT: Final = 256
#: Beyond this many bytes of ACLs in one entry, former permissions admit only the owner, so that they fit into a block.
_ENTRY_ACL_BYTES_MAX: Final = 16 << 20

_MOVING_OPS: Final = types_that(Does.MOVE_DIRECTORY) | {ops.Run, ops.Sweep}
_TRACKED_OPS: Final = (
    _MOVING_OPS | types_that(Does.CHANGE_SESSIONS) | types_that(Does.REGRANT) | {ops.MirrorRecord, ops.RaiseFormat}
)


class Moment(NamedTuple):
    """The place of a change in the log: its entry, its item there, and its step if the item is a run.

    At a mirror, `item` counts the items of all the source's entries that the mirror's entry has applied.
    """

    entry: int
    item: int = 0
    step: int = 0


NEVER: Final = Moment(0)


class FormerName(NamedTuple):
    """A directory was called `name` in `parent` until the change at `until`."""

    until: Moment
    parent: int
    name: bytes


class SessionInfo(NamedTuple):
    volume: int
    client: str
    identity: str


class PathHistory:
    """The former names and permissions of directories, and the clients of sessions. Use it on the event loop only."""

    def __init__(self) -> None:
        self._moves: dict[int, list[FormerName]] = {}
        self._order: deque[int] = deque()
        self._open: dict[int, SessionInfo] = {}
        self._closed: BoundedMap[int, SessionInfo] = BoundedMap(FACTS_MAX)
        self.forgotten = 0  # paths may be wrong for the entries up to this index, because their facts were dropped
        self._permissions: dict[int, list[tuple[Moment, Permissions]]] = {}  # each with the change that has ended them
        self._permissions_order: deque[int] = deque()
        self._permissions_weight = 0
        self.forgotten_permissions = 0  # like `forgotten`
        self.finalized = 0  # the index before which 0.5.0 may have changed permissions without a fact

    def begin(self, sessions: Iterable[SessionRecord]) -> None:
        """Load the sessions that are open in the state."""
        self._open = {record.session: SessionInfo(record.volume, record.client, record.identity) for record in sessions}

    def load(self, history: changelog_pb2.History) -> None:
        """Add the facts of a block. Call this in the order of blocks."""
        for fact in history.facts:
            self._add(fact)

    def learn(self, index: int, items: Sequence[Item], results: Sequence[Result]) -> list[changelog_pb2.HistoryFact]:
        """Record and return the directory names, permissions and sessions that an entry has removed.

        This runs for every entry, and a typical item costs one set lookup.
        """
        tracked_ops = _TRACKED_OPS
        for item in items:
            if type(item.op) in tracked_ops:
                return self._learn_all(index, items, results)
        return []

    def _learn_all(self, index: int, items: Sequence[Item], results: Sequence[Result]) -> list[changelog_pb2.HistoryFact]:
        facts: list[changelog_pb2.HistoryFact] = []
        acl_bytes = 0
        for position, (item, result) in enumerate(_applied(items, results)):
            if (former := result.former_permissions) is not None and result.inode is not None:
                if (acl_bytes := acl_bytes + len(former.acl)) > _ENTRY_ACL_BYTES_MAX:
                    former = former._replace(mode=0o700, acl=b"")
                stored = changelog_pb2.FormerPermissions(directory=result.inode.ino, **former._asdict())
                facts.append(changelog_pb2.HistoryFact(index=index, item=position, permissions=stored))
            elif type(item.op) in _TRACKED_OPS and not result.errno and not result.again:
                facts += self._learn(Moment(index, position), item.op, result)
        for fact in facts:
            self._add(fact)
        return facts

    def is_moved_at(self, directory: int, when: Moment) -> bool:
        """Whether the change at `when` has moved or removed the directory."""
        former = self.former_name(directory, when)
        return former is not None and former.until == when

    def former_name(self, directory: int, when: Moment) -> FormerName | None:
        """Return where the directory was just before the change at `when`, or None if it has not moved since."""
        return next((move for move in self._moves.get(directory, ()) if move.until >= when), None)

    def former_permissions(self, directory: int, when: Moment) -> Permissions | None:
        """Return the directory's permissions just before the change at `when`, or None if they have not changed since."""
        known = self._permissions.get(directory, [])
        at = bisect_left(known, when, key=lambda former: former[0])
        return known[at][1] if at < len(known) else None

    def former_names(self) -> list[tuple[int, list[FormerName]]]:
        """Return each directory that has moved, with its former names, oldest first."""
        return list(self._moves.items())

    def moved(self, directory: int) -> Moment:
        """The directory's last known move, or NEVER."""
        moves = self._moves.get(directory)
        return moves[-1].until if moves else NEVER

    def session_info(self, session: int) -> SessionInfo | None:
        return self._open.get(session) or self._closed.get(session)

    def _learn(self, when: Moment, op: object, result: Result) -> list[changelog_pb2.HistoryFact]:
        match op:
            case ops.RaiseFormat() if op.format >= formats.V0_6:
                return [changelog_pb2.HistoryFact(index=when.entry, permissions_complete=True)]
            case ops.OpenSession():
                # `first` is the number of the new session.
                self._open[result.first] = SessionInfo(op.volume, op.client, op.identity)
            case ops.ReceiveVolume():
                for key, value in zip(op.keys, op.values, strict=False):
                    if key[:1] == keys.SESSION:
                        # The value may be malformed, because the target of a volume move does not validate a batch that it has
                        # already received.
                        with contextlib.suppress(CorruptState):
                            record = codec.decode_session(keys.number_at(key), value, 0)
                            self._open[record.session] = SessionInfo(record.volume, record.client, record.identity)
            case ops.CloseSession():
                info = self._open.pop(op.session, None)
                if info is not None:
                    closed = changelog_pb2.HistoryFact(
                        index=when.entry, session=op.session, volume_id=info.volume, client=info.client, identity=info.identity
                    )
                    return [closed]
            case ops.Run():
                steps = enumerate(zip(op.steps, result.parts, strict=True))
                moving = [
                    (position, step, part)
                    for position, (step, part) in steps
                    if type(step) in _TRACKED_OPS and _has_directory(part)
                ]
                return [
                    fact for position, step, part in moving for fact in self._learn(when._replace(step=position), step, part)
                ]
            case ops.RmDir() | ops.RemoveTree() | ops.Expire() if result.inode is not None and result.inode.is_dir:
                return [_move_fact(when, result.inode.ino, op.parent, op.name)]
            case ops.Sweep():
                return [_move_fact(when, *directory) for directory in result.directories]
            case ops.Rename():
                sides = ((result.inode, op.parent, op.name), (result.other, op.parent2, op.name2))
                return [
                    _move_fact(when, inode.ino, parent, name)
                    for inode, parent, name in sides
                    if inode is not None and inode.is_dir
                ]
        return []

    def _add(self, fact: changelog_pb2.HistoryFact) -> None:
        if fact.permissions_complete:
            self.finalized = self.finalized or fact.index
            return
        if fact.session:
            self._closed.put(fact.session, SessionInfo(fact.volume_id, fact.client, fact.identity))
            return
        until = Moment(fact.index, fact.item, fact.step)
        if fact.HasField("permissions"):
            self._add_permissions(until, fact.permissions)
            return
        self._moves.setdefault(fact.directory, []).append(FormerName(until, fact.parent, fact.name))
        self._order.append(fact.directory)
        if len(self._order) > FACTS_MAX:
            oldest = self._order.popleft()
            moves = self._moves[oldest]
            self.forgotten = max(self.forgotten, moves.pop(0).until.entry)
            if not moves:
                del self._moves[oldest]

    def _add_permissions(self, until: Moment, stored: changelog_pb2.FormerPermissions) -> None:
        former = Permissions(stored.uid, stored.gid, stored.mode, stored.acl)
        self._permissions.setdefault(stored.directory, []).append((until, former))
        self._permissions_order.append(stored.directory)
        self._permissions_weight += _weight(former)
        while self._permissions_weight > FACTS_MAX:
            oldest = self._permissions_order.popleft()
            until, former = self._permissions[oldest].pop(0)
            self._permissions_weight -= _weight(former)
            self.forgotten_permissions = max(self.forgotten_permissions, until.entry)
            if not self._permissions[oldest]:
                del self._permissions[oldest]


def _weight(permissions: Permissions) -> int:
    return 1 + len(permissions.acl) // _ACL_BYTES_PER_FACT


def has_source_entries(items: Sequence[Item]) -> bool:
    """Whether these are the items of a mirror's entry that wraps entries of its source."""
    return bool(items) and type(items[0].op) is ops.MirrorRecord


def _applied(items: Sequence[Item], results: Sequence[Result]) -> Iterator[tuple[Item, Result]]:
    """Yield the items of an entry with their results or, at a mirror, those of the source's entries that it has applied."""
    if not has_source_entries(items):
        yield from zip(items, results, strict=True)
        return
    for item, result in zip(items, results, strict=True):
        if isinstance(item.op, ops.MirrorRecord) and result.count:
            yield from _applied(item.op.entry.items, result.parts)


def _has_directory(result: Result) -> bool:
    return result.other is not None or (result.inode is not None and result.inode.is_dir)


def _move_fact(when: Moment, directory: int, parent: int, name: bytes) -> changelog_pb2.HistoryFact:
    index, item, step = when
    return changelog_pb2.HistoryFact(index=index, item=item, step=step, directory=directory, parent=parent, name=name)
