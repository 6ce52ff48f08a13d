"""A new leader continues the timers of sessions, with a fake clock."""

from __future__ import annotations

import pytest

from keelfs.core import entry as ops
from keelfs.core import reads
from keelfs.core.model import NO_TIMERS
from keelfs.metaserver.node_time import first_pause_s
from keelfs.metaserver.session.dormant import KEPT_S
from keelfs.protos.lease_times import LEASE_S
from keelfs.raft.errors import OutcomeUnknown
from tests.kit.servers.bare_stream import bare_stream
from tests.unit.metaserver.instant_log import Bench
from tests.unit.metaserver.session_bench import make_sessions, open_session


class Leaders(Bench):
    """One leader after another, with one session."""

    @classmethod
    async def start(cls):
        bench = cls()
        await bench.make_volume()
        bench.elect()
        bench.number = (await open_session(bench, bench.sessions)).id
        return bench

    def elect(self):
        self.sessions = make_sessions(self, keeps_timers=lambda: True)
        self.sessions.load(reads.sessions(self.store), int(self.now_s * 1e9))

    @property
    def session(self):
        return self.sessions.get(self.number)

    @property
    def timers(self):
        return reads.session(self.store, self.number).timers

    async def lead(self, seconds):
        for _ in range(seconds // 2):
            self.now_s += 2
            await self.sessions.note_timers()
            await self.sessions.sweep()

    async def attach(self):
        session = self.sessions.resume(self.number, self.session.secret, self.volume.id)
        await self.sessions.withdraw_silence(session)
        self.sessions.connect(session, stream := bare_stream(volume=session.volume, session=session.id))
        return stream


@pytest.mark.parametrize("term_s", [2, 10, 24, 58])
async def test_a_dead_session_expires_although_the_leader_keeps_changing(term_s):
    bench, led_s = await Leaders.start(), 0
    while bench.session is not None and led_s < 200:
        await bench.lead(2)
        led_s += 2
        if not led_s % term_s:
            bench.now_s += 500  # without a leader
            bench.elect()
    assert 60 < led_s <= 60 + 2 * LEASE_S


async def test_an_election_during_a_storm_of_reconnects_expires_no_live_mount():
    """Regression: the notes had the whole silence, but not the extension that the storm had earned."""
    bench = await Leaders.start()
    bench.sessions = make_sessions(bench, sessions_max=1000)
    for _ in range(400):
        await open_session(bench, bench.sessions)
    bench.elect()
    queue = [session for session in bench.sessions if session.id != bench.number]
    for _ in range(40):
        for session in (queue.pop() for _ in range(10)):
            bench.sessions.connect(session, bare_stream(volume=session.volume, session=session.id))
        for session in bench.sessions:
            if session.stream is not None:
                bench.sessions.record_contact(session)
        await bench.lead(2)
    bench.elect()
    await bench.lead(4)
    assert bench.session is not None


async def test_many_dead_sessions_are_noted_in_turns(monkeypatch):
    monkeypatch.setattr("keelfs.metaserver.session.sessions.NOTES_MAX", 1)
    bench = await Leaders.start()
    await open_session(bench, bench.sessions)
    for noted in (1, 2):
        await bench.lead(2)
        assert sum(session.timers.silent_ms > 0 for session in reads.sessions(bench.store)) == noted


async def test_a_session_that_came_back_has_a_full_ttl_at_the_next_leader():
    bench = await Leaders.start()
    await bench.lead(58)
    await bench.attach()
    bench.elect()
    await bench.lead(60)
    assert bench.session is not None


async def test_a_client_has_a_lease_period_to_find_the_new_leader():
    bench = await Leaders.start()
    await bench.lead(60)
    bench.elect()
    await bench.lead(4)
    assert bench.session is not None


async def test_a_heartbeat_through_a_proxy_withdraws_the_silence():
    bench = await Leaders.start()
    await bench.lead(40)
    bench.elect()
    bench.sessions.record_contact(bench.session)
    await bench.sessions.note_timers()
    assert bench.timers == NO_TIMERS


@pytest.mark.parametrize(("rests", "is_noted"), [(False, True), (True, False)])
async def test_a_connected_session_is_noted_only_if_it_has_missed_its_renewals(rests, is_noted):
    bench = await Leaders.start()
    stream = await bench.attach()
    stream.acknowledges, stream.rests = True, rests
    index = bench.store.index_applied
    await bench.lead(4)
    assert bench.store.index_applied == index
    await bench.lead(10)
    assert (bench.store.index_applied > index) == is_noted


async def test_a_session_resumes_while_the_log_refuses_its_note():
    bench = await Leaders.start()
    await bench.lead(40)
    bench.log.error = OutcomeUnknown("disk full")
    await bench.attach()
    bench.log.error = None
    assert bench.timers.silent_ms == 40_000
    await bench.lead(2)
    assert bench.timers == NO_TIMERS


async def test_a_dormant_session_is_closed_on_time_by_a_later_leader():
    bench = await Leaders.start()
    await bench.lead(62)
    for is_kept in (True, False):
        bench.now_s += KEPT_S * 0.6
        bench.elect()
        await bench.lead(2)
        assert (reads.session(bench.store, bench.number) is not None) == is_kept


async def test_a_woken_session_has_no_timers():
    bench = await Leaders.start()
    await bench.lead(62)
    await bench.writes.call(ops.OpenSession(bench.volume.id, bench.volume.root, b"", "", "", bench.number))
    assert bench.timers == NO_TIMERS


def test_the_time_as_a_follower_counts_toward_the_first_round_of_a_task():
    assert [first_pause_s(60, uptime_s) for uptime_s in (0, 20, 3600)] == [60, 40, 10]
