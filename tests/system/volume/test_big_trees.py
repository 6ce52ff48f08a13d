"""A directory with a million files gets a quota at once, is removed at 20,000 inodes a second, and blocks no other client."""

from __future__ import annotations

import asyncio
import os
import time
from pathlib import Path

import pytest

from keelfs.admin_client import admin
from keelfs.base.errors import ClientError
from keelfs.client.volume_url import VolumeUrl
from keelfs.config.target import server_admin_addresses
from keelfs.protos import meta_pb2 as pb
from tests.kit.real.cluster import Cluster, connect, keelfs
from tests.kit.real.many_files import make_files
from tests.kit.real.offline import violations

COUNT = int(os.environ.get("KEELFS_TREE", "1000000"))
PER_SECOND = 20_000
QUOTA_S = 5.0
WAITS_MS = 100.0


async def remove(url: str, count: int) -> tuple[float, list[float]]:
    """Remove all of the volume's directories. How many seconds that took, and the milliseconds of each change by a client."""
    client = await connect(url, "bystander")
    waits: list[float] = []
    with admin(server_admin_addresses(url, "")) as node:
        volume = VolumeUrl.parse(url).volume
        names = [b"d%d" % number for number in range(count // 10_000)]
        started = time.monotonic()
        tops = [(await asyncio.to_thread(node.remove_tree, volume, name, skip_trash=True)).ino for name in names]
        while tops:
            before = time.monotonic()
            await client.change(pb.Request(mkdir=pb.MkDir(parent=client.root, name=b"x%d" % len(waits), mode=0o755)))
            waits.append((time.monotonic() - before) * 1000)
            try:
                await asyncio.to_thread(node.inode_info, volume, ino=tops[-1])
            except ClientError:
                tops.pop()
        took_s = time.monotonic() - started
    await client.close()
    return took_s, waits


@pytest.mark.full
@pytest.mark.timeout(1800)
@pytest.mark.alone
def test_a_big_tree_is_removed_fast_without_delaying_others(home: Path) -> None:
    with Cluster(home) as cluster:
        cluster.start()
        asyncio.run(make_files(cluster.url, COUNT))
        began = time.monotonic()
        keelfs("quota", "set", cluster.url, "--inodes", 2 * COUNT)
        quota_s = time.monotonic() - began
        took_s, waits = asyncio.run(remove(cluster.url, COUNT))
        waits.sort()
        median = waits[len(waits) // 2]
        print(f"a quota took {quota_s:.2f} s, with the start of the command")
        print(
            f"{COUNT} files in {took_s:.1f} s: {COUNT / took_s:.0f}/s; others waited {median:.1f} ms, at most {waits[-1]:.1f}"
        )
        assert cluster.server.stop() == 0
    assert violations(home / "n1") == []
    assert quota_s < QUOTA_S
    assert COUNT / took_s >= PER_SECOND
    assert waits[-1] < WAITS_MS
