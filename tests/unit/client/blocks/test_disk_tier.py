"""The disk cache as a tier: what it keeps, and that neither damage nor holes reach a reader."""

from __future__ import annotations

import asyncio
import dataclasses
import errno
import os
from collections.abc import AsyncIterator, Awaitable
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from keelfs.base.clock import LoopClock
from keelfs.base.tasks import result_of
from keelfs.client.blocks.block_cache import BlockCache
from keelfs.client.blocks.cache_settings import CacheSettings
from keelfs.client.blocks.disk.health import ERROR, DiskHealth
from keelfs.client.blocks.disk_tier import DiskTier
from keelfs.client.blocks.memory import BlockMemory, BlockRef
from keelfs.client.blocks.open_files import CacheFile
from keelfs.client.blocks.settings import DataSettings
from keelfs.client.blocks.tier import BlockData, BlockSpan, Fetch
from keelfs.client.data.data_path import StoreDataPath
from keelfs.objects.block import SEGMENT_BYTES
from keelfs.objects.codec import Codec
from keelfs.objects.compression import Compression
from keelfs.protos import meta_pb2 as pb
from tests.kit.stores.memory_store import MemoryStore
from tests.unit.client.local_slices import INO, LocalSlices

BLOCK = 16 * SEGMENT_BYTES
CONTENT = b"".join(b"%15d\n" % number for number in range(2 * BLOCK // 16))
every_codec = pytest.mark.parametrize(
    "codec", [Codec(), Codec(Compression.LZ4, lambda _: bytes(32))], ids=["plain", "compressed and encrypted"]
)


class Disk:
    """A store with a disk cache. Each call uses a new data path on the same cache, as a new process would."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.store, self.service = MemoryStore(), LocalSlices()
        self.settings = DataSettings("vol", block_bytes=BLOCK, inline_bytes=512)
        self.cache = BlockCache(CacheSettings((directory,), 1 << 30), "x")

    async def write(self, data: bytes, codec: Codec | None = None) -> None:
        self.settings = dataclasses.replace(self.settings, codec=codec or Codec())
        path = StoreDataPath(self.store, self.service, self.settings, cache=self.cache)
        path.file(self.service.attr()).write(0, memoryview(data), False)
        assert not await path.close()

    async def fetches(self, offset: int, size: int, ino: int = INO, base: int = 0) -> bool:
        """Whether a read needs the store. The file has CONTENT from `base` on."""
        path, gets = StoreDataPath(self.store, self.service, self.settings, cache=self.cache), len(self.store.gets)
        parts = await result_of(path.file(self.service.attr(ino)).read(offset, size))
        await path.close()
        assert b"".join(parts) == CONTENT[base + offset :][:size]
        return len(self.store.gets) > gets

    def damage(self) -> None:
        """Change one byte in each cached first block of a slice."""
        for path in self.directory.rglob("*_0_*"):
            path.write_bytes(path.read_bytes().replace(b"  5000\n", b"  5001\n"))


@pytest.fixture
async def disk(tmp_path: Path) -> AsyncIterator[Disk]:
    disk = Disk(tmp_path)
    yield disk
    disk.cache.close()


@pytest.mark.parametrize(("offset", "size"), [(0, len(CONTENT)), (80_000, 100)], ids=["whole", "piece"])
async def test_the_disk_cache_serves_reads_and_refetches_damaged_blocks(disk: Disk, offset: int, size: int) -> None:
    await disk.write(CONTENT)
    assert [await disk.fetches(offset, size) for _ in range(2)] == [True, False]
    disk.damage()
    assert [await disk.fetches(offset, size) for _ in range(2)] == [True, False]


@pytest.mark.parametrize(("code", "scores"), [(errno.EIO, [ERROR]), (errno.ENOMEM, [])], ids=["EIO", "ENOMEM"])
async def test_a_failed_read_of_a_range_counts_as_an_error_and_not_as_damage(disk: Disk, code: int, scores: list[int]) -> None:
    await disk.write(CONTENT)
    assert await disk.fetches(0, len(CONTENT))
    with (
        mock.patch.object(CacheFile, "read", side_effect=OSError(code, "failed")),
        mock.patch.object(DiskHealth, "record_fault") as blame,
    ):
        assert await disk.fetches(80_000, 100)
    assert [call.args[0] for call in blame.call_args_list] == scores
    assert await disk.fetches(0, BLOCK) == (code == errno.EIO)  # only then is the file removed


async def test_written_blocks_are_cached_on_disk_only_if_smaller_than_the_block_size(disk: Disk) -> None:
    await disk.write(CONTENT[: BLOCK + 9000])
    assert not await disk.fetches(BLOCK, 9000)
    assert await disk.fetches(1, 9000)


@every_codec
async def test_the_files_of_a_pack_are_cached_individually(disk: Disk, codec: Codec) -> None:
    """The cache file with the pieces has holes, which must not be mistaken for data."""
    await disk.write(CONTENT[:BLOCK], codec)
    bases = {INO + 1: 100_000, INO + 2: 500_000, INO + 3: 900_000}
    for ino, base in bases.items():
        await disk.service.meta.change(pb.Request(copy_range=pb.CopyRange(ino=INO, offset=base, ino2=ino, length=50_000)))
    for is_first in (True, False):
        assert [await disk.fetches(0, 50_000, ino, base) for ino, base in bases.items()] == [is_first] * 3
    assert all(length is not None for _, _, length in disk.store.gets)


@every_codec
async def test_a_block_that_came_in_pieces_is_not_fetched_again_whole(disk: Disk, codec: Codec) -> None:
    """With many streams a mount fetches parts of blocks. The next epoch may have fewer streams."""
    await disk.write(CONTENT[:BLOCK], codec)
    for quarter in range(4):
        assert await disk.fetches(quarter * BLOCK // 4 + 1, BLOCK // 4 - 1)
    assert not await disk.fetches(0, BLOCK)


@every_codec
@pytest.mark.parametrize("is_conda", [False, True])
async def test_further_small_reads_of_a_cached_block_need_no_thread_and_are_verified(
    disk: Disk, codec: Codec, is_conda: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "RWF_NOWAIT", 0, raising=False)  # some file systems refuse it
    monkeypatch.setattr("keelfs.objects.local_dir._RWF_NOWAIT", 0)
    if is_conda:
        monkeypatch.delattr(os, "RWF_NOWAIT")
    await disk.write(CONTENT[:BLOCK], codec)
    assert await disk.fetches(0, BLOCK)
    path = StoreDataPath(disk.store, disk.service, disk.settings, cache=disk.cache)
    file = path.file(disk.service.attr())
    await result_of(file.read(900_000, 10))
    assert file.read(SEGMENT_BYTES - 5, 4096) == [CONTENT[SEGMENT_BYTES - 5 :][:4096]]
    with next(disk.directory.rglob("*_0_*")).open("r+b") as cached:
        cached.write(b"damage")
    assert b"".join(await file.read(1, 10)) == CONTENT[1:11]
    await path.close()


async def test_fetched_blocks_are_cached_on_disk_unless_the_write_queue_is_full(disk: Disk) -> None:
    put_keys: list[str] = []

    async def read(fetch: Fetch) -> BlockData:
        return BlockData(0, memoryview(CONTENT)[:BLOCK], CONTENT[:BLOCK])

    async def absent() -> None:
        return None

    def run(key: str, work: partial[bool]) -> Awaitable[bool | None]:
        """A cache that has nothing, and whose writes never end."""
        if work.func == tier._load:
            return absent()
        work(SimpleNamespace(put=lambda key, parts, **_: put_keys.append(key)))
        return asyncio.get_running_loop().create_future()

    tier = DiskTier(SimpleNamespace(run=run), SimpleNamespace(read=read), disk.settings, BlockMemory(16 * BLOCK), LoopClock())
    for number in range(6):
        await tier.read(Fetch(BlockRef(1, number, BLOCK), BlockSpan(0, BLOCK), None))
    assert len(put_keys) == 4  # the last two find the queue full
