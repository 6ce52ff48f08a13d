"""Packs of small extents that share a slice: how they are formed, uploaded, truncated, retried, committed and read."""

from __future__ import annotations

import errno
import random

import pytest

from keelfs.base.errors import FsError
from keelfs.client.blocks.settings import DataSettings
from keelfs.client.data.dirty import DirtyFile
from keelfs.client.data.dirty_extent import PACK_EXTENTS_MAX, DirtyExtent, Pack
from keelfs.objects.block import SEGMENT_BYTES
from keelfs.objects.object_store import ObjectStoreFull
from keelfs.objects.slices import CHUNK_BYTES, INLINE_REACH
from tests.kit.client.manual_threads import read
from tests.kit.stores.memory_store import MemoryStore
from tests.unit.client.data.manual_mount import ManualMount
from tests.unit.client.local_slices import LocalSlices

BLOCK = 4 * SEGMENT_BYTES
INLINE = 512
FAR = INLINE * INLINE_REACH


def closed(*writes: tuple[int, int], chunk: int = 0) -> DirtyFile:
    """Write distinct bytes at each (pos, length) of a new dirty file, close its extents, and return the file."""
    dirty = DirtyFile(BLOCK, INLINE)
    for fill, (pos, length) in enumerate(writes, 1):
        dirty.write(chunk, pos, memoryview(bytes([fill % 256]) * length))
    dirty.close_all()
    return dirty


def packs(dirty: DirtyFile) -> list[Pack]:
    """All packs, in the order of commit."""
    return list(dict.fromkeys(extent.pack for extent in dirty.closed() if extent.pack is not None))


def payload(pack: Pack) -> bytes:
    block = pack.blocks[0]
    assert block is not None
    return block


def test_small_extents_are_packed_back_to_back_in_file_order() -> None:
    dirty = closed((FAR + 5000, 30), (FAR, 20), (FAR + 1000, 10))
    (pack,) = packs(dirty)
    assert payload(pack) == b"\2" * 20 + b"\3" * 10 + b"\1" * 30
    assert [(extent.pos, extent.off, extent.use) for extent in dirty.closed()] == [
        (FAR, 0, 20),
        (FAR + 1000, 20, 10),
        (FAR + 5000, 30, 30),
    ]
    assert dirty.ready == [(pack, 0)]
    assert not any(extent.is_inline for extent in dirty.closed())


def test_inline_large_and_lone_extents_are_not_packed() -> None:
    """A large extent is one whose full blocks are already queued for upload."""
    dirty = closed((0, 100), (FAR, BLOCK + 1), (FAR + 3 * BLOCK, 9))
    assert packs(dirty) == []
    assert [(type(upload), number) for upload, number in dirty.ready] == [(DirtyExtent, 0), (DirtyExtent, 1), (DirtyExtent, 0)]
    assert [extent.is_inline for extent in sorted(dirty.closed(), key=lambda extent: extent.pos)] == [True, False, False]


def test_a_pack_never_spans_chunks() -> None:
    dirty = DirtyFile(BLOCK, INLINE)
    for chunk in (1, 2):
        for pos in (0, 100):
            dirty.write(chunk, pos, memoryview(b"x"))
    dirty.close_all()
    assert [{extent.chunk for extent in pack.extents} for pack in packs(dirty)] == [{1}, {2}]


def test_a_pack_is_one_block_at_most() -> None:
    half = BLOCK // 2
    dirty = closed(*[(FAR + n * BLOCK, half) for n in range(5)])
    assert [pack.size for pack in packs(dirty)] == [BLOCK, BLOCK]
    assert [extent.pack is None for extent in dirty.closed()] == [False] * 4 + [True]


def test_a_pack_fits_in_a_commit() -> None:
    dirty = closed(*[(2 * n, 1) for n in range(2 * PACK_EXTENTS_MAX)], chunk=1)
    assert [len(pack.extents) for pack in packs(dirty)] == [PACK_EXTENTS_MAX, PACK_EXTENTS_MAX]


def test_a_pack_lives_as_long_as_one_of_its_extents() -> None:
    dirty = closed((0, 50), (1000, 50), (2000, 50), chunk=1)
    (pack,) = packs(dirty)
    freed, dropped = dirty.cut(CHUNK_BYTES + 1020)
    assert (freed, [extent.pos for extent in dropped]) == (0, [2000])
    assert [(extent.pos, extent.off, extent.use) for extent in dirty.closed()] == [(0, 0, 50), (1000, 50, 20)]
    assert (pack.size, pack.gone) == (150, False)
    dirty.cut(CHUNK_BYTES)
    assert pack.gone
    assert not dirty


class World(ManualMount):
    def __init__(self, block_bytes: int = BLOCK, store: MemoryStore | None = None, service: LocalSlices | None = None) -> None:
        settings = DataSettings("vol", block_bytes=block_bytes, inline_bytes=INLINE, buffer_bytes=60 * BLOCK)
        super().__init__(settings, store, service)
        self.file = self.open()

    async def read(self, offset: int, size: int) -> bytes:
        return await read(self.file, offset, size, self.threads)

    def scatter(self, count: int, length: int = 1000, stride: int = 3000) -> bytearray:
        """Make `count` small writes from the start of the second chunk, and return the expected contents from there on."""
        content = bytearray(count * stride)
        for n in range(count):
            data = bytes([n % 255 + 1]) * length
            self.file.write(CHUNK_BYTES + n * stride, memoryview(data), False)
            content[n * stride : n * stride + length] = data
        return content[: (count - 1) * stride + length]

    @property
    def dirty_bytes(self) -> int:
        return self.path.stats()["dirty_bytes"]


async def test_random_small_writes_cost_few_objects_and_commits() -> None:
    world = World()
    rng = random.Random(1)
    content = bytearray(8 << 20)
    for n in range(500):
        offset = rng.randrange(FAR, len(content) - 4096)
        data = bytes([n % 255 + 1]) * 4096
        content[offset : offset + 4096] = data
        world.file.write(offset, memoryview(data), False)
    content = content[: world.file.size]
    await world.do(world.file.flush())
    assert world.store.puts <= 2_048_000 // BLOCK + 3
    assert len(world.service.commits) == 1
    assert world.dirty_bytes == 0
    assert await world.read(0, len(content)) == content


async def test_a_pack_is_never_split_across_commits() -> None:
    world = World()
    content = world.scatter(2 * PACK_EXTENTS_MAX + 50, 10, 30)
    await world.do(world.file.flush())
    assert [len(slices) for _, slices, _ in world.service.commits] == [PACK_EXTENTS_MAX, PACK_EXTENTS_MAX + 50]
    assert await world.read(CHUNK_BYTES, len(content)) == content


@pytest.mark.parametrize("jobs", [0, 1])
async def test_a_pack_truncated_away_before_its_commit_leaves_no_object(jobs: int) -> None:
    world = World()
    world.scatter(5)
    world.service.refuse = errno.EDQUOT
    if jobs:
        with pytest.raises(FsError):
            await world.do(world.file.flush())
        assert len(world.store.objects) == 1
    await world.do(world.file.truncate(CHUNK_BYTES))
    await world.do(world.path.close())
    assert world.store.objects == {}
    assert world.service.commits == []
    assert world.dirty_bytes == 0


async def test_a_partly_truncated_pack_commits_its_remaining_extents() -> None:
    world = World()
    content = world.scatter(5)
    world.service.refuse = errno.EDQUOT
    with pytest.raises(FsError):
        await world.do(world.file.flush())
    await world.do(world.file.truncate(CHUNK_BYTES + 3500))
    await world.do(world.file.flush())
    ((_, slices, _),) = world.service.commits
    assert [(piece.pos, piece.off, piece.length, piece.size) for piece in slices] == [
        (0, 0, 1000, 5000),
        (3000, 1000, 500, 5000),
    ]
    assert world.store.puts == 1
    world.file.refresh(world.service.attr())
    assert await world.read(CHUNK_BYTES, 9000) == content[:3500]


async def test_a_pack_whose_upload_fails_stays_readable_and_is_retried() -> None:
    world = World()
    content = world.scatter(5)
    world.store.fail_puts = [ObjectStoreFull("no room")]
    with pytest.raises(FsError, match="ENOSPC"):
        await world.do(world.file.flush())
    assert world.dirty_bytes == 0  # failed data must not use the buffer and block the writers of other files
    with pytest.raises(FsError):
        world.file.write(0, memoryview(b"more"), False)
    assert await world.read(CHUNK_BYTES, len(content)) == content
    await world.do(world.file.flush())
    assert world.store.puts == 1
    assert world.dirty_bytes == 0
    assert not world.file.dirty
    assert await world.read(CHUNK_BYTES, len(content)) == content


async def test_truncating_away_a_failed_pack_clears_its_error() -> None:
    world = World()
    world.scatter(5)
    world.store.fail_puts = [ObjectStoreFull("no room")]
    with pytest.raises(FsError):
        await world.do(world.file.flush())
    await world.do(world.file.truncate(CHUNK_BYTES + 1))
    with pytest.raises(FsError):
        world.file.write(0, memoryview(b"x"), False)  # one extent is left
    await world.do(world.file.truncate(0))
    world.file.write(0, memoryview(b"x"), False)
    await world.do(world.file.flush())
    assert world.store.objects == {}


async def test_an_uploaded_but_uncommitted_pack_is_read_from_the_store() -> None:
    world = World()
    content = world.scatter(5)
    world.service.refuse = errno.EDQUOT
    with pytest.raises(FsError):
        await world.do(world.file.flush())
    assert world.dirty_bytes == 0
    assert await world.read(CHUNK_BYTES, len(content)) == content
    assert world.store.gets


async def test_a_pack_discarded_at_close_leaves_no_object() -> None:
    world = World()
    world.scatter(5)
    world.service.refuse = errno.EDQUOT
    with pytest.raises(FsError):
        await world.do(world.file.flush())
    await world.do(world.file.close())
    assert world.store.objects == {}
    assert world.dirty_bytes == 0


async def test_newer_writes_override_an_uncommitted_pack() -> None:
    world = World()
    content = world.scatter(5)
    world.service.refuse = errno.EDQUOT
    with pytest.raises(FsError):
        await world.do(world.file.flush())
    for offset in (500, 3100):
        world.file.write(CHUNK_BYTES + offset, memoryview(b"new" * 50), False)
        content[offset : offset + 150] = b"new" * 50
    await world.do(world.file.flush())
    assert await world.read(CHUNK_BYTES, len(content)) == content
    assert len(world.service.committed) == 2


async def test_a_large_pack_is_read_in_part_or_whole() -> None:
    """A few segments are fetched by range. Many segments cost one request, and not one each."""
    world = World(4 * BLOCK)
    content = world.scatter(4 * BLOCK // 4096, 4096, 5000)
    await world.do(world.file.flush())
    assert world.store.puts == 1
    for offset, size, requests, at_most in ((500_050, 100, 2, 2), (0, 20_000, 2, 2), (100_000, 500_000, 1, 17)):
        reader = World(4 * BLOCK, world.store, world.service)
        world.store.gets.clear()
        assert await reader.read(CHUNK_BYTES + offset, size) == content[offset : offset + size]
        assert len(world.store.gets) == requests
        assert sum(length or 4 * BLOCK for _, _, length in world.store.gets) < at_most * SEGMENT_BYTES
