"""The contract of a Replicator, on a cluster of one. test_cluster_replicator.py has more tests for a cluster of three."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest

from keelfs.raft.api import StateMachine
from keelfs.raft.cluster.replicator import ClusterReplicator
from keelfs.raft.errors import Refused, Stopped
from keelfs.raft.log.record import PAYLOAD_MAX
from keelfs.raft.log.sync_policy import AdaptivePolicy
from tests.kit.servers.fixed_policy import FixedPolicy

Make = Callable[[Path, StateMachine], ClusterReplicator]


REPLICATORS: dict[str, Make] = {
    "inline": lambda path, state: ClusterReplicator(path, state, policy=FixedPolicy(inline=True)),
    "thread": lambda path, state: ClusterReplicator(path, state, policy=FixedPolicy(inline=False)),
    "adaptive": lambda path, state: ClusterReplicator(path, state, policy=AdaptivePolicy()),
}


class Recorder:
    """A state machine that records applied entries, and raises for the payload `b"boom"`."""

    def __init__(self, index_applied: int = 0) -> None:
        self.index_applied = index_applied
        self.index_durable = index_applied
        self.applied: list[tuple[int, bytes, object]] = []
        self.digest = bytes(16)
        self.overloaded = False

    def skip(self, index: int) -> None:
        self.index_applied = index

    def mark(self, index: int, payload: bytes) -> None:
        self.index_applied = index

    async def capture(self) -> Any:
        raise OSError("there are no state images in these tests")

    async def install(self, index: int, digest: bytes, chunks: object) -> None:
        raise OSError("there are no state images in these tests")

    def apply(self, index: int, term: int, payload: bytes, hint: object | None) -> Any:
        assert index > self.index_applied
        assert term >= 1
        if payload == b"boom":
            raise ZeroDivisionError("boom")
        self.index_applied = index
        self.applied.append((index, payload, hint))
        return (index, payload)


class Node:
    """A replicator that can be restarted on the same directory, with the state that survived."""

    def __init__(self, make: Make, path: Path) -> None:
        self.make, self.path = make, path
        self.state = Recorder()
        self.replicator = make(path, self.state)

    async def restart(self, index_applied: int = 0) -> None:
        await self.replicator.stop()
        self.state = Recorder(index_applied)
        self.replicator = self.make(self.path, self.state)
        await self.replicator.start()
        await self.replicator.replayed()


@pytest.fixture(params=REPLICATORS)
async def node(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Node]:
    node = Node(REPLICATORS[request.param], tmp_path / "raft")
    await node.replicator.start()
    await node.replicator.replayed()
    yield node
    await node.replicator.stop()


async def test_propose_returns_the_result_of_apply(node: Node) -> None:
    hint = object()
    index, payload = await node.replicator.propose(b"one", hint)
    assert payload == b"one"
    assert node.state.applied[-1] == (index, b"one", hint)
    assert node.replicator.status().index_applied == index


@pytest.mark.full
async def test_proposals_are_applied_and_answered_in_the_order_of_the_calls(node: Node) -> None:
    answered: list[bytes] = []
    futures = []
    for number in range(500):
        future = node.replicator.propose(b"%d" % number)
        future.add_done_callback(lambda done: answered.append(done.result()[1]))
        futures.append(future)
        if number % 50 == 0:
            await asyncio.sleep(0)
    await asyncio.gather(*futures)
    expected = [b"%d" % number for number in range(500)]
    assert [payload for _, payload, _ in node.state.applied] == expected
    assert answered == expected
    indexes = [index for index, _, _ in node.state.applied]
    assert indexes == sorted(set(indexes))


async def test_entries_replayed_after_a_restart_carry_no_proposal_hints(node: Node) -> None:
    indexes = [(await node.replicator.propose(b"%d" % number, "hint"))[0] for number in range(10)]
    await node.restart(index_applied=indexes[3])
    assert node.state.applied == [(index, b"%d" % number, None) for number, index in enumerate(indexes)][4:]
    index, _ = await node.replicator.propose(b"next")
    assert index > indexes[-1]


async def test_a_read_barrier_covers_all_acknowledged_entries(node: Node) -> None:
    index, _ = await node.replicator.propose(b"one")
    assert await node.replicator.read_barrier() >= index
    assert node.state.index_applied >= index


@pytest.mark.parametrize("kind", REPLICATORS)
async def test_a_read_barrier_before_start_raises_stopped(kind: str, tmp_path: Path) -> None:
    with pytest.raises(Stopped, match="not started"):
        await REPLICATORS[kind](tmp_path / "raft", Recorder()).read_barrier()


@pytest.mark.full
async def test_an_oversized_entry_is_refused_and_not_logged(node: Node) -> None:
    before = node.replicator.status().index_last
    with pytest.raises(Refused) as refused:
        await node.replicator.propose(bytes(PAYLOAD_MAX + 1))
    assert refused.value.errno == errno.EFBIG
    assert node.replicator.status().index_last == before
    largest = bytes(PAYLOAD_MAX)
    assert (await node.replicator.propose(largest))[1] == largest


async def test_a_cancelled_proposal_is_still_applied_and_does_not_affect_others(node: Node) -> None:
    futures = [node.replicator.propose(b"%d" % number) for number in range(3)]
    futures[1].cancel()
    assert (await futures[2])[1] == b"2"
    assert [payload for _, payload, _ in node.state.applied] == [b"0", b"1", b"2"]


async def test_stop_completes_accepted_proposals_and_refuses_new_ones(node: Node) -> None:
    futures = [node.replicator.propose(b"%d" % number) for number in range(100)]
    await node.replicator.stop()
    assert [future.result()[1] for future in futures] == [b"%d" % number for number in range(100)]
    with pytest.raises(Stopped):
        await node.replicator.propose(b"late")
    with pytest.raises(Stopped):
        await node.replicator.read_barrier()
    assert node.replicator.status().role == "stopped"
    await node.restart()
    assert len(node.state.applied) == 100


async def test_an_exception_from_apply_stops_the_replicator(node: Node) -> None:
    first = node.replicator.propose(b"fine")
    rest = [node.replicator.propose(payload) for payload in (b"boom", b"after", b"later")]
    assert (await first)[1] == b"fine"
    for future in rest:
        with pytest.raises(Stopped, match="boom"):
            await future
    with pytest.raises(Stopped):
        await node.replicator.propose(b"more")
    with pytest.raises(Stopped):
        await node.replicator.read_barrier()
    assert [payload for _, payload, _ in node.state.applied] == [b"fine"]
    assert node.replicator.status().role == "stopped"


async def test_trim_keeps_entries_that_are_not_yet_durable_in_the_state(node: Node) -> None:
    indexes = [(await node.replicator.propose(b"%d" % number))[0] for number in range(10)]
    node.state.index_durable = indexes[4]
    node.replicator.trim(indexes[9])
    await node.restart(index_applied=indexes[4])
    assert [index for index, _, _ in node.state.applied] == indexes[5:]
