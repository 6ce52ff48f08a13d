"""The contents of one file, implementing data_api.FileData: a writer, a reader and the committed data.

The size is the end of the committed data (committed.py) or of the dirty data, whichever is larger.

Appended data starts at the end of the committed data, but other mounts may extend the file meanwhile. Only the commit fixes the
real offset. So appended data is flushed before it is read. Otherwise a reader could get it twice, and miss what another mount
has appended first.

Most new files are small, written in order, and closed. Under a lease, the writes to such a file only fill a buffer (`_small`),
and a flush commits that buffer immediately. Any other use of the file creates `_writer`, which takes the buffer over.
"""

from __future__ import annotations

import errno
import mmap
import os
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import cached_property
from typing import NamedTuple

from keelfs.base.buffers import Buffer
from keelfs.base.errors import FsError
from keelfs.base.tasks import result_of
from keelfs.client.attr import Attr, data_bytes_of
from keelfs.client.blocks.memory import FileBudget
from keelfs.client.blocks.settings import DataSettings
from keelfs.client.data.append_call import READER_STALLED_S, STALLED_S, Appender
from keelfs.client.data.committed import CommittedData
from keelfs.client.data.dirty import DirtyFile
from keelfs.client.data.draft import DraftPiece
from keelfs.client.data.reader import Reader
from keelfs.client.data.transfers import Transfers
from keelfs.client.data.writer import SmallWrites, WriteLog, Writer, WriterHooks, union
from keelfs.client.session.slice_service import MetaSliceService
from keelfs.objects.layout import chunk_ranges, extent_ranges
from keelfs.objects.slices import CHUNK_BYTES, ZEROS, ChunkMap, SliceToCommit

FILE_SIZE_MAX = 2**57
_CHUNKS_MAX = FILE_SIZE_MAX // CHUNK_BYTES


class FileHooks(NamedTuple):
    """Callbacks from a file to the data path.

    `buffer_full` asks for a flush. `committed` gets the new attributes, the committed slices, the number of bytes that they
    replaced, and whether appended data was moved to another offset than this mount had assumed. For `relieve`, see
    Compactor.relieve.
    """

    dirtied: Callable[[StoredFile], None]
    buffer_full: Callable[[], None]
    committed: Callable[[Attr, Sequence[SliceToCommit], int, bool], None]
    closed: Callable[[StoredFile], None]
    relieve: Callable[[int, int], Awaitable[bool]]
    log: Callable[[int], WriteLog] | None = None


class StoredFile:
    """FileData on an object store and the metadata service."""

    def __init__(
        self, attr: Attr, settings: DataSettings, service: MetaSliceService, transfers: Transfers, hooks: FileHooks
    ) -> None:
        fields = attr.fields
        self.ino = fields.ino
        self.parent = fields.parent  # the file's directory at the time of the open; 0 if the file has several names
        self._committed = CommittedData(self.ino, service, fields.data_version, fields.size, data_bytes_of(attr))
        self._hooks = hooks
        self._log = None if hooks.log is None else hooks.log(self.ino)
        self._small = None if fields.size else SmallWrites(service.write_back_bytes(self.ino))
        self._service = service
        self._settings = settings
        self._transfers = transfers
        self._budget = FileBudget(transfers.budget)
        self._appends = 0
        self._reader: Reader | None = None  # created at the first read, because many files are only written

    @cached_property
    def _writer(self) -> Writer:
        hooks, uploader, budget = self._hooks, self._transfers.uploader, self._budget
        writer_hooks = WriterHooks(lambda: hooks.dirtied(self), hooks.buffer_full, self._committed_now, self.relieve)
        writer = Writer(self.ino, self._settings, self._service, uploader, budget, writer_hooks, self._log, self.parent)
        small, self._small = self._small, None
        if small is not None:
            writer.adopt(small)
        return writer

    @property
    def size(self) -> int:
        if self._small is not None:
            return max(self._committed.size, len(self._small.data))
        dirty = self._writer.dirty
        if dirty.tail is None:
            return max(self._committed.size, dirty.end)
        if not self._is_displaced:
            return dirty.end
        extents = dirty.all_extents()
        # Other writes are committed before the unsent appends. They extend the file if another mount has truncated it.
        written_end = max((extent.chunk * CHUNK_BYTES + extent.end for extent in extents if not extent.appended), default=0)
        # An append whose answer never came is not sent again, so it counts only if the committed size has it.
        appended_bytes = sum(extent.use for extent in extents if extent.appended and not extent.unsure)
        unsent_bytes = appended_bytes - self._committed.unanswered_bytes
        return max(self._committed.size_with_append, written_end) + unsent_bytes

    @property
    def is_size_in_doubt(self) -> bool:
        return self._committed.is_in_doubt

    def resolve_size(self) -> Awaitable[None]:
        return self._committed.resolve_doubt()

    @property
    def version(self) -> int:
        return self._committed.version

    @property
    def first_map(self) -> ChunkMap | None:
        return self._committed.get(0)

    @property
    def append_at(self) -> int:
        dirty = self._writer.dirty
        return self.size if dirty.tail is None else dirty.end

    @property
    def _is_displaced(self) -> bool:
        """Whether the size has changed since data was appended here, so that the data may not be where it was put."""
        tail, committed = self._writer.dirty.tail, self._committed
        if tail is None:
            return False
        if committed.is_in_doubt or committed.size != tail:
            return True
        return committed.size_with_append != tail + committed.unanswered_bytes  # appended, and then truncated to the old size

    @property
    def dirty(self) -> bool:
        return bool(self._writer.dirty if self._small is None else self._small.data)

    @property
    def dirty_bytes(self) -> int:
        if self._small is not None:
            return len(self._small.data)
        return sum(extent.use for extent in self._writer.dirty.all_extents())

    @property
    def is_sparse(self) -> bool:
        return self._committed.is_sparse

    @property
    def is_inline(self) -> bool:
        return self._writer.dirty.is_inline

    @property
    def written_ns(self) -> int:
        return (self._small or self._writer).written_ns

    @property
    def mtime_ns(self) -> int:
        return (self._small or self._writer).mtime_ns

    @mtime_ns.setter
    def mtime_ns(self, time_ns: int) -> None:
        (self._small or self._writer).mtime_ns = time_ns
        if self._log is not None:
            self._log.dated(time_ns)

    @property
    def has_overwrites(self) -> bool:
        if self._small is not None:
            return bool(self._small.data)
        return not all(extent.appended for extent in self._writer.dirty.all_extents())

    def needs_flush_before(self, offset: int, length: int, append: bool) -> bool:
        if self._small is not None and not append:
            return False
        dirty = self._writer.dirty
        if append:
            return dirty.tail is None and dirty.end > self._committed.size
        return dirty.tail is not None and offset + length > dirty.tail

    def write(
        self,
        offset: int,
        data: memoryview,
        kill_priv: bool,
        *,
        append: bool = False,
        appender: Appender | None = None,
        writers: tuple[int, ...] = (),
    ) -> Awaitable[None] | None:
        if offset < 0 or offset + len(data) > FILE_SIZE_MAX:
            raise FsError(errno.EFBIG, f"a file has at most {FILE_SIZE_MAX} bytes")
        if append:
            self._appends += 1
            return self._writer.append(offset, data, kill_priv, appender, writers)
        small, budget = self._small, self._transfers.budget
        if small is None or offset != len(small.data) or self._committed.size:
            return self._writer.write(offset, data, kill_priv, writers)
        if not 0 < len(data) < min(small.limit_bytes - offset, budget.limit_bytes - budget.used):
            return self._writer.write(offset, data, kill_priv, writers)
        if not offset:
            self._hooks.dirtied(self)
            small.writers = writers
        elif writers != small.writers:
            small.writers = union(small.writers, writers)
        small.data += data
        self._budget.take(len(data))
        small.written_ns = small.mtime_ns = now_ns = self._service.now_ns()
        small.kill_priv |= kill_priv
        if self._log is None:
            return None
        waiting = self._log.wrote(offset, data, now_ns, append=False, kill_priv=kill_priv)
        self._log.written_by(writers)
        return waiting

    def end_call(self) -> None:
        if self._appends:
            self._writer.end_call()

    def growth(self, offset: int, length: int) -> int | None:
        if self._small is not None and offset >= self.size:
            return length
        committed, dirty = self._committed.size, self._writer.dirty
        if offset >= dirty.end and (offset >= committed or dirty.tail is not None):
            return length
        new_bytes = 0
        for chunk, pos, size in chunk_ranges(offset, length):
            visible = committed - chunk * CHUNK_BYTES
            for start, count, dirty_extent in dirty.ranges(chunk, pos, size):
                if dirty_extent is not None:
                    continue
                inside = min(max(visible - start, 0), count)
                new_bytes += count - inside
                if inside and self._committed.is_sparse:
                    chunk_map = self._committed.get(chunk)
                    if chunk_map is None:
                        return None
                    new_bytes += sum(
                        part.length for part in extent_ranges(chunk_map.extents, start, inside) if part.extent is None
                    )
        return new_bytes

    async def locate(self, offset: int, length: int) -> None:
        await self._committed.load(offset // CHUNK_BYTES, (offset + length - 1) // CHUNK_BYTES)

    def read(self, offset: int, size: int) -> Sequence[Buffer] | Awaitable[Sequence[Buffer]]:
        if self.reaches_appends(offset + size):
            return self._finish_read(self._flush_and_read(offset, size), offset, size)
        parts = (self._reader or self._new_reader()).read(offset, size)
        return parts if isinstance(parts, (list, tuple)) else self._finish_read(parts, offset, size)  # type: ignore[arg-type]

    def reaches_appends(self, end: int) -> bool:
        tail = self._writer.dirty.tail
        return tail is not None and end > min(tail, self._committed.size)

    async def _finish_read(self, reading: Awaitable[Sequence[Buffer]], offset: int, size: int) -> Sequence[Buffer]:
        """Wait for a read. If it is short, and appended data now follows, repeat it until its last page is complete.

        The data was appended during the wait, or the read has revealed a truncation. The kernel would show zeros in its place.
        """
        parts = await reading
        end = offset + sum(map(len, parts))
        page_end = min(offset + size, (end // mmap.PAGESIZE + 1) * mmap.PAGESIZE)
        while self._appends and end < min(page_end, self.size):
            parts = await self._flush_and_read(offset, size)
            end = offset + sum(map(len, parts))
        return parts

    async def require_online(self, offset: int, length: int) -> None:
        if self._settings.has_archives and (length := min(length, self.size - offset)) > 0:
            await result_of(self.read(offset + length // 2, 1))  # a byte in the middle starts no read-ahead

    def _new_reader(self) -> Reader:
        self._reader = Reader(self.ino, self._settings, self._transfers, self._committed, self._writer.dirty)
        return self._reader

    async def _flush_and_read(self, offset: int, size: int) -> Sequence[Buffer]:
        with_appends = False
        try:
            await self.flush(READER_STALLED_S)
        except FsError:
            if self._is_displaced:
                raise
            with_appends = True  # they cannot be stored, so read them where they were put
        parts = (self._reader or self._new_reader()).read(offset, size, with_appends=with_appends)
        return parts if isinstance(parts, (list, tuple)) else await parts  # type: ignore[misc]  # nothing else is a sequence

    def unsaved(self) -> Iterator[DraftPiece]:
        dirty = self._writer.dirty
        reader = Reader(self.ino, self._settings, self._transfers, CommittedData(self.ino, self._service), dirty)

        async def read(offset: int, size: int) -> bytes:
            parts = reader.read(offset, size, with_appends=True)
            return b"".join(await parts if isinstance(parts, Awaitable) else parts)

        for extent in dirty.all_extents():
            start = extent.chunk * CHUNK_BYTES + extent.pos
            yield DraftPiece(start, start + extent.use, start, read)

    async def flush(self, stalled_s: float = STALLED_S) -> Attr | None:
        small = self._small
        if small is not None and not small.data:
            return None
        if small is not None and (attr := self._commit_small(small)) is not None:
            return attr
        self._writer.dirty.committed_end = self._committed.size
        return await self._writer.flush(stalled_s)

    def _commit_small(self, small: SmallWrites) -> Attr | None:
        """Commit small writes locally; None if the commit would have to wait, or is refused."""
        log, size = self._log, len(small.data)
        if log is not None:
            log.commits(log.mark, 0)
        spills = size > self._settings.inline_bytes
        dated = small.mtime_ns > small.written_ns
        commit = self._service.commit_here(
            self.ino, bytes(small.data), small.mtime_ns, small.kill_priv, spills, dated, small.writers
        )
        if commit is None:
            return None
        small.data.clear()
        small.kill_priv = False
        self._budget.give(size)
        self._committed_now(*commit, False)
        if log is not None:
            log.stored(log.mark)
        return commit[0]

    async def truncate(self, size: int) -> None:
        if self.reaches_appends(size):
            # Commit appended data first, because its real offset decides how much of it survives the truncation.
            self.end_call()
            await self.flush()
        await self._writer.cut(size)
        self._committed.cut(size)

    def refresh(self, attr: Attr) -> None:
        self._committed.refresh(attr)

    def prime(self, first: ChunkMap) -> None:
        self._committed.prime(first)

    def seek(self, offset: int, whence: int) -> int | Awaitable[int]:
        if whence not in (os.SEEK_DATA, os.SEEK_HOLE):
            raise FsError(errno.EINVAL, "only SEEK_DATA and SEEK_HOLE are supported here")
        if not self._is_displaced:
            self._require_inside(offset)
        return self._seek(offset, want_data=whence == os.SEEK_DATA)

    def _require_inside(self, offset: int) -> None:
        if not 0 <= offset < self.size:
            raise FsError(errno.ENXIO, "beyond the end of the file")

    async def relieve(self, offset: int) -> bool:
        return offset < FILE_SIZE_MAX and await self._hooks.relieve(self.ino, offset // CHUNK_BYTES)

    def stop_commits(self) -> None:
        self._writer.stop_commits()

    def discard(self) -> Awaitable[object]:
        return self._writer.discard()

    def close(self) -> Awaitable[None] | None:
        """Close the file.

        A file that was only read must leave no reference cycle, because a mount rarely runs the garbage collector, and each
        cycle retains 3 kB.
        """
        self._hooks.closed(self)
        if self._reader is not None:
            self._reader.close()
            self._reader = None
        if self.dirty:
            return self._writer.abandon()
        if self._small is None and not self._writer.written_ns:
            del self._writer
        if self._log is not None:
            self._log.stored(self._log.mark)
        return None

    async def _seek(self, offset: int, *, want_data: bool) -> int:
        if self._is_displaced:
            self.end_call()
            await self.flush()
            self._require_inside(offset)
        while offset < self.size:
            chunk, pos = divmod(offset, CHUNK_BYTES)
            if chunk * CHUNK_BYTES < self._committed.size and self._committed.get(chunk) is None:
                await self._committed.load(chunk, chunk + 63)
                continue  # check again, because the file may have changed during the wait
            end = min(CHUNK_BYTES, self.size - chunk * CHUNK_BYTES)
            for start, is_data in _data_and_holes(self._committed, self._writer.dirty, chunk, pos, end):
                if is_data == want_data:
                    return chunk * CHUNK_BYTES + start
            chunk += 1
            if want_data and self._committed.get(chunk) is None:  # a sparse file may have too many empty chunks to check each
                stored = await self._committed.next_chunk(chunk) if chunk * CHUNK_BYTES < self._committed.size else _CHUNKS_MAX
                chunk = min(stored, self._writer.dirty.next_chunk(chunk, _CHUNKS_MAX))
            offset = chunk * CHUNK_BYTES
        if want_data:
            raise FsError(errno.ENXIO, "there is no more data before the end of the file")
        return self.size  # every file ends with a hole

    def forget_maps(self) -> None:
        """Drop the chunk maps, after a compaction has moved the contents to other slices."""
        self._committed.drop(self._committed.version)

    def _committed_now(self, attr: Attr, slices: Sequence[SliceToCommit], moved: bool) -> None:
        is_append = moved or slices[0].chunk * CHUNK_BYTES + slices[0].pos == self._committed.size
        replaced = sum([new.length for new in slices]) - self._committed.apply_commit(attr)
        # `replaced` is inexact, because allocated sizes are rounded. So report 0 for an append, and never less than 0.
        self._hooks.committed(attr, slices, 0 if is_append else max(replaced, 0), moved)


def _data_and_holes(committed: CommittedData, dirty: DirtyFile, chunk: int, pos: int, end: int) -> Iterator[tuple[int, bool]]:
    """Yield the start of each range in a chunk, and whether it is data. Unwritten ranges are holes, even if allocated."""
    chunk_map = committed.get(chunk)
    visible = committed.size - chunk * CHUNK_BYTES
    for range_pos, length, dirty_extent in dirty.ranges(chunk, pos, end - pos):
        if dirty_extent is not None:
            yield range_pos, True
            continue
        for start, _, extent, _ in extent_ranges(chunk_map.extents if chunk_map else (), range_pos, length):
            yield start, extent is not None and extent.slice != ZEROS and start < visible
