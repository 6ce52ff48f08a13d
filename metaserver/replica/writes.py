"""The queue of operations: gathers them into log entries, submits the entries, and returns the results.

Rules
 - Operations that arrive in one turn of the event loop share an entry, up to its limits of size and work. While the log is
   busy or has enough entries in progress, operations wait and form the next ones, so they share the cost of a sync.
 - The entries in progress have at most WORK_MAX of work together, plus their last operation (limits/work.py).
 - An entry has operations of one volume only, so that a mirror can replicate single volumes (core/volumes.py).
 - Entries are timestamped here (node_time.py).
 - The operations of a volume enter the log in the order of `submit`. Background operations of the service (`overtakes`) go
   first in the next entry, without an estimate. With `can_wait`, they get an entry of their own only if none comes in a moment.
 - Results are returned by callbacks: at tens of thousands of operations a second, a task for each would cost more than the
   operation.
 - When space runs low, operations that consume it are refused with ENOSPC. Those that free space are accepted.
 - An operation that is newer than the format of the state is refused with ENOSYS: a member may not know it.
 - An operation that is sent again may have taken effect already. It is never refused here, so that it gets its first result.
 - A refusal because of damage is returned only after a majority is known to have the same damage. If only this node has it, the
   node stops before that, and the operation has taken effect on the others.
 - There is one object per leadership (leader/elected_state.py). After `end` nothing more is submitted.
"""

from __future__ import annotations

import asyncio
import errno
import itertools
import time
from collections import deque
from collections.abc import Callable, Iterable, MutableSequence, Sequence
from functools import partial
from itertools import chain
from operator import attrgetter
from typing import Any, Final, NamedTuple

from keelfs.base.clock import Alarm
from keelfs.core import entry as ops
from keelfs.core import keys, machine, volumes
from keelfs.core.cluster import formats
from keelfs.core.declaration import DiskUse
from keelfs.core.entry import Item, Result
from keelfs.core.errors import CorruptState
from keelfs.core.snapshots import removal
from keelfs.core.tree import clone_walk
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.limits.work import WORK_MAX, Work, listed
from keelfs.metaserver.replica import log_format
from keelfs.metaserver.replica.applier import Proposal
from keelfs.metaserver.replica.distances import Restart
from keelfs.raft.answers import settle
from keelfs.raft.api import Replicator
from keelfs.raft.errors import NotLeader, Refused, ReplicationError, Stopped

#: Receives an operation's result, or the error because of which there is none. It may still take effect.
Done = Callable[[Result | ReplicationError], None]

#: For how long changes that mounts have made under leases are accepted when space is short: a lease, and some time.
RECALLED_S: Final = 10.0
#: After a change with more work than its lists show, each change of its volume is worth an estimate of its own for a while.
_COSTLY_WORK: Final = 32
_COSTLY_S: Final = 60.0
_SHARED_LOOK_S: Final = 0.02
_IS_DAMAGED: Final = attrgetter("damaged")


class VolumeFrozen(ReplicationError):
    """The operation had no effect, because its volume is moving to another Raft group. Send it again, here or there."""

    def __init__(self, why: str = machine.FROZEN.detail) -> None:
        super().__init__(why)


class _Waiting(NamedTuple):
    item: Item
    request: bytes | None
    done: Done
    volume: int


class _Damaged(NamedTuple):
    """An applied entry with a refusal because of damage. Its results wait for `is_shared`, at most until `until_s`."""

    index_applied: int
    until_s: float
    batch: list[_Waiting]
    results: Sequence[Result]


def _size(waiting: _Waiting) -> int:
    """The approximate number of bytes that the operation adds to an entry."""
    request, op = waiting.request, waiting.item.op
    if request is not None:
        return len(request)
    if type(op) is ops.GrowClone:
        return clone_walk.logged_bytes(op.pieces)
    if type(op) is ops.ReceiveVolume:
        return sum(map(len, chain(op.keys, op.values, op.deleted)))
    return len(op.encoded) if type(op) is ops.LoadNodes else 64


def _by_volume(batch: list[_Waiting], is_late: Callable[[int], bool]) -> list[tuple[int, list[_Waiting]]]:
    """Group operations by volume, keeping their order. A step that may freeze a volume gets an entry of its own, because the
    state machine and the observers look once for each entry whether the volume is frozen. If a session has a late change
    in an entry, or has lost its leases, no other session's change follows in that entry (core/data/late_writes.py)."""
    done: list[tuple[int, list[_Waiting]]] = []
    parts: dict[int, list[_Waiting]] = {}
    with_late: set[int] = set()  # the volumes whose part has a late change
    for waiting in batch:
        item, volume = waiting.item, waiting.volume
        if type(item.op) is ops.LeaveVolume:
            done += [*parts.items(), (volume, [waiting])]
            parts, with_late = {}, set()
        else:
            last = parts[volume][-1].item.session if volume in parts else 0
            if last and last != item.session and (volume in with_late or is_late(last)):
                done.append((volume, parts.pop(volume)))
                with_late.discard(volume)
            parts.setdefault(volume, []).append(waiting)
            if item.is_late:
                with_late.add(volume)
    return [*done, *parts.items()]


def _ignore(_: Result | ReplicationError) -> None:
    """Ignore the result of an operation whose owner was already told that the outcome is unknown."""


class _Several(list[Done]):
    """The callbacks of all copies of one operation."""

    def __call__(self, outcome: Result | ReplicationError) -> None:
        for done in self:
            done(outcome)


def _join(batches: Iterable[MutableSequence[_Waiting]], session: int, seq: int, done: Done) -> bool:
    """Have `done` called with the outcome of this operation. False if it is in none of the batches."""
    for batch in batches if session and seq else ():
        for at, one in enumerate(batch):
            if one.item.seq == seq and one.item.session == session:
                several = one.done if isinstance(one.done, _Several) else _Several([one.done])
                several.append(done)
                batch[at] = one._replace(done=several)
                return True
    return False


class WriteLimits(NamedTuple):
    entry_items: int = 1024
    entry_bytes: int = 4 << 20
    entries_in_progress: int = 1  # logged and not answered yet; more operations wait and share the next entry
    queue_items: int = 16384
    defer_s: float = 0.02  # how long background operations wait for an entry to join
    shared_s: float = 10.0  # how long a refusal because of damage waits for `is_shared`


class WriteConditions:
    """What a leader knows beyond the state. These are the answers of a tool that has the log to itself."""

    def refusal(self, item: Item, volume: int) -> str:
        """Why the operation gets EROFS; empty if it does not."""
        return ""

    def is_late(self, session: int) -> bool:
        """Whether the session has lost its leases."""
        return False

    def is_shared(self, index: int) -> bool:
        """Whether a majority is known to have the same state at this index."""
        return True


_LIMITS: Final = WriteLimits()
_ALONE: Final = WriteConditions()


class Writes:
    """The queue of operations in front of the replicator."""

    def __init__(
        self,
        replicator: Replicator,
        txn: ReadTxn,
        clock_ns: Callable[[], int],
        *,
        wall_ns: Callable[[], int] = lambda: 0,
        clock: Callable[[], float] = time.monotonic,
        limits: WriteLimits = _LIMITS,
        conditions: WriteConditions = _ALONE,
        restart: Restart | None = None,
        on_fatal: Callable[[BaseException], None] | None = None,
    ) -> None:
        """`txn`: the state. `clock_ns`: the steady time. `wall_ns`: the time of day. `clock`: monotonic seconds.
        `on_fatal`: called with a bug in this module, after which nothing more is logged."""
        self._replicator = replicator
        self._txn = txn
        self._clock_ns = clock_ns
        self._wall_ns = wall_ns
        self._clock = clock
        self._limits = limits
        self._conditions = conditions
        self._restart = restart or Restart()
        self._on_fatal = on_fatal
        self._work: dict[int, Work] = {}  # of each batch in progress, by the number of its last entry
        self._costly_until_s: dict[int, float] = {}  # by volume
        self._last_volume = -1  # of the newest entry; -1: not known
        self._switched = -1  # the number of the first entry after the last change of volume
        self._queue: deque[_Waiting] = deque()
        self._deferred: list[_Waiting] = []  # background operations
        self._deferral = Alarm(self._schedule)
        self._in_progress: dict[int, list[_Waiting]] = {}  # submitted entries, by a number of their own, oldest first
        self._numbers = itertools.count()
        self._progress_s = 0.0  # when the last entry was answered, or the oldest in progress submitted
        self._damaged: list[_Damaged] = []
        self._damage_check = Alarm(self._return_shared)
        self._scheduled = False
        self._draining = 0  # calls of `drain`
        self._answered = asyncio.Event()  # never stays set
        self._short_since_s = 0.0
        self.space_short: str | None = None  # why operations that consume space are refused; None if they are not
        self.may_save = True  # False: snapshots have used their part of the reserve (background/snapshot_space.py)
        self.reserved = 0.0  # the part of the log's capacity that is kept for background operations (background_share.py)
        self._stopping = False
        self._ended = False
        replicator.on_ready = self._submit_entries

    @property
    def queued(self) -> int:
        """How many submitted operations have no result yet."""
        in_entries = sum(map(len, self._in_progress.values())) + sum(len(one.batch) for one in self._damaged)
        return len(self._queue) + len(self._deferred) + in_entries

    @property
    def now_ns(self) -> int:
        """The steady time that the next entry would get."""
        return self._clock_ns()

    @property
    def wall_ns(self) -> int:
        """The time of day that the next entry would get."""
        return self._wall_ns() or self._clock_ns()

    @property
    def stalled_s(self) -> float:
        """How long the entries in progress have been without a result."""
        return self._clock() - self._progress_s if self._in_progress else 0.0

    def set_space_short(self, reason: str | None) -> None:
        """Refuse operations that consume space with ENOSPC for `reason`; None: accept them again."""
        if self.space_short is None:
            self._short_since_s = self._clock()
        self.space_short = reason

    def _lack_of_space(self, item: Item, volume: int, reason: str) -> Result | None:
        """The refusal of an operation while space is short; None if it is accepted."""
        if item.at_ns and self._clock() - self._short_since_s < RECALLED_S:
            return None  # a mount has answered for it, and its leases are being recalled
        if machine.OPS[type(item.op)].needs_space:
            return Result(errno.ENOSPC, reason)
        if not self.may_save and self._may_grow_snapshots(item.op, volume):
            return Result(errno.ENOSPC, f"{reason}, and snapshots keep what changes; delete a snapshot or a backup")
        return None

    def _may_grow_snapshots(self, op: ops.Op, volume: int) -> bool:
        if op.declared.disk is not DiskUse.SAVES:
            return False
        if type(op) is ops.Sweep and not op.victims and removal.has_work(self._txn, volume):
            return False  # it removes a deleted snapshot, and nothing else
        return next(self._txn.scan(keys.snapshots(volume)), None) is not None

    # --- accepting operations ---

    def work_of(self, item: Item, volume: int) -> float:
        """The work of a change, as far as it is worth finding out."""
        if volume not in self._costly_until_s or self._clock() > self._costly_until_s[volume]:
            return listed(item.op)
        work = Work(self._txn)
        work.add(item)
        return work.units

    def submit(
        self, item: Item, request: bytes | None, done: Done, volume: int = volumes.CLUSTER, *, overtakes: bool = False
    ) -> None:
        """Log and apply one operation. `done` is called once, possibly within this call (a refusal). `request` is the client's
        request from which `item.op` was decoded, None for the service's own operations. `volume` is the session's."""
        if self._stopping:
            done(NotLeader(None) if self._ended else Stopped("the server is stopping"))
            return
        operation = machine.OPS[type(item.op)]
        if operation.since and operation.since > formats.of_state(self._txn):
            advice = "upgrade all nodes, then run `keelfs cluster finalize`"
            done(Result(errno.ENOSYS, f"this operation needs a state of format {operation.since}; {advice}"))
            return
        refusal = None if self.space_short is None else self._lack_of_space(item, volume, self.space_short)
        if refusal is None and (why := self._conditions.refusal(item, volume)):
            refusal = Result(errno.EROFS, why)
        if refusal is not None and not self.is_again(item.session, item.seq):
            done(refusal)
            return
        if type(item.op) is ops.AllocateIds and item.op.kind == ops.SLICE_IDS:
            self._restart.skip(lambda skip, answered: self.submit(skip, None, answered, volume))
        (self._deferred if overtakes else self._queue).append(_Waiting(item, request, done, volume))
        self._schedule()

    async def call(self, op: ops.Op, *, overtakes: bool = False, can_wait: bool = False, by: str = "") -> Result:
        """Execute one of the service's own operations. With `can_wait`, it waits a moment for an entry to join. `by`: the
        identity that asked for it. Raises ReplicationError when it was not logged or its outcome is unknown."""
        try:
            volume = machine.volume_of(self._txn, op)
        except CorruptState as damage:  # an entry without a volume would stop every node
            return Result(errno.EIO, f"the operation needs damaged metadata: {damage}")
        future: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
        waiting = _Waiting(Item(0, 0, 0, op, 0, by), None, partial(settle, future), volume)
        if can_wait and not self._stopping and not self._queue:
            self._deferral.set(self._limits.defer_s)
            self._deferred.append(waiting)
        else:
            self.submit(waiting.item, None, waiting.done, volume, overtakes=overtakes)
        return await future

    @property
    def full(self) -> bool:
        """Whether the queue is too long to accept more operations."""
        return len(self._queue) >= self._limits.queue_items

    async def wait_for_capacity(self) -> None:
        """Wait until the queue is short enough to take more."""
        while self.full:
            await self._answered.wait()

    async def wait_for_answers(self) -> None:
        """Wait until the entries that are in progress now have been answered."""
        numbers = set(self._in_progress)
        while not numbers.isdisjoint(self._in_progress):
            await self._answered.wait()

    async def drain(self) -> None:
        """Log nothing until no entry is in progress. If the caller then submits an operation with `overtakes` at once, only
        background operations can change the state before it is applied."""
        self._draining += 1
        try:
            await self.wait_for_answers()
        finally:
            self._draining -= 1
            self._schedule()

    def is_again(self, session: int, seq: int) -> bool:
        """Whether the operation was sent before and has taken effect or still may. The state machine must then answer it with
        its first result."""
        if not session:
            return False
        return machine.find_result(self._txn, session, seq) is not None or any(
            one.item.seq == seq and one.item.session == session for one in chain(*self._in_progress.values(), self._queue)
        )

    def join(self, session: int, seq: int, done: Done) -> bool:
        """Have `done` called with the outcome of an operation that was submitted. False if it is not waiting for one."""
        return _join([*self._in_progress.values(), self._queue], session, seq, done)

    # --- the end ---

    async def stop(self) -> None:
        """Accept no new operations, and return when all accepted ones have been answered."""
        self._stopping = True
        self._schedule()
        while self.queued:
            await self._answered.wait()

    def end(self, error: ReplicationError) -> None:
        """Fail all waiting operations and submit nothing more: this node no longer leads. Entries in progress may still be
        applied."""
        self._stopping = self._ended = True
        self.give_up(error)
        self._in_progress.clear()

    def give_up(self, error: ReplicationError) -> None:
        """Fail all waiting operations, because their outcome is not known. Entries in progress may still be applied."""
        damaged = [waiting for one in self._damaged for waiting in one.batch]
        waiting = [*damaged, *chain.from_iterable(self._in_progress.values()), *self._deferred, *self._queue]
        for number, batch in self._in_progress.items():
            self._in_progress[number] = [one._replace(done=_ignore) for one in batch]
        self._damaged.clear()
        self._damage_check.cancel()
        self._deferred.clear()
        self._deferral.cancel()
        self._queue.clear()
        self._progress_s = self._clock()
        for one in waiting:
            one.done(error)
        self._wake_waiters()

    def _break(self, error: Exception) -> None:
        """Fail everything and stop the server after a bug: no later result could be trusted."""
        self._stopping = True
        self.give_up(Stopped(f"the server failed: {error!r}"))
        self._in_progress.clear()
        if self._on_fatal is None:
            raise error
        self._on_fatal(error)

    def _wake_waiters(self) -> None:
        """Wake the tasks that wait for operations to be answered."""
        self._answered.set()
        self._answered.clear()

    # --- entries ---

    def _schedule(self) -> None:
        if not self._scheduled and len(self._in_progress) < self._limits.entries_in_progress:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._submit_entries)

    def _submit_entries(self) -> None:
        """Submit the next operations, one entry for each volume, and have them synced together."""
        self._scheduled = False
        if not (self._queue or self._deferred):  # as after most flushes of a replicator that syncs in its thread
            return
        if self._ended or self._draining or self._replicator.busy or len(self._in_progress) >= self._limits.entries_in_progress:
            return
        batch, work = self._gather()
        if not batch:
            return
        if not self._in_progress:
            self._progress_s = self._clock()
        entries = []
        for volume, part in _by_volume(batch, self._conditions.is_late):
            self._in_progress[number := next(self._numbers)] = part
            entries.append((number, volume, part))
        if work is not None:
            self._work[number] = work
        try:
            for number, volume, part in entries:
                self._submit_entry(number, volume, part)
            # A long estimate ends the step, because a lone voter applies at once. The sync then starts in the next one.
            if work is None or work.units < WORK_MAX:
                self._replicator.flush()
        except Exception as error:
            self._break(error)

    def _gather(self) -> tuple[list[_Waiting], Work | None]:
        """Take the next operations: as many as fit, and at least one if no entry is in progress. Items and bytes are limited
        for each entry, and work together with the entries in progress. A lone operation needs no estimate until another
        follows it."""
        queue, limits = self._queue, self._limits
        taken, self._deferred = self._deferred, []
        if len(queue) == 1 and not (taken or self._in_progress):
            return [queue.popleft()], None
        if len(self._in_progress) == 1 and not self._work:  # a lone operation is in progress
            [(number, batch)] = self._in_progress.items()
            self._work[number] = Work(self._txn)
            self._work[number].add(batch[0].item)
        work = Work(self._txn, self._work.values())
        size, items_max = 0, len(taken) + limits.entry_items * (1 - self.reserved)
        work_max = WORK_MAX * (1 - self.reserved) - sum([earlier.units for earlier in self._work.values()])
        while queue and len(taken) < min(items_max, limits.entry_items) and work.units < work_max:
            size += _size(queue[0])
            if size > limits.entry_bytes and taken:
                break
            taken.append(waiting := queue.popleft())
            if work.add(waiting.item) > _COSTLY_WORK:
                self._costly_until_s[waiting.volume] = self._clock() + _COSTLY_S
        return taken, work

    def _submit_entry(self, number: int, volume: int, batch: list[_Waiting]) -> None:
        if volume != self._last_volume:
            self._last_volume, self._switched = volume, number
        switched = self._switched in self._in_progress  # as long as the entry that switched may still be refused
        now_ns, wall_ns = self._clock_ns(), self._wall_ns()
        payload = log_format.encode_payload(now_ns, batch, volume, switched, wall_ns)
        hint = Proposal(now_ns, tuple(map(attrgetter("item"), batch)), volume, switched, wall_ns)
        self._replicator.submit(payload, hint, partial(self._answer, number))

    # --- results ---

    def _answer(self, number: int, outcome: Any) -> None:
        """Pass an entry's results, or its failure, to the callers."""
        batch = self._in_progress.pop(number, None)
        self._work.pop(number, None)
        if batch is None:
            return  # this node no longer leads; the callers were told
        self._progress_s = self._clock()
        if isinstance(outcome, ReplicationError):
            self._last_volume = -1  # this entry may not be in the log, and it may be the one that switched to its volume
        try:
            if isinstance(outcome, Refused):
                self._refuse(batch, outcome)
            elif isinstance(outcome, ReplicationError):
                for waiting in batch:
                    waiting.done(outcome)
            else:
                self._return_results(batch, outcome)
        except Exception as error:
            self._break(error)
            return
        if self._queue or self._deferred:
            self._schedule()
        self._wake_waiters()

    def _return_results(self, batch: list[_Waiting], results: Sequence[Result]) -> None:
        if any(map(_IS_DAMAGED, results)):
            index = self._replicator.status().index_applied
            self._damaged.append(_Damaged(index, self._clock() + self._limits.shared_s, batch, results))
            self._return_shared()
            return
        for waiting, result in zip(batch, results, strict=True):
            waiting.done(VolumeFrozen() if result is machine.FROZEN else result)

    def _return_shared(self) -> None:
        """Return the results of damaged entries once a majority is known to have the same state, or after the time-out."""
        while self._damaged and (
            self._conditions.is_shared(self._damaged[0].index_applied) or self._clock() >= self._damaged[0].until_s
        ):
            _, _, batch, results = self._damaged.pop(0)
            for waiting, result in zip(batch, results, strict=True):
                waiting.done(result)
            self._wake_waiters()
        if self._damaged:
            self._damage_check.set(_SHARED_LOOK_S)

    def _refuse(self, batch: list[_Waiting], refused: Refused) -> None:
        """Answer the operations of an entry that the log refused. One that had been sent before gets its first result."""
        for waiting in batch:
            item = waiting.item
            kept = machine.find_result(self._txn, item.session, item.seq) if item.session and item.seq else None
            if kept is not None:
                waiting.done(kept)
            elif not _join(self._in_progress.values(), item.session, item.seq, waiting.done):
                waiting.done(Result(errno=refused.errno, detail=refused.reason))
