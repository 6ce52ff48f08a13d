"""The Mirror service.

It reports a mirror's status, sets its store and promotes it, lists a source's mirrors, and answers calls between clusters. The
*owner* is the cluster that accepts writes: the source, or a mirror after its promotion.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import AsyncGenerator
from contextlib import aclosing
from functools import cached_property
from typing import Final

from keelfs.base.log import get_logger
from keelfs.core import entry as ops
from keelfs.core import reads
from keelfs.core.access.grant import Mode, Role
from keelfs.core.cluster import chosen, mirror, positions, succession
from keelfs.core.data import digests
from keelfs.metaserver.admin import file_search
from keelfs.metaserver.admin.base_service import AdminPortService, answering, not_leader, streaming
from keelfs.metaserver.admin.call import Call
from keelfs.metaserver.changelog.block import Damaged
from keelfs.metaserver.errors import AdminError
from keelfs.metaserver.leader.elected_state import ElectedState
from keelfs.metaserver.leader.leader_state import LeaderState
from keelfs.metaserver.leader.mirror_state import MirrorState
from keelfs.metaserver.mirror import (
    addressee,
    local_uses,
    missing_data,
    new_source,
    node_grants,
    owner_index,
    promotion,
    switchover,
)
from keelfs.metaserver.mirror.follower import Follower
from keelfs.metaserver.mirror.mirror_store import require_data
from keelfs.metaserver.mirror.other_cluster import CallFailed, OtherCluster
from keelfs.metaserver.replica import distances
from keelfs.metaserver.session.endings import Ending
from keelfs.metaserver.settings import check_store, check_volume_name
from keelfs.protos import changelog_pb2, changelog_pb2_grpc
from keelfs.protos.lease_times import LEASE_S
from keelfs.protos.meta_pb2 import End

_log = get_logger(__name__)

#: How long a planned promotion waits for entries that the source has acknowledged and this cluster lacks.
CATCH_UP_S: Final = 20.0
# The timeout for fencing the source is this much longer than the lease period, because the source may wait a whole lease
# period for a dead leaseholder.
_FENCE_S: Final = 5.0
_POLL_S: Final = 0.05
_LAG_WAIT_S: Final = 3.0
_COPY_WAIT_S: Final = 10.0
#: A source whose nodes answer counts as lost if it has no leader for this long.
_ELECTION_S: Final = 5.0
_DIGESTS_MAX: Final = 1024
_DIGESTS_BYTES_MAX: Final = 1 << 20
#: Ends all streams after the store has changed, because mounts learn the location of the data only when they attach.
MOVED: Final = Ending(End.UNAVAILABLE, "store-moved", "the mirror's store was changed; resume the session")


class MirrorService(AdminPortService, changelog_pb2_grpc.MirrorServicer):
    """Implements Mirror of protos/changelog.proto."""

    _promotions = 0  # the calls of Promote in progress

    @cached_property
    def _searching(self) -> asyncio.Lock:
        return asyncio.Lock()

    # --- for the operator of a mirror ---

    @answering
    async def Status(self, request: changelog_pb2.MirrorStatusRequest, call: Call) -> changelog_pb2.MirrorStatusReply:
        if succession.pause(self._txn) is not None:
            await self._read_barrier()  # the mirror takes over based on this reply, so a deposed leader must not send it
        leader_state, mirror_info = self._leader_state(), mirror.find(self._txn)
        if not isinstance(leader_state, MirrorState) or mirror_info is None or succession.pause(self._txn) is not None:
            reply = self._status_of_owner(leader_state)
            watch = leader_state.missing if isinstance(leader_state, LeaderState) else None
            reply.missing.extend(await missing_data.statuses(self._txn, watch, shows_names=call.role is Role.ADMIN))
            if request.ask_owner_index and not reply.replaced_by:
                await self._await_grace_periods()
                await self._collect_journals()
                reply.owner_index = self._resources.position()
            return reply
        reply = leader_state.status(mirror_info)
        reply.epoch, reply.site = succession.epoch(self._txn), mirror_info.site or self._resources.cluster_id()
        reply.only.extend(await leader_state.copying.names(mirror_info))
        if request.ask_source:
            reply.source_answer = await self._ask_source(mirror_info)
        if request.ask_owner_index:
            reply.owner_index = await owner_index.ask(self._resources, mirror_info)
        return reply

    def _source(self, mirror_info: mirror.Mirror) -> aclosing[OtherCluster]:
        to = addressee.source_or_heir(self._txn, mirror_info.cluster)
        return aclosing(OtherCluster(mirror_info.source, self._resources.config.tls, to=to))

    async def _ask_source(self, mirror_info: mirror.Mirror) -> changelog_pb2.SourceAnswer.ValueType:
        """Find out whether the source answers. The follower's trouble does not tell, because it may have a local cause."""
        until_s = self._resources.clock() + _ELECTION_S
        async with self._source(mirror_info) as source:
            while True:
                try:
                    status = await source.call("Status", changelog_pb2.MirrorStatusRequest())
                except CallFailed as error:
                    if error.reason not in ("", "not-leader", "starting"):
                        return changelog_pb2.SOURCE_ANSWER_RUNNING
                    if not error.reason or self._resources.clock() > until_s:
                        return changelog_pb2.SOURCE_ANSWER_NONE
                    await asyncio.sleep(_POLL_S)
                else:
                    return changelog_pb2.SOURCE_ANSWER_FENCED if status.replaced_by else changelog_pb2.SOURCE_ANSWER_RUNNING

    def _status_of_owner(self, leader_state: ElectedState) -> changelog_pb2.MirrorStatusReply:
        """Return the status of a cluster that is not a mirror, including its predecessor and its successor as the owner."""
        reply = changelog_pb2.MirrorStatusReply(epoch=succession.epoch(self._txn), unfinished=switchover.unfinished(self._txn))
        predecessor, fence = succession.predecessor(self._txn), succession.fence(self._txn)
        if predecessor is not None and isinstance(leader_state, LeaderState) and leader_state.predecessor is not None:
            reply.replaces, reply.fenced = predecessor.source, leader_state.predecessor.fenced
            reply.trouble, reply.former_store = leader_state.predecessor.trouble, predecessor.former_store
        if isinstance(leader_state, LeaderState):
            reply.awaited.extend(leader_state.awaited.statuses())
        if isinstance(leader_state, MirrorState):
            reply.trouble = leader_state.follower.source_report.trouble
        if fence is not None:
            reply.handing_over = bool(fence.former_store)
            reply.replaced_by, reply.replaced_by_cluster = fence.source, fence.cluster
            reply.replaced_at = fence.index or fence.at - 1
        return reply

    @answering
    async def Promote(self, request: changelog_pb2.PromoteRequest, call: Call) -> changelog_pb2.PromoteReply:
        self._promotions += 1
        try:
            return await self._promote(request, call)
        finally:
            self._promotions -= 1

    async def _promote(self, request: changelog_pb2.PromoteRequest, call: Call) -> changelog_pb2.PromoteReply:
        leader_state, mirror_info = self._leader_state(), mirror.find(self._txn)
        if mirror_info is None or not isinstance(leader_state, MirrorState) or succession.pause(self._txn) is not None:
            backups_pending = leader_state.owns_data() and mirror.intended_backup_store(self._txn)
            if backups_pending and (predecessor := succession.predecessor(self._txn)):
                # Already promoted. Report success, so that a repeated command continues with its remaining steps.
                return changelog_pb2.PromoteReply(index=predecessor.index, epoch=predecessor.epoch)
            return await self._take_back(leader_state, force=request.force)
        if mirror_info.halted and not request.force:
            raise AdminError(errno.EIO, "halted", f"{mirror_info.halted}; use --force to promote with the data that is here")
        if not request.force:
            require_data(mirror_info, nearly=True)
        follower = leader_state.follower
        complete = self._has_reached_fence(follower)
        if not complete and not request.force:
            await self._require_way_to_catch_up(mirror_info, follower)
            await self._require_small_lag(leader_state)
        # Fence the source even if its fence record has already arrived here, because the source may since have become the owner
        # again (`_take_back`).
        if not request.force and await self._fence_source(mirror_info, follower):
            await self._catch_up(follower)
            complete = True
        elif not request.force:
            await self._await_copying()
        async with follower.proposing:  # the source's entries must not be applied between this check and EndMirror
            mirror_info = mirror.find(self._txn)
            if mirror_info is None:
                raise AdminError(errno.EINVAL, "no-mirror", "another command has just promoted this cluster")
            if not request.force:
                require_data(mirror_info)
            end = ops.EndMirror(
                self._resources.cluster_id(),
                mirror_info.source,
                mirror_info.index,
                mirror_info.digest,
                spread=distances.spread(),
            )
            end = mirror.with_own_store(mirror_info, end, is_handed_over=complete)
            result = await leader_state.writes.call(end, by=call.identity)
        if result.errno:
            raise AdminError(result.errno, "refused", result.detail)
        _log.warning(
            "this cluster has replaced its source", source=mirror_info.source, index=mirror_info.index, complete=complete
        )
        # The caller's next step is to adopt the objects, which the leader refuses while it still acts as a mirror. So wait
        # until this node has switched to leading as the owner.
        await self._leadership.settled()
        return changelog_pb2.PromoteReply(index=mirror_info.index, epoch=result.first, complete=complete)

    async def _require_way_to_catch_up(self, mirror_info: mirror.Mirror, follower: Follower) -> None:
        """Raise AdminError if a running source would be fenced in vain, which would leave no site that accepts writes."""
        if follower.source_report.needs_copy and await self._ask_source(mirror_info) == changelog_pb2.SOURCE_ANSWER_RUNNING:
            text = (
                f"nothing was promoted, because this mirror cannot get its source's changes: {follower.source_report.trouble}"
            )
            raise AdminError(errno.EIO, "halted", text)

    async def _take_back(self, leader_state: ElectedState, *, force: bool) -> changelog_pb2.PromoteReply:
        """Let a fenced source own its data again, because its successor was never promoted or is gone. Raises AdminError."""
        fence = succession.fence(self._txn)
        if fence is None:
            awaited = self._owner_state().awaited
            state = awaited.explanation() if awaited.is_waiting else "accepts writes already"
            raise AdminError(errno.EINVAL, "no-mirror", f"this cluster is not a mirror, and {state}")
        owner = await promotion.successor(self._resources)
        if owner is not None:
            text = f"cluster {owner.cluster} at {owner.admins} is running and owns the data; promote its mirror"
            raise AdminError(errno.EEXIST, "replaced", text)
        if not force:
            text = f"{succession.text(fence)}. If that cluster was never promoted, or no longer exists, use --force"
            raise AdminError(errno.EBUSY, "replaced", text)
        result = await leader_state.writes.call(ops.EndMirror(self._resources.cluster_id(), spread=distances.spread()))
        if result.errno:
            raise AdminError(result.errno, "refused", result.detail)
        _log.warning("this cluster owns its data again", instead_of=fence.cluster, epoch=result.first)
        self._leadership.renew(heard=[position.cluster for position in positions.all_positions(self._txn)])
        return changelog_pb2.PromoteReply(index=self._resources.last_record(), epoch=result.first, complete=True)

    @answering
    async def Follow(self, request: changelog_pb2.FollowOwnerRequest, context: object) -> changelog_pb2.FollowOwnerReply:
        leader_state, mirror_info = self._leader_state(), mirror.find(self._txn)
        if not isinstance(leader_state, MirrorState) or mirror_info is None:
            raise AdminError(errno.EINVAL, "no-mirror", "this cluster is not a mirror")
        if mirror_info.cluster == request.cluster:
            return changelog_pb2.FollowOwnerReply(index=mirror_info.index)  # it follows that cluster already
        positions.check(self._resources.cluster_id(), request.source)
        try:
            if not request.cluster and await new_source.answers_at(self._resources, mirror_info.cluster, request.source):
                await new_source.relocate(self._resources, mirror_info.cluster, request.source)
                return changelog_pb2.FollowOwnerReply(index=mirror_info.index)
            owner = request.cluster or await new_source.successor_at(self._resources, mirror_info.cluster, request.source)
            index = await new_source.switch_source(self._resources, leader_state.follower.proposing, request.source, owner)
        except CallFailed as error:
            raise AdminError(
                errno.EAGAIN, "unreachable", f"the cluster at {request.source} cannot be asked: {error}"
            ) from error
        except Damaged as error:
            raise AdminError(errno.EIO, "damaged", str(error)) from error
        return changelog_pb2.FollowOwnerReply(index=index)

    async def _require_small_lag(self, leader_state: MirrorState) -> None:
        """Raise AdminError if this mirror is still far behind after a short wait.

        Once fenced, a live source accepts no writes, so the outage would last until the mirror has caught up.
        """
        until_s = self._resources.clock() + _LAG_WAIT_S
        while (lag_s := self._lag_s(leader_state)) > promotion.LATE_MAX_S:
            if self._resources.clock() < until_s:  # after a long pause, the first status from the source is briefly outdated
                await asyncio.sleep(_POLL_S)
                continue
            text = f"this mirror is {lag_s} s behind, and its source would accept no writes until it has caught up"
            raise AdminError(errno.EAGAIN, "behind", f"{text}. Nothing was changed; try again later, or use --force")

    def _lag_s(self, leader_state: MirrorState) -> int:
        """How many seconds this mirror is behind its source; 0 when the source cannot be reached."""
        position, report = mirror.find(self._txn), leader_state.follower.source_report
        if position is None or report.trouble or report.index <= mirror.complete_up_to(self._txn)[0]:
            return 0
        return leader_state.lag.of(position).data_ms // 1000

    def _has_reached_fence(self, follower: Follower) -> bool:
        """Whether the source is fenced for this cluster and every earlier record is here. Raises AdminError if it is fenced for
        another cluster."""
        fence = follower.replaced
        if fence is not None and fence.cluster != self._resources.cluster_id():
            text = f"cluster {fence.cluster} at {fence.source} has replaced the source already"
            raise AdminError(errno.EEXIST, "replaced", text)
        return fence is not None

    async def _fence_source(self, mirror_info: mirror.Mirror, follower: Follower) -> bool:
        """Make the source refuse writes.

        Returns False if the source is unreachable. Raises AdminError if it is alive but cannot be fenced.
        """
        owner = changelog_pb2.StandingReply(
            epoch=succession.epoch(self._txn) + 1,
            cluster=self._resources.cluster_id(),
            admins=self._resources.admins(),
            clients=self._resources.clients(),
        )
        try:
            async with self._source(mirror_info) as source:
                await source.call(
                    "Replace", changelog_pb2.ReplaceRequest(cluster=mirror_info.cluster, owner=owner), LEASE_S + _FENCE_S
                )
                # Follow the source directly, because an intermediate mirror does not forward the fence record.
                follower.prefer(source.leader)
        except CallFailed as error:
            if follower.source_report.trouble and error.reason in ("", "not-leader"):
                return False
            raise AdminError(
                errno.EBUSY,
                "source-alive",
                f"the source {mirror_info.source} is running, but could not be stopped: {error}; try again, or use --force",
            ) from error
        return True

    async def _catch_up(self, follower: Follower) -> None:
        """Wait until this mirror has everything that the source acknowledged before its fence. Raises AdminError."""
        try:
            async with asyncio.timeout(CATCH_UP_S):
                while not self._has_reached_fence(follower) or not self._has_all():  # noqa: ASYNC110  # no event
                    await asyncio.sleep(_POLL_S)
        except TimeoutError as error:
            mirror_info = mirror.find(self._txn)
            index = mirror_info.index if mirror_info else 0
            raise AdminError(
                errno.EAGAIN,
                "behind",
                f"the source accepts no writes, but this mirror still lacks changes (index {index} of "
                f"{follower.source_report.index}): promote it again; with --force, the missing changes are lost",
            ) from error

    async def _await_copying(self) -> None:
        """Give the copying process time to report. It confirms each entry a moment later, even one that brings no data."""
        until_s = self._resources.clock() + _COPY_WAIT_S
        while not self._has_all() and self._resources.clock() < until_s:  # noqa: ASYNC110  # no event
            await asyncio.sleep(_POLL_S)

    def _has_all(self) -> bool:
        """Whether this mirror has the file data of all entries that it has applied."""
        mirror_info = mirror.find(self._txn)
        return mirror_info is None or mirror.complete_up_to(self._txn)[0] >= mirror_info.index

    # --- a mirror's own store, and the process that fills it ---

    @answering
    async def SetStore(self, request: changelog_pb2.SetStoreRequest, context: object) -> changelog_pb2.SetStoreReply:
        if request.url:
            check_store(request.url)
        try:
            chosen.directories(request.only)
        except ValueError as error:
            raise AdminError(errno.EINVAL, "bad-choice", "a directory is chosen as VOLUME//PATH or VOLUME/INODE") from error
        for directory in request.only:  # the source would refuse reports with invalid names
            check_volume_name(directory.partition("/")[0])
        leader_state = self._leader_state()
        await leader_state.copying.set_store(request.url, tuple(request.only))
        leader_state.tables.streams.end_all(MOVED)
        return changelog_pb2.SetStoreReply()

    @answering
    async def Arrived(self, request: changelog_pb2.ArrivedRequest, context: object) -> changelog_pb2.ArrivedReply:
        return self._leader_state().copying.arrived(request.after)

    @answering
    async def Digests(self, request: changelog_pb2.DigestsRequest, context: object) -> changelog_pb2.DigestsReply:
        await self._read_barrier()
        reply, size = changelog_pb2.DigestsReply(), 0
        for number in request.slices[:_DIGESTS_MAX]:
            reply.digests.append(of_slice := digests.of_slice(self._txn, number))
            if (size := size + len(of_slice)) >= _DIGESTS_BYTES_MAX:
                break
        return reply

    @answering
    async def Copied(self, request: changelog_pb2.CopyReport, context: object) -> changelog_pb2.CopyReportReply:
        await self._leader_state().copying.report(request)
        return changelog_pb2.CopyReportReply()

    # --- data that is only in the other site's store ---

    @answering
    async def Surveyed(self, request: changelog_pb2.Survey, context: object) -> changelog_pb2.SurveyReply:
        self._owner_state().missing.report(request)
        return changelog_pb2.SurveyReply()

    @streaming
    async def FindFiles(
        self, request: changelog_pb2.FindFilesRequest, context: object
    ) -> AsyncGenerator[changelog_pb2.FoundFiles]:
        self._leader_state()
        if not len(request.slices) == len(request.starts) == len(request.ends):
            raise AdminError(errno.EINVAL, "invalid", "each range needs a slice, a start and an end")
        async with self._searching, aclosing(file_search.search(self._resources, request)) as pieces:
            async for piece in pieces:
                yield piece

    # --- for the operator of a source ---

    @answering
    async def List(self, request: changelog_pb2.ListMirrorsRequest, context: object) -> changelog_pb2.ListMirrorsReply:
        leader_state = None if mirror.find(self._txn) is not None else self._leader_state()
        mirrors = leader_state.followed_by.statuses() if isinstance(leader_state, LeaderState) else ()
        return changelog_pb2.ListMirrorsReply(mirrors=mirrors)

    @answering
    async def Forget(self, request: changelog_pb2.ForgetMirrorRequest, context: object) -> changelog_pb2.ForgetMirrorReply:
        mirrors = self._owner_state().followed_by
        matches = [
            position.cluster
            for position in mirrors.progress()
            if request.cluster and position.cluster.startswith(request.cluster)
        ]
        if len(matches) != 1:
            text = f"{len(matches) or 'no'} known mirrors have an id that begins with {request.cluster[:64]!r}"
            raise AdminError(errno.ENOENT, "no-mirror", text)
        await mirrors.forget(matches[0])
        _log.warning("a mirror was forgotten: nothing is kept for it any more", mirror=matches[0])
        return changelog_pb2.ForgetMirrorReply(cluster=matches[0])

    @answering
    async def Proceed(self, request: changelog_pb2.ProceedRequest, call: Call) -> changelog_pb2.ProceedReply:
        awaited = self._owner_state().awaited
        if mirrors := [status.cluster for status in awaited.statuses()]:
            await awaited.proceed()
            _log.warning("this cluster goes on without an answer of its mirrors", mirrors=mirrors, by=call.identity)
        await self._await_mirrors()
        if (fence := succession.fence(self._txn)) is not None:
            raise AdminError(errno.EROFS, "replaced", succession.text(fence))
        return changelog_pb2.ProceedReply()

    @answering
    async def HandOver(self, request: changelog_pb2.HandOverRequest, call: Call) -> changelog_pb2.HandOverReply:
        leader_state = self._owner_state()
        fence = await switchover.checked_fence(self._resources, leader_state.followed_by, request)
        if not request.check_only:
            async with leader_state.leasing.suspended(*[volume.id for volume in reads.volumes(self._txn)]):
                # The wait for the journals also returns when the leadership ends, and some may then be missing.
                if leader_state.has_ended:
                    raise not_leader(self.leader_admin())
                _log.info("this cluster hands its data over to a mirror", mirror=fence.cluster, at=fence.source)
                # Log the fence with the time 0, which leaves the state's time unchanged. That time must stay equal to the
                # mirror's.
                await promotion.log_alone(self._resources, fence, 0, call.identity)
        return changelog_pb2.HandOverReply()

    # --- for other clusters ---

    @answering
    async def Report(self, request: changelog_pb2.ReportRequest, call: Call) -> changelog_pb2.ReportReply:
        leader_state = self._leader_state()
        if not request.node or call.grants[0].mode is not Mode.READ_WRITE:
            request.node = call.identity
        if isinstance(leader_state, MirrorState):
            return await leader_state.reports.forward_report(request)
        node_grants.require_may_report(self._resources, request.cluster, request.node)
        reply = await leader_state.followed_by.report(
            request.cluster,
            request.admins,
            request.index,
            request.now_ns,
            metadata_index=request.metadata_index,
            through=request.through,
            node=request.node,
            held=positions.holdings_in(request),
            trouble=request.trouble,
            verdict=(request.health, request.problem),
        )
        async with leader_state.granting:
            await node_grants.add_own(self._resources, leader_state.writes)
        reply.used_recorded = await local_uses.record(self._txn, leader_state.writes, request)
        reply.cluster, reply.admins = self._resources.cluster_id(), self._resources.admins()
        return reply

    @answering
    async def Standing(self, request: changelog_pb2.StandingRequest, context: object) -> changelog_pb2.StandingReply:
        predecessor, mirror_info = succession.predecessor(self._txn), mirror.find(self._txn)
        if predecessor is None or predecessor.cluster != request.cluster:
            return changelog_pb2.StandingReply(mirror=await self._still_mirror() if request.confirm else None)
        reply = promotion.standing(self._resources, predecessor)
        if mirror_info is not None:  # this cluster is now a mirror, so name its source as the owner
            reply.cluster, reply.admins = mirror_info.cluster, mirror_info.source
        return reply

    async def _still_mirror(self) -> changelog_pb2.StillMirror | None:
        """Confirm that this cluster is a mirror. Only its leader knows whether a promotion is under way."""
        if isinstance(leader_state := self._leadership.leader_state, MirrorState):
            await self._read_barrier()
            if not (leader_state.has_ended or self._promotions) and mirror.find(self._txn) is not None:
                return changelog_pb2.StillMirror(cluster=self._resources.cluster_id(), epoch=succession.epoch(self._txn))
        return None

    @answering
    async def Replace(self, request: changelog_pb2.ReplaceRequest, context: object) -> changelog_pb2.ReplaceReply:
        self._leader_state()
        mirror_info = mirror.find(self._txn)
        if request.cluster != self._resources.cluster_id() and not addressee.is_rebuilt_for(self._txn, request):
            text = f"this is cluster {self._resources.cluster_id()}, not {request.cluster[:64]}"
            raise AdminError(errno.EINVAL, "other-cluster", text)
        if mirror_info is not None:
            pause, last_switchover = succession.pause(self._txn), succession.switchover(self._txn)
            successor = pause or (
                mirror_info if last_switchover is not None and last_switchover.cluster == request.cluster else None
            )
            if successor is not None and successor.cluster != request.owner.cluster:  # the caller has missed a switchover
                raise AdminError(
                    errno.EEXIST, "refused", f"cluster {successor.cluster} at {successor.source} was promoted before"
                )
            raise AdminError(errno.EINVAL, "is-mirror", "this cluster is a mirror, and owns no data")
        if request.owner.cluster == request.cluster:
            raise AdminError(errno.EINVAL, "refused", "a cluster cannot replace itself")
        # Recall all leases first: after the fence, this cluster would refuse the changes that leaseholders have not sent yet.
        async with self._owner_state().leasing.suspended(*[volume.id for volume in reads.volumes(self._txn)]):
            return changelog_pb2.ReplaceReply(index=(await promotion.fence(self._resources, request.owner)).first)
