"""Random faults in a chain of a source, its mirror and a mirror of that mirror.

All three are real servers in this process. While changes are in flight, any of them may be restarted, and the links to the
source may be cut. The results are checked against a model of one directory:

- each change happens once, at whichever site it was requested;
- a read shows the directory as it was at one moment, which is no earlier than the mount's previous read or its own changes;
- a strong read shows the newest state;
- in the end, the mirrors' states equal the source's byte for byte, and both mirrors continue after one is promoted.

A seed repeats a run's decisions, but not its timing.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import random
from pathlib import Path
from typing import Any

import pytest

from keelfs.protocol.client_stream import Disconnected
from keelfs.protos import changelog_pb2, meta_pb2
from tests.kit.budget import Budget
from tests.kit.real.tcp_proxy import Proxy
from tests.kit.servers.mirrored import create_mirror_data, equal, mirror_stub
from tests.kit.servers.stream_peer import Peer, serving
from tests.kit.waiting import let_pass_async

pytestmark = pytest.mark.asyncio(loop_scope="session")
DEADLINE_S = 60.0
ROOT = 2


class Site:
    """A server that can be restarted with the same directory and addresses."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._addresses: dict[str, str] = {}
        self._running = contextlib.AsyncExitStack()
        self.harness: Any = None

    async def start(self, *, volume: bool = False) -> None:
        self.harness = await self._running.enter_async_context(serving(self._directory, volume=volume, **self._addresses))
        self._addresses |= {"listen": self.harness.listen, "admin": self.harness.admin}

    async def move_behind(self, clients: Proxy, admin: Proxy) -> None:
        """Restart the server so that other sites reach it only through these proxies."""
        self._addresses |= {
            "advertise_client": f"127.0.0.1:{clients.port}",
            "advertise_admin": f"127.0.0.1:{admin.port}",
        }
        await self.stop()
        await self.start()

    async def stop(self) -> None:
        await self._running.aclose()


class Mount:
    """A session that reattaches when its stream ends, and resends the unanswered request."""

    def __init__(self, site: Site, **attach: Any) -> None:
        self.site = site
        self.strong = "consistency" in attach
        self.last_moment = 0  # the latest moment of the model that this mount has read or created
        self._attach = attach
        self._peer: Peer | None = None
        self._seq = 0

    async def read(self, **op: Any) -> meta_pb2.Response:
        return await self._ask(meta_pb2.Request(**op))

    async def change(self, **op: Any) -> meta_pb2.Response:
        self._seq += 1
        return await self._ask(meta_pb2.Request(seq=self._seq, **op))

    async def _ask(self, request: meta_pb2.Request) -> meta_pb2.Response:
        async with asyncio.timeout(DEADLINE_S):
            while True:
                try:
                    if self._peer is None:
                        self._peer = await self.site.harness.peer(**self._attach)
                        attached = self._peer.attached
                        self._attach |= {"session": attached.session, "secret": attached.secret}
                    return (await self._peer.ask([request]))[0]
                except Disconnected:
                    self._peer = None
                    await let_pass_async(0.02, "between connections")


class Model:
    """The names in the root, now and at every moment before."""

    def __init__(self) -> None:
        self.moments: list[frozenset[bytes]] = [frozenset()]

    async def change(self, mount: Mount, rng: random.Random) -> None:
        """Create or remove a random name. Only one change may be in flight, and a concurrent read may or may not see it."""
        now, name = self.moments[-1], b"f%d" % rng.randrange(12)
        expected_errno, moment = 0, len(self.moments)
        if name in now and rng.random() < 0.6:
            self.moments.append(now - {name})
            response = await mount.change(unlink=meta_pb2.Unlink(parent=ROOT, name=name))
        else:
            expected_errno = errno.EEXIST if name in now else 0
            self.moments.append(now | {name})
            response = await mount.change(create=meta_pb2.Create(parent=ROOT, name=name, mode=0o644, exclusive=True))
        assert response.errno == expected_errno, (name, response)
        mount.last_moment = moment

    async def check_listing(self, mount: Mount) -> None:
        newest = len(self.moments) - 1
        response = await mount.read(readdir=meta_pb2.ReadDir(ino=ROOT))
        assert not response.errno, response
        names = frozenset(entry.name for entry in response.entries)
        since = newest if mount.strong else mount.last_moment
        matching = next((moment for moment in range(since, len(self.moments)) if self.moments[moment] == names), None)
        assert matching is not None, f"{sorted(names)} was not the directory at any moment since {since} of {newest}"
        mount.last_moment = matching


@pytest.mark.full
@pytest.mark.budget(full_s=60)
async def test_mirrors_stay_consistent_through_random_restarts_and_partitions(
    tmp_path_factory: pytest.TempPathFactory, budget: Budget
) -> None:
    for seed in budget.seeds():
        await run(tmp_path_factory.mktemp("round"), random.Random(seed), steps=20 * (1 + seed % 2))


async def run(tmp_path: Path, rng: random.Random, steps: int) -> None:
    source, copy, far = Site(tmp_path / "home"), Site(tmp_path / "away"), Site(tmp_path / "far")
    try:
        await work(source, copy, far, tmp_path, rng, steps)
    finally:
        await far.stop()
        await copy.stop()
        await source.stop()


async def work(source: Site, copy: Site, far: Site, tmp_path: Path, rng: random.Random, steps: int) -> None:
    model = Model()
    await source.start(volume=True)
    ports = [int(address.rpartition(":")[2]) for address in (source.harness.listen, source.harness.admin)]
    with Proxy(ports[0]) as clients, Proxy(ports[1]) as link:
        await source.move_behind(clients, link)
        create_mirror_data(source.harness, tmp_path / "away", address=f"127.0.0.1:{link.port}")
        await copy.start()
        await equal(source.harness, copy.harness)
        create_mirror_data(copy.harness, tmp_path / "far")
        await far.start()
        mounts = [Mount(source), Mount(copy), Mount(copy), Mount(far)]
        mounts += [Mount(site, consistency=meta_pb2.STRONG) for site in (copy, far)]
        for mount in mounts:
            await model.change(mount, rng)
        for _ in range(steps):
            mount = rng.choice(mounts)
            changing = asyncio.create_task(model.change(mount, rng))
            await let_pass_async(rng.random() * 0.005, "the fault hits any step of the change")
            match rng.randrange(12):
                case 0:
                    await source.stop()
                    await source.start()
                case 1:
                    await copy.stop()
                    await copy.start()
                case 2:
                    await far.stop()
                    await far.start()
                case 3:
                    await asyncio.to_thread(link.off)
                    await asyncio.to_thread(clients.off)
                    others = [other for other in mounts if other is not mount and not other.strong]
                    await model.check_listing(rng.choice(others))
                    await asyncio.to_thread(clients.on)
                    await asyncio.to_thread(link.on)
            await changing
            for client in mounts:
                await model.check_listing(client)
        for site in (copy, far):
            await equal(source.harness, site.harness)
        await source.stop()
        async with mirror_stub(copy.harness) as stub:
            await stub.Promote(changelog_pb2.PromoteRequest(force=True))
        for client in mounts[1:]:
            await model.change(client, rng)
            await model.check_listing(client)
