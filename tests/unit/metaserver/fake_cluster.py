"""A cluster in one process without consensus: the test controls one log, and the servers use it.

The test decides which node leads (`lead`), whether a majority answers (`quorum`), and whether unanswered proposals survive a
change of leader. Every node has its own state, to which each entry is applied in order.
"""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from types import SimpleNamespace

from keelfs.base.process_ids import machine_number
from keelfs.core.cluster import formats
from keelfs.raft import membership
from keelfs.raft.answers import Done, settle
from keelfs.raft.api import UNFINISHED, PeerProgress, ReplicatorStatus
from keelfs.raft.errors import NotLeader, OutcomeUnknown, Refused
from keelfs.raft.log.syncer import SyncCounters
from keelfs.raft.membership import Member, Membership
from tests.kit.servers.stream_peer import Harness, serving

CLUSTER_ID = "c0000000-0000-0000-0000-000000000000"


class FakeLog:
    """The log, leader and membership that all nodes share."""

    def __init__(self) -> None:
        self.nodes: dict[str, FakeReplicator] = {}
        self.entries: list[bytes] = []
        self.leader: str | None = None
        self.term = 0
        self.quorum = True
        self.pending: list[tuple[FakeReplicator, bytes, object, Done]] = []
        self.waiting: list[asyncio.Future] = []  # barriers without a majority
        self.membership = Membership()

    def lead(self, name: str | None, *, keep: bool = False) -> None:
        """Make `name` the leader, or no node if it is None. With `keep`, unanswered proposals survive and are committed."""
        old, self.leader = self.leader, None
        pending, self.pending = self.pending, []
        for *_, done in pending:
            done(OutcomeUnknown("the leader changed"))
        self._end_barriers(NotLeader(None))
        if old is not None:
            self.nodes[old].on_leading(False)
        if keep:
            for _, payload, _, _ in pending:
                self.append(None, payload, None)
        self.term += 1
        self.leader = name
        if name is not None:
            self.nodes[name].on_leading(True)

    def append(self, proposer: FakeReplicator | None, payload: bytes, hint: object) -> object:
        """Commit an entry and apply it on every node. Return the proposer's result."""
        self.entries.append(payload)
        index, answer = len(self.entries), None
        for node in self.nodes.values():
            result = UNFINISHED
            while result is UNFINISHED:  # a long entry pauses, especially on a busy machine
                result = node.state.apply(index, self.term, payload, hint if node is proposer else None)
            if node is proposer:
                answer = result
        return answer

    def heal(self) -> None:
        """Restore the quorum: commit the pending proposals and complete the waiting barriers."""
        self.quorum = True
        pending, self.pending = self.pending, []
        for node, payload, hint, done in pending:
            done(self.append(node, payload, hint))
        self._end_barriers(None)

    def _end_barriers(self, error: Exception | None) -> None:
        waiting, self.waiting = self.waiting, []
        for future in waiting:
            if future.done():
                continue
            if error is None:
                future.set_result(len(self.entries))
            else:
                future.set_exception(error)


class FakeReplicator:
    """Replicator and ClusterControl of one node."""

    busy = False

    def __init__(self, log: FakeLog, name: str, state, directory: Path) -> None:
        self.log = log
        self.name = name
        self.state = state
        self.directory = directory
        self.on_leading = lambda leading: None
        self.greeting = bytes
        self.failed = asyncio.get_running_loop().create_future()
        self.identity = SimpleNamespace(cluster_id=CLUSTER_ID, node_id=f"{name}-disk")
        self.counters = SyncCounters()
        self.barriers = 0
        self.transfers_to: str | None = None
        log.nodes[name] = self

    async def start(self) -> None: ...

    async def stop(self) -> None:
        self.log.nodes.pop(self.name, None)

    def trim(self, index) -> None: ...

    def submit(self, payload, hint, done):
        if self.log.leader != self.name:
            done(NotLeader(self.log.leader))
        elif self.log.quorum:
            done(self.log.append(self, payload, hint))
        else:
            self.log.pending.append((self, payload, hint, done))

    def propose(self, payload, hint=None):
        future = asyncio.get_running_loop().create_future()
        self.submit(payload, hint, partial(settle, future))
        return future

    def flush(self): ...

    def confirm(self, done):
        task = asyncio.ensure_future(self.read_barrier())
        task.add_done_callback(lambda _: task.cancelled() or done(task.exception() or task.result()))

    def may_read_locally(self) -> bool:
        return self.log.leader == self.name

    async def read_barrier(self) -> int:
        self.barriers += 1
        if self.log.leader is None:
            raise NotLeader(None)
        if not self.log.quorum:
            future = asyncio.get_running_loop().create_future()
            self.log.waiting.append(future)
            return await future
        await asyncio.sleep(0)
        return len(self.log.entries)

    def status(self) -> ReplicatorStatus:
        role = "leader" if self.log.leader == self.name else "follower"
        last = len(self.log.entries)
        return ReplicatorStatus(role, self.log.term, self.log.leader, last, last, self.state.index_applied, 1, 0)

    # --- ClusterControl ---

    @property
    def membership(self) -> Membership:
        return self.log.membership

    def leader(self) -> Member | None:
        return self.log.membership.get(self.log.leader) if self.log.leader is not None else None

    async def change(self, change, *, force=False):
        if self.log.leader != self.name:
            raise NotLeader(self.log.leader)
        after = change(self.log.membership)
        if not force:
            membership.require_quorum(after, frozenset(self.log.nodes))
        self.log.membership = after
        return after

    def alone_s(self):
        return 0.0

    def is_stuck(self):
        return False

    def links(self):
        return {}

    def greetings(self):
        return {name: node.greeting() for name, node in self.log.nodes.items() if node is not self}

    def refusals(self):
        return {}

    def record_wait(self, wait, seconds): ...

    def abstain(self):
        """Do nothing, because the test decides the elections."""

    async def transfer(self, name):
        successor = name or self.transfers_to
        if successor is None:
            await asyncio.get_running_loop().create_future()  # no node takes over
        if successor not in self.log.nodes:
            raise Refused(22, f"there is no node {successor!r}")
        self.log.lead(successor)
        return successor

    async def propose_marker(self, payload):
        self.log.entries.append(payload)
        index = len(self.log.entries)
        for node in self.log.nodes.values():
            node.state.mark(index, payload)
        return index

    def shared_index(self):
        return self.status().index_applied

    def progress(self):
        last = len(self.log.entries)
        peer = PeerProgress(True, last, state_format=formats.NEWEST, machine=machine_number())
        return {name: peer for name in self.log.nodes if name != self.name}

    async def save_image(self):
        raise Refused(16, "no state images here")


class FakeCluster:
    """Servers on one FakeLog, by name."""

    def __init__(self) -> None:
        self.log = FakeLog()
        self.harnesses: dict[str, Harness] = {}

    def __getitem__(self, name: str) -> Harness:
        return self.harnesses[name]

    def node(self, name: str) -> FakeReplicator:
        return self.log.nodes[name]

    def leader_state(self, name: str):
        return self.harnesses[name].server.leader_state

    @property
    def digests(self) -> set[bytes]:
        return {node.state.digest for node in self.log.nodes.values()}


@asynccontextmanager
async def cluster(directory: Path, names=("n1", "n2"), *, leader="n1", volume=True, **config):
    """Servers `names`, of which `leader` leads, with a volume "vol"."""
    fake = FakeCluster()
    async with AsyncExitStack() as servers:
        for name in names:

            def replication(config, state, name=name):
                return FakeReplicator(fake.log, name, state, config.data_dir)

            options = {"name": name, "transfer_s": 0.1} | config
            running = serving(directory / name, volume=False, make_replication=replication, **options)
            fake.harnesses[name] = await servers.enter_async_context(running)
        members = [
            Member(name, f"{name}-disk", f"127.0.0.1:{port}", fake[name].listen, fake[name].admin)
            for port, name in enumerate(names, 1)
        ]
        fake.log.membership = Membership(tuple(members))
        if leader is not None:
            fake.log.lead(leader)
            if volume:
                await fake[leader].make_volume()
        yield fake
