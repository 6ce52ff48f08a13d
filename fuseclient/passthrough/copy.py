"""One local copy, and how it is kept up to date with its file.

The kernel cannot take a backing file away from a descriptor or a mapping. So a copy that is *in use* is updated in place, in
*rounds*. A round compares the file's current extents, its *layout*, with the layout that was last copied. It copies the ranges
that differ, and the ranges that were written on this mount. It reads through the data path, so the bytes are verified and
include dirty data.

A round on a copy that is not in use fills it or verifies it. It fails if the file has changed.

Rounds and all other work on the local file are serialized. Each runs in a task of its own, which no caller cancels.

    state     test                   begins when                          an open for reading gets
    filling   not is_filled          Copies has made room                 no backing file
    resting   not is_in_use          it is filled, or has no more users   the copy, if it still has the right bytes
    current   is_in_use, is_current  it is opened, or a round succeeds    the copy
    behind    is_in_use              the file changes, or may have        the copy after a round; direct I/O if that fails
    exposed   local.is_exposed       it is opened with O_RDWR in use      as for current or behind, which it also is
    fenced    is_fenced              a rollback happens while exposed     as for exposed; changes of mappings are undone
    closed    _is_closed             Copies drops it                      no backing file

`Copies` drops a filling or resting copy if its file has changed, and may also drop a resting copy to free space. A copy that is
behind gets a round every second, and is dropped when its last user is gone. A copy is exposed while a program could write to it
through a memory mapping. The exposure ends when no writer is left, and all changes are stored.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import errno
import zlib
from collections.abc import Callable, Coroutine
from concurrent.futures import Executor
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, TypeVar

from keelfs.base.errors import FsError
from keelfs.base.log import get_logger
from keelfs.base.tasks import BackgroundTasks, result_of
from keelfs.client.attr import data_version_of
from keelfs.client.files.file_io import FileIo
from keelfs.client.files.file_table import FileTable
from keelfs.client.files.metadata_cache import MetadataCache
from keelfs.client.files.open_files import OpenFile
from keelfs.client.session.meta_client import MetaClient
from keelfs.client.session.slice_service import MetaSliceService
from keelfs.fuseclient.passthrough.copy_file import CopyFile
from keelfs.fuseclient.passthrough.layout import FileLayout, Range, differences, merged, read_layout
from keelfs.fuseclient.passthrough.records import CHANGING, CopyRecord, PassthroughNotes

T = TypeVar("T")

_STEP_BYTES: Final = 4 << 20
_TRIES: Final = 200  # attempts of one round, if the file keeps changing
_RETRY_S: Final = 0.002
FENCED: Final = "the file may have lost data; close and unmap it in all programs that write it, and open it again"

_log = get_logger(__name__)


class _NoSpace(FsError):
    """The copy is current up to its own end, but has no room to grow to the file's size."""


@dataclass(frozen=True, slots=True)
class Parts:
    """The parts of a mount that all its copies use."""

    meta: MetaClient
    cache: MetadataCache
    io: FileIo
    table: FileTable
    slices: MetaSliceService
    records: PassthroughNotes
    threads: Executor
    tasks: BackgroundTasks = field(default_factory=partial(BackgroundTasks, awaited=True))

    @property
    def cluster(self) -> int:
        """A checksum of the ID of the session's cluster. It changes after a restore, a recovery or a promotion."""
        return zlib.crc32(self.meta.attachment.session_cluster.encode())

    def start(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start a task in its own context, so the takeover records do not attribute its writes to a request."""
        return self.tasks.add(asyncio.get_running_loop().create_task(work, context=contextvars.Context()))

    def in_thread(self, call: Callable[[], T]) -> asyncio.Future[T]:
        return asyncio.get_running_loop().run_in_executor(self.threads, call)


class LocalCopy:
    """A file's local copy. The file must be open while a round runs.

    `reserve(ino, size)` returns whether the copy may grow to `size` bytes. `is_inherited` means that an earlier worker made it.
    """

    def __init__(
        self,
        ino: int,
        local: CopyFile,
        record: CopyRecord,
        parts: Parts,
        reserve: Callable[[int, int], bool],
        *,
        is_inherited: bool,
    ) -> None:
        self.ino = ino
        self.local = local
        self.record = record
        self.used_s = 0.0  # when it was last opened
        self.is_filled = is_inherited
        self._parts = parts
        self._reserve = reserve
        self._fh = 0  # keeps the file open while the copy is in use
        self._layout = None if is_inherited else FileLayout()
        self._version: int | None = None  # the data_version of `_layout`; None if it must be read again
        self._missing: list[tuple[int, int, bool]] = []  # ranges to copy, and whether they were written on this mount
        self._unstored: list[Range] = []  # ranges that were copied from dirty data, which may still be lost
        self._lock = asyncio.Lock()
        self._next_round: asyncio.Task[bool] | None = None
        self._is_behind = True  # a round is running, or the last one failed
        self._last_error = ""
        self._is_closed = False

    @property
    def is_in_use(self) -> bool:
        return bool(self._fh)

    @property
    def is_busy(self) -> bool:
        return self._lock.locked() or self._next_round is not None

    @property
    def is_current(self) -> bool:
        """Whether the copy has the file's bytes, as far as this mount knows them."""
        file = self._file
        if self._is_behind or self._missing or file.stale or file.data.version != self._version:
            return False
        return not (self._unstored and not file.dirty) and not self._is_damaged

    @property
    def is_fenced(self) -> bool:
        """Whether writes through mappings must be discarded, because they may be based on data that a rollback has lost.

        This lasts until the exposure ends.
        """
        was_rolled_back = self.is_in_use and self._parts.cache.handles.files[self._fh].has_gone_back
        return self.local.is_exposed and (self.record.is_fenced or was_rolled_back)

    @property
    def _has_fenced_handle(self) -> bool:
        return self.is_in_use and self._parts.cache.handles.files[self._fh].fenced

    @property
    def _file(self) -> OpenFile:
        return self._parts.cache.files[self.ino]

    @property
    def _is_damaged(self) -> bool:
        """Whether another program has written to the local file, although no mapping was allowed to."""
        return self.local.is_touched and not self.local.is_exposed

    def update_record(self, **changes: Any) -> None:
        """Change fields of the copy's record, and save it for the next worker."""
        record = self.record._replace(**changes)
        if record != self.record and not self._is_closed:
            self.record = record
            self._parts.records.set_copy(self.ino, record)

    def use(self) -> None:
        """Mark the copy as in use, which keeps its file open. The file must already be open."""
        self._fh = self._fh or self._parts.table.share(self._file)

    def end_use(self) -> None:
        """Mark the copy as no longer in use, and release its file. The copy must not be busy."""
        fh, self._fh = self._fh, 0
        self._parts.table.release(self.ino, fh)

    def invalidate_layout(self) -> None:
        """Make the next round read the file's layout again."""
        self._version = None
        self._update_fence()

    def _update_fence(self) -> None:
        """Record for the next worker whether the copy is fenced.

        A fence matters only for mappings. So if the copy is not exposed and its internal file handle is fenced, replace that
        handle with a new one.
        """
        self.update_record(is_fenced=self.is_fenced, cluster=self._parts.cluster)
        if self._has_fenced_handle and not self.local.is_exposed:
            fenced_fh, self._fh = self._fh, self._parts.table.share(self._file)
            self._parts.table.release(self.ino, fenced_fh)

    def written(self, start: int, end: int) -> None:
        """Mark a range that a program on this mount has written as missing from the copy."""
        self.update_record(digest=CHANGING)
        self._missing.append((start, end, True))

    def close(self, unregister: Callable[[int], None]) -> None:
        """End the work on the copy, and free its space in the background."""
        self._is_closed = True
        self._parts.start(self._close(unregister))

    async def _close(self, unregister: Callable[[int], None]) -> None:
        async with self._lock:
            self.end_use()
            await self._parts.in_thread(partial(unregister, self.record.backing))
            await self._parts.in_thread(self.local.close)

    # rounds

    def schedule_round(self) -> asyncio.Future[bool]:
        """Schedule a round that begins after this call. Returns a future for whether it succeeded."""
        if self._next_round is None:
            self._next_round = self._parts.start(self._run_scheduled_round())
        return asyncio.shield(self._next_round)

    async def caught_up(self) -> bool:
        """Wait until the copy has all changes that the mount knows of now. Returns False if the update failed."""
        return self.is_current or await self.schedule_round()

    async def _run_scheduled_round(self) -> bool:
        async with self._lock:
            # Later callers need a new round, because this one may miss their changes.
            self._next_round = None
            try:
                await self._round()
            except (FsError, OSError) as error:
                self._log_once("cannot update a passthrough copy; its open descriptors may show old data", error)
                return False
            self._last_error = ""
            return True

    def _log_once(self, message: str, error: Exception | str) -> None:
        if self.is_in_use and not self._is_closed and message != self._last_error:
            self._last_error = message
            _log.error(message, ino=self.ino, why=str(error))

    async def _round(self) -> None:
        self._is_behind = True
        for _ in range(_TRIES):
            self._require_open()
            if await self._compare() and await self._copy_missing():
                self._is_behind, self.is_filled = False, True
                return
            self._version = None
            await asyncio.sleep(_RETRY_S)
        raise FsError(errno.EAGAIN, "the file changes faster than it can be copied")

    def _require_open(self) -> None:
        if self._is_closed or self.ino not in self._parts.cache.files:
            raise FsError(errno.ECANCELED, "the copy is no longer needed")

    async def _compare(self) -> bool:
        """Find the ranges that the copy lacks. Returns False if the file changed in the meantime."""
        cache = self._parts.cache
        if self._file.stale:
            await cache.watch_file(self.ino)
            self._require_open()
        if self._file.data.version != self._version:
            tick = cache.attrs.tick
            attr, layout = await read_layout(self._parts.slices, self.ino)
            cache.learn(attr.raw, tick)
            self._require_open()
            if layout is None:
                return False
            self._adopt_layout(layout)
            self._version = data_version_of(attr)
        if self._is_damaged:
            self._mark_missing([(0, self._file.data.size)])
            self.local.mark_untouched()
        # These ranges were copied from dirty data, which has since been committed or lost. Copy them again, or the copy could
        # keep bytes that the file never got.
        if self._unstored and not self._file.dirty:
            self._mark_missing(self._unstored)
            self._unstored = []
        return True

    def _adopt_layout(self, layout: FileLayout) -> None:
        """Switch to a new layout, and mark the ranges in which it differs from the old one as missing."""
        old, file = self._layout, self._file
        # The copy is from an earlier worker, so its missing ranges are unknown. If it is outdated, copy the whole file.
        if old is None:
            if layout.digest() != self.record.digest or file.dirty:
                self._mark_missing([(0, file.data.size)])
                self._unstored = [(0, file.data.size)] if file.dirty else []
        elif not self.is_filled and not old.size:
            self._missing = [(start, end, False) for start, end in differences(old, layout)]
        elif layout != old:
            self._mark_missing(differences(old, layout))
        self._layout = layout

    def _mark_missing(self, ranges: list[Range]) -> None:
        """Mark the copy as outdated, and these ranges as missing. Raises ESTALE if the copy is not in use.

        The list may be empty if only the file's size has changed.
        """
        if not self.is_in_use:
            raise FsError(errno.ESTALE, "the copy differs from the file")
        self.update_record(digest=CHANGING)
        self._missing += [(start, end, False) for start, end in ranges]

    async def _copy_missing(self) -> bool:
        """Copy the missing ranges. Returns False if the file changed in the meantime.

        They are copied in ascending order. Otherwise the copy would grow with holes, and readers would get zeros.
        """
        layout, local = self._layout, self.local
        assert layout is not None
        if not self._is_layout_current(layout):
            return False
        size, missing = self._file.data.size, _in_order(self._missing)
        fits = self._reserve(self.ino, size)
        limit = size if fits else local.size
        remaining = [(start, min(end, limit), is_own) for start, end, is_own in reversed(missing) if start < limit]
        self._missing = [(max(start, limit), end, is_own) for start, end, is_own in missing if end > limit and not fits]
        try:
            if local.size > size:
                await self._parts.in_thread(partial(local.resize, size))
            while remaining:
                start, end, is_own = remaining[-1]
                stop = min(end, start - start % _STEP_BYTES + _STEP_BYTES)
                data = await self._read(start, stop)
                # The file changed during the read, so the bytes might not match `layout`.
                if not self._is_layout_current(layout):
                    return False
                if is_own:
                    self._unstored = merged([*self._unstored, (start, stop)])
                await self._parts.in_thread(partial(_write, local, start, data, is_own))
                self._require_open()
                remaining[-1:] = [(stop, end, is_own)] if stop < min(end, self._file.data.size) else []
        finally:
            self._missing += remaining
        if not fits:
            raise _NoSpace(errno.ENOSPC, "the file has outgrown its copy; raise --passthrough, or free space on the disk")
        if local.size < layout.size:
            await self._parts.in_thread(partial(local.resize, layout.size))
        if not (self._unstored or self._missing) and self.record.digest == CHANGING:
            self.update_record(digest=layout.digest())
        return True

    async def _read(self, start: int, end: int) -> list[Any]:
        self._require_open()
        return list(await result_of(self._file.data.read(start, end - start)))

    def _is_layout_current(self, layout: FileLayout) -> bool:
        """Return whether the data path still reads this layout.

        The size is checked too, because a truncation on this mount changes the size before the version.
        """
        self._require_open()
        data = self._file.data
        return data.version == self._version and data.size >= layout.size

    # writes through mappings

    async def expose(self) -> None:
        """Start to detect writes through mappings. Raises FsError.

        Call this before a program gets a descriptor with which it could map the copy for writing.
        """
        await asyncio.shield(self._parts.start(self._expose()))

    async def _round_ignoring_no_space(self) -> None:
        """Run a round, and ignore the error if the copy has no room to grow.

        That is safe, because no mapping can write beyond the end of the copy.
        """
        with contextlib.suppress(_NoSpace):
            await self._round()

    async def _expose(self) -> None:
        async with self._lock:
            try:
                if self._is_damaged:
                    await self._round_ignoring_no_space()
                self._update_fence()
                # Refuse new writers, because their changes could not be told apart from those of the old mappings, which are
                # discarded.
                if self.is_fenced:
                    raise FsError(errno.EIO, FENCED)
                if not self.local.is_exposed:
                    await self._parts.in_thread(self.local.expose)
            except OSError as error:
                raise FsError(errno.EIO, f"cannot prepare the passthrough copy for writing: {error}") from error
            self.update_record(is_exposed=True)

    async def read(self, offset: int, size: int) -> bytes:
        """Read bytes from the copy, including the changes made through mappings."""
        async with self._lock:
            return await self._parts.in_thread(partial(self.local.read, offset, size))

    def write_back(self, is_last: Callable[[], bool] = lambda: False) -> asyncio.Future[bool]:
        """Write the changes of mappings to the file. Returns a future for whether that succeeded.

        If `is_last()` reports that no more changes can come, also sync the file and end the exposure.
        """
        return asyncio.shield(self._parts.start(self._write_back(is_last)))

    async def _write_back(self, is_last: Callable[[], bool]) -> bool:
        async with self._lock:
            if self._is_closed or not self.local.is_exposed:
                return True
            is_final = is_last()
            self._update_fence()
            try:
                # `is_touched` can miss a write, so the final write-back always checks for changes.
                if is_final or self.local.is_touched:
                    await self._round_ignoring_no_space()
                    await self._write_changed()
                if is_final:
                    storing = None if self.is_fenced else self._parts.table.fsync(self.ino, self._fh, False)
                    if storing is not None:
                        await storing
                    self.update_record(is_exposed=False, is_fenced=False)
                    self.local.end_exposure()
                    self._update_fence()
            except (FsError, OSError) as error:
                self._log_once("cannot store data that was written through a mapping; trying again", error)
                return False
            return True

    async def _write_changed(self) -> None:
        for offset in range(0, self.local.size, _STEP_BYTES):
            for base, segment in await self._parts.in_thread(partial(self.local.changed, offset, _STEP_BYTES)):
                data = memoryview(segment)[: max(self._file.data.size - base, 0)]  # the file may have shrunk meanwhile
                if not data:
                    return
                if self.is_fenced:
                    self._log_once("discarding data that was written through a mapping", FENCED)
                    self._parts.records.note_loss()
                    self._mark_missing([(base, base + len(data))])
                    # Mark the segment as unchanged, so that the next round overwrites it.
                    self.local.accept(base, segment)
                    continue
                self._unstored = merged([*self._unstored, (base, base + len(data))])
                self.update_record(digest=CHANGING)
                length = len(data)
                if await result_of(self._parts.io.write(self.ino, self._fh, base, data, True)) < length:
                    raise FsError(errno.EDQUOT)
                self.local.accept(base, segment)


def _in_order(missing: list[tuple[int, int, bool]]) -> list[tuple[int, int, bool]]:
    by_origin = ((is_own, merged(span[:2] for span in missing if span[2] == is_own)) for is_own in (False, True))
    return sorted((start, end, is_own) for is_own, ranges in by_origin for start, end in ranges)


def _write(local: CopyFile, offset: int, pieces: list[Any], overrides: bool) -> None:
    local.write(offset, b"".join(pieces), overrides=overrides)
