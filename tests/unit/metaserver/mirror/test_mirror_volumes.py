"""A mirror that has only one volume of its source skips the changes of the others."""

from __future__ import annotations

import asyncio

import grpc
import pytest

from keelfs.core import invariants, keys, reads, volumes
from keelfs.core.cluster import mirror
from keelfs.metaserver.replica import log_format
from keelfs.protocol.client_stream import Disconnected
from keelfs.protos import changelog_pb2, changelog_pb2_grpc, meta_pb2
from tests.kit.servers.mirrored import caught_up, create_mirror_data, mirror_stub, state_of
from tests.kit.servers.stream_peer import channel, ino_of, serving
from tests.kit.state_in_memory import MemoryStore
from tests.kit.waiting import until
from tests.unit.metaserver.feed_reader import feed, records

pytestmark = pytest.mark.asyncio(loop_scope="session")


def partial_state(harness, *chosen):
    """Return the state of the chosen volumes and the state outside all volumes.

    The counters are omitted, because they may lag at a mirror.
    """
    store = MemoryStore()
    for key, value in state_of(harness).items():
        if key[:1] != keys.COUNTER:
            store.put(key, value)
    list(volumes.keep_only(store, chosen))
    return dict(store.full_scan())


async def assert_volumes_equal(source, copy, *chosen):
    """Wait until the mirror has caught up. Then the chosen volumes must not differ, and there must be no others."""
    await until(lambda: caught_up(copy, source))
    assert partial_state(copy, *chosen) == partial_state(source, *chosen)
    assert {volume.id for volume in reads.volumes(copy.server.store)} == set(chosen)


async def churn(peer, name: bytes, count: int = 40) -> None:
    """Create files, and remove every other one."""
    for number in range(count):
        await peer.create(name + b"%d" % number)
        if number % 2:
            await peer.unlink(name + b"%d" % number)


@pytest.mark.full
async def test_a_mirror_of_one_volume_skips_the_changes_of_the_others(tmp_path):
    home, away = tmp_path / "home", tmp_path / "away"
    async with serving(home) as source:
        others = [await source.make_volume(name) for name in ("second", "third")]
        peer = await source.peer()
        other_peers = [await source.peer(volume=name) for name in ("second", "third")]
        await asyncio.gather(churn(peer, b"before"), *[churn(other, b"x") for other in other_peers])
        chosen = reads.volume_by_name(source.server.store, "vol").id
        assert chosen not in [volume.id for volume in others]
        create_mirror_data(source, away, chosen)
        await asyncio.gather(churn(peer, b"between"), *[churn(other, b"y") for other in other_peers])
        async with serving(away, volume=False) as copy:
            await assert_volumes_equal(source, copy, chosen)
            writer = await copy.peer()
            strong = await copy.peer(consistency=meta_pb2.STRONG)
            await asyncio.gather(churn(writer, b"here"), churn(peer, b"there"), *[churn(other, b"z") for other in other_peers])
            ino = ino_of(await writer.create(b"last", exclusive=True))
            assert ino_of(await peer.lookup(b"last")) == ino
            await other_peers[0].create(b"skipped by the mirror")
            assert ino_of(await strong.lookup(b"last")) == ino  # after the mirror has reached the index of the skipped entry
            await assert_volumes_equal(source, copy, chosen)
            with pytest.raises(Disconnected, match="there is no volume 'second' here"):
                await copy.peer(volume="second")
            async with mirror_stub(copy) as stub:
                status = await stub.Status(changelog_pb2.MirrorStatusRequest())
                assert (list(status.volumes), status.trouble) == (["vol"], "")
                with pytest.raises(grpc.aio.AioRpcError, match="has only vol, and cannot be promoted"):
                    await stub.Promote(changelog_pb2.PromoteRequest(force=True))
        await asyncio.gather(churn(peer, b"while it was down"), churn(other_peers[0], b"while it was down"))
        async with serving(away, volume=False) as copy:
            await assert_volumes_equal(source, copy, chosen)
            assert list(invariants.check(copy.server.store)) == []


async def test_a_partial_mirror_cannot_be_the_source_of_another_mirror(tmp_path):
    """The second mirror would miss the records of the other volumes."""
    away = tmp_path / "away"
    async with serving(tmp_path / "home") as source:
        create_mirror_data(source, away, 1)
        async with serving(away, volume=False) as copy, channel(copy.admin, copy.credentials) as admin_channel:
            request = changelog_pb2.FollowRequest(source_cluster=mirror.find(copy.server.store).cluster, after=1)
            with pytest.raises(grpc.aio.AioRpcError, match="only some of its source's volumes"):
                await changelog_pb2_grpc.ChangelogStub(admin_channel).Follow(request).read()


@pytest.mark.full
async def test_an_entry_has_operations_of_one_volume_even_if_two_are_busy(tmp_path):
    async with serving(tmp_path) as source, feed(source) as stub:
        await source.make_volume("second")
        peers = [await source.peer(volume=name) for name in ("vol", "second") for _ in range(4)]
        await asyncio.gather(*[churn(peer, b"%d-" % number, 20) for number, peer in enumerate(peers)])
        ops_per_volume = {1: 0, 2: 0}
        for record in await records(stub, source.server.store.index_applied - 1):  # the leader's no-op has no record
            entry = log_format.decode_entry(record.index, record.payload)
            sessions = {item.session for item in entry.items if item.session}
            assert {reads.session(source.server.store, number).volume for number in sessions} <= {entry.volume}
            assert bool(record.counters) == entry.switched
            if sessions:
                ops_per_volume[entry.volume] += len(entry.items)
        assert ops_per_volume == {1: 120, 2: 120}
