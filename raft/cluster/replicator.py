"""The replicator of a cluster: a RaftNode, its connections, and the state machine that applies what is committed.

    submit -> node: log, followers, one sync -> answers of the followers -> commit -> apply -> done

Implements api.Replicator and api.ClusterControl. Everything runs on the event loop that called `start`, except syncs of a slow
disk (syncer.py) and work on state image files.

This class opens the files, connects the components of this package, and delegates each call to one of them.

Not here: decisions about the log (node.py), state image files (transfer.py), access control for peers (peer_transport.py).
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import math
import os
import random
import time
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

from keelfs.base import pods
from keelfs.base.log import get_logger
from keelfs.raft.answers import Done, settle
from keelfs.raft.api import LinkCounts, PeerProgress, ReplicatorStatus, StateMachine
from keelfs.raft.cluster.calls import PendingCall, PendingCalls
from keelfs.raft.cluster.driver import NodeDriver
from keelfs.raft.cluster.events import EventHandler
from keelfs.raft.cluster.installer import ImageInstaller
from keelfs.raft.consensus.node import RaftNode
from keelfs.raft.consensus.timing import Flow, Timing
from keelfs.raft.consensus.upstream import LEADER
from keelfs.raft.errors import LogCorrupt, NotLeader, Refused, ReplicationError, Stopped
from keelfs.raft.fitness import Wait
from keelfs.raft.image.transfer import ImageTransfer, free_bytes
from keelfs.raft.log.base import FILE_NAME as BASE_NAME
from keelfs.raft.log.disk import Disk, RealDisk
from keelfs.raft.log.hard_state import FILE_NAME as HARD_STATE_NAME
from keelfs.raft.log.identity import NodeIdentity, load_identity, load_or_create
from keelfs.raft.log.raft_log import RaftLog, RaftLogOptions
from keelfs.raft.log.record import MARKER, PAYLOAD_MAX
from keelfs.raft.log.spares import Housekeeper
from keelfs.raft.log.sync_policy import SyncPolicy
from keelfs.raft.log.syncer import SyncCounters, Syncer
from keelfs.raft.membership import SINGLE_NAME, Addresses, Member, Membership, move, single
from keelfs.raft.offline import diverged
from keelfs.raft.offline.founding import found_cluster
from keelfs.raft.peer.peer_admission import Reason
from keelfs.raft.peer.peer_book import FILE_NAME as BOOK_NAME
from keelfs.raft.peer.peer_book import PeerBook
from keelfs.raft.peer.peer_transport import PeerTransport
from keelfs.tls.contexts import TlsFiles

log = get_logger(__name__)

_RECORD_INTERVAL_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class ClusterOptions:
    """The options of a replicator.

    The defaults describe a single server, which opens no peer port and founds its cluster when it first starts.
    """

    name: str = SINGLE_NAME
    peer_listen: str | None = None  # host:port for other nodes
    tls: TlsFiles | None = None  # None: plaintext; the caller allows it only on loopback or on explicit request
    timing: Timing = field(default_factory=Timing)
    flow: Flow = field(default_factory=Flow)
    raft_log: RaftLogOptions = field(default_factory=RaftLogOptions)
    queue_entries_max: int = 65536
    queue_bytes_max: int = 64 << 20
    batch_bytes_max: int = 4 << 20
    stop_s: float = 2.0  # how long `stop` waits for accepted proposals
    state_format: int = 0  # the newest format that the state machine supports; announced to the other nodes
    machine: int = 0  # identifies this node's machine; announced to the other nodes
    addresses: Addresses | None = None  # the current addresses; the leader updates the membership if they differ


class ClusterReplicator:
    """The replicator of a cluster. If an error stops it, the future `failed` resolves to that error."""

    failed: asyncio.Future[ReplicationError]
    identity: NodeIdentity

    def __init__(
        self,
        directory: str | os.PathLike[str],
        state: StateMachine,
        options: ClusterOptions | None = None,
        *,
        disk: Disk | None = None,
        policy: SyncPolicy | None = None,
        housekeeper: Housekeeper | None = None,
    ) -> None:
        self.on_leading: Callable[[bool], None] = lambda leading: None
        self.on_ready: Callable[[], None] = lambda: None
        self.before_handover: Callable[[], asyncio.Future[None] | None] = lambda: None
        self.greeting: Callable[[], bytes] = bytes
        self._directory = os.fspath(directory)
        self._state = state
        self._options = options or ClusterOptions()
        self._disk = disk or RealDisk()
        self._policy = policy
        self._housekeeper = housekeeper
        self._rng = random.Random()
        self._calls = PendingCalls()
        # `start` creates the rest.
        self._syncer: Syncer
        self._raft_log: RaftLog
        self._book: PeerBook
        self._driver: NodeDriver
        self._transport: PeerTransport
        self._events: EventHandler
        self._images: ImageTransfer
        self._node: RaftNode

    # -- lifecycle -------------------------------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Recover the log and connect to the other nodes. Raises LogCorrupt, OSError (also for the peer port),
        ReplicationError.
        """
        self._loop = asyncio.get_running_loop()
        self.failed = self._loop.create_future()
        self._syncer = Syncer(self._policy)
        try:
            await asyncio.to_thread(self._open_files)
            self._make_node()
            if self._options.peer_listen is not None:
                await self._transport.start(self._options.peer_listen)
        except BaseException:
            with contextlib.suppress(Exception):
                await self._close()
            raise
        self._calls.stopped = None
        self._driver.tick()

    async def replayed(self) -> None:
        """Wait until a sole voter, which elects itself in `start`, has applied its whole log.

        Raises ReplicationError, or the exception of the state machine.
        """
        try:
            await self.read_barrier()
        except NotLeader:
            # A sole voter loses the leadership only if its disk has no space for the no-op entry of its new term.
            raise Refused(errno.ENOSPC, f"the disk of {self._directory} has no room for the log; free some space") from None
        except Stopped:
            if not self.failed.done():
                raise
            failure = self.failed.result()
            raise failure.__cause__ or failure from None

    async def stop(self) -> None:
        """Finish accepted proposals within `stop_s`, then close. Calls that are still unanswered get Stopped."""
        reason = "the server is shutting down"
        await self._calls.drain(reason, self._options.stop_s)
        if hasattr(self, "_images"):
            self._events.abort(reason)
            await self._images.close()
        await self._close()

    def _open_files(self) -> None:
        """Open the identity, the log and the peer book. Runs in a worker thread: a long log takes seconds to read."""
        disk, options = self._disk, self._options
        disk.make_directory(self._directory)
        diverged.require_unmarked(disk, self._directory)
        if options.peer_listen is None and not {BASE_NAME, HARD_STATE_NAME} <= set(disk.list(self._directory)):
            # This also rebuilds a lost hard state. That is safe, because a single server only ever votes for itself.
            self._found_single()
        identity = load_identity(disk, self._directory)
        if identity is None:
            raise LogCorrupt(_missing_identity_message(disk, self._directory))
        self.identity = identity
        self._raft_log = RaftLog.open(
            self._directory,
            options.raft_log,
            disk=disk,
            identity=identity,
            state_index=self._state.index_applied,
            housekeeper=self._housekeeper,
        )
        self._book = PeerBook.open(disk, self._directory)

    def _found_single(self) -> None:
        require_base_if_used(self._disk, self._directory)
        member = single(load_or_create(self._disk, self._directory).node_id)
        index, options = self._state.index_applied, self._options.raft_log.wal
        found_cluster(self._disk, self._directory, member, state_index=index, options=options, housekeeper=self._housekeeper)

    def _make_node(self) -> None:
        options, raft_log, state, calls = self._options, self._raft_log, self._state, self._calls
        self._driver = driver = NodeDriver(self, state, calls, self._syncer, options.batch_bytes_max)
        self._transport = transport = PeerTransport(
            driver,
            identity=self.identity,
            name=options.name,
            tls=options.tls,
            book=self._book,
            clock=time.monotonic,
            rng=self._rng,
            state_format=options.state_format,
            machine=options.machine,
            greeting=self.greeting,
            addresses=options.addresses,
        )
        driver.on_tick = _MemberRecords(driver, calls, transport, self._book).update
        mark_diverged = partial(diverged.mark, self._disk, self._directory)
        self._events = events = EventHandler(
            options.name, state, calls, driver, transport, raft_log.membership, self.failed, mark_diverged
        )
        installer = ImageInstaller(state, raft_log, calls, driver, events)
        self._images = ImageTransfer(self._disk, self._directory, state, self.identity, options.name, installer)
        self._node = driver.node = RaftNode(
            options.name,
            raft_log,
            transport.send,
            time.monotonic,
            self._rng,
            events,
            self._images,
            applied_index=state.index_applied,
            timing=options.timing,
            flow=options.flow,
        )
        # Otherwise the leader of an idle cluster would not learn how far a restarted node is.
        self._node.applied(state.index_applied, state.digest)
        self._node.fitness.may_resign = lambda: self.before_handover() is None

    async def _close(self) -> None:
        """Close whatever `start` has created: it may have failed at any point."""
        if hasattr(self, "_driver"):
            self._driver.close()
        if hasattr(self, "_transport"):
            await self._transport.close()
        if hasattr(self, "_syncer"):
            await asyncio.to_thread(self._syncer.close)
        if hasattr(self, "_raft_log"):
            self._raft_log.close()

    # -- api.Replicator --------------------------------------------------------------------------------------------------------

    def submit(self, payload: bytes, hint: object | None, done: Done) -> None:
        options, calls, size = self._options, self._calls, len(payload)
        if calls.stopped is not None:
            done(Stopped(calls.stopped))
        elif size > PAYLOAD_MAX:
            done(Refused(errno.EFBIG, f"an entry of {size} bytes is too large, the limit is {PAYLOAD_MAX}"))
        elif len(calls.open) > options.queue_entries_max or calls.open_bytes + size > options.queue_bytes_max:
            done(Refused(errno.EAGAIN, f"{len(calls.open)} entries wait for the log; try again later"))
        else:
            self._driver.propose(payload, calls.add(done, hint, size))

    def propose(self, payload: bytes, hint: object | None = None) -> asyncio.Future[Any]:
        future: asyncio.Future[Any] = self._loop.create_future()
        self.submit(payload, hint, partial(settle, future))
        return future

    def flush(self) -> None:
        self._driver.flush()

    @property
    def busy(self) -> bool:
        return self._syncer.busy

    def confirm(self, done: Done) -> None:
        if self._calls.stopped is not None:
            done(Stopped(self._calls.stopped))
        elif self._options.peer_listen is None and self._events.leading:
            # This is a single server, so no other node can lead, and entries are applied before they are acknowledged. The read
            # can therefore be answered at once, without waiting for a sync.
            self._driver.expect_reads()
            done(self._state.index_applied)
        else:
            self._driver.read(self._calls.add(done))

    def may_read_locally(self) -> bool:
        self._driver.expect_reads()
        return self._calls.stopped is None and self._events.leading and self._state.index_applied >= self._node.commit_index

    async def read_barrier(self) -> int:
        # The lambda delays the access to `_node`, which exists only after `start`.
        index: int = await self._request(lambda call: self._node.read(call))
        return index

    def trim(self, index: int) -> None:
        if self._calls.stopped is None:
            # Entries whose effects are only in memory must stay in the log, or a restart would lose them (hazard E4 in
            # docs/internals/raft.md).
            self._driver.input(self._trim, min(index, self._state.index_durable))

    def _trim(self, index: int) -> None:
        self._node.trim(index, free_bytes(self._directory))
        self._images.trimmed(self._raft_log.base_index)

    @property
    def counters(self) -> SyncCounters:
        return self._syncer.counters

    def status(self) -> ReplicatorStatus:
        node, raft_log = self._node, self._raft_log
        role, leader, term = self._events.role_state
        if self._calls.stopped is not None:
            role = "stopped"
        elif self._options.name not in self._events.membership.voters:
            role = "learner"
        return ReplicatorStatus(
            role=role,
            term=term,
            leader=leader,
            index_last=raft_log.last_index,
            index_committed=node.commit_index,
            index_applied=self._state.index_applied,
            log_first=raft_log.first_index,
            log_bytes=raft_log.size_bytes,
            index_announced=node.announced_commit,
        )

    # -- api.ClusterControl ----------------------------------------------------------------------------------------------------

    @property
    def membership(self) -> Membership:
        return self._events.membership

    @property
    def leading(self) -> bool:
        """The last value passed to `on_leading`."""
        return hasattr(self, "_events") and self._events.leading

    def leader(self) -> Member | None:
        # Clients can already connect during recovery, before `_events` exists.
        name = self._events.role_state.leader if hasattr(self, "_events") else None
        return None if name is None else self._events.membership.get(name)

    def alone_s(self) -> float:
        is_refused = any(refusal.reason == Reason.NOT_MEMBER for refusal in self._transport.refused_by.values())
        return math.inf if is_refused or self._options.name not in self.membership else self._node.alone_s()

    async def change(self, change: Callable[[Membership], Membership], *, force: bool = False) -> Membership:
        if self._ends_own_vote(change):
            await self._prepare_handover()
        changed: Membership = await self._request(lambda call: self._node.change(change, call, force=force))
        return changed

    async def transfer(self, name: str) -> str:
        await self._prepare_handover()
        leader: str = await self._request(lambda call: self._node.transfer(name, call))
        return leader

    def _ends_own_vote(self, change: Callable[[Membership], Membership]) -> bool:
        try:
            return self._options.name not in change(self.membership).voters
        except ReplicationError:  # the node will refuse it
            return False

    async def _prepare_handover(self) -> None:
        if (prepared := self.before_handover()) is not None:
            await asyncio.wait([prepared])

    def introduce(self, peers: Mapping[str, str]) -> None:
        self._calls.require_running()
        self._transport.introduce(peers)

    def abstain(self) -> None:
        self._node.abstains = True

    def is_stuck(self) -> bool:
        return self._calls.stopped is None and self._driver.is_stuck()

    def links(self) -> dict[str, LinkCounts]:
        return self._transport.links()

    def greetings(self) -> dict[str, bytes]:
        return self._transport.greetings()

    def refusals(self) -> dict[str, str]:
        return self._transport.refusals()

    def record_wait(self, wait: Wait, seconds: float) -> None:
        self._node.fitness.waits.record(wait, seconds)

    async def propose_marker(self, payload: bytes) -> int:
        index: int = await self._request(lambda call: self._node.propose(payload, call, MARKER))
        return index

    def report_state(self, index: int, digest: bytes) -> None:
        if self._calls.stopped is None:
            self._driver.input(lambda: self._node.report_state(index, digest))

    def state_reports(self, index: int) -> Mapping[str, bytes]:
        return self._node.state_reports.at(index)

    def shared_index(self) -> int:
        return self._node.agreement.shared_index(self._events.membership.voters)

    def progress(self) -> Mapping[str, PeerProgress]:
        connected, peers = self._transport.connected(), self._node.peers
        return {
            name: PeerProgress(
                name in connected,
                peers[name].match if name in peers else 0,
                self._transport.state_format(name),
                self._images.progress(peers[name].catch_up if name in peers else None),
                self._node.is_unfit(name),
                self._transport.machines.get(name, 0),
                peers[name].applied if name in peers else None,
            )
            for name in [member.name for member in self._events.membership.members]
            if name != self._options.name
        }

    async def save_image(self) -> Path:
        self._calls.require_running()
        return await self._images.save()

    async def _request(self, request: Callable[[PendingCall], None]) -> Any:
        """Make a request to the node, and wait for the event that answers it. Raises ReplicationError."""
        self._calls.require_running()
        future: asyncio.Future[Any] = self._loop.create_future()
        self._driver.input(request, self._calls.add(partial(settle, future)))
        return await future


@contextlib.asynccontextmanager
async def running_alone(
    directory: Path, state: StateMachine, options: ClusterOptions | None = None
) -> AsyncIterator[ClusterReplicator]:
    """Run the replicator of a stopped single server, for an offline tool. On entry, the whole log is applied to `state`."""
    replicator = ClusterReplicator(directory, state, options)
    await replicator.start()
    try:
        await replicator.replayed()
        yield replicator
    finally:
        await replicator.stop()


class _MemberRecords:
    """Periodically records, on the leader, the other members' log positions and changed addresses."""

    def __init__(self, driver: NodeDriver, calls: PendingCalls, transport: PeerTransport, book: PeerBook) -> None:
        self._driver = driver
        self._calls = calls
        self._transport = transport
        self._book = book
        self._due_at = 0.0
        self._is_recording_moves = False

    def update(self) -> None:
        """Update the records, if this node leads and they are due."""
        now = time.monotonic()
        if self._driver.node.role == LEADER and now >= self._due_at:
            self._due_at = now + _RECORD_INTERVAL_S
            self._record_progress()
            asyncio.get_running_loop().call_soon(self._record_moves)  # deferred, to avoid reentering the driver

    def _record_progress(self) -> None:
        """Record in the peer book the last committed entry that each follower has stored durably.

        If a follower later reconnects without that entry, its disk has lost data or is an old copy.
        """
        node = self._driver.node
        for name, peer in node.peers.items():
            # A later leader may legitimately truncate uncommitted entries. Recording one would make a healthy disk look like an
            # old copy.
            index = min(peer.match, node.commit_index)
            if index > node.raft_log.base_index:
                self._book.note_committed(name, node.raft_log.term_at(index), index)

    def _record_moves(self) -> None:
        """Update the membership with the addresses that the members announce. If that is refused, the next call retries."""
        node = self._driver.node
        update_addresses = partial(move, announced=self._transport.announced())
        if self._is_recording_moves or self._calls.stopped is not None or update_addresses(node.members) == node.members:
            return
        self._is_recording_moves = True
        # The voters stay the same, so the quorum check can be skipped.
        self._driver.input(partial(node.change, update_addresses, force=True), self._calls.add(self._moved))

    def _moved(self, outcome: object) -> None:
        self._is_recording_moves = False
        if isinstance(outcome, Membership):
            log.info(
                "nodes have new addresses: %s", ", ".join(f"{member.name} at {member.client}" for member in outcome.members)
            )


def require_base_if_used(disk: Disk, directory: str) -> None:
    """Raise LogCorrupt if a directory that has been used before lacks the file `base`, which holds the membership.

    Without this check, the directory would be mistaken for that of a new single server.
    """
    names = disk.list(directory)
    if BOOK_NAME in names and BASE_NAME not in names:  # every start creates the peer book
        raise LogCorrupt(
            f"{os.path.join(directory, BASE_NAME)} with the members of the cluster is missing; {pods.replace_node()}. "
            "If there is no other node, use `keelfs backup restore`"
        )


def _missing_identity_message(disk: Disk, directory: str) -> str:
    if BASE_NAME in disk.list(directory):
        return (
            f"{directory}: identity.json with the ID of this node is missing; restore it, or {pods.replace_node()}. "
            "If there is no other node, use `keelfs backup restore`"
        )
    advice = pods.choose("use 'keelfs cluster init' or 'keelfs cluster add'", "see the log of the pod's container `join`")
    return f"{directory}: no node was prepared here; {advice}"
