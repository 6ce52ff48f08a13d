"""Members that are damaged, full, silent, slow, lying, forged or revoked. `scene.reads` fails at any wrong byte."""

from __future__ import annotations

import asyncio
import os
import random
import secrets
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from keelfs.base.errors import FsError
from keelfs.base.workers import Workers
from keelfs.client.blocks.memory import BlockRef
from keelfs.client.blocks.url_source import FilePosition
from keelfs.client.group import handshake, protocol
from keelfs.client.group.cache_group import CacheGroup
from keelfs.client.group.channel import MemberChannel, MemberFailed, MemberSilent
from keelfs.client.group.protocol import (
    FRAME,
    WAIT,
    YES,
    BlockRequest,
    FrameKind,
    MemberOp,
    data_frame,
    getter,
    parts_for,
    send_data,
    send_part,
)
from keelfs.client.group.relay import Transfer
from keelfs.objects.block import MAGIC, hashes_bytes
from keelfs.objects.compression import Compression
from tests.kit.waiting import let_pass_async, until
from tests.unit.client.group.group_scene import BLOCK, Scene, entry_of, forever, impatient, intercept


def flip(path: Path, at: int) -> None:
    data = bytearray(path.read_bytes())
    data[at] ^= 1
    path.write_bytes(data)


def connected(member: CacheGroup) -> MemberChannel:
    return MemberChannel.connect(entry_of(member).host, entry_of(member).port, Workers("unused", 1), 60)


async def is_closed(channel: MemberChannel) -> bool:
    """Whether the other side closes the connection without sending anything more."""
    try:
        await channel.read(1)
    except MemberFailed as error:
        return not isinstance(error, MemberSilent)
    finally:
        channel.close()
    return False


DAMAGE: dict[str, Callable[[Path], object]] = {
    "a bit of the payload": lambda path: flip(path, 5),
    "a bit of the trailer": lambda path: flip(path, path.read_bytes().rindex(MAGIC) - 6),
    "a bit of the hashes": lambda path: flip(path, -1),
    "cut short": lambda path: os.truncate(path, 1000),
    "empty": lambda path: os.truncate(path, 0),
    "too long": lambda path: os.truncate(path, 4 * BLOCK),
}


@pytest.mark.full
async def test_a_damaged_cache_is_repaired_from_the_store(scene: Scene) -> None:
    owner, reader = await scene.group(1, 0)
    for name, damage in DAMAGE.items():
        for size, is_ranged in ((BLOCK, False), (BLOCK, True), (9000, False)):
            ref = scene.stored(size)
            assert await scene.reads(reader, ref)
            await scene.at_rest()
            [path] = scene.files(ref)
            intact = path.read_bytes()
            damage(path)
            if is_ranged:
                assert await reader.read(ref, None, 0, 1) == scene.payloads[ref][: 1 << 16], name
            else:
                assert await scene.reads(reader, ref), name
            await scene.at_rest()
            assert path.read_bytes() == intact, name
    assert owner.fetched_bytes == 2 * scene.object_bytes()
    assert not reader.peers.avoided


async def test_damage_in_the_store_is_not_kept_and_counts_against_nobody(scene: Scene) -> None:
    _, reader = await scene.group(1, 0)
    ref = scene.stored()
    flip(scene.home / "objects" / scene.objects.key(*ref), 0)
    assert not await scene.reads(reader, ref)
    assert not await scene.reads(reader, scene.missing())
    assert (scene.files(ref), reader.peers.avoided) == ([], {})


async def test_a_member_with_a_full_disk_passes_blocks_on_but_fetches_none_for_small_reads(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("keelfs.client.group.holdings._FULL_S", 600)
    monkeypatch.setattr("keelfs.client.blocks.disk.space.CacheSpace._admit", lambda *_: None)
    owner, reader = await scene.group(1, 0)
    ref = scene.stored()
    assert await scene.reads(reader, ref)
    await scene.at_rest()
    assert [await member.read(ref, None, 0, 1) for member in (owner, reader)] == [None, None]
    assert (scene.files(ref), owner.fetched_bytes) == ([], scene.object_bytes())


async def stalls_midway(channel: MemberChannel, _: BlockRequest) -> None:
    await channel.send(data_frame(BLOCK, BLOCK))
    await channel.write(b"x")
    await forever()


async def only_waits(channel: MemberChannel, _: BlockRequest) -> None:
    while True:
        await channel.send(WAIT)
        await let_pass_async(0.01, "between frames")


async def trickles(channel: MemberChannel, _: BlockRequest) -> None:
    await channel.send(data_frame(BLOCK, BLOCK))
    while True:
        await channel.write(b"x")
        await let_pass_async(0.01, "between bytes")


async def dies(channel: MemberChannel, _: BlockRequest) -> None:
    await channel.send(data_frame(BLOCK, BLOCK))
    await channel.write(b"x")
    raise MemberFailed("killed")


def says(*parts: bytes) -> Any:
    async def answer(channel: MemberChannel, _: BlockRequest) -> bool:
        await channel.send(*parts)
        return True

    return answer


def sends(*parts: Any) -> Any:
    async def answer(channel: MemberChannel, _: BlockRequest) -> bool:
        await send_data(channel, parts)
        return True

    return answer


async def gives_up_midway(channel: MemberChannel, _: BlockRequest) -> bool:
    await send_part(channel, BLOCK, b"x")
    await channel.send(protocol.NO)
    return True


FAULTS: dict[str, tuple[Any, dict[str, float]]] = {
    "frozen": (forever, {"silence_s": 0.05}),
    "frozen midway": (stalls_midway, {"silence_s": 0.05}),
    "never done": (only_waits, {"silence_s": 0.05}),
    "slow": (trickles, {"silence_s": 0.05}),
    "killed midway": (dies, {}),
    "noise": (sends(random.Random(0).randbytes(BLOCK)), {}),
    "a huge answer": (says(data_frame(1 << 31, 1 << 31)), {}),
    "more than announced": (says(data_frame(10, 11)), {}),
    "less than announced": (says(data_frame(10, 10), b"x"), {}),
    "a huge message": (says(bytes(BLOCK)), {}),
    "an empty message": (says(), {}),
    "half a key": (says(FRAME.pack(FrameKind.ELSEWHERE, 0, 32), bytes(16)), {}),
    "no data": (says(YES), {}),
    "an unknown frame": (says(FRAME.pack(99, 0, 0)), {}),
}


def fetches_at_once(reader: CacheGroup, ref: BlockRef) -> None:
    """As a mount does after the group has failed it, from a store that takes no time."""
    peer_timeout, clock = reader.peers.peer_timeout, reader.peers.peer_timeout.clock
    peer_timeout.clock = lambda: 0.0
    with peer_timeout.own_fetch(ref):
        pass
    peer_timeout.clock = clock


async def test_a_faulty_member_costs_one_timeout_and_the_next_one_stands_in(scene: Scene) -> None:
    faulty, stand_in = await scene.group(1_000_000, 1)
    impatient(stand_in, peek_s=0.05)
    refs = [ref for ref in (scene.stored() for _ in range(4)) if getattr(faulty.owner(ref), "weight", 0) > 1]
    for name, (answer, timeouts) in FAULTS.items():
        [reader] = await scene.group(0)
        intercept(faulty, answer)
        impatient(reader, **timeouts)
        assert not await scene.reads(reader, refs[0]), name
        fetches_at_once(reader, refs[0])
        assert list(reader.peers.avoided) == [faulty.membership.key], name
        impatient(reader)
        assert all([await scene.reads(reader, ref) for ref in refs]), name


async def test_a_member_that_answers_again_is_used_again(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("keelfs.client.group.peers.PAUSE_S", 0.001)
    owner, reader = await scene.group(1, 0)
    thawed, ref = asyncio.Event(), scene.stored()

    async def frozen(channel: MemberChannel, request: BlockRequest) -> None:
        if not thawed.is_set():
            raise MemberFailed("frozen")

    asked = intercept(owner, frozen)
    assert not await scene.reads(reader, ref)
    await until(lambda: len(asked) > 3)
    assert not await scene.reads(reader, ref)
    assert [request.op for request in asked].count(MemberOp.FETCH) == 1
    thawed.set()
    await until(lambda: scene.reads(reader, ref))


async def test_a_connection_that_was_closed_meanwhile_is_no_failure(scene: Scene) -> None:
    owner, reader = await scene.group(1, 0)
    channels = []

    async def note(channel: MemberChannel, _: BlockRequest) -> None:
        channels.append(channel)

    intercept(owner, note)
    for _ in range(2):
        assert await scene.reads(reader, scene.stored())
    channels[0].interrupt()
    assert await scene.reads(reader, scene.stored())
    assert channels[0] is channels[1] is not channels[2]


async def test_the_owner_serves_when_a_relay_fails_or_lies(scene: Scene) -> None:
    owner, relay, reader = await scene.group(1, 0, 0)

    async def refers(channel: MemberChannel, request: BlockRequest) -> bool:
        if request.op == MemberOp.FETCH:
            await channel.send(FRAME.pack(FrameKind.ELSEWHERE, 0, 32), relay.membership.key)
        return request.op == MemberOp.FETCH

    intercept(owner, refers)
    for answer in (None, gives_up_midway, FAULTS["noise"][0], dies):
        reader.peers.shunned.clear()
        asked = intercept(relay, answer)
        assert await scene.reads(reader, scene.stored())
        assert [request.op for request in asked] == [MemberOp.RELAY]
    assert owner.membership.key not in reader.peers.avoided
    assert owner.fetched_bytes == scene.object_bytes()


async def test_all_requests_of_a_read_share_one_timeout(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise an owner could gain time with a referral, and again with a wrong answer."""
    owner, relay, reader = await scene.group(1, 0, 0)
    asks, ask = [], reader.peers.ask

    async def misleads(channel: MemberChannel, request: BlockRequest) -> bool:
        await let_pass_async(0.002, "the referral uses up time")
        referral = says(FRAME.pack(FrameKind.ELSEWHERE, 0, 32), relay.membership.key)
        return await (referral if request.op == MemberOp.FETCH else FAULTS["noise"][0])(channel, request)

    intercept(owner, misleads)
    monkeypatch.setattr(reader.peers, "ask", lambda *given: (asks.append((given[1].op, given[-1])), ask(*given))[1])
    assert not await scene.reads(reader, scene.stored())
    assert asks == [(op, asks[0][1]) for op in (MemberOp.FETCH, MemberOp.RELAY, MemberOp.DIRECT, MemberOp.FRESH)]
    assert list(reader.peers.avoided) == [owner.membership.key]


KEY = bytes(range(32))
ENCODINGS = {"plain": (), "compressed": (Compression.LZ4,), "encrypted, and the forger has the key": (Compression.NONE, KEY)}


def forgeries(scene: Scene, ref: BlockRef, *encoding: Any) -> list[bytes]:
    """With valid checksums: all of it forged; with the true hashes; with the true trailer, too, where its length allows."""
    true = scene.held(ref, (scene.home / "objects" / scene.objects.key(*ref)).read_bytes())
    forged = scene.encoded(ref, bytes(ref.size), *encoding)
    return [scene.held(ref, forged), forged + true[-hashes_bytes(ref.size) :], forged[:100] + true[100:]]


@pytest.mark.full
@pytest.mark.parametrize("name", ENCODINGS)
async def test_a_member_that_forges_blocks_with_valid_checksums_is_avoided(scene: Scene, name: str) -> None:
    owner, reader = await scene.group(1, 0)
    reader.codec.data_key = (lambda _: KEY) if KEY in ENCODINGS[name] else None
    for size, segments in ((BLOCK, 0), (BLOCK, 1), (9000, 0)):
        ref = scene.stored(size, 0, b"true" * (size // 4), *ENCODINGS[name])
        for forged in forgeries(scene, ref, *ENCODINGS[name]):
            parts = parts_for(BlockRequest(MemberOp.FETCH, ref, None, 0, segments), getter(forged))
            intercept(owner, sends(*parts))
            assert await (reader.read(ref, None, 0, 1) if segments else reader.read_whole(ref, None)) is None
            reader.peers.avoided.pop(owner.membership.key).cancel()


async def test_a_plain_object_is_refused_on_an_encrypted_volume_even_with_its_digest(scene: Scene) -> None:
    _, reader = await scene.group(1, 0)
    reader.codec.data_key = lambda _: KEY
    assert not await scene.reads(reader, scene.stored())


async def test_a_forged_written_block_deceives_neither_its_owner_nor_a_mount_with_the_same_cache(scene: Scene) -> None:
    owner, forger = await scene.group(1, 0)
    entry = owner.membership.members[owner.membership.key]
    for reader in (owner, forger):
        for is_ranged in (False, True):
            ref = scene.stored()
            assert await forger.peers.ask(entry, BlockRequest(MemberOp.PUT, ref), body=forgeries(scene, ref)[:1])
            await scene.at_rest()
            assert not list(scene.home.glob(f"*/blocks/*/{scene.objects.key(*ref)}"))
            if is_ranged:
                assert await reader.read(ref, None, 0, 1) == scene.payloads[ref][: 1 << 16]
            else:
                assert await scene.reads(reader, ref)
    assert not forger.peers.avoided


async def test_a_block_without_a_digest_bypasses_the_group(scene: Scene) -> None:
    owner, reader = await scene.group(1, 0)
    asked, ref = intercept(owner), scene.stored()
    scene.digests[ref.slice] = b""
    assert [await member.read_whole(ref, FilePosition(1, 0)) for member in (owner, reader)] == [None, None]
    with pytest.raises(FsError, match="it has no digest"):
        await reader.warm(ref, FilePosition(1, 0))
    assert (asked, owner.fetched_bytes) == ([], 0)


async def test_a_stranger_gets_nothing_even_with_a_member_s_public_key_or_its_recorded_handshake(scene: Scene) -> None:
    owner, member = await scene.group(1, 0, is_encrypted=False)  # so that only the proofs protect it
    asked, request = intercept(owner), BlockRequest(MemberOp.FETCH, scene.stored()).encode()
    magic = handshake.MAGICS[False]
    hello = magic + member.membership.key + bytes(32)
    secret = member.membership.secret_with(entry_of(owner))
    assert secret is not None

    honest = connected(owner)
    await honest.write(hello)
    recorded = handshake.proof(secret, b"client", hello + owner.membership.key + (await honest.read(72))[8:40])
    await honest.write(recorded)
    await honest.send(BlockRequest(MemberOp.PING, BlockRef(0, 0, 0)).encode())
    assert await protocol.read_answer(honest, None)
    honest.close()
    for proof in (recorded, bytes(32), None):
        channel = connected(owner)
        await channel.write(hello)
        reflected = (await channel.read(72))[40:]
        await channel.write(proof or reflected)
        await channel.send(request)
        assert await is_closed(channel)

    impatient(owner, silence_s=0.05)
    for words in (b"GET / HTTP/1.1\r\n" * 9, b""):
        channel = connected(owner)
        await channel.write(words)
        assert await is_closed(channel)
    channel = connected(owner)
    await channel.write(magic, secrets.token_bytes(64))
    assert await channel.read(8) == magic
    assert await is_closed(channel)
    assert [one.op for one in asked] == [MemberOp.PING]


async def test_a_reader_refuses_a_process_at_a_member_s_address_that_has_another_key(scene: Scene) -> None:
    owner, reader = await scene.group(1, 0)
    owner.membership.secret_with = lambda member: secrets.token_bytes(32)
    asked = intercept(owner)
    assert not await scene.reads(reader, scene.stored())
    assert (asked, list(reader.peers.avoided)) == ([], [owner.membership.key])


async def test_strangers_cannot_crowd_members_out(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("keelfs.client.group.listener._STRANGERS_MAX", 3)
    owner, reader = await scene.group(1, 0)
    strangers = []
    for _ in range(10):
        strangers.append(connected(owner))
        await asyncio.sleep(0)  # the port's backlog is as short as the limit
    assert await scene.reads(reader, scene.stored())
    assert await is_closed(strangers[0])
    for channel in strangers[1:]:
        channel.close()


async def test_displaced_strangers_keep_no_descriptor(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    """The listener waits for news of a key that it does not know, and does not watch the socket meanwhile."""
    monkeypatch.setattr("keelfs.client.group.listener._STRANGERS_MAX", 3)
    [owner], strangers, waiting = await scene.group(1), [], []
    monkeypatch.setattr(owner.membership, "find", lambda *_: (waiting.append(asyncio.current_task()), forever())[1])
    for _ in range(8):
        strangers.append(connected(owner))
        await strangers[-1].write(handshake.MAGICS[True], secrets.token_bytes(64))
        await until(lambda: len(waiting) == len(strangers))
    await until(lambda: [task.done() for task in waiting] == [True] * 5 + [False] * 3)
    assert await is_closed(strangers[0])
    for channel in strangers[1:]:
        channel.close()


async def test_no_request_of_a_member_harms_the_owner(scene: Scene, caplog: pytest.LogCaptureFixture) -> None:
    owner, member = await scene.group(1, 0)
    good, rng = scene.stored(), random.Random(0)
    entry = member.membership.members[owner.membership.key]
    for _ in range(400):
        ref = BlockRef(
            *(rng.choice((own, own, own, 0, most)) for own, most in zip(good, (2**64 - 1, 2**32 - 1, 2**32 - 1), strict=True))
        )
        request = BlockRequest(rng.randrange(12), ref, None, *(rng.choice((0, 0, 1, 7, 8, 65535)) for _ in range(2)))
        has_data = request.op in (MemberOp.FETCH, MemberOp.DIRECT, MemberOp.FRESH, MemberOp.RELAY, MemberOp.COPY)
        body = [b"not a block"] if request.op == MemberOp.PUT else []
        await member.peers.ask(entry, request, Transfer(2 * BLOCK) if has_data else None, body)
        assert not member.peers.avoided, request
    assert await scene.reads(member, good)
    assert not [record for record in caplog.records if record.name == "asyncio"]
