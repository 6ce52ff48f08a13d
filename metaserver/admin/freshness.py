"""Confirms that this node is up to date, before it tells a reader of the changelog so with a heartbeat.

A node is up to date if it has everything that its leader has committed. At a mirror, the leader must also have everything that
the source had at its next message. All readers share one confirmation, so its cost does not depend on their number.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from keelfs.base.tasks import BackgroundTasks
from keelfs.core.cluster import history, mirror, succession
from keelfs.core.errors import CorruptState
from keelfs.metaserver.admin.base_service import AdminPortService
from keelfs.metaserver.errors import AdminError
from keelfs.metaserver.leader.leadership import Leadership
from keelfs.metaserver.mirror.other_cluster import CallFailed, connected
from keelfs.metaserver.resources import ServerResources
from keelfs.protocol.cursors import NODES_KEY, Refusal
from keelfs.protos import changelog_pb2, changelog_pb2_grpc
from keelfs.raft.errors import ReplicationError

HEARTBEAT_S: Final = 1.0
_RETRY_S: Final = 0.1


class Verdict(NamedTuple):
    """The outcome of a confirmation. A mirror that lags but makes progress is not current, and has no `error` either."""

    is_current: bool
    error: AdminError | None = None

    def require_no_error(self) -> None:
        if self.error is not None:
            # Raise a copy, because many readers share the verdict.
            raise AdminError(self.error.errno, self.error.reason, str(self.error), self.error.trailers)


class Confirmations:
    """Repeats `confirm` while readers ask, with a pause of HEARTBEAT_S. `confirm` gets the time at which a round began."""

    def __init__(
        self, resources: ServerResources, confirm: Callable[[float], Awaitable[bool]], on_verdict: Callable[[], None]
    ) -> None:
        self._resources = resources
        self._confirm = confirm
        self._on_verdict = on_verdict
        self._tasks = BackgroundTasks()
        self._round: asyncio.Task[None] | None = None
        self._verdict: Verdict | None = None
        self._expires_s = 0.0

    def poll(self) -> Verdict | None:
        """Return the recent verdict, which is a new object after each round, or None while the next one is being sought."""
        if self._verdict is not None and self._resources.clock() < self._expires_s:
            return self._verdict
        if self._round is None or self._round.done():
            self._round = self._tasks.start(self._seek())
        return None

    @property
    def pause_s(self) -> float:
        """How long a reader may sleep before it polls again. A new verdict must wake it."""
        left_s = self._expires_s - self._resources.clock()
        return left_s if left_s > 0 else _RETRY_S if self._round is None or self._round.done() else HEARTBEAT_S

    async def verdict(self) -> Verdict:
        """Return the recent verdict, or wait for the next one."""
        if self.poll() is None and self._round is not None:
            await asyncio.wait([self._round])
        return self._verdict or Verdict(False, _behind("is stopping"))

    def close(self) -> None:
        self._tasks.cancel()

    async def _seek(self) -> None:
        self._verdict = None
        self._verdict = await self._try_for_a_while()
        self._expires_s = self._resources.clock() + HEARTBEAT_S
        self._on_verdict()

    async def _try_for_a_while(self) -> Verdict:
        """Try again during an election or a switchover, which a stream should outlast."""
        loop = asyncio.get_running_loop()
        began_s, deadline_s = self._resources.clock(), loop.time() + self._resources.config.wait_max_s
        while True:
            try:
                return Verdict(await self._confirm(began_s))
            except AdminError as error:
                failure = error
            except (ReplicationError, CallFailed, CorruptState) as error:
                failure = _behind(f"cannot tell whether it has all changes: {error}")
            if failure.errno != errno.EAGAIN or loop.time() >= deadline_s:
                return Verdict(False, failure)
            await asyncio.sleep(_RETRY_S)


class Freshness(AdminPortService):
    """The confirmations of one node. `in_cluster` covers its own cluster, and `with_owner` a mirror's source too."""

    def __init__(self, resources: ServerResources, leadership: Leadership, on_verdict: Callable[[], None]) -> None:
        super().__init__(resources, leadership)
        self.in_cluster: Final = Confirmations(resources, self._confirm_in_cluster, on_verdict)
        self.with_owner: Final = Confirmations(resources, self._confirm_with_owner, on_verdict)

    def close(self) -> None:
        self.in_cluster.close()
        self.with_owner.close()

    def require_unfenced(self) -> None:
        """Raise AdminError if this cluster no longer gets the changes, because another one owns the data or is about to."""
        fence = succession.fence(self._txn)
        if fence is not None and fence.former_store:
            raise _behind("is paused for a switchover")
        if fence is not None:
            message = f"this cluster was replaced, and gets no more changes; continue at the new owner, {fence.source}"
            raise AdminError(errno.EROFS, Refusal.REPLACED, message, ((NODES_KEY, fence.source),))

    async def _confirm_in_cluster(self, _: float) -> bool:
        await self._read_barrier()
        return True

    async def _confirm_with_owner(self, began_s: float) -> bool:
        was_mirror = mirror.find(self._txn) is not None
        if succession.pause(self._txn) is not None:
            self.require_unfenced()
        is_current = await self._confirm_with_source(began_s) if was_mirror else True
        await self._read_barrier()
        self.require_unfenced()
        if not was_mirror and mirror.find(self._txn) is not None:
            raise _behind("has just become a mirror")
        return is_current

    async def _confirm_with_source(self, began_s: float) -> bool:
        report = self._leadership.source_report()
        if report is None:
            return await self._ask_leader()
        if report.trouble or report.counted_s < began_s:
            raise _behind(f"is a mirror that receives no changes: {report.trouble or 'its source is silent'}")
        while history.position(self._txn).count < report.source_count:
            if self._resources.clock() > report.counted_s + HEARTBEAT_S:
                return False
            await asyncio.sleep(_RETRY_S / 10)
        return True

    async def _ask_leader(self) -> bool:
        """Ask this mirror's leader, which alone is connected to the source."""
        leader, config = self._leadership.leader, self._resources.config
        if leader is None or leader.name == config.name or self._resources.replicator.membership.is_single:
            raise _behind("is a mirror without a leader")
        async with connected(leader.admin, config.tls) as channel:
            request = changelog_pb2.StatRequest(confirm=True)
            reply = await changelog_pb2_grpc.ChangelogStub(channel).Stat(request, timeout=config.wait_max_s + HEARTBEAT_S)
        return bool(reply.up_to_date)


def _behind(problem: str) -> AdminError:
    return AdminError(errno.EAGAIN, "behind", f"this node {problem}; continue at another node, or try again")
