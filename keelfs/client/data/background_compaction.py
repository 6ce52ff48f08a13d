"""Background compaction of files that this mount has written in many small extents, or overwritten.

Rules
 - Recording a commit only updates a few counters. A chunk is checked only after enough has been written to it: immediately if a
   lot was written, and otherwise when the writes pause or the file is closed.
 - Small appends are not counted. Instead, the append that takes the file past a round size triggers the check. So however many
   mounts write a log file, it is checked equally often, and by one mount at a time. Appends that are written back under a lease
   are an exception and are counted, because a compaction takes the file out of the lease.
 - Chunks are compacted one at a time, at a limited rate, and not while the write buffer is full. Programs never wait for it.
 - Correctness does not depend on compaction. After an error, which is logged, the chunk is left as it is until more is written
   or `keelfs compact` is run.
"""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Final, Protocol

from keelfs.base.bounded import BoundedMap
from keelfs.base.clock import Alarm, Clock
from keelfs.base.errors import FsError
from keelfs.base.log import get_logger
from keelfs.base.tasks import BackgroundTasks
from keelfs.client.attr import Attr
from keelfs.client.blocks.fair_shares import COMPACTION, USER
from keelfs.client.data.compaction import IN_BACKGROUND, SMALL_BYTES
from keelfs.client.data.compactor import Compactor, Gain
from keelfs.objects.slices import CHUNK_BYTES, SliceToCommit

#: The thresholds that trigger a check: EXTENTS_* count the small extents written to a chunk, and BYTES_* the overwritten bytes.
#: *_NOW apply while a file is being written, and the others after a pause or after the file is closed.
EXTENTS_NOW: Final = 1024
EXTENTS_PAUSED: Final = 16
BYTES_NOW: Final = 64 << 20
BYTES_CLOSED: Final = 4 << 20
PAUSE_S: Final = 0.25
#: A log file is checked after about this many appends that are stored as objects. Inline appends cost readers no request, so
#: more of them may accumulate.
_APPENDS: Final = 8
_INLINE_APPENDS: Final = 256
_INLINE_BYTES: Final = 64 << 10

FILES_MAX: Final = 4096
CHUNKS_MAX: Final = 4096
RATE_BYTES_S: Final = 16 << 20
_BUSY_S: Final = 1.0
_CLOSE_S: Final = 1.0

_log = get_logger(__name__)


@dataclass(slots=True)
class _Written:
    """What was written to one file since the last check."""

    extents: dict[int, int] = field(default_factory=dict)  # by chunk
    replaced_bytes: int = 0


class CompactedFiles(Protocol):
    """The data path whose files are compacted."""

    def compactor(self, pace: Callable[[int], Awaitable[None]], /) -> Compactor: ...
    def writers_wait(self) -> bool: ...
    def write_back_bytes(self, ino: int) -> int: ...
    def compacted(self, ino: int) -> None: ...


class BackgroundCompaction:
    def __init__(self, path: CompactedFiles, clock: Clock, inline_bytes: int) -> None:
        self._inline_bytes = inline_bytes
        self._path = path
        self._clock = clock
        self._files: BoundedMap[int, _Written] = BoundedMap(FILES_MAX)  # in the order of first writing
        self._writing: dict[int, bool] = {}  # by inode: whether it was written since the last alarm
        self._alarm = Alarm(self._check_paused, clock)
        # Inodes whose compaction got EPERM. Every further attempt would copy data in vain.
        self._forbidden: BoundedMap[int, None] = BoundedMap(FILES_MAX)
        self._due: dict[tuple[int, int], None] = {}
        self._compactor: Compactor | None = None
        self._tasks = BackgroundTasks()
        self._is_closed = False
        self.gain = Gain()

    def written(self, attr: Attr, slices: Sequence[SliceToCommit], replaced_bytes: int, moved: bool) -> None:
        """Count committed slices and the bytes that they replaced, and consider a compaction if there are many.

        `moved` means that the slices were appended, and landed at another offset than their `chunk` and `pos` say.
        """
        first, last = slices[0], slices[-1]
        start = first.chunk * CHUNK_BYTES + first.pos
        if first.data and not (start or replaced_bytes or moved):
            return  # a small file: the most frequent case, with nothing to gain
        ino, size = attr.ino, attr.fields.size
        length = sum([new.length for new in slices])
        is_inline = all(0 < len(new.data) <= self._inline_bytes for new in slices)
        is_small_append = not replaced_bytes and length < SMALL_BYTES and (moved or start + length == size)
        if is_small_append and size > self._path.write_back_bytes(ino):
            self._appended(ino, size, length, is_inline)
            return
        if is_inline and size <= _INLINE_BYTES:
            return
        file = self._files.get(ino)
        if file is None:
            self._files.put(ino, file := _Written())
        file.replaced_bytes += replaced_bytes
        extents = file.extents
        for new in slices:
            extents[new.chunk] = extents.get(new.chunk, 0) + (new.length < SMALL_BYTES)
        self._writing[ino] = True
        self._alarm.set(PAUSE_S)
        if extents[last.chunk] >= EXTENTS_NOW or file.replaced_bytes >= BYTES_NOW:
            self._check(ino, file, EXTENTS_NOW, BYTES_NOW)

    def closed(self, ino: int) -> None:
        """Consider compacting a file that is no longer open on this mount."""
        file = self._files.get(ino)
        if file is not None:
            self._check(ino, file, EXTENTS_NOW, BYTES_CLOSED)

    async def close(self) -> None:
        """Stop compacting, after a short wait for the work in progress.

        The wait is worthwhile because a cancelled compaction leaves unused objects behind, which only `keelfs gc` removes.
        """
        self._is_closed = True
        self._alarm.close()
        deadline = self._clock.call_later(_CLOSE_S, self._tasks.cancel)
        self._due = dict.fromkeys(list(self._due)[:1])
        await self._tasks.wait()
        deadline.cancel()

    def _appended(self, ino: int, size: int, length: int, is_inline: bool) -> None:
        """Queue the chunk if this append has taken the file's size past a multiple of the check interval.

        The interval is a power of two that grows with `length`.
        """
        interval = max(_APPENDS * length, min(_INLINE_APPENDS * length, _INLINE_BYTES) if is_inline else 0)
        if size % (1 << (interval - 1).bit_length()) < length:
            self._queue(ino, (size - length) // CHUNK_BYTES)

    def _check_paused(self) -> None:
        writing, self._writing = self._writing, {}
        for ino, was_written in writing.items():
            if was_written:
                self._writing[ino] = False
            elif (file := self._files.get(ino)) is not None:
                self._check(ino, file, EXTENTS_PAUSED, BYTES_NOW)
        if self._writing:
            self._alarm.set(PAUSE_S)

    def _check(self, ino: int, file: _Written, extents: int, replaced_bytes: int) -> None:
        """Queue chunks that may be worth compacting, and reset their counters."""
        all_chunks = file.replaced_bytes >= replaced_bytes
        for chunk in [chunk for chunk, count in file.extents.items() if all_chunks or count >= extents]:
            del file.extents[chunk]
            self._queue(ino, chunk)
        if all_chunks:
            file.replaced_bytes = 0
        if not file.extents:
            del self._files[ino]

    def _queue(self, ino: int, chunk: int) -> None:
        if self._is_closed or len(self._due) >= CHUNKS_MAX or ino in self._forbidden:
            return
        self._due[ino, chunk] = None
        if not self._tasks.is_busy:
            self._tasks.start(self._work(), name="compaction")

    async def _work(self) -> None:
        USER.set(COMPACTION)
        if self._compactor is None:
            self._compactor = self._path.compactor(self._pace)
        while self._due:
            ino, chunk = next(iter(self._due))
            del self._due[ino, chunk]
            await self._pace(0)
            try:
                gain = await self._compactor.compact(ino, chunk, IN_BACKGROUND)
            except FsError as error:
                _log.info("a chunk was not compacted", ino=ino, chunk=chunk, why=str(error))
                if error.errno == errno.EPERM:
                    self._forbidden.put(ino, None)
                continue
            except Exception:
                _log.exception("compaction has failed", ino=ino, chunk=chunk)
                continue
            if gain.copied_bytes:
                self.gain = self.gain.plus(gain)
                self._path.compacted(ino)

    async def _pace(self, copied_bytes: int) -> None:
        await self._clock.sleep(copied_bytes / RATE_BYTES_S)
        while self._path.writers_wait():
            await self._clock.sleep(_BUSY_S)
