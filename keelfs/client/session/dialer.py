"""Finds the leader among all known nodes and attaches to it.

   search():  the address that worked last ──refused, with a hint──> the hint ──> attached
              no answer yet, after stagger_s, or refused ──────────> the next address beside it

- Attempts overlap, so that an address that never answers costs `stagger_s` and not a timeout. The first attempt to attach wins;
  the others are cancelled.
- After a failover, thousands of clients queue at the new leader. Giving up, or trying other nodes, would only make more work.
  So the waits grow by SESSION_S for each session of the cluster.
- A verdict of the service (there is no such volume) ends the search, because it is the same on every node. An error of one
  connection (a wrong certificate, another protocol) does not.
- Two addresses may lead to the same node. A cancelled attempt may then still take effect there and replace the stream that
  won. So may one whose connection was cut. `recently_abandoned` distinguishes this from another process that has taken over
  the session.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from keelfs.base.clock import Clock
from keelfs.base.errors import ClientError
from keelfs.client.session.meta_stream import StreamEnd, StreamEnded, open_stream
from keelfs.client.session.redial import Endpoints, Round
from keelfs.client.session.timeouts import Timeouts
from keelfs.client.session.tls import Access
from keelfs.client.volume_url import Address, parse_address
from keelfs.protocol.client_stream import ClientStream
from keelfs.protos import meta_pb2 as pb

SESSION_S: Final = 0.001
CROWD_MAX_S: Final = 15.0
ABANDONED_FOR_S: Final = 60.0  # an attempt cancelled longer ago than this cannot take effect any more
_NO_SESSION: Final = 2**63 - 1  # no session ever has this number


class Found(NamedTuple):
    """An attached stream and the server's first answer."""

    stream: ClientStream
    attach: pb.Attach
    attached: pb.Attached
    address: Address
    asked_s: float  # `lease_time` before the attach was sent


class NotFound(ClientError):
    """No node serves. `failures`: the error of each attempt, in order. If the last one is a verdict, it is decisive."""

    def __init__(self, failures: Sequence[tuple[Address, StreamEnded]]) -> None:
        super().__init__("; ".join(f"{address}: {ended}" for address, ended in failures))
        self.failures = tuple(failures)

    @property
    def verdict(self) -> StreamEnded | None:
        """The service's verdict, if there is one."""
        last = self.failures[-1][1] if self.failures else None
        return last if last is not None and _decides(last) else None

    @property
    def may_pass(self) -> bool:
        """Whether nothing needs fixing and a node has reset the connection, or reported an election or a start."""
        return self.end is StreamEnd.LOST and any(ended.verdict or ended.reset for _, ended in self.failures)

    @property
    def is_crowded(self) -> bool:
        """Whether this looks like the rush after a failover: one node did not answer in time, and another one names it as the
        leader, or turns connections away."""
        silent = {address for address, ended in self.failures if ended.pending}
        is_busy = any(ended.reset or ended.hint in silent for _, ended in self.failures)
        return self.end is StreamEnd.LOST and bool(silent) and is_busy

    @property
    def end(self) -> StreamEnd:
        """The cause to report to the user: one that needs fixing, rather than one that may go away."""
        ends = [ended.end for _, ended in self.failures]
        return next((end for end in reversed(ends) if end is not StreamEnd.LOST), StreamEnd.LOST)


def _decides(ended: StreamEnded) -> bool:
    return ended.verdict and ended.end not in (StreamEnd.LOST, StreamEnd.FULL)


class Dialer:
    """`named`: the addresses in the URL. `attach_message` returns the session's Attach, as of now."""

    def __init__(
        self,
        named: Sequence[Address],
        attach_message: Callable[[], pb.Attach],
        access: Access,
        clock: Clock,
        timeouts: Timeouts,
    ) -> None:
        self.access = access
        self._clock = clock
        self._attach_message = attach_message
        self._timeouts = timeouts
        self._endpoints = Endpoints(named)
        self._abandoned_at_s = float("-inf")
        self._current: Address | None = None
        self.sessions = 0  # of the cluster, about
        self.crowd_s = 0.0  # how much longer an answer may take because of them

    @property
    def has_others(self) -> bool:
        """Whether there are other nodes besides the one in use."""
        return len(self._endpoints.all) > 1

    @property
    def current(self) -> Address | None:
        """The node in use."""
        return self._current

    def recently_abandoned(self) -> bool:
        return self._clock.time() - self._abandoned_at_s < ABANDONED_FOR_S

    def _note_abandoned(self) -> None:
        self._abandoned_at_s = self._clock.time()

    def learn(self, texts: Iterable[str], sessions: int) -> None:
        """Take a node's list of the cluster, and its number of sessions. Ignores malformed addresses, and those that `access`
        refuses."""
        self.sessions, self.crowd_s = sessions, min(sessions * SESSION_S, CROWD_MAX_S)
        found = []
        for text in texts:
            try:
                address = parse_address(text)
            except ClientError:
                continue
            if self.access.refusal(address) is None:
                found.append(address)
        if found:
            self._endpoints.learn(found)

    def lost(self) -> None:
        """The node in use does not serve any more: try the others first."""
        if self._current is not None:
            self._endpoints.demote(self._current)

    async def search(self, *, first: Address | None = None, others_only: bool = False) -> Found:
        """Try every node, starting with `first`. `others_only` excludes the one in use. Raises NotFound."""
        attach, avoid = self._attach(), self._current if others_only else None
        order = [address for address in self._endpoints.all if address != avoid]
        turn = Round([first, *order] if first is not None and first != avoid else order)
        attempts: dict[asyncio.Task[Found], Address] = {}
        failures: list[tuple[Address, StreamEnded]] = []
        try:
            while turn or attempts:
                if turn:
                    self._begin(turn.next(), attach, attempts)
                found = await self._outcome(attempts, turn, failures, avoid)
                if found is not None:
                    self._current = found.address
                    self._endpoints.prefer(found.address)
                    return found
                if failures and _decides(failures[-1][1]):
                    break
        finally:
            await self._abandon(attempts)
        raise NotFound(failures)

    async def try_credentials(self) -> str:
        """Why the node in use would refuse a new stream; empty if it would not. This asks for a session that does not exist,
        which the node notices only after it has accepted the certificate and found a grant."""
        assert self._current is not None
        attach = self._attach()
        attach.session = _NO_SESSION
        del attach.open_inodes[:]
        try:
            stream, *_ = await open_stream(self._current, attach, self._timeouts.attach_s, self.access, lambda: None)
        except StreamEnded as ended:
            return "" if ended.end is StreamEnd.SESSION_OVER else str(ended)
        await stream.close()
        return ""

    def _attach(self) -> pb.Attach:
        attach = self._attach_message()
        if self.access.token is not None:
            attach.token = self.access.token.current()
        return attach

    def _begin(self, address: Address, attach: pb.Attach, attempts: dict[asyncio.Task[Found], Address]) -> None:
        async def attempt() -> Found:
            timeout_s = self._timeouts.attach_s + 2 * self.crowd_s
            stream, attached, asked_s = await open_stream(address, attach, timeout_s, self.access, self._note_abandoned)
            return Found(stream, attach, attached, address, asked_s)

        attempts[asyncio.create_task(attempt(), name=f"attach at {address}")] = address

    async def _outcome(
        self,
        attempts: dict[asyncio.Task[Found], Address],
        turn: Round,
        failures: list[tuple[Address, StreamEnded]],
        avoid: Address | None,
    ) -> Found | None:
        """Wait for an attempt to end, or until the next may begin. Records failures; returns the first that has attached."""
        stagger_s = self._timeouts.stagger_s + self.crowd_s if turn else None
        done, _ = await asyncio.wait(attempts, timeout=stagger_s, return_when=asyncio.FIRST_COMPLETED)
        for task in done:
            address = attempts[task]
            try:
                found = task.result()
            except StreamEnded as ended:
                del attempts[task]
                failures.append((address, ended))
                if ended.pending:
                    self._note_abandoned()
                turn.failed(address, None if ended.hint == avoid else ended.hint)
                if _decides(ended):
                    return None
            else:
                del attempts[task]
                return found
        return None

    async def _abandon(self, attempts: dict[asyncio.Task[Found], Address]) -> None:
        """Cancel the remaining attempts. If the service has begun a session for one of them, that session simply expires."""
        if not attempts:
            return
        self._note_abandoned()
        for task in attempts:
            task.cancel()
        await asyncio.wait(attempts)
        for task in attempts:
            if not task.cancelled() and task.exception() is None:
                task.result().stream.abort()
