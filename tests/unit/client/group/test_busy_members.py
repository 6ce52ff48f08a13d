"""A member stays responsive, and within its memory, while its loop is busy or a disk, the store or another member hangs."""

from __future__ import annotations

import asyncio
import os
import threading
import weakref
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from keelfs.base.clock import LoopClock
from keelfs.base.workers import in_worker
from keelfs.client.blocks.block_cache import UNVERIFIED, CacheDisk
from keelfs.client.blocks.memory import BlockMemory, BlockRef
from keelfs.client.blocks.settings import DataSettings
from keelfs.client.blocks.url_source import FilePosition
from keelfs.client.data.transfers import Transfers
from keelfs.client.group.channel import MemberChannel
from keelfs.client.group.memory import MemoryShare
from keelfs.client.group.protocol import NO, BlockRequest, MemberOp, data_frame
from keelfs.client.group.relay import Transfer
from keelfs.objects import block
from keelfs.objects.compression import Compression
from keelfs.objects.local_dir import pread_nowait
from keelfs.objects.object_store import ObjectStoreError
from tests.kit.waiting import let_pass_async, until
from tests.unit.client.group.group_scene import BLOCK, Scene, entry_of, forever, intercept

PLACE = FilePosition(1, 0)
PING = BlockRequest(MemberOp.PING, BlockRef(0, 0, 0))


@pytest.fixture
def thawed() -> Iterator[threading.Event]:
    """An event on which threads block to simulate a hang. It is set at teardown."""
    event = threading.Event()
    yield event
    event.set()


def open_cache_files(home: Path) -> list[str]:
    links = [os.path.realpath(entry.path) for entry in os.scandir("/proc/self/fd")]
    return [link for link in links if link.startswith(str(home.resolve())) and UNVERIFIED in link]


async def test_a_burst_of_connections_is_accepted_in_few_loop_iterations(scene: Scene) -> None:
    """Regression: the listener accepted one connection per iteration of the event loop.

    With eight members on two cores, an iteration took 0.1 s and 30 connections were waiting, so the last ones timed out.
    """
    owner, reader = await scene.group(1, 0)
    pings, iterations = asyncio.gather(*(reader.peers.ask(entry_of(owner), PING) for _ in range(60))), 0
    while not pings.done():
        await asyncio.sleep(0)
        iterations += 1
    assert pings.result() == [True] * 60
    assert iterations < 30


async def test_the_event_loop_transfers_no_large_block_and_does_no_disk_io(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Either would block the event loop for too long."""
    owner, other = await scene.group(1, 0)
    on_loop: dict[str, list[Any]] = {}

    def watch(kind: type, name: str) -> None:
        def watched(*arguments: Any, **options: Any) -> Any:
            result = original(*arguments, **options)
            if threading.current_thread() is threading.main_thread():
                on_loop.setdefault(name, []).append(result)
            return result

        original = getattr(kind, name)
        monkeypatch.setattr(kind, name, watched)

    for name in ("read", "put", "holds", "open", "drop", "remove"):
        watch(CacheDisk, name)
    for name in ("_try_send", "_try_recv", "_try_recv_into"):
        watch(MemberChannel, name)
    for number, member in enumerate((owner, other), 1):
        ref, written = scene.stored(), BlockRef(number, 0, BLOCK)
        await member.offer(written, [scene.with_hashes(written, scene.written(written, bytes(BLOCK)))])
        await member.warm(ref, PLACE)
        await until(lambda: scene.files(written))  # noqa: B023
        await scene.at_rest()
        os.truncate(scene.files(ref)[0], 1000)
        assert [await scene.reads(member, ref), await scene.reads(member, written), await member.holds(ref, PLACE)] == [
            True
        ] * 3
        await member.evict(ref, PLACE)
    assert on_loop.keys() == {"_try_send", "_try_recv"}
    assert max(*on_loop["_try_send"], *map(len, on_loop["_try_recv"])) < 2000


async def test_a_cache_group_member_answers_pings_while_its_disk_hangs(
    scene: Scene, monkeypatch: pytest.MonkeyPatch, thawed: threading.Event
) -> None:
    owner, reader = await scene.group(1, 0)
    entered, original = threading.Event(), CacheDisk.open
    monkeypatch.setattr(CacheDisk, "open", lambda *args: (entered.set(), thawed.wait(60), original(*args))[2])
    reading = asyncio.create_task(scene.reads(reader, scene.stored()))
    await until(entered.is_set)
    assert await reader.peers.ask(entry_of(owner), PING)
    assert not reading.done()
    thawed.set()
    assert await reading


async def test_keepalives_continue_while_a_reply_waits_for_several_steps(scene: Scene) -> None:
    [owner], sent, now_s = await scene.group(1), [], [0.0]
    owner.answers._loop = SimpleNamespace(time=lambda: now_s[0])

    async def send(frame: bytes) -> None:
        sent.append(now_s[0])

    async def takes_12_s() -> None:  # a frame is due every 15 s
        now_s[0] += 12

    for _ in range(5):
        await owner.answers._wait_for(SimpleNamespace(send=send, until_s=1000), asyncio.create_task(takes_12_s()))
    assert sent == [24, 36, 48, 60]


async def test_an_owner_without_a_working_disk_serves_blocks_uncached(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    owner, reader = await scene.group(1, 0)
    monkeypatch.setattr("keelfs.client.blocks.block_cache.BlockCache.run", lambda *_: asyncio.create_task(asyncio.sleep(0)))
    ref = scene.stored()
    assert [await scene.reads(member, ref) for member in (reader, owner)] == [True, True]
    await scene.at_rest()
    assert not await reader.holds(ref, PLACE)


async def test_small_reads_need_no_thread_while_the_file_is_open(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    owner, reader = await scene.group(1, 0)
    warmed, read = scene.stored(), scene.stored()
    await reader.warm(warmed, PLACE)
    assert await scene.reads(reader, read)
    await scene.at_rest()
    assert await reader.read(read, None, 0, 1)
    with scene.files(read)[0].open("rb") as file:
        try:
            pread_nowait(file.fileno(), bytearray(1), 0)
        except OSError:
            pytest.skip("this file system cannot read without waiting")
    monkeypatch.setattr("keelfs.client.blocks.block_cache.BlockCache.run", None)
    for ref in (warmed, read):
        assert [await member.read(ref, None, 1, 1) for member in (owner, reader)] == [
            scene.payloads[ref][1 << 16 : 2 << 16]
        ] * 2


async def test_open_cache_files_are_limited_in_number_and_age(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    """An open file keeps its space on the disk when it is evicted."""
    monkeypatch.setattr("keelfs.client.blocks.open_files._OPEN_BYTES_MAX", 2 * BLOCK)
    owner, reader = await scene.group(1, 0)
    refs = [scene.stored(9000) for _ in range(4)]
    for _ in ("from the store", "from the disk"):
        assert all([await scene.reads(reader, ref) for ref in refs])
        await scene.at_rest()
    assert len(open_cache_files(scene.home)) == 2
    await reader.evict(refs[0], PLACE)
    await until(lambda: len(open_cache_files(scene.home)) == 1)
    monkeypatch.setattr("keelfs.client.blocks.open_files._OPEN_S", 0.01)
    owner.holdings.files._open._aging.cancel()
    owner.holdings.files._open._close_aged()
    await until(lambda: not open_cache_files(scene.home))


async def test_a_stalled_reader_uses_bounded_memory_and_delays_no_other_member(scene: Scene) -> None:
    owner, reader = await scene.group(1, 0)
    ref, sending, stuck = scene.stored(), owner.memory.sending, []
    assert await scene.reads(reader, ref)
    await scene.at_rest()
    sending.limit_bytes = 9 * BLOCK

    async def stalled_send(*parts: object) -> None:
        stuck.append(parts)
        await forever()

    channel: Any = SimpleNamespace(send=stalled_send, until_s=float("inf"))
    frozen = asyncio.gather(*(owner.answers.answer(channel, b"frozen", BlockRequest(MemberOp.DIRECT, ref)) for _ in range(50)))
    await until(lambda: len(stuck) == 5)
    assert await scene.reads(reader, ref)
    assert await reader.read(ref, None, 0, 1)
    await until(lambda: sending.used // BLOCK == 5)
    assert len(stuck) == 5
    frozen.cancel()
    await asyncio.gather(frozen, return_exceptions=True)
    await until(lambda: not sending.used)


async def test_queued_replies_keep_few_fetched_blocks_in_memory(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a member that asks for many cold blocks, and reads slowly, would fill the owner's memory."""
    owner, reader = await scene.group(1, 0)
    refs, fetched, hashed = [scene.stored() for _ in range(6)], [], owner.holdings._hashed

    def watched(key: str, data: Any) -> Any:
        if (hashed_block := hashed(key, data)) is not None:
            fetched.append(weakref.ref(hashed_block))
        return hashed_block

    monkeypatch.setattr(owner.holdings, "_hashed", watched)
    monkeypatch.setattr("keelfs.client.group.relay.LINGER_S", 0)
    owner.answers._overdraft.blocks_max = 2
    with owner.memory.sending.reserve(1 << 40):
        requests = [(BlockRequest(MemberOp.FRESH, ref), Transfer(2 * BLOCK)) for ref in refs]
        answers = asyncio.gather(*(reader.peers.ask(entry_of(owner), *request_args) for request_args in requests))
        await until(lambda: all(map(scene.files, refs)))
        await until(lambda: sum(weak_ref() is not None for weak_ref in fetched) == 2)
    assert await answers == [True] * 6
    assert [into.data[:BLOCK] for _, into in requests] == [scene.payloads[ref] for ref in refs]


async def test_a_stalled_reader_keeps_few_relayed_blocks_in_memory(scene: Scene) -> None:
    _, relay = await scene.group(1, 0)
    refs, sent = [scene.stored() for _ in range(4)], []
    relay.answers._overdraft.blocks_max = 2

    async def stalled_send(frame: bytes) -> None:
        sent.append(frame)
        await forever()

    for ref in refs:
        relay.receiving.begin(ref, transfer := Transfer(BLOCK))
        transfer.take(memoryview(bytes(BLOCK)))
    channel: Any = SimpleNamespace(send=stalled_send, until_s=float("inf"))
    frozen = asyncio.gather(*(relay.answers.answer(channel, b"frozen", BlockRequest(MemberOp.RELAY, ref)) for ref in refs * 2))
    await until(lambda: len(sent) == 8)
    assert [frame == NO for frame in sent] == [False, False, True, True] * 2
    frozen.cancel()
    await asyncio.gather(frozen, return_exceptions=True)


async def test_the_loop_decompresses_no_large_block(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    _, reader = await scene.group(1, 0)
    in_thread, verify = [], block.verify_by_hashes
    monkeypatch.setattr(block, "verify_by_hashes", lambda *args: (in_thread.append(in_worker()), verify(*args))[1])
    assert await scene.reads(reader, scene.stored(BLOCK, 0, bytes(BLOCK), Compression.ZSTD))
    assert in_thread == [True]


async def test_a_hung_store_uses_bounded_memory_and_does_not_delay_cached_blocks(
    scene: Scene, monkeypatch: pytest.MonkeyPatch, thawed: threading.Event
) -> None:
    owner, reader = await scene.group(1, 0)
    cached, gets, get = scene.stored(), [], owner.holdings._gets[0]
    assert await scene.reads(reader, cached)
    await scene.at_rest()
    owner.memory.loading.limit_bytes = 2 << 20
    monkeypatch.setattr(owner.holdings, "_gets", [lambda key: (gets.append(key), thawed.wait(60), get(key))[2]])
    refs = [scene.stored(9000) for _ in range(5)]
    cold = asyncio.gather(*(scene.reads(reader, ref) for ref in refs))
    await until(lambda: len(gets) >= 2 and all(map(owner.holdings.loading, refs)))
    assert await scene.reads(reader, cached)
    assert len(gets) == 2
    thawed.set()
    assert all(await cold)


@pytest.mark.full
async def test_an_owner_retries_store_errors_for_a_limited_time(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    owner, reader = await scene.group(1, 0)
    failures, get = [1], owner.holdings._gets[0]

    def failing(key: str) -> Any:
        failures[0] -= 1
        if failures[0] < 0:
            return get(key)
        raise ObjectStoreError("connection reset", transient=True)

    monkeypatch.setattr(owner.holdings, "_gets", [failing])
    assert await scene.reads(reader, scene.stored())
    failures[0] = 1000
    assert not await asyncio.wait_for(scene.reads(reader, scene.stored()), 30)
    assert not reader.peers.avoided


async def test_the_retry_deadline_does_not_abort_a_slow_download(
    scene: Scene, monkeypatch: pytest.MonkeyPatch, thawed: threading.Event
) -> None:
    """Regression: eight owners on one link needed seconds per block and gave up, so the store sent all data eight times."""
    monkeypatch.setattr("keelfs.client.group.holdings._RETRYING_S", 0.001)
    owner, reader = await scene.group(1, 0)
    entered, get = threading.Event(), owner.holdings._gets[0]
    monkeypatch.setattr(owner.holdings, "_gets", [lambda key: (entered.set(), thawed.wait(60), get(key))[2]])
    reading = asyncio.create_task(scene.reads(reader, scene.stored()))
    await until(entered.is_set)
    await let_pass_async(0.05, "longer than the owner retries")
    thawed.set()
    assert await reading


async def test_a_cancelled_read_leaks_no_connection_or_memory(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    """A thread is receiving the block, so the socket must stay open until that thread returns."""
    monkeypatch.setattr("keelfs.client.group.channel._STEP_S", 60)
    owner, reader = await scene.group(1, 0)
    steps, advance, was_closed = [], MemberChannel._advance, asyncio.Event()
    monkeypatch.setattr(MemberChannel, "_advance", lambda channel, *args: (steps.append(channel), advance(channel, *args))[1])

    async def send_header_only(channel: MemberChannel, _: BlockRequest) -> None:
        await channel.send(data_frame(BLOCK, BLOCK))
        try:
            await channel.read(1)
        finally:
            was_closed.set()

    intercept(owner, send_header_only)
    reading = asyncio.create_task(scene.reads(reader, scene.stored()))
    await until(lambda: steps)
    reading.cancel()
    await until(lambda: was_closed.is_set() and steps[0]._sock.fileno() == -1)
    assert not reader.memory.used


async def test_a_cache_group_member_shares_memory_and_bandwidth_limits_with_its_client(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    owner, reader = await scene.group(1, 0)
    settings, paced = DataSettings("vol", BLOCK), []
    store = SimpleNamespace(get=None)
    transfers = Transfers(store, settings, LoopClock(), print, cache=None, group=owner, urls=None, workers=None)
    assert transfers.budget.limit_bytes + owner.memory.limit_bytes <= settings.buffer_bytes
    for number in range(4):
        owner.memory.whole.add(BlockRef(1, number, 50 << 20), 0, range(50 << 20), for_stream=True)  # only its length counts
    assert transfers.stats()["memory_bytes"] == 200 << 20
    owner.memory.loading.take(150 << 20)
    assert transfers.stats()["memory_bytes"] == 150 << 20
    owner.memory.loading.give(150 << 20)
    monkeypatch.setattr(owner.download, "charge", lambda size: paced.append(size))
    assert await scene.reads(reader, scene.stored())
    assert paced == [BLOCK]
    await transfers.close()


async def test_a_memory_share_grants_reservations_in_order_and_leaks_none() -> None:
    share = MemoryShare(10, BlockMemory(100))
    reservations = [share.reserve(size) for size in (30, 6, 6, 6)]
    granted = [reservation.__enter__() for reservation in reservations]
    assert [grant.done() for grant in granted] == [True, False, False, False]  # one buffer may have any size
    granted[1].cancel()
    reservations[0].__exit__(None, None, None)
    assert ([grant.done() for grant in granted[2:]], share.used) == ([True, False], 6)
    for reservation in reversed(reservations[1:]):
        reservation.__exit__(None, None, None)
    assert share.used == 0
