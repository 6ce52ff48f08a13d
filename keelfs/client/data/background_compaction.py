"""Background compaction of files that this mount has written in many small extents, or overwritten.

Rules
 - Recording a commit costs only a few additions. A chunk is checked only after enough has been written to it: at once if it is
   a lot, otherwise when the file is closed.
 - Chunks are compacted one at a time, at a limited rate, and not while the write buffer is full. Programs never wait for it.
 - Nothing depends on it. Errors are logged, and the chunk is left as it is until more is written or `keelfs compact` is run.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Final, Protocol

from keelfs.base.bounded import BoundedMap
from keelfs.base.clock import Clock
from keelfs.base.errors import FsError
from keelfs.base.log import get_logger
from keelfs.base.tasks import BackgroundTasks
from keelfs.client.blocks.fair_shares import COMPACTION, USER
from keelfs.client.data.compaction import BY_ITSELF
from keelfs.client.data.compactor import Compactor, Gain
from keelfs.objects.slices import SliceToCommit

#: Thresholds for a check while a file is being written, and after it is closed: extents written to a chunk, and bytes replaced.
EXTENTS_NOW: Final = 1024
EXTENTS_CLOSED: Final = 128
BYTES_NOW: Final = 64 << 20
BYTES_CLOSED: Final = 4 << 20

FILES_MAX: Final = 4096
CHUNKS_MAX: Final = 4096
RATE_BYTES_S: Final = 16 << 20
_BUSY_S: Final = 1.0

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
    def compacted(self, ino: int) -> None: ...


class BackgroundCompaction:
    def __init__(self, path: CompactedFiles, clock: Clock) -> None:
        self._path = path
        self._clock = clock
        self._files: BoundedMap[int, _Written] = BoundedMap(FILES_MAX)  # in the order of first writing
        self._due: dict[tuple[int, int], None] = {}
        self._compactor: Compactor | None = None
        self._tasks = BackgroundTasks()
        self.gain = Gain()

    def written(self, ino: int, slices: Sequence[SliceToCommit], replaced_bytes: int) -> None:
        """Count committed slices and the bytes that they replaced, and consider a compaction if there are many."""
        if not replaced_bytes and slices[0].data:
            return  # a small file: the most frequent case, with nothing to gain
        file = self._files.get(ino)
        if file is None:
            self._files.put(ino, file := _Written())
        file.replaced_bytes += replaced_bytes
        extents = file.extents
        for one in slices:
            extents[one.chunk] = extents.get(one.chunk, 0) + 1
        if extents[slices[-1].chunk] >= EXTENTS_NOW or file.replaced_bytes >= BYTES_NOW:
            self._look(ino, file, EXTENTS_NOW, BYTES_NOW)

    def closed(self, ino: int) -> None:
        """Consider compacting a file that is no longer open on this mount."""
        file = self._files.get(ino)
        if file is not None:
            self._look(ino, file, EXTENTS_CLOSED, BYTES_CLOSED)

    async def close(self) -> None:
        """Stop. The compaction under way may or may not take effect; both are correct."""
        await self._tasks.close()

    def _look(self, ino: int, file: _Written, extents: int, replaced_bytes: int) -> None:
        """Queue chunks that may be worth compacting, and reset their counters."""
        everything = file.replaced_bytes >= replaced_bytes
        for chunk in [chunk for chunk, count in file.extents.items() if everything or count >= extents]:
            del file.extents[chunk]
            if len(self._due) < CHUNKS_MAX:
                self._due[ino, chunk] = None
        if everything:
            file.replaced_bytes = 0
        if not file.extents:
            del self._files[ino]
        if self._due and not self._tasks.is_busy:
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
                gain = await self._compactor.compact(ino, chunk, BY_ITSELF)
            except FsError as error:
                _log.info("a chunk was not compacted", ino=ino, chunk=chunk, why=str(error))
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
