"""The changelog's files, `changelog/<base>.records`. Each has a header and blocks (block.py). Only the last is written to.

Rules
 - A file holds the records after a position, which is called its base. If each file's base is the end of the previous file, no
   record is missing. Otherwise there is a gap, which `find` reports.
 - `append` returns when the blocks are durable. Only then may a checkpoint of the state rely on them.
 - `open` is given the position of the stored state. Later records are dropped, because replaying the log creates them again. If
   the files do not end exactly at that position, a new file begins there. That happens after damage, after a state image was
   installed, or if the changelog was disabled for a time.
 - The changelog never blocks the state. On a full disk the oldest files are removed first, and in the end all of them.

One worker thread calls `append`, `trim` and `pack`, and `shrink` runs between those calls. The other methods are safe in any
thread, because `all` is replaced atomically.
"""

from __future__ import annotations

import contextlib
import errno
import os
import time
from bisect import bisect_right
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from keelfs.base.log import get_logger
from keelfs.metaserver.changelog import block
from keelfs.metaserver.changelog.block import BlockHeader, Damaged, Point
from keelfs.metaserver.errors import MetaserverError
from keelfs.protos import changelog_pb2
from keelfs.raft.log.atomic_file import replace
from keelfs.raft.log.disk import Disk

_log = get_logger(__name__)

SUFFIX: Final = ".records"
_FULL: Final = frozenset({errno.ENOSPC, errno.EDQUOT})
_DIGITS: Final = 20

#: A file is full when it has this many blocks. `pack` merges small blocks afterwards.
BLOCKS_MAX: Final = 4096
_PACKED_MIN: Final = 4
#: `shrink` leaves a changelog of up to this size alone, because it would free too little.
SHRUNK_BYTES: Final = 1 << 20


class Trimmed(MetaserverError):
    """The requested records are not in the changelog. `first` is the lowest index from which it is complete."""

    def __init__(self, after: int, first: int) -> None:
        super().__init__(
            f"the changelog no longer has the records after {after}; it begins with {first}. Start from that index, or from a "
            "new copy of the state"
        )
        self.first = first


class PlacedBlock(NamedTuple):
    """A block and its position in the file."""

    offset: int
    block: BlockHeader


class ChangelogSegment(NamedTuple):
    name: str
    base: Point
    blocks: tuple[PlacedBlock, ...] = ()

    @property
    def last(self) -> Point:
        return self.blocks[-1].block.after if self.blocks else self.base

    @property
    def size(self) -> int:
        """The position of the next block."""
        return self.blocks[-1].offset + self.blocks[-1].block.total if self.blocks else block.SEGMENT_HEAD_BYTES


class Segments:
    def __init__(self, disk: Disk, directory: str, segment_bytes: int, keep_ns: int = 0) -> None:
        """Manage the files in `directory`. Each spans at most about an eighth of `keep_ns`, unless that is 0."""
        self._disk = disk
        self._directory = directory
        self._segment_bytes = segment_bytes
        self._keep_ns = keep_ns
        self._unpackable = ""
        self.last_cut = 0, 0.0  # index of the last record removed for lack of space, and when (monotonic)
        self.all: tuple[ChangelogSegment, ...] = ()

    @property
    def size(self) -> int:
        return sum(segment.size for segment in self.all)

    @property
    def last(self) -> Point:
        """The index and digest of the newest record in the files. `all` must not be empty."""
        return self.all[-1].last

    def open(self, state: Point, learn: Callable[[changelog_pb2.History], None] = lambda history: None) -> None:
        """Load the files, dropping records after `state`. Calls `learn` with each block's history. Raises OSError."""
        disk, directory = self._disk, self._directory
        disk.make_directory(directory)
        names = sorted(name for name in disk.list(directory) if name.endswith(SUFFIX))
        segments: list[ChangelogSegment] = []
        for position, name in enumerate(names):
            until = min(state.index, _base_of(names[position + 1])) if position + 1 < len(names) else state.index
            segment = self._scan(name, until, learn) if _base_of(name) <= state.index else None
            if segment is None:
                disk.remove(os.path.join(directory, name))
            else:
                segments.append(segment)
        self.all = tuple(segments)
        if not segments or segments[-1].last.digest != state.digest:
            if segments or state.index:
                _log.warning("the changelog starts again", index=state.index, ended=segments[-1].last.index if segments else 0)
            self.begin(state)

    def begin(self, base: Point) -> None:
        """Continue with a new file after `base`, regardless of where the last one ends. Raises OSError."""
        disk, name = self._disk, f"{base.index:0{_DIGITS}}{SUFFIX}"
        path = os.path.join(self._directory, name)
        fd = disk.open(path, create=True)
        try:
            disk.write_durable(fd, block.pack_segment(base), 0)
        except OSError:
            if all(segment.name != name for segment in self.all):
                with contextlib.suppress(OSError):
                    # Remove the incomplete file. Otherwise the next startup would truncate the previous file at this file's
                    # base.
                    disk.remove(path)
            raise
        finally:
            disk.close(fd)
        disk.sync_directory(self._directory)
        self.all = (*[segment for segment in self.all if segment.name != name], ChangelogSegment(name, base))

    def append(self, blocks: Sequence[bytes], before: Point) -> None:
        """Append blocks that follow the record `before`, and return when they are durable. Raises OSError.

        On a full disk, old files are removed. If that is not enough, the blocks are dropped, which leaves a gap in the
        changelog.
        """
        was_empty = False
        while True:
            try:
                self._append(blocks, before)
            except OSError as error:
                if error.errno not in _FULL:
                    raise
                # The disk may have room for a file header but not for a record. Retry only once in that case, or this loop
                # would create and remove an empty file forever.
                is_empty = not any(segment.blocks for segment in self.all)
                if (is_empty and was_empty) or not self._free_space():
                    _log.error("the disk is full: new changelog records are dropped", after=before.index)
                    return
                was_empty = is_empty
            else:
                return

    def trim(self, bytes_max: int, before_ns: int) -> None:
        """Remove the oldest files while all together exceed `bytes_max`, or while they hold only records older than
        `before_ns`."""
        while len(self.all) > 1:
            oldest = self.all[0]
            is_expired = not oldest.blocks or oldest.blocks[-1].block.last_ns < before_ns
            if self.size <= bytes_max and not is_expired:
                return
            self._remove_oldest()

    def shrink(self, size: int, before_ns: int) -> None:
        """Remove the oldest files until `size` bytes are freed, but only those whose records are older than `before_ns`."""
        if self.all and self.all[-1].size > SHRUNK_BYTES:
            with contextlib.suppress(OSError):
                # Begin a new file. Otherwise new records would keep the last file from ever becoming old enough to be removed.
                self.begin(self.last)
        bytes_max = max(self.size - size, SHRUNK_BYTES)
        while self.size > bytes_max and all(placed.block.last_ns < before_ns for placed in self.all[0].blocks[-1:]):
            self._free_space()

    def pack(self) -> None:
        """Merge the small blocks of the last full file into large ones.

        This saves memory and startup time, because an almost idle cluster writes a small block every second. The file is
        replaced as a whole, so a reader that had located a block in the old file must look it up again.
        """
        if len(self.all) < 2 or self.all[-2].name == self._unpackable:
            return
        segment = self.all[-2]
        if len(segment.blocks) < _PACKED_MIN or segment.size // len(segment.blocks) > block.BLOCK_BYTES // _PACKED_MIN:
            return
        try:
            packed, placed = self._packed(segment)
            replace(self._disk, self._directory, segment.name, packed)
        except (Damaged, Trimmed, OSError) as error:
            _log.warning("a changelog file could not be packed", file=segment.name, reason=str(error))
            self._unpackable = segment.name
            return
        self.all = (*self.all[:-2], segment._replace(blocks=placed), self.all[-1])

    def find(self, after: int) -> tuple[ChangelogSegment, PlacedBlock] | None:
        """Return the file and block with the first record after `after`, or None if it is not written yet. Raises Trimmed."""
        segments = self.all
        first = segments[0] if segments else None
        if first is None or after < first.base.index:
            raise Trimmed(after, self.first)
        for position, segment in enumerate(segments):
            if position and segment.base.digest != segments[position - 1].last.digest and after < segment.base.index:
                raise Trimmed(after, self.first)
            if segment.last.index > after:
                return segment, segment.blocks[bisect_right(segment.blocks, after, key=lambda placed: placed.block.after.index)]
        return None

    def read(self, segment: ChangelogSegment, placed: PlacedBlock) -> bytes:
        """Read and verify the body of a block, with blocking I/O. Raises Trimmed, Damaged, OSError."""
        try:
            body = self._read(segment, placed.block.stored, placed.offset + block.BLOCK_HEAD_BYTES + placed.block.history)
        except FileNotFoundError as error:
            raise Trimmed(placed.block.first - 1, self.first) from error
        block.check_body(placed.block, body)
        return body

    @property
    def first(self) -> int:
        """The lowest index from which the records are complete up to now."""
        segments = self.all
        position = len(segments) - 1
        while position > 0 and segments[position - 1].last.digest == segments[position].base.digest:
            position -= 1
        return segments[position].base.index + 1 if segments else 0

    # --- internals ---

    def _packed(self, segment: ChangelogSegment) -> tuple[bytes, tuple[PlacedBlock, ...]]:
        """Return the contents of a file with its blocks merged, and the positions of the new blocks.

        Merging needs no decoding: concatenated protobuf messages parse as one message with all their records.
        """
        parts = [block.pack_segment(segment.base)]
        placed: list[PlacedBlock] = []
        offset = block.SEGMENT_HEAD_BYTES
        run: list[tuple[BlockHeader, bytes, bytes]] = []
        for position, original in enumerate(segment.blocks, 1):
            body = self.read(segment, original)
            raw = block.inflate(body, original.block.size) if original.block.deflated else body
            run.append(
                (original.block, raw, self._read(segment, original.block.history, original.offset + block.BLOCK_HEAD_BYTES))
            )
            if sum(len(data) for _, data, _ in run) < block.BLOCK_BYTES and position < len(segment.blocks):
                continue
            first, last = run[0][0], run[-1][0]
            count = sum(head.records for head, _, _ in run)
            history = b"".join(block_history for _, _, block_history in run)
            raw = b"".join(data for _, data, _ in run)
            parts.append(block.pack(raw, count, history, first.first, last.last_ns, first.before, last.after))
            placed.append(PlacedBlock(offset, block.parse(parts[-1][: block.BLOCK_HEAD_BYTES])))
            offset += len(parts[-1])
            run = []
        return b"".join(parts), tuple(placed)

    def _read(self, segment: ChangelogSegment, size: int, offset: int) -> bytes:
        fd = self._disk.open(os.path.join(self._directory, segment.name))
        try:
            return self._disk.read(fd, size, offset)
        finally:
            self._disk.close(fd)

    def _is_full(self, segment: ChangelogSegment, now_ns: int) -> bool:
        if segment.size >= self._segment_bytes or len(segment.blocks) >= BLOCKS_MAX:
            return True
        return bool(self._keep_ns and segment.blocks and segment.blocks[0].block.last_ns < now_ns - self._keep_ns // 8)

    def _append(self, blocks: Sequence[bytes], before: Point) -> None:
        now_ns = block.parse(blocks[-1][: block.BLOCK_HEAD_BYTES]).last_ns
        if not self.all or self.last.digest != before.digest or self._is_full(self.all[-1], now_ns):
            self.begin(before)
        segment = self.all[-1]
        placed, offset = list(segment.blocks), segment.size
        for packed in blocks:
            placed.append(PlacedBlock(offset, block.parse(packed[: block.BLOCK_HEAD_BYTES])))
            offset += len(packed)
        fd = self._disk.open(os.path.join(self._directory, segment.name))
        try:
            self._disk.write_durable(fd, b"".join(blocks), segment.size)
        finally:
            self._disk.close(fd)
        self.all = (*self.all[:-1], segment._replace(blocks=tuple(placed)))

    def _free_space(self) -> bool:
        """Remove the oldest file. False when there is none."""
        if not self.all:
            return False
        _log.warning(
            "the disk is full: old changelog records are removed. A mirror that lacks them must be rebuilt; enlarge the disk",
            first=self.all[0].base.index,
            last=self.all[0].last.index,
        )
        self.last_cut = self.all[0].last.index, time.monotonic()
        self._remove_oldest()
        return True

    def _remove_oldest(self) -> None:
        name = self.all[0].name
        self.all = self.all[1:]
        try:
            self._disk.remove(os.path.join(self._directory, name))
        except OSError as error:  # A full disk may refuse even a removal. The next startup then finds the file again.
            if error.errno not in (errno.ENOENT, *_FULL):
                raise

    def _scan(self, name: str, until: int, learn: Callable[[changelog_pb2.History], None]) -> ChangelogSegment | None:
        """Read the valid, consecutive blocks of a file up to the index `until`. Returns None if the file header is damaged."""
        disk = self._disk
        fd = disk.open(os.path.join(self._directory, name))
        try:
            segment = ChangelogSegment(name, block.parse_segment(disk.read(fd, block.SEGMENT_HEAD_BYTES, 0)))
            placed: list[PlacedBlock] = []
            offset, last = block.SEGMENT_HEAD_BYTES, segment.base
            while head := disk.read(fd, block.BLOCK_HEAD_BYTES, offset):
                try:
                    header = block.parse(head)
                    history = disk.read(fd, header.history, offset + block.BLOCK_HEAD_BYTES) if header.history else b""
                    block.check(head, history)
                except Damaged:
                    break  # Treat this as the end of the file. If records are missing, `open` sees a digest mismatch.
                if header.before != last.digest or header.after.index > until:
                    break
                learn(changelog_pb2.History.FromString(history))
                placed.append(PlacedBlock(offset, header))
                offset, last = offset + header.total, header.after
            # Zero the header of the first dropped block. That block may be torn, and a later scan would otherwise accept it
            # once the state has passed its index.
            if head.strip(b"\0"):
                disk.write_durable(fd, bytes(len(head)), offset)
            return segment._replace(blocks=tuple(placed))
        except Damaged as error:
            _log.warning("a changelog file is damaged, and is removed", file=name, reason=str(error))
            return None
        finally:
            disk.close(fd)


def _base_of(name: str) -> int:
    stem = name.removesuffix(SUFFIX)
    return int(stem) if stem.isascii() and stem.isdigit() else 2**64
