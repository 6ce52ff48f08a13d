"""The nodes compare their states by themselves: when a marker is logged, who reports, what is said."""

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
    """ClusterControl, as far as it is asked."""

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
    """And its store. The marker n ends the range n."""

    ranges: int

    async def state_digest(self, index):
        if index > 100:
            raise LookupError("too long ago")
        return marks.StateDigest(index, b"same", b"", 1, b"key %d" % index if index % self.ranges else b"")

    def stat(self):
        return SimpleNamespace(entries=self.ranges * marks.RANGE_KEYS - 1)


def made(cluster, leads=lambda: True, interval_s=0.001, ranges=1):
    return SelfVerification(Applier(ranges), Applier(ranges), cluster, "n1", leads, random.Random(1), interval_s)


async def run_during(verification, waiting):
    task = asyncio.create_task(verification.run())
    await waiting
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


async def test_a_leader_logs_a_marker_again_and_again():
    cluster = Cluster()
    await run_during(made(cluster), until(lambda: len(cluster.markers) >= 3))
    assert set(cluster.markers) == {MARKER}


async def test_a_refusal_is_tried_again():
    cluster = Cluster(refusing=True)
    verification = made(cluster)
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
async def test_a_node_without_another_voter_in_reach_logs_no_marker(cluster, leads):
    await run_during(made(cluster, lambda: leads), let_pass_async(0.04, "many intervals"))
    assert not cluster.markers


async def test_every_node_reports_what_it_digests_at_its_own_markers_only():
    cluster = Cluster()
    verification = made(cluster)
    for index, payload in ((7, MARKER), (8, b""), (101, MARKER), (9, MARKER)):
        verification.marked(index, payload)
    await until(lambda: len(cluster.reported) == 2)
    assert sorted(cluster.reported) == [(7, b"same"), (9, b"same")]
    await verification.close()


async def test_damage_that_was_met_hurries_one_pass():
    cluster = Cluster()
    verification = made(cluster, interval_s=3600.0, ranges=3)

    async def hurry():
        for _ in range(3):
            verification.hurry()
            await until(lambda: len(cluster.markers) >= 3)
        await let_pass_async(0.03, "no further range follows")

    await run_during(verification, hurry())
    assert len(cluster.markers) == 3


async def test_a_new_leader_continues_the_pass():
    cluster = Cluster(markers=[marks.encode(marks.KeyRange(b"", is_periodic=True))])
    verification = made(cluster, ranges=3)
    cluster.marked = verification.marked
    verification.marked(1, cluster.markers[0])
    await run_during(verification, until(lambda: len(cluster.markers) >= 4))
    assert [marks.decode(one).after for one in cluster.markers[:4]] == [b"", b"key 1", b"key 2", b""]


@pytest.mark.parametrize(("reports", "named"), [({}, None), ({"n1": b"same", "n2": b"other"}, ["n2"])])
async def test_a_missing_report_is_no_difference_and_another_digest_is(monkeypatch, reports, named):
    errors = []
    log = SimpleNamespace(error=lambda text, **facts: errors.append(facts), info=lambda text, **facts: None)
    monkeypatch.setattr(self_verification, "_log", log)
    monkeypatch.setattr(self_verification, "PATIENCE_S", 0.0)
    cluster = Cluster(reports=reports)
    await run_during(made(cluster, ranges=3), until(lambda: len(cluster.markers) >= 2))
    assert errors[:1] == ([{"index": 1, "keys": ".." + b"key 1".hex(), "unlike_the_leader": named}] if named else [])


async def test_a_pass_takes_the_interval_and_its_pauses_vary():
    verification = made(Cluster(), interval_s=1000.0, ranges=10)
    pauses = [verification.pause_s() for _ in range(50)]
    assert 100 * (1 - JITTER) <= min(pauses) < 90
    assert 110 < max(pauses) <= 100 * (1 + JITTER)
