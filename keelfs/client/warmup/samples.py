"""Loads the small files of a directory into the disk cache while programs read many of them.

Each cache miss loads a *window*: a number of files that follow the missed file in inode order. That is the order in which the
files were written, and so the order of their packs. The window grows with the number of the mount's misses. Only misses trigger
loads, so prefetching stops when the readers do. No file is loaded twice.

A program that reads in another order may be one of many workers of a distributed job, and need only a small part of the files.
So prefetching for it begins only once its misses have fetched a quarter of the directory's bytes. This condition does not apply
in a cache group, which loads for all workers together. Prefetching for such a program stops once half of the cache's size has
been loaded. Otherwise a data set that is larger than the cache would evict its own files before they are read.

Choosing a window needs a *survey*: the sizes of the directory's files, from a complete listing. If the listing is not cached,
the number of misses in the directory limits how many entries may be listed. A *credit* also limits listing in all directories
together: each listed entry spends credit, and each prefetched file earns some back.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import stat
from array import array
from bisect import bisect_right
from collections import OrderedDict, deque
from dataclasses import dataclass, field
from typing import Final

from keelfs.base.bounded import Recent
from keelfs.base.clock import Clock
from keelfs.base.credit import Credit
from keelfs.base.errors import FsError
from keelfs.base.tasks import BackgroundTasks
from keelfs.client.attr import parse, size_of
from keelfs.client.blocks.memory import BlockRef
from keelfs.client.files.listings import PAGE_ENTRIES, page_request
from keelfs.client.lease.packer import PACK_MAX
from keelfs.client.session.meta_api import MetaApi
from keelfs.client.warmup.blocks import Blocks
from keelfs.client.warmup.loaders import Loader
from keelfs.objects.block import SEGMENT_BYTES

SAMPLE_BYTES_MAX: Final = 16 << 20
#: Nothing is loaded before the mount has missed this many files without a pause. The directory itself must have had at least
#: two misses.
MISSES_MIN: Final = 32
_PAUSE_S: Final = 10.0
#: After this time without a miss, the mount forgets what it has loaded.
_FORGET_S: Final = 600.0
_FILES_PER_MISS: Final = 4
_WINDOW_FILES_MAX: Final = 1024
_WINDOW_BYTES_MAX: Final = 64 << 20
_IN_ORDER: Final = 3  # this many sequential misses in a row indicate a sequential reader
#: For a reader in random order, a mount loads at most this many times the bytes that the misses have cost.
_AMPLIFICATION_MAX: Final = 4
_LISTED_MAX: Final = 1 << 20  # files of one directory
#: Maps the number of reads in a directory to the number of entries that may be listed. The thresholds are far apart, because
#: each attempt lists the directory from its start.
_LISTED_AT: Final = {MISSES_MIN: 512, 128: 16 << 10, 1024: 128 << 10, 8192: _LISTED_MAX}
_ASCENDING_MIN: Final = 8  # replaces _IN_ORDER while the directory is not listed, and only inode numbers show the order
_UNUSED_MAX: Final = 2 * _LISTED_MAX  # the limit of the credit, in listed entries
_SURVEYED_FILES_MAX: Final = 4 << 20  # the limit for all directories together; each file takes 13 bytes
_DIRECTORIES_MAX: Final = 20_000
_PACKS_MAX: Final = 8192
_WAITING_MAX: Final = 256  # the most misses that may wait to be processed
_MAPS_AT_ONCE: Final = 64
_REGULAR: Final = stat.S_IFREG >> 12


@dataclass(slots=True)
class DirectorySamples:
    """The small files of a directory, by ascending inode, and which of them have been prefetched. Pure logic."""

    inodes: array[int] = field(default_factory=lambda: array("Q"))
    sizes: array[int] = field(default_factory=lambda: array("I"))
    done: bytearray = field(default_factory=bytearray)
    total_bytes: int = 0
    last: int = 0  # the position after the last miss
    ahead: int = 0  # the position after the last window
    in_order: int = 0

    def window(self, ino: int, files: int, *, any_order: bool) -> list[int]:
        """Record a miss of `ino`, and return the inodes among the next `files` files that are not loaded yet."""
        start = bisect_right(self.inodes, ino)
        self._note_order(start)
        if not any_order and self.in_order < _IN_ORDER:
            return []
        to_load, size = [], 0
        for index in range(start, min(start + files, len(self.inodes))):
            size += self.sizes[index]
            if size > _WINDOW_BYTES_MAX:
                break
            self.ahead = index + 1
            if not self.done[index]:
                self.done[index] = True
                to_load.append(self.inodes[index])
        return to_load

    def _note_order(self, start: int) -> None:
        """Count consecutive misses that follow the inode order.

        Small jumps are tolerated, because a sequential reader may miss only one file of each pack, and its threads may overtake
        each other.
        """
        step = start - self.last
        is_near = abs(step) <= 2 or (abs(step) - 2) * self.total_bytes <= PACK_MAX * len(self.inodes)
        if is_near and step <= 0:
            return
        follows = is_near or (self.in_order >= _IN_ORDER and self.last <= start <= self.ahead + 2)
        self.in_order = self.in_order + 1 if follows else 0
        self.last = start


@dataclass(slots=True)
class _Misses:
    """The misses in one directory."""

    last: int = 0  # the inode of the last miss
    cost_bytes: int = 0
    ascending: int = 0  # consecutive misses with ascending inodes
    reads: int = 0  # the estimated number of files read since the last complete listing
    tried: int = 0  # the limit of the last listing that was cut short

    def add(self, ino: int, size: int) -> None:
        """Count a miss. A sequential reader misses only one file of each pack, so the files in between count as read too."""
        self.ascending = self.ascending + 1 if ino > self.last else 0
        self.reads += min(ino - self.last, PACK_MAX // (size + 1) + 1) if self.ascending > _ASCENDING_MIN else 1
        self.cost_bytes += size + SEGMENT_BYTES  # a fetch from a pack is rounded to segments
        self.last = ino

    def take_listing(self) -> int:
        """Return how many entries may be listed now, or 0 if a listing with that limit has been tried already."""
        previous_limit = self.tried
        self.tried = max([entries for reads, entries in _LISTED_AT.items() if reads <= self.reads], default=0)
        return self.tried if self.tried > previous_limit else 0


class SamplePrefetch:
    """Prefetches small files near those that miss the cache. Files of at most `inline_bytes` never have blocks."""

    def __init__(self, meta: MetaApi, blocks: Blocks, loader: Loader, clock: Clock, inline_bytes: int) -> None:
        self._loader = loader
        self._meta = meta
        self._blocks = blocks
        self._clock = clock
        self._inline_bytes = inline_bytes
        self._directories: Recent[int, _Misses] = Recent(_DIRECTORIES_MAX)
        self._surveys: OrderedDict[int, DirectorySamples] = OrderedDict()
        self._surveyed_files = 0
        self._credit = Credit(_UNUSED_MAX, _UNUSED_MAX)  # how many more entries may be listed
        self._started: Recent[BlockRef, bool] = Recent(_PACKS_MAX)  # avoids loading a pack again for each of its files
        # (directory, missed file, the directory's misses).
        self._waiting: deque[tuple[int, int, _Misses]] = deque(maxlen=_WAITING_MAX)
        self._misses = 0
        self._missed_s = -math.inf
        self._loaded_bytes = 0
        self._tasks = BackgroundTasks()

    def missed(self, directory: int, ino: int, size: int) -> None:
        """Count a cache miss of `size` bytes of a small file, and prefetch in its directory after several."""
        now_s = self._clock.time()
        if now_s - self._missed_s > _FORGET_S:
            self._surveys.clear()
            self._started.clear()
            self._directories.clear()
            self._credit.earn(_UNUSED_MAX)
            self._surveyed_files = self._loaded_bytes = 0
        misses = self._directories.get(directory) or _Misses()
        if (last := misses.last) == ino:
            return
        misses.add(ino, size)
        self._directories.put(directory, misses)
        self._misses = 1 if now_s - self._missed_s > _PAUSE_S else self._misses + 1
        self._missed_s = now_s
        if last and self._misses >= MISSES_MIN:
            self._waiting.append((directory, ino, misses))
            if not self._tasks.is_busy:
                self._tasks.start(self._work())

    async def close(self) -> None:
        await self._tasks.close()

    @property
    def _is_wanted(self) -> bool:
        return self._loader.has_capacity and self._clock.time() - self._missed_s <= _PAUSE_S

    async def _work(self) -> None:
        while self._waiting and self._is_wanted:
            directory, ino, misses = self._waiting.popleft()
            survey = self._surveys.get(directory) or await self._survey(directory, misses)
            if survey is None:
                continue
            files = min(_FILES_PER_MISS * self._misses, _WINDOW_FILES_MAX)
            is_earned = self._loader.is_shared or _AMPLIFICATION_MAX * misses.cost_bytes >= survey.total_bytes
            window = survey.window(ino, files, any_order=is_earned and 2 * self._loaded_bytes < self._loader.capacity_bytes)
            if window:
                self._credit.earn(_AMPLIFICATION_MAX * len(window))
                await self._blocks.fetch_maps(directory)
            for start in range(0, len(window), _MAPS_AT_ONCE):
                await self._load(window[start : start + _MAPS_AT_ONCE])
        self._waiting.clear()

    async def _load(self, inodes: list[int]) -> None:
        """Start to load the blocks of these files. Skip a file that is gone, or that the grant does not allow."""
        cached = {ino: self._blocks.known(ino) for ino in inodes}
        lookups = [self._blocks.of(ino, 0) for ino, blocks in cached.items() if blocks is None]
        maps = await asyncio.gather(*lookups, asyncio.sleep(0), return_exceptions=True)
        for block in (block for blocks in (*cached.values(), *maps) if isinstance(blocks, list) for block in blocks):
            if self._loader.has_capacity and not self._started.get(block.ref):
                self._started.put(block.ref, True)
                if await self._loader.start(block) is not None:
                    self._loaded_bytes += block.ref.size

    async def _survey(self, directory: int, misses: _Misses) -> DirectorySamples | None:
        if (sizes := await self._sizes(directory, misses.take_listing())) is None:
            return None
        misses.reads = misses.tried = 0  # start over, in case the survey is evicted and must be repeated
        samples = sorted([(ino, size) for ino, size in sizes if self._inline_bytes < size <= SAMPLE_BYTES_MAX])
        lengths = array("I", (size for _, size in samples))
        survey = DirectorySamples(array("Q", (ino for ino, _ in samples)), lengths, bytearray(len(samples)), sum(lengths))
        while self._surveyed_files + len(samples) > _SURVEYED_FILES_MAX or len(self._surveys) >= _DIRECTORIES_MAX:
            self._surveyed_files -= len(self._surveys.popitem(last=False)[1].inodes)
        self._surveys[directory] = survey
        self._surveyed_files += len(samples)
        return survey

    async def _sizes(self, directory: int, entries_max: int) -> list[tuple[int, int]] | None:
        """Return the inode and size of each regular file in a directory.

        Return None if the listing is not cached, and would exceed `entries_max` entries or the remaining credit.
        """
        if (items := await self._blocks.listed(directory)) is not None:
            return [(entry.ino, size_of(entry.attr)) for entry in items if entry.type == _REGULAR and entry.attr]
        sizes: list[tuple[int, int]] = []
        after = listed = 0
        with contextlib.suppress(FsError):
            while listed < _LISTED_MAX:
                if listed >= entries_max or not self._credit:
                    return None
                page = await self._meta.read(page_request(directory, after, min(entries_max, PAGE_ENTRIES)))
                self._credit.spend(len(page.entries))
                sizes += [
                    (entry.ino, size_of(parse(entry.attr))) for entry in page.entries if entry.type == _REGULAR and entry.attr
                ]
                if page.eof or not page.entries:
                    break
                after, listed = page.entries[-1].cookie, listed + len(page.entries)
        return sizes
