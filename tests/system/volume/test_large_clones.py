"""Large clones on a real server: a crash during a clone, and the effect on other clients.

bench/large_trees.py measures the delays.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from keelfs.client.attr import Attr
from keelfs.client.session.meta_client import MetaClient
from keelfs.protos import meta_pb2 as pb
from tests.kit.real.cluster import Cluster, connect

pytestmark = pytest.mark.full

FILES = 5000
PER_DIRECTORY = 1000
CRED = pb.Cred()


async def make(client: MetaClient, kind: str, parent: int, name: bytes) -> int:
    body = {"parent": parent, "name": name, "mode": 0o755, "cred": CRED}
    request = pb.Request(mkdir=pb.MkDir(**body)) if kind == "mkdir" else pb.Request(create=pb.Create(**body))
    ino = Attr((await client.change(request)).attr).fields.ino
    if kind == "create":
        client.release(ino)
    return ino


async def fill(client: MetaClient, files: int) -> int:
    top = await make(client, "mkdir", client.root, b"many")
    for n in range(files // PER_DIRECTORY):
        folder = await make(client, "mkdir", top, b"d%d" % n)
        await asyncio.gather(*(make(client, "create", folder, b"f%d" % m) for m in range(PER_DIRECTORY)))
    return top


async def clone_beside_creates(url: str) -> tuple[int, set[int]]:
    """Return the number of cloned inodes, and the clone's progress after each create of another client."""
    client, other = await connect(url, "clones"), await connect(url, "creates")
    top = await fill(client, FILES)
    directory = await make(other, "mkdir", other.root, b"beside")
    request = pb.Request(clone=pb.Clone(ino=top, parent=client.root, name=b"copy", cred=CRED))
    answer, progress = client.change(request), []
    while not answer.done():
        await make(other, "create", directory, b"%d" % len(progress))
        progress.append((await client.read(pb.Request(clone_progress=pb.CloneProgress(seq=request.seq)))).names_copied)
    await client.close()
    await other.close()
    return answer.result().affected, set(progress)


def test_other_clients_are_served_between_the_steps_of_a_clone(home: Path) -> None:
    with Cluster(home) as cluster:
        cluster.start()
        inodes, progress = asyncio.run(clone_beside_creates(cluster.url))
    assert inodes == FILES + FILES // PER_DIRECTORY + 1
    assert len(progress - {0, inodes}) > 2


async def clone_through_a_crash(cluster: Cluster) -> tuple[int, int, int]:
    """Kill the server during a clone. Return the inode counts of the copy and the volume, and the number of reconnects."""
    client = await connect(cluster.url, "clone")
    top = await fill(client, 3000)
    request = pb.Request(clone=pb.Clone(ino=top, parent=client.root, name=b"copy", cred=CRED))
    answer = client.change(request)
    while not (await client.read(pb.Request(clone_progress=pb.CloneProgress(seq=request.seq)))).names_copied:
        assert not answer.done()
    cluster.server.kill()
    await asyncio.to_thread(cluster.server.start)
    clone_reply = await answer
    statfs_reply = await client.read(pb.Request(statfs=pb.StatFs(ino=client.root)))
    listing = await client.read(pb.Request(readdir=pb.ReadDir(ino=client.root, cred=CRED)))
    assert [entry.name for entry in listing.entries] == [b"many", b"copy"]
    await client.close()
    return clone_reply.affected, statfs_reply.statfs.inodes_used, client.connector.reconnects


def test_a_clone_resumes_after_a_server_crash_without_duplicates(home: Path) -> None:
    with Cluster(home) as cluster:
        cluster.start()
        inodes_copied, inodes_used, reconnects = asyncio.run(clone_through_a_crash(cluster))
    assert (inodes_copied, inodes_used) == (3004, 1 + 2 * 3004)
    assert reconnects
