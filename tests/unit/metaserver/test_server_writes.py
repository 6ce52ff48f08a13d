"""writes.py: gathering, order, time, refusals, back-pressure."""

from __future__ import annotations

import asyncio
import errno
from unittest.mock import AsyncMock

import pytest

from keelfs.core import codec, keys, machine
from keelfs.core import entry as ops
from keelfs.core.entry import Item, Result
from keelfs.core.model import ClonePiece
from keelfs.metaserver.replica import log_format
from keelfs.metaserver.replica.background_share import BACKLOG_FULL, BackgroundShare
from keelfs.metaserver.replica.writes import WriteConditions, WriteLimits, Writes
from keelfs.raft.errors import NotLeader, OutcomeUnknown, Refused, Stopped
from tests.kit.state_in_memory import MemoryStore
from tests.kit.waiting import DEADLINE_S
from tests.unit.metaserver.instant_log import SlowLog, settle

OP = ops.CloseSession(1, False)


class Clock:
    def __init__(self, *times):
        self.times = list(times)

    def __call__(self):
        return self.times.pop(0) if len(self.times) > 1 else self.times[0]


def make(log, clock_ns, txn=None, **options):
    limits = WriteLimits(**{name: options.pop(name) for name in WriteLimits._fields if name in options})
    return Writes(log, MemoryStore() if txn is None else txn, clock_ns, limits=limits, **options)


async def turn():
    for _ in range(3):
        await asyncio.sleep(0)


def submit(writes, number, done=lambda outcome: None, volume=0):
    request = None
    writes.submit(Item(1, number, 0, ops.Reap((number,), 1)), request, done, volume)


def seqs(hint):
    return [item.seq for item in hint.items]


async def test_each_volume_has_entries_of_its_own_which_leave_together():
    log, answers = SlowLog(), []
    writes = make(log, Clock(5))
    for number, volume in enumerate((7, 8, 7, 7), 1):
        submit(writes, number, answers.append, volume)
    await turn()
    assert [(hint.volume, hint.switched, seqs(hint)) for _, hint, _ in log.proposed] == [(7, True, [1, 3, 4]), (8, True, [2])]
    submit(writes, 5, answers.append, 8)
    log.land(0)
    await turn()
    assert ([result.first for result in answers], writes.queued, len(log.proposed)) == ([1, 3, 4], 2, 2)
    log.land(1)
    await turn()
    assert (log.proposed[2][1].volume, log.proposed[2][1].switched) == (8, False)
    writes.give_up(OutcomeUnknown("the leader is gone"))
    log.land(2)
    await turn()
    assert ([type(one) for one in answers[3:]], writes.queued) == ([Result, OutcomeUnknown], 0)


async def test_no_other_session_follows_a_late_one_in_its_entry():
    writes = make(log := SlowLog(), Clock(5), conditions=(conditions := WriteConditions()))
    conditions.is_late = {2}.__contains__
    for number, session in enumerate((1, 2, 2, 1, 3), 1):
        writes.submit(Item(session, number, 0, ops.Reap((number,), 1)), None, lambda outcome: None, 7)
    await turn()
    assert [seqs(hint) for _, hint, _ in log.proposed] == [[1, 2, 3], [4, 5]]


async def test_operations_that_arrive_while_an_entry_is_in_progress_form_the_next():
    log, answers = SlowLog(), []
    writes = make(log, Clock(5))
    for number in (1, 2):
        submit(writes, number, answers.append)
    await turn()
    for number in (3, 4, 5):
        submit(writes, number, answers.append)
    await turn()
    assert [seqs(hint) for _, hint, _ in log.proposed] == [[1, 2]]
    log.land()
    await turn()
    assert [seqs(hint) for _, hint, _ in log.proposed] == [[1, 2], [3, 4, 5]]
    assert [result.first for result in answers] == [1, 2]
    log.land()
    await turn()
    assert [result.first for result in answers] == [1, 2, 3, 4, 5]
    assert writes.queued == 0


async def test_the_hint_is_what_the_payload_decodes_to():
    log = SlowLog()
    writes = make(log, Clock(77))
    submit(writes, 1)
    submit(writes, 2)
    await turn()
    payload, hint, _ = log.proposed[0]
    assert log_format.decode_entry(3, payload) == ops.Entry(3, *hint)


async def test_a_large_step_of_a_clone_has_an_entry_of_its_own():
    log = SlowLog()
    writes = make(log, Clock(5), entry_bytes=3000)
    piece = ClonePiece(0, acl=bytes(1000), chunks=((0, bytes(2000)),))
    writes.submit(Item(1, 1, 0, ops.GrowClone(1, 1, 0, 1, 0, (piece,))), None, lambda _: None, 0)
    submit(writes, 2)
    await turn()
    assert [seqs(hint) for _, hint, _ in log.proposed] == [[1]]


async def test_an_entry_has_the_steady_time_and_the_time_of_day():
    log = SlowLog()
    writes = make(log, Clock(50, 60, 70), wall_ns=Clock(50, 200, 100))
    for number in (1, 2, 3):
        submit(writes, number)
        await turn()
        log.land()
        await turn()
    assert [(hint.now_ns, hint.wall_ns) for _, hint, _ in log.proposed] == [(50, 50), (60, 200), (70, 100)]


async def test_an_entry_is_bounded_in_items():
    log = SlowLog()
    writes = make(log, Clock(1), entry_items=3)
    for number in range(1, 8):
        submit(writes, number)
    await turn()
    while writes.queued:
        log.land()
        await turn()
    assert [len(hint.items) for _, hint, _ in log.proposed] == [3, 3, 1]


async def test_batches_of_a_dump_count_by_their_size():
    log = SlowLog()
    writes = make(log, Clock(1))
    batch = Item(0, 0, 0, ops.LoadNodes(1, 0, bytes(3 << 20), ()))
    for _ in range(3):
        writes.submit(batch, None, lambda outcome: None)
    await turn()
    while writes.queued:
        log.land()
        await turn()
    assert [len(hint.items) for _, hint, _ in log.proposed] == [1, 1, 1]


async def test_a_refusal_is_an_errno_and_the_next_entry_goes_on():
    log, answers = SlowLog(), []
    writes = make(log, Clock(1))
    submit(writes, 1, answers.append)
    await turn()
    log.fail(Refused(errno.ENOSPC, "disk full"))
    await turn()
    submit(writes, 2, answers.append)
    await turn()
    log.land()
    await turn()
    assert [(a.errno, a.first) for a in answers] == [(errno.ENOSPC, 0), (0, 2)]


async def test_the_entry_after_a_refused_one_tells_the_switch_to_its_volume():
    """Otherwise a mirror of this volume alone misses the counters that other volumes have moved, and halts."""
    log = SlowLog()
    writes = make(log, Clock(1))
    for number, volume in enumerate((7, 8, 8, 8), 1):
        submit(writes, number, volume=volume)
        await turn()
        if number == 2:
            log.fail(Refused(errno.ENOSPC, "disk full"))
        else:
            log.land()
        await turn()
    assert [(hint.volume, hint.switched) for _, hint, _ in log.proposed] == [(7, True), (8, True), (8, True), (8, False)]


async def test_an_unknown_outcome_is_not_an_answer():
    log, answers = SlowLog(), []
    writes = make(log, Clock(1))
    submit(writes, 1, answers.append)
    await turn()
    log.fail(OutcomeUnknown("lost"))
    await turn()
    assert [type(a) for a in answers] == [OutcomeUnknown]
    task = asyncio.create_task(writes.call(OP))
    await turn()
    log.fail(OutcomeUnknown("lost"))
    with pytest.raises(OutcomeUnknown):
        await task


async def test_a_bug_in_an_answer_is_fatal_and_does_not_reach_the_log():
    log, answers, fatal = SlowLog(), [], []
    writes = make(log, Clock(1), on_fatal=fatal.append, entries_in_progress=2)
    submit(writes, 1, lambda outcome: 1 // 0)
    await turn()
    submit(writes, 2, answers.append)
    await turn()
    log.land(0)
    assert [type(error) for error in fatal] == [ZeroDivisionError]
    assert [type(a) for a in answers] == [Stopped]


async def test_entries_behind_a_switch_of_volume_repeat_it_until_it_is_logged():
    log = SlowLog()
    writes = make(log, Clock(1), entries_in_progress=4)
    for number in (1, 2):
        submit(writes, number, volume=7)
        await turn()
    log.fail(Refused(errno.ENOSPC, "disk full"), 0)
    log.land(1)
    for number in (3, 4):
        submit(writes, number, volume=7)
        await turn()
        log.land()
    assert [hint.switched for _, hint, _ in log.proposed] == [True, True, True, False]


async def test_when_space_is_short_only_operations_that_need_it_are_refused():
    log, answers = SlowLog(), []
    writes = make(log, Clock(1))
    writes.set_space_short("full")
    cred = ops.ROOT
    writes.submit(Item(1, 1, 0, ops.MkDir(2, b"d", 0, 0, cred)), None, answers.append)
    assert [(a.errno, a.detail) for a in answers] == [(errno.ENOSPC, "full")]
    freeing = {ops.Unlink, ops.RmDir, ops.SetAttr, ops.Reap, ops.FinishDeletes, ops.RemoveXattr, ops.CloseSession}
    assert not any(machine.OPS[kind].needs_space for kind in freeing)
    submit(writes, 2, answers.append)
    await turn()
    log.land()
    await turn()
    assert answers[-1].first == 2
    writes.set_space_short(None)
    assert writes.space_short is None


async def test_a_writer_waits_for_the_queue_to_shrink():
    log = SlowLog()
    writes = make(log, Clock(1), queue_items=2, entry_items=1)
    await writes.wait_for_capacity()
    for number in (1, 2, 3):
        submit(writes, number)
    await turn()
    waiting = asyncio.create_task(writes.wait_for_capacity())
    await turn()
    assert not waiting.done()
    log.land()
    await turn()
    assert waiting.done()


async def test_stop_answers_everything_that_was_taken():
    log, answers = SlowLog(), []
    writes = make(log, Clock(1), entry_items=1)
    submit(writes, 1, answers.append)
    submit(writes, 2, answers.append)
    await turn()
    stopping = asyncio.create_task(writes.stop())
    await turn()
    submit(writes, 3, answers.append)  # too late
    log.land()
    await turn()
    log.land()
    await asyncio.wait_for(stopping, DEADLINE_S)
    assert [getattr(a, "first", None) for a in answers] == [None, 1, 2]


async def test_a_bug_in_making_an_entry_is_fatal_and_every_caller_is_told():
    log, answers, fatal = SlowLog(), [], []
    clock = Clock(1)
    writes = make(log, clock, on_fatal=fatal.append)
    submit(writes, 1, answers.append)
    await turn()
    submit(writes, 2, answers.append)
    submit(writes, 3, answers.append)
    clock.times.clear()  # asking it fails now
    log.land()
    await turn()
    assert [type(error) for error in fatal] == [IndexError]
    assert [type(a) for a in answers] == [Result, Stopped, Stopped]


async def test_the_end_of_a_leadership_fails_all_waiting_operations_and_proposes_nothing_more():
    log, answers = SlowLog(), []
    writes = make(log, Clock(1), entry_items=1)
    for number in (1, 2):
        submit(writes, number, answers.append)
    await turn()
    waiting = asyncio.create_task(writes.call(OP))
    await turn()
    writes.end(NotLeader(None))
    assert [type(a) for a in answers] == [NotLeader, NotLeader]
    with pytest.raises(NotLeader):
        await waiting
    submit(writes, 3, answers.append)
    log.land()  # it was committed after all; nobody hears of it
    await turn()
    assert [type(a) for a in answers] == [NotLeader] * 3
    assert len(log.proposed) == 1
    assert writes.queued == 0


async def test_a_leadership_that_ends_before_its_first_entry_proposes_nothing():
    log, answers = SlowLog(), []
    writes = make(log, Clock(1))
    submit(writes, 1, answers.append)
    writes.end(NotLeader(None))  # in the same turn of the loop
    await turn()
    assert [type(a) for a in answers] == [NotLeader]
    assert not log.proposed


async def test_a_given_up_entry_stays_in_progress_and_the_next_waits_for_it():
    log, answers, clock = SlowLog(), [], [100.0]
    writes = make(log, Clock(1), clock=lambda: clock[0])
    assert writes.stalled_s == 0
    submit(writes, 1, answers.append)
    await turn()
    clock[0] += 12
    assert writes.stalled_s == 12
    writes.give_up(OutcomeUnknown("no quorum"))
    assert [type(a) for a in answers] == [OutcomeUnknown]
    assert writes.stalled_s == 0  # the next who come have their full time
    submit(writes, 2, answers.append)
    await turn()
    assert len(log.proposed) == 1
    log.land()
    await turn()
    log.land()
    await turn()
    assert [getattr(a, "first", None) for a in answers] == [None, 2]


def state_with_result(seq):
    """A state in which this operation of session 1 has taken effect."""
    store = MemoryStore()
    store.put(keys.result(1, seq), codec.encode_result(Result(first=seq)))
    return store


MAKE = ops.MkDir(2, b"d", 0, 0, ops.ROOT)


async def test_an_op_that_took_effect_before_is_not_refused_when_space_is_short():
    log, answers = SlowLog(), []
    writes = make(log, Clock(1), state_with_result(7))
    writes.set_space_short("full")
    writes.submit(Item(1, 7, 0, MAKE), b"", answers.append)  # sent again: the state machine answers
    writes.submit(Item(1, 8, 0, MAKE), b"", answers.append)
    await turn()
    log.land()
    await turn()
    assert [(a.errno, a.first) for a in answers] == [(errno.ENOSPC, 0), (0, 7)]


async def test_an_op_that_may_still_take_effect_is_not_refused_when_space_is_short():
    log, answers = SlowLog(), []
    writes = make(log, Clock(1))
    writes.submit(Item(1, 7, 0, MAKE), b"", answers.append)
    await turn()
    writes.set_space_short("full")
    writes.submit(Item(1, 7, 0, MAKE), b"", answers.append)  # the stream broke, the client came again
    log.land()
    await turn()
    log.land()
    await turn()
    assert [a.first for a in answers] == [7, 7]


async def test_a_refusal_of_the_log_does_not_hide_the_first_result():
    log, answers = SlowLog(), []
    writes = make(log, Clock(1), state_with_result(7))
    for seq in (7, 8):
        writes.submit(Item(1, seq, 0, MAKE), b"", answers.append)
    await turn()
    log.fail(Refused(errno.ENOSPC, "disk full"))
    await turn()
    assert [(a.errno, a.first) for a in answers] == [(0, 7), (errno.ENOSPC, 0)]


async def test_a_refused_operation_gets_the_result_of_the_same_one_in_progress():
    log, answers = SlowLog(), []
    writes = make(log, Clock(1), entries_in_progress=2)
    for _ in range(2):  # the stream broke, and the client sent it again
        writes.submit(Item(1, 7, 0, MAKE), b"", answers.append)
        await turn()
    log.fail(Refused(errno.EAGAIN, "the queue is full"), 1)
    assert not answers
    log.land(0)
    assert [(a.errno, a.first) for a in answers] == [(0, 7), (0, 7)]


async def test_several_entries_are_in_progress_and_more_operations_wait_for_one_to_end():
    log = SlowLog()
    writes = make(log, Clock(1), entries_in_progress=2)
    for number in range(1, 6):
        submit(writes, number)
        await turn()
    assert [seqs(hint) for _, hint, _ in log.proposed] == [[1], [2]]
    log.land(0)
    await turn()
    assert [seqs(hint) for _, hint, _ in log.proposed] == [[1], [2], [3, 4, 5]]


async def test_while_a_thread_syncs_operations_gather_and_leave_when_it_has_ended():
    log = SlowLog()
    writes = make(log, Clock(1), entries_in_progress=4)
    log.busy = True
    for number in (1, 2):
        submit(writes, number)
        await turn()
    assert not log.proposed
    log.busy = False
    log.on_ready()
    assert [seqs(hint) for _, hint, _ in log.proposed] == [[1, 2]]
    assert log.flushes == 1


# --- background operations ----------------------------------------------------------------------------------------------


async def test_a_background_op_goes_first_in_the_next_entry():
    log = SlowLog()
    writes = make(log, Clock(5), defer_s=3600)
    background = asyncio.create_task(writes.call(OP, can_wait=True))
    await turn()
    assert not log.proposed
    assert writes.queued == 1
    submit(writes, 7)
    await turn()
    assert [item.op for item in log.proposed[0][1].items] == [OP, ops.Reap((7,), 1)]
    log.land()
    await asyncio.wait_for(background, DEADLINE_S)


async def test_a_background_op_goes_alone_when_no_entry_comes():
    log = SlowLog()
    writes = make(log, Clock(5), defer_s=0)
    background = asyncio.create_task(writes.call(OP, can_wait=True))
    await settle(lambda: log.proposed)
    assert [item.op for item in log.proposed[0][1].items] == [OP]
    log.land()
    await asyncio.wait_for(background, DEADLINE_S)


async def test_a_background_op_is_not_left_behind_when_the_server_stops():
    log = SlowLog()
    writes = make(log, Clock(5), defer_s=3600)
    background = asyncio.create_task(writes.call(OP, can_wait=True))
    await turn()
    stopping = asyncio.create_task(writes.stop())
    await turn()
    log.land()
    await asyncio.wait_for(asyncio.gather(background, stopping), DEADLINE_S)


async def test_a_background_op_fails_when_the_node_leads_no_longer():
    writes = make(SlowLog(), Clock(5), defer_s=3600)
    background = asyncio.create_task(writes.call(OP, can_wait=True))
    await turn()
    writes.end(NotLeader(None))
    with pytest.raises(NotLeader):
        await asyncio.wait_for(background, DEADLINE_S)


@pytest.mark.parametrize("waiting", [200, 2000])
async def test_a_step_with_a_backlog_does_not_wait_for_the_changes_of_all_mounts(waiting):
    writes = make(log := SlowLog(), Clock(5))
    for number in range(1, waiting):
        submit(writes, number)
    async with BackgroundShare(writes, AsyncMock()).step(BACKLOG_FULL):
        writes.submit(Item(0, 0, 0, OP), None, lambda _: None, overtakes=True)
        await turn()
    assert seqs(log.proposed[0][1]) == list(range(104))  # clients get a tenth of the entry
