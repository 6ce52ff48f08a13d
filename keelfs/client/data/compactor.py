"""Executes a compaction: copies the extents that compaction.py chooses into one new slice, which then replaces them.

This is safe while the file is in use. The source data is immutable, the new objects are durable before the metadata refers to
them, and the metadata service refuses the replacement if the chunk has changed. Readers notice nothing, or find an object
missing and fetch the chunk map again. `keelfs gc` finds objects left behind by a crash.

Besides the caches, one block is in memory at a time. `pace` is awaited after each block, with its size.
"""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Final, NamedTuple

from keelfs.base.errors import ARCHIVE_CLASSES, FsError, Refusal
from keelfs.base.log import get_logger
from keelfs.client.blocks.memory import BlockRef
from keelfs.client.blocks.settings import DataSettings
from keelfs.client.blocks.url_source import FilePosition
from keelfs.client.data import compaction
from keelfs.client.data.block_source import BlockSource
from keelfs.client.data.compaction import CompactionPlan, Worth
from keelfs.client.data.uploader import Uploader
from keelfs.client.session.slice_service import MetaSliceService
from keelfs.objects.layout import block_ranges
from keelfs.objects.object_store import ObjectMissing
from keelfs.objects.slices import CHUNK_BYTES, ZEROS, ChunkMap, SliceExtent

_TRIES: Final = 5
_EXTENTS_MIN: Final = 16

_log = get_logger(__name__)


class Gain(NamedTuple):
    """The bytes copied, the unused bytes freed, and how many fewer extents and slices with objects there are. `keelfs compact`
    prints these names."""

    pieces: int = 0
    slices: int = 0
    copied_bytes: int = 0
    freed_bytes: int = 0
    spilled_bytes: int = 0  # inline data that has moved to objects

    def plus(self, other: Gain) -> Gain:
        return Gain(*(one + more for one, more in zip(self, other, strict=True)))


class Compactor:
    def __init__(
        self,
        service: MetaSliceService,
        source: BlockSource,
        uploader: Uploader,
        settings: DataSettings,
        pace: Callable[[int], Awaitable[None]] | None = None,
    ) -> None:
        self._pace = pace
        self._service = service
        self._source = source
        self._uploader = uploader
        self._block_bytes = settings.block_bytes
        self._codec = settings.codec

    async def compact(self, ino: int, chunk: int, worth: Worth) -> Gain:
        """Compact a chunk until nothing in it is worth copying. Raises FsError: EAGAIN if the chunk keeps changing, even while
        only a few extents are copied."""
        gain, tries, extents_max = Gain(), 0, compaction.EXTENTS_MAX
        while True:
            known = await self._service.read_with_owners(ino, chunk)
            plan = compaction.plan(known.extents, self._block_bytes, worth, extents_max, known.owners, known.classes)
            is_last = plan is None  # a busy log would always have more to merge
            if is_last and worth.merges:
                plan = compaction.merge(known.extents, extents_max, known.classes)
            if plan is None:
                return gain
            try:
                gain = gain.plus(await self._execute(ino, chunk, plan, known))
                if is_last:
                    return gain
                tries = 0
            except (Refusal, ObjectMissing) as error:
                changed = isinstance(error, ObjectMissing) or error.errno == errno.EAGAIN
                tries, extents_max = tries + 1, max(extents_max // 8, _EXTENTS_MIN)
                if not changed:
                    raise
                if tries == _TRIES:
                    raise FsError(errno.EAGAIN, f"chunk {chunk} of inode {ino} keeps changing: {error}") from error

    async def relieve(self, ino: int, chunk: int) -> bool:
        """Make some room in a chunk that has reached its limits. False: it has not. Raises FsError."""
        extents_max, checkable = compaction.EXTENTS_MAX, False
        while True:
            known = await self._service.read_with_owners(ino, chunk)
            archived = {number for number, name in known.classes.items() if name in ARCHIVE_CLASSES}
            # If only archived extents crowd the chunk, the second plan fails with the error that asks for a recall.
            plan = compaction.relief(known.extents, extents_max, archived) or compaction.relief(known.extents, extents_max)
            if plan is None:
                return False
            try:
                await self._execute(ino, chunk, plan, known, checkable=checkable)
            except (Refusal, ObjectMissing) as error:
                if isinstance(error, Refusal) and error.errno == errno.EPERM and not checkable:
                    checkable = True  # only appends are allowed, so the leader must see that a copy has the same bytes
                    continue
                if isinstance(error, Refusal) and error.errno != errno.EAGAIN:
                    raise
                if extents_max > _EXTENTS_MIN:  # others change the chunk: a smaller part has a better chance
                    extents_max //= 4
                    continue
            return True

    def estimate(self, known: ChunkMap, worth: Worth) -> tuple[Gain, ChunkMap]:
        """What `compact` would gain, and the map without the extents that it would copy."""
        plan = compaction.plan(known.extents, self._block_bytes, worth, max(len(known.extents), 1), known.owners, known.classes)
        if plan is None:
            return Gain(), known
        copied = set(_copied_extents(plan))
        left = tuple(one for one in known.extents if one not in copied)
        return _gain(plan, len(copied) - len(plan.ranges)), known._replace(extents=left)

    async def repack(self, payload: bytearray, sources: Sequence[SliceExtent], chunks: Sequence[tuple[int, int]]) -> None:
        """Store the bytes of `sources` as a new slice, and point `chunks` at it. Raises FsError as MetaSliceService.repack."""

        async def upload(number: int) -> bytes:
            starts = enumerate(range(0, len(payload), self._block_bytes))
            return b"".join(
                [await self._put(number, index, bytes(payload[at : at + self._block_bytes])) for index, at in starts]
            )

        await self._new_slice(
            len(payload), upload, lambda number, digests: self._service.repack(number, digests, sources, chunks)
        )

    async def _execute(self, ino: int, chunk: int, plan: CompactionPlan, known: ChunkMap, *, checkable: bool = False) -> Gain:
        fewer = await self._new_slice(
            plan.size,
            lambda number: self._copy(ino, chunk, number, plan, known),
            lambda number, digests: self._service.compact(
                ino, chunk, number, plan.ranges, compaction.digest(plan.seen), digests, fills=plan.fills
            ),
            checkable=checkable,
        )
        _log.debug("a chunk was compacted", ino=ino, chunk=chunk, fewer=fewer, copied=plan.size)
        return _gain(plan, fewer)

    async def _new_slice(
        self,
        size: int,
        upload: Callable[[int], Awaitable[bytes]],
        commit: Callable[[int, bytes], Awaitable[int]],
        *,
        checkable: bool = False,
    ) -> int:
        """Upload and commit a slice under a new number, and return the commit's count. After a failure its objects are removed,
        unless the outcome of the commit is unknown."""
        number = await self._service.new_slice_id(checkable=checkable)
        try:
            digests = await upload(number)
        except (FsError, ObjectMissing):
            await self._give_up(number, size)
            raise
        try:
            count = await commit(number, digests)
        except Refusal:
            await self._give_up(number, size)
            raise
        self._service.settled(number)
        return count

    async def _copy(self, ino: int, chunk: int, number: int, plan: CompactionPlan, known: ChunkMap) -> bytes:
        """Upload the new slice, block by block. Returns its digests."""
        block = bytearray()
        digests: list[bytes] = []
        for one in _with_holes(plan):
            for part in self._parts(one):
                place = FilePosition(ino, chunk * CHUNK_BYTES + one.pos)
                block += bytes(part.length) if one.slice == ZEROS else await self.read(part, known, place)
                if len(block) >= self._block_bytes:
                    digests.append(await self._put(number, len(digests), bytes(block[: self._block_bytes])))
                    del block[: self._block_bytes]
        if block:
            digests.append(await self._put(number, len(digests), bytes(block)))
        return b"".join(digests)

    async def _put(self, number: int, index: int, payload: bytes) -> bytes:
        digest = await self._uploader.put(number, index, payload, lambda: False)
        if self._pace is not None:
            await self._pace(len(payload))
        return digest

    def _parts(self, one: SliceExtent) -> Iterator[SliceExtent]:
        """Divide an extent into extents of at most one block."""
        for at in range(0, one.length, self._block_bytes):
            yield one._replace(off=one.off + at, length=min(self._block_bytes, one.length - at))

    async def read(self, one: SliceExtent, known: ChunkMap, place: FilePosition | None = None) -> bytes:
        """The verified bytes of an extent. Presigned URLs need its `place`. Raises FsError, ObjectMissing."""
        if one.inline:
            data = (await self._codec.await_inline(known.inline.get(one.slice, b"")))[one.off : one.off + one.length]
            if len(data) != one.length:
                raise FsError(errno.EIO, f"inline slice {one.slice} has fewer than {one.off + one.length} bytes")
            return data
        found: list[bytes | bytearray | memoryview] = []
        for index, start, length, size in block_ranges(one.size, one.off, one.length, self._block_bytes):
            ref = BlockRef(one.slice, index, size)
            found += await self._source.read(ref, start, length, place=place, unit=self._block_bytes)
        return b"".join(found)

    async def _give_up(self, number: int, size: int) -> None:
        self._service.settled(number)
        await self._uploader.discard(number, size)


def _gain(plan: CompactionPlan, fewer: int) -> Gain:
    inline_bytes = sum(one.length for one in _copied_extents(plan) if one.inline)
    return Gain(fewer, plan.ended_slices - 1, plan.size, plan.freed_bytes, inline_bytes)


def _with_holes(plan: CompactionPlan) -> Iterator[SliceExtent]:
    """The contents of the new slice: the extents to copy, and zeros for the holes within a range."""
    starts = {one.pos for one in plan.ranges}
    at = 0
    for one in _copied_extents(plan):
        if one.pos > at and one.pos not in starts:
            yield SliceExtent(at, one.pos - at, ZEROS, 0, 0, False)
        yield one
        at = one.pos + one.length


def _copied_extents(plan: CompactionPlan) -> Iterator[SliceExtent]:
    """The extents to copy, in order."""
    ranges = iter(plan.ranges)
    wanted = next(ranges)
    for one in plan.seen:
        while one.pos >= wanted.pos + wanted.length:
            wanted = next(ranges)
        if one.pos >= wanted.pos:
            yield one
