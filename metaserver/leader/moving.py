"""Connects volume moves to one leadership: it runs the departures, and loads or unloads the sessions of moved volumes.

A move freezes its volume, and later unfreezes it. For that volume, freezing acts like the end of a leadership, and unfreezing
like the start of one. So its mounts see an ordinary failover, and other volumes are unaffected.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final, Protocol

from keelfs.core import codec, keys, reads
from keelfs.core.cluster import formats, moves
from keelfs.core.entry import Entry, Item, LeaveVolume, Op, RaiseNumbers, ReceiveVolume, Result
from keelfs.core.model import SessionRecord
from keelfs.core.ops.leave_volume import Leave
from keelfs.metaserver.data.store_watch import StoreWatch
from keelfs.metaserver.groups.calls import UnknownGroup
from keelfs.metaserver.groups.catalog import Catalog
from keelfs.metaserver.groups.departure import Departure, MoveSource, StepAnswer, Unanswered
from keelfs.metaserver.leader.background_work import BackgroundWork
from keelfs.metaserver.leader.leader_tables import LeaderTables
from keelfs.metaserver.leader.leasing import Leasing
from keelfs.metaserver.leader.tasks import LeaderTasks
from keelfs.metaserver.mirror.other_cluster import CallFailed
from keelfs.metaserver.replica import log_format
from keelfs.metaserver.replica.observers import Handlers
from keelfs.metaserver.replica.writes import Writes
from keelfs.metaserver.resources import ServerResources
from keelfs.protos import admin_pb2

_CALL_S: Final = 5.0


class MovingLeader(Protocol):
    """The part of LeaderState that moves use."""

    writes: Writes
    tables: LeaderTables
    stores: StoreWatch
    background: BackgroundWork

    @property
    def leasing(self) -> Leasing: ...

    def copied_ns(self) -> int | None: ...


class Moving:
    """Runs the volume moves of one leadership. `departures` has the outgoing moves, by volume."""

    def __init__(self, resources: ServerResources, serving: MovingLeader, tasks: LeaderTasks, catalog: Catalog) -> None:
        self._txn = store = resources.store
        self._serving = serving
        self._tasks = tasks
        self._steady_ns = resources.time.steady_ns
        self._calls = catalog.calls
        self._source = MoveSource(
            store,
            lambda: store.index_applied,
            self._log_step,
            self.send,
            resources.time.steady_ns,
            serving.copied_ns,
            resources.cluster_id,
            lambda: catalog.current_ns,
            resources.pressure.wait_for_capacity,
        )
        self.departures: Final[dict[int, Departure]] = {}

    def start(self) -> None:
        """Continue the moves of earlier leaders."""
        for volume, move in moves.all_moves(self._txn):
            if move.is_under_way or move.aborted:
                self._depart(volume)

    @property
    def handlers(self) -> Handlers:
        return dict.fromkeys((LeaveVolume, ReceiveVolume), self._on_step)

    def written(self, entry: Entry, writes: Sequence[bytes]) -> None:
        for departure in self.departures.values():
            departure.written(entry, writes)

    def _on_step(self, item: Item, result: Result) -> None:
        assert isinstance(item.op, LeaveVolume | ReceiveVolume)
        volume = item.op.volume
        # For a step of a move, `first` is set if the step has frozen or unfrozen the volume.
        if result.first:
            if moves.is_frozen(self._txn, volume):
                self._unload(volume)
            else:
                self._take_over(volume)
        if isinstance(item.op, LeaveVolume):
            self._depart(volume)

    async def _log_step(self, op: Op) -> Result:
        # After the pause, the volume's changes are refused here, and the leader of its new group knows nothing of held ones.
        held = self._serving.leasing.held
        if isinstance(op, LeaveVolume) and op.step == Leave.PAUSE and (logged := held.hand_over(op.volume)):
            await logged
        return await self._serving.writes.call(op)

    def _depart(self, volume: int) -> None:
        if volume not in self.departures:
            self.departures[volume] = Departure(self._source, volume)
            self._tasks.start("move", partial(self._run, volume))

    async def _run(self, volume: int) -> None:
        await self.departures[volume].run()
        del self.departures[volume]

    async def send(self, group: int, step: ReceiveVolume | RaiseNumbers | LeaveVolume) -> StepAnswer:
        """Send one step of a move to another Raft group, and return its answer. Raises Unanswered."""
        request = admin_pb2.MoveStepRequest(group=group, format=formats.of_state(self._txn))
        log_format.encode_service_op(request.step, step)
        try:
            reply = await self._calls.call(group, "MoveStep", request, _CALL_S)
        except (CallFailed, UnknownGroup) as error:
            raise Unanswered(f"Raft group {group} does not answer: {error}; check it with `keelfs status`") from error
        return StepAnswer(Result(reply.errno, reply.detail, count=reply.has_more), reply.steady_ns)

    def _sessions_of(self, volume: int) -> list[int]:
        records = self._txn.scan(keys.SESSION)
        return [keys.number_at(key) for key, value in records if codec.root_of_session(value)[0] == volume]

    def _unload(self, volume: int) -> None:
        """Abort a volume's clones and unload its sessions. Their streams have ended already (session/stream_table.py)."""
        self._serving.background.clones.cancel_volume(volume)
        self._serving.tables.sessions.unload(self._sessions_of(volume))

    def _take_over(self, volume: int) -> None:
        serving = self._serving
        sessions: list[SessionRecord] = [session for session in reads.sessions(self._txn) if session.volume == volume]
        serving.tables.reservations.forget_limits(volume)
        serving.stores.reload(volume)
        serving.background.begin_grace(volume)
        serving.tables.sessions.load(sessions, self._steady_ns())
        serving.tables.leases.load([session for session in sessions if not session.dormant])
