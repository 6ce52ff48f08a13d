"""A mount's lease on its caches replaces the read barrier, for the reads that it could have cached."""

from __future__ import annotations

import asyncio

import pytest

from keelfs.client.session import cache_lease, sender
from keelfs.client.session.cache_lease import lease_time
from keelfs.client.session.meta_client import MetaClient
from keelfs.client.volume_url import VolumeUrl
from keelfs.protos import meta_pb2 as pb
from tests.kit.waiting import until
from tests.unit.metaserver.fake_cluster import cluster

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def barriers_for(nodes, peer, kind="getattr", *, has_lease=True):
    before = nodes.node("n1").barriers
    await peer.ask([pb.Request(**{kind: {"parent" if kind == "lookup" else "ino": peer.root}})], has_lease=has_lease)
    return nodes.node("n1").barriers - before


async def test_only_cacheable_reads_under_a_lease_skip_the_barrier(tmp_path):
    async with cluster(tmp_path) as nodes:
        mount = await nodes["n1"].peer(acknowledges=True)
        expected = {"lookup": 0, "getattr": 0, "readdir": 0, "open": 0, "getxattr": 1, "statfs": 1, "get_lock": 1}
        assert {kind: await barriers_for(nodes, mount, kind) for kind in expected} == expected
        assert await barriers_for(nodes, mount, has_lease=False) == 1
        assert await barriers_for(nodes, await nodes["n1"].peer()) == 1
        assert await barriers_for(nodes, await nodes["n1"].peer(acknowledges=True, consistency=pb.STRONG)) == 1
        nodes.node("n1").may_read_locally = lambda: False
        assert await barriers_for(nodes, mount) == 1


async def test_a_client_claims_its_lease_only_while_it_is_valid(tmp_path, monkeypatch):
    monkeypatch.setattr(cache_lease, "TRUSTED_S", 3600.0)  # nothing renews it without a quorum, and the machine may be busy
    async with cluster(tmp_path) as nodes:
        client = await MetaClient.connect(VolumeUrl.parse(f"keel://{nodes['n1'].listen}/vol"), "test")
        async with client:
            nodes.log.quorum = False
            with monkeypatch.context() as patch:
                patch.setattr(sender, "lease_time", lambda: lease_time() + cache_lease.TRUSTED_S)
                unleased = client.read(pb.Request(getattr=pb.GetAttr(ino=client.root)))
                await until(lambda: not client.session.wants_frame)
            await asyncio.wait_for(client.read(pb.Request(getattr=pb.GetAttr(ino=client.root))), 30)
            assert not unleased.done()
            nodes.log.heal()
            await unleased


async def test_the_grace_period_lasts_until_a_resumed_mount_uses_its_new_stream(tmp_path):
    """A mount that searches for a leader attaches while it still trusts its old stream, and may never get the answer."""
    async with cluster(tmp_path) as nodes:
        attached = (await nodes["n1"].peer(acknowledges=True)).attached
        nodes.log.lead("n2")
        mount = await nodes["n2"].peer(acknowledges=True, process=1, session=attached.session, secret=attached.secret)
        leases = nodes.leader_state("n2").leases
        assert leases.grace(attached.volume_id)
        await mount.lookup(b"f")
        assert not leases.grace(attached.volume_id)
