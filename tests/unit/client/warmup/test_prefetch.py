"""Cache pins and learned prefetch, tested in one process."""

from __future__ import annotations

import asyncio
import errno
import io
import os
import random
import threading
import zipfile
from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
import safetensors.numpy

from keelfs.base.errors import FsError
from keelfs.client.blocks.block_cache import BlockCache, CacheDisk
from keelfs.client.blocks.cache_settings import CacheSettings
from keelfs.client.blocks.memory import BlockRef
from keelfs.client.blocks.settings import DataSettings
from keelfs.client.data.data_path import StoreDataPath
from keelfs.client.data.file_data import StoredFile
from keelfs.client.warmup import learning, models, requests
from keelfs.client.warmup.blocks import Blocks
from keelfs.client.warmup.learning import Learning
from keelfs.client.warmup.loaders import DiskLoader
from keelfs.client.warmup.models import is_model
from keelfs.client.warmup.requests import CacheAction
from keelfs.client.warmup.samples import MISSES_MIN, DirectorySamples, SamplePrefetch
from keelfs.client.warmup.warmer import DiskWarmer
from keelfs.objects.object_store import ObjectStoreError
from keelfs.protos import meta_pb2 as pb
from tests.kit.client.local_meta import ROOT
from tests.kit.client.manual_threads import ManualClock
from tests.kit.stores.memory_store import MemoryStore
from tests.kit.waiting import until
from tests.unit.client.local_slices import INO, LocalSlices

BLOCK = 1 << 19
SETTINGS = DataSettings("vol", block_bytes=BLOCK, inline_bytes=512)
MODEL = safetensors.numpy.save({"weights": np.zeros(12 * BLOCK, np.uint8)})


class Mount:
    def __init__(self, world: World, limit: int, free: float, root: int) -> None:
        self.service, clock = world.service, ManualClock()
        self.cache = BlockCache(CacheSettings(world.directories, limit, free), "id")
        self.data = StoreDataPath(world.store, self.service, SETTINGS, cache=self.cache, clock=clock)
        source = self.data.for_warming()[1]
        blocks, self.loader = Blocks(self.service, source, SETTINGS), DiskLoader(self.cache, source, SETTINGS, clock)
        self.warmer = DiskWarmer(blocks, self.loader, root)
        self.data.observer = self.learning = Learning(self.service.meta, blocks, self.loader, SETTINGS, clock)

    def open(self, ino: int = INO) -> StoredFile:
        return self.data.file(self.service.attr(ino))

    async def read(self, ino: int, *offsets: int) -> None:
        for offset in offsets:
            parts = self.open(ino).read(offset, 100)
            assert sum(map(len, parts if isinstance(parts, list | tuple) else await parts)) == 100

    async def cached(self, ino: int = INO) -> int:
        return (await self.warmer.act(CacheAction.CHECK, ino, 0)).cached

    async def wait_for_prefetch(self) -> None:
        """Wait until no prefetch is under way."""
        await until(lambda: len(asyncio.all_tasks()) == 1)

    async def close(self) -> None:
        await self.learning.close()
        await self.loader.close()
        await self.data.close()
        self.cache.close()


class World:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.directories: tuple[Path, ...] = (directory,)
        self.store, self.service = MemoryStore(), LocalSlices()
        self.mounts: list[Mount] = []

    def mount(self, limit: int = 100 * BLOCK, free: float = 0, root: int = ROOT) -> Mount:
        self.mounts.append(Mount(self, limit, free, root))
        return self.mounts[-1]

    async def write(self, contents: dict[int, bytes]) -> None:
        data = StoreDataPath(self.store, self.service, SETTINGS)
        for ino, content in contents.items():
            assert data.file(self.service.attr(ino)).write(0, memoryview(content), False) is None
        assert not await data.close()

    def whole_gets(self) -> list[str]:
        return [key for key, offset, length in self.store.gets if not offset and length is None]


@pytest.fixture
async def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[World]:
    monkeypatch.setattr(learning, "SAMPLE_BYTES_MAX", BLOCK)
    new_world = World(tmp_path)
    yield new_world
    for mount in new_world.mounts:
        await mount.close()


# pins


async def test_a_pin_prevents_eviction_by_other_mounts_that_share_the_cache(world: World) -> None:
    await world.write({INO: bytes(2 * BLOCK), INO + 1: bytes(8 * BLOCK)})
    await world.mount(5 * BLOCK).warmer.act(CacheAction.PIN, INO, 0)
    other = world.mount(5 * BLOCK)
    await other.warmer.act(CacheAction.FETCH, INO + 1, 0)
    assert other.cache.evictions
    assert other.cache.used <= 5 * BLOCK
    assert await other.cached() == 2 * BLOCK


async def test_a_shared_block_stays_cached_until_its_last_pin_is_removed(world: World) -> None:
    await world.write({INO: bytes(BLOCK)})
    await world.service.meta.change(pb.Request(copy_range=pb.CopyRange(ino=INO, ino2=INO + 1, length=BLOCK)))
    warmer = world.mount().warmer
    for ino in (INO, INO + 1):
        await warmer.act(CacheAction.PIN, ino, 0)
    assert [(await warmer.act(CacheAction.EVICT, ino, 0)).cached for ino in (INO, INO + 1)] == [BLOCK, 0]


async def test_pins_of_removed_and_overwritten_data_are_reclaimed(world: World) -> None:
    await world.write(dict.fromkeys(range(INO, INO + 3), bytes(BLOCK)) | {INO + 3: bytes(2 * BLOCK)})
    mount = world.mount(4 * BLOCK)
    for ino in range(INO, INO + 3):
        await mount.warmer.act(CacheAction.PIN, ino, 0)
    with pytest.raises(FsError) as caught:
        await mount.warmer.act(CacheAction.PIN, INO + 3, 0)
    assert caught.value.errno == requests.TOO_MANY_PINS
    await world.write({INO: os.urandom(BLOCK)})
    await world.service.meta.change(pb.Request(unlink=pb.Unlink(parent=ROOT, name=b"1")))
    # A mount of another directory cannot tell whether the pins are stale.
    await world.mount(root=ROOT + 100).warmer.sweep()
    assert len(list((world.directory / "pins").rglob(f"{ROOT}_*_0"))) == 3
    assert (await mount.warmer.act(CacheAction.PIN, INO + 3, 0)).pinned == 2 * BLOCK
    assert await mount.cached(INO + 2) == BLOCK


@pytest.mark.parametrize("code", [requests.NO_SPACE, requests.STORE_AWAY, errno.EIO])
async def test_a_failed_warm_up_reports_the_cause(world: World, code: int) -> None:
    await world.write({INO: bytes(BLOCK)})
    if code == requests.STORE_AWAY:
        world.store.fail_gets = [ObjectStoreError("away", transient=True)] * 10_000
    elif code == errno.EIO:
        world.store.objects = {key: b"x" + data[1:] for key, data in world.store.objects.items()}
    mount = world.mount(free=1 if code == requests.NO_SPACE else 0)
    with pytest.raises(FsError) as caught:
        await mount.warmer.act(CacheAction.FETCH, INO, 0)
    assert caught.value.errno == code
    assert await mount.cached() == 0


async def test_pins_are_spread_over_the_disks(world: World) -> None:
    world.directories = (world.directory / "one", world.directory / "two")
    await world.write({INO: bytes(8 * BLOCK)})
    warmer = world.mount().warmer
    answer = await warmer.act(CacheAction.PIN, INO, 0)
    assert answer.pinned == answer.cached == 8 * BLOCK
    for top in world.directories:
        assert {path.name for path in top.glob("pins/*/*/*/*/*/*")} == {path.name for path in top.glob("blocks/*/*/*/*/*/*")}
    assert (await warmer.act(CacheAction.EVICT, INO, 0)).changed == 8 * BLOCK


@pytest.mark.parametrize("action", [CacheAction.FETCH, CacheAction.PIN, CacheAction.EVICT])
async def test_a_warm_up_reports_a_cache_disk_that_is_out_of_service(
    world: World, monkeypatch: pytest.MonkeyPatch, action: CacheAction
) -> None:
    await world.write({INO: bytes(BLOCK)})
    monkeypatch.setattr(CacheDisk, "prepare", mock.Mock(side_effect=OSError(errno.EIO, "broken")))
    monkeypatch.setattr(CacheDisk, "probe", lambda _: False)
    mount = world.mount()
    await mount.cache.start()
    with pytest.raises(FsError) as caught:
        await mount.warmer.act(action, INO, 0)
    assert (caught.value.errno, world.store.gets) == (requests.DISK_OUT, [])


async def test_warm_up_and_prefetch_do_no_disk_io_on_the_event_loop(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    on_loop = []

    def watched(name: str, call: Callable[..., object], path: object, *rest: object, **options: object) -> object:
        if str(world.directory) in str(path) and threading.current_thread() is threading.main_thread():
            on_loop.append(name)
        return call(path, *rest, **options)

    await world.write({INO: MODEL})
    with monkeypatch.context() as patch:
        for name in ("open", "access", "stat", "lstat", "statvfs", "scandir", "listdir", "mkdir", "unlink", "utime"):
            patch.setattr(os, name, partial(watched, name, getattr(os, name)))
        mount = world.mount()
        await mount.cache.start()
        await mount.read(INO, *SCATTERED)
        await mount.wait_for_prefetch()
        for action in (CacheAction.FETCH, CacheAction.PIN, CacheAction.CHECK, CacheAction.EVICT):
            await mount.warmer.act(action, INO, 0)
            await mount.warmer.sweep()
    assert on_loop == []


@pytest.mark.parametrize("rest", [b"", b"fetch", b"fetch.1", b"fetch.-8388608", b"burn.0", b"fetch." + b"0" * 19])
def test_a_malformed_cache_request_xattr_fails_with_enodata(rest: bytes) -> None:
    with pytest.raises(FsError) as caught:
        requests.parse(requests.PREFIX + rest)
    assert caught.value.errno == errno.ENODATA


# models


def _zip(name: str) -> bytes:
    with zipfile.ZipFile(buffer := io.BytesIO(), "w") as archive:
        archive.writestr(name, b"x")
    return buffer.getvalue()


def test_model_files_are_recognized_by_their_first_bytes() -> None:
    old_torch = b"\x80\x02\x8a\x0a" + 0x1950A86A20F9469CFC6C.to_bytes(10, "little") + b"."
    assert all(map(is_model, (MODEL[:512], b"GGUF\3\0\0\0", _zip("model/data.pkl"), old_torch, b"\x89HDF\r\n\x1a\n")))
    assert not any(map(is_model, (b"", bytes(512), _zip("photos/1.jpg"), b'{"json": 1}', b"SQLite format 3\0")))


SCATTERED = (9 * BLOCK + 1, 4 * BLOCK + 1, 7 * BLOCK + 1)


async def test_scattered_reads_of_a_model_load_all_of_it_once(world: World) -> None:
    await world.write({INO: MODEL})
    mount = world.mount()
    await mount.read(INO, *SCATTERED)
    await mount.wait_for_prefetch()
    assert await mount.cached() == len(MODEL)
    assert sorted(world.whole_gets()) == sorted(world.store.objects)


@pytest.mark.parametrize(
    ("contents", "offsets", "limit"),
    [(bytes(len(MODEL)), SCATTERED, 100), (MODEL, SCATTERED[:2], 100), (MODEL, SCATTERED, 12)],
    ids=["no model", "two blocks", "too large"],
)
async def test_model_prefetch_skips_other_file_types_barely_read_files_and_huge_files(
    world: World, contents: bytes, offsets: tuple[int, ...], limit: int
) -> None:
    await world.write({INO: contents})
    mount = world.mount(limit * BLOCK)
    await mount.read(INO, *offsets)
    await mount.wait_for_prefetch()
    assert world.whole_gets() == []


async def test_a_paused_prefetch_resumes_at_the_next_miss(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(models, "AHEAD_BYTES", 7 * BLOCK)
    await world.write({INO: MODEL})
    mount = world.mount()
    await mount.read(INO, *SCATTERED)
    await until(lambda: len(world.whole_gets()) >= 7)
    await mount.read(INO, 11 * BLOCK + 1)
    await mount.wait_for_prefetch()
    assert await mount.cached() == len(MODEL)


async def test_the_last_close_cancels_the_prefetch(world: World) -> None:
    await world.write({INO: MODEL})
    mount = world.mount()
    for offset in SCATTERED:
        mount.learning.missed(mount.open(), offset, BlockRef(99, offset // BLOCK, BLOCK))
    mount.open().close()
    await mount.wait_for_prefetch()
    assert world.store.gets == []


# samples


@pytest.mark.parametrize("reads", [MISSES_MIN - 1, MISSES_MIN + 1])
async def test_many_misses_in_a_directory_load_the_files_that_follow(world: World, reads: int) -> None:
    await world.write(dict.fromkeys(range(INO, INO + 40), bytes(1000)))
    mount = world.mount()
    for ino in range(INO, INO + reads):
        await mount.read(ino, 0)
    await mount.wait_for_prefetch()
    assert len(set(world.whole_gets())) == (40 if reads > MISSES_MIN else reads)


@pytest.mark.parametrize(("reads", "is_shared", "loads"), [(200, False, False), (300, False, True), (50, True, True)])
async def test_shuffled_reads_start_a_prefetch_after_fewer_misses_in_a_cache_group(
    reads: int, is_shared: bool, loads: bool
) -> None:
    blocks = mock.Mock(known=mock.Mock(return_value=[]), fetch_maps=mock.AsyncMock())
    prefetch = SamplePrefetch(mock.Mock(), blocks, mock.Mock(is_shared=is_shared, capacity_bytes=1 << 40), ManualClock(), 0)
    with mock.patch.object(prefetch, "_sizes", return_value=[(ino, 100_000) for ino in range(1600)]):
        for ino in random.Random(0).sample(range(1600), reads):
            prefetch.missed(ROOT, ino, 100_000)
        await until(lambda: len(asyncio.all_tasks()) == 1)
    assert blocks.known.called == loads


@pytest.mark.parametrize(
    ("missed", "burst_size", "loads"),
    [(range(0, 2000, 40), 1, True), (range(1500), 500, True), (random.Random(0).sample(range(20_000), 500), 1, False)],
    ids=["one miss for each pack", "bursts", "shuffled"],
)
async def test_a_large_directory_is_prefetched_early_only_if_its_files_are_read_in_order(
    missed: Sequence[int], burst_size: int, loads: bool
) -> None:
    blocks = mock.Mock(known=lambda _: [], fetch_maps=mock.AsyncMock())
    prefetch = SamplePrefetch(mock.Mock(), blocks, mock.Mock(capacity_bytes=1 << 40), ManualClock(), 0)
    sizes = [(ino, 100_000) for ino in range(20_000)]
    with mock.patch.object(prefetch, "_sizes", side_effect=lambda _, limit: sizes if limit >= len(sizes) else None):
        for count, ino in enumerate(missed, 1):
            prefetch.missed(ROOT, ino, 100_000)
            if not count % burst_size:
                await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})
    assert blocks.fetch_maps.called == loads


def _samples(count: int) -> DirectorySamples:
    samples = DirectorySamples(done=bytearray(count), total_bytes=10_000 * count)
    samples.inodes.extend(range(count))
    samples.sizes.extend([10_000] * count)
    return samples


def _misses(samples: DirectorySamples, order: list[int], *, any_order: bool) -> tuple[int, list[int]]:
    """Read the files in `order`. Return the number of misses, and the prefetched files."""
    misses, loaded = 0, []
    for ino in order:
        if not samples.done[ino]:
            misses += 1
            loaded += samples.window(ino, 1000, any_order=any_order)
    return misses, loaded


@pytest.mark.full
def test_prefetch_for_a_random_reader_misses_few_files_and_loads_none_twice() -> None:
    misses, loaded = _misses(_samples(50_000), random.Random(0).sample(range(50_000), 50_000), any_order=True)
    assert misses < 1000
    assert len(loaded) == len(set(loaded))


def test_a_data_set_larger_than_the_cache_is_prefetched_only_for_in_order_reads() -> None:
    assert _misses(_samples(50_000), random.Random(0).sample(range(50_000), 5000), any_order=False) == (5000, [])
    assert _misses(_samples(50_000), list(range(20_000, 50_000)), any_order=False)[0] < 40


def test_slightly_reordered_misses_at_the_start_of_each_pack_count_as_in_order() -> None:
    order = [first + file for first in range(0, 2000, 400) for file in (2, 0, 1)]
    assert _misses(_samples(50_000), order, any_order=False)[1]
