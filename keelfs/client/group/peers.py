"""Sends requests to other members, keeps the connections, and avoids members that have failed.

A member that fails is *avoided*: it gets no requests until it answers a ping, which a background task sends after a pause. So
readers never wait twice for a dead or frozen member. The pause doubles with each failure. A member that is slow or sends wrong
data gets a long pause, because a ping cannot detect these faults.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Final

from keelfs.base.buffers import Buffer
from keelfs.base.log import get_logger
from keelfs.base.retry import Backoff, RetryPolicy
from keelfs.base.tasks import BackgroundTasks
from keelfs.base.workers import Workers
from keelfs.client.blocks.memory import BlockRef
from keelfs.client.group import handshake, protocol
from keelfs.client.group.channel import MemberChannel, MemberFailed, MemberLate, MemberSilent, MemberUnfit
from keelfs.client.group.membership import GroupMembership
from keelfs.client.group.peer_timeout import PeerTimeout
from keelfs.client.group.placement import CacheMember
from keelfs.client.group.protocol import BlockRequest, MemberOp
from keelfs.client.group.relay import Transfer
from keelfs.client.group.settings import GroupSettings

PAUSE_S: Final = 1.0
UNFIT_PAUSE_S: Final = 30.0
_PAUSE_MAX_S: Final = 300.0
_FAILURE_EXPIRY_S: Final = 900.0
_REPORTED_MAX: Final = 3
_REPORTED_S: Final = 15.0  # longer than the time between two reports to the leader
_PING_PAUSE_MAX_S: Final = 10.0
_SHUNNED_S: Final = 30.0
_IDLE_MAX: Final = 512  # connections
_IDLE_OF_MEMBER_MAX: Final = 32
_CONNECT_AHEAD_MAX: Final = 16  # owners
_PING: Final = BlockRequest(MemberOp.PING, BlockRef(0, 0, 0))

_log = get_logger(__name__)


class Peers:
    """The connections to other members. No method raises MemberFailed.

    `avoided` has the keys of members that get no requests. `shunned` has the keys of members that are still asked for the
    blocks that they own (placement.py), but not to relay or copy other blocks.
    """

    def __init__(self, membership: GroupMembership, settings: GroupSettings, threads: Workers) -> None:
        self._threads = threads
        self._membership = membership
        self._settings = settings
        self._loop = asyncio.get_running_loop()
        self._idle: dict[bytes, list[MemberChannel]] = {}  # least recently used first
        self._idle_count = 0
        self._tasks = BackgroundTasks()
        self._failures: dict[bytes, tuple[int, float]] = {}  # by member: the number of failures, and the time of the last
        self.peer_timeout = PeerTimeout(
            settings, self._loop.time, lambda member: self.blame(member, MemberUnfit("the store is faster"))
        )
        self.shunned: set[bytes] = set()
        self.avoided: dict[bytes, asyncio.Task[None]] = {}

    async def ask(
        self,
        member: CacheMember,
        request: BlockRequest,
        into: Transfer | None = None,
        body: Sequence[Buffer] = (),
        since_s: float | None = None,
    ) -> bool | bytes:
        """Send a request to a member, and return its answer as `read_answer` does, or False if the member fails.

        `body` is the object of a PUT. `since_s` is the start of the read that waits for the answer, on the loop's clock, or
        None for background work.
        """
        if member.key in self.avoided:
            return False
        answer: bool | bytes = False
        try:
            answer = await self._exchange(member, request, self._settings.silence_s, into, body, since_s)
        except MemberFailed as error:
            if since_s is None or not isinstance(error, MemberLate):
                self.blame(member, error)
        lost_s = 0.0 if answer is True or since_s is None else self._loop.time() - since_s
        if lost_s > self._settings.silence_s * 3 / 4:
            if request.op in (MemberOp.RELAY, MemberOp.COPY):
                self.shun(member)
            else:
                self.peer_timeout.suspect(request.ref, member, lost_s)
        return answer

    async def peek(self, member: CacheMember, request: BlockRequest) -> bool:
        """Return whether the member promptly answers YES. A late answer is not a failure: the member may only be busy."""
        if member.key in self.avoided or member.key in self.shunned:
            return False
        try:
            return await self._exchange(member, request, self._settings.peek_s, since_s=self.half_timeout_ago()) is True
        except MemberFailed:
            self.shun(member)
            return False

    def half_timeout_ago(self) -> float:
        """Return a backdated `since_s`, with which a request gets only half of the timeout.

        A block's owner uses this when it asks another member, because it needs the other half to fetch from the store.
        """
        return self._loop.time() - self._settings.silence_s / 2

    def shun(self, member: CacheMember) -> None:
        """Stop using a member as a relay for a while, because the blocks that it relays are late or damaged.

        The member is still asked for its own blocks, because the fault may lie with the member from which it got the data.
        """
        if member.key not in self.shunned:
            self.shunned.add(member.key)
            self._loop.call_later(_SHUNNED_S, self.shunned.discard, member.key)

    def blame(self, member: CacheMember, error: MemberFailed) -> None:
        """Avoid a member for a while."""
        if member.key in self.avoided:
            return
        now_s = self._loop.time()
        self._failures = {key: failures for key, failures in self._failures.items() if now_s - failures[1] < _FAILURE_EXPIRY_S}
        count, _ = self._failures.get(member.key, (0, 0.0))
        self._failures[member.key] = (min(count + 1, 16), now_s)
        pause_s = RetryPolicy(UNFIT_PAUSE_S if isinstance(error, MemberUnfit) else PAUSE_S, _PAUSE_MAX_S).delay_s(count)
        _log.warning("avoiding a member of the cache group", host=member.host, port=member.port, why=str(error))
        self._close_idle(member.key)
        self.avoided[member.key] = self._tasks.start(self._wait_for_recovery(member, pause_s))

    def failing_members(self) -> str:
        """Return the comma-separated addresses of a few members that are avoided, or have just failed."""
        recent = [key for key, (_, at_s) in self._failures.items() if self._loop.time() - at_s < _REPORTED_S]
        members = filter(None, map(self._membership.members.get, (*self.avoided, *recent)))
        return ", ".join(sorted({f"{member.host}:{member.port}" for member in members})[:_REPORTED_MAX])

    def connect_ahead(self) -> None:
        """From now on, connect in advance to each new member that caches blocks, if the group is small.

        Otherwise the handshake would triple the time of the first read.
        """
        self._tasks.start(self._connect_to_new())

    async def _connect_to_new(self) -> None:
        previous_owners: set[CacheMember] = set()
        while True:
            owners = {
                member for member in self._membership.members.values() if member.weight and member.key != self._membership.key
            }
            new_owners, previous_owners = owners - previous_owners, owners
            if new_owners and len(owners) <= _CONNECT_AHEAD_MAX:
                await asyncio.gather(*map(self._answers_ping, new_owners))
            else:
                await self._membership.changed()

    async def _answers_ping(self, member: CacheMember) -> bool:
        try:
            await self._exchange(member, _PING, self._settings.silence_s)
        except MemberFailed:
            return False
        return True

    async def close(self) -> None:
        await self._tasks.close()
        for key in list(self._idle):
            self._close_idle(key)

    async def _wait_for_recovery(self, member: CacheMember, pause_s: float) -> None:
        pings = Backoff(RetryPolicy(2 * pause_s, _PING_PAUSE_MAX_S))
        while member.key in self._membership.members:
            await asyncio.sleep(pause_s)
            if await self._answers_ping(member):
                _log.info("a member of the cache group answers again", host=member.host, port=member.port)
                break
            pause_s = pings.next()
        del self.avoided[member.key]

    async def _exchange(
        self,
        member: CacheMember,
        request: BlockRequest,
        silence_s: float,
        into: Transfer | None = None,
        body: Sequence[Buffer] = (),
        since_s: float | None = None,
    ) -> bool | bytes:
        """Send a request and read the answer. Reconnect if the member has closed the idle connection. Raises MemberFailed."""
        if since_s is None:
            until_s, extend = self._loop.time() + self._settings.deadline_s, None
        else:
            until_s, extend = since_s + self._settings.silence_s, partial(self._due_s, member, request, since_s)
        while True:
            idle_channel = self._take_idle(member.key)
            channel = idle_channel or MemberChannel.connect(member.host, member.port, self._threads, silence_s)
            channel.silence_s, channel.until_s, channel.extend = silence_s, until_s, extend
            try:
                if idle_channel is None:
                    await handshake.greet(channel, self._membership, member, is_encrypted=self._settings.is_encrypted)
                await channel.send(request.encode())
                answer = await protocol.read_answer(channel, into)
                if body and answer:
                    await protocol.send_data(channel, body)
                    answer = await protocol.read_answer(channel, None)
            except BaseException as error:
                channel.close()
                is_closed = isinstance(error, MemberFailed) and not isinstance(error, MemberSilent | MemberUnfit)
                if idle_channel is None or not is_closed or (into is not None and into.data):
                    raise
                self._close_idle(member.key)
            else:
                self._keep_idle(member.key, channel)
                return answer

    def _due_s(self, member: CacheMember, request: BlockRequest, since_s: float) -> float:
        """Return a request's deadline.

        Read-ahead normally gets extra time, but not at an avoided member. Otherwise the program would wait a full timeout for
        each request that is still pending there.
        """
        may_wait_longer = request.op in (MemberOp.FETCH, MemberOp.DIRECT, MemberOp.RELAY) and member.key not in self.avoided
        may_wait_longer = may_wait_longer and (request.op != MemberOp.RELAY or member.key not in self.shunned)
        return self.peer_timeout.due_s(since_s, request.ref if may_wait_longer else None)

    def _take_idle(self, key: bytes) -> MemberChannel | None:
        idle = self._idle.get(key)
        if not idle:
            return None
        self._idle_count -= 1
        return idle.pop()

    def _keep_idle(self, key: bytes, channel: MemberChannel) -> None:
        idle = self._idle[key] = self._idle.pop(key, [])
        if len(idle) >= _IDLE_OF_MEMBER_MAX:
            channel.close()
            return
        idle.append(channel)
        self._idle_count += 1
        while self._idle_count > _IDLE_MAX:
            self._close_idle(next(iter(self._idle)))

    def _close_idle(self, key: bytes) -> None:
        for channel in self._idle.pop(key, ()):
            self._idle_count -= 1
            channel.close()
