"""What a mirror says about its lag, and what it tells its source about its health. The servers are in this process."""

from __future__ import annotations

import asyncio
import time
from unittest import mock

import pytest

from keelfs.core.cluster import mirror
from keelfs.metaserver.mirror import own_lag, progress_reports
from keelfs.metaserver.replica.backlog import Backlog, ChangeTime
from tests.kit.servers.mirrored import create_mirror_data, equal, sites
from tests.kit.servers.stream_peer import serving
from tests.kit.waiting import let_pass_async, until

pytestmark = [pytest.mark.asyncio(loop_scope="session"), pytest.mark.full]

HOUR_NS = 3600 * 10**9


@pytest.fixture(autouse=True)
def _frequent_reports(monkeypatch):
    monkeypatch.setattr(progress_reports, "REPORT_S", 0.05)
    monkeypatch.setattr(progress_reports, "JUDGE_S", 0.05)


def lag_ms(copy):
    return copy.server.leader_state.status(mirror.find(copy.server.store)).lag_ms


def known(source):
    return next(source.server.leader_state.followed_by.statuses(), None)


async def test_idle_time_is_no_lag_at_the_mirror_or_at_its_source(tmp_path):
    """Regression: the lag was the distance between the last copied change and the newest one."""
    async with sites(tmp_path, "far") as (source, copy):
        peer = await source.peer()
        await equal(source, copy)
        await until(lambda: known(source) and not known(source).lag_ms and not lag_ms(copy))
        async with copy.server.leader_state.follower.proposing:
            source.server.resources.time._steady_ahead_ns += HOUR_NS
            began_s = time.monotonic()
            assert not (await peer.create(b"after-an-idle-hour")).errno
            await until(lambda: lag_ms(copy) > 200)
            assert max(lag_ms(copy), known(source).lag_ms) <= (time.monotonic() - began_s) * 1000 + 30_000
        await until(lambda: not known(source).lag_ms and not lag_ms(copy))


async def test_the_lag_of_a_mirror_that_is_cut_off_continues_after_its_restart(tmp_path, monkeypatch):
    """Regression: it was 0, and its metric counted from the election."""
    monkeypatch.setattr(own_lag, "NOTE_LAG_S", 0.5)
    monkeypatch.setattr(own_lag, "_CURRENT_S", 0.4)
    home = serving(tmp_path / "home")
    source = await home.__aenter__()
    create_mirror_data(source, tmp_path / "far")
    async with serving(tmp_path / "far", volume=False) as copy:
        try:
            await source.peer()
            await equal(source, copy)
            await let_pass_async(2, "this idle time must not count")
            await until(lambda: copy.server.leader_state.lag._has_answer and not lag_ms(copy))
        finally:
            await home.__aexit__(None, None, None)
        index = copy.server.store.index_applied
        await until(lambda: copy.server.store.index_applied > index and lag_ms(copy) > 2000)
        before_ms, at_s = lag_ms(copy), time.monotonic()
    async with serving(tmp_path / "far", volume=False) as copy:
        await until(lambda: abs(lag_ms(copy) - before_ms - (time.monotonic() - at_s) * 1000) < 500)


async def test_a_mirror_reports_its_verdict_to_its_source(tmp_path):
    verdict = ["degraded", "the disk of m1\nis full"]
    async with serving(tmp_path / "home") as source:
        create_mirror_data(source, tmp_path / "far")
        async with serving(tmp_path / "far", volume=False, judge=lambda *_: tuple(verdict)):
            await until(lambda: known(source) and known(source).problem == "the disk of m1?is full")
            verdict[:] = "ok", ""
            await until(lambda: known(source).health == "ok")


async def test_a_cancelled_search_for_the_oldest_change_is_repeated():
    backlog = Backlog(None, None, 0, ChangeTime(1))
    with mock.patch.object(backlog, "_first_change", side_effect=asyncio.CancelledError), pytest.raises(asyncio.CancelledError):
        await backlog.start_after(5, 2)
    await backlog.start_after(5, 2)
    assert backlog.oldest == ChangeTime(2)
