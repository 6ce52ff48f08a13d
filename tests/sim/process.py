"""The process of a simulated node, from start to crash. It runs the real RaftNode and the real RaftLog.

It drives the node as raft/cluster/ does, but with simulated events instead of threads. Inputs wait in an inbox, and each batch
is followed by one flush. Committed entries are applied after a delay, state images are created and installed in the background,
and the log is trimmed up to the durable state. A PowerLoss from the disk kills the process.

`Process` implements NodeEvents and ImagePort for the node.
"""

from __future__ import annotations

import struct
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, cast

from keelfs.raft import membership as members
from keelfs.raft.consensus.messages import Append, AppendReply
from keelfs.raft.consensus.node import ImageMeta
from keelfs.raft.errors import ReplicationError, Stopped
from keelfs.raft.log.identity import NodeIdentity
from keelfs.raft.log.record import DATA
from keelfs.raft.peer.peer_admission import HandshakeContext, is_admissible, judge, reported_disk
from keelfs.raft.peer.peer_book import PeerBook
from keelfs.raft.peer.peer_wire import Hello
from tests.kit.servers.faulty_disk import InlineHousekeeper, PowerLoss
from tests.sim import kv
from tests.sim.setting import CLUSTER_ID, DIRECTORY, Attempt, Change
from tests.sim.watched import watched
from tests.sim.world import Violation

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from keelfs.raft.consensus.messages import Message
    from keelfs.raft.log.record import LogEntry
    from keelfs.raft.membership import Membership
    from tests.sim.seat import Seat

TICK_MAX_S = 0.5  # a timer never sleeps longer, whatever the clock says
NEVER = float("inf")
_IMAGE_HEAD = struct.Struct("<QI")  # the index and the encoded length of a state image's membership


class Process:
    def __init__(self, seat: Seat) -> None:
        """Load the state and open the log from the seat's disk. Raises PowerLoss, and the errors of RaftLog.open."""
        self.seat = seat
        self.setting = setting = seat.setting
        self.world = world = setting.world
        self.laws = setting.laws
        self.name, self.incarnation = seat.name, seat.incarnation
        self.alive, self.paused = True, False
        self.failure: ReplicationError | None = None
        self.rng = world.rng(f"{seat.name} at {world.now}")
        stored = seat.stored[1]
        self.machine = setting.machine_class.load(stored) if stored else setting.machine_class()
        self.raft_log = watched(setting.raft_log_class).open(
            DIRECTORY,
            setting.tuning.raft_log,
            disk=seat.disk,
            identity=NodeIdentity(CLUSTER_ID, seat.incarnation),
            state_index=self.machine.index,
            housekeeper=InlineHousekeeper(),
        )
        self.book = PeerBook.open(seat.disk, DIRECTORY, random=self.rng.randbytes)
        self.raft_log.watch(self.laws, self.name)
        self._inbox: list[Callable[[], None]] = []
        self._stepping = False
        self._tick_at = NEVER
        self._to_apply: list[tuple[LogEntry, Attempt | None]] = []
        self._applying = False
        self._readers: list[tuple[int, Attempt]] = []
        self._capturing = False
        self.node = setting.node_class(
            self.name,
            self.raft_log,
            self._send,
            lambda: world.now + seat.clock_offset,
            self.rng,
            self,
            self,
            applied_index=self.machine.index,
            timing=setting.tuning.timing,
            flow=setting.tuning.flow,
        )

    def begin(self) -> None:
        self.setting.network.up(self)
        self._plan_checkpoint()
        self._wake()

    def die(self, *, silently: bool) -> None:
        """Stop the process. With `silently`, the machine dies too, so its connections are not closed."""
        self.alive = False
        self.setting.network.down(self, silently=silently)

    def pause(self, seconds: float) -> None:
        """Suspend the process for `seconds`, as with SIGSTOP and SIGCONT."""
        self.paused = True
        self.world.trace(f"{self.name}: stopped for {seconds:.3f} s")
        self.world.after(seconds, self.resume)

    def resume(self) -> None:
        if self.alive and self.paused:
            self.paused = False
            self.world.trace(f"{self.name}: continues")
            self._wake()

    # -- the node's thread ---------------------------------------------------------------------------------------------------

    def post(self, job: Callable[[], None]) -> None:
        """Queue an input for the node. The next step runs it and then flushes."""
        self._inbox.append(job)
        self._wake()

    def _wake(self) -> None:
        if not self._stepping and self.alive and not self.paused:
            self._stepping = True
            self.world.after(self.rng.random() * 0.0003, self._step)

    def _step(self) -> None:
        self._stepping = False
        if not self.alive or self.paused:
            return
        jobs, self._inbox = self._inbox, []
        try:
            for job in jobs:
                job()
            self._plan_tick(self.node.tick())
            self.node.check_fitness(lambda: self.world.now)
            self.node.flush()
            self._plan_tick(max(self.node.flush_in(), 0.001))
        except PowerLoss:
            self.seat.crash("power")
            self.seat.restart_after(self.rng.uniform(0.1, 1.0))
            return
        if self.failure is not None:
            self._exit()

    def _exit(self) -> None:
        """Exit after a fatal error. The process is restarted, as by systemd, unless the error is permanent."""
        error = self.failure
        self.world.trace(f"{self.name}: fails: {error}")
        if not isinstance(error, Stopped) and not self.seat.damaged:
            raise Violation(f"{self.name} stops although nobody damaged anything: {error!r}")
        self.seat.crash("kill")
        if isinstance(error, Stopped):
            self.seat.restart_after(self.rng.uniform(0.2, 1.0))
        else:
            self.seat.refusal = str(error)

    def _plan_tick(self, seconds: float) -> None:
        at = self.world.now + min(seconds, TICK_MAX_S)
        if at < self._tick_at:
            self._tick_at = at
            self.world.after(at - self.world.now, lambda: self._tick(at))

    def _tick(self, at: float) -> None:
        if at == self._tick_at:
            self._tick_at = NEVER
            self._wake()

    # -- the network ----------------------------------------------------------------------------------------------------------

    def admits(self, other: Process) -> bool:
        """Return whether this node accepts a connection from `other`, by the rules of the real handshake."""
        raft_log = other.raft_log
        hello = Hello(
            CLUSTER_ID,
            other.name,
            other.incarnation,
            other.book.start,
            other.book.nonce,
            raft_log.term,
            raft_log.durable_index,
            raft_log.last_term,
            raft_log.membership.index,
        )
        here = HandshakeContext(CLUSTER_ID, self.name, self.node.known_members, other.name, other.name)
        refusal = judge(hello, here, self.book)
        if refusal is not None:
            self.world.trace(f"{self.name}: refuses {other.name}: {refusal.reason}")
            other.seat.refusal = refusal.reason
            return False
        self.book.record_start(other.name, reported_disk(hello))
        return True

    def still_admits(self, other: Process) -> bool:
        return is_admissible(other.name, other.incarnation, other.raft_log.membership.index, self.node.known_members)

    def on_connected(self, name: str) -> None:
        self.post(lambda: self.node.connected(name))

    def on_disconnected(self, name: str) -> None:
        self.post(lambda: self.node.disconnected(name))

    def on_message(self, sender: str, message: Message) -> None:
        self.post(lambda: self.node.receive(sender, message))

    def _send(self, name: str, message: Message) -> bool:
        sent = self.setting.network.send(self, name, message)
        self.world.trace(f"{self.name} > {name} {_brief(message)}{'' if sent else ' (not sent)'}")
        return sent

    # -- requests ------------------------------------------------------------------------------------------------------------

    def ask(self, attempt: Attempt) -> None:
        """Submit a client's command or read to the node."""
        command = attempt.command
        if command is None:
            self.post(lambda: self.node.read(attempt))
        else:
            self.post(lambda: self.node.propose(kv.encode(command), attempt))

    def change(self, change: Change, attempt: Attempt, *, force: bool = False) -> None:
        self.post(lambda: self.node.change(change, attempt, force=force))

    def transfer(self, name: str, attempt: Attempt) -> None:
        self.post(lambda: self.node.transfer(name, attempt))

    # -- NodeEvents ----------------------------------------------------------------------------------------------------------

    def committed(self, entries: Sequence[tuple[LogEntry, object | None]]) -> None:
        in_force = (self.raft_log.membership, self.raft_log.membership_at(entries[0][0].index))
        for entry, token in entries:
            self.laws.commits(self.name, self.node.term, in_force, entry)
            self._to_apply.append((entry, cast("Attempt | None", token)))
        if not self._applying:
            self._applying = True
            self.world.after(self.rng.random() * self.setting.tuning.apply_s, self._apply)

    def rejected(self, token: object, error: ReplicationError) -> None:
        self._answer(token, error)

    def read_ready(self, token: object, index: int) -> None:
        self._readers.append((index, cast("Attempt", token)))
        self.world.after(0.0, self._serve_readers)

    def changed(self, token: object, membership: Membership) -> None:
        self._answer(token, "changed")

    def transferred(self, token: object, leader: str) -> None:
        self._answer(token, leader)

    def role(self, role: str, leader: str | None, term: int) -> None:
        self.world.trace(f"{self.name}: {role} in term {term}, leader {leader}")
        if role == "leader":
            self.laws.leads(self.name, term, self.raft_log)

    def membership_changed(self, membership: Membership) -> None:
        names = " ".join(f"{m.name}{'' if m.voter else '(learner)'}" for m in membership.members)
        self.world.trace(f"{self.name}: members of entry {membership.index}: {names}")

    def halted(self, error: ReplicationError) -> None:
        self.failure = error

    def _answer(self, token: object, answer: Any) -> None:
        cast("Attempt", token).answer(answer)

    # -- the state machine ---------------------------------------------------------------------------------------------------

    def _apply(self) -> None:
        self._applying = False
        if not self.alive:
            return
        if self.paused:
            self._applying = True
            self.world.after(0.05, self._apply)
            return
        batch, self._to_apply = self._to_apply, []
        digests: list[tuple[int, bytes]] = []
        for entry, attempt in batch:
            answer, effect = None, None
            if entry.kind == DATA:
                answer, effect = self.machine.apply(entry.index, entry.payload)
            else:
                self.machine.skip(entry.index)
            self.laws.applies(self.name, entry.index, self.machine.digest, effect, answer)
            digests.append((entry.index, self.machine.digest))
            if attempt is not None and answer is not None:
                attempt.answer(answer)
        self.post(lambda: self._report_applied(digests))
        self._serve_readers()

    def _report_applied(self, digests: list[tuple[int, bytes]]) -> None:
        for index, digest in digests:
            self.node.applied(index, digest)

    def _serve_readers(self) -> None:
        if not self.alive or self.paused:
            return
        waiting, self._readers = self._readers, []
        for index, attempt in waiting:
            if index > self.machine.index:
                self._readers.append((index, attempt))
            else:
                assert attempt.op is not None
                attempt.answer(self.machine.read(attempt.op.key))

    def _plan_checkpoint(self) -> None:
        self.world.after(self.rng.random() * 2 * self.setting.tuning.checkpoint_s, self._checkpoint)

    def _checkpoint(self) -> None:
        if self.alive:
            self.checkpoint_now()
            self._plan_checkpoint()

    def checkpoint_now(self) -> None:
        """Write the state, sync it a little later, and then trim the log entries that it covers."""
        dump, index = self.machine.dump(), self.machine.index
        self.seat.stored = (self.seat.stored[0], dump)

        def synced() -> None:
            if self.alive and self.seat.stored[1] == dump:
                self.seat.stored = (dump, dump)
                self.post(lambda: self.node.trim(index))

        self.world.after(self.rng.random() * 0.05, synced)

    # -- ImagePort --------------------------------------------------------------------------------------------------------

    def newest(self) -> ImageMeta | None:
        return None if self.seat.image is None else self.seat.image[0]

    def start_creating(self) -> None:
        if not self._capturing:
            self._capturing = True
            self.world.after(self.rng.random() * self.setting.tuning.background_s, lambda: self.post(self._capture))

    def _capture(self) -> None:
        self._capturing = False
        index = self.machine.index
        if not self.raft_log.base_index <= index <= self.raft_log.last_index or not index:
            return  # nothing has been applied yet, or the state is being replaced
        membership = self.raft_log.membership_at(index)
        encoded = members.encode(membership)
        data = _IMAGE_HEAD.pack(membership.index, len(encoded)) + encoded + self.machine.dump()
        meta = ImageMeta(index, self.raft_log.term_at(index), len(data), _checksum(data))
        self.seat.image = (meta, data)
        self.world.trace(f"{self.name}: has a state image of {index}")

    def read(self, image: ImageMeta, offset: int, count: int) -> bytes:
        if self.seat.image is None or self.seat.image[0] != image:
            return b""
        return self.seat.image[1][offset : offset + count]

    def receive(self, image: ImageMeta) -> int:
        if self.seat.incoming is None or self.seat.incoming[0] != image:
            self.seat.incoming = (image, b"")
        return len(self.seat.incoming[1])

    def write(self, image: ImageMeta, offset: int, data: bytes) -> int:
        if self.seat.disk.full:
            raise OSError(28, "no space left on device")
        received_bytes = self.receive(image)
        if offset != received_bytes:
            return received_bytes
        assert self.seat.incoming is not None
        self.seat.incoming = (image, self.seat.incoming[1] + data)
        return received_bytes + len(data)

    def install(self, image: ImageMeta) -> None:
        self.world.trace(f"{self.name}: installs a state image of {image.index}")
        self.world.after(self.rng.random() * self.setting.tuning.background_s, lambda: self.post(lambda: self._prepare(image)))

    def _prepare(self, image: ImageMeta) -> None:
        """Verify a received state image, prepare the log for its reset, and schedule the replacement of the state."""
        assert self.seat.incoming is not None
        data = self.seat.incoming[1]
        if _checksum(data) != image.checksum:
            self.world.trace(f"{self.name}: the state image is damaged")
            self.seat.incoming = None
            self.node.install_failed()
            return
        set_at, length = _IMAGE_HEAD.unpack_from(data)
        start = _IMAGE_HEAD.size
        membership = members.decode(data[start : start + length], set_at)
        try:
            self.raft_log.prepare_reset(image.index, image.term, membership)
        except ReplicationError as error:
            self.world.trace(f"{self.name}: the state image cannot be installed: {error}")
            if isinstance(error, Stopped):
                self.failure = error
            self.node.install_failed()
            return
        dump = data[start + length :]
        self.world.after(self.rng.random() * self.setting.tuning.background_s, lambda: self._replace(image, membership, dump))

    def _replace(self, image: ImageMeta, membership: Membership, dump: bytes) -> None:
        if not self.alive:
            return
        assert self.seat.incoming is not None
        self.seat.stored = (dump, dump)
        self.seat.image, self.seat.incoming = self.seat.incoming, None
        self.machine = self.setting.machine_class.load(dump)
        if self.machine.index != image.index or self.laws.digests.get(image.index) != self.machine.digest:
            raise Violation(f"{self.name} was given a state of {image.index} that nobody had there")
        digest = self.machine.digest
        delay = self.rng.random() * self.setting.tuning.background_s
        self.world.after(delay, lambda: self.post(lambda: self.node.installed(image, membership, digest)))
        self._serve_readers()


def _checksum(data: bytes) -> bytes:
    return blake2b(data, digest_size=16).digest()


def _brief(message: Message) -> str:
    kind = type(message).__name__
    if isinstance(message, Append):
        m = message
        return f"{kind} t{m.term} after {m.prev_index}/{m.prev_term} +{len(m.entries)} commit {m.commit} round {m.round}"
    if isinstance(message, AppendReply):
        return f"{kind} t{message.term} {'match' if message.success else 'from'} {message.match} round {message.round}"
    return f"{kind} t{message.term}"
