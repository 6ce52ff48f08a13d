"""read_barrier.py: which reads share a confirmation, and that each is answered once."""

from __future__ import annotations

import asyncio

import pytest

from keelfs.metaserver.replica.read_barrier import ROUNDS_MAX, Barrier, NoQuorum
from keelfs.raft.errors import NotLeader
from tests.kit.waiting import let_pass_async


class Rounds:
    """A read barrier whose rounds end when the test says so."""

    def __init__(self):
        self.open = []
        self.fatal = []
        self.outcomes = []

    def make(self, wait_max_s=10.0):
        return Barrier(self.open.append, self.fatal.append, wait_max_s=wait_max_s)

    def callback(self, name):
        return lambda error: self.outcomes.append((name, type(error)))


NO_ERROR = type(None)


async def yield_to_loop(count=6):
    for _ in range(count):
        await asyncio.sleep(0)


async def test_only_reads_of_the_same_loop_iteration_share_a_barrier_round():
    rounds = Rounds()
    barrier = rounds.make()
    barrier.wait(rounds.callback("a"))
    barrier.wait(rounds.callback("b"))
    await yield_to_loop()
    barrier.wait(rounds.callback("c"))
    await yield_to_loop()
    assert len(rounds.open) == 2
    rounds.open[0](1)
    await yield_to_loop()
    assert rounds.outcomes == [("a", NO_ERROR), ("b", NO_ERROR)]
    rounds.open[1](1)
    await yield_to_loop()
    assert rounds.outcomes[2:] == [("c", NO_ERROR)]
    assert not barrier.rounds


async def test_barrier_rounds_are_bounded_and_waiting_readers_share_the_next_round():
    rounds = Rounds()
    barrier = rounds.make()
    for number in range(ROUNDS_MAX + 3):
        barrier.wait(rounds.callback(number))
        await yield_to_loop()
    assert len(rounds.open) == ROUNDS_MAX
    rounds.open[2](1)
    await yield_to_loop()
    assert rounds.outcomes == [(2, NO_ERROR)]
    assert len(rounds.open) == ROUNDS_MAX + 1
    rounds.open[-1](1)
    await yield_to_loop()
    assert [name for name, _ in rounds.outcomes] == [2, ROUNDS_MAX, ROUNDS_MAX + 1, ROUNDS_MAX + 2]
    barrier.close(NotLeader(None))
    await yield_to_loop()


async def test_an_unanswered_barrier_round_times_out():
    rounds = Rounds()
    barrier = rounds.make(wait_max_s=0.02)
    with pytest.raises(NoQuorum):
        await barrier.reached()
    assert not barrier.rounds


async def test_a_later_barrier_round_times_out_too_and_its_late_answer_is_ignored():
    rounds = Rounds()
    barrier = rounds.make(wait_max_s=0.02)
    barrier.wait(lambda error: None)
    await yield_to_loop()
    rounds.open[0](1)
    await let_pass_async(0.01, "the timer of the first round fires too early for the second")
    barrier.wait(rounds.callback("b"))
    with pytest.raises(NoQuorum):
        await barrier.reached()
    rounds.open[1](1)
    assert rounds.outcomes == [("b", NoQuorum)]


async def test_a_read_barrier_propagates_a_not_leader_error_to_waiting_readers():
    rounds = Rounds()
    barrier = rounds.make()
    waiting = asyncio.ensure_future(barrier.reached())
    await yield_to_loop()
    rounds.open[0](NotLeader("n2"))
    with pytest.raises(NotLeader):
        await waiting


@pytest.mark.parametrize("started", [0, 1, 6])
async def test_closing_a_barrier_fails_waiting_and_later_readers(started):
    rounds = Rounds()
    barrier = rounds.make()
    barrier.wait(rounds.callback("a"))
    await yield_to_loop(started)
    barrier.wait(rounds.callback("b"))
    barrier.close(NotLeader(None))
    barrier.wait(rounds.callback("c"))
    await yield_to_loop()
    assert sorted(rounds.outcomes) == [("a", NotLeader), ("b", NotLeader), ("c", NotLeader)]
    assert not barrier.rounds
    assert not rounds.fatal


async def test_a_barrier_skips_a_cancelled_reader():
    rounds = Rounds()
    barrier = rounds.make()
    waiting = asyncio.ensure_future(barrier.reached())
    await yield_to_loop()
    waiting.cancel()
    barrier.wait(rounds.callback("b"))
    await yield_to_loop()
    for done in rounds.open:
        done(1)
    await yield_to_loop()
    assert rounds.outcomes == [("b", NO_ERROR)]
    assert not rounds.fatal


async def test_a_bug_in_a_barrier_is_fatal_and_the_other_readers_are_still_answered():
    rounds = Rounds()
    barrier = Barrier(lambda done: {}["defect"], rounds.fatal.append, wait_max_s=10.0)
    barrier.wait(lambda error: 1 // 0)
    barrier.wait(rounds.callback("b"))
    await yield_to_loop()
    assert [type(error) for error in rounds.fatal] == [KeyError, ZeroDivisionError]
    assert [name for name, _ in rounds.outcomes] == ["b"]
