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
from tests.unit.raft.cluster_in_process import PATIENT, TIMING, Cluster

pytestmark = pytest.mark.full


@pytest.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> AsyncIterator[Cluster]:
    wal = WalOptions(first_segment_bytes=16 << 10, room=Mock(can_spare=lambda _: False))
    monkeypatch.setattr("tests.unit.raft.cluster_in_process.RAFT_LOG", RaftLogOptions(wal))
    cluster = Cluster(tmp_path, timing=getattr(request, "param", PATIENT))
    await cluster.found(3)
    monkeypatch.setattr("keelfs.raft.cluster.replicator.free_bytes", lambda _: 0)
    yield cluster
    await cluster.stop()


def payload(number: int) -> bytes:
    return b"%100000d" % number


async def test_a_follower_that_is_slightly_behind_needs_no_state_image(cluster: Cluster) -> None:
    """Neither disk would have room for one."""
    leader, follower = cluster.leader(), cluster.nodes["n3"]
    for number in range(20):
        await cluster.propose(payload(number))
    await cluster.even()
    await follower.stop()
    for number in range(20, 25):
        await cluster.propose(payload(number))
    first, leader.machine.index_durable = leader.up.status().log_first, leader.machine.index_applied
    leader.up.trim(leader.machine.index_durable)
    await until(lambda: leader.up.status().log_first > first, "the log to be trimmed")
    await follower.start()
    await cluster.even()
    assert follower.machine.installed == 0


@pytest.mark.parametrize("cluster", [TIMING], indirect=True, ids=["timeouts"])
async def test_no_entry_is_lost_when_small_segments_do_not_fit_either(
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
    await cluster.even()
    with monkeypatch.context() as patches:
        patches.setattr(RealDisk, "allocate", Mock(side_effect=OSError(errno.ENOSPC, "no space left on device")))
        while await propose(number := number + 1):
            pass
    await until(lambda: propose(100), "the log to accept entries again")
    await cluster.even()
    assert not any(node.up.failed.done() for node in cluster.nodes.values())
    await cluster.stop()
    for node in cluster.nodes.values():
        await node.start()
    await until(lambda: all(acknowledged <= set(node.machine.items) for node in cluster.nodes.values()), "all entries")
