"""Healthy groups: each block is fetched from the store only once."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from keelfs.base.clock import LoopClock
from keelfs.base.errors import FsError
from keelfs.client.blocks.memory import BlockRef
from keelfs.client.blocks.settings import DataSettings
from keelfs.client.blocks.url_source import FilePosition
from keelfs.client.group.cache_group import CacheGroup
from keelfs.client.group.channel import MemberChannel
from keelfs.client.group.holdings import BlockLoad
from keelfs.client.group.protocol import WAIT, BlockRequest, MemberOp, send_part
from keelfs.client.group.relay import FANOUT
from keelfs.client.session.meta_client import MetaClient
from keelfs.client.volume_url import VolumeUrl
from keelfs.client.warmup.loaders import GroupLoader
from keelfs.objects.block import SEGMENT_BYTES, hashes_bytes
from keelfs.objects.compression import Compression
from keelfs.objects.volume_settings import VolumeSettings
from tests.kit.client.keyrings import changed, keyring_of
from tests.kit.servers.mirrored import create_mirror_data, equal
from tests.kit.servers.stream_peer import serving
from tests.kit.waiting import let_pass_async, until
from tests.unit.client.group.group_scene import BLOCK, LONG_TIMEOUTS, Scene, forever, intercept, set_timeouts

PLACE = FilePosition(1, 0)
KEY = bytes(range(32))


@pytest.mark.full
async def test_a_group_fetches_and_caches_each_block_only_once(scene: Scene) -> None:
    members = await scene.group(1, 1, 1, 0, 0)
    refs = [scene.stored(size) for size in (1, 70_000, BLOCK - 1, *[BLOCK] * 5)]
    for _ in ("cold", "from the disks"):
        assert all(await asyncio.gather(*(scene.reads(reader, ref) for ref in refs for reader in members)))
        await scene.at_rest()
    assert scene.fetched_bytes() == scene.object_bytes()
    assert [len(scene.files(ref)) for ref in refs] == [1] * len(refs)


@pytest.mark.full
@pytest.mark.parametrize(
    "encoding", [(), (Compression.ZSTD,), (Compression.LZ4, KEY)], ids=["plain", "compressed", "encrypted"]
)
async def test_a_cache_member_serves_ranges_of_any_block_without_the_data_key(scene: Scene, encoding: tuple[Any, ...]) -> None:
    owner, reader = await scene.group(1, 0)
    if KEY in encoding:
        reader.codec.data_key = lambda _: KEY
    payload = b"".join(b"%7d " % number for number in range(BLOCK // 8))[:-5]
    ref = scene.stored(len(payload), 0, payload, *encoding)
    for first, count in ((1, 1), (0, 2), (BLOCK // SEGMENT_BYTES - 1, 1)):
        assert await reader.read(ref, None, first, count) == payload[first << 16 : first + count << 16]
        await scene.at_rest()
    assert await scene.reads(reader, ref)
    assert owner.fetched_bytes == scene.files(ref)[0].stat().st_size - hashes_bytes(ref.size)


@pytest.mark.parametrize("is_ranged", [False, True], ids=["a small block", "a range"])
async def test_a_small_read_finds_a_data_key_that_was_added_after_the_mount_began(scene: Scene, is_ranged: bool) -> None:
    _, reader = await scene.group(1, 0)
    first = changed({"uuid": scene.objects.uuid}, [KEY], 1)
    rotated = changed(first, [KEY], 2)
    keyring = keyring_of(first, KEY)
    keyring.follow(VolumeSettings.parse(json.dumps(rotated)))
    reader.codec.data_key = keyring.codec.data_key
    *_, new_key = keyring_of(rotated, KEY).data_keys.values()
    ref = scene.stored(BLOCK if is_ranged else 9000, 0, b"", Compression.NONE, new_key)
    if is_ranged:
        assert await reader.read(ref, None, 0, 1) == scene.payloads[ref][:SEGMENT_BYTES]
    else:
        assert await scene.reads(reader, ref)


async def test_members_relay_a_block_while_still_receiving_it(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    owner, *readers = await scene.group(1, *[0] * (FANOUT + 3))
    ref, rest_may_follow, copies = scene.stored(), asyncio.Event(), []
    data = scene.with_hashes(ref, scene.encoded(ref, scene.payloads[ref]))
    await owner.warm(ref, PLACE)
    await scene.at_rest()

    async def in_two_parts(channel: MemberChannel, *_: object) -> None:
        copies.append(channel)
        await send_part(channel, len(data), data[:1000])
        await rest_may_follow.wait()
        await send_part(channel, len(data), data[1000:])

    monkeypatch.setattr("keelfs.client.group.protocol.send_data", in_two_parts)
    monkeypatch.setattr("keelfs.client.group.answers._WAVE_S", 600)
    reads = asyncio.gather(*(scene.reads(reader, ref) for reader in readers))
    await until(lambda: all(getattr(reader.receiving.get(ref), "filled", 0) == 1000 for reader in readers))
    rest_may_follow.set()
    assert all(await reads)
    assert len(copies) == FANOUT


async def test_a_reader_connects_to_each_new_owner_before_it_reads(scene: Scene) -> None:
    first, reader = await scene.group(1, 0)
    requests = intercept(first)
    reader.peers.connect_ahead()
    [second] = await scene.group(1)
    keys = {first.membership.key, second.membership.key}
    await until(lambda: {key for key, idle in reader.peers._idle.items() if idle} == keys)
    assert [request.op for request in requests] == [MemberOp.PING]


async def test_a_new_member_takes_its_blocks_from_the_former_owner(scene: Scene) -> None:
    old, reader = await scene.group(1, 0)
    refs = [scene.stored(size) for size in (100, BLOCK) * 3]
    assert all([await scene.reads(reader, ref) for ref in refs])
    await scene.at_rest()
    [new] = await scene.group(1_000_000)
    assert all([await scene.reads(reader, ref) for ref in refs])
    await scene.at_rest()
    assert (old.fetched_bytes, new.fetched_bytes) == (scene.object_bytes(), 0)
    assert any(len(scene.files(ref)) == 2 for ref in refs)


@pytest.mark.full
async def test_written_blocks_reach_their_owners_before_the_writer_exits(scene: Scene) -> None:
    writer, owner, reader = await scene.group(0, 1, 0)
    for number in range(1, 80):  # more than may be in flight at once
        ref = BlockRef(number, 0, 1000 if number > 2 else BLOCK)
        data = scene.with_hashes(ref, scene.written(ref, bytes([number]) * ref.size))
        await writer.offer(ref, [data[:10], data[10:]])
    await scene.stop("m0")
    await scene.at_rest()
    assert all([await scene.reads(reader, ref) for ref in scene.payloads])
    assert owner.fetched_bytes == 0


async def test_a_writer_does_not_wait_long_for_a_stuck_cache_group_member(scene: Scene) -> None:
    writer, owner = await scene.group(0, 1)
    requests = intercept(owner, forever)
    writer.settings = replace(writer.settings, silence_s=0.05, deadline_s=0.05)  # its connections keep the long timeouts
    for number in range(1, 200):
        await writer.offer(BlockRef(number, 0, 1), [b"x"])
    in_flight_max = writer.memory.offers.limit_bytes >> 20
    await until(lambda: len(requests) >= in_flight_max)
    assert max(request.ref.slice for request in requests) == in_flight_max


async def test_any_member_can_warm_check_and_evict_a_block(scene: Scene) -> None:
    owner, other = await scene.group(1, 0)
    for member in (owner, other):
        ref = scene.stored()
        for _ in range(2):
            assert not await member.holds(ref, PLACE)
            await member.warm(ref, PLACE)
            assert await member.holds(ref, PLACE)
            assert len(scene.files(ref)) == 1
            await member.evict(ref, PLACE)
        with pytest.raises(FsError, match="cannot fetch it"):
            await member.warm(scene.missing(), PLACE)
    assert not other.hits


@pytest.mark.parametrize("asker", [0, 1], ids=["owner", "other"])
async def test_only_an_explicit_warm_up_evicts_the_working_set_of_a_cache_group_member(scene: Scene, asker: int) -> None:
    member = (await scene.group(1, 0, cache_bytes=5 * BLOCK // 2))[asker]
    loader = GroupLoader(member, 0, DataSettings("vol", BLOCK), LoopClock())
    older, newer, prefetched = refs = [scene.stored() for _ in range(3)]

    def start(ref: BlockRef, *, is_requested: bool) -> Any:
        return loader.start(SimpleNamespace(ref=ref, place=PLACE), is_requested=is_requested)

    for ref in (older, newer):
        assert await scene.reads(member, ref)
        await until(lambda: scene.files(ref))  # noqa: B023
    with pytest.raises(FsError, match="no room"):
        await (await start(prefetched, is_requested=False))
    assert [bool(scene.files(ref)) for ref in refs] == [True, True, False]

    assert not await (await start(older, is_requested=True))  # already cached, and now marked as reused
    await start(prefetched, is_requested=False)  # this refusal must not also fail the explicit warm-up below
    assert await (await start(prefetched, is_requested=True))
    assert [bool(scene.files(ref)) for ref in refs] == [True, False, True]


async def test_a_cache_peer_is_not_avoided_because_the_store_is_slow(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    owner, reader = await scene.group(1, 0)
    assert await scene.reads(reader, scene.stored())
    never, sent, send = asyncio.get_running_loop().create_future(), [], MemberChannel.send
    monkeypatch.setattr(owner.holdings, "load", lambda *_: BlockLoad(never, never))
    monkeypatch.setattr(MemberChannel, "send", lambda channel, *parts: (sent.append(parts[0]), send(channel, *parts))[1])
    set_timeouts(owner, silence_s=0.01)
    reading = asyncio.create_task(scene.reads(reader, scene.stored()))
    await until(lambda: sent.count(WAIT) > 3)
    never.set_result(None)
    assert not await reading
    never = asyncio.get_running_loop().create_future()
    set_timeouts(owner, deadline_s=60.01)
    assert not await scene.reads(reader, scene.stored())
    assert not reader.peers.avoided


async def test_a_reader_waits_longer_for_a_cache_peer_while_its_own_store_fetch_is_slow(scene: Scene) -> None:
    owner, reader = await scene.group(1, 0)
    ref, peer_timeout = scene.stored(), reader.peers.peer_timeout
    assert await scene.reads(reader, ref)  # the connection is open from now on

    async def waits_for_the_store(channel: MemberChannel, _: object) -> None:
        due_s = peer_timeout.clock() + 0.1
        while peer_timeout.clock() < due_s:
            await channel.send(WAIT)
            await let_pass_async(0.01, "between frames")

    intercept(owner, waits_for_the_store)
    clock, peer_timeout.clock = peer_timeout.clock, lambda: clock() - 100
    with peer_timeout.own_fetch(BlockRef(5, 0, 5)):
        peer_timeout.clock = clock
        reading = reader.peers.ask(
            reader.membership.members[owner.membership.key],
            BlockRequest(MemberOp.HOLDS, ref),
            since_s=clock() - LONG_TIMEOUTS.silence_s + 0.02,
        )
        assert await reading is True


async def test_members_keep_sharing_while_the_server_is_down_and_rejoin_afterwards(scene: Scene) -> None:
    _, reader = await scene.group(1, 0)
    await scene.served.server.stop()
    assert await scene.reads(reader, scene.stored())
    async with serving(scene.home / "data", volume=False, listen=scene.served.listen) as restarted:
        leader = restarted.server.leader_state
        assert leader is not None
        await until(lambda: [leader.tables.groups.of_session(session.id) for session in leader.sessions] == [("g", 2)] * 2)
        await scene.close()


@pytest.mark.full
async def test_a_mirror_has_groups_of_its_own(scene: Scene) -> None:
    at_source = await scene.join("source")
    create_mirror_data(scene.served, scene.home / "mirror")
    async with serving(scene.home / "mirror", volume=False) as mirror:
        await equal(scene.served, mirror)
        owner, reader = [await scene.join(name, weight, at=mirror.listen) for name, weight in (("a", 1), ("b", 0))]
        assert await scene.reads(reader, scene.stored())
        assert (len(at_source.membership.members), owner.fetched_bytes) == (1, scene.object_bytes())
        await scene.close()


@pytest.mark.full
async def test_a_block_read_by_two_hundred_members_is_fetched_once_and_relayed(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("keelfs.client.group.relay.LINGER_S", 60)  # one process does the work of all
    monkeypatch.setattr("keelfs.client.group.answers._WAVE_S", 60)
    monkeypatch.setattr("keelfs.client.group.answers._DRAIN_S", 60)
    [owner], ref = await scene.group(1), scene.stored(300_000)
    url, data = VolumeUrl.parse(f"keel://{scene.served.listen}/vol"), DataSettings("vol", BLOCK, uuid=scene.objects.uuid)
    metas = [await MetaClient.connect(url, "member") for _ in range(200)]
    readers = [CacheGroup(replace(LONG_TIMEOUTS, weight=0), 0, meta, None, data, None) for meta in metas]
    for reader in readers:
        reader.digests = owner.digests
    try:
        await asyncio.gather(*(reader.start() for reader in readers))
        await until(lambda: all(len(member.membership.members) == 201 for member in readers))
        requests_by_member = [intercept(member) for member in (owner, *readers)]
        assert all(await asyncio.gather(*(scene.reads(reader, ref) for reader in readers)))
    finally:
        for reader in readers:
            await reader.close()
        await asyncio.gather(*(meta.close() for meta in metas))
    relayed = [len(requests) for requests in requests_by_member[1:]]
    print(f"relayed {sum(relayed)} of 200")
    assert owner.fetched_bytes == scene.object_bytes()
    assert max(relayed) <= FANOUT
    assert sum(relayed) == 200 - FANOUT
