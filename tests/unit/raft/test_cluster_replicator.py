"""Three ClusterReplicators over loopback: transport, log and state images together, without faults of the
disk or the network (tests/sim has those)."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import itertools
import threading
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from keelfs.raft import membership as members
from keelfs.raft.cluster.replicator import ClusterReplicator
from keelfs.raft.consensus.timing import Timing
from keelfs.raft.errors import NotLeader, OutcomeUnknown, Refused, ReplicationError, Stopped
from keelfs.raft.image.file import ImageReader
from keelfs.raft.log.disk import RealDisk
from tests.kit.servers.fixed_policy import FixedPolicy
from tests.kit.waiting import DEADLINE_S, let_pass, let_pass_async, until
from tests.unit.raft.cluster_in_process import LONG_TIMEOUTS, TIMING, Cluster, Node

needs_timeouts = pytest.mark.parametrize("cluster", [TIMING], indirect=True, ids=["timeouts"])


@pytest.fixture
async def cluster(tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[Cluster]:
    cluster = Cluster(tmp_path, timing=getattr(request, "param", LONG_TIMEOUTS))
    await cluster.bootstrap(3)
    yield cluster
    await cluster.stop()


async def test_acknowledged_entries_are_applied_everywhere_in_the_same_order(cluster: Cluster) -> None:
    leader = cluster.leader()
    results = await asyncio.gather(*(leader.running.propose(b"%d" % number) for number in range(300)))
    assert results == list(range(1, 301))
    await cluster.converge()
    for node in cluster.nodes.values():
        assert node.machine.items == [str(number) for number in range(300)]


async def test_the_batch_timer_replaces_a_silent_follower_without_a_heartbeat(cluster: Cluster) -> None:
    leader = cluster.leader().running
    await leader.propose(b"first")
    await cluster.converge()
    node, send = leader._node, leader._node.send
    (silent,) = node.batching.prompt
    node.send = lambda name, message: name == silent or send(name, message)
    node.timing = Timing(heartbeat_s=600, election_min_s=1800, election_max_s=3600)
    for cluster_node in cluster.nodes.values():
        cluster_node.running.abstain()
    assert leader._driver._next_tick.is_set
    leader._driver._next_tick.cancel()  # only the batch's timer is left
    node.batching.close(time.monotonic() + 600, node.raft_log.last_index, node.round, node.commit_index)
    assert await asyncio.wait_for(leader.propose(b"second"), 60) == 2
    assert node.batching.prompt != [silent]


async def test_a_follower_refuses_with_the_leaders_address(cluster: Cluster) -> None:
    follower = next(node for node in cluster.nodes.values() if node is not cluster.leader())
    with pytest.raises(NotLeader) as refused:
        await follower.running.propose(b"here")
    assert refused.value.hint == f"{cluster.leader().name}:7420"
    assert follower.running.leader() == cluster.leader().member


@pytest.mark.full
async def test_only_a_leader_that_has_applied_its_commits_may_read_locally(cluster: Cluster) -> None:
    await cluster.propose(b"one")
    leader = cluster.leader()
    await leader.running.read_barrier()
    assert [node for node in cluster.nodes.values() if node.running.may_read_locally()] == [leader]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(leader.running._node, "commit_index", leader.running.status().index_applied + 1)
        assert not leader.running.may_read_locally()


@pytest.mark.full
async def test_a_read_barrier_at_a_follower_waits_for_all_acknowledged_entries(cluster: Cluster) -> None:
    follower = next(node for node in cluster.nodes.values() if node is not cluster.leader())
    for number in range(50):
        count = await cluster.propose(b"%d" % number)
        await follower.running.read_barrier()
        assert len(follower.machine.items) >= count


@pytest.mark.full
@needs_timeouts
async def test_a_failover_neither_loses_nor_duplicates_entries(cluster: Cluster) -> None:
    for number in range(20):
        await cluster.propose(b"%d" % number)
    old = cluster.leader()
    await old.stop()
    assert old.leading == [True, False]
    for number in range(20, 40):
        await cluster.propose(b"%d" % number)
    await old.start()
    await cluster.converge()
    assert old.machine.items == [str(number) for number in range(40)]


async def test_only_the_leader_can_transfer_leadership_and_only_to_a_voter(cluster: Cluster) -> None:
    old = cluster.leader()
    other = next(name for name in cluster.nodes if name != old.name)
    assert await old.running.transfer(other) == other
    await until(lambda: cluster.nodes[other].running.leading, "the other leads")
    assert not old.running.leading
    with pytest.raises(NotLeader):
        await old.running.transfer("")
    with pytest.raises(Refused, match="has no node 'nobody'"):
        await cluster.leader().running.transfer("nobody")


@pytest.mark.full
@needs_timeouts
async def test_entries_survive_a_restart_of_all_nodes(cluster: Cluster) -> None:
    for number in range(30):
        await cluster.propose(b"%d" % number)
    for node in cluster.nodes.values():
        await node.stop()
    for node in cluster.nodes.values():
        await node.start()
    assert await cluster.propose(b"again") == 31
    await cluster.converge()


@needs_timeouts
async def test_a_member_is_removed_only_if_the_quorum_survives(cluster: Cluster) -> None:
    leader = cluster.leader()
    others = [name for name in cluster.nodes if name != leader.name]
    with pytest.raises(Refused, match="no node 'n9'"):
        await leader.running.change(lambda current: members.remove(current, "n9"))
    await cluster.nodes[others[0]].stop()
    await until(lambda: not leader.running.progress()[others[0]].reachable, "the leader has noticed")
    with pytest.raises(Refused, match="it would stop"):
        await leader.running.change(lambda current: members.remove(current, others[1]))
    after = await leader.running.change(lambda current: members.remove(current, others[0]))
    assert after.voters == {leader.name, others[1]}
    assert await cluster.propose(b"with two") == 1


async def test_all_nodes_apply_a_marker_at_the_same_index(cluster: Cluster) -> None:
    index = await cluster.leader().running.propose_marker(b"look")
    await cluster.converge()
    assert {tuple(node.machine.marks) for node in cluster.nodes.values()} == {((index, b"look"),)}


async def test_a_follower_behind_the_trimmed_log_gets_a_state_image_under_load(cluster: Cluster) -> None:
    leader = cluster.leader()
    follower = next(node for node in cluster.nodes.values() if node is not leader)
    await follower.stop()
    payload = b"x" * 1000
    for _ in range(40):
        await asyncio.gather(*(leader.running.propose(payload) for _ in range(10)))
    for node in cluster.nodes.values():
        node.machine.index_durable = node.machine.index_applied
        if node.replicator is not None:
            node.replicator.trim(node.machine.index_applied)
    first = leader.running.status()
    await until(lambda: leader.running.status().log_first > 200, f"the log is trimmed: {first}")

    async def work() -> None:
        while True:
            await leader.running.propose(b"more")

    working = asyncio.create_task(work())
    follower.machine.index_durable = -1  # it starts with nothing but its log
    await follower.start()
    await until(lambda: follower.machine.installed, "the state image is installed")
    await until(lambda: leader.machine.index_applied - follower.machine.index_applied < 50, "the follower has caught up")
    working.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await working
    await cluster.converge()
    await follower.stop()
    follower.machine.index_durable = follower.machine.index_applied
    await follower.start()
    assert await cluster.propose(b"last") == len(leader.machine.items)
    await cluster.converge()


async def test_a_diverged_follower_stops_and_reports_the_index(cluster: Cluster) -> None:
    leader = cluster.leader()
    wrong = next(node for node in cluster.nodes.values() if node is not leader)
    wrong.machine.wrong_at = wrong.machine.index_applied + 5
    failed = wrong.running.failed
    for number in range(20):
        await cluster.propose(b"%d" % number)
    error = await asyncio.wait_for(failed, 30)
    assert "a majority has another state" in str(error)
    assert wrong.machine.wrong_at <= int(str(error).rsplit(" ", 1)[1])
    assert await cluster.propose(b"the others go on") == 21
    with pytest.raises(Stopped):
        await wrong.running.read_barrier()


@needs_timeouts
async def test_a_diverged_leader_stops_and_the_others_continue(cluster: Cluster) -> None:
    leader = cluster.leader()
    leader.machine.wrong_at = leader.machine.index_applied + 3
    failed = leader.running.failed
    acknowledged = 0
    with contextlib.suppress(Stopped):  # the leader may detect its divergence before the last proposal
        for number in range(5):
            acknowledged = await cluster.propose(b"%d" % number)
    error = await asyncio.wait_for(failed, 30)
    assert "a majority has another state" in str(error)
    await leader.stop()
    assert await cluster.propose(b"under the next leader") > acknowledged


async def test_a_saved_image_is_complete(cluster: Cluster) -> None:
    for number in range(10):
        await cluster.propose(b"%d" % number)
    follower = next(node for node in cluster.nodes.values() if node is not cluster.leader())
    await follower.running.read_barrier()
    path = await follower.running.save_image()
    with ImageReader(RealDisk(), str(path)) as reader:
        assert reader.header.index == follower.machine.index_applied
        assert reader.header.membership.voters == {"n1", "n2", "n3"}
        assert b"9" in b"".join(reader.chunks())


@pytest.mark.full
async def test_only_proposals_beyond_the_queue_limit_are_refused(cluster: Cluster) -> None:
    leader = cluster.leader()
    payload = bytes(8 << 20)
    futures = [leader.running.propose(payload) for _ in range(12)]
    outcomes = await asyncio.gather(*futures, return_exceptions=True)
    refused = [outcome for outcome in outcomes if isinstance(outcome, Refused)]
    assert refused
    assert {refusal.errno for refusal in refused} == {errno.EAGAIN}
    assert [outcome for outcome in outcomes if isinstance(outcome, int)] == list(range(1, 13 - len(refused)))


@pytest.mark.full
async def test_concurrent_calls_are_answered_in_order_when_a_thread_syncs_the_log(tmp_path: Path) -> None:
    """On a slow disk, the node's inputs are queued in order until each sync ends."""
    cluster = Cluster(tmp_path, FixedPolicy(inline=False), LONG_TIMEOUTS)
    try:
        await cluster.bootstrap(3)
        leader = cluster.leader().running
        calls = [
            call for n in range(100) for call in (leader.propose(b"%d" % n), leader.read_barrier(), leader.propose_marker(b""))
        ]
        answers = await asyncio.gather(*calls)
        assert answers[::3] == list(range(1, 101))
        assert answers[2::3] == sorted(set(answers[2::3]))
        await cluster.converge()
    finally:
        await cluster.stop()


def _block_syncs(leader: ClusterReplicator) -> threading.Event:
    """Block the leader's syncs until the returned event is set."""
    hold, sync = threading.Event(), leader._node.sync

    def blocked_sync() -> ReplicationError | None:
        assert hold.wait(30)
        return sync()

    leader._node.sync = blocked_sync  # type: ignore[method-assign]
    return hold


async def test_a_proposal_during_a_sync_is_flushed_when_the_sync_ends(tmp_path: Path) -> None:
    """The proposal must not wait for the next heartbeat, so the test disables heartbeats."""
    cluster = Cluster(tmp_path, FixedPolicy(inline=False), LONG_TIMEOUTS)
    try:
        await cluster.bootstrap(1)
        leader = cluster.leader().running
        leader._node.tick = last_tick = Mock(return_value=3600.0)  # type: ignore[method-assign]
        await until(lambda: last_tick.called, "the last heartbeat")
        hold = _block_syncs(leader)
        first = leader.propose(b"first")
        await until(lambda: leader.busy, "a thread syncs")
        second = leader.propose(b"second")
        await let_pass_async(0.01, "the sync is slow")
        hold.set()
        assert list(await asyncio.wait_for(asyncio.gather(first, second), DEADLINE_S)) == [1, 2]
    finally:
        await cluster.stop()


async def test_a_node_stopped_during_a_sync_does_not_tick_again(tmp_path: Path) -> None:
    """The timer fires during the sync and is handled afterwards, when the replicator is already closing."""
    cluster = Cluster(tmp_path, FixedPolicy(inline=False), LONG_TIMEOUTS)
    await cluster.bootstrap(1)
    leader = cluster.leader().running
    tick, ticks = leader._node.tick, itertools.count()

    def counting_tick() -> float:
        next(ticks)
        return tick()

    leader._node.tick = counting_tick  # type: ignore[method-assign]
    hold = _block_syncs(leader)
    call = leader.propose(b"late")
    await until(lambda: leader.busy and leader._driver._inputs, "the timer has fired during a sync")
    leader._events.abort("no time is left")
    stopping = asyncio.create_task(cluster.stop())
    await until(lambda: leader._driver._closed, "the stop to begin")
    hold.set()
    await stopping
    assert isinstance(call.exception(), Stopped)
    ticks_at_stop = next(ticks)
    await let_pass_async(4 * TIMING.heartbeat_s, "no timer may fire")
    assert next(ticks) == ticks_at_stop + 1


@needs_timeouts
async def test_without_a_majority_nothing_is_acknowledged_and_leadership_ends(cluster: Cluster) -> None:
    leader = cluster.leader()
    for node in cluster.nodes.values():
        if node is not leader:
            await node.stop()
    with pytest.raises((OutcomeUnknown, NotLeader)):  # Refused would wrongly promise that the entry was not logged
        await asyncio.wait_for(leader.running.propose(b"lost"), 30)
    await until(lambda: leader.leading == [True, False], "it has told its owner")


@pytest.mark.full
async def test_an_overloaded_state_machine_receives_a_bounded_amount_of_entries(cluster: Cluster) -> None:
    leader = cluster.leader()
    slow = next(node for node in cluster.nodes.values() if node is not leader)
    slow.machine.overloaded = True
    before = slow.machine.index_applied
    payload = bytes(1 << 20)
    for _ in range(6):
        await asyncio.gather(*(leader.running.propose(payload) for _ in range(4)))
    await until(lambda: slow.machine.index_applied - before >= 8, "what may be under way has been handed over")
    assert slow.machine.index_applied - before <= 10, "8 MiB are the bound"
    slow.machine.overloaded = False
    await cluster.converge()


@pytest.mark.full
@needs_timeouts
async def test_a_leader_whose_state_machine_fails_stops_and_is_replaced(cluster: Cluster) -> None:
    leader = cluster.leader()

    def broken(*_: object) -> None:
        raise ZeroDivisionError("a defect")

    leader.machine.apply = broken  # type: ignore[method-assign]
    with pytest.raises(Stopped, match="a defect"):
        await leader.running.propose(b"boom")
    assert "a defect" in str(await asyncio.wait_for(leader.running.failed, 30))
    await until(lambda: any(n.running.leading for n in cluster.nodes.values() if n is not leader), "another leads")


async def test_a_failing_leader_answers_pending_calls_before_it_reports_losing_leadership(cluster: Cluster) -> None:
    """After `on_leading`, the server reports to its callers that nothing was logged, which would be wrong for these calls."""
    leader = cluster.leader().running
    calls = [leader.propose(b"%d" % number) for number in range(3)]
    answered: list[bool] = []
    leader.on_leading = lambda _: answered.extend(call.done() for call in calls)
    leader._events.fail(Stopped("a defect"))
    assert answered == [True, True, True]
    assert {type(call.exception()) for call in calls} == {Stopped}


@needs_timeouts
async def test_an_exception_in_the_raft_node_stops_the_replicator(cluster: Cluster) -> None:
    leader = cluster.leader()

    def broken() -> None:
        raise ZeroDivisionError("a defect")

    leader.running._node._begin_flush = broken  # type: ignore[method-assign]
    assert "a defect" in str(await asyncio.wait_for(leader.running.failed, 30))
    with pytest.raises(Stopped):
        await leader.running.propose(b"no more")
    await until(lambda: any(n.running.leading for n in cluster.nodes.values() if n is not leader), "another leads")


async def test_applying_a_long_backlog_yields_to_the_event_loop_despite_new_reads(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    try:
        await cluster.bootstrap(1)
        node = cluster.leader()
        apply = node.machine.apply

        def slow(*entry: Any) -> Any:
            let_pass(0.002, "a slow state machine")
            return apply(*entry)

        node.machine.apply = slow  # type: ignore[method-assign]
        last = [node.running.propose(b"%d" % number) for number in range(200)][-1]
        reads, applied_per_iteration = [], []
        while not last.done():
            reads.append(asyncio.ensure_future(node.running.read_barrier()))
            before = len(node.machine.items)
            await asyncio.sleep(0)
            applied_per_iteration.append(len(node.machine.items) - before)
        assert max(applied_per_iteration) <= 2
        await asyncio.gather(*reads)
    finally:
        await cluster.stop()


@pytest.fixture
async def slow_disk(tmp_path: Path) -> AsyncIterator[tuple[Node, threading.Event]]:
    """A single node whose syncs wait for the event."""
    cluster = Cluster(tmp_path, FixedPolicy(inline=False), LONG_TIMEOUTS)
    await cluster.bootstrap(1)
    node, ready = cluster.leader(), threading.Event()
    sync = node.running._raft_log.sync

    def wait_and_sync() -> None:
        ready.wait(30)
        sync()

    node.running._raft_log.sync = wait_and_sync  # type: ignore[method-assign]
    yield node, ready
    ready.set()
    await cluster.stop()


async def test_a_proposal_made_during_a_sync_is_written_by_the_next_sync(slow_disk: tuple[Node, threading.Event]) -> None:
    node, ready = slow_disk
    assert node.running._driver._next_tick.is_set
    node.running._driver._next_tick.cancel()  # otherwise the next heartbeat would flush the proposal
    first = node.running.propose(b"first")
    await until(lambda: node.running.busy, "a sync runs")
    second = node.running.propose(b"second")
    await let_pass_async(0.01, "the sync is slow")
    ready.set()
    assert await asyncio.wait_for(asyncio.gather(first, second), 10) == [1, 2]


async def test_cancelling_an_image_save_during_a_log_sync_does_not_stop_the_node(
    slow_disk: tuple[Node, threading.Event],
) -> None:
    node, ready = slow_disk
    first = node.running.propose(b"first")
    await until(lambda: node.running.busy, "a sync runs")
    saving = asyncio.create_task(node.running.save_image())
    await until(lambda: node.running._driver._inputs, "the image to wait for the sync")
    saving.cancel()
    await asyncio.wait([saving])
    ready.set()
    assert await first == 1
    assert await node.running.propose(b"second") == 2
