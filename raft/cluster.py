"""The replicator of a cluster: a RaftNode, its connections, and the state machine that applies what is committed.

    submit -> node: log, followers, one sync -> answers of the followers -> commit -> apply -> done

Implements api.Replicator and api.ClusterControl. Everything runs on the event loop that called `start`, except syncs of a slow
disk (syncer.py) and work on state image files. Rules:
- Inputs for the node wait while a sync runs in its thread. After each input, one flush follows for all inputs of this turn of
  the loop. Messages are flushed as soon as their socket is drained, which saves a turn.
- The node must not be called while it reports events. So events are queued, and handled in their order after each step.
  Applying a long backlog pauses at intervals, so that heartbeats are answered meanwhile.
- A call is answered exactly once: with the result of applying the entry, or with an error that says what is known about it.
  After a failure (`failed` is set), all open and all later calls get Stopped.
- `on_leading(True)` is called when this node has applied the first entry of its own term: the state then holds everything
  acknowledged before. `on_leading(False)` is called after all calls of that leadership have been answered.

Not here: decisions about the log (node.py), state image files (transfer.py), access control for peers (peer_transport.py).
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import heapq
import itertools
import math
import os
import random
import shutil
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar, TypeVarTuple

from keelfs.base.log import get_logger
from keelfs.raft.answers import Done, settle
from keelfs.raft.api import UNFINISHED, PeerProgress, ReplicatorStatus, StateMachine
from keelfs.raft.consensus.messages import ImageMeta, Message
from keelfs.raft.consensus.node import RaftNode
from keelfs.raft.consensus.timing import Flow, Timing
from keelfs.raft.consensus.upstream import LEADER
from keelfs.raft.errors import LogCorrupt, Refused, ReplicationError, StateWrong, Stopped
from keelfs.raft.image.transfer import ImageTransfer
from keelfs.raft.log.base import FILE_NAME as BASE_NAME
from keelfs.raft.log.disk import Disk, RealDisk
from keelfs.raft.log.identity import Identity, load_identity
from keelfs.raft.log.raft_log import RaftLog, RaftLogOptions
from keelfs.raft.log.record import DATA, MARKER, NOOP, PAYLOAD_MAX, Entry
from keelfs.raft.log.sync_policy import SyncPolicy
from keelfs.raft.log.syncer import SyncCounters, Syncer
from keelfs.raft.membership import Member, Membership
from keelfs.raft.offline import quarantine
from keelfs.raft.peer.peer_book import PeerBook
from keelfs.raft.peer.peer_transport import HelloState, PeerTransport
from keelfs.tls.contexts import TlsFiles

log = get_logger(__name__)
T = TypeVar("T")
Ts = TypeVarTuple("Ts")

_BOOK_INTERVAL_S: Final = 1.0
_OVERLOAD_LOOK_S: Final = 0.02
_READERS_S: Final = 0.1  # for how long after a read more reads are expected
_TIMER_MIN_S: Final = 0.001  # uvloop rounds to milliseconds: a shorter timer would spin
_APPLY_S: Final = 0.001  # how long a backlog of entries is applied before the loop serves others


@dataclass(frozen=True, slots=True)
class ClusterOptions:
    name: str
    peer_listen: str  # host:port for other nodes
    tls: TlsFiles | None  # None: plaintext; the caller allows it only on loopback or on explicit request
    timing: Timing = field(default_factory=Timing)
    flow: Flow = field(default_factory=Flow)
    raft_log: RaftLogOptions = field(default_factory=RaftLogOptions)
    queue_entries_max: int = 65536
    queue_bytes_max: int = 64 << 20
    batch_bytes_max: int = 4 << 20
    stop_s: float = 2.0  # how long `stop` waits for accepted proposals
    state_format: int = 0  # the newest that the state machine supports; the other nodes are told


class _Call:
    """An unanswered call. `done` gets its result or an error."""

    __slots__ = ("done", "hint", "size")

    def __init__(self, done: Done, hint: object | None = None, size: int = 0) -> None:
        self.done = done
        self.hint = hint
        self.size = size


class ClusterReplicator:
    """`failed` resolves to the reason when the replicator stops by itself."""

    failed: asyncio.Future[ReplicationError]
    identity: Identity

    def __init__(
        self,
        directory: str | os.PathLike[str],
        state: StateMachine,
        options: ClusterOptions,
        *,
        disk: Disk | None = None,
        policy: SyncPolicy | None = None,
        rng: random.Random | None = None,
    ) -> None:
        self.on_leading: Callable[[bool], None] = lambda leading: None
        self.on_ready: Callable[[], None] = lambda: None
        self.peer_address = ""
        self._directory = os.fspath(directory)
        self._state = state
        self._options = options
        self._disk = disk or RealDisk()
        self._policy = policy
        self._rng = rng or random.Random()
        self._stopped: str | None = "the replicator was not started"  # why new calls are refused
        self._broken = False  # nothing is applied or answered any more
        self._closed = False  # the node is neither ticked nor flushed any more
        self._open: set[_Call] = set()
        self._open_bytes = 0
        self._waiting: list[tuple[int, int, _Call]] = []  # heap of reads that wait for an index
        self._order = itertools.count()
        self._role: tuple[str, str | None, int] = ("follower", None, 0)  # as of the last handled event
        self._leading = False
        self._applied: deque[tuple[int, bytes]] = deque()  # entries with their digests, for the node
        self._membership: Membership
        self._node: RaftNode
        self._raft_log: RaftLog
        self._transport: PeerTransport
        self._book: PeerBook
        self._syncer: Syncer
        self._proposals: deque[tuple[bytes, _Call]] = deque()
        self._inputs: deque[Callable[[], None]] = deque()  # wait for the end of a sync
        self._events: deque[Callable[[], None]] = deque()  # of the node, not handled yet
        self._handling = False
        self._flush_due = False  # there was an input or a proposal since the last flush began
        self._flush_scheduled = False
        self._relief: asyncio.TimerHandle | None = None  # looks again whether the state machine is overloaded
        self._drained: asyncio.Event | None = None  # for `stop`: all calls are answered
        self._timer: asyncio.TimerHandle | None = None
        self._batch_timer: asyncio.TimerHandle | None = None  # flushes what the node holds back
        self._batch_at = math.inf  # when it fires
        self._read_at = -math.inf
        self._book_at = 0.0

    # -- life ----------------------------------------------------------------------------------------------------------------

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
            self.peer_address = await self._transport.start()
        except BaseException:
            with contextlib.suppress(Exception):
                await self._close()
            raise
        self._stopped = None
        self._on_timer()

    async def stop(self) -> None:
        """Finish accepted proposals within `stop_s`, then close. Calls that are still unanswered get Stopped."""
        if not hasattr(self, "_syncer"):
            return
        reason = "the server is shutting down"
        self._stopped = self._stopped or reason
        if self._open:
            self._drained = asyncio.Event()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._options.stop_s):
                    await self._drained.wait()
        self._fail_all(reason)
        if hasattr(self, "_images"):
            await self._images.close()
        await self._close()

    def _open_files(self) -> None:
        """In a worker thread: a long log takes seconds to read."""
        disk, options = self._disk, self._options
        disk.make_directory(self._directory)
        quarantine.require_open(disk, self._directory)
        identity = load_identity(disk, self._directory)
        if identity is None:
            raise LogCorrupt(_no_identity(disk, self._directory))
        self.identity = identity
        self._raft_log = RaftLog.open(
            self._directory, options.raft_log, disk=disk, identity=identity, state_index=self._state.index_applied
        )
        self._book = PeerBook.open(disk, self._directory)

    def _make_node(self) -> None:
        options, raft_log = self._options, self._raft_log
        self._membership = raft_log.membership
        self._images = ImageTransfer(self._disk, self._directory, self._state, self.identity, options.name, self)
        self._transport = transport = PeerTransport(
            identity=self.identity,
            name=options.name,
            listen=options.peer_listen,
            tls=options.tls,
            membership=lambda: self._node.acquaintances,
            hello=lambda: _durable(raft_log),
            book=self._book,
            on_message=self._on_message,
            on_drained=self._flush_if_due,
            on_connected=lambda name: self._input(lambda: self._node.connected(name)),
            on_disconnected=self._on_disconnected,
            on_refused=self._on_refused,
            state_format=options.state_format,
            clock=time.monotonic,
            rng=self._rng,
        )
        self._node = RaftNode(
            options.name,
            raft_log,
            transport.send,
            time.monotonic,
            self._rng,
            self,
            self._images,
            applied_index=self._state.index_applied,
            timing=options.timing,
            flow=options.flow,
        )

    async def _close(self) -> None:
        self._closed = True
        for timer in (self._timer, self._batch_timer):
            if timer is not None:
                timer.cancel()
        if hasattr(self, "_transport"):
            await self._transport.close()
        await asyncio.to_thread(self._syncer.close)
        if hasattr(self, "_raft_log"):
            self._raft_log.close()

    # -- what callers use ----------------------------------------------------------------------------------------------------

    def submit(self, payload: bytes, hint: object | None, done: Done) -> None:
        options = self._options
        if self._stopped is not None:
            done(Stopped(self._stopped))
        elif len(payload) > PAYLOAD_MAX:
            done(Refused(errno.EFBIG, f"an entry of {len(payload)} bytes is too large, the limit is {PAYLOAD_MAX}"))
        elif len(self._open) > options.queue_entries_max or self._open_bytes + len(payload) > options.queue_bytes_max:
            done(Refused(errno.EAGAIN, f"{len(self._open)} entries wait for the log; try again later"))
        else:
            call = _Call(done, hint, len(payload))
            self._open.add(call)
            self._open_bytes += call.size
            self._proposals.append((payload, call))
            self._flush_soon()

    def propose(self, payload: bytes, hint: object | None = None) -> asyncio.Future[Any]:
        future: asyncio.Future[Any] = self._loop.create_future()
        self.submit(payload, hint, partial(settle, future))
        return future

    def flush(self) -> None:
        if self._closed or self._syncer.busy:
            return  # the end of a sync flushes again
        self._flush_due = False
        self._contained(self._begin_flush)
        if self._node.needs_sync:
            idle = len(self._open) <= 1 and time.monotonic() - self._read_at > _READERS_S  # a follower, or a lone writer
            self._syncer.run(self._sync, self._raft_log.unsynced_bytes, self._synced, idle=idle)
        else:
            self._synced(None)

    @property
    def busy(self) -> bool:
        return self._syncer.busy

    def confirm(self, done: Done) -> None:
        if self._stopped is not None:
            done(Stopped(self._stopped))
            return
        call = _Call(done)
        self._open.add(call)
        self._read_at = time.monotonic()
        self._call_node(self._node.read, call)
        self.flush()

    async def read_barrier(self) -> int:
        index: int = await self._ask(lambda call: self._node.read(call))
        return index

    def trim(self, index: int) -> None:
        if self._stopped is None:
            durable = min(index, self._state.index_durable)
            self._input(lambda: self._node.trim(durable, _free_bytes(self._directory)))

    @property
    def counters(self) -> SyncCounters:
        return self._syncer.counters

    def status(self) -> ReplicatorStatus:
        node, raft_log = self._node, self._raft_log
        role, leader, term = self._role
        if self._stopped is not None:
            role = "stopped"
        elif self._options.name not in self._membership.voters:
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
        )

    @property
    def space_low(self) -> bool:
        """See LocalReplicator.space_low."""
        return self._raft_log.space_low

    @property
    def membership(self) -> Membership:
        return self._membership

    @property
    def leading(self) -> bool:
        """The last value passed to `on_leading`."""
        return self._leading

    def leader(self) -> Member | None:
        name = self._role[1]
        return None if name is None else self._membership.get(name)

    async def change(self, change: Callable[[Membership], Membership], *, force: bool = False) -> Membership:
        changed: Membership = await self._ask(lambda call: self._node.change(change, call, force=force))
        return changed

    async def transfer(self, name: str) -> str:
        leader: str = await self._ask(lambda call: self._node.transfer(name, call))
        return leader

    def abstain(self) -> None:
        self._node.abstains = True

    async def propose_marker(self, payload: bytes) -> int:
        index: int = await self._ask(lambda call: self._node.propose(payload, call, MARKER))
        return index

    def report_state(self, index: int, digest: bytes) -> None:
        if self._stopped is None:
            self._input(lambda: self._node.report_state(index, digest))

    def state_reports(self, index: int) -> Mapping[str, bytes]:
        return self._node.state_reports.at(index)

    def shared_index(self) -> int:
        return self._node.agreement.shared(self._membership.voters)

    def progress(self) -> Mapping[str, PeerProgress]:
        connected, peers = self._transport.connected(), self._node.peers
        return {
            name: PeerProgress(name in connected, peers[name].match if name in peers else 0, self._transport.state_format(name))
            for name in [member.name for member in self._membership.members]
            if name != self._options.name
        }

    async def save_image(self) -> Path:
        if self._stopped is not None:
            raise Stopped(self._stopped)
        return await self._images.save()

    async def _ask(self, question: Callable[[_Call], None]) -> Any:
        """Ask the node something that it answers with an event. Raises ReplicationError."""
        if self._stopped is not None:
            raise Stopped(self._stopped)
        future: asyncio.Future[Any] = self._loop.create_future()
        call = _Call(partial(settle, future))
        self._open.add(call)
        self._input(lambda: question(call))
        return await future

    # -- the node's inputs ---------------------------------------------------------------------------------------------------

    def _input(self, step: Callable[[], None]) -> None:
        """Call the node. A flush follows, which all inputs of this turn share."""
        self._call_node(step)
        self._flush_soon()

    def _call_node(self, step: Callable[[*Ts], None], *arguments: *Ts) -> None:
        """Call the node, at once or after the sync that is running. The caller sees to the flush."""
        if self._syncer.busy:
            self._inputs.append(partial(step, *arguments))
        else:
            self._contained(step, *arguments)
            self._flush_due = True

    def _flush_soon(self) -> None:
        self._flush_due = True
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._loop.call_soon(self._on_turn)

    def _on_turn(self) -> None:
        self._flush_scheduled = False
        self._flush_if_due()

    def _flush_if_due(self) -> None:
        if self._flush_due:
            self.flush()

    def _watch_batch(self) -> None:
        """Have a timer fire when the node's batch is due, or sooner: moving it for every entry would cost more."""
        delay = max(self._node.flush_in(), _TIMER_MIN_S)
        at = time.monotonic() + delay
        if at + _TIMER_MIN_S < self._batch_at:
            if self._batch_timer is not None:
                self._batch_timer.cancel()
            self._batch_at, self._batch_timer = at, self._loop.call_later(delay, self._on_batch_timer)

    def _on_batch_timer(self) -> None:
        self._batch_at, self._batch_timer = math.inf, None
        if self._syncer.busy or self._node.flush_in() <= 0:
            self._flush_soon()
        else:
            self._watch_batch()

    def _begin_flush(self) -> None:
        self._report_applied()
        self._take_proposals()
        self._node.begin_flush()

    def _take_proposals(self) -> None:
        """Take as many proposals as fit into one sync. Messages and heartbeats are handled between syncs."""
        proposals, size = self._proposals, 0
        while proposals and size < self._options.batch_bytes_max:
            payload, call = proposals.popleft()
            size += len(payload)
            self._node.propose(payload, call)
        if proposals:
            self._flush_soon()

    def _report_applied(self) -> None:
        """Tell the node what was applied. While the state machine is overloaded this waits, because the node hands over only a
        bounded amount beyond the last report."""
        applied = self._applied
        if applied and self._state.overloaded:
            if self._relief is None or self._relief.when() <= self._loop.time():
                self._relief = self._loop.call_later(_OVERLOAD_LOOK_S, self._flush_soon)
            return
        while applied:
            self._node.applied(*applied.popleft())

    def _sync(self) -> None:
        if (error := self._node.sync()) is not None:
            raise error

    def _synced(self, failure: Exception | None) -> None:
        """The log is durable, or not: finish the flush, then handle what has waited for it."""
        if failure is None or isinstance(failure, ReplicationError):
            self._contained(self._node.end_flush, failure)
            self._watch_batch()
        else:
            self._bug(failure)
        if self._inputs:
            inputs, self._inputs = self._inputs, deque()
            for step in inputs:
                self._contained(step)
            self._flush_due = True
        if self._flush_due:
            self._flush_soon()  # also for proposals that came during the sync
        if self._syncer.in_thread:
            self.on_ready()
        self._handle_events()

    def _contained(self, step: Callable[[*Ts], None], *arguments: *Ts) -> None:
        """Run a step. An unexpected exception is a bug that may leave the node half changed, so the node stops sending."""
        try:
            step(*arguments)
        except Exception as error:
            self._bug(error)

    def _bug(self, error: Exception) -> None:
        log.error("a defect stops the node", exc_info=error)
        self._node.halt(Stopped(f"the node failed: {error!r}"))

    def _on_message(self, name: str, message: Message) -> None:
        self._call_node(self._node.receive, name, message)  # the transport calls `on_drained` next

    def _on_disconnected(self, name: str) -> None:
        self._input(lambda: self._node.disconnected(name))
        self._on_timer()

    def _on_refused(self, name: str, reason: str, detail: str) -> None:
        log.warning("%s refuses this node (%s): %s", name, reason, detail)

    def _on_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if not self._closed:
            self._input(self._tick)

    def _tick(self) -> None:
        delay = self._node.tick()
        self._keep_book()
        self._timer = self._loop.call_later(delay, self._on_timer)

    def _keep_book(self) -> None:
        """Record how far each follower's log is committed and durable: it can lose that only by losing its disk."""
        now = time.monotonic()
        node = self._node
        if node.role != LEADER or now < self._book_at:
            return
        self._book_at = now + _BOOK_INTERVAL_S
        for name, peer in node.peers.items():
            index = min(peer.match, node.commit_index)
            if index > self._raft_log.base_index:
                self._book.note_committed(name, self._raft_log.term_at(index), index)

    # -- the node's events (NodeEvents) --------------------------------------------------------------------------------------

    def committed(self, entries: Sequence[tuple[Entry, object | None]]) -> None:
        self._events.extend([partial(self._apply, entry, token) for entry, token in entries])

    def rejected(self, token: object, error: ReplicationError) -> None:
        self._events.append(partial(self._answer, token, error))

    def read_ready(self, token: object, index: int) -> None:
        self._events.append(partial(self._read_confirmed, token, index))

    def changed(self, token: object, membership: Membership) -> None:
        self._events.append(partial(self._answer, token, membership))

    def transferred(self, token: object, leader: str) -> None:
        self._events.append(partial(self._answer, token, leader))

    def role(self, role: str, leader: str | None, term: int) -> None:
        self._events.append(partial(self._role_changed, role, leader, term))

    def membership_changed(self, membership: Membership) -> None:
        self._events.append(partial(self._membership_changed, membership))

    def halted(self, error: ReplicationError) -> None:
        if isinstance(error, StateWrong):
            quarantine.close(self._disk, self._directory, str(error))
        self._events.append(partial(self._failed, error))

    def _handle_events(self) -> None:
        """Handle the queued events. Handlers may call the replicator, which may add more."""
        if self._events and not self._handling:
            self._handling = True
            self._handle_some()

    def _handle_some(self) -> None:
        """Handle events for a moment. The rest of a backlog has one turn after the other, however many steps add to it."""
        events, until = self._events, time.monotonic() + _APPLY_S
        try:
            while events:
                events.popleft()()
                if time.monotonic() > until:
                    break
        finally:
            self._handling = bool(events)
            if events:
                self._loop.call_soon(self._handle_some)
        self._serve_reads()
        if self._applied and self._node.commit_index > self._node.handed_index and not self._state.overloaded:
            self._flush_soon()  # the node waits for the report

    # -- answers -------------------------------------------------------------------------------------------------------------

    def _answer(self, token: object, outcome: object) -> None:
        assert isinstance(token, _Call)
        if token in self._open:
            self._open.discard(token)
            self._open_bytes -= token.size
            token.done(outcome)
            if self._drained is not None and not self._open:
                self._drained.set()

    def _fail_all(self, reason: str) -> None:
        self._stopped, self._broken = reason, True
        for call in list(self._open):
            self._answer(call, Stopped(reason))
        self._waiting.clear()
        self._set_leading(False)

    def _apply(self, entry: Entry, token: object | None) -> None:
        if self._broken:
            return
        try:
            result = self._apply_one(entry, token)
        except Exception as error:
            log.exception("applying entry %d failed; the node stops", entry.index)
            self._failed(Stopped(f"applying entry {entry.index} failed: {error!r}"))
            return
        if result is UNFINISHED:
            self._events.appendleft(partial(self._apply, entry, token))
            return
        self._applied.append((entry.index, self._state.digest))
        if token is not None:
            self._answer(token, result)

    def _apply_one(self, entry: Entry, token: object | None) -> object:
        if entry.kind == DATA:
            hint = token.hint if isinstance(token, _Call) else None
            return self._state.apply(entry.index, entry.term, entry.payload, hint)
        if entry.kind == MARKER:
            self._state.mark(entry.index, entry.payload)
        else:
            self._state.skip(entry.index)
            if entry.kind == NOOP and self._role[0] == "leader" and entry.term == self._role[2]:
                self._set_leading(True)
        return entry.index

    def _read_confirmed(self, token: object, index: int) -> None:
        assert isinstance(token, _Call)
        heapq.heappush(self._waiting, (index, next(self._order), token))

    def _serve_reads(self) -> None:
        waiting, applied = self._waiting, self._state.index_applied
        while waiting and waiting[0][0] <= applied:
            self._answer(heapq.heappop(waiting)[2], applied)

    def _role_changed(self, role: str, leader: str | None, term: int) -> None:
        before, self._role = self._role, (role, leader, term)
        if before[0] == "leader" and (role != "leader" or term != before[2]):
            self._set_leading(False)
        log.info("%s: %s in term %d, leader %s", self._options.name, role, term, leader or "unknown")

    def _set_leading(self, leading: bool) -> None:
        if leading != self._leading:
            self._leading = leading
            self.on_leading(leading)

    def _membership_changed(self, membership: Membership) -> None:
        self._membership = membership
        self._transport.reconcile()

    def _failed(self, error: ReplicationError) -> None:
        if not self._broken:
            self._fail_all(str(error))
            self._input(lambda: self._node.halt(error))  # so that the others elect a leader at once
        if not self.failed.done():
            self.failed.set_result(error)

    # -- ImageOwner -------------------------------------------------------------------------------------------------------

    async def _on_raft_log(self, step: Callable[[], T]) -> T:
        """Run a step when no sync is running; returns its result or raises its exception."""
        future: asyncio.Future[T] = self._loop.create_future()

        def run() -> None:
            if future.done():
                return  # the caller was cancelled while a sync ran
            try:
                result = step()
            except Exception as error:
                future.set_exception(error)
            else:
                future.set_result(result)

        if self._stopped is not None:
            raise Stopped(self._stopped)
        self._input(run)
        return await future

    async def place(self, index: int) -> tuple[int, Membership]:
        raft_log = self._raft_log
        return await self._on_raft_log(lambda: (raft_log.term_at(index), raft_log.membership_at(index)))

    async def prepare(self, image: ImageMeta, membership: Membership) -> None:
        await self._on_raft_log(lambda: self._raft_log.prepare_reset(image.index, image.term, membership))

    async def cancel(self) -> None:
        await self._on_raft_log(self._raft_log.cancel_reset)

    def installed(self, image: ImageMeta, membership: Membership, digest: bytes) -> None:
        self._applied.clear()
        self._serve_reads()
        self._input(lambda: self._node.installed(image, membership, digest))

    def not_installed(self, reason: str) -> None:
        log.warning("a state image was not installed: %s", reason)
        self._input(self._node.install_failed)

    def broken(self, error: ReplicationError) -> None:
        self._failed(error)


def _free_bytes(directory: str) -> float:
    """Infinite if it is not known."""
    try:
        return shutil.disk_usage(directory).free
    except OSError:
        return math.inf


def _durable(raft_log: RaftLog) -> HelloState:
    index = raft_log.durable_index
    return HelloState(raft_log.term, index, raft_log.term_at(index))


def _no_identity(disk: Disk, directory: str) -> str:
    if BASE_NAME in disk.list(directory):
        return (
            f"{directory}: identity.json with the ID of this node is missing; restore it, or remove this node from the cluster "
            "and add it again with an empty directory"
        )
    return f"{directory}: no node was prepared here; use 'keelfs cluster init' or 'keelfs cluster add'"
