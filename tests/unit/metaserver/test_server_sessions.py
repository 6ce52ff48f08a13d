"""The session table with a fake clock: expiry, resumption, and waiting for clients after a restart."""

from __future__ import annotations

import asyncio

import pytest

from keelfs.core import entry as ops
from keelfs.core import reads
from keelfs.metaserver.session.sessions import EXTENSION_MAX_S, IDLE_S, RETURNING_S, AttachRefused
from keelfs.protos.meta_pb2 import Attach, End
from keelfs.raft.errors import OutcomeUnknown
from tests.kit.servers.bare_stream import bare_stream
from tests.unit.metaserver.instant_log import Bench
from tests.unit.metaserver.session_bench import make_sessions, open_session


async def make_volume_and_sessions(bench, **config):
    await bench.make_volume()
    return make_sessions(bench, **config)


async def test_resuming_a_session_requires_its_secret_and_volume():
    bench = Bench()
    sessions = await make_volume_and_sessions(bench)
    live = await open_session(bench, sessions)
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


async def test_a_server_pause_does_not_count_toward_session_expiry():
    bench = Bench()
    sessions = await make_volume_and_sessions(bench)
    live, other = await open_session(bench, sessions), await open_session(bench, sessions)
    bench.now_s += 20
    sessions.record_contact(other)
    bench.now_s += 500
    sessions.extend_deadlines(500)
    assert (sessions.silent_s(live), sessions.silent_s(other)) == (20, 0)
    await sessions.sweep()
    assert len(sessions) == 2
    bench.now_s += 41
    await sessions.sweep()
    assert [session.id for session in sessions] == [other.id]


async def test_session_expiry_is_logged_and_the_client_is_notified():
    bench = Bench()
    closed = []
    sessions = await make_volume_and_sessions(bench, on_closed=closed.append)
    live, other = await open_session(bench, sessions), await open_session(bench, sessions)
    stream = bare_stream(volume=live.volume, session=live.id)
    sessions.connect(live, stream)
    bench.now_s += 59
    await sessions.sweep()
    sessions.record_contact(other)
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


async def test_a_failed_session_close_is_retried():
    bench = Bench()
    sessions = await make_volume_and_sessions(bench)
    live = await open_session(bench, sessions)
    bench.now_s += 61
    bench.log.error = OutcomeUnknown("disk gone")
    await sessions.sweep()
    assert sessions.get(live.id) is live
    bench.log.error = None
    await sessions.sweep()
    assert sessions.get(live.id) is None


async def test_the_time_without_a_leader_does_not_count_as_silence():
    bench = Bench()
    before = await make_volume_and_sessions(bench)
    returning, absent = await open_session(bench, before), await open_session(bench, before)
    bench.now_s += 500
    all_back_calls = []
    sessions = make_sessions(bench, on_all_back=lambda: all_back_calls.append(bench.now_s))
    sessions.load(reads.sessions(bench.store))
    bench.now_s += 59
    await sessions.sweep()
    live = sessions.resume(returning.id, returning.secret, returning.volume)
    sessions.connect(live, bare_stream(volume=live.volume, session=live.id))
    sessions.mark_files_listed(live)
    assert not all_back_calls
    bench.now_s += 2
    await sessions.sweep()
    assert sessions.get(absent.id) is None
    assert sessions.get(returning.id) is live
    assert all_back_calls == [bench.now_s]


async def test_the_leader_waits_one_ttl_for_a_client_that_never_lists_its_open_files():
    bench, all_back_calls = Bench(), []
    session = await open_session(bench, await make_volume_and_sessions(bench))
    sessions = make_sessions(bench, on_all_back=lambda: all_back_calls.append(True))
    sessions.load(reads.sessions(bench.store))
    for expected in ([], [True]):
        live = sessions.resume(session.id, session.secret, session.volume)
        sessions.connect(live, bare_stream(volume=live.volume, session=live.id))
        bench.now_s += 40
        await sessions.sweep()
        assert all_back_calls == expected
    assert sessions.get(session.id) is live


async def test_a_new_leader_without_sessions_does_not_wait_for_clients():
    bench = Bench()
    all_back_calls = []
    sessions = await make_volume_and_sessions(bench, on_all_back=lambda: all_back_calls.append(True))
    sessions.load([])
    assert all_back_calls == [True]


async def test_the_number_of_sessions_is_limited():
    bench = Bench()
    sessions = await make_volume_and_sessions(bench, sessions_max=1)
    live = await open_session(bench, sessions)
    with pytest.raises(AttachRefused) as refused:
        await open_session(bench, sessions)
    assert refused.value.ending[:2] == (End.RESOURCE_EXHAUSTED, "too-many-sessions")
    await sessions.close(live, expired=False)
    await open_session(bench, sessions)


async def test_a_retried_attach_gets_the_same_session():
    bench = Bench()
    sessions = await make_volume_and_sessions(bench)
    volume, secret = bench.volume, b"c" * 32
    first = await sessions.open(volume.id, volume.root, "host:/mnt", secret)
    assert first.secret == secret
    both = await asyncio.gather(*(sessions.open(volume.id, volume.root, "host:/mnt", b"d" * 32) for _ in range(2)))
    assert both[0] is both[1]
    assert await sessions.open(volume.id, volume.root, "host:/mnt", secret) is first
    sessions.record_contact(first)
    assert await sessions.open(volume.id, volume.root, "host:/mnt", secret) is not first
    assert len(sessions) == 3


async def test_a_client_that_loses_its_first_stream_has_a_full_ttl_to_reconnect():
    """In a crowd, a client may need more than ten seconds to open its next stream."""
    bench = Bench()
    sessions = await make_volume_and_sessions(bench)
    unused = await sessions.open(bench.volume.id, bench.volume.root, "host:/mnt")
    bench.now_s += sessions.ttl_s - 1
    await sessions.sweep()
    assert list(sessions) == [unused]
    bench.now_s += 2
    await sessions.sweep()
    assert (list(sessions), len(sessions.dormant)) == ([], 0)


async def test_sessions_of_a_lost_link_are_extended_while_its_mounts_reconnect():
    bench = Bench()
    sessions = await make_volume_and_sessions(bench, sessions_max=200)
    *early, late, crashed = [await open_session(bench, sessions) for _ in range(102)]
    for session in (*early, late):
        sessions.cut_off(session)
    bench.now_s += sessions.ttl_s
    for session in early:
        sessions.connect(session, bare_stream(volume=session.volume, session=session.id))
    bench.now_s += 1
    await sessions.sweep()
    assert (sessions.get(late.id), sessions.get(crashed.id)) == (late, None)
    bench.now_s += 2 * RETURNING_S
    sessions.extend_deadlines(2 * RETURNING_S)  # no mount could reconnect while the leader was paused
    await sessions.sweep()
    assert sessions.get(late.id) is late
    bench.now_s += RETURNING_S
    await sessions.sweep()
    assert sessions.get(late.id) is None


async def test_slow_reconnects_and_an_abandoned_attach_expire_no_session():
    """Regression: an overloaded cluster accepted only 25 reconnecting mounts per second."""
    bench = Bench()
    sessions = await make_volume_and_sessions(bench, sessions_max=500, ttl_s=4.0)
    unlucky, *others = [await open_session(bench, sessions) for _ in range(400)]
    for session in (unlucky, *others):
        sessions.cut_off(session)
    unlucky.accept(Attach(process=1, search=2))
    sessions.connect(unlucky, stream := bare_stream(volume=unlucky.volume, session=unlucky.id))
    sessions.disconnect(unlucky, stream)
    for index, session in enumerate(others):
        bench.now_s += 1 / 25
        sessions.connect(session, bare_stream(volume=session.volume, session=session.id))
        for reconnected in others[:index]:
            sessions.record_contact(reconnected)
        await sessions.sweep()
    assert len(sessions) == 400


async def test_slowly_reconnecting_mounts_do_not_keep_a_dead_session_alive(monkeypatch):
    monkeypatch.setattr("keelfs.metaserver.session.sessions.EXTENSION_S", 1000)
    bench = Bench()
    sessions = await make_volume_and_sessions(bench)
    dead, slow = await open_session(bench, sessions), await open_session(bench, sessions)
    sessions.cut_off(dead)
    sessions.cut_off(slow)
    bench.now_s += sessions.ttl_s + EXTENSION_MAX_S + 1
    sessions.connect(slow, bare_stream(volume=slow.volume, session=slow.id))
    await sessions.sweep()
    assert list(sessions) == [slow]


async def test_a_full_session_table_evicts_abandoned_sessions():
    bench = Bench()
    needed = set()
    sessions = await make_volume_and_sessions(bench, sessions_max=3, is_needed=lambda session: session.id in needed)
    first, second, third = [await open_session(bench, sessions) for _ in range(3)]
    needed.add(first.id)
    sessions.connect(third, bare_stream(volume=third.volume, session=third.id))
    with pytest.raises(AttachRefused):
        await open_session(bench, sessions)  # no session has been idle for long enough
    bench.now_s += IDLE_S + 1
    fourth = await open_session(bench, sessions)
    assert {session.id for session in sessions} == {first.id, third.id, fourth.id}
    assert reads.session(bench.store, second.id).dormant
    with pytest.raises(AttachRefused):
        await open_session(bench, sessions)


@pytest.mark.full
async def test_a_thousand_abandoned_sessions_do_not_block_new_ones():
    bench = Bench()
    sessions = await make_volume_and_sessions(bench, sessions_max=100, is_needed=lambda session: False)
    for _ in range(1000):
        await sessions.open(bench.volume.id, bench.volume.root, "host:/mnt")
    assert len(sessions) == 100
