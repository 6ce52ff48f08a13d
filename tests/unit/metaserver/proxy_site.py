"""A cluster in this process whose followers serve mounts as proxies."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Any

import pytest
import pytest_asyncio

from keelfs.metaserver.proxy import downlink
from keelfs.protocol.client_stream import Disconnected
from keelfs.protos import admin_pb2
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.framing import MAGIC, framed
from tests.kit.servers.stream_peer import DEADLINE_S, ino_of
from tests.kit.waiting import until
from tests.unit.metaserver.mount_peer import MountPeer
from tests.unit.metaserver.raft_nodes import Node, grown_cluster


class Mount(MountPeer):
    renewals = 0

    def frame(self, frame: pb.ServerFrame) -> None:
        super().frame(frame)
        self.renewals += frame.renewed

    async def renew(self) -> None:
        before = self.renewals
        await self.send(pb.ClientFrame(renew=True))
        await self.until(lambda: self.renewals > before)

    async def mkdir(self, name: bytes, parent: int = 0) -> int:
        return ino_of(await self.change(mkdir=pb.MkDir(parent=parent or self.root, name=name, mode=0o755)))

    def notifications(self, field: str) -> list[Any]:
        return [getattr(note, field) for note in self.notes if note.HasField(field)]


class Site:
    """A shared cluster, and a volume that belongs to one test."""

    def __init__(self, nodes: list[Node], volume: str) -> None:
        self.nodes, self.volume = nodes, volume

    @property
    def leader(self) -> Node:
        return next(node for node in self.nodes if node.leads)

    @property
    def followers(self) -> list[Node]:
        return [node for node in self.nodes if node.server is not None and not node.leads]

    async def mount(self, node: Node, **attach: Any) -> Mount:
        async def attached() -> Mount | None:  # the node might not have the volume yet, or no link
            try:
                return await node.harness.stranger(Mount).attach(self.volume, acknowledges=True, any_node=True, **attach)
            except Disconnected as refused:
                if refused.end is not None and refused.end.reason != "not-leader":
                    raise
                return None

        return await until(attached, "an attach")

    async def transfer_leadership(self, successor: Node) -> None:
        async with self.leader.harness.admin_stub() as stub:
            await stub.TransferLeadership(admin_pb2.TransferLeadershipRequest(name=successor.name))

    @property
    def unfinished(self) -> int:
        return self.leader.server.leader_state.tables.acknowledgements.unfinished


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def nodes(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[list[Node]]:
    async with grown_cluster(tmp_path_factory.mktemp("proxies")) as running:
        yield running


@pytest_asyncio.fixture(loop_scope="session")
async def site(nodes: list[Node], request: pytest.FixtureRequest) -> AsyncIterator[Site]:
    await until(lambda: any(node.leads for node in nodes), "a leader")
    test_site = Site(nodes, f"v{abs(hash(request.node.name))}")
    await test_site.leader.harness.make_volume(test_site.volume)
    yield test_site
    for node in nodes:
        await node.harness.close_peers()


def record_leader_items(site: Site, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return a list that collects the kinds of the items that the leader receives from now on, except renewals."""
    kinds: list[str] = []
    handlers = downlink._ITEMS

    def counted(kind: str, handle: Callable[..., object], *args: object) -> None:
        kinds.append(kind)
        handle(*args)

    for kind in handlers.keys() - {"confirm", "alive"}:
        monkeypatch.setitem(handlers, kind, partial(counted, kind, handlers[kind]))
    return kinds


class RawConnection:
    """A connection that outlasts its streams."""

    async def connect(self, node: Node) -> RawConnection:
        host, _, port = node.listen.rpartition(":")
        self._reader, self.writer = await asyncio.open_connection(host, int(port), ssl=node.harness._contexts.client())
        self.writer.write(MAGIC)
        return self

    def send(self, **frame: Any) -> None:
        self.writer.write(framed(pb.ClientFrame(**frame).SerializeToString()))

    async def next(self, field: str, *, greeted: bool = True) -> Any:
        """Return `field` from the next frame that has it. Other frames, such as membership updates, may arrive at any time."""
        async with asyncio.timeout(DEADLINE_S):
            assert greeted or await self._reader.readexactly(len(MAGIC)) == MAGIC
            while True:
                size = int.from_bytes(await self._reader.readexactly(4))
                if (frame := pb.ServerFrame.FromString(await self._reader.readexactly(size))).HasField(field):
                    return getattr(frame, field)
