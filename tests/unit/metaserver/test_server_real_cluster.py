"""Servers with real Raft replication and certificates: a single node grows into a cluster, and sessions survive failover."""

from __future__ import annotations

import asyncio
import ssl

import grpc
import pytest

from keelfs.core import reads
from keelfs.core.access import grant_table
from keelfs.metaserver.config import ServerError
from keelfs.metaserver.limits.watchdog import WATCHDOG
from keelfs.protocol.client_stream import Disconnected
from keelfs.protos import admin_pb2, admin_pb2_grpc, meta_pb2
from keelfs.tls.certificates import make_ca, make_client, make_node
from keelfs.tls.contexts import TlsFiles
from tests.kit.servers.endless_reads import make_endless
from tests.kit.servers.stream_peer import Peer, channel, ino_of
from tests.kit.waiting import until
from tests.unit.metaserver.admin_calls import admin_connection
from tests.unit.metaserver.raft_nodes import digests, grown_cluster

pytestmark = [pytest.mark.asyncio(loop_scope="session"), pytest.mark.usefixtures("short_grace")]


@pytest.mark.full
async def test_a_session_outlives_its_leader_and_every_op_happens_once(tmp_path):
    async with grown_cluster(tmp_path) as nodes:
        first, others = nodes[0], nodes[1:]
        peer = await first.harness.peer()
        assert sorted(peer.attached.addresses) == sorted(node.listen for node in nodes)
        assert not (await peer.lookup(b"old")).errno  # created before the other nodes joined
        create = meta_pb2.Create(parent=peer.root, name=b"f", mode=0o644, exclusive=True)
        created = await peer.change(create=create)
        assert len(await digests(nodes)) == 1

        await first.stop()  # transfers leadership
        await until(lambda: any(node.leads for node in others), "another node leads")
        leader = next(node for node in others if node.leads)
        resumed_peer = await leader.harness.peer(session=peer.attached.session, secret=peer.attached.secret)
        assert resumed_peer.attached.resumed
        assert ino_of(await resumed_peer.change(seq=peer.seq, create=create)) == ino_of(created)
        resumed_peer.seq = peer.seq
        assert not (await resumed_peer.create(b"g")).errno

        await first.start()
        assert len(await digests(nodes)) == 1
        assert reads.statfs(first.harness.server.store, resumed_peer.attached.volume_id).usage.inodes == 4
        async with first.harness.admin_stub() as stub:  # a follower now
            pieces = [piece async for piece in stub.SaveImage(admin_pb2.SaveImageRequest()) if piece.data]
            assert sum(len(piece.data) for piece in pieces) == pieces[0].size
        assert not [path for path in (first.data / "images").rglob("*") if path.is_file()]


@pytest.mark.full
async def test_a_data_directory_refuses_to_start_under_another_node_name(tmp_path):
    async with grown_cluster(tmp_path, ("n1",)) as (node,):
        await node.stop()
        make_node(tmp_path / "certs", "n2", ["127.0.0.1"])
        node.name, node.tls = "n2", TlsFiles.of(tmp_path / "certs", "n2")
        with pytest.raises(ServerError, match="is node 'n1' of its cluster, not 'n2'"):
            await node.start()


@pytest.mark.full
async def test_a_client_without_a_cluster_certificate_is_refused(tmp_path):
    async with grown_cluster(tmp_path, ("n1",)) as (node,):
        make_ca(tmp_path / "other")
        make_client(tmp_path / "other", "admin")
        ca = (tmp_path / "certs" / "ca.crt").read_bytes()
        foreign_key_pair = [(tmp_path / "other" / name).read_bytes() for name in ("admin.key", "admin.crt")]
        anonymous = grpc.ssl_channel_credentials(ca)
        for credentials in (None, anonymous, grpc.ssl_channel_credentials(ca, *foreign_key_pair)):
            async with channel(node.admin, credentials) as admin_channel:
                with pytest.raises(grpc.aio.AioRpcError) as caught:
                    await admin_pb2_grpc.AdminStub(admin_channel).Status(admin_pb2.StatusRequest(), timeout=10)
                assert caught.value.code().name == ("UNAUTHENTICATED" if credentials is anonymous else "UNAVAILABLE")
        context = ssl.create_default_context(cafile=str(tmp_path / "certs" / "ca.crt"))
        peer = Peer(node.listen, context)  # the handshake succeeds, because a token may follow
        with pytest.raises(Disconnected, match="neither a KeelFS certificate nor a token"):
            await peer.attach()
        await peer.close()


async def test_a_removed_node_loses_its_mirror_grant(tmp_path):
    async with grown_cluster(tmp_path, ("n1", "n2")) as (first, _), admin_connection(first.harness) as call:
        await call.ok("Mirror.Report", cluster="far", admins="127.0.0.1:1")
        assert grant_table.of_name(first.server.store, "node:n2")
        await call.ok("Admin.RemoveMember", name="n2", force=True)
        await call.ok("Mirror.Report", cluster="far", admins="127.0.0.1:1")
        assert not grant_table.of_name(first.server.store, "node:n2")


@pytest.mark.full
async def test_a_request_that_stalled_a_leader_is_refused_by_the_next_leader(tmp_path, monkeypatch):
    attempts = make_endless(monkeypatch)
    async with grown_cluster(tmp_path) as nodes:
        peer = await nodes[0].harness.peer()
        monkeypatch.setattr(nodes[0].server.leader_state.supervision, "_expire", lambda _: asyncio.sleep(0))  # as if deposed
        with WATCHDOG.watching():
            await peer.send_requests(meta_pb2.Request(id=7, readlink=meta_pb2.ReadLink(ino=peer.root)))
            await peer.ending()
        await until(lambda: all(node.server.resources.stalls.recent_stalls() for node in nodes), "every node knows")
        await nodes[0].stop()
        await until(lambda: any(node.leads for node in nodes), "another leader")
        leader = next(node for node in nodes if node.leads)
        with pytest.raises(Disconnected, match="has stalled the leader") as refused:
            await leader.harness.peer(session=peer.attached.session, secret=peer.attached.secret)
        assert (refused.value.end.request, len(attempts)) == (7, 1)
