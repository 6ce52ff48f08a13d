"""Promotion: how a mirror replaces its source, and how the old source is fenced.

- Before a source with mirrors begins to serve, it asks them whether one has been promoted. So a source that was away is fenced
  before it accepts a write, if any mirror can be reached. It does not wait for unreachable ones.
- The new owner keeps notifying the old one until it answers, however long that takes (`Predecessor`). It also tells the other
  mirrors to follow it (`Siblings`).
- The fence is an entry of its own that bypasses the write queue. Everything acknowledged precedes it, and mirrors stop there.
"""

from __future__ import annotations

import asyncio
import errno
from contextlib import aclosing, suppress
from typing import Any, Final

from keelfs.base.log import get_logger
from keelfs.base.retry import Backoff, RetryPolicy
from keelfs.base.tasks import cancel_all
from keelfs.core import entry as ops
from keelfs.core.cluster import positions, succession
from keelfs.core.cluster.succession import Handover
from keelfs.core.entry import Result
from keelfs.core.errors import FsError
from keelfs.metaserver.errors import require_success
from keelfs.metaserver.mirror.node_grants import may_be_promoted
from keelfs.metaserver.mirror.other_cluster import CallFailed, OtherCluster
from keelfs.metaserver.replica import log_format
from keelfs.metaserver.replica.applier import Proposal
from keelfs.metaserver.resources import ServerResources
from keelfs.protos import changelog_pb2
from keelfs.raft.errors import ReplicationError

_log = get_logger(__name__)

ASK_S: Final = 3.0
TELL_S: Final = 2.0
#: A mirror further behind than this does not start a planned promotion.
LATE_MAX_S: Final = 10
#: A mirror that is behind first fetches the missing records from here.
_TURN_S: Final = 600.0
#: The pause after the other cluster has refused to be fenced.
_REFUSED_S: Final = 60.0


async def successor(resources: ServerResources) -> Any:
    """The StandingReply of a mirror that has replaced this cluster. None if no mirror that answers in time has."""
    request = changelog_pb2.StandingRequest(cluster=resources.cluster_id())
    trusted = [position for position in positions.all_positions(resources.store) if may_be_promoted(resources.policy, position)]
    others = [OtherCluster(position.source, resources.config.tls) for position in trusted]
    asked = [asyncio.create_task(one.at(node, "Standing", request, ASK_S)) for one in others for node in one.source.split(",")]
    try:
        async with asyncio.timeout(ASK_S):
            for answer in asyncio.as_completed(asked):
                with suppress(CallFailed):
                    if (reply := await answer).epoch > succession.epoch(resources.store):
                        return reply
    except TimeoutError:
        _log.warning("not every mirror could be asked whether it has been promoted", seconds=ASK_S)
    finally:
        await cancel_all(asked)
        for other in others:
            await other.aclose()
    return None


async def log_alone(resources: ServerResources, op: ops.Op, now_ns: int, by: str = "") -> Result:
    """Log and apply an entry with only this operation. Raises FsError, ReplicationError."""
    items = (ops.Item(0, 0, 0, op, 0, by),)
    payload = log_format.encode_payload(now_ns, [(items[0], None, None)])
    result: Result = (await resources.replicator.propose(payload, Proposal(now_ns, items)))[0]
    require_success(result)
    return result


async def fence(resources: ServerResources, owner: Any) -> Result:
    """Make this cluster refuse writes permanently, because `owner` (a StandingReply) owns its data. Raises FsError,
    ReplicationError."""
    succession.require_newer(resources.store, owner.epoch)  # mirrors would stop even at a fence that was refused
    op = ops.Fence(owner.epoch, owner.cluster, owner.admins, owner.index, owner.digest, owner.clients)
    result = await log_alone(resources, op, resources.time.steady_ns())
    if result.count:
        _log.warning("another cluster has replaced this one, which accepts no writes", owner=owner.cluster, at=owner.admins)
    return result


async def fence_if_replaced(resources: ServerResources) -> None:
    """Fence this cluster if a mirror has been promoted meanwhile. Raises ReplicationError."""
    owner = await successor(resources)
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


def standing(resources: ServerResources, turn: Handover) -> changelog_pb2.StandingReply:
    """How this cluster describes itself to the one that it has replaced."""
    return changelog_pb2.StandingReply(
        epoch=turn.epoch,
        cluster=resources.cluster_id(),
        admins=resources.admins(),
        clients=resources.clients(),
        index=turn.index,
        digest=bytes.fromhex(turn.digest),
        at=turn.at,
    )


class Siblings:
    """The other mirrors of the cluster that this one has replaced. `run` returns when each has been told to follow this
    cluster."""

    def __init__(self, resources: ServerResources) -> None:
        self._resources = resources
        self._told: set[str] = set()

    async def run(self) -> None:
        backoff = Backoff(RetryPolicy(TELL_S, _REFUSED_S))
        while waiting := [one for one in positions.all_positions(self._resources.store) if one.cluster not in self._told]:
            await asyncio.gather(*(self._tell(one.cluster, one.source) for one in waiting))
            await asyncio.sleep(backoff.next())

    async def _tell(self, cluster: str, source: str) -> None:
        request = changelog_pb2.FollowOwnerRequest(source=self._resources.admins(), cluster=self._resources.cluster_id())
        try:
            async with aclosing(OtherCluster(source, self._resources.config.tls)) as other:
                await other.call("Follow", request, _TURN_S)
        except CallFailed as error:
            if not error.reason or error.errno == errno.EAGAIN:  # it was not reached, or cannot answer yet
                return
            _log.warning("a mirror cannot follow this cluster", mirror=cluster, at=source, reason=str(error))
        self._told.add(cluster)


class Predecessor:
    """The cluster that this one has replaced. `run` returns when it has been told."""

    def __init__(self, resources: ServerResources, turn: Handover) -> None:
        self._resources = resources
        self._turn = turn
        self.fenced = False
        self.knows_rival = False  # it answers that another cluster owns the data
        self.trouble = "it has not been reached yet"

    async def run(self) -> None:
        turn = self._turn
        async with aclosing(OtherCluster(turn.source, self._resources.config.tls)) as other:
            while not self.fenced:
                request = changelog_pb2.ReplaceRequest(cluster=turn.cluster, owner=standing(self._resources, turn))
                try:
                    await other.call("Replace", request)
                    _log.info("the replaced cluster accepts no writes now", cluster=turn.cluster, at=turn.source)
                except CallFailed as error:
                    self.knows_rival = error.reason == "refused"
                    if error.reason != "is-mirror":  # otherwise it was never promoted, or follows another cluster by now
                        self._note(str(error))
                        if turn.former_store and error.reason:  # it may have taken its data back while this one took over
                            with suppress(ReplicationError):
                                await fence_if_replaced(self._resources)
                        await asyncio.sleep(_REFUSED_S if error.reason in ("refused", "other-cluster") else TELL_S)
                        continue
                self.fenced, self.knows_rival, self.trouble = True, False, ""

    def _note(self, trouble: str) -> None:
        if trouble != self.trouble:
            _log.warning("the replaced cluster could not be notified yet", at=self._turn.source, reason=trouble)
        self.trouble = trouble
