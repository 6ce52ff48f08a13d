"""A large tree is removed in steps, between which other clients are served. bench/large_trees.py measures the speed."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from keelfs.base.errors import ClientError
from keelfs.client.volume_url import VolumeUrl
from keelfs.config.target import server_admin_addresses
from keelfs.protos import meta_pb2 as pb
from keelfs.rpc.admin_client import admin
from tests.kit.real.cluster import Cluster, connect, keelfs
from tests.kit.real.many_files import PER_DIRECTORY, make_files
from tests.kit.real.offline import violations

COUNT = 20_000


async def remove(url: str) -> int:
    """Remove the volume's directories. Return how many changes of another client were answered before the removal ended."""
    client, answered = await connect(url, "bystander"), 0
    with admin(server_admin_addresses(url, "")) as node:
        volume = VolumeUrl.parse(url).volume
        names = [b"d%d" % number for number in range(COUNT // PER_DIRECTORY)]
        tops = [(await asyncio.to_thread(node.remove_tree, volume, name, skip_trash=True)).ino for name in names]
        while tops:
            name = b"x%d-%d" % (len(tops), answered)
            await client.change(pb.Request(mkdir=pb.MkDir(parent=client.root, name=name, mode=0o755)))
            try:
                await asyncio.to_thread(node.inode_info, volume, ino=tops[-1])
                answered += 1
            except ClientError:
                tops.pop()
    await client.close()
    return answered


@pytest.mark.full
def test_others_are_served_while_a_big_tree_is_removed(home: Path) -> None:
    with Cluster(home) as cluster:
        cluster.start()
        asyncio.run(make_files(cluster.url, COUNT))
        keelfs("quota", "set", cluster.url, "--inodes", 2 * COUNT)
        assert asyncio.run(remove(cluster.url)) > 1
        assert cluster.server.stop() == 0
    assert violations(home / "n1") == []
