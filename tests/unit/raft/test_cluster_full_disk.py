"""Three nodes whose disks have no room for a whole segment of the log."""

from __future__ import annotations

import errno
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from keelfs.raft.errors import ReplicationError
from keelfs.raft.log.disk import RealDisk
from keelfs.raft.log.raft_log import RaftLogOptions
from keelfs.raft.log.wal import WalOptions
from tests.kit.waiting import until
from tests.unit.raft.cluster_in_process import LONG_TIMEOUTS, TIMING, Cluster

pytestmark = pytest.mark.full


@pytest.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> AsyncIterator[Cluster]:
    wal = WalOptions(first_segment_bytes=16 << 10, room=Mock(can_spare=lambda _: False))
    monkeypatch.setattr("tests.unit.raft.cluster_in_process.RAFT_LOG", RaftLogOptions(wal))
    cluster = Cluster(tmp_path, timing=getattr(request, "param", LONG_TIMEOUTS))
    await cluster.bootstrap(3)
    monkeypatch.setattr("keelfs.raft.cluster.replicator.free_bytes", lambda _: 0)
    yield cluster
    await cluster.stop()


def payload(number: int) -> bytes:
    return b"%100000d" % number


async def test_a_follower_that_is_slightly_behind_needs_no_state_image(cluster: Cluster) -> None:
    """Neither the leader's nor the follower's disk has room for an image."""
    leader, follower = cluster.leader(), cluster.nodes["n3"]
    for number in range(20):
        await cluster.propose(payload(number))
    await cluster.converge()
    await follower.stop()
    for number in range(20, 25):
        await cluster.propose(payload(number))
    first, leader.machine.index_durable = leader.running.status().log_first, leader.machine.index_applied
    leader.running.trim(leader.machine.index_durable)
    await until(lambda: leader.running.status().log_first > first, "the log to be trimmed")
    await follower.start()
    await cluster.converge()
    assert follower.machine.installed == 0


@pytest.mark.parametrize("cluster", [TIMING], indirect=True, ids=["timeouts"])
async def test_no_acknowledged_entry_is_lost_if_even_a_small_segment_does_not_fit(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    acknowledged = set[str]()

    async def propose(number: int) -> bool:
        try:
            await cluster.propose(payload(number))
        except ReplicationError:
            return False
        acknowledged.add(payload(number).decode())
        return True

    for number in range(5):
        await propose(number)
    await cluster.converge()
    with monkeypatch.context() as patches:
        patches.setattr(RealDisk, "allocate", Mock(side_effect=OSError(errno.ENOSPC, "no space left on device")))
        while await propose(number := number + 1):
            pass
    await until(lambda: propose(100), "the log to accept entries again")
    await cluster.converge()
    assert not any(node.running.failed.done() for node in cluster.nodes.values())
    await cluster.stop()
    for node in cluster.nodes.values():
        await node.start()
    await until(lambda: all(acknowledged <= set(node.machine.items) for node in cluster.nodes.values()), "all entries")
