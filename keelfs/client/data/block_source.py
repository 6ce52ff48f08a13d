"""Reads blocks from the nearest place: memory, the disk cache, the cache group, or the store. It returns only verified data.

Rules
 - `read_now` answers on the event loop if no waiting is needed: for segments in memory, and for files in the kernel's page
   cache (read with RWF_NOWAIT). Everything else goes through worker threads.
 - Concurrent readers of a block share one fetch.
 - If a checksum fails, a cached block is dropped from the cache. A block from the store is read once more, from another copy if
   the store has one, because the damage may have happened in transit. If that fails too, the error is EIO.
 - Temporary errors of the store are retried until the deadline, then the error is EIO. A missing object is reported as
   ObjectMissing: only the reader knows whether its chunk map is still valid.
 - A presigned URL is requested when a fetch finds that it needs one, so cached blocks need none. Each reader asks for its own
   file, because files share blocks.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Executor
from functools import partial
from typing import TYPE_CHECKING, Final, TypeVar

from keelfs.base.bounded import BoundedMap
from keelfs.base.clock import Clock
from keelfs.base.errors import FsError
from keelfs.base.log import get_logger
from keelfs.base.retry import Backoff, RetryPolicy
from keelfs.base.tasks import cancel_all
from keelfs.client.blocks.memory import BlockMemory, BlockRef
from keelfs.client.blocks.settings import DataSettings
from keelfs.client.blocks.url_source import RENEWALS_MAX, Place, UrlSource
from keelfs.objects import block
from keelfs.objects.block import SEGMENT_BYTES, BlockCorrupt, Trailer
from keelfs.objects.durations import Waits
from keelfs.objects.object_store import (
    InPlaceReads,
    NowaitReads,
    ObjectMissing,
    ObjectStore,
    ObjectStoreError,
    SecondCopies,
    UrlNeeded,
)
from keelfs.objects.slices import Extent

if TYPE_CHECKING:
    from keelfs.client.blocks.block_cache import BlockCache
    from keelfs.client.group.cache_group import CacheGroup

    Buffer = bytes | bytearray | memoryview

#: A block of at most this size is fetched whole even for a small random read: the round trip costs more than the bytes.
_WHOLE_BYTES: Final = 4 * SEGMENT_BYTES
#: After this many ranged reads a block is fetched whole, if there is a disk cache to keep it.
_RANGED_MAX: Final = 8
#: A pack is fetched whole after this many fetches of its files among the last _RECENT_PACKS of all packs. Older ones do not
#: count, or random samples from a large data set would keep fetching whole packs.
_PACK_RANGED_MAX: Final = 3
_RECENT_PACKS: Final = 32
#: Segments of random reads from a cache group that stay in memory. Fresh memory for more would cost an eighth of each read.
_RECENT_RANGES: Final = 16
_TRAILERS_MAX: Final = 1024
_SHIFT: Final = 16
_MASK: Final = SEGMENT_BYTES - 1
assert 1 << _SHIFT == SEGMENT_BYTES

Loaded = TypeVar("Loaded")

_log = get_logger(__name__)


class BlockSource:
    """See the module docstring. `read_threads` runs the fetches."""

    def __init__(
        self,
        store: ObjectStore,
        settings: DataSettings,
        memory: BlockMemory,
        cache: BlockCache | None,
        read_threads: Executor,
        clock: Clock,
        urls: UrlSource | None = None,
        waits: Waits | None = None,
        group: CacheGroup | None = None,
    ) -> None:
        self._group = group
        self._waits = waits or Waits()
        self._urls = urls
        self._asking_ahead: dict[BlockRef, asyncio.Task[None]] = {}
        self._store = store
        self._settings = settings
        self._objects = settings.objects
        self._codec = settings.codec
        self._memory = memory
        self._cache = cache
        self._threads = read_threads
        self._clock = clock
        self._retry_policy = RetryPolicy(0.1, 5.0, jitter=0.5, deadline_s=settings.read_deadline_s)
        self._get_again = store.get_again if isinstance(store, SecondCopies) else store.get
        self._in_place = store if isinstance(store, InPlaceReads) else None
        nearest = cache if cache is not None else store
        self._nowait = nearest if isinstance(nearest, NowaitReads) else None
        self._scratch = memoryview(bytearray(block.object_bytes_max(settings.block_bytes)))
        self._trailers: BoundedMap[BlockRef, Trailer] = BoundedMap(_TRAILERS_MAX)
        self._ranged: BoundedMap[BlockRef, int] = BoundedMap(_TRAILERS_MAX)
        self._fetching: dict[tuple[BlockRef, int, int], asyncio.Task[Sequence[Buffer]]] = {}
        self._keeping: set[BlockRef] = set()  # see `keep`
        self._recent_packs: deque[BlockRef] = deque(maxlen=_RECENT_PACKS)
        self._recent_ranges: BoundedMap[tuple[BlockRef, int, int], Sequence[Buffer]] = BoundedMap(_RECENT_RANGES)
        self._not_on_disk: BlockRef | None = None  # the very object that was looked for last, so that one read looks once
        self.fetched_bytes = 0
        self.prefetches = 0
        self.memory_hits = self.memory_misses = 0

    def read_now(self, ref: BlockRef, start: int, length: int) -> list[Buffer] | None:
        """Return `length` bytes at `start` of a block, or None if that would have to wait."""
        known = self._from_memory(ref, start, length)
        if known is not None:
            self.memory_hits += 1
            return known
        self.memory_misses += 1
        if self._nowait is None or self._group_for(ref) is not None:
            return None
        first, last = start >> _SHIFT, (start + length - 1) >> _SHIFT
        fresh = self._from_page_cache(ref, first, last - first + 1)
        return None if fresh is None else cut(fresh, start & _MASK, length)

    async def read(
        self, ref: BlockRef, start: int, length: int, packed: Extent | None = None, place: Place | None = None, *, whole: bool
    ) -> list[Buffer]:
        """Return `length` bytes at `start` of a block. `whole`: more of the block will be needed soon, so fetch all of it. If
        the block is a pack of small files, `packed` is the file's extent in it, and `whole` means only that. `place`: of
        the extent, if it is committed."""
        renewals = 0
        while True:
            try:
                return await self._read(ref, start, length, packed, place, whole=whole)
            except UrlNeeded as error:
                renewals += 1
                if renewals > RENEWALS_MAX:
                    raise _failed(ref, error) from error
                if packed is not None and ref in self._recent_packs:
                    self._recent_packs.remove(ref)  # nothing was fetched
            if relayed := await self._retry(ref, partial(self._ask_server, ref, start, length, place)):
                return list(relayed)

    async def _ask_server(self, ref: BlockRef, start: int, length: int, place: Place | None) -> list[bytes]:
        """Get the block's URLs. If this mount may have none, return the bytes."""
        assert self._urls is not None
        if not self._urls.is_used or await self._urls.for_reading(ref, place) or place is None:
            return []
        return await self._urls.read(ref, place, start, length)

    async def _read(
        self, ref: BlockRef, start: int, length: int, packed: Extent | None, place: Place | None, *, whole: bool
    ) -> list[Buffer]:
        """One attempt at `read`. Raises UrlNeeded, so that `read` can renew the URLs and try again."""
        cached = self._from_memory(ref, start, length)
        if cached is not None:
            return cached
        first, last = start >> _SHIFT, (start + length - 1) >> _SHIFT
        wider = None  # more segments to fetch, as `_fetch` takes them
        # A request to the store costs more than a few extra bytes. So fetch the whole block if it is small, or if the read
        # needs half of it anyway. If its fetch is already under way, joining that costs no request at all.
        if ref.size <= _WHOLE_BYTES or 2 * length >= ref.size or (ref, 0, 0) in self._fetching:
            wider = (0, 0)
        elif whole:
            # The rest of a pack belongs to other files, which are perhaps never read.
            wider = (0, 0) if packed is None else self._of_pack(ref, packed)
        try:
            if wider is not None:
                try:
                    segments = await self._segments(ref, *wider, place, is_random=False)
                    return cut(segments[first - wider[0] : last + 1 - wider[0]], start & _MASK, length)
                except BlockCorrupt:
                    pass  # each segment has its own checksum, so the requested ones may still be intact
            return cut(await self._segments(ref, first, last - first + 1, place, is_random=True), start & _MASK, length)
        except BlockCorrupt as error:
            raise self._damaged(ref, error) from error

    def prefetch(self, ref: BlockRef, place: Place | None = None) -> bool:
        """Start to fetch a block that will be needed; reading it reports errors. False: it is cached or being fetched."""
        if self._memory.holds(ref) or (ref, 0, 0) in self._fetching or ref in self._asking_ahead:
            return False
        if place is not None and self._urls is not None and self._urls.is_used:
            self._asking_ahead[ref] = asyncio.create_task(self._ask_ahead(self._urls, ref, place))
            self._asking_ahead[ref].add_done_callback(_ignore_result)
        else:
            self._fetch_ahead(ref, place)
        self.prefetches += 1
        return True

    async def keep(self, ref: BlockRef, place: Place) -> bool:
        """Fetch a block, and wait while it is written to the disk cache, which may refuse it. One call for a block at a time.
        False: this mount gets no URL for it. Raises FsError or ObjectMissing."""
        self._keeping.add(ref)
        try:
            for _ in range(RENEWALS_MAX):
                try:
                    await asyncio.shield(self._fetch(ref, 0, 0, place))
                    return True
                except UrlNeeded:
                    assert self._urls is not None
                    if not await self._retry(ref, partial(self._urls.for_reading, ref, place)):
                        return False
            raise FsError(errno.EIO, f"the store refuses the URLs for {self._key(ref)}")
        except BlockCorrupt as error:
            raise self._damaged(ref, error) from error
        finally:
            self._keeping.discard(ref)

    async def close(self) -> None:
        await cancel_all([*self._asking_ahead.values(), *self._fetching.values()])

    # on the event loop

    async def _ask_ahead(self, urls: UrlSource, ref: BlockRef, place: Place) -> None:
        try:
            if await urls.for_reading(ref, place) and not self._memory.holds(ref):
                self._fetch_ahead(ref, place)
        finally:
            del self._asking_ahead[ref]

    def _of_pack(self, ref: BlockRef, extent: Extent) -> tuple[int, int]:
        """The segments to fetch for one file of a pack: its own, or all if several recent fetches were from this pack."""
        first = extent.off >> _SHIFT
        count = (extent.off + extent.length - 1 >> _SHIFT) + 1 - first
        if (ref, first, count) not in self._fetching:
            self._recent_packs.append(ref)
            if self._recent_packs.count(ref) > _PACK_RANGED_MAX:
                return 0, 0
        return first, count

    def _from_memory(self, ref: BlockRef, start: int, length: int) -> list[Buffer] | None:
        known = self._memory.segments(ref)
        segments = known[start >> _SHIFT : (start + length - 1 >> _SHIFT) + 1] if known is not None else [None]
        return None if None in segments else cut(segments, start & _MASK, length)  # type: ignore[arg-type]  # just checked

    def _from_page_cache(self, ref: BlockRef, first: int, count: int) -> list[bytes] | None:
        assert self._nowait is not None
        key = self._key(ref)
        trailer = self._trailers.get(ref)
        try:
            if trailer is None:
                start, length = self._codec.trailer_range(ref.size)
                if (got := self._nowait.read_nowait(key, start, self._scratch[:length])) <= 0:
                    return None
                trailer = self._codec.parse_trailer(bytes(self._scratch[:got]), self._objects.block(key))
                self._trailers.put(ref, trailer)
            start, length = block.segment_range(trailer, first, count)
            view = self._scratch[:length]
            if self._nowait.read_nowait(key, start, view) != length:
                return None
            segments = block.verify(trailer, first, view)
        except (BlockCorrupt, FsError):
            self._trailers.pop(ref, None)
            return None  # the slow path drops a damaged block and reads it again, or looks for a new key
        if count == 1:
            # Small reads of one place tend to be repeated; large ones are as fast from the page cache.
            self._memory.add(ref, first, segments)
        return segments

    def _fetch(self, ref: BlockRef, first: int, count: int, place: Place | None) -> asyncio.Task[Sequence[Buffer]]:
        """The task that fetches these segments, shared by all readers. count 0: the whole block."""
        wanted = (ref, first, count)
        task = self._fetching.get(wanted)
        if task is None:
            task = asyncio.get_running_loop().create_task(self._run(wanted, place))
            self._fetching[wanted] = task
        return task

    def _fetch_ahead(self, ref: BlockRef, place: Place | None) -> None:
        if (ref, 0, 0) not in self._fetching:
            task = self._fetch(ref, 0, 0, place)
            task.add_done_callback(_ignore_result)
            if self._group is not None:
                task.add_done_callback(self._group.peers.peer_timeout.read_ahead(ref))

    async def _run(self, wanted: tuple[BlockRef, int, int], place: Place | None) -> Sequence[Buffer]:
        ref, first, count = wanted
        wait = self._waits.begin()
        try:
            segments: Sequence[Buffer] | None = None if count else await self._whole_from_group(ref, place)
            if segments is None:
                with contextlib.nullcontext() if self._group is None else self._group.peers.peer_timeout.own_fetch(ref):
                    segments = await self._load(ref, first, count)
            self._memory.add(ref, first, segments)
            return segments
        finally:
            self._waits.end(wait)
            del self._fetching[wanted]

    async def _load(self, ref: BlockRef, first: int, count: int) -> Sequence[Buffer]:
        """From the disk cache or the store."""
        run = asyncio.get_running_loop().run_in_executor
        if not count:
            return await self._retry(ref, lambda: run(self._threads, self._load_whole, ref))
        segments, trailer = await self._retry(ref, lambda: run(self._threads, self._load_range, ref, first, count))
        if trailer is not None:
            self._trailers.put(ref, trailer)
        self._promote(ref)
        return segments

    async def _segments(
        self, ref: BlockRef, first: int, count: int, place: Place | None, *, is_random: bool
    ) -> Sequence[Buffer]:
        """Like `_fetch`. A group answers small reads so fast that sharing them would cost more than it saves."""
        if count and (group := self._group_for(ref)) is not None:
            recent, wanted = self._recent_ranges, (ref, first, count)
            if wanted in recent:
                return recent[wanted]
            wait = self._waits.begin()
            try:
                segments = await group.read(ref, place, first, count)
            finally:
                self._waits.end(wait)
            if segments is not None:
                if is_random and count <= 2:
                    recent.put(wanted, segments)
                else:
                    self._memory.add(ref, first, segments)
                return segments
        if self._group is not None:
            self._group.peers.peer_timeout.needed(ref)
        return await asyncio.shield(self._fetch(ref, first, count, place))

    def _group_for(self, ref: BlockRef) -> CacheGroup | None:
        """The cache group, unless the disk cache has the block."""
        if self._group is not None and self._cache is not None and ref is not self._not_on_disk:
            if self._cache.holds(self._key(ref)):
                return None
            self._not_on_disk = ref
        return self._group

    async def _whole_from_group(self, ref: BlockRef, place: Place | None) -> list[Buffer] | None:
        """A member with a weight keeps no copies of others' blocks, so that the caches add up."""
        group, cache = self._group_for(ref), self._cache
        if group is None or (found := await group.read_whole(ref, place)) is None:
            return None
        data, segments = found
        if cache is not None and ref in self._keeping:
            await asyncio.get_running_loop().run_in_executor(self._threads, cache.put, self._key(ref), (data,))
        elif cache is not None and not group.settings.weight:
            cache.add(self._key(ref), (data,))
        return segments

    def _promote(self, ref: BlockRef) -> None:
        """Fetch a whole block if small ranges of it are read repeatedly."""
        if self._cache is None:
            return
        times = self._ranged.pop(ref, 0) + 1
        if times >= _RANGED_MAX:
            self.prefetch(ref)
            return
        self._ranged.put(ref, times)

    async def _retry(self, ref: BlockRef, load: Callable[[], Awaitable[Loaded]]) -> Loaded:
        """Repeat `load` until it succeeds, fails permanently, or the deadline has passed."""
        backoff = Backoff(self._retry_policy, clock=self._clock.time)
        while True:
            try:
                return await load()
            except (ObjectMissing, UrlNeeded):
                raise
            except ObjectStoreError as error:
                if not error.transient or backoff.is_exhausted:
                    raise _failed(ref, error) from error
                await self._clock.sleep(backoff.next())

    # in worker threads

    def _load_whole(self, ref: BlockRef) -> Sequence[Buffer]:
        key = self._key(ref)
        block_id = self._objects.block(key)
        if self._cache is not None and (data := self._cache.read(key)) is not None:
            try:
                return self._codec.views(data, block_id)
            except BlockCorrupt:
                self._cache.drop(key)
        data = self._store.get(key)
        try:
            segments = self._codec.views(data, block_id)
        except BlockCorrupt:
            data = self._get_again(key)
            segments = self._codec.views(data, block_id)
        self.fetched_bytes += len(data)
        if self._cache is not None:
            (self._cache.put if ref in self._keeping else self._cache.add)(key, (data,))
        return segments

    def _load_range(self, ref: BlockRef, first: int, count: int) -> tuple[list[bytes], Trailer | None]:
        key = self._key(ref)
        block_id = self._objects.block(key)
        known = self._trailers.get(ref)
        if self._cache is not None:
            try:
                found = self._codec.read_range(partial(self._cache.read, key), block_id, first, count)
                if found is not None:
                    return found
            except BlockCorrupt:
                self._cache.drop(key)
        if segments := self._load_in_place(ref, first, count, look=False):
            return segments, None
        try:
            found = self._codec.read_range(partial(self._store.get, key), block_id, first, count, known)
        except BlockCorrupt:
            if segments := self._load_in_place(ref, first, count, look=True):
                return segments, None
            found = self._codec.read_range(partial(self._get_again, key), block_id, first, count)
        assert found is not None  # a store raises an error where the cache returns None
        self.fetched_bytes += block.segment_range(found[1], first, count)[1]
        return found

    def _load_in_place(self, ref: BlockRef, first: int, count: int, *, look: bool) -> list[bytes]:
        """Segments from an imported object; none if the block is not in one. A reference cannot replace an encrypted block."""
        key, start = self._key(ref), first << _SHIFT
        if self._in_place is None or not self._codec.is_plain(self._objects.block(key)):
            return []
        data = self._in_place.read_in_place(key, start, min(count << _SHIFT, ref.size - start), look=look) or b""
        self.fetched_bytes += len(data)
        return [data[at : at + SEGMENT_BYTES] for at in range(0, len(data), SEGMENT_BYTES)]

    def _damaged(self, ref: BlockRef, error: BlockCorrupt) -> FsError:
        _log.error("a block in the object store is damaged", key=self._key(ref), error=str(error))
        return FsError(errno.EIO, f"{self._key(ref)}: {error}")

    def _key(self, ref: BlockRef) -> str:
        return self._objects.key(ref.slice, ref.number, ref.size)


def _failed(ref: BlockRef, error: ObjectStoreError) -> FsError:
    _log.error("cannot read from the object store", wanted=str(ref), error=str(error))
    return FsError(errno.EIO, str(error))


def cut(segments: Sequence[Buffer], start: int, length: int) -> list[Buffer]:
    """`length` bytes from `start` of the first segment. Parts of segments are views."""
    parts: list[Buffer] = list(segments)
    end = start + length - SEGMENT_BYTES * (len(parts) - 1)
    if end < len(segments[-1]):
        parts[-1] = memoryview(segments[-1])[:end]
    if start:
        parts[0] = memoryview(parts[0])[start:]
    return parts


def _ignore_result(task: asyncio.Task[object]) -> None:
    """Retrieve the error of a prefetch, so that asyncio does not log it as unhandled."""
    if not task.cancelled():
        task.exception()
