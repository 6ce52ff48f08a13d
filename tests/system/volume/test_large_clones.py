"""Large clones on a real server: one that is killed in the middle, and what others notice."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

import pytest

from keelfs.client.attr import Attr
from keelfs.client.session.meta_client import MetaClient
from keelfs.protos import meta_pb2 as pb
from tests.kit.real.cluster import Cluster, connect
from tests.kit.waiting import let_pass_async

FILES = 100_000
PER_DIRECTORY = 1000
CRED = pb.Cred(enforce=True)
WINDOW_S = 5.0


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


async def creates(client: MetaClient, parent: int, until: asyncio.Event, name: bytes) -> list[float]:
    """Seconds that single creates take, one after the other with a pause, until the event."""
    taken = []
    while not until.is_set():
        before = time.perf_counter()
        await make(client, "create", parent, b"%s-%d" % (name, len(taken)))
        taken.append(time.perf_counter() - before)
        await let_pass_async(0.002, "a light load")
    return sorted(taken)


async def measure(url: str) -> tuple[list[float], list[float], float, int]:
    """Seconds of creates without and with a clone beside them, the clone's own, and its inodes."""
    client, other = await connect(url, "clones"), await connect(url, "creates")
    top = await fill(client, FILES)
    place = await make(other, "mkdir", other.root, b"beside")
    await let_pass_async(3, "checkpoints of the filling")
    until = asyncio.Event()
    asyncio.get_running_loop().call_later(WINDOW_S, until.set)
    alone = await creates(other, place, until, b"alone")
    until = asyncio.Event()
    beside = asyncio.create_task(creates(other, place, until, b"beside"))
    started = time.perf_counter()
    made = await client.change(pb.Request(clone=pb.Clone(ino=top, parent=client.root, name=b"copy", cred=CRED)))
    seconds = time.perf_counter() - started
    until.set()
    busy = await beside
    await client.close()
    await other.close()
    return alone, busy, seconds, made.count


@pytest.mark.full
@pytest.mark.alone
def test_a_clone_of_many_entries_delays_others_little(home: Path) -> None:
    with Cluster(home) as running:
        running.start()
        alone, busy, seconds, inodes = asyncio.run(measure(running.url))
    assert inodes == FILES + FILES // PER_DIRECTORY + 1
    p99 = [taken[len(taken) * 99 // 100] * 1000 for taken in (alone, busy)]
    p50 = [taken[len(taken) // 2] * 1000 for taken in (alone, busy)]
    print(f"{inodes} inodes in {seconds:.1f} s; creates alone and beside, ms: p50 {p50}, p99 {p99}")
    assert p99[1] <= 3 * p99[0]


async def clone_through_a_crash(running: Cluster) -> tuple[int, int, int]:
    """Inodes of the copy, of the volume, and how often the client came back."""
    client = await connect(running.url, "clone")
    top = await fill(client, 3000)
    request = pb.Request(clone=pb.Clone(ino=top, parent=client.root, name=b"copy", cred=CRED))
    answer = client.change(request)
    while not (await client.read(pb.Request(clone_progress=pb.CloneProgress(seq=request.seq)))).count:
        assert not answer.done()
    running.server.kill()
    await asyncio.to_thread(running.server.start)
    made = await answer
    held = await client.read(pb.Request(statfs=pb.StatFs(ino=client.root)))
    listed = await client.read(pb.Request(readdir=pb.ReadDir(ino=client.root, cred=CRED)))
    assert [entry.name for entry in listed.entries] == [b"many", b"copy"]
    await client.close()
    return made.count, held.statfs.inodes_used, client.connector.reconnects


def test_a_clone_goes_on_when_the_server_was_killed_and_leaves_nothing_double(home: Path) -> None:
    with Cluster(home) as running:
        running.start()
        copied, held, reconnects = asyncio.run(clone_through_a_crash(running))
    assert (copied, held) == (3004, 1 + 2 * 3004)
    assert reconnects
