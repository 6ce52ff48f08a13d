"""Promotion: how a mirror replaces its source, and how the old source is fenced.

- Before a source with mirrors begins to serve, it asks them whether one has been promoted. So a source that was down is fenced
  before it accepts a write. It waits for unreachable ones only if all its voters were down (awaited_mirrors.py).
- The promoted mirror, called the new owner, keeps notifying the old source until it gets an answer, however long that takes
  (`Predecessor`). The new owner also asks the other mirrors to follow it (`Siblings`).
- The fence is logged as a separate entry, bypassing the write queue. Every acknowledged change precedes the fence, and mirrors
  stop when they reach it.
"""

from __future__ import annotations

import asyncio
import errno
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from typing import Any, Final

from keelfs.base.addresses import hosts_of
from keelfs.base.log import get_logger
from keelfs.base.resolver import resolver
from keelfs.base.retry import Backoff, RetryPolicy
from keelfs.base.tasks import cancel_all
from keelfs.core import entry as ops
from keelfs.core.cluster import positions, succession
from keelfs.core.cluster.positions import MirrorPosition
from keelfs.core.cluster.succession import Handover
from keelfs.core.entry import Result
from keelfs.core.errors import FsError
from keelfs.metaserver.errors import require_success
from keelfs.metaserver.mirror.addressee import Addressee
from keelfs.metaserver.mirror.node_grants import may_be_promoted
from keelfs.metaserver.mirror.other_cluster import CallFailed, OtherCluster
from keelfs.metaserver.replica.applier import log_entry
from keelfs.metaserver.resources import ServerResources
from keelfs.protos import changelog_pb2
from keelfs.raft.errors import ReplicationError

_log = get_logger(__name__)

QUERY_TIMEOUT_S: Final = 3.0
NOTIFY_RETRY_S: Final = 2.0
#: A mirror further behind than this does not start a planned promotion.
LATE_MAX_S: Final = 10
#: The timeout for switching another mirror to this cluster. It is long, because the mirror may have to catch up first.
_SWITCH_TIMEOUT_S: Final = 600.0
#: The pause after the other cluster has refused to be fenced.
_REFUSED_S: Final = 60.0


@dataclass(slots=True)
class Inquiry:
    """What the mirrors have answered, by their IDs. `unpromoted` were still mirrors after they had been asked."""

    unpromoted: set[str] = field(default_factory=set)
    troubles: dict[str, str] = field(default_factory=dict)

    def note(self, cluster: str, reply: changelog_pb2.StandingReply, epoch: int) -> None:
        """Judge a reply that names no successor. `epoch` is that of the asking cluster."""
        if reply.mirror.cluster == cluster and reply.mirror.epoch <= epoch:
            self.unpromoted.add(cluster)
        elif reply.mirror.cluster == cluster:
            self.troubles[cluster] = "it follows a later owner of the data"
        else:
            self.troubles[cluster] = "a server answers there, but does not confirm that it is still this mirror"


async def successor(resources: ServerResources, inquiry: Inquiry | None = None) -> Any:
    """Ask the mirrors whether one has replaced this cluster. Returns its StandingReply, or None if none confirms in time."""
    request = changelog_pb2.StandingRequest(cluster=resources.cluster_id(), confirm=inquiry is not None)
    answers, epoch = inquiry or Inquiry(), succession.epoch(resources.store)

    async def ask(position: MirrorPosition, other: OtherCluster, node: str) -> Any:
        try:
            reply = await other.call_node(node, "Standing", request, QUERY_TIMEOUT_S)
        except CallFailed as error:
            answers.troubles[position.cluster] = str(error)
            return None
        if reply.epoch > epoch:
            return reply
        answers.note(position.cluster, reply, epoch)
        return None

    trusted = [position for position in positions.all_positions(resources.store) if may_be_promoted(resources.policy, position)]
    # If the lookups used up the timeout, a cluster that was replaced would accept writes again.
    await resolver.learn_async(hosts_of(*(position.source for position in trusted)))
    # These calls name no addressee. A cluster that has taken a mirror's address, such as a mirror of the new owner, may know of
    # the promotion. Only one that descends from this cluster reports any, and `Inquiry.note` compares the IDs of the others.
    others = [OtherCluster(position.source, resources.config.tls) for position in trusted]
    queries = [
        asyncio.create_task(ask(position, other, node))
        for position, other in zip(trusted, others, strict=True)
        for node in other.source.split(",")
    ]
    try:
        async with asyncio.timeout(QUERY_TIMEOUT_S):
            for answer in asyncio.as_completed(queries):
                if (reply := await answer) is not None:
                    return reply
    except TimeoutError:
        if silent := {position.cluster for position in trusted} - answers.unpromoted - answers.troubles.keys():
            _log.warning("not every mirror could be asked whether it has been promoted", seconds=QUERY_TIMEOUT_S)
            answers.troubles |= dict.fromkeys(silent, "it does not answer")
    finally:
        await cancel_all(queries)
        for other in others:
            await other.aclose()
    return None


async def log_alone(resources: ServerResources, op: ops.Op, now_ns: int, by: str = "") -> Result:
    """Log and apply an entry with only this operation, at the steady time `now_ns`. Raises FsError, ReplicationError."""
    [result] = await log_entry(resources.replicator, [op], now_ns=now_ns, wall_ns=resources.time.wall_ns(), by=by)
    require_success(result)
    return result


async def fence(resources: ServerResources, owner: Any) -> Result:
    """Make this cluster refuse writes permanently, because the promoted mirror `owner` (a StandingReply) has replaced it.

    Raises FsError, ReplicationError.
    """
    # Check before logging, because mirrors stop at a fence even if it was refused.
    succession.require_newer(resources.store, owner.epoch)
    index, predecessor = owner.index, succession.predecessor(resources.store)
    # A mirror that is not promoted yet (`at` is 0) will get all records. But a former source that was forced to be the owner
    # again has none since this cluster's own promotion.
    if owner.at and not index and predecessor is not None:
        index = predecessor.at
    op = ops.Fence(owner.epoch, owner.cluster, owner.admins, index, owner.digest, owner.clients)
    result = await log_alone(resources, op, resources.time.steady_ns())
    if result.count:
        _log.warning("another cluster has replaced this one, which accepts no writes", owner=owner.cluster, at=owner.admins)
    return result


async def fence_if_replaced(resources: ServerResources, inquiry: Inquiry | None = None) -> None:
    """Fence this cluster if a mirror has been promoted meanwhile. Raises ReplicationError."""
    owner = await successor(resources, inquiry)
    if owner is None:
        return
    try:
        await fence(resources, owner)
    except FsError as error:
        _log.error(
            "a mirror claims to have been promoted, and could not be recognized as the owner",
            mirror=owner.cluster,
            why=str(error),
        )


def standing(resources: ServerResources, handover: Handover) -> changelog_pb2.StandingReply:
    """Describe this cluster's promotion, for the cluster that it has replaced."""
    return changelog_pb2.StandingReply(
        epoch=handover.epoch,
        cluster=resources.cluster_id(),
        admins=resources.admins(),
        clients=resources.clients(),
        index=handover.index,
        digest=bytes.fromhex(handover.digest),
        at=handover.at,
    )


class Siblings:
    """Asks the other mirrors of the replaced cluster to follow this one. `run` returns when all have been notified."""

    def __init__(self, resources: ServerResources) -> None:
        self._resources = resources
        self._notified: set[str] = set()

    async def run(self) -> None:
        backoff = Backoff(RetryPolicy(NOTIFY_RETRY_S, _REFUSED_S))
        while waiting := [
            position for position in positions.all_positions(self._resources.store) if position.cluster not in self._notified
        ]:
            await asyncio.gather(*(self._notify(position.cluster, position.source) for position in waiting))
            await asyncio.sleep(backoff.next())

    async def _notify(self, cluster: str, source: str) -> None:
        request = changelog_pb2.FollowOwnerRequest(source=self._resources.admins(), cluster=self._resources.cluster_id())
        try:
            async with aclosing(OtherCluster(source, self._resources.config.tls, to=Addressee(cluster))) as other:
                await other.call("Follow", request, _SWITCH_TIMEOUT_S)
        except CallFailed as error:
            if not error.reason or error.errno == errno.EAGAIN:  # retry later: the mirror is unreachable or not ready
                return
            _log.warning("a mirror cannot follow this cluster", mirror=cluster, at=source, reason=str(error))
        self._notified.add(cluster)


class Predecessor:
    """Fences the cluster that this one has replaced. `run` returns when that cluster accepts no more writes."""

    def __init__(self, resources: ServerResources, handover: Handover) -> None:
        self._resources = resources
        self._handover = handover
        self.fenced = False
        self.knows_rival = False  # the replaced cluster reports that a third cluster owns the data
        self.trouble = "it has not been reached yet"

    async def run(self) -> None:
        handover = self._handover
        async with aclosing(OtherCluster(handover.source, self._resources.config.tls, to=Addressee(handover.cluster))) as other:
            while not self.fenced:
                request = changelog_pb2.ReplaceRequest(cluster=handover.cluster, owner=standing(self._resources, handover))
                try:
                    await other.call("Replace", request)
                    _log.info("the replaced cluster accepts no writes now", cluster=handover.cluster, at=handover.source)
                except CallFailed as error:
                    self.knows_rival = error.reason == "refused"
                    # A cluster that is a mirror needs no fence: it was never promoted, or follows another cluster by now.
                    if error.reason != "is-mirror":
                        self._report_error(str(error))
                        # In a switchover, the former source may have been promoted again while this cluster was taking over.
                        # Then it is this cluster that must be fenced.
                        if handover.former_store and error.reason:
                            with suppress(ReplicationError):
                                await fence_if_replaced(self._resources)
                        await asyncio.sleep(_REFUSED_S if error.reason in ("refused", "other-cluster") else NOTIFY_RETRY_S)
                        continue
                self.fenced, self.knows_rival, self.trouble = True, False, ""

    def _report_error(self, reason: str) -> None:
        if reason != self.trouble:
            _log.warning("the replaced cluster could not be notified yet", at=self._handover.source, reason=reason)
        self.trouble = reason
