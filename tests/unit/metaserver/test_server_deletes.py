"""delete_assignments.py: assigning slices of the delete queue to sessions, with fake clocks."""

from __future__ import annotations

import asyncio
import errno
import tracemalloc
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from keelfs.core import codec, keys
from keelfs.core import entry as ops
from keelfs.core.entry import Item, Result
from keelfs.core.model import StateSettings
from keelfs.core.reads import PendingDeletion
from keelfs.metaserver.data.deleter import Deleter
from keelfs.metaserver.replica.observers import Observers
from keelfs.metaserver.session.delete_assignments import ASSIGNMENT_S, SCAN_MAX, UNDELETED_FREE, Deletes
from tests.kit.servers.bare_stream import bare_stream
from tests.kit.waiting import until
from tests.unit.metaserver.instant_log import Bench


class Queue:
    def __init__(self, *slices):
        self.slices = list(slices)
        self.now_s = 1000.0
        self.log_s = 1000.0  # the newest time in the log

    def log_ns(self):
        return int(self.log_s * 1e9)

    def needed_ns(self):
        return None

    def to_delete(self, after):
        return iter([slice_ for slice_ in self.slices if slice_.slice > after])

    def deletes(self, delay_s=30.0):
        return Deletes(self, lambda: self.now_s, delay_s=delay_s)

    def pass_time(self, deletes, seconds):
        """Advance both clocks by `seconds`, with one log entry per second."""
        for _ in range(seconds):
            self.now_s += 1
            self.log_s += 1
            deletes.announce(())


def pending_deletion(number, volume=1, at_s=0.0):
    return PendingDeletion(number, 4096, volume, int(at_s * 1e9))


def numbers(slices):
    return [slice_.slice for slice_ in slices]


def test_only_old_slices_of_the_sessions_volume_are_assigned_for_deletion():
    queue = Queue(
        pending_deletion(1), pending_deletion(2, volume=2), pending_deletion(3, at_s=1005.0), pending_deletion(4, at_s=1000.0)
    )
    deletes = queue.deletes()
    queue.pass_time(deletes, 29)
    assert not deletes.assign(7, 1, 10)
    queue.pass_time(deletes, 1)
    assert numbers(deletes.assign(7, 1, 10)) == [1, 4]
    queue.pass_time(deletes, 7)
    assert numbers(deletes.assign(8, 1, 10)) == [3]


def test_a_new_leader_waits_the_full_delay_before_it_assigns_deletions():
    queue = Queue(pending_deletion(1, at_s=0.0))
    deletes = queue.deletes()
    queue.now_s += 29.9
    assert not deletes.assign(7, 1, 10)
    queue.now_s += 0.1
    assert numbers(deletes.assign(7, 1, 10)) == [1]


@pytest.mark.parametrize("jump_s", [3600.0, -3600.0])
def test_a_clock_jump_does_not_shorten_the_delete_delay(jump_s):
    queue = Queue(pending_deletion(1, at_s=1000.0))
    deletes = queue.deletes()
    queue.pass_time(deletes, 5)
    queue.log_s = max(queue.log_s, queue.log_s + jump_s)  # as in writes.py, the log's time never goes back
    queue.slices.append(pending_deletion(2, at_s=queue.log_s))
    deletes.announce(())
    queue.now_s += 24
    assert not deletes.assign(7, 1, 10)
    queue.now_s += 1
    assert numbers(deletes.assign(7, 1, 10)) == [1]
    queue.now_s += 5
    assert numbers(deletes.assign(7, 1, 10)) == [2]


def test_slices_that_a_mirror_may_still_read_are_not_assigned():
    queue = Queue(pending_deletion(1, at_s=900.0), pending_deletion(2, at_s=950.0))
    needed_s = [900]
    queue.needed_ns = lambda: needed_s[0] and int(needed_s[0] * 1e9)
    deletes = queue.deletes()
    queue.pass_time(deletes, 40)
    assert numbers(deletes.assign(7, 1, 10)) == [1]
    needed_s[0] = None
    assert numbers(deletes.assign(7, 1, 10)) == [2]


def test_an_idle_log_does_not_delay_deletions_forever():
    queue = Queue(pending_deletion(1, at_s=1003.0))
    deletes = queue.deletes()
    queue.pass_time(deletes, 3)
    queue.now_s += 30
    assert numbers(deletes.assign(7, 1, 10)) == [1]


@pytest.mark.full
def test_tracking_the_progress_of_the_log_takes_bounded_memory():
    queue = Queue()
    deletes = queue.deletes()
    tracemalloc.start()
    try:
        for _ in range(10_000):
            queue.now_s += 0.01
            queue.log_s += 0.01
            deletes.announce(())
        # Threads of other tests' fixtures allocate meanwhile.
        own = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, "*/metaserver/*")])
        assert 0 < sum(trace.size for trace in own.traces) < 20_000
    finally:
        tracemalloc.stop()


def test_assigned_slices_are_available_again_when_the_assignment_lapses():
    queue = Queue(*map(pending_deletion, range(1, 6)))
    deletes = queue.deletes(delay_s=0)
    assert numbers(deletes.assign(7, 1, 2)) == [1, 2]
    assert numbers(deletes.assign(8, 1, 2)) == [3, 4]
    queue.now_s += ASSIGNMENT_S - 1
    assert numbers(deletes.assign(9, 1, 0)) == [5]
    queue.now_s += 1
    assert numbers(deletes.assign(9, 1, 10)) == [1, 2, 3, 4]


def test_a_closed_session_releases_its_delete_assignments():
    deletes = Queue(*map(pending_deletion, range(1, 4))).deletes(delay_s=0)
    deletes.assign(7, 1, 2)
    deletes.assign(8, 1, 1)
    deletes.drop_session(SimpleNamespace(id=7))
    assert deletes.assigned == 1
    assert numbers(deletes.assign(9, 1, 10)) == [1, 2]


def test_finishing_a_pending_deletion_removes_its_assignment():
    deletes = Queue(*map(pending_deletion, range(1, 4))).deletes(delay_s=0)
    deletes.assign(7, 1, 3)
    Observers(deletes).notify([Item(7, 1, 0, ops.FinishDeletes((1, 3)))], [Result()])
    assert deletes.assigned == 1


def test_connected_sessions_are_notified_of_pending_deletions_in_turn():
    deletes = Queue(pending_deletion(1), pending_deletion(2)).deletes(delay_s=0)

    def session(number, volume=1, connected=True):
        return SimpleNamespace(id=number, volume=volume, is_stateless=False, stream=bare_stream() if connected else None)

    sessions = [session(1), session(2, connected=False), session(3), session(4, volume=2)]
    notified = []
    for _ in range(3):
        deletes.announce(sessions)
        for candidate in sessions:
            if candidate.stream:
                notified += [(candidate.id, note.deletes_waiting.slices) for note in candidate.stream.frame.notifications]
                candidate.stream.gather()
    assert notified == [(1, 2), (3, 2), (1, 2)]


def test_a_volume_with_a_huge_delete_backlog_gets_enospc_and_starves_no_other():
    count = UNDELETED_FREE + SCAN_MAX
    queue = Queue(*map(pending_deletion, range(1, count)), pending_deletion(count + 1, volume=2))
    deletes = queue.deletes(delay_s=0)
    state = {keys.ledger(number): codec.encode_ledger_of(0, 0, StateSettings(1 << 20, 0, 0)) for number in (1, 2)}
    queue.pass_time(deletes, count // SCAN_MAX + 1)
    assert (deletes.refusal(1, state).errno, deletes.refusal(2, state)) == (errno.ENOSPC, None)
    assert numbers(deletes.assign(7, 2, 10)) == [count + 1]
    queue.slices.clear()
    queue.pass_time(deletes, 1)
    assert deletes.refusal(1, state) is None


def test_an_identity_cannot_take_the_whole_delete_queue(monkeypatch):
    monkeypatch.setattr("keelfs.metaserver.session.delete_assignments.IDENTITY_ASSIGNED_MAX", 4)
    queue = Queue(*map(pending_deletion, range(1, 10)), pending_deletion(10, volume=2))
    deletes = queue.deletes()
    queue.pass_time(deletes, 30)
    assert [len(deletes.assign(session, 1, 3, "greedy")) for session in (1, 2, 3)] == [3, 1, 0]
    assert numbers(deletes.assign(4, 2, 3, "greedy")) == [10]
    assert numbers(deletes.assign(5, 1, 9, "other")) == [5, 6, 7, 8]


@pytest.mark.parametrize("count", [2 * SCAN_MAX, 8 * SCAN_MAX])
def test_a_long_delete_queue_is_scanned_only_once(count):
    queue, read = Queue(*[pending_deletion(number, at_s=number % 2 * 1e6) for number in range(1, count + 1)]), []
    queue.to_delete = lambda after: (read.append(at) or queue.slices[at] for at in range(after, count))
    deletes = queue.deletes(delay_s=0)
    assert {len(deletes.assign(session, 1, 64)) for session in range(count // 128)} == {64}
    assert len(read) == count


def test_more_sessions_are_notified_of_a_larger_delete_backlog():
    sessions = [SimpleNamespace(id=number, volume=1, is_stateless=False, stream=bare_stream()) for number in range(1, 9)]
    Queue(*map(pending_deletion, range(1, 1000))).deletes(delay_s=0).announce(sessions)
    assert [session.id for session in sessions if session.stream.frame.notifications] == [1, 2, 3, 4]


async def test_the_leader_deletes_a_backlog_in_parallel_batches(monkeypatch):
    monkeypatch.setattr("keelfs.metaserver.data.deleter.INTERVAL_S", 0.001)
    volume = SimpleNamespace(id=1, is_live=True, settings_json='{"data_access": "presigned"}')
    monkeypatch.setattr(Deleter, "_volumes_with_deletions", lambda _: [volume])
    deletes, bench = Queue(*map(pending_deletion, range(1, 1025))).deletes(delay_s=0), Bench()
    deletes.announce(())
    stuck = SimpleNamespace(delete=lambda _: asyncio.Event().wait())
    task = asyncio.create_task(Deleter(bench.store, deletes, bench.writes, bench.share, lambda _: stuck, AsyncMock()).run())
    await until(lambda: deletes.assigned == 1024)
    task.cancel()


def test_an_election_does_not_start_the_delay_again():
    queue = Queue(pending_deletion(1, at_s=960), pending_deletion(2, at_s=980))
    applied_ago = [(40.0, 960 * 10**9), (20.0, 980 * 10**9)]
    deletes = Deletes(queue, lambda: queue.now_s, delay_s=30.0, applied_ago=applied_ago)
    assert numbers(deletes.assign(7, 1, 10)) == [1]
