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
from tests.unit.raft.cluster_in_process import PATIENT, TIMING, Cluster, Node

needs_timeouts = pytest.mark.parametrize("cluster", [TIMING], indirect=True, ids=["timeouts"])


@pytest.fixture
async def cluster(tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[Cluster]:
    cluster = Cluster(tmp_path, timing=getattr(request, "param", PATIENT))
    await cluster.found(3)
    yield cluster
    await cluster.stop()


async def test_what_the_leader_acknowledged_is_applied_everywhere_in_one_order(cluster: Cluster) -> None:
    leader = cluster.leader()
    results = await asyncio.gather(*(leader.up.propose(b"%d" % number) for number in range(300)))
    assert results == list(range(1, 301))
    await cluster.even()
    for node in cluster.nodes.values():
        assert node.machine.items == [str(number) for number in range(300)]


async def test_a_silent_prompt_follower_is_replaced_without_a_heartbeat(cluster: Cluster) -> None:
    leader = cluster.leader().up
    await leader.propose(b"first")
    await cluster.even()
    node, send = leader._node, leader._node.send
    (silent,) = node.batching.prompt
    node.send = lambda name, message: name == silent or send(name, message)
    node.timing = Timing(heartbeat_s=600, election_min_s=1800, election_max_s=3600)
    for each in cluster.nodes.values():
        each.up.abstain()
    assert leader._driver._next_tick.is_set
    leader._driver._next_tick.cancel()  # only the batch's timer is left
    node.batching.close(time.monotonic() + 600, node.raft_log.last_index, node.round, node.commit_index)
    assert await asyncio.wait_for(leader.propose(b"second"), 60) == 2
    assert node.batching.prompt != [silent]


async def test_a_follower_refuses_with_the_leaders_address(cluster: Cluster) -> None:
    follower = next(node for node in cluster.nodes.values() if node is not cluster.leader())
    with pytest.raises(NotLeader) as refused:
        await follower.up.propose(b"here")
    assert refused.value.hint == f"{cluster.leader().name}:7420"
    assert follower.up.leader() == cluster.leader().member


@pytest.mark.full
async def test_only_a_leader_that_has_applied_its_commits_may_read_locally(cluster: Cluster) -> None:
    await cluster.propose(b"one")
    leader = cluster.leader()
    await leader.up.read_barrier()
    assert [node for node in cluster.nodes.values() if node.up.may_read_locally()] == [leader]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(leader.up._node, "commit_index", leader.up.status().index_applied + 1)
        assert not leader.up.may_read_locally()


@pytest.mark.full
async def test_a_read_barrier_at_a_follower_waits_for_what_was_acknowledged_before(cluster: Cluster) -> None:
    follower = next(node for node in cluster.nodes.values() if node is not cluster.leader())
    for number in range(50):
        count = await cluster.propose(b"%d" % number)
        await follower.up.read_barrier()
        assert len(follower.machine.items) >= count


@pytest.mark.full
@needs_timeouts
async def test_the_death_of_a_leader_loses_nothing_and_doubles_nothing(cluster: Cluster) -> None:
    for number in range(20):
        await cluster.propose(b"%d" % number)
    old = cluster.leader()
    await old.stop()
    assert old.leading == [True, False]
    for number in range(20, 40):
        await cluster.propose(b"%d" % number)
    await old.start()
    await cluster.even()
    assert old.machine.items == [str(number) for number in range(40)]


async def test_leadership_is_handed_over_and_nobody_else_is_asked(cluster: Cluster) -> None:
    old = cluster.leader()
    other = next(name for name in cluster.nodes if name != old.name)
    assert await old.up.transfer(other) == other
    await until(lambda: cluster.nodes[other].up.leading, "the other leads")
    assert not old.up.leading
    with pytest.raises(NotLeader):
        await old.up.transfer("")
    with pytest.raises(Refused, match="not a reachable voter"):
        await cluster.leader().up.transfer("nobody")


@pytest.mark.full
@needs_timeouts
async def test_all_nodes_stop_and_come_back(cluster: Cluster) -> None:
    for number in range(30):
        await cluster.propose(b"%d" % number)
    for node in cluster.nodes.values():
        await node.stop()
    for node in cluster.nodes.values():
        await node.start()
    assert await cluster.propose(b"again") == 31
    await cluster.even()


@needs_timeouts
async def test_members_come_and_go_one_at_a_time_and_never_at_the_price_of_the_quorum(cluster: Cluster) -> None:
    leader = cluster.leader()
    others = [name for name in cluster.nodes if name != leader.name]
    with pytest.raises(Refused, match="no node 'n9'"):
        await leader.up.change(lambda now: members.remove(now, "n9"))
    await cluster.nodes[others[0]].stop()
    await until(lambda: not leader.up.progress()[others[0]].reachable, "the leader has noticed")
    with pytest.raises(Refused, match="it would stop"):
        await leader.up.change(lambda now: members.remove(now, others[1]))
    after = await leader.up.change(lambda now: members.remove(now, others[0]))
    assert after.voters == {leader.name, others[1]}
    assert await cluster.propose(b"with two") == 1


async def test_a_marker_is_seen_by_all_at_one_index(cluster: Cluster) -> None:
    index = await cluster.leader().up.propose_marker(b"look")
    await cluster.even()
    assert {tuple(node.machine.marks) for node in cluster.nodes.values()} == {((index, b"look"),)}


async def test_a_follower_that_lacks_more_than_the_log_has_gets_the_state_while_work_goes_on(cluster: Cluster) -> None:
    leader = cluster.leader()
    away = next(node for node in cluster.nodes.values() if node is not leader)
    await away.stop()
    payload = b"x" * 1000
    for _ in range(40):
        await asyncio.gather(*(leader.up.propose(payload) for _ in range(10)))
    for node in cluster.nodes.values():
        node.machine.index_durable = node.machine.index_applied
        if node.replicator is not None:
            node.replicator.trim(node.machine.index_applied)
    first = leader.up.status()
    await until(lambda: leader.up.status().log_first > 200, f"the log is trimmed: {first}")

    async def work() -> None:
        while True:
            await leader.up.propose(b"more")

    working = asyncio.create_task(work())
    away.machine.index_durable = -1  # it starts with nothing but its log
    await away.start()
    await until(lambda: away.machine.installed, "the state image is installed")
    await until(lambda: leader.machine.index_applied - away.machine.index_applied < 50, "the follower has caught up")
    working.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await working
    await cluster.even()
    await away.stop()
    away.machine.index_durable = away.machine.index_applied
    await away.start()
    assert await cluster.propose(b"last") == len(leader.machine.items)
    await cluster.even()


async def test_e_self_check_a_node_with_another_state_stops_and_says_where(cluster: Cluster) -> None:
    leader = cluster.leader()
    wrong = next(node for node in cluster.nodes.values() if node is not leader)
    wrong.machine.wrong_at = wrong.machine.index_applied + 5
    failed = wrong.up.failed
    for number in range(20):
        await cluster.propose(b"%d" % number)
    error = await asyncio.wait_for(failed, 30)
    assert "a majority has another state" in str(error)
    assert wrong.machine.wrong_at <= int(str(error).rsplit(" ", 1)[1])
    assert await cluster.propose(b"the others go on") == 21
    with pytest.raises(Stopped):
        await wrong.up.read_barrier()


@needs_timeouts
async def test_a_leader_with_another_state_is_the_one_that_stops(cluster: Cluster) -> None:
    leader = cluster.leader()
    leader.machine.wrong_at = leader.machine.index_applied + 3
    failed = leader.up.failed
    acknowledged = 0
    with contextlib.suppress(Stopped):  # it may find out before all of them are done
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
    await follower.up.read_barrier()
    path = await follower.up.save_image()
    with ImageReader(RealDisk(), str(path)) as reader:
        assert reader.header.index == follower.machine.index_applied
        assert reader.header.membership.voters == {"n1", "n2", "n3"}
        assert b"9" in b"".join(reader.chunks())


@pytest.mark.full
async def test_proposals_beyond_the_queue_are_refused_and_the_others_answered(cluster: Cluster) -> None:
    leader = cluster.leader()
    payload = bytes(8 << 20)
    futures = [leader.up.propose(payload) for _ in range(12)]
    outcomes = await asyncio.gather(*futures, return_exceptions=True)
    refused = [outcome for outcome in outcomes if isinstance(outcome, Refused)]
    assert refused
    assert {refusal.errno for refusal in refused} == {errno.EAGAIN}
    assert [outcome for outcome in outcomes if isinstance(outcome, int)] == list(range(1, 13 - len(refused)))


@pytest.mark.full
async def test_every_call_has_one_answer_while_a_thread_syncs(tmp_path: Path) -> None:
    """On a slow disk the node's inputs wait for the end of each sync, in their order."""
    cluster = Cluster(tmp_path, FixedPolicy(inline=False), PATIENT)
    try:
        await cluster.found(3)
        leader = cluster.leader().up
        calls = [
            call for n in range(100) for call in (leader.propose(b"%d" % n), leader.read_barrier(), leader.propose_marker(b""))
        ]
        answers = await asyncio.gather(*calls)
        assert answers[::3] == list(range(1, 101))
        assert answers[2::3] == sorted(set(answers[2::3]))
        await cluster.even()
    finally:
        await cluster.stop()


def _held_sync(leader: ClusterReplicator) -> threading.Event:
    """Syncs from now on wait for this event."""
    hold, sync = threading.Event(), leader._node.sync

    def held() -> ReplicationError | None:
        assert hold.wait(30)
        return sync()

    leader._node.sync = held  # type: ignore[method-assign]
    return hold


async def test_what_is_proposed_during_a_sync_is_flushed_at_its_end(tmp_path: Path) -> None:
    """Not at the next heartbeat, of which there is none here."""
    cluster = Cluster(tmp_path, FixedPolicy(inline=False), PATIENT)
    try:
        await cluster.found(1)
        leader = cluster.leader().up
        leader._node.tick = last_tick = Mock(return_value=3600.0)  # type: ignore[method-assign]
        await until(lambda: last_tick.called, "the last heartbeat")
        hold = _held_sync(leader)
        first = leader.propose(b"first")
        await until(lambda: leader.busy, "a thread syncs")
        second = leader.propose(b"second")
        await let_pass_async(0.01, "the sync is slow")
        hold.set()
        assert list(await asyncio.wait_for(asyncio.gather(first, second), DEADLINE_S)) == [1, 2]
    finally:
        await cluster.stop()


async def test_a_node_that_was_stopped_during_a_sync_does_nothing_more(tmp_path: Path) -> None:
    """Its timer fires during the sync, and is handled after it: when the replicator is closing."""
    cluster = Cluster(tmp_path, FixedPolicy(inline=False), PATIENT)
    await cluster.found(1)
    leader = cluster.leader().up
    tick, ticks = leader._node.tick, itertools.count()

    def counted() -> float:
        next(ticks)
        return tick()

    leader._node.tick = counted  # type: ignore[method-assign]
    hold = _held_sync(leader)
    call = leader.propose(b"late")
    await until(lambda: leader.busy and leader._driver._inputs, "the timer has fired during a sync")
    leader._events.abort("no time is left")
    stopping = asyncio.create_task(cluster.stop())
    await until(lambda: leader._driver._closed, "the stop to begin")
    hold.set()
    await stopping
    assert isinstance(call.exception(), Stopped)
    seen = next(ticks)
    await let_pass_async(4 * TIMING.heartbeat_s, "no timer may fire")
    assert next(ticks) == seen + 1


@needs_timeouts
async def test_without_a_majority_nothing_is_acknowledged_and_leadership_ends(cluster: Cluster) -> None:
    leader = cluster.leader()
    for node in cluster.nodes.values():
        if node is not leader:
            await node.stop()
    with pytest.raises((OutcomeUnknown, NotLeader)):  # Refused would say that it is certainly not logged
        await asyncio.wait_for(leader.up.propose(b"lost"), 30)
    await until(lambda: leader.leading == [True, False], "it has told its owner")


@pytest.mark.full
async def test_a_state_machine_that_is_overloaded_is_given_no_more_than_a_bounded_amount(cluster: Cluster) -> None:
    leader = cluster.leader()
    slow = next(node for node in cluster.nodes.values() if node is not leader)
    slow.machine.overloaded = True
    before = slow.machine.index_applied
    payload = bytes(1 << 20)
    for _ in range(6):
        await asyncio.gather(*(leader.up.propose(payload) for _ in range(4)))
    await until(lambda: slow.machine.index_applied - before >= 8, "what may be under way has been handed over")
    assert slow.machine.index_applied - before <= 10, "8 MiB are the bound"
    slow.machine.overloaded = False
    await cluster.even()


@pytest.mark.full
@needs_timeouts
async def test_a_node_whose_state_machine_breaks_falls_silent_and_the_others_elect(cluster: Cluster) -> None:
    leader = cluster.leader()

    def broken(*_: object) -> None:
        raise ZeroDivisionError("a defect")

    leader.machine.apply = broken  # type: ignore[method-assign]
    with pytest.raises(Stopped, match="a defect"):
        await leader.up.propose(b"boom")
    assert "a defect" in str(await asyncio.wait_for(leader.up.failed, 30))
    await until(lambda: any(n.up.leading for n in cluster.nodes.values() if n is not leader), "another leads")


async def test_when_a_leader_fails_its_calls_are_answered_before_its_owner_is_told(cluster: Cluster) -> None:
    """The owner tells its callers that nothing was logged, which would be wrong for these."""
    leader = cluster.leader().up
    calls = [leader.propose(b"%d" % number) for number in range(3)]
    answered: list[bool] = []
    leader.on_leading = lambda _: answered.extend(call.done() for call in calls)
    leader._events.fail(Stopped("a defect"))
    assert answered == [True, True, True]
    assert {type(call.exception()) for call in calls} == {Stopped}


@needs_timeouts
async def test_a_defect_in_the_node_stops_it(cluster: Cluster) -> None:
    leader = cluster.leader()

    def broken() -> None:
        raise ZeroDivisionError("a defect")

    leader.up._node._begin_flush = broken  # type: ignore[method-assign]
    assert "a defect" in str(await asyncio.wait_for(leader.up.failed, 30))
    with pytest.raises(Stopped):
        await leader.up.propose(b"no more")
    await until(lambda: any(n.up.leading for n in cluster.nodes.values() if n is not leader), "another leads")


async def test_a_long_backlog_leaves_the_loop_to_others_whatever_arrives_meanwhile(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    try:
        await cluster.found(1)
        node = cluster.leader()
        apply = node.machine.apply

        def slow(*entry: Any) -> Any:
            let_pass(0.002, "a slow state machine")
            return apply(*entry)

        node.machine.apply = slow  # type: ignore[method-assign]
        last = [node.up.propose(b"%d" % number) for number in range(200)][-1]
        reads, in_one_turn = [], []
        while not last.done():
            reads.append(asyncio.ensure_future(node.up.read_barrier()))
            before = len(node.machine.items)
            await asyncio.sleep(0)
            in_one_turn.append(len(node.machine.items) - before)
        assert max(in_one_turn) <= 2
        await asyncio.gather(*reads)
    finally:
        await cluster.stop()


@pytest.fixture
async def slow_disk(tmp_path: Path) -> AsyncIterator[tuple[Node, threading.Event]]:
    """A single node whose syncs wait for the event."""
    cluster = Cluster(tmp_path, FixedPolicy(inline=False), PATIENT)
    await cluster.found(1)
    node, ready = cluster.leader(), threading.Event()
    sync = node.up._raft_log.sync

    def wait_and_sync() -> None:
        ready.wait(30)
        sync()

    node.up._raft_log.sync = wait_and_sync  # type: ignore[method-assign]
    yield node, ready
    ready.set()
    await cluster.stop()


async def test_a_proposal_made_during_a_sync_is_in_the_next_one(slow_disk: tuple[Node, threading.Event]) -> None:
    node, ready = slow_disk
    assert node.up._driver._next_tick.is_set
    node.up._driver._next_tick.cancel()  # the next heartbeat would take it along
    first = node.up.propose(b"first")
    await until(lambda: node.up.busy, "a sync runs")
    second = node.up.propose(b"second")
    await let_pass_async(0.01, "the sync is slow")
    ready.set()
    assert await asyncio.wait_for(asyncio.gather(first, second), 10) == [1, 2]


async def test_an_image_cancelled_during_a_sync_does_not_stop_the_node(slow_disk: tuple[Node, threading.Event]) -> None:
    node, ready = slow_disk
    first = node.up.propose(b"first")
    await until(lambda: node.up.busy, "a sync runs")
    saving = asyncio.create_task(node.up.save_image())
    await until(lambda: node.up._driver._inputs, "the image to wait for the sync")
    saving.cancel()
    await asyncio.wait([saving])
    ready.set()
    assert await first == 1
    assert await node.up.propose(b"second") == 2
