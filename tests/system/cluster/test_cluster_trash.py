"""After kill -9 of the leader, the next one continues a tree removal, and all nodes agree."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from keelfs.client.volume_url import VolumeUrl
from tests.kit.real.cluster import Cluster
from tests.kit.real.many_files import PER_DIRECTORY, make_files
from tests.kit.waiting import wait_for


def inodes(cluster: Cluster) -> int:
    with cluster.admin(cluster.leader()) as node:
        volume = node.volumes()[0]
        return int(volume.inodes_used + volume.trash_inodes)


@pytest.mark.full
def test_a_new_leader_finishes_the_removal_of_a_tree(home: Path) -> None:
    with Cluster(home, 3) as cluster:
        cluster.start()
        asyncio.run(make_files(cluster.url, PER_DIRECTORY))
        before = inodes(cluster)
        assert before >= PER_DIRECTORY
        leader = cluster.leader()
        with cluster.admin(leader) as node:
            removed = node.remove_tree(VolumeUrl.parse(cluster.url).volume, b"d0", skip_trash=True)
        cluster.kill(leader)
        assert (removed.files, removed.directories, removed.kept) == (PER_DIRECTORY, 1, False)
        new_leader = cluster.leader()
        cluster.nodes[leader].start()
        cluster.healthy()
        wait_for(lambda: inodes(cluster) <= before - PER_DIRECTORY - 1, "the tree to be gone")
        assert "removed trees and expired trash were deleted" in cluster.log(new_leader), "nothing was left to do"
        cluster.same_state()
