"""The unmodified pysyncobj loses an acknowledged write: hazard E3 in docs/internals/raft.md.

Three nodes have a journal and a dump file on disk, and otherwise the default settings. The test uses only the public interface,
and supplies the clock, the random numbers and the network. Like TCP, that network never duplicates, reorders or skips a
message. The faults are those that Raft must survive: messages are delayed, and one node stops. No disk loses anything.
"""

from __future__ import annotations

import pickle
import random
from collections import defaultdict, deque
from collections.abc import Iterator
from pathlib import Path

import pytest
from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf, replicated, syncobj
from pysyncobj.node import Node
from pysyncobj.transport import Transport

NAMES = ("a", "b", "c")
STEP_S = 0.101  # just over the period in which a leader sends entries
PADDING = bytes(40_000)  # two such writes fill a message, as many small ones do under load


class QueueTransport(Transport):
    """Keeps the messages for each receiver until the test delivers them."""

    def __init__(self) -> None:
        super().__init__(None, None, None)
        self.queues: dict[str, deque[bytes]] = defaultdict(deque)

    def send(self, node: Node, message: object) -> bool:
        self.queues[node.id].append(pickle.dumps(message))
        return True

    def connect(self, name: str) -> None:
        self._onNodeConnected(Node(name))

    def receive(self, sender: str, message: bytes) -> None:
        self._onMessageReceived(Node(sender), pickle.loads(message))


class ReplicatedList(SyncObj):
    def __init__(self, name: str, directory: Path, transport: QueueTransport) -> None:
        conf = SyncObjConf(autoTick=False, journalFile=f"{directory}/{name}.journal", fullDumpFile=f"{directory}/{name}.dump")
        others = [Node(other) for other in NAMES if other != name]
        super().__init__(Node(name), others, conf, nodeClass=Node, transport=transport)
        self.values: list[int] = []
        for other in others:
            transport.connect(other.id)

    @replicated
    def append(self, value: int, padding: bytes) -> int:
        self.values.append(value)
        return value


class Cluster:
    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now_s = 0.0
        monkeypatch.setattr(syncobj, "monotonicTime", lambda: self.now_s)
        monkeypatch.setattr(syncobj, "random", random.Random(1))
        self.transports = {name: QueueTransport() for name in NAMES}
        self.nodes = {name: ReplicatedList(name, directory, self.transports[name]) for name in NAMES}
        self.acknowledged: list[int] = []

    def write(self, name: str, value: int) -> None:
        def answered(result: int, error: int) -> None:
            assert error == FAIL_REASON.SUCCESS
            self.acknowledged.append(result)

        self.nodes[name].append(value, PADDING, callback=answered)
        self.nodes[name].doTick(0)

    def tick(self, *names: str) -> None:
        self.now_s += STEP_S
        for name in names:
            self.nodes[name].doTick(0)

    def deliver(self, sender: str, receiver: str, count: int | None = None) -> None:
        """Deliver the oldest `count` messages of a connection, or all."""
        queue = self.transports[sender].queues[receiver]
        for _ in range(len(queue) if count is None else count):
            self.transports[receiver].receive(sender, queue.popleft())

    def settle(self, *names: str) -> str:
        """Run these nodes for ten seconds on a perfect network, and return their leader."""
        for _ in range(100):
            self.tick(*names)
            while busy := [(sender, to) for sender in names for to in names if self.transports[sender].queues[to]]:
                self.deliver(*busy[0])
        (leader,) = {self.nodes[name].getStatus()["leader"].id for name in names}
        return leader


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path, monkeypatch)
    yield cluster
    for node in cluster.nodes.values():
        node.destroy()


@pytest.mark.parametrize(
    ("resent", "surviving"),
    [pytest.param(1, [1, 2, 3, 4, 6], id="loses-write-5"), pytest.param(0, [1, 2, 3, 4, 5, 6], id="control")],
)
def test_stock_pysyncobj_loses_an_acknowledged_write_when_entries_are_resent(
    cluster: Cluster, resent: int, surviving: list[int]
) -> None:
    leader = cluster.settle(*NAMES)
    follower, slow_follower = (name for name in NAMES if name != leader)

    # The leader sends three messages, [1, 2], [3, 4] and [5]. One follower stores and confirms them all.
    for value in range(1, 6):
        cluster.write(leader, value)
    cluster.tick(leader)
    cluster.deliver(leader, follower)

    # The first reply rewinds the leader's next index, so it resends [3, 4] and [5]. The other replies commit all five writes.
    cluster.deliver(follower, leader, 1)
    cluster.tick(leader)
    cluster.deliver(follower, leader)
    cluster.tick(leader)
    assert cluster.acknowledged == [1, 2, 3, 4, 5]

    # The follower gets [3, 4] again and deletes what follows, although nothing conflicts. Then the leader's machine stops.
    cluster.deliver(leader, follower, resent)
    cluster.write(cluster.settle(follower, slow_follower), 6)
    cluster.settle(follower, slow_follower)

    assert cluster.acknowledged == [1, 2, 3, 4, 5, 6]
    assert cluster.nodes[follower].values == cluster.nodes[slow_follower].values == surviving
