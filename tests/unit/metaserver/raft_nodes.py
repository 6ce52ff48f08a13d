"""Servers in this process that form a real Raft cluster."""

from __future__ import annotations

import contextlib
from pathlib import Path

import grpc

from keelfs.admin.node.free_ports import free_ports
from keelfs.config import own_certificates
from keelfs.metaserver.config import ServerConfig
from keelfs.metaserver.server import Server
from keelfs.protos import admin_pb2
from keelfs.raft.log.disk import RealDisk
from keelfs.raft.log.identity import load_identity
from keelfs.raft.membership import Member
from keelfs.raft.offline.founding import found_cluster, join_cluster
from keelfs.tls.certificates import make_ca, make_client, make_node
from keelfs.tls.contexts import TlsFiles
from tests.kit.servers.stream_peer import Harness, serving
from tests.kit.waiting import until


class Node:
    """A node's data directory and addresses, and its server while that is running."""

    def __init__(self, root: Path, certs: Path, name: str, **config) -> None:
        self.config = config
        self.name = name
        self.data = root / name
        [first] = free_ports(1, 3)
        self.listen, self.admin, self.peer = (f"127.0.0.1:{first + step}" for step in range(3))
        make_node(certs, name, ["127.0.0.1"])
        self.tls = TlsFiles.of(certs, name)
        self.server: Server | None = None
        self.harness = Harness(None, self.listen, self.admin, TlsFiles.of(certs, "admin"))

    @property
    def member(self) -> Member:
        identity = load_identity(RealDisk(), str(self.data))
        return Member(self.name, identity.node_id, self.peer, self.listen, self.admin)

    @property
    def leads(self) -> bool:
        return self.server is not None and self.server.leader_state is not None

    async def start(self) -> None:
        config = ServerConfig(
            data_dir=self.data,
            listen=self.listen,
            admin=self.admin,
            peer_listen=self.peer,
            name=self.name,
            tls=self.tls,
            stop_grace_s=1.0,
            **self.config,
        )
        own_certificates.forget([self.listen, self.admin])  # an earlier server may have used the same ports
        self.server = self.harness.server = Server(config)
        await self.server.start()

    async def stop(self) -> None:
        server, self.server = self.server, None
        await self.harness.close_peers()
        if server is not None:
            await server.stop()


@contextlib.asynccontextmanager
async def grown_cluster(root: Path, names=("n1", "n2", "n3"), machines=(), **config):
    """A cluster that began as a single node with a volume and a file in it. By default, its nodes share this machine."""
    async with serving(root / "n1", **config) as single:
        peer = await single.peer()
        assert not (await peer.create(b"old")).errno
    certs = root / "certs"
    make_ca(certs)
    make_client(certs, "admin")
    nodes = [Node(root, certs, name, **config) for name in names]
    for node, machine in zip(nodes, machines, strict=False):
        node.config["machine"] = machine
    try:
        first = nodes[0]
        found_cluster(RealDisk(), str(first.data), first.member)
        await first.start()
        await until(lambda: first.leads, "the first node leads")
        cluster_id = load_identity(RealDisk(), str(first.data)).cluster_id
        for node in nodes[1:]:
            join_cluster(RealDisk(), str(node.data), cluster_id)
            await node.start()
            await add_voter(first, node)
        yield nodes
    finally:
        for node in nodes:
            await node.stop()


async def add_voter(leader: Node, node: Node) -> None:
    """Add `node` as a learner, and promote it as soon as it has caught up."""
    member = node.member
    async with leader.harness.admin_stub() as stub:
        request = admin_pb2.AddMemberRequest(
            name=member.name, incarnation=member.incarnation, peer=member.peer, client=member.client, admin=member.admin
        )
        await stub.AddMember(request)

        async def promoted():
            with contextlib.suppress(grpc.aio.AioRpcError):
                return await stub.PromoteMember(admin_pb2.MemberRequest(name=member.name))

        await until(promoted, "the promotion")


async def digests(nodes):
    leader = next(node for node in nodes if node.leads)
    async with leader.harness.admin_stub() as stub:
        index = (await stub.MarkDigest(admin_pb2.MarkDigestRequest())).index
    replies = []
    for node in nodes:
        async with node.harness.admin_stub() as stub:
            replies.append(await stub.Digest(admin_pb2.DigestRequest(index=index, timeout_ms=20_000)))
    return {(reply.state, reply.chain, reply.keys) for reply in replies}
