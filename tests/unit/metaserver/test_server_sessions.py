"""sessions.py with a clock of the test's: expiry, resumption, the wait after a start."""

from __future__ import annotations

import asyncio

import pytest

from keelfs.core import entry as ops
from keelfs.core import reads
from keelfs.metaserver.replica.observers import Observers
from keelfs.metaserver.session.sessions import EXTENSION_MAX_S, IDLE_S, RETURNING_S, AttachRefused, SessionOwner, Sessions
from keelfs.protos.meta_pb2 import Attach, End
from keelfs.raft.errors import OutcomeUnknown
from tests.kit.servers.bare_stream import bare_stream
from tests.unit.metaserver.instant_log import Bench


async def table(bench, **config):
    await bench.make_volume()
    return make(bench, **config)


def make(bench, **config):
    owner = SessionOwner()
    vars(owner).update({name: config.pop(name) for name in list(config) if hasattr(owner, name)})
    sessions = Sessions(
        bench.writes,
        lambda number: reads.session(bench.store, number),
        bench.clock,
        owner,
        **({"ttl_s": 60.0, "sessions_max": 3} | config),
    )
    bench.state.observers = Observers(sessions)
    return sessions


async def opened(bench, sessions, secret=b""):
    live = await sessions.open(bench.volume.id, bench.volume.root, "host:/mnt", secret)
    sessions.spoke(live)
    return live


async def test_only_the_right_secret_on_the_right_volume_resumes():
    bench = Bench()
    sessions = await table(bench)
    live = await opened(bench, sessions)
    assert sessions.resume(live.id, live.secret, live.volume) is live
    for secret, volume, *ending in [
        (b"t" * 32, live.volume, End.PERMISSION_DENIED, "wrong-secret"),
        (b"", live.volume, End.PERMISSION_DENIED, "wrong-secret"),
        (live.secret, live.volume + 1, End.NOT_FOUND, "no-session"),
    ]:
        with pytest.raises(AttachRefused) as refused:
            sessions.resume(live.id, secret, volume)
        assert list(refused.value.ending[:2]) == ending
    assert sessions.resume(live.id, live.secret, live.volume) is live


async def test_sessions_do_not_expire_because_the_server_was_stopped():
    bench = Bench()
    sessions = await table(bench)
    live, other = await opened(bench, sessions), await opened(bench, sessions)
    bench.now_s += 20
    sessions.spoke(other)
    bench.now_s += 500
    sessions.forgive(500)
    assert (sessions.silent_s(live), sessions.silent_s(other)) == (20, 0)
    await sessions.sweep()
    assert len(sessions) == 2
    bench.now_s += 41
    await sessions.sweep()
    assert [left.id for left in sessions] == [other.id]


async def test_expiry_is_logged_and_told():
    bench = Bench()
    closed = []
    sessions = await table(bench, on_closed=closed.append)
    live, other = await opened(bench, sessions), await opened(bench, sessions)
    stream = bare_stream(volume=live.volume, session=live.id)
    sessions.connect(live, stream)
    bench.now_s += 59
    await sessions.sweep()
    sessions.spoke(other)
    assert not closed
    bench.now_s += 2
    await sessions.sweep()
    assert closed == [live]
    assert stream.frame.notifications[0].HasField("session_expired")
    assert stream.ending[:2] == (End.ABORTED, "session-expired")
    with pytest.raises(AttachRefused, match="is not open"):
        sessions.resume(live.id, live.secret, live.volume)
    assert reads.session(bench.store, live.id).dormant
    assert reads.session(bench.store, other.id) is not None
    assert (await bench.change(live.id, ops.AllocateIds(1, 1))).errno


async def test_a_session_that_cannot_be_closed_stays_and_is_tried_again():
    bench = Bench()
    sessions = await table(bench)
    live = await opened(bench, sessions)
    bench.now_s += 61
    bench.log.error = OutcomeUnknown("disk gone")
    await sessions.sweep()
    assert sessions.get(live.id) is live
    bench.log.error = None
    await sessions.sweep()
    assert sessions.get(live.id) is None


async def test_after_a_start_every_session_has_a_full_ttl_to_come_back():
    bench = Bench()
    before = await table(bench)
    one, two = await opened(bench, before), await opened(bench, before)
    bench.now_s += 500
    back = []
    sessions = make(bench, on_all_back=lambda: back.append(bench.now_s))
    sessions.load(reads.sessions(bench.store))
    bench.now_s += 59
    await sessions.sweep()
    live = sessions.resume(one.id, one.secret, one.volume)
    sessions.connect(live, bare_stream(volume=live.volume, session=live.id))
    sessions.listed(live)
    assert not back
    bench.now_s += 2
    await sessions.sweep()
    assert sessions.get(two.id) is None
    assert sessions.get(one.id) is live
    assert back == [bench.now_s]


async def test_a_client_that_only_attaches_is_awaited_for_one_ttl():
    bench, back = Bench(), []
    one = await opened(bench, await table(bench))
    sessions = make(bench, on_all_back=lambda: back.append(True))
    sessions.load(reads.sessions(bench.store))
    for expected in ([], [True]):
        live = sessions.resume(one.id, one.secret, one.volume)
        sessions.connect(live, bare_stream(volume=live.volume, session=live.id))
        bench.now_s += 40
        await sessions.sweep()
        assert back == expected
    assert sessions.get(one.id) is live


async def test_without_sessions_all_are_back_at_once():
    bench = Bench()
    back = []
    sessions = await table(bench, on_all_back=lambda: back.append(True))
    sessions.load([])
    assert back == [True]


async def test_sessions_are_bounded():
    bench = Bench()
    sessions = await table(bench, sessions_max=1)
    live = await opened(bench, sessions)
    with pytest.raises(AttachRefused) as refused:
        await opened(bench, sessions)
    assert refused.value.ending[:2] == (End.RESOURCE_EXHAUSTED, "too-many-sessions")
    await sessions.close(live, expired=False)
    await opened(bench, sessions)


async def test_a_client_that_got_no_answer_gets_the_same_session_again():
    bench = Bench()
    sessions = await table(bench)
    volume, secret = bench.volume, b"c" * 32
    first = await sessions.open(volume.id, volume.root, "host:/mnt", secret)
    assert first.secret == secret
    both = await asyncio.gather(*(sessions.open(volume.id, volume.root, "host:/mnt", b"d" * 32) for _ in range(2)))
    assert both[0] is both[1]
    assert await sessions.open(volume.id, volume.root, "host:/mnt", secret) is first
    sessions.spoke(first)
    assert await sessions.open(volume.id, volume.root, "host:/mnt", secret) is not first
    assert len(sessions) == 3


async def test_a_client_that_loses_its_first_stream_has_a_whole_time_to_live():
    """In a crowd, it may need longer than ten seconds for the next one."""
    bench = Bench()
    sessions = await table(bench)
    unused = await sessions.open(bench.volume.id, bench.volume.root, "host:/mnt")
    bench.now_s += sessions.ttl_s - 1
    await sessions.sweep()
    assert list(sessions) == [unused]
    bench.now_s += 2
    await sessions.sweep()
    assert (list(sessions), len(sessions.dormant)) == ([], 0)


async def test_the_mounts_of_a_lost_link_keep_their_sessions_while_others_of_them_come_back():
    bench = Bench()
    sessions = await table(bench, sessions_max=200)
    *early, late, crashed = [await opened(bench, sessions) for _ in range(102)]
    for one in (*early, late):
        sessions.cut_off(one)
    bench.now_s += sessions.ttl_s
    for one in early:
        sessions.connect(one, bare_stream(volume=one.volume, session=one.id))
    bench.now_s += 1
    await sessions.sweep()
    assert (sessions.get(late.id), sessions.get(crashed.id)) == (late, None)
    bench.now_s += 2 * RETURNING_S
    sessions.forgive(2 * RETURNING_S)  # nobody could come back while the leader was stopped
    await sessions.sweep()
    assert sessions.get(late.id) is late
    bench.now_s += RETURNING_S
    await sessions.sweep()
    assert sessions.get(late.id) is None


async def test_a_slow_return_and_an_abandoned_attach_cost_no_session():
    """An overloaded cluster took back only 25 mounts a second."""
    bench = Bench()
    sessions = await table(bench, sessions_max=500, ttl_s=4.0)
    unlucky, *others = [await opened(bench, sessions) for _ in range(400)]
    for one in (unlucky, *others):
        sessions.cut_off(one)
    unlucky.accept(Attach(process=1, search=2))
    sessions.connect(unlucky, stream := bare_stream(volume=unlucky.volume, session=unlucky.id))
    sessions.disconnect(unlucky, stream)
    for at, one in enumerate(others):
        bench.now_s += 1 / 25
        sessions.connect(one, bare_stream(volume=one.volume, session=one.id))
        for back in others[:at]:
            sessions.spoke(back)
        await sessions.sweep()
    assert len(sessions) == 400


async def test_mounts_that_trickle_back_do_not_keep_a_dead_one_alive(monkeypatch):
    monkeypatch.setattr("keelfs.metaserver.session.sessions.EXTENSION_S", 1000)
    bench = Bench()
    sessions = await table(bench)
    dead, slow = await opened(bench, sessions), await opened(bench, sessions)
    sessions.cut_off(dead)
    sessions.cut_off(slow)
    bench.now_s += sessions.ttl_s + EXTENSION_MAX_S + 1
    sessions.connect(slow, bare_stream(volume=slow.volume, session=slow.id))
    await sessions.sweep()
    assert list(sessions) == [slow]


async def test_when_the_table_is_full_abandoned_sessions_make_room():
    bench = Bench()
    needed = set()
    sessions = await table(bench, sessions_max=3, is_needed=lambda one: one.id in needed)
    first, second, third = [await opened(bench, sessions) for _ in range(3)]
    needed.add(first.id)
    sessions.connect(third, bare_stream(volume=third.volume, session=third.id))
    with pytest.raises(AttachRefused):
        await opened(bench, sessions)  # nobody was silent for long enough
    bench.now_s += IDLE_S + 1
    fourth = await opened(bench, sessions)
    assert {one.id for one in sessions} == {first.id, third.id, fourth.id}
    assert reads.session(bench.store, second.id).dormant
    with pytest.raises(AttachRefused):
        await opened(bench, sessions)


@pytest.mark.full
async def test_a_thousand_abandoned_sessions_do_not_block_new_ones():
    bench = Bench()
    sessions = await table(bench, sessions_max=100, is_needed=lambda one: False)
    for _ in range(1000):
        await sessions.open(bench.volume.id, bench.volume.root, "host:/mnt")
    assert len(sessions) == 100
