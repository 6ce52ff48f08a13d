"""Callers that reach only the followers: sessions take a detour, and admin calls are relayed."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import json
import socket
from collections.abc import Iterator
from types import SimpleNamespace
from unittest.mock import Mock

import grpc
import pytest

from keelfs.base.dialing import Dial
from keelfs.base.errors import ClientError
from keelfs.client.session import dialer
from keelfs.client.session.meta_stream import StreamEnd, StreamEnded, open_stream
from keelfs.client.session.tls import ClientTlsFiles
from keelfs.metaserver.admin import gate, relay
from keelfs.metaserver.leader.leadership import Leadership
from keelfs.metaserver.mirror import forwarded_sessions, other_cluster
from keelfs.metaserver.mirror.channels import certificates
from keelfs.metaserver.port import tunnel
from keelfs.protocol.client_stream import ClientStream
from keelfs.protos import admin_pb2, admin_pb2_grpc, changelog_pb2, changelog_pb2_grpc, link_pb2
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.framing import PROTOCOL
from keelfs.protos.referral import RELAY
from keelfs.rpc.admin_client import AdminClient
from keelfs.tls.certificates import make_client
from keelfs.tls.contexts import TlsFiles
from tests.kit.servers.stream_peer import DEADLINE_S
from tests.kit.waiting import until
from tests.unit.metaserver.proxy.proxied_client import client, patient, site, stat_root
from tests.unit.metaserver.proxy_site import RawConnection, Site

__all__ = ["patient", "site"]  # fixtures

pytestmark = pytest.mark.asyncio(loop_scope="session")
CLOSED = "127.0.0.1:1"


@pytest.fixture(autouse=True)
def cut_off(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make connections of admin clients and other clusters to the leader fail."""
    leader, open_channel = site.leader.admin, other_cluster.open_channel
    misled = SimpleNamespace(Dial=lambda host, port, ips: Dial(host, 1 if leader.endswith(f":{port}") else port, ips))
    monkeypatch.setattr("keelfs.rpc.node_channels.dialing", misled)
    monkeypatch.setattr(other_cluster, "open_channel", lambda to, *rest: open_channel(CLOSED if to == leader else to, *rest))


@contextlib.contextmanager
def admin_client(site: Site, name: str = "admin") -> Iterator[AdminClient]:
    certs = site.leader.data.parent / "certs"
    if name != "admin":
        make_client(certs, name)
    tls = ClientTlsFiles(certs / "ca.crt", certs / f"{name}.crt", certs / f"{name}.key")
    with contextlib.closing(AdminClient([site.leader.admin, site.followers[0].admin], tls=tls)) as admin:
        yield admin


@pytest.mark.parametrize("has_proxies", [True, False], ids=["proxy", "tunnel"])
async def test_a_detour_resumes_an_existing_session_and_relays_attach_errors(site: Site, monkeypatch, has_proxies) -> None:
    if not has_proxies:  # as at a mirror
        monkeypatch.setattr(Leadership, "proxy", lambda *_, **__: None)

    async def refused_at_leader(address, *rest):
        if str(address) == site.leader.listen:
            raise StreamEnded(StreamEnd.LOST, "refused")
        return await open_stream(address, *rest)

    async with client(site, site.leader, "auto") as meta:
        session = meta.session_id
        await stat_root(meta)
        monkeypatch.setattr(dialer, "open_stream", refused_at_leader)
        meta.connector.reconnect("the test")
        await until(lambda: str(meta.dialer._current) != site.leader.listen, "a detour")
        await stat_root(meta)
        assert (meta.session_id, meta.dialer.is_proxied) == (session, has_proxies)
    for preferred in ("auto", site.followers[0].listen):
        with pytest.raises(ClientError, match="no-volume"):
            async with client(Site(site.nodes, "missing"), site.followers[0], preferred):
                pass


async def test_a_follower_relays_changes_streams_and_errors(site: Site) -> None:
    with admin_client(site) as admin:
        assert (await asyncio.to_thread(admin.mark_digest)).index
        assert (await asyncio.to_thread(admin.members, at_leader=True)).name == site.leader.name
        assert (await asyncio.to_thread(admin.members)).name == site.followers[0].name
        assert await asyncio.to_thread(list, admin._pieces("Dump", admin_pb2.DumpRequest(volume=site.volume)))
        with pytest.raises(ClientError) as refusal:
            await asyncio.to_thread(admin.set_volume, "missing", "{}")
        assert refusal.value.errno == errno.ENOENT


async def test_a_relayed_call_has_the_callers_rights_and_only_nodes_may_relay(site: Site) -> None:
    with admin_client(site) as admin, admin_client(site, "eve") as eve:
        await asyncio.to_thread(admin.add_grant, json.dumps({"name": "eve", "role": "operator"}))
        eve.metadata = (RELAY,)
        assert [json.loads(grant)["name"] for grant in await asyncio.to_thread(eve.own_grants)] == ["eve"]
        for relayed in ((), (RELAY,)):
            eve.metadata = ((relay.CALLER_KEY, "127.0.0.1 admin"), *relayed)
            with pytest.raises(ClientError, match="cannot make calls for others"):
                await asyncio.to_thread(eve.own_grants)


async def test_a_follower_relays_a_mirrors_call_under_the_rights_of_the_mirrors_client(site: Site) -> None:
    request = admin_pb2.SetQuotaRequest(account=admin_pb2.QuotaAccount(volume=site.volume), inodes=1000).SerializeToString()
    with admin_client(site) as admin, admin_client(site, "far"):
        await asyncio.to_thread(admin.add_grant, json.dumps({"name": "far", "role": "mirror"}))
    tls, path = TlsFiles.of(site.leader.data.parent / "certs", "far"), "/keelfs.admin.v1.Admin/SetQuota"
    async with contextlib.aclosing(other_cluster.OtherCluster(f"{site.leader.admin},{site.followers[0].admin}", tls)) as owner:
        await owner.call("Status", changelog_pb2.MirrorStatusRequest())
        reply, receipt = await owner.call_serialized(path, request, [(relay.CLIENT_KEY, "127.0.0.1 admin")])
        assert admin_pb2.Quota.FromString(reply).limits.inodes == 1000
        assert int.from_bytes(receipt)
        with pytest.raises(other_cluster.CallFailed, match="nobody has no grant"):
            await owner.call_serialized(path, request, [(relay.CLIENT_KEY, "127.0.0.1 nobody")])


async def test_an_admin_call_is_retried_if_the_follower_could_not_relay_it(site: Site, monkeypatch) -> None:
    targets, route = [(CLOSED,)], relay.Route
    monkeypatch.setattr(relay, "Route", lambda to, *rest: route(targets.pop() if targets else to, *rest))
    with admin_client(site) as admin:
        await asyncio.to_thread(admin.finalize)
    assert not targets


async def test_another_cluster_reaches_the_leader_through_a_follower(site: Site) -> None:
    follower = site.followers[0]
    source = other_cluster.OtherCluster(follower.admin, follower.server.config.tls, admin_pb2_grpc.AdminStub)
    async with contextlib.aclosing(source):
        assert (await source.call("MarkDigest", admin_pb2.MarkDigestRequest(), DEADLINE_S)).index


@pytest.mark.parametrize("loser", ["caller", "follower"])
async def test_a_relayed_stream_that_loses_its_rights_ends_but_its_connection_stays(
    site: Site, monkeypatch, loser: str
) -> None:
    """All calls that a follower relays share one connection."""
    reviewed, review = [], gate.Gate._review

    async def recording_review(*arguments) -> None:
        await review(*arguments)
        reviewed.append(True)

    monkeypatch.setattr(gate.Gate, "_review", recording_review)
    monkeypatch.setattr(gate, "REVIEW_S", 0.01)
    monkeypatch.setattr(gate, "GRACE_S", 0)
    policy, mount = site.leader.server.policy, await site.mount(site.leader)
    async with relay.open_channel(site.leader.admin, certificates(site.followers[0].server.config.tls)) as channel:
        request = changelog_pb2.WatchRequest(from_now=True)
        stream = changelog_pb2_grpc.ChangelogStub(channel).Watch(request, metadata=((relay.CALLER_KEY, "127.0.0.1 admin"),))
        await anext(aiter(stream))
        with monkeypatch.context() as patch:
            patch.setattr(policy, "grants_of_name" if loser == "caller" else "own_nodes", lambda *_: [])
            await until(lambda: reviewed, "the review to end the stream")
        await mount.mkdir(loser.encode())
        with pytest.raises(grpc.aio.AioRpcError) as raised:
            _ = [piece async for piece in stream]
        assert raised.value.code() is grpc.StatusCode.PERMISSION_DENIED, "the connection was closed"


async def test_only_nodes_may_name_the_client_of_a_tunnel(site: Site) -> None:
    raw = await RawConnection().connect(site.leader)
    raw.send(tunnel=link_pb2.Open(insecure=True).SerializeToString())
    raw.send(attach=pb.Attach(volume=site.volume))
    assert "cannot be passed on" in (await raw.next("end", greeted=False)).detail
    raw.writer.close()


async def test_a_tunnel_has_the_clients_identity_and_closes_when_its_follower_is_removed(site: Site, monkeypatch) -> None:
    port = site.followers[0].server.ports._clients
    await until(lambda: not port._accepted, "earlier connections to close")
    peer = await site.followers[0].harness.stranger().attach(site.volume, detour=True)
    assert not (await peer.create(b"tunnelled")).errno
    session = site.leader.server.leader_state.sessions.get(peer.attached.session)
    assert session.permit.caller.identity == "admin"
    assert port._accepted == 2, "both sockets count for the limit of descriptors"
    monkeypatch.setattr(site.leader.server.policy, "own_nodes", tuple)
    await peer.send(pb.ClientFrame(renew=True))
    await until(lambda: session.stream is None and not port._accepted, "the tunnel to end")


@pytest.mark.parametrize("reads_again", [True, False])
async def test_a_tunnel_applies_backpressure_while_its_receiver_is_blocked(monkeypatch, reads_again: bool) -> None:
    loop, data = asyncio.get_running_loop(), bytes(range(256)) * (16 << 10)
    if not reads_again:
        monkeypatch.setattr(tunnel, "_BLOCKED_S", 0.01)
    (sender, entrance), (receiver, outlet) = socket.socketpair(), socket.socketpair()
    sending, inward, outward = [
        (await loop.create_connection(asyncio.Protocol, sock=end))[0] for end in (sender, entrance, outlet)
    ]
    inward.set_protocol(tunnel._Side(inward, outward))
    outward.set_protocol(tunnel._Side(outward, inward))
    with receiver, contextlib.closing(sending):
        sending.write(data)
        if reads_again:
            await until(lambda: not inward.is_reading(), "the pause")
            assert outward.get_write_buffer_size() < len(data) / 4
            receiver.settimeout(DEADLINE_S)
            with receiver.makefile("rb") as stream:
                assert await asyncio.to_thread(stream.read, len(data)) == data
            sending.close()
        await until(lambda: inward.is_closing() and outward.is_closing(), "the tunnel to end")


async def test_a_tunnel_aborts_a_side_that_is_stuck_in_closing(monkeypatch) -> None:
    monkeypatch.setattr(tunnel, "LINGER_S", 0)
    stuck = Mock(is_closing=lambda: True)
    tunnel._Side(Mock(), stuck).connection_lost(None)
    await until(lambda: stuck.abort.called, "the abort")


@pytest.mark.parametrize(
    ("asked", "fault"), [("follower", "refuses"), ("follower", "drops"), ("leader", "drops"), ("leader", "slow")]
)
async def test_a_mirror_forwards_a_session_despite_a_fault_of_the_leaders_port(site: Site, monkeypatch, asked, fault) -> None:
    node, connect, leader_may_answer = (
        site.leader if asked == "leader" else site.followers[0],
        ClientStream.connect,
        asyncio.Event(),
    )

    async def faulty_connect(host, port, tls):
        is_leader = site.leader.listen == f"{host}:{port}"
        if fault == ("refuses" if is_leader else "slow"):  # a slow leader answers after its followers have refused
            leader_may_answer.set()
            port = 1
        elif is_leader:
            await leader_may_answer.wait()
        return await connect(host, port, tls)

    assert other_cluster._DIRECT_S < forwarded_sessions._ATTACH_S / 3 / 2, "no time is left for a tunnel"
    monkeypatch.setattr(ClientStream, "connect", faulty_connect)
    monkeypatch.setattr(other_cluster, "open_channel", relay.open_channel)  # all admin ports answer
    attach = pb.Attach(volume=site.volume, acknowledges=True, relayed=True, protocol=PROTOCOL)
    attach.on_behalf.identity, attach.on_behalf.address = "admin", "127.0.0.1"
    attach.on_behalf.grant_json = json.dumps({"name": "admin", "role": "mount", "volume": site.volume})
    async with contextlib.aclosing(other_cluster.OtherCluster(node.admin, node.server.config.tls)) as source:
        stream, attached = await asyncio.wait_for(source.attach(node.admin, node.server.cluster_id, attach), DEADLINE_S)
        stream.abort()
    assert attached.session
