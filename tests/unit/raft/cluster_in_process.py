"""Clusters of ClusterReplicators in one process, over loopback, with a state machine that is a list."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import json
from collections.abc import Iterator
from hashlib import blake2b
from pathlib import Path
from typing import Any

from keelfs.admin.node.free_ports import free_ports
from keelfs.raft import membership as members
from keelfs.raft.cluster.replicator import ClusterOptions, ClusterReplicator
from keelfs.raft.consensus.timing import Timing
from keelfs.raft.errors import NotLeader, Refused, ReplicationError
from keelfs.raft.log.disk import RealDisk
from keelfs.raft.log.identity import load_identity, load_or_create
from keelfs.raft.log.raft_log import RaftLogOptions
from keelfs.raft.log.sync_policy import SyncPolicy
from keelfs.raft.log.wal import WalOptions
from keelfs.raft.membership import Member
from keelfs.raft.offline.founding import found_cluster, join_cluster
from tests.kit.waiting import until

#: Small segments and no retention beyond the durable state, so that lagging followers need state images.
RAFT_LOG = RaftLogOptions(wal=WalOptions(segment_bytes=64 << 10, first_segment_bytes=16 << 10), retain_bytes=0)
TIMING = Timing(heartbeat_s=0.05, election_min_s=0.6, election_max_s=1.2)
#: All nodes share an event loop. With these long timeouts, a slow disk or a busy machine does not depose their leader.
LONG_TIMEOUTS = Timing(heartbeat_s=0.05, election_min_s=600, election_max_s=1200, read_s=60)


class ListCapture:
    def __init__(self, index: int, digest: bytes, data: bytes) -> None:
        self.index, self.digest, self._data = index, digest, data

    def chunks(self) -> Iterator[bytes]:
        for offset in range(0, len(self._data), 1000):
            yield self._data[offset : offset + 1000]

    def close(self) -> None:
        pass


class ListMachine:
    """A state machine that appends payloads to a list. The test sets `index_durable`.

    To simulate divergence, set `wrong_at` to the index of an entry for which this machine computes a wrong digest.
    """

    def __init__(self) -> None:
        self.index_applied = self.index_durable = 0
        self.digest = bytes(16)
        self.items: list[str] = []
        self.marks: list[tuple[int, bytes]] = []
        self.installed = 0
        self.wrong_at: int | None = None
        self.overloaded = False

    def apply(self, index: int, term: int, payload: bytes, hint: object | None) -> Any:
        assert index == self.index_applied + 1
        self.index_applied = index
        self.items.append(payload.decode())
        digested = b"something else" if index == self.wrong_at else payload
        self.digest = blake2b(self.digest + digested, digest_size=16).digest()
        return len(self.items)

    def skip(self, index: int) -> None:
        assert index == self.index_applied + 1
        self.index_applied = index

    def mark(self, index: int, payload: bytes) -> None:
        self.skip(index)
        self.marks.append((index, payload))

    async def capture(self) -> ListCapture:
        return ListCapture(self.index_applied, self.digest, json.dumps(self.items).encode())

    async def install(self, index: int, digest: bytes, chunks: Iterator[bytes]) -> None:
        data = await asyncio.to_thread(lambda: b"".join(chunks))
        self.items = json.loads(data)
        self.index_applied = self.index_durable = index
        self.digest = digest
        self.installed += 1


class Node:
    """A node's data directory, with its replicator while the node is running."""

    def __init__(self, name: str, path: Path, peer: str) -> None:
        self.name, self.path, self.peer = name, path, peer
        self.machine = ListMachine()
        self.leading: list[bool] = []
        self.replicator: ClusterReplicator | None = None
        self.policy: SyncPolicy | None = None
        self.timing = TIMING

    @property
    def running(self) -> ClusterReplicator:
        assert self.replicator is not None
        return self.replicator

    @property
    def member(self) -> Member:
        identity = load_identity(RealDisk(), str(self.path))
        assert identity is not None
        return Member(self.name, identity.node_id, self.peer, f"{self.name}:7420", f"{self.name}:7421")

    async def start(self) -> None:
        """Start the node. Its state machine is kept if it is fully durable, and starts empty otherwise."""
        if self.machine.index_durable != self.machine.index_applied:
            self.machine = ListMachine()
        options = ClusterOptions(self.name, self.peer, None, timing=self.timing, raft_log=RAFT_LOG)
        self.replicator = ClusterReplicator(self.path, self.machine, options, policy=self.policy)
        self.replicator.on_leading = self.leading.append
        await self.replicator.start()

    async def stop(self) -> None:
        replicator, self.replicator = self.replicator, None
        if replicator is not None:
            await replicator.stop()


class Cluster:
    def __init__(self, root: Path, policy: SyncPolicy | None = None, timing: Timing = TIMING) -> None:
        """`policy` decides for all nodes whether they sync inline or in a thread."""
        self.root = root
        self.policy = policy
        self.timing = timing
        self.nodes: dict[str, Node] = {}

    def new(self, name: str) -> Node:
        peer = f"127.0.0.1:{free_ports(1, 1)[0]}"
        path = self.root / name
        path.mkdir()
        node = self.nodes[name] = Node(name, path, peer)
        node.policy, node.timing = self.policy, self.timing
        return node

    async def bootstrap(self, count: int) -> None:
        first = self.new("n1")
        identity = load_or_create(RealDisk(), str(first.path))
        found_cluster(RealDisk(), str(first.path), first.member, options=RAFT_LOG.wal)
        await first.start()
        await until(lambda: first.running.leading, "the first node leads")
        for number in range(2, count + 1):
            node = self.new(f"n{number}")
            join_cluster(RealDisk(), str(node.path), identity.cluster_id)
            await node.start()
            await self.add(node)

    async def add(self, node: Node) -> None:
        await self.leader().running.change(lambda current: members.add(current, node.member))

        async def promoted() -> bool:
            try:
                await self.leader().running.change(lambda current: members.promote(current, node.name))
            except Refused as refused:
                if refused.errno not in (errno.EBUSY, errno.EAGAIN):
                    raise
                return False
            return True

        await until(promoted, f"the promotion of {node.name}")

    def leader(self) -> Node:
        return next(node for node in self.nodes.values() if node.replicator is not None and node.replicator.leading)

    async def elect(self) -> Node:
        await until(lambda: any(n.replicator is not None and n.replicator.leading for n in self.nodes.values()), "a leader")
        return self.leader()

    async def propose(self, payload: bytes) -> int:
        """Propose at the current leader, retrying after `NotLeader`, and return the result.

        Tests use distinct payloads, so they would notice a duplicate.
        """
        results: list[int] = []

        async def accepted() -> bool:
            with contextlib.suppress(NotLeader):
                results.append(await (await self.elect()).running.propose(payload))
            return bool(results)

        await until(accepted, "a leader to accept the proposal")
        return results[0]

    async def converge(self) -> None:
        """Wait until all running nodes have the same applied index and digest."""
        running = [node for node in self.nodes.values() if node.replicator is not None]
        await until(
            lambda: len({(n.machine.index_applied, n.machine.digest) for n in running}) == 1,
            "all nodes have applied the same",
        )

    async def stop(self) -> None:
        for node in self.nodes.values():
            with contextlib.suppress(ReplicationError):
                await node.stop()
