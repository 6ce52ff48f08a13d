"""Finds the blocks of files, and loads them into the disk cache. Requested and learned warm-ups share one limit."""

from __future__ import annotations

import asyncio
import math
from typing import TYPE_CHECKING, Final, NamedTuple

from fuseclient.data.chunk_maps import HOLE
from fuseclient.data.memory import BlockRef
from fuseclient.data.slices import CHUNK_BYTES, ZEROS
from fuseclient.data.url_source import Place
from fuseclient.errors import FsError
from fuseclient.objects.layout import block_ranges, extent_ranges
from fuseclient.warmup.requests import NO_ROOM, RELAYED

if TYPE_CHECKING:
    from fuseclient.clock import Clock
    from fuseclient.data.block_cache import BlockCache
    from fuseclient.data.block_source import BlockSource
    from fuseclient.data.settings import DataSettings
    from fuseclient.data.slices import ChunkMap
    from fuseclient.session.slice_service import MetaSliceService

#: Loads at a time: half of the threads that fetch, so that readers never wait for a thread.
_LOADS_MAX: Final = 16
_LOADING_BYTES_MAX: Final = 64 << 20
_FULL_S: Final = 60.0


class Block(NamedTuple):
    """A block that holds `length` bytes of a range of a file, the first of them at `place`."""

    ref: BlockRef
    key: str
    place: Place
    length: int


class Blocks:
    """For one mount."""

    def __init__(
        self, service: MetaSliceService, source: BlockSource, cache: BlockCache, settings: DataSettings, clock: Clock
    ) -> None:
        self.cache = cache
        self._service = service
        self._source = source
        self._objects = settings.objects
        self._block_bytes = settings.block_bytes
        self._clock = clock
        loading_bytes = min(_LOADING_BYTES_MAX, settings.cached_bytes_max)
        self._slots = asyncio.Semaphore(max(2, min(_LOADS_MAX, loading_bytes // settings.block_bytes)))
        self._loading: dict[BlockRef, asyncio.Task[None]] = {}
        self._full_until_s = -math.inf

    @property
    def has_room(self) -> bool:
        """False for a while after the cache has refused a block."""
        return self._clock.time() >= self._full_until_s

    def is_cached(self, ref: BlockRef) -> bool:
        return self.cache.holds(self._objects.key(*ref))

    def is_loading(self, ref: BlockRef) -> bool:
        return ref in self._loading

    async def of(self, ino: int, offset: int, length: int = CHUNK_BYTES) -> list[Block]:
        """The blocks of a range within one chunk, each once. Raises FsError."""
        chunk, pos = divmod(offset, CHUNK_BYTES)
        found: dict[BlockRef, Block] = {}
        for at, amount, extent, off in extent_ranges((await self._map(ino, chunk)).extents, pos, length):
            if extent is None or extent.inline or extent.slice == ZEROS:
                continue
            for number, start, count, size in block_ranges(extent.size, off, amount, self._block_bytes):
                ref = BlockRef(extent.slice, number, size)
                place = Place(ino, chunk * CHUNK_BYTES + at + number * self._block_bytes + start - off)
                known = found.get(ref) or Block(ref, self._objects.key(*ref), place, 0)
                found[ref] = known._replace(length=known.length + count)
        return list(found.values())

    async def head(self, ino: int, length: int) -> bytes:
        """At most `length` bytes from the start of a file. Raises FsError or ObjectMissing."""
        known = await self._map(ino, 0)
        _, amount, extent, off = next(extent_ranges(known.extents, 0, length))
        if extent is None or extent.slice == ZEROS:
            return b""
        if extent.inline:
            return known.inline.get(extent.slice, b"")[off : off + amount]
        number, start, count, size = next(block_ranges(extent.size, off, amount, self._block_bytes))
        ref = BlockRef(extent.slice, number, size)
        return b"".join(await self._source.read(ref, start, count, None, Place(ino, 0), whole=False))

    async def start(self, block: Block) -> asyncio.Task[None] | None:
        """Wait for a turn, and begin to load a block. None: it is cached. The task is shared, so do not cancel it. It raises
        FsError or ObjectMissing."""
        ref = block.ref
        if ref not in self._loading and not self.cache.renew(block.key):
            await self._slots.acquire()
            if ref in self._loading:
                self._slots.release()
            else:
                self._loading[ref] = asyncio.create_task(self._load(block))
                self._loading[ref].add_done_callback(lambda task: self._loaded(ref, task))
        return self._loading.get(ref)

    async def close(self) -> None:
        tasks = list(self._loading.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _map(self, ino: int, chunk: int) -> ChunkMap:
        _, maps = await self._service.read(ino, chunk, 1)
        return maps.get(chunk, HOLE)

    async def _load(self, block: Block) -> None:
        for _ in range(2):  # the first may join a reader's fetch, whose block is only queued for the cache, or not even that
            if not await self._source.keep(block.ref, block.place):
                raise FsError(RELAYED, f"the grant allows no URL for {block.key}")
            if not self.cache.holds(block.key):
                await asyncio.to_thread(self.cache.settle)
            if self.cache.holds(block.key):
                return
        self._full_until_s = self._clock.time() + _FULL_S
        raise FsError(NO_ROOM, f"the disk cache cannot keep {block.key}")

    def _loaded(self, ref: BlockRef, task: asyncio.Task[None]) -> None:
        del self._loading[ref]
        self._slots.release()
        if not task.cancelled():
            task.exception()  # a prefetch has no one to tell: a reader of the block gets its own error
