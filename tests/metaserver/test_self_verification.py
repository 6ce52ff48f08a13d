"""The nodes compare their states by themselves: when a marker is logged, who reports, what is said."""

from __future__ import annotations

import asyncio
import random
from dataclasses import dataclass, field
from types import SimpleNamespace

import pytest

from keelfs.metaserver.replica.self_verification import JITTER, MARKER, SelfVerification
from keelfs.raft.api import PeerProgress
from keelfs.raft.errors import NotLeader
from tests.waiting import let_pass_async, until

pytestmark = pytest.mark.asyncio(loop_scope="session")

VOTERS = frozenset({"n1", "n2", "n3"})


@dataclass
class Cluster:
    """ClusterControl, as far as it is asked."""

    voters: frozenset[str] = VOTERS
    reachable: frozenset[str] = VOTERS
    refusing: bool = False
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
        return len(self.markers)

    def report_state(self, index, digest):
        self.reported.append((index, digest))

    def state_reports(self, index):
        return dict.fromkeys(self.voters, b"same")


class Applier:
    async def state_digest(self, index):
        if index > 100:
            raise LookupError("too long ago")
        return SimpleNamespace(state=b"digest of %d" % index)


def made(cluster, leads=lambda: True, interval_s=0.001):
    return SelfVerification(Applier(), cluster, "n1", leads, random.Random(1), interval_s)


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
    assert sorted(cluster.reported) == [(7, b"digest of 7"), (9, b"digest of 9")]
    await verification.close()


async def test_damage_that_was_met_hurries_one_comparison():
    cluster = Cluster()
    verification = made(cluster, interval_s=3600.0)
    others = len(asyncio.all_tasks())
    for _ in range(3):
        verification.hurry()
    made(cluster, interval_s=0.0).hurry()  # self-verification is off
    await until(lambda: len(asyncio.all_tasks()) == others)
    assert cluster.markers == [MARKER]


async def test_the_nodes_do_not_do_it_at_the_same_moment(monkeypatch):
    slept = []

    async def sleep(seconds):
        slept.append(seconds)
        if len(slept) == 50:
            raise asyncio.CancelledError

    verification = made(Cluster(voters=frozenset({"n1"})), interval_s=100.0)
    monkeypatch.setattr("keelfs.metaserver.replica.self_verification.asyncio.sleep", sleep)
    with pytest.raises(asyncio.CancelledError):
        await verification.run()
    assert 100 * (1 - JITTER) <= min(slept) < 90
    assert 110 < max(slept) <= 100 * (1 + JITTER)
