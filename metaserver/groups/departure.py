"""Moves one volume from this Raft group (the source) to another group (the target); see docs/internals/moves.md.

The source's leader drives all steps, and the target only answers. Each step begins by reading the move's record in the state,
so a new leader can resume the move. Only the set of keys that changed after they were sent is kept in memory. If that set is
lost, the copy restarts.
"""

from __future__ import annotations

import asyncio
import errno
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from keelfs.base.log import get_logger
from keelfs.base.paced import paced
from keelfs.core import codec, keys, volumes
from keelfs.core.chain import DELETED
from keelfs.core.cluster import catalog, move_keys, moves, succession
from keelfs.core.cluster.moves import Move, Phase
from keelfs.core.entry import Entry, LeaveVolume, Op, RaiseNumbers, ReceiveVolume, Repair, Result
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.model import Volume
from keelfs.core.ops.leave_volume import Leave
from keelfs.core.ops.receive_volume import KEYS_MAX, Receive
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.errors import MetaserverError, require_success
from keelfs.raft.errors import ReplicationError

_log = get_logger(__name__)

#: A move is aborted if its target does not answer for this long during the copy.
TARGET_TIMEOUT_S: Final = 60.0
#: A move is aborted if sending the last keys keeps the volume paused for longer than this.
PAUSE_S: Final = 4.0
RETRY_S: Final = 0.1
#: Changed keys are resent in rounds. Once a round takes less than this, the source pauses the volume for the last round, which
#: will be about as short.
_SHORT_ROUND_S: Final = 0.2
_ROUNDS_MAX: Final = 50
_CHANGED_MAX: Final = 2_000_000  # the most changed keys that are tracked, which take about 200 MB
_BATCH_BYTES: Final = 1 << 20
_REMOVED_MAX: Final = 500
_WAIT_MAX_S: Final = 2.0


class Unanswered(MetaserverError):
    """The target may or may not have executed the step."""


class StepAnswer(NamedTuple):
    """The target's answer to a step of a move, with its steady time."""

    result: Result
    steady_ns: int


@dataclass(frozen=True, slots=True)
class MoveSource:
    """The services of the leader that a departure uses.

    - `log` logs an operation, and raises ReplicationError.
    - `send(group, step)` sends a step to the target, and raises Unanswered.
    - `mirrored_ns` returns the steady time up to which the mirrors and backups have this group's entries, or None.
    - `catalog_ns` returns the steady time up to which this group's copy of the catalog is complete.
    - `wait_for_capacity` waits until enough of the applied changes have been written to disk.
    """

    txn: ReadTxn
    index_applied: Callable[[], int]
    log: Callable[[Op], Awaitable[Result]]
    send: Callable[[int, ReceiveVolume | RaiseNumbers], Awaitable[StepAnswer]]
    steady_ns: Callable[[], int]
    mirrored_ns: Callable[[], int | None]
    cluster_id: Callable[[], str]
    catalog_ns: Callable[[], int]
    wait_for_capacity: Callable[[], Awaitable[None]]


class Departure:
    """Moves one volume to another Raft group.

    `sent` counts the keys sent in this attempt. `trouble` is the error that stalls the move, or empty while it makes progress.
    """

    def __init__(self, source: MoveSource, volume: int) -> None:
        self._source = source
        self._txn = source.txn
        self._volume = volume
        self._changed: dict[bytes, None] | None = None  # keys that must be sent again; None unless copying
        self._abort_reason = ""
        self._left_ns = 0  # the steady time just before this leader removed the keys
        self._released_ns = 0  # a steady time by which the first group's catalog listed the volume's new group
        self.sent = 0
        self.trouble = ""

    def abort(self, reason: str) -> None:
        """Abort the move before its next step, unless it is committed by then."""
        if self._move.phase in moves.UNCOMMITTED:
            self._abort_reason = self._abort_reason or reason

    def written(self, entry: Entry, writes: Sequence[bytes]) -> None:
        """Note the keys that an entry has written, so that they are sent again.

        `writes` alternates keys and values. A deletion is DELETED followed by the key (core/chain.py).
        """
        may_span_volumes = entry.volume == volumes.CLUSTER or any(type(item.op) is Repair for item in entry.items)
        if self._changed is None or not (may_span_volumes or entry.volume == self._volume):
            return
        written_keys = (value if key == DELETED else key for key, value in zip(writes[::2], writes[1::2], strict=True))
        changed = [key for key in written_keys if move_keys.may_move(key)]
        if changed and may_span_volumes:  # a deleted key does not show which volume it belonged to
            self.abort("a repair has changed the metadata meanwhile; repeat the command")
        elif len(self._changed) > _CHANGED_MAX:
            self.abort("the volume changes faster than it can be copied; try again when it is less busy")
        else:
            self._changed.update(dict.fromkeys(changed))

    async def run(self) -> None:
        """Drive the volume's moves, retrying on errors, until this group has no step left."""
        steps = {
            Phase.COPYING: self._copy_or_abort,
            Phase.PAUSED: self._copy_or_abort,
            Phase.HANDED_OVER: self._activate,
            Phase.LEAVING: self._clean_up,
        }
        wait_s = RETRY_S
        while (move := self._move).phase in steps or move.aborted:
            try:
                await steps.get(move.phase, self._discard)(move)
            except (Unanswered, ReplicationError, FsError, CorruptState) as error:
                if not self.trouble:
                    _log.warning("the move of a volume waits", volume=self._volume, phase=move.phase.name, why=str(error))
                self.trouble = _error_text(error)
                wait_s = min(1.25 * wait_s, _WAIT_MAX_S)
                await asyncio.sleep(wait_s)
            else:
                self.trouble, wait_s = "", RETRY_S

    @property
    def _move(self) -> Move:
        return moves.find(self._txn, self._volume)

    @property
    def _volume_record(self) -> Volume:
        return codec.decode_volume(self._volume, self._txn.get(keys.volume(self._volume)) or b"")

    async def _log_step(self, step: Leave, move: Move, *, batches: int = 0, removed: Sequence[bytes] = ()) -> None:
        if removed:
            await self._source.wait_for_capacity()
        op = LeaveVolume(self._volume, step, move.group, move.attempt, batches, tuple(removed), self._abort_reason)
        require_success(await self._source.log(op))

    def _step(self, step: Receive, move: Move) -> ReceiveVolume:
        """Build a message to the target. It carries the number of the volume's earlier moves, not counting this one."""
        name, move_count = self._volume_record.name, move.moves - move.is_away
        return ReceiveVolume(self._volume, step, name, catalog.own_group(self._txn), move_count, move.attempt)

    async def _complete(self, group: int, step: ReceiveVolume) -> None:
        """Repeat a step while the target reports more work in `Result.count`. Raises at the first failure, without retrying."""
        while (result := (await self._source.send(group, step)).result).count:
            pass
        require_success(result)

    # --- up to the commit ---

    async def _copy_or_abort(self, move: Move) -> None:
        if not self._abort_reason:
            try:
                await self._copy(move)
            except (FsError, CorruptState) as error:
                self.abort(_error_text(error))
        if self._abort_reason and (move := self._move).phase in moves.UNCOMMITTED:
            await self._log_step(Leave.ABORT, move)
            _log.warning("the move of a volume was aborted", volume=self._volume, group=move.group, why=self._abort_reason)
        self._abort_reason = ""

    async def _copy(self, move: Move) -> None:
        """Begin a new attempt, send all keys, and commit. Raises FsError if the attempt has failed."""
        await self._log_step(Leave.BEGIN, move)
        move = self._move
        self.sent = 0
        self._changed = {}
        try:
            # Raise the target's counters first. A target that was restored from a backup could otherwise reuse the numbers of
            # the arriving volume or its ACLs.
            await self._send_with_retries(move.group, RaiseNumbers(volumes.counters(self._txn), 0))
            sent_ns = self._source.steady_ns()
            while (answer := await self._send_with_retries(move.group, self._step(Receive.BEGIN, move))).result.count:
                sent_ns = self._source.steady_ns()
            batches = _Batches(self._step(Receive.KEYS, move), lambda step: self._send_with_retries(move.group, step))
            # The offset between the two groups' steady times. It is deliberately overestimated, so that nothing expires early
            # at the target.
            shift_ns = answer.steady_ns - sent_ns
            await self._send_keys(batches, move_keys.scan(self._txn, self._volume), shift_ns)
            if not move.is_away:
                await self._catch_up(batches, shift_ns)
                await self._log_step(Leave.PAUSE, move)
            await self._send_rest(move, batches, shift_ns)
            self._raise_if_aborted()
            await self._log_step(Leave.COMMIT, move, batches=batches.count)
        finally:
            self._changed = None

    async def _catch_up(self, batches: _Batches, shift_ns: int) -> None:
        for _ in range(_ROUNDS_MAX):
            began_s = time.monotonic()
            await self._send_keys(batches, self._take_changed(), shift_ns)
            if time.monotonic() - began_s < _SHORT_ROUND_S or len(self._changed or ()) <= KEYS_MAX:
                self._raise_if_aborted()
                return
        raise FsError(errno.EBUSY, "the volume changes faster than it can be copied; try again when it is less busy")

    async def _send_rest(self, move: Move, batches: _Batches, shift_ns: int) -> None:
        version = self._source.index_applied() + succession.versions_ahead(self._txn)
        try:
            async with asyncio.timeout(PAUSE_S):
                await self._send_keys(batches, self._take_changed(), shift_ns)
                await self._send_with_retries(move.group, RaiseNumbers(volumes.counters(self._txn), version))
        except TimeoutError as error:
            raise FsError(errno.ETIMEDOUT, f"Raft group {move.group} did not take the last changes in {PAUSE_S:g} s") from error

    def _take_changed(self) -> Iterable[bytes]:
        changed, self._changed = self._changed or {}, {}
        return changed

    async def _send_keys(self, batches: _Batches, volume_keys: Iterable[bytes], shift_ns: int) -> None:
        record = self._volume_record
        async for key in paced(volume_keys):
            self._raise_if_aborted()
            for change in move_keys.changes(self._txn, record, key, shift_ns) if key else ():
                self.sent += 1
                if batches.add(*change):
                    await batches.flush()
        await batches.flush()

    def _raise_if_aborted(self) -> None:
        if self._abort_reason:
            raise FsError(errno.ECANCELED, self._abort_reason)

    async def _send_with_retries(self, group: int, step: ReceiveVolume | RaiseNumbers) -> StepAnswer:
        """Send a step until the target has executed it. Raises FsError if the target refuses, or after TARGET_TIMEOUT_S."""
        deadline_s = time.monotonic() + TARGET_TIMEOUT_S
        while time.monotonic() < deadline_s:
            self._raise_if_aborted()
            try:
                answer = await self._source.send(group, step)
            except Unanswered as error:
                self.trouble = str(error)
            else:
                if not answer.result.errno:
                    self.trouble = ""
                    return answer
                self.trouble = f"Raft group {group} refuses: {answer.result.detail}"
                if answer.result.errno != errno.EAGAIN:
                    break
            await asyncio.sleep(RETRY_S)
        raise FsError(errno.EIO, self.trouble)

    async def _discard(self, move: Move) -> None:
        """Have the targets of aborted moves delete their copies, in parallel so that an unreachable target delays no other."""

        async def discard(group: int, count: int, attempt: int) -> None:
            await self._complete(group, ReceiveVolume(self._volume, Receive.DISCARD, moves=count, attempt=attempt))
            await self._log_step(Leave.DISCARDED, replace(move, group=group, attempt=attempt))

        for outcome in await asyncio.gather(*[discard(*aborted_move) for aborted_move in move.aborted], return_exceptions=True):
            if outcome is not None:
                raise outcome

    # --- after the commit ---

    async def _activate(self, move: Move) -> None:
        self._abort_reason = ""
        owner = moves.owner_id(self._txn, self._volume, self._source.cluster_id())
        try:
            await self._complete(move.group, replace(self._step(Receive.ACTIVATE, move), batch=move.batches, owner=owner))
        except FsError as error:
            if error.errno != errno.ESTALE:
                raise
            _log.warning("the target of a move has lost keys; copying them again", volume=self._volume, why=error.detail)
            await self._copy(move)
        else:
            await self._log_step(Leave.ACTIVATED, move)
            _log.info("a volume has moved", volume=self._volume_record.name, group=move.group, keys=self.sent)

    async def _clean_up(self, move: Move) -> None:
        """Remove the moved volume from this group.

        The volume's name is removed last, because this group needs it to refer clients to the target until the catalog is
        updated.
        """
        if not self._left_ns:
            left_ns = self._source.steady_ns()
            await self._remove_keys(move)
            self._left_ns = left_ns
        if (mirrored_ns := self._source.mirrored_ns()) is not None and mirrored_ns < self._left_ns:
            raise FsError(errno.EAGAIN, "a mirror or the backup of the source still has the volume; see `keelfs status`")
        await self._complete(move.group, self._step(Receive.RELEASE, move))
        self._released_ns = self._released_ns or self._source.steady_ns()
        place = catalog.place(self._txn, self._volume_record.name)
        # Wait until this group's copy of the catalog no longer lists the volume here. If the copy is newer than the RELEASE
        # step and still lists the name here, the name belongs to a new volume.
        is_catalog_stale = self._source.catalog_ns() <= self._released_ns
        if is_catalog_stale and place is not None and place.group == catalog.own_group(self._txn):
            raise FsError(errno.EAGAIN, "the catalog does not have the volume's new place yet")
        await self._log_step(Leave.FINISH, move)
        self._left_ns = self._released_ns = 0

    async def _remove_keys(self, move: Move) -> None:
        """Remove the volume's keys in batches, logging at least one entry."""
        batch: list[bytes] = []
        work = 0
        async for key, weight in paced(move_keys.leftovers(self._txn, self._volume)):
            batch += [key] if key else []
            if (work := work + weight) >= _REMOVED_MAX:
                await self._log_step(Leave.REMOVE, move, removed=batch)
                batch, work = [], 0
        await self._log_step(Leave.REMOVE, move, removed=batch)


class _Batches:
    """Gathers changes into the numbered batches of one attempt. The target has received `count` batches."""

    def __init__(self, step: ReceiveVolume, send: Callable[[ReceiveVolume], Awaitable[object]]) -> None:
        self._step = step
        self._send = send
        self._changes: dict[bytes, bytes | None] = {}
        self._bytes = 0
        self.count = 0

    def add(self, key: bytes, value: bytes | None) -> bool:
        """Add a change, and return whether the batch is full."""
        self._changes[key] = value
        self._bytes += len(key) + len(value or b"")
        return len(self._changes) >= KEYS_MAX or self._bytes >= _BATCH_BYTES

    async def flush(self) -> None:
        if not self._changes:
            return
        puts = {key: value for key, value in self._changes.items() if value is not None}
        deleted = tuple([key for key in self._changes if key not in puts])
        await self._send(replace(self._step, batch=self.count, keys=tuple(puts), values=tuple(puts.values()), deleted=deleted))
        self._changes, self._bytes, self.count = {}, 0, self.count + 1


def _error_text(error: Exception) -> str:
    if isinstance(error, CorruptState):
        return f"the metadata is damaged: {error}; run `keelfs fsck`"
    return error.detail if isinstance(error, FsError) else str(error)
