"""Nodes compare their states automatically: when markers are logged, which nodes report, and how a mismatch is logged."""

from __future__ import annotations

import asyncio
import random
from dataclasses import dataclass, field
from types import SimpleNamespace

import pytest

from keelfs.metaserver.replica import self_verification
from keelfs.metaserver.replica.self_verification import JITTER, SelfVerification
from keelfs.metaserver.store import marks
from keelfs.raft.api import PeerProgress
from keelfs.raft.errors import NotLeader
from tests.kit.waiting import let_pass_async, until

pytestmark = pytest.mark.asyncio(loop_scope="session")

VOTERS = frozenset({"n1", "n2", "n3"})
MARKER = marks.encode(marks.KeyRange(b"", is_periodic=True))


@dataclass
class Cluster:
    """A fake of the parts of ClusterControl that SelfVerification uses."""

    voters: frozenset[str] = VOTERS
    reachable: frozenset[str] = VOTERS
    refusing: bool = False
    reports: dict[str, bytes] = field(default_factory=lambda: dict.fromkeys(VOTERS, b"same"))
    marked: object = lambda index, payload: None
    markers: list[bytes] = field(default_factory=list)
    reported: list[tuple[int, bytes]] = field(default_factory=list)

    @property
    def membership(self):
        return SimpleNamespace(voters=self.voters)

    def progress(self):
        return {name: PeerProgress(name in self.reachable, 0) for name in self.voters - {"n1"}}

    async def propose_marker(self, payload):
        if self.refusing:
            raise NotLeader(None)
        self.markers.append(payload)
        self.marked(len(self.markers), payload)
        return len(self.markers)

    def report_state(self, index, digest):
        self.reported.append((index, digest))

    def state_reports(self, index):
        return self.reports


@dataclass
class Applier:
    """A fake of both the applier and its store. Marker n ends key range n."""

    ranges: int

    async def state_digest(self, index):
        if index > 100:
            raise LookupError("too long ago")
        return marks.StateDigest(index, b"same", b"", 1, b"key %d" % index if index % self.ranges else b"")

    def stat(self):
        return SimpleNamespace(entries=self.ranges * marks.RANGE_KEYS - 1)


def make_verification(cluster, leads=lambda: True, interval_s=0.001, ranges=1):
    return SelfVerification(Applier(ranges), Applier(ranges), cluster, "n1", leads, random.Random(1), interval_s)


async def run_during(verification, waiting):
    task = asyncio.create_task(verification.run())
    await waiting
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


async def test_a_leader_logs_verification_markers_periodically():
    cluster = Cluster()
    await run_during(make_verification(cluster), until(lambda: len(cluster.markers) >= 3))
    assert set(cluster.markers) == {MARKER}


async def test_self_verification_retries_a_refused_proposal():
    cluster = Cluster(refusing=True)
    verification = make_verification(cluster)
    await run_during(verification, let_pass_async(0.03, "some attempts are refused"))
    assert not cluster.markers
    cluster.refusing = False
    await run_during(verification, until(lambda: cluster.markers))


@pytest.mark.parametrize(
    ("cluster", "leads"),
    [
        (Cluster(), False),
        (Cluster(reachable=frozenset()), True),
        (Cluster(voters=frozenset({"n1"})), True),
    ],
    ids=["a follower", "nobody in reach", "nobody else"],
)
async def test_only_a_leader_with_another_reachable_voter_starts_a_state_verification(cluster, leads):
    await run_during(make_verification(cluster, lambda: leads), let_pass_async(0.04, "many intervals"))
    assert not cluster.markers


async def test_a_node_reports_its_digest_only_for_periodic_verification_entries():
    cluster = Cluster()
    verification = make_verification(cluster)
    for index, payload in ((7, MARKER), (8, b""), (101, MARKER), (9, MARKER)):
        verification.marked(index, payload)
    await until(lambda: len(cluster.reported) == 2)
    assert sorted(cluster.reported) == [(7, b"same"), (9, b"same")]
    await verification.close()


async def test_detected_damage_triggers_one_immediate_verification_pass():
    cluster = Cluster()
    verification = make_verification(cluster, interval_s=3600.0, ranges=3)

    async def hurry():
        for _ in range(3):
            verification.hurry()
            await until(lambda: len(cluster.markers) >= 3)
        await let_pass_async(0.03, "no further range follows")

    await run_during(verification, hurry())
    assert len(cluster.markers) == 3


async def test_a_new_leader_continues_the_verification_pass():
    cluster = Cluster(markers=[marks.encode(marks.KeyRange(b"", is_periodic=True))])
    verification = make_verification(cluster, ranges=3)
    cluster.marked = verification.marked
    verification.marked(1, cluster.markers[0])
    await run_during(verification, until(lambda: len(cluster.markers) >= 4))
    assert [marks.decode(marker).after for marker in cluster.markers[:4]] == [b"", b"key 1", b"key 2", b""]


@pytest.mark.parametrize(("reports", "named"), [({}, None), ({"n1": b"same", "n2": b"other"}, ["n2"])])
async def test_a_different_digest_is_a_mismatch_but_a_missing_report_is_not(monkeypatch, reports, named):
    errors = []
    log = SimpleNamespace(error=lambda text, **facts: errors.append(facts), info=lambda text, **facts: None)
    monkeypatch.setattr(self_verification, "_log", log)
    monkeypatch.setattr(self_verification, "REPORT_TIMEOUT_S", 0.0)
    cluster = Cluster(reports=reports)
    await run_during(make_verification(cluster, ranges=3), until(lambda: len(cluster.markers) >= 2))
    assert errors[:1] == ([{"index": 1, "keys": ".." + b"key 1".hex(), "unlike_the_leader": named}] if named else [])


async def test_a_verification_pass_is_spread_over_the_interval_with_jitter():
    verification = make_verification(Cluster(), interval_s=1000.0, ranges=10)
    pauses = [verification.pause_s() for _ in range(50)]
    assert 100 * (1 - JITTER) <= min(pauses) < 90
    assert 110 < max(pauses) <= 100 * (1 + JITTER)
