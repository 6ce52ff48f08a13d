"""Compaction: which extents it copies, and that it never changes a file's contents."""

from __future__ import annotations

import asyncio
import errno

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keelfs.base.errors import FsError
from keelfs.client.blocks.settings import DataSettings
from keelfs.client.data import compaction
from keelfs.client.data.background_compaction import EXTENTS_PAUSED, PAUSE_S
from keelfs.client.data.compaction import IN_BACKGROUND, ON_REQUEST, Range, plan
from keelfs.client.data.data_path import StoreDataPath
from keelfs.core.model import CHUNK_SLICES_MAX, EXTENTS_MAX, Extent
from keelfs.core.ops import compact_chunk
from keelfs.objects.block import SEGMENT_BYTES
from keelfs.objects.object_store import ObjectStoreError
from keelfs.objects.slices import CHUNK_BYTES, ZEROS, SliceExtent
from tests.kit.budget import Budget
from tests.kit.client.manual_threads import pump, read
from tests.unit.client.data.manual_mount import ManualMount
from tests.unit.client.local_slices import INO, LocalSlices

BLOCK = SEGMENT_BYTES
SETTINGS = DataSettings("vol", block_bytes=BLOCK, inline_bytes=512)


def row(*fields: tuple[int, int, int, int]) -> list[SliceExtent]:
    """Build extents from (position, length, slice ID, slice size). Each begins at the start of its slice."""
    return [SliceExtent(pos, length, slice_id, 0, size, False) for pos, length, slice_id, size in fields]


def test_adjacent_extents_are_merged_and_holes_are_kept() -> None:
    extents = row((0, 10, 1, 10), (10, 10, 2, 10), (30, 10, 3, 10))
    chunk_plan = plan(extents, BLOCK, ON_REQUEST)
    assert chunk_plan == ([Range(0, 20), Range(30, 10)], extents, 3, 0, False)


def test_a_chunk_with_one_whole_slice_is_not_compacted() -> None:
    assert plan(row((0, 10, 1, 10)), BLOCK, ON_REQUEST) is None
    assert plan(row((0, 10, 1, 10), (20, 5, ZEROS, 0)), BLOCK, ON_REQUEST) is None
    assert plan([], BLOCK, ON_REQUEST) is None


def test_large_extents_are_copied_only_if_their_slice_is_mostly_dead() -> None:
    extents = row((0, 8 * BLOCK, 1, 9 * BLOCK), (8 * BLOCK, 10, 2, 10), (8 * BLOCK + 10, 10, 3, 10))
    chunk_plan = plan(extents, BLOCK, ON_REQUEST)
    assert chunk_plan is not None
    assert chunk_plan.ranges == [Range(8 * BLOCK, 20)]
    mostly_dead = row((0, 2 * BLOCK, 1, 9 * BLOCK))
    chunk_plan = plan(mostly_dead, BLOCK, ON_REQUEST)
    assert chunk_plan is not None
    assert chunk_plan.freed_bytes == 7 * BLOCK


def test_automatic_compaction_needs_more_extents_than_a_requested_one() -> None:
    few = row(*((10 * n, 10, n + 1, 10) for n in range(20)))
    many = row(*((10 * n, 10, n + 1, 10) for n in range(300)))
    assert plan(few, BLOCK, ON_REQUEST) is not None
    assert plan(few, BLOCK, IN_BACKGROUND) is None
    assert plan(many, BLOCK, IN_BACKGROUND) is not None


def test_client_and_core_compute_the_same_extent_digest() -> None:
    extents = [(0, 10, 1, 0, 10, False), (10, 5, 7, 3, 90, True), (20, 5, ZEROS, 0, 0, False)]
    client_digest = compaction.digest([SliceExtent(*fields) for fields in extents])
    assert client_digest == compact_chunk.digest([Extent(*fields) for fields in extents])


class World(ManualMount):
    def __init__(self) -> None:
        super().__init__(SETTINGS, service=LocalSlices())
        self.content = bytearray()

    async def write(self, *ranges: tuple[int, int], flush: bool = True) -> None:
        file = self.open()
        for offset, length in ranges:
            data = bytes((offset + length + n) % 255 + 1 for n in range(length))
            file.write(offset, memoryview(data), False)
            self.content += bytes(max(offset + length - len(self.content), 0))
            self.content[offset : offset + length] = data
            if flush:
                await pump(file.flush(), self.threads)
        await pump(file.flush(), self.threads)
        assert file.close() is None

    async def read(self) -> bytes:
        file = self.open()
        data = await read(file, 0, len(self.content) + 1, self.threads)
        file.close()
        return data

    def forget_dead(self) -> None:
        """Delete the objects of unused slices, as the delete queue eventually does."""
        live = self.service.live()
        for key in list(self.store.objects):
            if int(key.rpartition("/")[2].split("_")[0]) not in live:
                del self.store.objects[key]


@pytest.mark.full
@pytest.mark.budget(full_s=5)
def test_a_compacted_chunk_reads_the_same(budget: Budget) -> None:
    @settings(max_examples=20)
    @given(st.lists(st.tuples(st.integers(0, 5 * BLOCK), st.integers(1, 2 * BLOCK)), min_size=1, max_size=12))
    def check(ranges: list[tuple[int, int]]) -> None:
        async def run() -> None:
            world = World()
            await world.write(*ranges)
            before = len(world.service.extents())
            gain = await pump(world.path.compactor().compact(INO, 0, ON_REQUEST), world.threads)
            after = world.service.extents()
            assert len(after) == before - gain.pieces
            world.forget_dead()
            assert await world.read() == world.content
            second_gain = await pump(world.path.compactor().compact(INO, 0, ON_REQUEST), world.threads)
            assert not any(second_gain)
            assert world.service.extents() == after
            assert not world.service.open_numbers
            await pump(world.path.close(), world.threads)

        asyncio.run(run())

    budget.run_property(check)


async def test_a_write_during_compaction_is_not_lost_and_no_slice_number_leaks() -> None:
    world = World()
    await world.write((0, 5000), (5000, 5000))
    copying = asyncio.ensure_future(world.path.compactor().compact(INO, 0, ON_REQUEST))
    while len(world.store.objects) < 3:  # the copy is stored and not committed
        await asyncio.sleep(0)
        if world.threads.jobs:
            world.threads.step()
    await world.write((100, 2000))
    await pump(copying, world.threads)
    assert await world.read() == world.content
    world.forget_dead()
    assert await world.read() == world.content
    assert not world.service.open_numbers


async def test_a_store_failure_during_compaction_leaves_the_chunk_unchanged() -> None:
    world = World()
    await world.write((0, 5000), (5000, 5000))
    before = world.service.extents()
    world.store.fail_puts.append(ObjectStoreError("broken", transient=False))
    with pytest.raises(FsError):
        await pump(world.path.compactor().compact(INO, 0, ON_REQUEST), world.threads)
    assert world.service.extents() == before
    assert len(world.store.objects) == 2
    assert not world.service.open_numbers


async def test_a_compacted_copy_is_kept_if_the_commit_reply_is_lost() -> None:
    world = World()
    await world.write((0, 5000), (5000, 5000))
    real_compact = world.service.compact

    async def lose_reply(*arguments: object, **_: bool) -> int:
        await real_compact(*arguments)  # type: ignore[arg-type]
        raise FsError(errno.EIO, "the session is over")

    world.service.compact = lose_reply  # type: ignore[method-assign,assignment]
    with pytest.raises(FsError):
        await pump(world.path.compactor().compact(INO, 0, ON_REQUEST), world.threads)
    world.forget_dead()
    assert await world.read() == world.content


@pytest.mark.full
async def test_a_fragmented_file_is_compacted_when_writes_pause() -> None:
    """The mount compacts by itself, at a bounded rate, and a reader with the old chunk map still reads correctly."""
    world = World()
    ranges = [(n * 2000, 1400) for n in range(EXTENTS_PAUSED)] + [(n * 2000 + 1400, 600) for n in range(EXTENTS_PAUSED)]
    reader = StoreDataPath(world.store, world.service, SETTINGS, clock=world.clock, threads=world.threads)
    await world.write(*ranges[:EXTENTS_PAUSED])
    before = bytes(world.content)
    file = reader.file(world.service.attr())
    first = file.read(0, 10)
    assert not isinstance(first, list | tuple)
    await pump(first, world.threads)
    await world.write(*ranges[EXTENTS_PAUSED:])
    world.clock.advance(2 * PAUSE_S)

    async def compacted() -> None:
        while len(world.service.extents()) > 1:  # noqa: ASYNC110  # there is no event to wait for
            await asyncio.sleep(0)

    await pump(compacted(), world.threads)
    world.forget_dead()
    assert await world.read() == world.content
    assert await read(file, 1000, 400, world.threads) == before[1000:1400]
    assert world.path.stats()["compacted_bytes"] >= len(world.content)
    await pump(world.path.close(), world.threads)
    await pump(reader.close(), world.threads)


@pytest.mark.full
async def test_very_many_tiny_scattered_writes_are_all_stored() -> None:
    world = World()
    world.path.compacts = False
    await world.write(*[(BLOCK + 3 * n, 1) for n in range(EXTENTS_MAX + 1000)], flush=False)
    assert len(world.service.extents()) <= EXTENTS_MAX
    world.forget_dead()
    assert await world.read() == world.content
    assert not world.service.open_numbers


async def test_a_chunk_of_too_many_slices_is_compacted_and_keeps_its_holes() -> None:
    world = World()
    world.path.compacts = False
    await world.write(*[(3 * n, 1) for n in range(CHUNK_SLICES_MAX + 10)], flush=False)  # each is an inline slice
    assert len(world.service.extents()) == CHUNK_SLICES_MAX + 10
    assert await world.read() == world.content


async def test_writes_to_many_chunks_are_committed_in_parts() -> None:
    world = World()
    file = world.path.file(world.service.attr())
    for chunk in range(1, 301):
        file.write(chunk * CHUNK_BYTES, memoryview(b"x"), False)
    await pump(file.flush(), world.threads)
    assert [len(slices) for _, slices, _ in world.service.commits] == [75] * 4
    assert not file.dirty
