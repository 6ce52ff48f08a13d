"""Finds a node that serves the session, and attaches to it: the leader, or a proxy if placement.py allows that.

   search():  the address that worked last ──refused, with a hint──> the hint ──> attached
              no answer yet, after stagger_s, or refused ──────────> the next address in parallel

- If no node serves, a client tries the addresses in its *note*, a saved list of the cluster's nodes (node_note.py). These
  attaches carry the ID of the client's cluster, so that another cluster at such an address refuses them.
- A node that does not lead answers with a *hint*: the leader's address. If the leader cannot be reached, the nodes that have
  sent the hint are asked again, this time to serve as a proxy or a tunnel (a *detour*).
- A client that may use any node tries the nodes in the order of their rank (placement.py). After a failure, it first tries the
  node of its standby connection.
- Attempts overlap, so that an address that never answers costs `stagger_s` and not a timeout. The first attempt to attach wins;
  the others are cancelled.
- After a failover, thousands of clients queue at the new leader. Giving up, or trying other nodes, would only add work. So the
  timeouts grow by SESSION_S for each session of the cluster. They grow twice as much on a connection that is already open: if
  thousands of clients gave up, their TLS handshakes would take the CPU time that their attaches are waiting for.
- A *verdict* is a refusal by the service itself, such as "no such volume". It ends the search, because every node would give
  the same answer. An error of one connection (a wrong certificate, another protocol) does not end the search.
- "No such volume" from another Raft group is not a verdict, because that group may have been restored to a time before the
  volume was created. It counts only if the client's own group has referred the client elsewhere.
- An attempt that was cancelled, disconnected or refused by a proxy may still reach the leader at any later time, and would
  replace the live stream. So searches are numbered. The leader refuses further attempts of a search once a stream of that
  search has carried a frame, or once a later search has attached.
"""

from __future__ import annotations

import asyncio
import copy
import itertools
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from keelfs.base.errors import ClientError
from keelfs.base.log import get_logger
from keelfs.base.process_ids import machine_number, namespace_id
from keelfs.base.resolver import resolver
from keelfs.client.session.meta_stream import StreamEnd, StreamEnded, open_stream, round_trip_s
from keelfs.client.session.node_note import ClusterAddresses, addresses_for_commands
from keelfs.client.session.placement import LEADER, Placement
from keelfs.client.session.redial import LEARNED_MAX, DialRound, Endpoints
from keelfs.client.session.standby import Standby
from keelfs.client.session.timeouts import Timeouts
from keelfs.client.session.tls import ConnectionSecurity
from keelfs.client.volume_url import Address, parse_address
from keelfs.protocol.client_stream import ClientStream
from keelfs.protos import meta_pb2 as pb

_log = get_logger(__name__)

SESSION_S: Final = 0.001
CROWD_MAX_S: Final = 15.0
# The extra wait on an already open connection is at most this fraction of the session's TTL. The node may be dead, and the
# session must not expire meanwhile.
_TTL_PART: Final = 1 / 6
# An ID for probes, which no session has. It is in the range of a proxy's own sessions, so a proxy refuses it without asking the
# leader.
_NO_SESSION: Final = 2**63 - 1
_NO_SESSION_AT_LEADER: Final = 2**61  # another ID that no session has, but about which a proxy must ask the leader


class AttachedStream(NamedTuple):
    """An attached stream and the server's first answer."""

    stream: ClientStream
    attach: pb.Attach
    attached: pb.Attached
    address: Address
    asked_s: float  # `lease_time` before the attach was sent


class NotFound(ClientError):
    """No node has accepted the attach.

    `failures` has the error of each attempt, in order. If the last error is a verdict, it applies to the whole cluster.
    """

    def __init__(self, failures: Sequence[tuple[Address, StreamEnded]]) -> None:
        super().__init__("; ".join(f"{address}: {ended}" for address, ended in failures))
        self.failures = tuple(failures)

    @property
    def verdict(self) -> StreamEnded | None:
        """The service's verdict, if there is one."""
        last = self.failures[-1][1] if self.failures else None
        return last if last is not None and _is_final(last) else None

    @property
    def is_transient(self) -> bool:
        """Whether the failure is probably temporary."""
        return self.end is StreamEnd.LOST and any(ended.verdict or ended.reset for _, ended in self.failures)

    @property
    def is_crowded(self) -> bool:
        """Whether the failures suggest the overload that follows a failover.

        That is the case if one node did not answer in time, and another node either names the silent node as the leader or
        resets connections. A node that resets a connection after a long wait meets both conditions by itself.
        """
        silent = {address for address, ended in self.failures if ended.pending}
        is_busy = any(ended.reset or ended.hint in silent for _, ended in self.failures)
        return self.end is StreamEnd.LOST and bool(silent) and is_busy

    @property
    def end(self) -> StreamEnd:
        """The cause to report to the user: one that needs fixing, rather than one that may go away."""
        ends = [ended.end for _, ended in self.failures]
        return next((end for end in reversed(ends) if end is not StreamEnd.LOST), StreamEnd.LOST)


def _is_final(ended: StreamEnded) -> bool:
    return ended.verdict and ended.end not in (StreamEnd.LOST, StreamEnd.FULL)


def _detours(failures: Sequence[tuple[Address, StreamEnded]], *, is_overdue: bool) -> list[Address]:
    """Return the nodes that have named a leader to which the client cannot connect.

    If `is_overdue` is set, attempts that are still in progress count as failed.
    """
    is_lost = {address: ended.end is StreamEnd.LOST and not ended.verdict for address, ended in failures}
    return [address for address, ended in failures if ended.hint is not None and is_lost.get(ended.hint, is_overdue)]


class Dialer:
    """Finds a node that serves the session.

    `named` has the addresses in the URL. `attach_message` returns the session's current Attach.
    """

    def __init__(
        self,
        named: Sequence[Address],
        attach_message: Callable[[], pb.Attach],
        access: ConnectionSecurity,
        timeouts: Timeouts,
        placement: Placement,
    ) -> None:
        self.access = access
        self.placement = placement
        self.standby: Final = Standby(access)
        self.is_proxied = False  # the node in use does not lead
        self._attach_message = attach_message
        self._timeouts = timeouts
        self._endpoints = Endpoints(named)
        self.process = time.clock_gettime_ns(time.CLOCK_BOOTTIME)  # a process that takes the session over has a higher number
        self._searches = itertools.count(1)
        self._current_search = 0  # the number of the search that found the node in use
        self._current: Address | None = None
        self._lost: Address | None = None  # the node in use, if it has failed
        self._has_groups = False  # a node has sent a referral
        self._is_referred_away = False  # the Raft group in use has referred the client to another
        self._ttl_s = 0.0
        self._own_note = access.note if access.owns_note else None
        # From the last attach: the cluster's ID, and how far the ports of the volume's Raft group are above those of the first
        # group.
        self._cluster, self._port_shift = "", 0
        self.crowd_s = 0.0  # how much longer an answer may take because of the cluster's other sessions

    @property
    def has_others(self) -> bool:
        """Whether there are other nodes besides the one in use."""
        return len(self._endpoints.all) > 1

    @property
    def current(self) -> Address | None:
        """The node in use."""
        return self._current

    def learn(self, texts: Iterable[str], sessions: int) -> None:
        """Record the cluster's addresses and its number of sessions, as reported by a node.

        Malformed addresses, and addresses that `access` refuses, are ignored.
        """
        self.placement.sessions, self.crowd_s = sessions, min(sessions * SESSION_S, CROWD_MAX_S)
        if addresses := self._usable(texts):
            self._endpoints.learn(addresses)
            self.placement.nodes = tuple(addresses[:LEARNED_MAX])
            self._prefetch()
        if self._own_note is not None and self._current is not None:
            nodes = self.placement.nodes
            for_commands = addresses_for_commands(self._own_note.url.addresses, nodes, self._current, self._port_shift)
            self._own_note.keep(ClusterAddresses(self._cluster, tuple(map(str, nodes or [self._current])), for_commands))

    def _prefetch(self) -> None:
        """Look up the names of all nodes, so that a failover does not depend on the name servers."""
        addresses = filter(None, (*self._endpoints.all, self.placement.named))
        resolver.prefetch({address.host for address in addresses if self.access.refusal(address) is None})

    def _usable(self, texts: Iterable[str]) -> list[Address]:
        addresses = []
        for text in texts:
            try:
                address = parse_address(text)
            except ClientError:
                continue
            if self.access.refusal(address) is None:
                addresses.append(address)
        return addresses

    def lost(self) -> None:
        """Try the other nodes first, because the one in use does not serve any more."""
        if self._current is not None:
            self._endpoints.demote(self._current)
        self._lost = self._current

    async def search(
        self, *, first: Address | None = None, others_only: bool = False, last: ClientStream | None = None
    ) -> AttachedStream:
        """Try every node, starting with `first`, and return the first stream that attaches. Raises NotFound.

        With `others_only`, search for a leader other than the node in use. `last` is the previous stream to `first`, whose
        connection may be reused.
        """
        is_first = not self.placement.session
        if is_first:
            self._prefetch()
        try:
            connection = await self._search(first, others_only, last)
        except NotFound as failure:
            if others_only or failure.verdict is not None:
                raise
            connection = await self._search_noted(failure)
        self._use(connection)
        # The client can rank the nodes only after the first attach has listed them.
        if is_first and not connection.attach.detour:
            connection = await self._move_new_session(connection)
            if self.placement.names_no_node(connection.address):
                nodes = ", ".join(map(str, self.placement.nodes))
                _log.warning("the preferred node is unknown, so another one serves; prefer one of these addresses", nodes=nodes)
        return connection

    async def _search_noted(self, failure: NotFound) -> AttachedStream:
        """Try the addresses in the note, except those that have just failed. Raises NotFound."""
        if (note := self.access.note) is None or not (self._own_note or self._cluster):
            raise failure
        noted = await asyncio.to_thread(note.read)
        tried = {address for address, _ in failure.failures}
        nodes = [address for address in self._usable(noted.nodes) if address not in tried]
        if not nodes or not (cluster := self._cluster or noted.cluster):
            raise failure
        try:
            connection = await self._search(None, False, None, ClusterAddresses(cluster, tuple(map(str, nodes))))
        except NotFound as second_failure:
            raise NotFound([*failure.failures, *second_failure.failures]) from None
        _log.warning(
            "no node in the URL answers, but a node at a saved address does; update the URL",
            url=str(note.url),
            node=str(connection.address),
        )
        return connection

    async def better_node(self) -> Address | None:
        """Return a node that ranks above the current node and would serve the session now, if there is one."""
        self._prefetch()
        for address in await self._better_nodes():
            if not await self._probe(address, _NO_SESSION_AT_LEADER, self._timeouts.proxy_s):
                return address
        return None

    async def stand_by(self) -> None:
        """In a crowd, keep a standby connection to the best node besides the one in use."""
        attach, placement = self._attach_message(), self.placement
        nodes = [node for node in placement.ranked() if node != self._current] if placement.is_crowd and attach.session else []
        await self.standby.connect(nodes, pb.Standby(session=attach.session, secret=attach.secret), self._attach_s)

    @property
    def _attach_s(self) -> float:
        return self._timeouts.attach_s + 2 * self.crowd_s

    async def _better_nodes(self) -> list[Address]:
        placement, nodes = self.placement, self.placement.unmeasured()
        times_s = await asyncio.gather(*[round_trip_s(node, self._timeouts.stagger_s) for node in nodes])
        for node, time_s in zip(nodes, times_s, strict=True):
            if time_s is not None:
                placement.measured(node, time_s)
        assert self._current is not None
        return placement.better(self._current, is_proxied=self.is_proxied)

    async def _move_new_session(self, connection: AttachedStream) -> AttachedStream:
        """Move a new session to a better node, if one accepts it. Return the stream to use.

        The attach at the better node resumes the session. If it repeated the first attach instead, it could arrive late at a
        new leader, and open a second session.
        """
        attach = pb.Attach()
        attach.CopyFrom(connection.attach)
        attach.session, attach.secret, attach.new_secret = connection.attached.session, connection.attached.secret, b""
        attach.any_node, attach.any_proxy = self.placement.takes_any_node, False
        try:
            for address in await self._better_nodes():
                try:
                    better = await self._attempt(address, attach, self._timeouts.proxy_s + self.crowd_s, None)
                except StreamEnded as ended:
                    if ended.pending:  # more handshakes would not help a busy cluster
                        break
                else:
                    connection.stream.abort()
                    self._use(better)
                    return better
        except BaseException:
            connection.stream.abort()
            raise
        return connection

    def _use(self, connection: AttachedStream) -> None:
        attached, placement = connection.attached, self.placement
        self._current, self._lost, self.is_proxied = connection.address, None, attached.proxied
        self._ttl_s, self._current_search = attached.ttl_ms / 1000, connection.attach.search
        self._is_referred_away, self._cluster, self._port_shift = False, attached.cluster, attached.port_shift
        self._endpoints.prefer(connection.address)
        self.learn(attached.addresses, attached.sessions)
        placement.session, placement.is_snapshot = attached.session, bool(attached.snapshot)
        placement.leader = next(iter(self._usable([attached.leader])), None)

    async def _search(
        self, first: Address | None, others_only: bool, last: ClientStream | None, noted: ClusterAddresses | None = None
    ) -> AttachedStream:
        attach = self._attach()
        avoid = self._current if others_only else None
        # Another address may resolve to the current leader. Reuse the search number, so that this leader refuses the attach.
        # Otherwise the attach would replace the live stream.
        if others_only:
            attach.any_node, attach.search = False, self._current_search
        ranked = [address for address in self.placement.ranked() if address != self._lost]
        if self._lost is not None and (standby := self.standby.address) in ranked:
            ranked.sort(key=lambda address: address != standby)
        order = [address for address in (*ranked, *self.placement.dial_order(self._endpoints.all)) if address != avoid]
        base_s = self._timeouts.proxy_s if attach.any_node and ranked else self._timeouts.stagger_s
        if noted is not None:
            attach.cluster, order = noted.cluster, self._usable(noted.nodes)
        dial_round = DialRound([first, *order] if first is not None and first != avoid else order)
        attempts: dict[asyncio.Task[AttachedStream], Address] = {}
        failures: list[tuple[Address, StreamEnded]] = []
        may_detour = not (others_only or (attach.any_node and self.placement.has_proxies))
        is_overdue = False
        try:
            while True:
                if may_detour and not dial_round and (followers := _detours(failures, is_overdue=is_overdue)):
                    attach = copy.deepcopy(attach)  # attempts in progress still use the original
                    attach.detour = True
                    may_detour = False
                    base_s = self._timeouts.proxy_s
                    dial_round.again(followers)
                if not (dial_round or attempts):
                    break
                if dial_round:
                    address = dial_round.next()
                    is_connected = last is not None or (attach.any_node and address == self.standby.address)
                    stagger_s = base_s + self.crowd_s + (min(self.crowd_s, self._ttl_s * _TTL_PART) if is_connected else 0)
                    attempt = self._attempt(address, attach, self._attach_s, last)
                    attempts[asyncio.create_task(attempt, name=f"attach at {address}")] = address
                    last = None  # its connection belongs to the first address only
                wait_s: float | None = None
                if dial_round:
                    wait_s = stagger_s
                elif may_detour:
                    # Without this limit, a silent leader would delay the detour until its attempt has timed out.
                    wait_s = self._timeouts.proxy_s + 2 * self.crowd_s
                was_last = not dial_round
                failures_before = len(failures)
                connection = await self._wait_for_attempt(attempts, dial_round, failures, avoid, wait_s)
                is_overdue = was_last and len(failures) == failures_before
                if connection is not None:
                    return connection
                if failures and _is_final(failures[-1][1]):
                    break
        finally:
            await self._abandon(attempts)
        raise NotFound(failures)

    async def try_credentials(self) -> str:
        """Return why the current node would refuse a new stream with the current credentials, or "" if it would not."""
        assert self._current is not None
        return await self._probe(self._current, _NO_SESSION, self._timeouts.attach_s, is_proxy=self.is_proxied)

    async def _probe(self, address: Address, session: int, timeout_s: float, *, is_proxy: bool = False) -> str:
        """Return why a node would refuse this client, or "" if it would not.

        The probe names a session that does not exist, so it does not disturb the real session. A node reports the missing
        session only after it has accepted the certificate and found a grant.
        """
        attach = self._attach()
        attach.session = session
        attach.any_node |= is_proxy
        del attach.open_inodes[:]
        try:
            stream, *_ = await open_stream(address, attach, timeout_s, self.access)
        except StreamEnded as ended:
            return "" if ended.end is StreamEnd.SESSION_OVER else str(ended)
        await stream.close()
        return ""

    def _attach(self) -> pb.Attach:
        attach, placement = self._attach_message(), self.placement
        attach.process, attach.search = self.process, next(self._searches)
        attach.pid_namespace = namespace_id()
        attach.machine = attach.machine or machine_number()
        placement.seed = attach.secret or attach.new_secret
        attach.any_node = placement.takes_any_node
        attach.any_proxy = placement.preference != LEADER and not placement.session
        if self.access.token is not None:
            attach.token = self.access.token.current()
        return attach

    async def _attempt(
        self, address: Address, attach: pb.Attach, timeout_s: float, last: ClientStream | None
    ) -> AttachedStream:
        if last is None and attach.any_node:
            last = self.standby.take(address)
        stream, attached, asked_s = await open_stream(address, attach, timeout_s, self.access, last)
        return AttachedStream(stream, attach, attached, address, asked_s)

    async def _wait_for_attempt(
        self,
        attempts: dict[asyncio.Task[AttachedStream], Address],
        dial_round: DialRound,
        failures: list[tuple[Address, StreamEnded]],
        avoid: Address | None,
        wait_s: float | None,
    ) -> AttachedStream | None:
        """Wait up to `wait_s` for an attempt to finish, and record any failures.

        Return the first stream that has attached, or None.
        """
        done, _ = await asyncio.wait(attempts, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)
        for task in done:
            address = attempts[task]
            try:
                connection = task.result()
            except StreamEnded as error:
                del attempts[task]
                ended = self._classify(address, error)
                failures.append((address, ended))
                if ended.referral:
                    dial_round.referred(
                        address, self.placement.dial_order([node.as_reported_by(address) for node in ended.referral])
                    )
                    continue
                dial_round.failed(address, None if ended.hint == avoid else ended.hint)
                if _is_final(ended):
                    return None
            else:
                del attempts[task]
                return connection
        return None

    def _classify(self, address: Address, ended: StreamEnded) -> StreamEnded:
        """Record a referral, and return the error that the search should act on.

        "No such volume" does not count as a verdict if it comes from another Raft group, whose state may predate the volume.
        """
        is_own_group = self._current is None or address.is_among((self._current, *self.placement.nodes))
        if ended.referral:
            self._has_groups = True
            self._is_referred_away |= is_own_group
        if ended.end is StreamEnd.NO_VOLUME and self._has_groups and not (is_own_group or self._is_referred_away):
            return StreamEnded(ended.end, f"{ended}, but its own Raft group does not answer; start that, or unmount")
        return ended

    async def _abandon(self, attempts: dict[asyncio.Task[AttachedStream], Address]) -> None:
        """Cancel the remaining attempts. If the service has begun a session for one of them, that session simply expires."""
        if not attempts:
            return
        for task in attempts:
            task.cancel()
        await asyncio.wait(attempts)
        for task in attempts:
            # An attempt may have attached before it was cancelled. Its connection would leak.
            if not task.cancelled() and task.exception() is None:
                task.result().stream.abort()
