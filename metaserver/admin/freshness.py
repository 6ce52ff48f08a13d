"""Confirms that this node is up to date, before it tells a reader of the changelog so with a heartbeat.

A node is up to date if it has everything that its leader has committed. At a mirror, the leader must also have everything that
the source had when it was asked. All readers share one confirmation, so its cost does not depend on their number.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from keelfs.base.tasks import BackgroundTasks
from keelfs.core.cluster import mirror, succession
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
#: A mirror that takes longer to get what its source had is not up to date.
_LAG_MAX_S: Final = 1.0
_RETRY_S: Final = 0.1


class Verdict(NamedTuple):
    """The outcome of a confirmation. A mirror that lags but makes progress is not current, and has no `error` either."""

    is_current: bool
    error: AdminError | None = None

    @property
    def is_halted(self) -> bool:
        return self.error is not None and self.error.reason == Refusal.HALTED

    def require_no_error(self) -> None:
        if self.error is not None:
            # Raise a copy, because many readers share the verdict.
            raise AdminError(self.error.errno, self.error.reason, str(self.error), self.error.trailers)


class Confirmations:
    """Repeats `confirm` while readers ask, with a pause of HEARTBEAT_S."""

    def __init__(
        self, resources: ServerResources, confirm: Callable[[], Awaitable[bool]], on_verdict: Callable[[], None]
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
        self._running_round()
        return None

    @property
    def pause_s(self) -> float:
        """How long a reader may sleep before it polls again. A new verdict must wake it."""
        left_s = self._expires_s - self._resources.clock()
        return left_s if left_s > 0 else _RETRY_S if self._round is None or self._round.done() else HEARTBEAT_S

    async def verdict(self) -> Verdict:
        """Return a verdict that covers every change acknowledged before the call."""
        if self._round is not None and not self._round.done():
            early = await self._next_verdict()  # its round began before the call, so only a failure counts
            if early.error is not None:
                return early
        return await self._next_verdict()

    def close(self) -> None:
        self._tasks.cancel()

    def _running_round(self) -> asyncio.Task[None]:
        if self._round is None or self._round.done():
            self._round = self._tasks.start(self._seek())
        return self._round

    async def _next_verdict(self) -> Verdict:
        previous = self._verdict
        await asyncio.wait([self._running_round()])
        if self._verdict is None or self._verdict is previous:
            return Verdict(False, _behind("is stopping"))
        return self._verdict

    async def _seek(self) -> None:
        self._verdict = await self._try_for_a_while()
        self._expires_s = self._resources.clock() + HEARTBEAT_S
        self._on_verdict()

    async def _try_for_a_while(self) -> Verdict:
        """Try again during an election or a switchover, which a stream should outlast."""
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + self._resources.config.wait_max_s
        while True:
            try:
                return Verdict(await self._confirm())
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

    async def _confirm_in_cluster(self) -> bool:
        await self._read_barrier()
        return True

    async def _confirm_with_owner(self) -> bool:
        was_mirror = mirror.find(self._txn) is not None
        if succession.pause(self._txn) is not None:
            self.require_unfenced()
        is_current = await self._confirm_with_source() if was_mirror else True
        await self._read_barrier()
        self.require_unfenced()
        if not was_mirror and mirror.find(self._txn) is not None:
            raise _behind("has just become a mirror")
        return is_current

    async def _confirm_with_source(self) -> bool:
        """Ask the node that supplies the records what it has, and wait for that. Its stream could be backed up."""
        report = self._leadership.source_report()
        if report is None:
            return await self._ask_leader()
        if report.needs_copy or ((own := mirror.find(self._txn)) is not None and own.halted):
            raise _halted()
        if report.trouble:
            raise _behind(f"is a mirror that receives no changes: {report.trouble}")
        reply = await self._ask_supplier(report.address)
        deadline_s = self._resources.clock() + _LAG_MAX_S
        while (own := mirror.find(self._txn)) is not None and own.cluster == reply.owner:
            if own.index >= reply.owner_index:
                return reply.up_to_date
            if self._resources.clock() > deadline_s:
                return False
            await asyncio.sleep(_RETRY_S / 10)
        raise _behind(f"does not follow the same cluster as {report.address}")

    async def _ask_supplier(self, address: str) -> changelog_pb2.StatReply:
        """Ask the node that this mirror follows, while it does. After a switchover, that node may be asking this one."""
        asking = asyncio.create_task(self._ask(address))
        try:
            while not (await asyncio.wait([asking], timeout=_RETRY_S))[0]:
                report = self._leadership.source_report()
                if report is None or report.address != address:
                    raise _behind(f"no longer follows {address}")
            return asking.result()
        finally:
            asking.cancel()

    async def _ask_leader(self) -> bool:
        """Ask this mirror's leader, which alone is connected to the source."""
        leader = self._leadership.leader
        if leader is None or leader.name == self._resources.config.name or self._resources.replicator.membership.is_single:
            raise _behind("is a mirror without a leader")
        try:
            return (await self._ask(leader.admin)).up_to_date
        except CallFailed as error:
            if error.reason == Refusal.HALTED:
                raise _halted() from error
            raise

    async def _ask(self, address: str) -> changelog_pb2.StatReply:
        config, request = self._resources.config, changelog_pb2.StatRequest(confirm=True)
        async with connected(address, config.tls) as channel:
            stub = changelog_pb2_grpc.ChangelogStub(channel)
            reply: changelog_pb2.StatReply = await stub.Stat(request, timeout=config.wait_max_s + HEARTBEAT_S)
        return reply


def _halted() -> AdminError:
    """Return the error of a mirror for which waiting does not help."""
    message = "this mirror has stopped following its source; continue there, and see `keelfs mirror status` here"
    return AdminError(errno.EIO, Refusal.HALTED, message)


def _behind(problem: str) -> AdminError:
    return AdminError(errno.EAGAIN, "behind", f"this node {problem}; continue at another node, or try again")
