"""The admin calls that move a volume from one Raft group (the source) to another (the target).

MoveVolume, AbortMove and GetMove serve the command. The source calls MoveStep at the target for each step of a move.
"""

from __future__ import annotations

import errno
from dataclasses import replace
from typing import Final

from keelfs.core import entry as ops
from keelfs.core import quarantine
from keelfs.core.cluster import catalog, formats, moves
from keelfs.core.cluster.moves import UNCOMMITTED, Phase
from keelfs.core.model import Volume
from keelfs.core.ops.leave_volume import Leave
from keelfs.core.ops.receive_volume import Receive
from keelfs.metaserver.admin.base_service import answering
from keelfs.metaserver.admin.call import Call
from keelfs.metaserver.admin.group_admin import GroupAdmin
from keelfs.metaserver.background import space
from keelfs.metaserver.errors import AdminError, require_success
from keelfs.metaserver.groups.departure import Unanswered
from keelfs.metaserver.leader.elected_state import ElectedState
from keelfs.metaserver.leader.leader_state import LeaderState
from keelfs.metaserver.replica import log_format
from keelfs.metaserver.settings import check_volume_name
from keelfs.objects.marks import unclaimed_error
from keelfs.protos import admin_pb2

#: The limit on concurrent moves out of one group. Each scans all keys of the group.
COPIES_MAX: Final = 4
#: A target accepts keys only while its free disk space is at least this multiple of `reserve_bytes`. The state file never
#: shrinks, so if a move filled the disk, the target would refuse changes to its other volumes even after an abort. The margin
#: also covers keys that are not on disk yet, and the removal of the partial copy.
_RESERVES: Final = 4
_STEPS: Final = ("receive_volume", "raise_numbers", "leave_volume")


class MoveAdmin(GroupAdmin):
    """The part of AdminService about moves."""

    @answering
    async def MoveVolume(self, request: admin_pb2.MoveVolumeRequest, call: Call) -> admin_pb2.MoveStatus:
        volume = await self._current_volume(request.volume)
        leader_state = self._owner_state()
        await self._begin(leader_state, volume, request.group, call.identity, replace_copy=request.replace_copy)
        return self._move_status(leader_state, volume)

    @answering
    async def AbortMove(self, request: admin_pb2.AbortMoveRequest, call: Call) -> admin_pb2.MoveStatus:
        volume = await self._current_volume(request.volume)
        leader_state = self._owner_state()
        await self._abort(leader_state, volume, call.identity, force=request.force)
        return self._move_status(leader_state, volume)

    @answering
    async def GetMove(self, request: admin_pb2.GetMoveRequest, context: object) -> admin_pb2.MoveStatus:
        return self._move_status(self._leader_state(), await self._current_volume(request.volume))

    async def _current_volume(self, name: str) -> Volume:
        """Find a volume at the leader, even while a move has paused it."""
        self._leader_state()
        await self._read_barrier()
        return self._find(name, frozen=True)

    def _move_status(self, leader_state: ElectedState, volume: Volume) -> admin_pb2.MoveStatus:
        move = moves.find(self._txn, volume.id)
        reply = admin_pb2.MoveStatus(group=self._resources.config.group, phase=move.phase.word, aborted=move.why)
        reply.other_group = move.group if move.is_under_way else 0
        if isinstance(leader_state, LeaderState) and (departure := leader_state.moving.departures.get(volume.id)) is not None:
            reply.keys_sent, reply.trouble = departure.sent, departure.trouble
        return reply

    async def _begin(self, leader_state: LeaderState, volume: Volume, group: int, by: str, *, replace_copy: bool) -> None:
        """Begin moving a volume to `group`, unless it is already there or moving there. Raises AdminError, FsError."""
        move, target = moves.find(self._txn, volume.id), catalog.group(self._txn, group)
        if group == (move.group if move.phase in UNCOMMITTED else self._resources.config.group):
            return
        copies = sum(moves.find(self._txn, volume_id).phase in UNCOMMITTED for volume_id in leader_state.moving.departures)
        refusals = {
            f"there is no Raft group {group}; `keelfs cluster group list` shows the groups": target is None,
            f"Raft group {group} is drained; choose another, or use `keelfs cluster group add`": target and target.draining,
            "it is being loaded or destroyed": not volume.is_live,
            unclaimed_error(volume.name): self._resources.starts.is_unclaimed(volume.id),
            f"it is moving to Raft group {move.group}; wait for that, or use --abort": move.phase in UNCOMMITTED,
            f"its move from Raft group {move.group} has not finished; wait for that": move.phase is Phase.ARRIVED,
            f"{copies} volumes are leaving its Raft group already; wait for one of them": copies >= COPIES_MAX,
        }
        if reason := next((text for text, applies in refusals.items() if applies), ""):
            raise AdminError(
                errno.EINVAL if target is None else errno.EBUSY, "refused", f"cannot move {volume.name!r}: {reason}"
            )
        if replace_copy:
            await self._remove_copy(leader_state, volume, group)
        result = await leader_state.writes.call(ops.LeaveVolume(volume.id, Leave.BEGIN, group), by=by)
        # ESTALE is not an error if a concurrent command has begun the same move.
        if result.errno != errno.ESTALE or moves.find(self._txn, volume.id).group != group:
            require_success(result)

    async def _remove_copy(self, leader_state: LeaderState, volume: Volume, group: int) -> None:
        """Remove an outdated copy of the volume from `group`.

        A group never removes such a copy by itself, because clients may have written to it.
        """
        step = ops.LeaveVolume(volume.id, Leave.OUTDATED, self._resources.config.group, created_ns=volume.created_ns)
        try:
            if quarantine.find(self._txn, volume.id) is not None:
                reason = "the volume is in quarantine, and the copy may be all that is sound"
            else:
                result = (await leader_state.moving.send(group, step)).result
                # Other errors mean that there is no outdated copy.
                reason = result.detail if result.errno == errno.EBUSY else ""
        except Unanswered as error:
            reason = str(error)
        if reason:
            raise AdminError(
                errno.EBUSY, "refused", f"cannot remove the copy of {volume.name!r} in Raft group {group}: {reason}"
            )

    async def _abort(self, leader_state: LeaderState, volume: Volume, by: str, *, force: bool) -> None:
        """Abort a volume's move. With `force`, the target stops waiting for a source that is lost."""
        move = moves.find(self._txn, volume.id)
        if (departure := leader_state.moving.departures.get(volume.id)) is not None:
            departure.abort("an administrator has aborted it")
        if move.phase is Phase.ARRIVED and force:
            release = ops.ReceiveVolume(volume.id, Receive.RELEASE, volume.name, moves=move.moves - 1)
            while (result := await self._receive(leader_state, release, by)).count:
                pass
            require_success(result)

    @answering
    async def MoveStep(self, request: admin_pb2.MoveStepRequest, call: Call) -> admin_pb2.MoveStepReply:
        leader_state = self._leader_state()
        kind = request.step.WhichOneof("op") or ""
        op = log_format.READERS[kind](getattr(request.step, kind)) if kind in _STEPS else None
        is_local_step = isinstance(op, ops.LeaveVolume) and op.step != Leave.OUTDATED
        if op is None or is_local_step or request.group != self._resources.config.group:
            message = f"this is not a step of a move to Raft group {self._resources.config.group}"
            raise AdminError(errno.EINVAL, "invalid", message)
        if not catalog.exists(self._txn):
            result = ops.Result(errno.EAGAIN, "it has not copied the catalog yet")
        elif isinstance(op, ops.ReceiveVolume) and op.step in (Receive.BEGIN, Receive.KEYS) and self._is_older(request.format):
            result = ops.Result(errno.EBUSY, "its state has an older format than the volume; run `keelfs cluster finalize`")
        elif isinstance(op, ops.ReceiveVolume):
            result = await self._receive(leader_state, replace(op, owner_in=self._resources.cluster_id()), call.identity)
        else:
            result = await leader_state.writes.call(op, by=call.identity)
        steady_ns = self._resources.time.steady_ns()
        return admin_pb2.MoveStepReply(errno=result.errno, detail=result.detail, has_more=result.count > 0, steady_ns=steady_ns)

    def _is_older(self, other_format: int) -> bool:
        return formats.of_state(self._txn) < other_format

    def _disk_shortage(self) -> str:
        config = self._resources.config
        free, required = space.free_bytes(config.data_dir), _RESERVES * config.reserve_bytes
        return f"its disk has {free >> 20} MiB free, and a move must leave {required >> 20} MiB" if free < required else ""

    async def _receive(self, leader_state: ElectedState, op: ops.ReceiveVolume, by: str) -> ops.Result:
        if op.step in (Receive.BEGIN, Receive.KEYS) and (shortage := leader_state.writes.space_short or self._disk_shortage()):
            return ops.Result(errno.ENOSPC, f"{shortage}; free space there, or choose another group")
        if op.step != Receive.ACTIVATE and self._resources.pressure.overloaded:
            await self._resources.pressure.below_limit()
        # After this step, the source forgets the volume's name. The catalog must list the volume's new group by then, or
        # clients could not find the volume.
        if op.step == Receive.RELEASE and not await leader_state.catalog.settle(check_volume_name(op.name)):
            return ops.Result(errno.EAGAIN, "the first Raft group has not recorded the volume's new place yet")
        result = await leader_state.writes.call(op, by=by)
        # After this answer, the source and its mirrors delete their copies of the volume. So the target's mirrors and backup
        # must have the volume first.
        if op.step == Receive.ACTIVATE and not result.errno:
            assert isinstance(leader_state, LeaderState), "a mirror refuses every step"
            since, mirrors = moves.find(self._txn, op.volume).since, leader_state.followed_by.progress()
            if any(position.index < since and not position.lapsed for position in mirrors):
                return ops.Result(errno.EAGAIN, "a mirror of the target lacks the volume; see `keelfs mirror list`")
            if not leader_state.archiver.has(since):
                return ops.Result(errno.EAGAIN, "the backup of the target lacks the volume; see `keelfs status`")
        return result
