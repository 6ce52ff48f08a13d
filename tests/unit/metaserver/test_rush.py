"""The rush after a failover: while a crowd reconnects, the new leader skips or batches some of its work."""

from __future__ import annotations

import asyncio
from functools import partial
from types import SimpleNamespace

import pytest

from keelfs.metaserver.serving import attachments, leader_activity
from keelfs.metaserver.session import sessions
from keelfs.protos import meta_pb2 as pb
from tests.kit.waiting import until
from tests.unit.metaserver.fake_cluster import cluster
from tests.unit.metaserver.working import report


@pytest.fixture
async def rush(tmp_path, monkeypatch):
    """A new leader with six sessions, of which only `first` has resumed.

    Each function in `others` resumes another session. The rush lasts until only one session is missing.
    """
    monkeypatch.setattr(sessions, "RETURNING_S", 1000)
    monkeypatch.setattr(leader_activity, "_SLOTS", 100)
    monkeypatch.setattr(leader_activity, "REPORT_GAP_S", 0)
    monkeypatch.setattr(leader_activity, "REPORTS_PER_S", float("inf"))
    async with cluster(tmp_path) as nodes:
        before = [(await nodes["n1"].peer()).attached for _ in range(6)]
        monkeypatch.setattr(sessions, "CROWD", 1)
        nodes.log.lead("n2")
        await until(lambda: nodes.leader_state("n2"))
        leader = nodes.leader_state("n2")
        first, *others = [partial(nodes["n2"].peer, session=attached.session, secret=attached.secret) for attached in before]
        assert not leader.sessions.is_reconnect_storm  # not before the first resume, because sessions might never return
        yield SimpleNamespace(leader=leader, first=await first(), others=others, node=nodes.node("n2"))


def read_bytes(rush):
    return rush.leader.activity.recent(leader_activity.ALL).numbers["read_bytes", ""]


async def test_counts_from_mount_reports_skipped_during_mass_reconnects_are_not_lost(rush):
    """The first report of a resumed session is the baseline, because the previous leader has counted everything before it."""
    for count in (100, 130):
        await report(rush.first, read_bytes=count)
    assert not rush.leader.sessions.get(rush.first.attached.session).reports.has_reported
    for resume in rush.others[:4]:
        await resume()
    await report(rush.first, read_bytes=150)
    assert read_bytes(rush) == 50


async def test_a_mounts_final_report_is_counted_even_while_a_crowd_reconnects(rush):
    await report(rush.first, read_bytes=100)
    await report(rush.first, read_bytes=130, detach=True)
    assert read_bytes(rush) == 30


async def test_a_skipped_malformed_report_does_not_affect_later_reports(rush):
    await rush.first.send(pb.ClientFrame(report=b"\xff"))
    await rush.first.read(confirm=pb.Confirm())
    for resume in rush.others[:4]:
        await resume()
    for count in (100, 130):
        await report(rush.first, read_bytes=count)
    assert read_bytes(rush) == 30


async def test_attaches_share_a_read_barrier_only_in_a_crowd(rush, monkeypatch):
    due, ends_s = asyncio.Event(), []

    async def sleep(seconds):
        ends_s.append(now_s + seconds)
        await due.wait()

    loop = SimpleNamespace(time=lambda: now_s)
    monkeypatch.setattr(attachments, "asyncio", SimpleNamespace(sleep=sleep, get_running_loop=lambda: loop))
    rounds, attaching = rush.node.barriers, []
    for now_s, resume in zip((7.01, 7.04, 7.05, 7.09), rush.others, strict=False):  # noqa: B007
        attaching.append(asyncio.create_task(resume()))
        await until(lambda: len(ends_s) == len(attaching), "the attach to wait")
    due.set()
    await asyncio.gather(*attaching)
    monkeypatch.setattr(sessions, "CROWD", len(rush.leader.sessions))
    await rush.others[-1]()
    assert ends_s == pytest.approx([7.1] * 4)
    assert rush.node.barriers - rounds == 2
