"""The connections between this node and the other members: one per pair, kept open while both are members.

Guarantees to consensus:
- `connected(name)` and `disconnected(name)` alternate, and messages of `name` come only between them.
- Within one connection, messages arrive in the order of `send`, each at most once. When a connection ends, messages under way
  are lost.
- `send` never blocks and never calls back. When it returns, an accepted message has been written to the socket, unless the
  socket's buffer is full.
- The peer's identity has been verified: its certificate from the cluster's CA, its cluster ID, the ID of its disk (the
  *incarnation*), and that the disk is not an old copy (peer_admission.py, peer_book.py).

If a pair has two connections, the node with the lower name decides which one stays, by the serial in its Welcome. So both sides
keep the same one, whichever side dialed, and a new connection replaces a half-open one.

A member is dialed at its address in the membership, and at one that `introduce` has given. A wrong address costs only an
attempt, because the handshake verifies which node has answered.

Everything runs on one event loop. Callers decide whether to run without TLS (`tls` None). The simulator
replaces this class as a whole.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import ssl
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Final, Protocol

from keelfs.base import dialing
from keelfs.base.addresses import hosts_of, join_address, split_address
from keelfs.base.clock import Alarm
from keelfs.base.events import wait_at_most
from keelfs.base.log import get_logger
from keelfs.base.resolver import resolver
from keelfs.raft.api import LinkCounts
from keelfs.raft.consensus import messages as m
from keelfs.raft.consensus.messages import Message
from keelfs.raft.consensus.notices import LogThrottle
from keelfs.raft.log.identity import NodeIdentity
from keelfs.raft.membership import Addresses, Membership
from keelfs.raft.peer.peer_admission import HandshakeContext, Reason, is_admissible, judge, reported_disk
from keelfs.raft.peer.peer_book import PeerBook
from keelfs.raft.peer.peer_connection import ConnectionLimits, ConnectionState, PeerConnection, Refusal
from keelfs.raft.peer.peer_dialer import DialTiming, PeerDialer
from keelfs.raft.peer.peer_wire import Hello, PeerRefusal, encode
from keelfs.tls.certificates import CertificateError, Principal
from keelfs.tls.contexts import TlsFiles, contexts_of, own_principal

log = get_logger(__name__)

_CACHED_BYTES_MAX: Final = 1 << 20
_DETAIL_MAX: Final = 400
_CLOSING_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class HelloState:
    """This node's durable term, and the last durable entry of its log."""

    term: int
    last_index: int
    last_term: int


@dataclass(frozen=True, slots=True)
class PeerLimits:
    connection: ConnectionLimits = field(default_factory=ConnectionLimits)
    dialing: DialTiming = field(default_factory=DialTiming)
    strangers_max: int = 64  # accepted connections whose handshake is not complete
    ping_s: float = 1.0  # silence before a ping is sent
    silence_s: float = 3.0  # silence before the connection is considered dead
    book_save_s: float = 30.0


class _NotOpened(Exception):
    """A dialed node has accepted the connection, but the handshake has failed. `PeerTransport.lost` reports why."""


class Consensus(Protocol):
    """The node that the transport serves."""

    def known_members(self) -> Membership:
        """The nodes to accept and to dial."""

    def hello_state(self) -> HelloState: ...
    def connected(self, name: str) -> None: ...
    def disconnected(self, name: str) -> None: ...
    def receive(self, name: str, message: Message) -> None: ...
    def drained(self) -> None:
        """Called when all messages that a socket had ready were passed to `receive`."""


class PeerTransport:
    def __init__(
        self,
        consensus: Consensus,
        *,
        identity: NodeIdentity,
        name: str,
        tls: TlsFiles | None,
        book: PeerBook,
        clock: Callable[[], float],
        rng: random.Random,
        limits: PeerLimits | None = None,
        state_format: int = 0,
        machine: int = 0,
        greeting: Callable[[], bytes] = bytes,
        addresses: Addresses | None = None,
    ) -> None:
        """Create the transport. Raises CertificateError if this node cannot use the TLS files.

        `addresses` are this node's current addresses, which it announces to its peers.
        """
        if tls is not None and (principal := own_principal(tls)) != Principal("node", name):
            raise CertificateError(f"{tls.cert}: it is the certificate of {principal}; node {name} needs one of its own")
        # The peers that have refused this node, by name. An entry is removed when the peer accepts a connection.
        self.refused_by: dict[str, PeerRefusal] = {}
        self._refusals: dict[str, str] = {}  # how the last handshake with a member was refused, by either side
        self._identity = identity
        self._name = name
        self._contexts = contexts_of(tls) if tls is not None else None
        self._consensus = consensus
        self._book = book
        self._state_format = state_format
        self._machine = machine
        self._greeting = greeting
        self.machines: dict[str, int] = {}  # by node: what its last Hello has announced, even if it is gone
        self._addresses = addresses or Addresses("", "", "")
        self._introduced: dict[str, str] = {}  # peer addresses, by name
        self._clock = clock
        self._rng = rng
        self._limits = limits or PeerLimits()
        self._log_throttle = LogThrottle()
        self._serials = itertools.count(1)
        self._pings = itertools.count(1)
        self._open: dict[str, PeerConnection] = {}
        self._all: set[PeerConnection] = set()
        self._all_closed = asyncio.Event()
        self._all_closed.set()
        self._dials: dict[PeerConnection, asyncio.Future[None]] = {}  # each future completes on open or close
        self._strangers: dict[PeerConnection, None] = {}  # incoming connections in their handshake, oldest first
        self._dialers: dict[str, PeerDialer] = {}
        self._server: asyncio.Server | None = None
        self._next_tick = Alarm(self._tick)
        self._ticked_at = clock()
        self._saved_at = clock()
        self._closing = False
        self._last_encoded: tuple[Message, bytes] | None = None

    # -- what consensus uses -----------------------------------------------------------------------------------------------

    async def start(self, listen: str) -> str:
        """Listen at host:port and dial the members; returns the bound address. Raises OSError."""
        self._loop = loop = asyncio.get_running_loop()
        host, port = split_address(listen)
        ips = await dialing.listening_ips(host) if host else [""]
        self._server = await loop.create_server(self._accept, ips if len(ips) > 1 else ips[0], port)
        bound = self._server.sockets[0].getsockname()
        self._ticked_at = self._saved_at = self._clock()
        self._next_tick.set(self._limits.ping_s / 2)
        self.reconcile()
        return join_address(bound[0], bound[1])

    def send(self, name: str, message: Message) -> bool:
        """Send a message. False if it was dropped: no connection, or a full queue. Raises WireError if it is invalid."""
        connection = self._open.get(name)
        return connection is not None and connection.send(self._encode(message))

    def connected(self) -> frozenset[str]:
        return frozenset(self._open)

    def links(self) -> dict[str, LinkCounts]:
        return {name: counts for name, connection in self._open.items() if (counts := connection.counts())}

    def refusals(self) -> dict[str, str]:
        """Return a sentence for each member that is not connected because one of the two nodes refuses the other."""
        return dict(self._refusals)

    def state_format(self, name: str) -> int:
        """Return the state format that a node has announced in its Hello, or 0 if it is not connected."""
        connection = self._open.get(name)
        return connection.hello.state_format if connection is not None and connection.hello is not None else 0

    def announced(self) -> dict[tuple[str, str], Addresses]:
        """Return the addresses that this node and the connected nodes announce, by (name, incarnation)."""
        hellos = filter(None, [connection.hello for connection in self._open.values()])
        others = {(hello.name, hello.incarnation): Addresses(hello.peer, hello.client, hello.admin) for hello in hellos}
        return others | {(self._name, self._identity.node_id): self._addresses}

    def introduce(self, peers: Mapping[str, str]) -> None:
        """Add alternative addresses at which to dial members, until this process exits. `peers` maps names to addresses."""
        membership = self._consensus.known_members()
        self._introduced = {name: address for name, address in {**self._introduced, **peers}.items() if name in membership}

    def reconcile(self) -> None:
        """Dial new members and disconnect removed ones, after a change of the membership."""
        membership = self._consensus.known_members()
        peer_names = self._others(membership)
        for member in membership.members:
            resolver.prefetch(hosts_of(member.peer, member.client, member.admin))
        self._refusals = {name: text for name, text in self._refusals.items() if name in membership}
        for name in self._dialers.keys() - peer_names:
            self._dialers.pop(name).stop()
        for name in sorted(peer_names - self._dialers.keys()):
            self._dialers[name] = PeerDialer(
                lambda name=name: self._dial(name),  # type: ignore[misc]  # mypy cannot infer a lambda with a default
                self._limits.dialing,
                self._rng,
                delayed=name < self._name,
                connected=name in self._open,
            )
        for name, connection in list(self._open.items()):
            hello = connection.hello
            assert hello is not None
            if not is_admissible(name, hello.incarnation, hello.membership_index, membership):
                connection.refuse(PeerRefusal(Reason.NOT_MEMBER, f"{name} is no longer a member of the cluster"))

    async def close(self) -> None:
        """Send queued data, for at most a second, and close everything. No callbacks after that."""
        self._closing = True
        self._next_tick.cancel()
        dialers = list(self._dialers.values())
        self._dialers.clear()
        for dialer in dialers:
            dialer.stop()
        await self._stop_listening()
        for connection in list(self._all):
            connection.close("this node is shutting down")
        await wait_at_most(self._all_closed, _CLOSING_S)
        for connection in list(self._all):
            connection.abort("this node is shutting down")
        await self._all_closed.wait()
        for dialer in dialers:
            await dialer.stopped()
        self._book.save()

    # -- connections -------------------------------------------------------------------------------------------------------

    def _others(self, membership: Membership) -> set[str]:
        """Return the names of the nodes to dial.

        A node that is not in its own membership dials no one, because it does not know the current members.
        """
        if self._closing or self._name not in membership:
            return set()
        return {member.name for member in membership.members} - {self._name}

    async def _stop_listening(self) -> None:
        """Stop accepting connections, and close the server once the accepted sockets are set up.

        asyncio creates a socket's transport one loop iteration after the accept, and connects its protocol after another. If
        the server is closed before then, the socket leaks.
        """
        server, self._server = self._server, None
        if server is None:
            return
        try:
            for listener in server.sockets:
                self._loop.remove_reader(listener.fileno())
            await asyncio.sleep(0)
            await asyncio.sleep(0)
        finally:
            server.close()

    def _accept(self) -> PeerConnection:
        return self._connection(None, self._contexts.server() if self._contexts is not None else None)

    def _connection(self, dialed: str | None, context: ssl.SSLContext | None) -> PeerConnection:
        return PeerConnection(
            self, name=self._name, dialed=dialed, context=context, limits=self._limits.connection, clock=self._clock
        )

    async def _dial(self, name: str) -> None:
        """Try once to connect to a member, and return when the outcome is known.

        An address from `introduce` is tried before the address in the membership.
        """
        member = self._consensus.known_members().get(name)
        if member is None:
            return
        for address in dict.fromkeys((self._introduced.get(name, member.peer), member.peer)):
            if not self._closing and name not in self._open:
                await self._dial_address(name, address)

    async def _dial_address(self, name: str, address: str) -> None:
        try:
            await dialing.reach(*split_address(address), partial(self._open_connection, name))
        except _NotOpened:
            pass
        except (OSError, ValueError) as error:  # a timeout is an OSError, and an invalid address a ValueError
            self._refusals.pop(name, None)
            if self._log_throttle.due("unreachable", name, address):
                log.info("node %s cannot be reached at %s: %s", name, address, str(error) or "it does not answer")

    async def _open_connection(self, name: str, dial: dialing.Dial) -> None:
        """Connect to a member, unless it has connected meanwhile. Raises OSError, _NotOpened."""
        if self._closing or name in self._open:
            return
        connection = self._connection(name, self._contexts.client() if self._contexts is not None else None)
        outcome = self._dials[connection] = self._loop.create_future()
        try:
            try:
                async with asyncio.timeout(self._limits.connection.handshake_s):
                    await dial.connect(lambda: connection)
            except BaseException:
                # If this task is cancelled right after connecting, uvloop closes the socket without calling `connection_lost`.
                # asyncio does call it, but a second call is harmless.
                connection.connection_lost(None)
                raise
            await outcome
            if name not in self._open:
                raise _NotOpened
        finally:
            del self._dials[connection]
            if connection.state is not ConnectionState.OPEN:
                connection.abort("the attempt was abandoned")

    def _finish_dial(self, connection: PeerConnection) -> None:
        outcome = self._dials.get(connection)
        if outcome is not None and not outcome.done():
            outcome.set_result(None)

    def _on_disconnected(self, name: str) -> None:
        """Forget a peer's closed connection, and notify its dialer and the Raft node."""
        connection = self._open.pop(name)
        if self._closing:
            return
        log.info("the connection to node %s was closed: %s", name, connection.close_reason)
        if name in self._dialers:
            self._dialers[name].disconnected()
        self._consensus.disconnected(name)

    # -- peer_connection.ConnectionOwner -----------------------------------------------------------------------------------

    def greetings(self) -> dict[str, bytes]:
        return {name: connection.hello.greeting for name, connection in self._open.items() if connection.hello is not None}

    def hello(self) -> Hello:
        state, book, identity = self._consensus.hello_state(), self._book, self._identity
        return Hello(
            cluster_id=identity.cluster_id,
            name=self._name,
            incarnation=identity.node_id,
            start=book.start,
            start_nonce=book.nonce,
            term=state.term,
            last_index=state.last_index,
            last_term=state.last_term,
            membership_index=self._consensus.known_members().index,
            state_format=self._state_format,
            peer=self._addresses.peer,
            client=self._addresses.client,
            admin=self._addresses.admin,
            machine=self._machine,
            greeting=self._greeting(),
        )

    def socket_connected(self, connection: PeerConnection) -> None:
        """Register a new connection.

        If too many incoming connections are still in their handshake, drop the oldest. A real peer completes its handshake
        within milliseconds.
        """
        self._all.add(connection)
        self._all_closed.clear()
        if self._closing:
            connection.abort("this node is shutting down")
        elif connection.dialed is None:
            self._strangers[connection] = None
            if len(self._strangers) > self._limits.strangers_max:
                oldest = next(iter(self._strangers))
                del self._strangers[oldest]
                oldest.abort("too many connections wait for their handshake")

    def judge(self, connection: PeerConnection, hello: Hello) -> PeerRefusal | None:
        membership = self._consensus.known_members()
        local = HandshakeContext(self._identity.cluster_id, self._name, membership, connection.dialed, connection.proven)
        refusal = judge(hello, local, self._book)
        if refusal is None:
            self._book.record_start(hello.name, reported_disk(hello))
        return refusal

    def next_serial(self) -> int:
        return next(self._serials)

    def opened(self, connection: PeerConnection) -> None:
        hello = connection.hello
        assert hello is not None
        name = hello.name
        old = self._open.get(name)
        if old is not None:
            if _rank(connection) < _rank(old):
                connection.abort("a newer connection is in use")
                return
            old.abort("a newer connection took its place")
            # Report the disconnect before the new connection, because messages in flight on the old one are lost.
            self._on_disconnected(name)
        self._strangers.pop(connection, None)
        self._open[name] = connection
        self.machines[name] = hello.machine
        self.refused_by.pop(name, None)
        self._refusals.pop(name, None)
        if name in self._dialers:
            self._dialers[name].connected()
        self._finish_dial(connection)
        log.info("connected to node %s at %s", name, connection.address)
        self._consensus.connected(name)

    def message(self, connection: PeerConnection, message: Message) -> None:
        hello = connection.hello
        assert hello is not None
        self._consensus.receive(hello.name, message)

    def drained(self) -> None:
        self._consensus.drained()

    def refused(self, connection: PeerConnection, refusal: PeerRefusal) -> None:
        peer = connection.peer
        if peer is None or self._closing:
            return  # without TLS, a peer can refuse this node before it has identified itself
        reason, detail = _printable(refusal.reason), _printable(refusal.detail)
        self.refused_by[peer] = PeerRefusal(reason, detail)
        self._note_refusal(peer, f"{peer} refuses {self._name}: {detail}")
        if self._log_throttle.due("refused by", peer, reason):
            log.warning("node %s refuses this node (%s): %s", peer, reason, detail)

    def lost(self, connection: PeerConnection) -> None:
        self._all.discard(connection)
        self._strangers.pop(connection, None)
        self._finish_dial(connection)
        hello = connection.hello
        if hello is not None and self._open.get(hello.name) is connection:
            self._on_disconnected(hello.name)
        elif connection.faulted:
            self._note_fault(connection)
            peer_label = f"node {connection.peer}" if connection.peer is not None else "a connection"
            if self._log_throttle.due(
                "fault", connection.peer or connection.address.rpartition(":")[0], connection.close_reason
            ):
                log.warning("%s at %s was refused: %s", peer_label, connection.address, connection.close_reason)
        if not self._all:
            self._all_closed.set()

    def _note_fault(self, connection: PeerConnection) -> None:
        # Prefer the dialed name, because another node may have answered at that member's address.
        peer, reason = connection.dialed or connection.peer or "", _printable(connection.close_reason)
        match connection.refusal:
            case Refusal.SENT:
                self._note_refusal(peer, f"{self._name} refuses {peer}: {reason}")
            case Refusal.TLS:
                self._note_refusal(peer, f"{self._name} is refused a TLS session with {peer}: {reason}")
            case Refusal.NONE:  # a timeout
                self._refusals.pop(peer, None)

    def _note_refusal(self, peer: str, text: str) -> None:
        if peer in self._consensus.known_members() and peer not in self._open:
            self._refusals[peer] = text

    # -- time --------------------------------------------------------------------------------------------------------------

    def _tick(self) -> None:
        """Ping silent peers. Drop those that do not answer, or whose certificate is no longer valid."""
        limits, now = self._limits, self._clock()
        self._next_tick.set(limits.ping_s / 2)
        paused = now - self._ticked_at > limits.ping_s
        self._ticked_at = now
        for connection in list(self._open.values()):
            # This process was paused, so messages may be waiting unread. Do not count the pause as silence of the peer.
            if paused:
                connection.last_contact_at = now
            silence = now - connection.last_contact_at
            if self._contexts and connection.certificate and not self._contexts.accepts(connection.certificate):
                connection.abort("its certificate has expired, or its CA is no longer trusted")
            elif silence >= limits.silence_s:
                connection.abort(f"no message for {silence:.1f} s")
            elif silence >= limits.ping_s and now - connection.pinged_at >= limits.ping_s:
                connection.ping(next(self._pings))
        if now - self._saved_at >= limits.book_save_s:
            self._saved_at = now
            self._book.save()

    # -- encoding ----------------------------------------------------------------------------------------------------------

    def _encode(self, message: Message) -> bytes:
        """Encode a message. The last Append's bytes are cached, because the same entries go to every follower."""
        if not isinstance(message, m.Append) or not message.entries:
            return encode(message)
        if self._last_encoded is not None and self._last_encoded[0] == message:
            return self._last_encoded[1]
        data = encode(message)
        self._last_encoded = (message, data) if len(data) <= _CACHED_BYTES_MAX else None
        return data


def _rank(connection: PeerConnection) -> tuple[int, int]:
    """Return a connection's rank. Of two connections to one peer, that with the higher rank is kept.

    A connection to a more recently started process of the peer ranks higher. Otherwise the later handshake does.
    """
    assert connection.hello is not None
    return connection.hello.start, connection.serial


def _printable(text: str) -> str:
    return "".join(c if c.isprintable() else "?" for c in text[:_DETAIL_MAX])
