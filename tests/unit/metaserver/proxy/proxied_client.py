"""The real client, attached through a proxy."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest
import pytest_asyncio

from keelfs.client.session import placement
from keelfs.client.session.meta_client import MetaClient
from keelfs.client.session.timeouts import Timeouts
from keelfs.client.session.tls import ClientTlsFiles, ConnectionSecurity
from keelfs.client.volume_url import VolumeUrl
from keelfs.metaserver.proxy import proxied_sessions
from keelfs.protos import meta_pb2 as pb
from tests.kit.servers.stream_peer import DEADLINE_S
from tests.kit.waiting import until
from tests.unit.metaserver.proxy_site import Site
from tests.unit.metaserver.raft_nodes import Node, grown_cluster


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def site(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Site]:
    async with grown_cluster(tmp_path_factory.mktemp("clients")) as nodes:
        cluster = Site(nodes, "clients")
        await cluster.leader.harness.make_volume(cluster.volume)
        index = cluster.leader.server.leader_state._resources.store.index_applied
        await until(lambda: all(node.server._applier.index_applied >= index for node in nodes), "the volume")
        yield cluster


@pytest.fixture(autouse=True)
def patient() -> Iterator[None]:
    """Relax the time limits, so that a busy test machine cannot change which node serves a client."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(proxied_sessions, "_LINK_S", DEADLINE_S)
        patch.setattr(placement, "_FAR_S", math.inf)
        yield


@contextlib.asynccontextmanager
async def client(site: Site, first: Node, node: str, review_s: float = 1000) -> AsyncIterator[MetaClient]:
    certs = first.data.parent / "certs"
    access = ConnectionSecurity(ClientTlsFiles(certs / "ca.crt", certs / "admin.crt", certs / "admin.key").context())
    timeouts = Timeouts(stagger_s=DEADLINE_S, proxy_s=DEADLINE_S, review_s=review_s, return_s=review_s)
    url = VolumeUrl.parse(f"keel://{first.listen}/{site.volume}")
    meta = await MetaClient.connect(url, "test", access=access, node=node, timeouts=timeouts)
    try:
        yield meta
    finally:
        await meta.close()


def stat_root(meta: MetaClient) -> asyncio.Future[pb.Response]:
    return meta.read(pb.Request(getattr=pb.GetAttr(ino=meta.root)))


def state_at(proxy: Node) -> Any:
    return proxy.server._leadership.proxy_state
