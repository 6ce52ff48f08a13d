"""The disk cache as a tier. It verifies what it reads, removes damaged files, and caches what the later tiers return.

Blocks are written to the cache in the background. A fetch waits for such a write only if it needs the same block. If the disks
are slower than the store, some blocks are not cached.
"""

from __future__ import annotations

import asyncio
import resource
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from keelfs.base.bounded import BoundedMap
from keelfs.base.buffers import Buffer
from keelfs.base.clock import Clock
from keelfs.client.blocks.block_cache import BlockCache, CacheDisk
from keelfs.client.blocks.memory import BlockMemory, BlockRef
from keelfs.client.blocks.open_files import CacheFile, OpenCacheFiles
from keelfs.client.blocks.settings import DataSettings
from keelfs.client.blocks.tier import BlockData, BlockSpan, Fetch, Tier
from keelfs.objects import block
from keelfs.objects.block import SEGMENT_BYTES, BlockCorrupt
from keelfs.objects.codec import VerifiedSegments

#: How long a miss is remembered, so that the disk is not asked again. Asking a disk's thread for an absent block takes about as
#: long as a whole random read from a cache group.
_ABSENT_S: Final = 10.0
_ABSENT_MAX: Final = 1 << 16
#: The longest read that the event loop performs and verifies without a thread.
_SHORT_BYTES: Final = 4 * SEGMENT_BYTES


class DiskTier:
    """The Tier of the disk cache.

    It calls `missed` for each fetch that it passes to `further`, the next tier. Queued writes reserve space in `memory`.
    """

    def __init__(
        self,
        cache: BlockCache,
        further: Tier,
        settings: DataSettings,
        memory: BlockMemory,
        clock: Clock,
        missed: Callable[[Fetch], None] = lambda fetch: None,
    ) -> None:
        self._cache = cache
        self._further = further
        self._objects = settings.objects
        self._codec = settings.codec
        self._memory = memory
        self._clock = clock
        self._missed = missed
        self._writing: dict[BlockRef, asyncio.Future[bool | None]] = {}
        self._writing_bytes = 0
        self._absent_until_s: BoundedMap[BlockRef, float] = BoundedMap(_ABSENT_MAX)
        self._open = OpenCacheFiles(settings.block_bytes, resource.getrlimit(resource.RLIMIT_NOFILE)[0])
        self.hits = self.misses = 0

    def read_now(self, ref: BlockRef, start: int, length: int) -> memoryview | None:
        """Return verified bytes without blocking, or None if that is not possible.

        The range must be short and in the page cache, and the block's file must already be open.
        """
        file = self._open.get(ref)
        if file is None or (trailer := file.trailer) is None or length > _SHORT_BYTES:
            return None
        first, count = BlockSpan(start, start + length).segments
        try:
            stored = file.read_now(*block.segment_range(trailer, first, count))
            payload = block.verify(trailer, first, count, stored, is_cached=True)
        except OSError:
            return None
        except BlockCorrupt:  # the caller falls back to `read`, which removes the damaged file
            self._open.forget(ref)
            return None
        self.hits += 1
        return payload[start - first * SEGMENT_BYTES :][:length]

    async def read(self, fetch: Fetch) -> BlockData:
        ref = fetch.ref
        if ref in self._writing:
            await asyncio.wait([self._writing[ref]])
        if fetch.is_whole or self._absent_until_s.get(ref, 0.0) <= self._clock.time():
            key = self._objects.cache_key(*ref)
            block_data = await self._cache.run(key, partial(self._load, key, fetch, _piece_spans(fetch)))
            if block_data is not None:
                self.hits += 1
                return block_data
        self.misses += 1
        self._missed(fetch)
        block_data = await self._further.read(fetch)
        if block_data.stored is None:
            if self._absent_until_s.get(ref, 0.0) <= self._clock.time():
                self._absent_until_s.put(ref, self._clock.time() + _ABSENT_S)
        elif fetch.is_warming:
            return block_data._replace(is_on_disk=bool(await self._keep(fetch, block_data.start, block_data.stored)))
        elif self._has_space:
            self._keep(fetch, block_data.start, block_data.stored)
        return block_data

    def written(self, ref: BlockRef, parts: Sequence[Buffer]) -> None:
        """Cache an object that this process has uploaded. Nothing is evicted for it, because it may never be read."""
        if self._has_space:
            self._write(ref, sum(map(len, parts)), lambda key, disk: disk.put(key, parts, displaces=False))

    async def settle(self) -> None:
        """Wait for the writes that are queued."""
        if self._writing:
            await asyncio.wait(self._writing.values())

    async def close(self) -> None:
        await self.settle()
        self._open.close()

    @property
    def _has_space(self) -> bool:
        return self._writing_bytes < self._memory.limit_bytes // 4

    def _keep(self, fetch: Fetch, start: int, stored: Buffer | VerifiedSegments) -> asyncio.Future[bool | None]:
        """Offer fetched data to the cache."""
        ref, is_read = fetch.ref, not fetch.is_warming
        if isinstance(stored, VerifiedSegments):
            starts, block_id = stored.trailer.starts, self._objects.block(self._objects.cache_key(*ref))
            pieces = [(starts[-1], stored.trailer.tail), (starts[BlockSpan(start, start).segments[0]], stored.stored)]
            return self._write(ref, len(stored.stored), lambda key, disk: disk.put_pieces(key, pieces, block_id))
        return self._write(ref, len(stored), lambda key, disk: disk.put(key, (stored,), is_read=is_read))

    def _write(self, ref: BlockRef, size: int, put: Callable[[str, CacheDisk], bool]) -> asyncio.Future[bool | None]:
        """Call `put` with the block's key in a thread of its disk. It keeps `size` bytes in memory until then."""
        key = self._objects.cache_key(*ref)
        writing = self._cache.run(key, partial(put, key))

        def on_done(_: object) -> None:
            self._writing_bytes -= size
            self._memory.reserve(-size)
            if self._writing.get(ref) is writing:
                del self._writing[ref]

        self._absent_until_s.pop(ref, None)
        self._writing[ref] = writing
        self._writing_bytes += size
        self._memory.reserve(size)
        writing.add_done_callback(on_done)
        return writing

    # in the disk's threads

    def _load(self, key: str, fetch: Fetch, parts: tuple[BlockSpan, ...], disk: CacheDisk) -> BlockData | None:
        block_id = self._objects.block(key)
        try:
            if not fetch.is_whole:
                if (block_data := self._load_range(key, fetch, disk)) is not None:
                    return block_data
            elif (data := disk.read(key)) is not None:
                return BlockData(0, self._codec.decode(data, block_id, fetch.digest, is_cached=True), is_on_disk=True)
        except BlockCorrupt:
            disk.drop(key)
        except OSError as error:
            disk.read_failed(key, error)
        read_range = partial(self._codec.read_range, digest=fetch.digest, is_cached=True)
        for part in parts:
            try:
                if (segments := read_range(partial(disk.read_pieces, key), block_id, *part.segments)) is None:
                    break
                return BlockData(part.start, segments.payload)
            except BlockCorrupt:
                continue  # most likely a hole: these segments were never fetched
        return None

    def _load_range(self, key: str, fetch: Fetch, disk: CacheDisk) -> BlockData | None:
        ref, span, block_id = fetch.ref, fetch.span, self._objects.block(key)
        if (opened := disk.open(key)) is None:
            return None
        file, segments = CacheFile(*opened), None
        try:
            segments = self._codec.read_range(file.read, block_id, *span.segments, digest=fetch.digest, is_cached=True)
        finally:
            stays_open = segments is not None and span.end - span.start <= _SHORT_BYTES
            self._open.keep_or_close(ref, file._replace(trailer=segments and segments.trailer), stays_open=stays_open)
        return segments and BlockData(span.start, segments.payload, is_on_disk=True)


def _piece_spans(fetch: Fetch) -> tuple[BlockSpan, ...]:
    """Return the spans to look for in a partly cached object, longest first.

    A warm-up gets none, because only whole objects can be pinned. Nor does a fetch of a whole object without hashes, because
    its pieces cannot be compared with its digest.
    """
    if fetch.is_warming or (fetch.is_whole and fetch.digest and not block.is_hashed(fetch.digest)):
        return ()
    return (fetch.span,) if (least := fetch.least) is None else (fetch.span, least)
