"""The disk cache as a tier. It verifies what it reads, removes damaged files, and keeps what the further tiers deliver.

A fetch waits only for an earlier write of its own block. If the disks are slower than the store, some are not cached.
"""

from __future__ import annotations

import asyncio
import resource
from collections.abc import Callable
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

#: A cache group answers a random read about as fast as a thread finds that the disk lacks the block. So that is remembered.
_ABSENT_S: Final = 10.0
_ABSENT_MAX: Final = 1 << 16
#: The event loop reads and verifies at most so many bytes itself.
_SHORT_BYTES: Final = 4 * SEGMENT_BYTES


class DiskTier:
    """A Tier. `missed` is told of each fetch that goes on to `further`. Queued writes reserve `memory`."""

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
        """Verified bytes, if they are few, their file is open, and the page cache has them."""
        file = self._open.get(ref)
        if file is None or (trailer := file.trailer) is None or length > _SHORT_BYTES:
            return None
        first, count = BlockSpan(start, start + length).segments
        try:
            payload = block.verify(trailer, first, count, file.read_now(*block.segment_range(trailer, first, count)))
        except OSError:
            return None
        except BlockCorrupt:  # `read` removes the file
            self._open.forget(ref)
            return None
        self.hits += 1
        return payload[start - first * SEGMENT_BYTES :][:length]

    async def read(self, fetch: Fetch) -> BlockData:
        ref = fetch.ref
        if ref in self._writing:
            await asyncio.wait([self._writing[ref]])
        if fetch.is_whole or self._absent_until_s.get(ref, 0.0) <= self._clock.time():
            key = self._objects.key(*ref)
            found = await self._cache.run(key, partial(self._load, key, ref, fetch.span, _from_pieces(fetch)))
            if found is not None:
                self.hits += 1
                return found
        self.misses += 1
        self._missed(fetch)
        found = await self._further.read(fetch)
        if found.stored is None:
            if self._absent_until_s.get(ref, 0.0) <= self._clock.time():
                self._absent_until_s.put(ref, self._clock.time() + _ABSENT_S)
        elif fetch.is_warming:
            return found._replace(is_on_disk=bool(await self._write(ref, found.start, found.stored, is_read=False)))
        elif self._has_space:
            self._write(ref, found.start, found.stored)
        return found

    def written(self, ref: BlockRef, data: Buffer) -> None:
        """Keep an object that this process has uploaded, but only in free space: it may never be read."""
        if self._has_space:
            self._write(ref, 0, data, displaces=False)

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

    def _write(
        self, ref: BlockRef, start: int, stored: Buffer | VerifiedSegments, *, displaces: bool = True, is_read: bool = True
    ) -> asyncio.Future[bool | None]:
        key = self._objects.key(*ref)
        if isinstance(stored, VerifiedSegments):
            starts, size = stored.trailer.starts, len(stored.stored)
            pieces = [(starts[-1], stored.trailer.encoded), (starts[BlockSpan(start, start).segments[0]], stored.stored)]
            writing = self._cache.run(key, lambda disk: disk.put_pieces(key, pieces, self._objects.block(key)))
        else:
            size = len(stored)
            put = partial(CacheDisk.put, key=key, parts=(stored,), displaces=displaces, is_read=is_read)
            writing = self._cache.run(key, put)

        def ended(_: object) -> None:
            self._writing_bytes -= size
            self._memory.reserve(-size)
            if self._writing.get(ref) is writing:
                del self._writing[ref]

        self._absent_until_s.pop(ref, None)
        self._writing[ref] = writing
        self._writing_bytes += size
        self._memory.reserve(size)
        writing.add_done_callback(ended)
        return writing

    # in the disk's threads

    def _load(
        self, key: str, ref: BlockRef, span: BlockSpan, parts: tuple[BlockSpan, ...], disk: CacheDisk
    ) -> BlockData | None:
        block_id = self._objects.block(key)
        try:
            if span != (0, block_id.size):
                if (found := self._load_range(key, ref, span, disk)) is not None:
                    return found
            elif (data := disk.read(key)) is not None:
                return BlockData(0, self._codec.decode(data, block_id), is_on_disk=True)
        except BlockCorrupt:
            disk.drop(key)
        except OSError as error:
            disk.read_failed(key, error)
        for part in parts:
            try:
                if (segments := self._codec.read_range(partial(disk.read_pieces, key), block_id, *part.segments)) is None:
                    break
                return BlockData(part.start, segments.payload)
            except BlockCorrupt:
                continue  # most likely a hole: these segments were never fetched
        return None

    def _load_range(self, key: str, ref: BlockRef, span: BlockSpan, disk: CacheDisk) -> BlockData | None:
        if (opened := disk.open(key)) is None:
            return None
        file, segments = CacheFile(*opened), None
        try:
            segments = self._codec.read_range(file.read, self._objects.block(key), *span.segments)
        finally:
            stays_open = segments is not None and span.end - span.start <= _SHORT_BYTES
            self._open.leave(ref, file._replace(trailer=segments and segments.trailer), stays_open=stays_open)
        return segments and BlockData(span.start, segments.payload, is_on_disk=True)


def _from_pieces(fetch: Fetch) -> tuple[BlockSpan, ...]:
    """The spans that pieces may answer, longest first. A warm-up needs the whole object, because only that can be pinned."""
    if fetch.is_warming:
        return ()
    return (fetch.span,) if (least := fetch.least) is None else (fetch.span, least)
