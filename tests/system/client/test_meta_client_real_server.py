"""The metadata client against a real server that is killed under load: creates apply exactly once, and the session survives."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from keelfs.base.errors import FsError
from keelfs.client.session.meta_client import MetaClient
from keelfs.client.volume_url import VolumeUrl
from keelfs.protos import meta_pb2 as pb
from tests.kit.waiting import until
from tests.system.client.server_process import Server

pytestmark = pytest.mark.full

ROUNDS = 3
WORKERS = 24


@pytest.fixture
async def server(tmp_path: Path) -> AsyncIterator[Server]:
    server = Server(tmp_path / "data")
    await server.start()
    yield server
    await server.kill()


async def names_in(client: MetaClient, ino: int) -> list[bytes]:
    names: list[bytes] = []
    after, eof = 0, False
    while not eof:
        page = await client.read(pb.Request(readdir=pb.ReadDir(ino=ino, after=after, limit=500)))
        names += [entry.name for entry in page.entries]
        eof = page.eof
        after = page.entries[-1].cookie if page.entries else after
    return [name for name in names if name not in {b".", b".."}]


def exclusive_create(client: MetaClient, name: bytes) -> pb.Request:
    create = pb.Create(parent=client.root, name=name, mode=0o644, exclusive=True, cred=pb.Cred(uid=0, gid=0, skip_checks=True))
    return pb.Request(create=create)


async def test_every_create_survives_kills_of_the_server_and_exists_once(server: Server) -> None:
    await server.make_volume("data")
    client = await MetaClient.connect(VolumeUrl.parse(f"keel://{server.listen}/data"), "test")
    session = client.session_id
    rng = random.Random(11)
    acknowledged: list[bytes] = []
    stop = False

    async def work(worker: int) -> None:
        n = 0
        while not stop:
            name = b"%d-%d" % (worker, n)
            await client.change(exclusive_create(client, name))  # a duplicate would fail with EEXIST
            acknowledged.append(name)
            n += 1

    workers = [asyncio.create_task(work(n)) for n in range(WORKERS)]
    for killed in range(ROUNDS):
        goal = len(acknowledged) + rng.randrange(50, 400)
        await until(lambda: len(acknowledged) >= goal or any(w.done() for w in workers))  # noqa: B023
        await server.kill()
        await server.start()
        await until(lambda: client.connector.reconnects == killed + 1 or any(w.done() for w in workers))  # noqa: B023
    stop = True
    await asyncio.wait_for(asyncio.gather(*workers), 30)

    assert client.session_id == session
    assert sorted(await names_in(client, client.root)) == sorted(acknowledged)
    assert len(client.session.held()) == len(acknowledged)
    with pytest.raises(FsError, match="EEXIST"):
        await client.change(exclusive_create(client, acknowledged[0]))
    await client.close()


async def test_an_open_unlinked_file_survives_a_server_restart_until_released(server: Server) -> None:
    await server.make_volume("data")
    client = await MetaClient.connect(VolumeUrl.parse(f"keel://{server.listen}/data"), "test")
    reply = await client.change(exclusive_create(client, b"f"))
    ino = int.from_bytes(reply.attr[:8], "little")
    await client.change(pb.Request(unlink=pb.Unlink(parent=client.root, name=b"f", cred=pb.Cred(skip_checks=True))))
    await server.kill()
    await server.start()
    assert (await client.read(pb.Request(getattr=pb.GetAttr(ino=ino)))).attr[:8] == reply.attr[:8]
    client.release(ino)

    async def gone() -> bool:
        try:
            await client.read(pb.Request(getattr=pb.GetAttr(ino=ino)))
        except FsError:
            return True
        return False

    deadline = asyncio.get_running_loop().time() + 20
    while not await gone():  # needs no pause: each iteration waits for the server
        assert asyncio.get_running_loop().time() < deadline
    await client.close()


async def test_slice_and_inode_numbers_are_allocated_by_the_real_server(server: Server) -> None:
    await server.make_volume("data")
    client = await MetaClient.connect(VolumeUrl.parse(f"keel://{server.listen}/data"), "test")
    slices = [await client.slice_ids.next() for _ in range(5000)]
    assert len(set(slices)) == 5000
    ino = await client.inode_ids.next()
    request = exclusive_create(client, b"named")
    request.create.ino = ino
    assert int.from_bytes((await client.change(request)).attr[:8], "little") == ino
    await client.close()
