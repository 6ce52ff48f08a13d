"""Read-ahead in simulated time, with the real Reader and memory cache: it wastes little, and stays within the buffer."""

from __future__ import annotations

import asyncio
import random
from dataclasses import dataclass
from typing import Any

import pytest

from keelfs.base.clock import LoopClock
from keelfs.base.tasks import result_of
from keelfs.client.blocks.settings import MIB, DataSettings
from keelfs.client.blocks.tier import BlockData, Fetch
from keelfs.client.data import transfers
from keelfs.client.data.dirty import DirtyFile
from keelfs.client.data.reader import Reader
from keelfs.objects.slices import CHUNK_BYTES, ChunkMap, SliceExtent
from tests.unit.client.virtual_time import simulate

SETTINGS = DataSettings("vol")
LATENCY_S, BYTES_PER_S = 0.03, 80 * MIB  # of one request
_BYTES = memoryview(bytes(SETTINGS.block_bytes))


@dataclass
class Maps:
    """Fake chunk maps, in which each chunk of the file is one slice."""

    ino: int
    size: int

    def get(self, chunk: int) -> ChunkMap:
        return ChunkMap((SliceExtent(0, CHUNK_BYTES, self.ino << 20 | chunk, 0, CHUNK_BYTES, False),), {})


class Mount:
    """A simulated mount that also acts as its own store tier, and counts what is fetched."""

    def __init__(self) -> None:
        self.clock, self.turns = LoopClock(), asyncio.Semaphore(SETTINGS.requests_max)
        self.read_bytes = self.fetched_bytes = self.arriving_bytes = self.peak_bytes = self.requests = self.files = 0
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(transfers, "StoreTier", lambda *_: self)
            unused_parts: dict[str, Any] = dict.fromkeys(("cache", "group", "urls", "workers"))
            self.transfers = transfers.Transfers(None, SETTINGS, self.clock, print, **unused_parts)

    async def read(self, fetch: Fetch) -> BlockData:
        size = fetch.span.end - fetch.span.start
        async with self.turns:
            self.arriving_bytes += size
            stats = self.transfers.stats()
            self.peak_bytes = max(self.peak_bytes, self.arriving_bytes + stats["memory_bytes"] + stats["dirty_bytes"])
            await self.clock.sleep(LATENCY_S + size / BYTES_PER_S)
            self.arriving_bytes -= size
        self.fetched_bytes += size
        self.requests += 1
        return BlockData(fetch.span.start, _BYTES[:size], is_from_store=True)

    def open(self, size: int) -> Reader:
        self.files += 1
        dirty = DirtyFile(SETTINGS.block_bytes, 0)
        return Reader(self.files, SETTINGS, self.transfers, Maps(self.files, size), dirty)

    async def scan(self, file: Reader, start: int, size: int, step: int, pause_s: float = 0.0, late_s: float = 0.0) -> None:
        await self.clock.sleep(late_s)
        for offset in range(start, start + size, step):
            parts = await result_of(file.read(offset, step))
            self.read_bytes += sum(map(len, parts))
            await self.clock.sleep(pause_s)


async def _streams(count: int, size: int, step: int, pace: str, start: str, files: str, written: int) -> Mount:
    mount, rng = Mount(), random.Random(count)
    mount.transfers.budget.take(written)
    shared_file = mount.open(count * size)
    await asyncio.gather(
        *(
            mount.scan(
                *((shared_file, number * size) if files == "one file" else (mount.open(size), 0)),
                size,
                step,
                pause_s=step / MIB * (0.001 if pace == "lockstep" else rng.choice((0.0005, 0.005, 0.05))),
                late_s=0.0 if start == "together" else number / count,
            )
            for number in range(count)
        )
    )
    await mount.transfers.source.background.wait()
    return mount


_QUICK = (("paces", "late", "one file", 200), ("lockstep", "together", "many files", 0))
CASES = [
    pytest.param(count, size * MIB, step, pace, start, files, written * MIB, marks=[] if is_quick else [pytest.mark.full])
    for count, size in ((1, 512), (16, 64), (64, 32), (256, 16))
    for step in (128 << 10, 512 << 10)
    for pace in ("lockstep", "paces")
    for start in ("together", "late")
    for files in ("many files", "one file")
    for written in (0, 200)
    for is_quick in [step > 128 << 10 and (pace, start, files, written) in _QUICK[: 2 if count < 256 else 1]]
]


@pytest.mark.full
@pytest.mark.rotating(24)
@pytest.mark.parametrize(("count", "size", "step", "pace", "start", "files", "written"), CASES)
def test_streams_fetch_little_more_than_they_read_and_stay_within_the_buffer(
    count: int, size: int, step: int, pace: str, start: str, files: str, written: int
) -> None:
    mount = simulate(_streams(count, size, step, pace, start, files, written))
    assert mount.read_bytes == count * size
    assert mount.fetched_bytes / mount.read_bytes <= 1.02
    assert mount.peak_bytes <= SETTINGS.buffer_bytes


@pytest.mark.full
@pytest.mark.parametrize("count", [1, 16])
def test_little_read_ahead_is_wasted_when_bursts_of_writes_compete_for_the_buffer(count: int) -> None:
    async def run() -> None:
        mount = Mount()
        size, budget = 4096 * MIB // count, mount.transfers.budget
        reading = asyncio.gather(*(mount.scan(mount.open(size), 0, size, MIB, 0.001 * count) for _ in range(count)))
        while not reading.done():  # each writes at 1 GiB/s until its share is full
            for step in (*[0] * 200, *[4 * MIB] * 50, *[0] * 100, *[-4 * MIB] * 50):
                budget.take(step)
                await mount.clock.sleep(0.004)
        assert mount.fetched_bytes / mount.read_bytes <= 1.02
        assert mount.peak_bytes <= SETTINGS.buffer_bytes

    simulate(run())


def test_open_small_files_do_not_limit_the_read_ahead_of_a_stream() -> None:
    """Regression: each open small file reserved two blocks of the shared memory until it was closed."""

    async def run() -> None:
        mount = Mount()
        await asyncio.gather(*(mount.scan(mount.open(1 << 16), 0, 1 << 16, 1 << 16) for _ in range(100)))
        began_s, requests = mount.clock.time(), mount.requests
        await mount.scan(mount.open(1024 * MIB), 0, 1024 * MIB, MIB)
        assert 1024 * MIB / (mount.clock.time() - began_s) > 10 * BYTES_PER_S
        assert mount.requests - requests == 256

    simulate(run())


def test_read_ahead_fetches_little_for_a_program_that_stops_reading_early() -> None:
    async def run() -> None:
        mount = Mount()
        await mount.scan(mount.open(1024 * MIB), 0, MIB, 128 << 10)
        await mount.transfers.source.background.wait()
        assert mount.fetched_bytes <= 2 * SETTINGS.block_bytes

    simulate(run())


def test_random_reads_fetch_nothing_ahead() -> None:
    async def run() -> None:
        mount, rng = Mount(), random.Random(1)
        file = mount.open(1024 * MIB)
        for _ in range(500):
            await mount.scan(file, rng.randrange(1, 1 << 18) << 12, 4096, 4096)
        assert mount.transfers.source.prefetches == 0

    simulate(run())


def test_idle_read_streams_give_up_their_share_of_the_read_ahead_buffer() -> None:
    async def run() -> None:
        mount = Mount()
        await asyncio.gather(*(mount.scan(mount.open(1024 * MIB), 0, 2 * MIB, MIB) for _ in range(100)))
        await mount.clock.sleep(11)
        requests = mount.requests
        await mount.scan(mount.open(256 * MIB), 0, 256 * MIB, MIB)
        assert mount.requests - requests == 64

    simulate(run())
