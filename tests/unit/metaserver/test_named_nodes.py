"""A cluster whose nodes know each other by name, while the name servers are slow or down."""

from __future__ import annotations

import asyncio
import contextlib
import json
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest
import pytest_asyncio

from keelfs.admin.node import joining
from keelfs.admin.node.free_ports import free_ports
from keelfs.admin.node.node_settings import NodeSettings
from keelfs.base.errors import ClientError
from keelfs.base.resolver import resolver
from keelfs.client.session.meta_client import MetaClient
from keelfs.client.session.timeouts import Timeouts
from keelfs.client.session.tls import ClientTlsFiles, ConnectionSecurity
from keelfs.client.volume_url import VolumeUrl
from keelfs.metaserver import known_hosts
from keelfs.metaserver.mirror.other_cluster import CallFailed, OtherCluster
from keelfs.protos import admin_pb2, admin_pb2_grpc
from keelfs.protos import meta_pb2 as pb
from keelfs.raft.log.disk import RealDisk
from keelfs.raft.log.identity import load_identity
from keelfs.raft.offline.founding import found_cluster, join_cluster
from keelfs.rpc.admin_client import AdminClient
from keelfs.tls.certificates import make_ca, make_client, make_node
from tests.kit.name_service import NameService
from tests.kit.servers.stream_peer import Harness, serving
from tests.kit.waiting import DEADLINE_S, let_pass_async, until
from tests.unit.metaserver.raft_nodes import Node, add_voter
from tests.unit.raft import peer_nodes

ALL = "all.lab.test"  # has one address for each node
DEAD = ["127.0.1.9", "::1"]


@pytest_asyncio.fixture
async def nodes(tmp_path: Path, name_service: NameService) -> AsyncIterator[list[Node]]:
    """Three nodes with the same ports on different addresses, of which the first leads."""
    async with serving(tmp_path / "n1"):
        pass
    make_ca(certs := tmp_path / "certs")
    make_client(certs, "admin")
    [port], members = free_ports(1, 3), []
    for number in (1, 2, 3):
        members.append(node := Node(tmp_path, certs, f"n{number}"))
        host, ip = f"n{number}.lab.test", f"127.0.1.{number}"
        name_service.records[host] = [ip]
        for suffix in ("crt", "key"):
            (certs / f"{node.name}.{suffix}").unlink()
        make_node(certs, node.name, [host, ALL, ip])
        node.listen, node.admin, node.peer = (f"{host}:{port + step}" for step in range(3))
        node.harness = Harness(None, f"{ip}:{port}", f"{ip}:{port + 1}", node.tls.of(certs, "admin"))
    name_service.records[ALL] = [*DEAD, "127.0.1.3", "127.0.1.2", "127.0.1.1"]
    first, *others = members
    try:
        found_cluster(RealDisk(), str(first.data), first.member)
        await first.start()
        await until(lambda: first.leads, "the first node leads")
        for node in others:
            join_cluster(RealDisk(), str(node.data), load_identity(RealDisk(), str(first.data)).cluster_id)
            await node.start()
            await add_voter(first, node)
        await first.harness.make_volume("named")
        yield members
    finally:
        for node in members:
            await node.stop()


def files(node: Node) -> ClientTlsFiles:
    certs = Path(node.tls.ca).parent
    return ClientTlsFiles(certs / "ca.crt", certs / "admin.crt", certs / "admin.key")


def at(host: str, address: str) -> str:
    return f"{host}:{address.rpartition(':')[2]}"


async def mount(node: Node, host: str, **timeouts: float) -> MetaClient:
    url, access = VolumeUrl.parse(f"keel://{at(host, node.listen)}/named"), ConnectionSecurity(files(node).context())
    return await MetaClient.connect(url, "test", access=access, timeouts=Timeouts(**timeouts))


def mkdir(meta: MetaClient, name: bytes) -> asyncio.Future[pb.Response]:
    return asyncio.ensure_future(meta.change(pb.Request(mkdir=pb.MkDir(parent=meta.root, name=name, mode=0o755))))


async def members_by_command(node: Node, host: str) -> admin_pb2.MembersReply:
    with contextlib.closing(AdminClient(at(host, node.admin), tls=files(node))) as client:
        await asyncio.to_thread(client.own_list)  # finds the leader
        return await asyncio.to_thread(client.members, at_leader=True)


async def members_by_mirror(node: Node, host: str) -> admin_pb2.MembersReply:
    async with contextlib.aclosing(OtherCluster(at(host, node.admin), node.tls, admin_pb2_grpc.AdminStub)) as other:
        return await other.call("Members", admin_pb2.MembersRequest(), DEADLINE_S)


@peer_nodes.on_both_loops
async def test_a_lookup_may_take_longer_than_the_handshake_of_peers(name_service: NameService) -> None:
    limits = replace(peer_nodes.QUICK, connection=replace(peer_nodes.QUICK.connection, handshake_s=0.2))
    first, second = [await peer_nodes.Node(name, limits=limits).start() for name in ("n1", "n2")]
    name_service.records["n2.lab.test"], name_service.delay_s = [*DEAD, "127.0.0.1"], 0.3
    members = [replace(first.member(), peer="127.0.0.1:1"), replace(second.member(), peer=at("n2.lab.test", second.address))]
    first.set_members(members), second.set_members(members)
    await until(lambda: first.is_connected("n2"))


async def test_one_name_may_stand_for_all_nodes_and_is_verified(nodes: list[Node], name_service: NameService) -> None:
    leader = nodes[0]
    name_service.records["other.lab.test"] = ["127.0.1.1"]
    for ask, error in ((members_by_command, ClientError), (members_by_mirror, CallFailed)):
        for host in (ALL, "N1.Lab.Test.", "[::ffff:127.0.1.1]"):
            assert len((await ask(leader, host)).members) == 3
        with pytest.raises(error, match=r"not made for th(at|is) address"):
            await ask(leader, "other.lab.test")
    meta = await mount(leader, ALL)
    await mkdir(meta, b"d")
    await meta.close()
    membership = await members_by_command(leader, ALL)
    with pytest.raises(ClientError, match="belongs to node n1"):
        joining._require_own_address(membership, NodeSettings("n4", "h:1", "h:2", at("127.0.1.1", leader.peer)))


@pytest.mark.full
async def test_a_name_for_all_nodes_leads_past_one_without_a_leader(nodes: list[Node], name_service: NameService) -> None:
    lone = nodes[2].server._replicator
    await lone._transport.close()
    await until(lambda: lone.status().leader is None)
    meta = await mount(nodes[0], ALL)
    await meta.close()
    resolver._names.pop(ALL)
    assert (await members_by_command(nodes[0], ALL)).leader


@pytest.mark.full
async def test_lookups_may_take_longer_than_any_deadline_of_a_client(nodes: list[Node], name_service: NameService) -> None:
    name_service.delay_s = 2.5
    name_service.records["slow.lab.test"] = ["127.0.1.1"]
    meta = await mount(nodes[0], "slow.lab.test", attach_s=2.0)
    await meta.close()
    async with contextlib.aclosing(OtherCluster(at(ALL, nodes[0].admin), nodes[0].tls, admin_pb2_grpc.AdminStub)) as other:
        assert (await other.call("Members", admin_pb2.MembersRequest())).members


@pytest.mark.full
async def test_a_cluster_fails_over_and_restarts_without_name_servers(nodes: list[Node], name_service: NameService) -> None:
    meta = await mount(nodes[0], "n1.lab.test")
    try:
        for saved in [node.data / known_hosts.FILE for node in nodes]:
            await until(lambda saved=saved: saved.exists() and len(json.loads(saved.read_text())) == 3, "the saved answers")
        name_service.is_down = True
        await nodes[0].stop()
        await asyncio.wait_for(mkdir(meta, b"after the failover"), DEADLINE_S)
        for node in nodes:
            await node.stop()
        resolver._names.clear()  # as in new processes
        for node in nodes:
            await node.start()
        await asyncio.wait_for(mkdir(meta, b"after the restart"), DEADLINE_S)
    finally:
        await meta.close()


@pytest.mark.full
async def test_a_node_is_found_at_the_new_address_of_its_name(nodes: list[Node], name_service: NameService) -> None:
    leader, _, moving = nodes
    async with contextlib.AsyncExitStack() as stack:
        other = OtherCluster(moving.admin, leader.tls, admin_pb2_grpc.AdminStub)
        stack.push_async_callback(other.aclose)

        async def answers() -> bool:
            with contextlib.suppress(CallFailed):
                return bool(await other.call("Members", admin_pb2.MembersRequest()))
            return False

        await until(answers)
        command = stack.enter_context(contextlib.closing(AdminClient(moving.admin, tls=files(leader))))
        await asyncio.to_thread(command.members)
        await moving.stop()
        name_service.records["n3.lab.test"], name_service.delay_s = ["127.0.1.4"], 0.3
        resolver._names.pop("n3.lab.test")  # as in a new process
        await moving.start()
        await until(answers, "an answer from the new address")
        await let_pass_async(1.0, "until a command looks the name up again")
        assert (await asyncio.to_thread(command.members)).name == "n3"
    await until(lambda: leader.server._replicator.progress()["n3"].reachable)


@pytest.mark.full
def test_a_signal_ends_a_server_whose_own_name_has_no_answer_yet(tmp_path: Path) -> None:
    script = """if True:
        import os, pathlib, signal, socket, sys, threading
        from keelfs.metaserver.config import ServerConfig
        from keelfs.metaserver.server import serve
        socket.getaddrinfo = lambda *_: (os.kill(os.getpid(), signal.SIGTERM), threading.Event().wait())
        serve(ServerConfig(pathlib.Path(sys.argv[1]), "n1.lab.test:0", "n1.lab.test:0", insecure=True))
    """
    assert (
        subprocess.run([sys.executable, "-c", script, tmp_path], timeout=DEADLINE_S, check=False).returncode == -signal.SIGTERM
    )


@pytest.mark.parametrize("text", ["", "[]", '{"a": 1}', '{"a.lab.test": [{}]}'])
def test_a_damaged_file_of_answers_is_ignored(tmp_path: Path, text: str) -> None:
    (tmp_path / "state").mkdir()
    (tmp_path / known_hosts.FILE).write_text(text)
    known_hosts.restore(tmp_path)
    assert not resolver._names
