"""Assigns the slices of the delete queue to clients, which delete their objects. Assignments are kept in memory only.

The queue is part of the state: slices that no file uses any more, each with the time at which it was queued. A client takes
slices of its volume, deletes their objects, and removes them from the queue by an operation in the log. Assignments expire, so
that another client can take over when one dies. Deleting objects twice is harmless.

A slice becomes *due* only after `delay_s`, because a reader may just have received a reference to it. The delay is measured on
this node's monotonic clock, from when the node applied the entry. So this module keeps a map from the log's timestamps to that
clock. It begins with what the node has applied as a follower, so that an election does not start the delay again.

Each call of `announce` scans the next part of the queue. This *survey* finds a volume's slices even behind many slices of other
volumes, and counts each volume's backlog. No quota counts queued slices, so a volume with a capacity refuses new data while its
backlog is too large. Even then, each identity may add RESERVE_MAX slices, and one more for each slice that it deletes. So an
identity that deletes nothing is refused, while the others can still write.
"""

from __future__ import annotations

import errno
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice, takewhile
from typing import Final, NamedTuple, Protocol

from keelfs.base.shares import RESERVE_MAX
from keelfs.core import entry as ops
from keelfs.core.entry import Item, Result
from keelfs.core.errors import FsError
from keelfs.core.inode.usage import UNIT
from keelfs.core.reads import PendingDeletion, statfs
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.replica.observers import Handlers
from keelfs.metaserver.session.sessions import LiveSession
from keelfs.protos.meta_pb2 import DeletesWaiting, Notification

TAKE_LIMIT: Final = 1024
TAKE_DEFAULT: Final = 256
ASSIGNMENT_S: Final = 60.0
ASSIGNED_MAX: Final = 8192  # slices that may be assigned to one session at a time
#: The slices that may be assigned to one identity in one volume. This is below UNDELETED_FREE, so that one identity's
#: assignments alone cannot stop other writers.
IDENTITY_ASSIGNED_MAX: Final = 2 * ASSIGNED_MAX
#: Queue entries examined for one request or one announcement. The queue may be long, and this runs on the event loop.
SCAN_MAX: Final = 4096
#: A volume with a capacity may have this many due slices in the queue, plus one for each 4 KiB of its capacity.
UNDELETED_FREE: Final = 1 << 15
#: Every mount polls the queue, so fruitless scans must be rare. After a scan of at least _LONG_SCAN entries has found nothing,
#: that volume's requests get an empty answer for _BACKOFF_S.
_LONG_SCAN: Final = 256
_BACKOFF_S: Final = 1.0
#: How many points record the log's progress within `delay_s`.
_POINTS: Final = 16


class _Assignment(NamedTuple):
    session: int
    expires_s: float
    owner: tuple[str, int]  # the name of the identity, and the volume


class _Point(NamedTuple):
    """At `at_s` the log had reached `log_ns`: every slice with that timestamp or an earlier one had been queued by then."""

    at_s: float
    log_ns: int


class DeleteQueue(Protocol):
    """The slices that wait for their deletion."""

    def to_delete(self, after: int) -> Iterator[PendingDeletion]:
        """The pending deletions of slices with numbers greater than `after`."""

    def log_ns(self) -> int:
        """The newest timestamp in the state."""

    def needed_ns(self) -> int | None:
        """The time after which queued slices may still be needed by a mirror; None if there is no limit."""


class Deletes:
    """The table of assignments. `clock` returns monotonic seconds, and `applied_ago` comes from NodeTime."""

    def __init__(
        self, queue: DeleteQueue, clock: Callable[[], float], *, delay_s: float, applied_ago: Iterable[tuple[float, int]] = ()
    ) -> None:
        self._queue = queue
        self._clock = clock
        self._delay_s = delay_s
        now = _Point(clock(), queue.log_ns())
        earlier = [_Point(now.at_s - age_s, log_ns) for age_s, log_ns in applied_ago if log_ns <= now.log_ns]
        self._points = deque([*earlier, now])
        self._assignments: OrderedDict[int, _Assignment] = OrderedDict()  # by slice, in order of expiry
        self._assigned_counts: dict[tuple[str, int], Counter[int]] = {}  # by owner and session
        self._last_notified: dict[int, int] = {}  # volume -> session
        self._backoff_until_s: dict[int, float] = {}  # by volume
        self._surveyed = 0  # the last slice that the current survey has seen
        self._counting: Counter[int] = Counter()  # due slices by volume, in the current survey
        self._counted: Counter[int] = Counter()  # due slices by volume, in the previous survey
        self._starts: dict[int, int] = {}  # by volume: the next scan starts after this slice
        # For each volume with too large a backlog: identity -> the slices that it has added, minus those that it has deleted.
        self._owed: dict[int, Counter[str]] = {}

    @property
    def assigned(self) -> int:
        return len(self._assignments)

    def backlog(self, volume: int) -> int:
        """How many due slices of the volume the surveys have counted."""
        return max(self._counting[volume], self._counted[volume])

    def assign(self, session: int, volume: int, limit: int, name: str = "") -> list[PendingDeletion]:
        """Assign up to `limit` due slices to a session, and return them.

        A limit of 0 means TAKE_DEFAULT. The result is empty while the session or the identity `name` has its maximum of
        assignments.
        """
        self._record_progress()
        self._release_expired()
        now_s = self._clock()
        if now_s < self._backoff_until_s.get(volume, 0.0):
            return []
        owner = name, volume
        counts = self._assigned_counts.get(owner, Counter())
        limit = min(min(limit, TAKE_LIMIT) or TAKE_DEFAULT, ASSIGNED_MAX - counts[session])
        limit = min(limit, IDENTITY_ASSIGNED_MAX - counts.total()) if name else limit
        expires_s = now_s + ASSIGNMENT_S
        if limit <= 0 or not (deletions := self._due(volume, limit)):
            return []
        self._assigned_counts.setdefault(owner, counts)[session] += len(deletions)
        for slice_ in deletions:
            self._assignments[slice_.slice] = _Assignment(session, expires_s, owner)
        return deletions

    @property
    def handlers(self) -> Handlers:
        return {ops.FinishDeletes: self._on_finished}

    def _on_finished(self, item: Item, _: Result) -> None:
        """Drop the assignments of deleted slices."""
        assert isinstance(item.op, ops.FinishDeletes)
        for slice_ in item.op.slices:
            if slice_ in self._assignments:
                name, volume = self._release(slice_).owner
                if volume in self._owed:
                    self._owed[volume][name] -= 1

    def drop_session(self, session: LiveSession) -> None:
        """Release the session's assignments."""
        for slice_ in [slice_ for slice_, assignment in self._assignments.items() if assignment.session == session.id]:
            self._release(slice_)

    def _release_expired(self) -> None:
        now_s = self._clock()
        while self._assignments:
            slice_, oldest = next(iter(self._assignments.items()))
            if oldest.expires_s > now_s:
                break
            self._release(slice_)

    def _release(self, slice_: int) -> _Assignment:
        session, _, owner = assignment = self._assignments.pop(slice_)
        counts = self._assigned_counts[owner]
        counts[session] -= 1
        if not counts[session]:
            del counts[session]
        if not counts:
            del self._assigned_counts[owner]
        return assignment

    def announce(self, sessions: Iterable[LiveSession]) -> None:
        """Notify connected sessions in turn, one for each TAKE_DEFAULT slices that are due. Call this regularly."""
        self._record_progress()
        self._release_expired()
        waiting = self._survey()
        by_volume: dict[int, list[LiveSession]] = {}
        for session in sessions if waiting else ():
            if session.stream is not None and not session.is_stateless:
                by_volume.setdefault(session.volume, []).append(session)
        for volume, due in waiting.items():
            candidates, last = by_volume.get(volume, []), self._last_notified.get(volume, 0)
            in_turn = [s for s in candidates if s.id > last] + [s for s in candidates if s.id <= last]
            for recipient in in_turn[: -(-due // TAKE_DEFAULT)]:
                self._last_notified[volume] = recipient.id
                if recipient.stream is not None:
                    recipient.stream.notify(Notification(deletes_waiting=DeletesWaiting(slices=min(due, TAKE_LIMIT))))

    def refusal(self, volume: int, txn: ReadTxn, name: str = "", slices: int = 1) -> FsError | None:
        """Return ENOSPC if the volume's backlog is too large for the identity `name` to add slices, and otherwise None.

        During such a backlog, the `slices` that are allowed count against the identity's reserve.
        """
        undeleted = self.backlog(volume)
        capacity = statfs(txn, volume).settings.capacity_bytes if undeleted > UNDELETED_FREE else 0
        if not capacity or undeleted <= UNDELETED_FREE + capacity // UNIT:
            self._owed.pop(volume, None)
            return None
        if name and (owed := self._owed.setdefault(volume, Counter()))[name] < RESERVE_MAX:
            owed[name] += slices
            return None
        return FsError(errno.ENOSPC, f"{undeleted} slices of the volume wait for deletion; a mount must delete their objects")

    def _survey(self) -> Counter[int]:
        """Scan the next part of the queue. Returns how many of its slices may be assigned, by volume."""
        before_ns = self._before_ns()
        part = list(islice(self._queue.to_delete(self._surveyed), SCAN_MAX))
        assignable: Counter[int] = Counter()
        for deletion in part:
            if deletion.queued_ns <= before_ns:
                self._counting[deletion.volume] += 1
                if deletion.slice not in self._assignments:
                    self._starts.setdefault(deletion.volume, self._surveyed)
                    assignable[deletion.volume] += 1
        if len(part) == SCAN_MAX:
            self._surveyed = part[-1].slice
        else:
            self._surveyed = 0
            self._counted, self._counting = self._counting, Counter()
            self._starts = {volume: start for volume, start in self._starts.items() if volume in self._counted}
        for volume in assignable:
            self._backoff_until_s.pop(volume, None)
        return assignable

    def _before_ns(self) -> int:
        """The time up to which queued slices are due for deletion."""
        before_ns, needed_ns = self._settled_ns(), self._queue.needed_ns()
        return before_ns if needed_ns is None else min(before_ns, needed_ns)

    def _due(self, volume: int, limit: int) -> list[PendingDeletion]:
        """Return up to `limit` unassigned slices of the volume that have waited long enough.

        The scan continues where the previous one stopped, and wraps around. So its cost does not grow with the slices that
        other clients are deleting or that are not due.
        """
        before_ns, start = self._before_ns(), self._starts.pop(volume, 0)
        wrapped = takewhile(lambda slice_: slice_.slice <= start, self._queue.to_delete(0) if start else ())
        due: list[PendingDeletion] = []
        scanned = 0
        for slice_ in islice(chain(self._queue.to_delete(start), wrapped), SCAN_MAX):
            scanned += 1
            if slice_.volume == volume and slice_.queued_ns <= before_ns and slice_.slice not in self._assignments:
                due.append(slice_)
                self._starts[volume] = slice_.slice
                if len(due) >= limit:
                    break
        if not due and scanned >= _LONG_SCAN:
            self._backoff_until_s[volume] = self._clock() + _BACKOFF_S
        else:
            self._backoff_until_s.pop(volume, None)
        return due

    def _record_progress(self) -> None:
        """Record that the log has reached its current timestamp by now.

        To limit the number of points, the newest one is overwritten while it is close to its predecessor. This can only make
        slices due later, never earlier.
        """
        points, log_ns = self._points, self._queue.log_ns()
        if points[-1].log_ns == log_ns:
            return
        if len(points) > 1 and points[-1].at_s - points[-2].at_s < self._delay_s / _POINTS:
            points.pop()
        points.append(_Point(self._clock(), log_ns))
        self._settled_ns()

    def _settled_ns(self) -> int:
        """Return the newest log timestamp whose slices have waited long enough, or -1. Discards the points before it."""
        points, before_s = self._points, self._clock() - self._delay_s
        while len(points) > 1 and points[1].at_s <= before_s:
            points.popleft()
        return points[0].log_ns if points[0].at_s <= before_s else -1
