"""Changes the storage classes of slices.

In this module, a *move* takes a slice to the class that a policy's pass has planned. A *recall* brings it back to the default
class at a user's request. Both are *changes*, and a recall is a change with an empty class name.

Rules:

- A change is logged before its first request to the store. So the next leader resumes each recall, and each move that the store
  has started. It drops the other moves, because their files may no longer be due.
- Each volume has one task. So a move and a recall of one slice never overlap, and no volume waits for another's store.
- A plan is only in memory, and the next pass replaces it.
- If a slice is deleted during its change, the store may keep a copy of one block. That is garbage, which `keelfs gc` finds.
"""

from __future__ import annotations

import asyncio
import errno
import math
from collections import defaultdict
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from keelfs.base.bounded import BoundedMap
from keelfs.base.chance import CHANCE
from keelfs.base.events import Notifier, wait_at_most
from keelfs.base.log import get_logger
from keelfs.base.paced import paced
from keelfs.base.tasks import BackgroundTasks, run_together
from keelfs.core import keys, quarantine, reads
from keelfs.core.cluster import catalog, moves, succession
from keelfs.core.context import load_volume
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.lifecycle import slice_classes
from keelfs.core.lifecycle.classes import PricedClass
from keelfs.core.lifecycle.move_plan import MovePlan, NotMoved, PlannedMove
from keelfs.core.lifecycle.slice_classes import ClassChange
from keelfs.core.lifecycle_entry import ChangeClasses
from keelfs.core.model import Volume
from keelfs.core.settings import parse_object
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.data.mark_watch import MarkWatch
from keelfs.metaserver.lifecycle.move_checks import FileUsers, MoveChecks, may_lack_data
from keelfs.metaserver.lifecycle.report import note_damage
from keelfs.metaserver.lifecycle.slice_objects import SliceObjects
from keelfs.metaserver.mirror.known_mirrors import Mirrors
from keelfs.metaserver.replica.writes import Writes
from keelfs.metaserver.resources import ServerResources
from keelfs.objects.block import REFERENCE_BYTES
from keelfs.raft.errors import ReplicationError

BATCH_SLICES: Final = 64
#: The limit on chunks in the plans of all volumes together. Each takes up to 2 KB of memory.
CHUNKS_MAX: Final = 100_000
_CHUNKS_MIN: Final = 2000
_FAILURES_MAX: Final = 10_000
#: A pass waits at most this long for its moves. Unfinished moves continue in the background.
SHORT_PLAN_S: Final = 30.0
_SCAN_INTERVAL_S: Final = 5.0
_MIRROR_S: Final = 1.0
#: Pending recalls from an archive class are polled with backoff, because the store bills each request.
_POLL_MIN_S: Final = 0.25
_POLL_MAX_S: Final = 900.0
_FAILURES: Final = (FsError, CorruptState, ReplicationError)

_log = get_logger(__name__)


@dataclass(slots=True)
class _Outcome:
    """The outcome of a batch of changes to one class: the final class of each finished slice, and the changes to drop."""

    ended: dict[int, str] = field(default_factory=dict)
    dropped: list[int] = field(default_factory=list)


class Mover:
    """Runs the storage class changes of all volumes, during one leadership."""

    def __init__(
        self, resources: ServerResources, writes: Writes, users: FileUsers, mirrors: Mirrors, marks: MarkWatch
    ) -> None:
        self.resources: Final = resources
        self.writes: Final = writes
        self.users: Final = users
        self.mirrors: Final = mirrors
        self.marks: Final = marks
        self.news: Final = Notifier()
        self._volumes: dict[int, VolumeMover] = {}

    def of(self, volume: int) -> VolumeMover:
        if volume not in self._volumes:
            self._volumes[volume] = VolumeMover(self, volume)
        return self._volumes[volume]

    def plan(self, volume: int) -> MovePlan:
        """Create an empty plan for a pass. Raises FsError.

        The plan may use half of the memory that the plans of other volumes leave free.
        """
        txn = self.resources.store
        used_chunks = sum(mover.planned_chunks for number, mover in self._volumes.items() if number != volume)
        cutoffs = self.resources.cutoffs(volume)
        chunks_max = max((CHUNKS_MAX - used_chunks) // 2, _CHUNKS_MIN)
        return MovePlan(txn, load_volume(txn, volume), cutoffs, chunks_max, CHANCE.getrandbits(48))

    async def run(self) -> None:
        """Keep a task for each volume that has work."""
        workers: dict[int, asyncio.Task[None]] = {}
        async with BackgroundTasks() as tasks:
            while True:
                workers = {number: task for number, task in workers.items() if not task.done()}
                planned = {number for number, mover in self._volumes.items() if mover.planned_chunks}
                for number in {*planned, *slice_classes.changing_volumes(self.resources.store)} - workers.keys():
                    workers[number] = tasks.start(self.of(number).run())
                await wait_at_most(self.news, _SCAN_INTERVAL_S)


class VolumeMover:
    """Runs the storage class changes of one volume."""

    def __init__(self, mover: Mover, volume: int) -> None:
        self.volume: Final = volume
        self._mover = mover
        self._txn = mover.resources.store
        self._clock = mover.resources.clock
        self._plan: MovePlan | None = None
        self._planned_index = 0
        self._poll_at_s = 0.0  # 0 means immediately; infinite while a poll is running
        self._pause_s = _POLL_MIN_S
        self._failure: FsError | None = None  # an error that affects the whole volume
        self._failures: BoundedMap[int, FsError] = BoundedMap(_FAILURES_MAX)  # by slice

    @property
    def planned_chunks(self) -> int:
        return 0 if self._plan is None else max(self._plan.chunks, 1)

    async def carry_out(self, plan: MovePlan) -> None:
        """Start executing a plan, replacing any unfinished one, and wait up to SHORT_PLAN_S for it to complete."""
        if failure := self._any_failure():
            plan.note_stuck(failure.detail)
        self._planned_index = self._mover.resources.last_record()
        self._plan = plan if plan.moves else None
        self._mover.news.notify_all()
        await self._mover.news.until(lambda: self._plan is not plan, SHORT_PLAN_S)

    def hurry(self) -> None:
        """Work on the recalls now, and try the failed ones again."""
        self._poll_at_s, self._pause_s, self._failure = 0.0, _POLL_MIN_S, None
        self._failures.clear()
        self._mover.news.notify_all()

    def failure_of(self, slice_id: int) -> FsError | None:
        """Why the last attempt to change a slice has failed."""
        return self._failure or self._failures.get(slice_id)

    async def propose(self, op: ChangeClasses) -> int:
        """Log an operation, and return how many changes it has begun. Raises FsError, ReplicationError."""
        result = await self._mover.writes.call(op)
        if result.errno:
            raise FsError(result.errno, result.detail)
        return result.count

    async def run(self) -> None:
        """Execute the plan and the logged changes until none remain."""
        while self._plan is not None or self._has_changes():
            if (plan := self._plan) is not None:
                await self._execute_plan(plan)
            else:
                await self._poll()
                await self._mover.news.until(self._has_work, max(self._poll_at_s - self._clock(), 0))

    def _any_failure(self) -> FsError | None:
        return self._failure or next(iter(self._failures.values()), None)

    def _has_changes(self) -> bool:
        is_here = self._txn.get(keys.volume(self.volume)) is not None and reads.volume(self._txn, self.volume).is_live
        return is_here and any(slice_classes.changes(self._txn, self.volume))

    def _has_work(self) -> bool:
        return self._plan is not None or not self._poll_at_s

    def _require_owned(self) -> Volume:
        """Return the volume. Raises FsError unless this leader may change its objects."""
        txn, volume = self._txn, require_writable(self._txn, self.volume)
        if not moves.may_delete(txn, volume.id) or catalog.is_outdated(txn, volume.id):
            raise FsError(errno.EAGAIN, "another Raft group is taking the volume over")
        return volume

    async def _record(self, name: str, outcome: _Outcome) -> None:
        if outcome.ended or outcome.dropped:
            ended, classes = tuple(outcome.ended), tuple(outcome.ended.values())
            await self.propose(
                ChangeClasses(self.volume, name, ended=ended, ended_classes=classes, dropped=tuple(outcome.dropped))
            )

    # --- the changes in the state ---

    async def _poll(self) -> None:
        """Advance all logged changes, if the next poll is due."""
        if (began_s := self._clock()) < self._poll_at_s:
            return
        self._poll_at_s = math.inf
        try:
            changes = slice_classes.changes(self._txn, self.volume)
            while batch := list(islice(changes, BATCH_SLICES)):
                objects = SliceObjects.of(self._mover.resources, self._require_owned())
                outcomes = defaultdict[str, _Outcome](_Outcome)
                await objects.require_access()
                self._failure = None
                await run_together(self._continue(objects, change, outcomes[change.name]) for change in batch)
                for name, outcome in outcomes.items():
                    await self._record(name, outcome)
        except _FAILURES as error:
            self._failure = _as_failure(error)
        finally:
            if self._poll_at_s:  # `hurry` was not called meanwhile
                self._pause_s = min(2 * max(self._pause_s, self._clock() - began_s), _POLL_MAX_S)
                self._poll_at_s = self._clock() + self._pause_s
        if failure := self._any_failure():
            _log.warning("cannot finish changes of storage classes yet", volume=self.volume, why=failure.detail)

    async def _continue(self, objects: SliceObjects, change: ClassChange, outcome: _Outcome) -> None:
        try:
            is_freed = self._txn.get(keys.pending_deletion(change.slice)) is not None
            if is_freed or (change.name and await objects.first_class(change) != change.name):
                outcome.dropped.append(change.slice)
            elif change.name:
                await objects.move(change)
                outcome.ended[change.slice] = change.name
            elif await objects.recall(change):
                outcome.ended[change.slice] = ""
            self._failures.pop(change.slice, None)
        except FsError as error:
            self._failures.put(change.slice, FsError(error.errno, error.detail))  # a copy, to free the traceback

    # --- planned moves ---

    async def _execute_plan(self, plan: MovePlan) -> None:
        """Execute the moves of a plan, until it is complete or another plan replaces it.

        Moves to archive classes come last, because they may have to wait for a mirror to copy the data.
        """
        by_class = defaultdict[PricedClass, list[PlannedMove]](list)
        try:
            async for move in paced(plan.moves.values()):
                by_class[move.target].append(move)
            for target in sorted(by_class, key=lambda storage_class: storage_class.is_archive):
                for start in range(0, len(by_class[target]), BATCH_SLICES):
                    if not await self._await_turn(plan, target):
                        return
                    await self._move_batch(plan, target.name, by_class[target][start : start + BATCH_SLICES])
        except _FAILURES as error:
            reason = _as_failure(error).detail
            _log.warning("cannot move data to another storage class", volume=plan.volume.name, why=reason)
            async for move in paced(list(plan.moves.values())):
                plan.settle(move, NotMoved.FAILED, reason)
        finally:
            if self._plan is plan:
                self._plan = None
            self._mover.news.notify_all()

    async def _await_turn(self, plan: MovePlan, target: PricedClass) -> bool:
        """Wait until the next batch may move to `target`, and return whether the plan is still current.

        Pending recalls run first. A move to an archive class also waits until the mirrors have copied the data.
        """
        while True:
            await self._poll()
            mirrors = self._mover.mirrors.progress() if target.is_archive else ()
            is_mirror_behind = any(may_lack_data(mirror, plan.volume, self._planned_index) for mirror in mirrors)
            plan.set_wait_reason(NotMoved.MIRROR if is_mirror_behind else NotMoved.QUEUED)
            if self._plan is not plan or not is_mirror_behind:
                return self._plan is plan
            await asyncio.sleep(_MIRROR_S)

    async def _move_batch(self, plan: MovePlan, name: str, batch: list[PlannedMove]) -> None:
        current, planned = (parse_object(volume.settings_json) for volume in (self._require_owned(), plan.volume))
        if current.get("far_store") or current.get("store") != planned.get("store"):
            raise FsError(errno.EAGAIN, "the volume is moving to another store; finish that with `keelfs volume set --store`")
        await self._mover.marks.require_undisputed(self.volume)  # another history could no longer read archived data
        objects = SliceObjects.of(self._mover.resources, self._require_owned())
        if not (chosen := await self._choose(plan, objects, batch)):
            return
        slices, sizes, chunks = zip(
            *[(move.slice, move.size, next(iter(move.chunks.values())).key) for move in chosen], strict=True
        )
        await self.propose(ChangeClasses(self.volume, name, slices, sizes, chunks))
        outcome, failures = _Outcome(), list[FsError]()

        async def attempt(move: PlannedMove) -> None:
            try:
                plan.settle(move, await self._move(plan, objects, move, outcome))
            except FsError as error:  # the change stays in the state, so `_poll` will finish or drop it
                plan.settle(move, NotMoved.FAILED, error.detail)
                self._failures.put(move.slice, FsError(error.errno, error.detail))
                failures.append(error)

        await run_together(map(attempt, chosen))
        await self._record(name, outcome)
        if failures:
            self._poll_at_s, self._pause_s = 0.0, _POLL_MIN_S
        if len(failures) == len(chosen) and failures[0].errno != errno.ENODATA:
            raise failures[0]

    async def _choose(self, plan: MovePlan, objects: SliceObjects, batch: list[PlannedMove]) -> list[PlannedMove]:
        """Return the moves that can begin now, and record in the plan why the others cannot."""
        possible = [move async for move in paced(batch) if plan.objection(move) is None]
        unshared = await objects.store.unshared([move.slice for move in possible]) if possible else set()
        await self._mover.users.await_reports(self.volume, [move for move in possible if move.slice in unshared])
        checks, chosen = await MoveChecks.of(self._txn, self._mover.users, self.volume), []
        resources = self._mover.resources
        cutoffs, hold = resources.cutoffs(self.volume), resources.hold(self.volume)
        async for move in paced(batch):
            reason = await checks.objection(move, cutoffs) or plan.objection(move)
            if move.target.is_archive and resources.starts.keeps_readable(hold, self.volume, move.slice):
                # A mount that has outlived the start still uses earlier slice numbers, but the original lacks its new files.
                # The time of day is rounded to seconds.
                started_ns = resources.time.shown_ns(max(start.at_ns for start in hold.starts)) + 10**9
                if any(chunk.file.entry.inode.btime_ns <= started_ns for chunk in move.chunks.values()):
                    reason = reason or NotMoved.STARTED
            if reason or move.slice not in unshared:
                plan.settle(move, reason or NotMoved.BORROWED)
            else:
                chosen.append(move)
        return chosen

    async def _move(self, plan: MovePlan, objects: SliceObjects, move: PlannedMove, outcome: _Outcome) -> NotMoved | None:
        """Move a slice and return None, or return the reason why it was not moved.

        The slice's actual class in the store is recorded in `outcome`, so that later passes know it.
        """
        change = ClassChange(move.slice, move.size, move.target.name)
        recorded_class = plan.current_class(move.slice).name
        if slice_classes.change_of(self._txn, self.volume, move.slice) != change:
            return NotMoved.IN_USE
        actual_class = await objects.first_class(change)
        first_block = objects.blocks(change)[0]
        reason: NotMoved | None = None
        if actual_class not in (recorded_class, change.name):
            reason = NotMoved.ELSEWHERE
        elif actual_class == recorded_class and (stored := await objects.store.stored_bytes(first_block)) == REFERENCE_BYTES:
            reason = NotMoved.IMPORTED
        elif actual_class == recorded_class and not plan.saves_money(move, stored / first_block.size):
            reason = NotMoved.NO_SAVING
        else:
            await objects.move(change)
            actual_class = change.name
        outcome.ended[move.slice] = "" if actual_class == objects.default_class else actual_class
        return reason


def require_writable(txn: ReadTxn, volume: int) -> Volume:
    """Return the volume. Raises FsError unless policies may change its metadata now."""
    if (fence := succession.fence(txn)) is not None:
        raise FsError(errno.EAGAIN, succession.text(fence))
    if moves.is_frozen(txn, volume) or not (record := reads.volume(txn, volume)).is_live:
        raise FsError(errno.EAGAIN, "the volume is being moved, loaded or destroyed")
    if quarantine.find(txn, volume) is not None:
        raise FsError(errno.EROFS, "the volume is damaged and read-only; run `keelfs fsck --repair`")
    return record


def _as_failure(error: Exception) -> FsError:
    if isinstance(error, FsError):
        return error
    if isinstance(error, CorruptState):
        return FsError(errno.EIO, note_damage(error))
    return FsError(errno.EAGAIN, str(error))
