"""The changelog of one node: the newest records in memory, the others in files.

Rules
 - A record is made when its entry is applied, on every node alike, and can be read at once, because applied entries are
   committed.
 - Records are written to disk with the checkpoints of the state, and before them (store/checkpointer.py). So after a crash the
   files cover the stored state, and the replay of the log creates the remaining records again, identically.
 - Every entry passes through `append`, which only notes what is needed. The checkpoint's thread encodes, compresses and writes
   many records at once.
 - Records are chained: each names the one before it, and its digest covers all changes up to it. A reader that sends both
   learns if its history differs.
"""

from __future__ import annotations

import asyncio
import time
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from keelfs.base.events import News, wait_at_most
from keelfs.core.entry import Item, Result
from keelfs.core.model import Inode, SessionRecord
from keelfs.metaserver.changelog import block
from keelfs.metaserver.changelog.block import Damaged, Point
from keelfs.metaserver.changelog.path_history import PathHistory
from keelfs.metaserver.changelog.segments import Segments, Trimmed
from keelfs.metaserver.errors import MetaserverError
from keelfs.metaserver.store.errors import StoreError
from keelfs.protos import changelog_pb2
from keelfs.raft.log.disk import Disk

SEGMENT_MAX: Final = 64 << 20
#: `shrink` keeps the records of this time, so that working backups and mirrors miss none.
RECENT_S: Final = 30.0
_CUT_REPORTED_S: Final = 3600.0
_PIECE_BYTES: Final = 1 << 20
_PIECE_RECORDS: Final = 1 << 13

_INODE: Final = Result._fields.index("inode")
_INO: Final = Inode._fields.index("ino")
_VERSION: Final = Inode._fields.index("version")

#: The approximate memory of a record in addition to its payload.
_RECORD_OVERHEAD: Final = 600

#: The approximate size of a record in a block, in addition to its payload.
_RECORD_BYTES: Final = 60


class OtherHistory(MetaserverError):
    """The reader's last record differs from the one here."""


class Fresh(NamedTuple):
    """A record in memory. `before`: the record that it continues."""

    index: int  # type: ignore[assignment]  # hides tuple.index, which is not needed here
    before: Point
    term: int
    now_ns: int
    payload: bytes
    digest: bytes
    errnos: list[int]
    numbers: list[int]
    unchanged: list[int]
    step_numbers: list[int]
    unchanged_steps: list[int]
    facts: list[changelog_pb2.HistoryFact]
    counters: tuple[int, ...]
    shows_damage: bool


class RecordBatch(NamedTuple):
    """Consecutive records: a serialized Records of `size` bytes, possibly deflated. `before`: the digest of the record that the
    first one continues."""

    before: bytes
    first: int
    last: Point
    records: bytes
    deflated: bool
    size: int

    def decode(self) -> changelog_pb2.Records:
        """The records. Raises Damaged."""
        raw = block.inflate(self.records, self.size) if self.deflated else self.records
        return changelog_pb2.Records.FromString(raw)


class Changelog:
    """The changelog. Use it on the event loop only, except `write`."""

    def __init__(
        self,
        disk: Disk,
        directory: str,
        *,
        bytes_max: int,
        keep_s: float = 0.0,
        clock_ns: Callable[[], int] = time.time_ns,
    ) -> None:
        """`keep_s`: how long records are kept; 0: only the size counts. `clock_ns`: the time of day."""
        self.bytes_max: Final = bytes_max
        self.keep_s: Final = keep_s
        self.history = PathHistory()
        self._clock_ns = clock_ns
        self._segments = Segments(disk, directory, min(SEGMENT_MAX, max(bytes_max // 8, 1 << 16)), int(keep_s * 1e9))
        self._pending: list[Fresh] = []
        self._writing: list[Fresh] = []
        self._last = block.START
        self._restart: Point | None = None
        self._news = News()
        self._hurried = News()
        self._urgent = 0
        self.pending_bytes = 0

    def open(self, state: Point, sessions: Iterable[SessionRecord]) -> None:
        """Find the records up to `state`, where the replay will begin. Raises OSError."""
        self._segments.open(state, self.history.load)
        self.history.begin(sessions)
        self._last = self._segments.last

    # --- for the state machine and the checkpoints ---

    def append(
        self,
        index: int,
        term: int,
        now_ns: int,
        payload: bytes,
        items: Sequence[Item],
        results: Sequence[Result],
        digest: bytes,
        counters: tuple[int, ...] = (),
        versions_ahead: int = 0,
        *,
        shows_damage: bool = False,
    ) -> None:
        """Add the record of an applied entry. `digest` covers all changes up to it. `counters`: as in a MirrorRecord.
        `versions_ahead`: as in succession.py. `shows_damage`: as in replica/damage.py.

        Costs about 0.2 us per item and 2 us per entry. Tuple fields are read by number, which halves the time.
        """
        version = index + versions_ahead
        errnos: list[int] = []
        numbers: list[int] = []
        unchanged: list[int] = []
        steps: list[Any] = []  # their inodes
        for result in results:
            inode: Any = result[_INODE]
            if inode is None:
                if result.again:  # the operation need not even be the one that had this result
                    unchanged.append(len(numbers))
                numbers.append(result.first)
                if result.errno and not errnos:
                    errnos = [one.errno for one in results]
            else:
                if inode[_VERSION] != version or result.again:
                    unchanged.append(len(numbers))
                elif result.parts:
                    steps += [part[_INODE] for part in result.parts]
                numbers.append(inode[_INO])
        self._pending.append(
            Fresh(
                index,
                self._last,
                term,
                now_ns,
                payload,
                digest,
                errnos,
                numbers,
                unchanged,
                steps and [inode[_INO] for inode in steps],
                steps and [at for at, inode in enumerate(steps) if inode[_VERSION] != version],
                self.history.learn(index, items, results),
                counters,
                shows_damage,
            )
        )
        self._last = Point(index, digest)
        self.pending_bytes += len(payload) + _RECORD_OVERHEAD
        self._news.tell()

    def restart(self, base: Point, sessions: Iterable[SessionRecord]) -> None:
        """Start again from `base`, because the state was replaced. The records before it are not available. No `write` may be
        running."""
        self._pending, self._writing = [], []
        self.pending_bytes = 0
        self._last = self._restart = base
        self.history.begin(sessions)
        self._news.tell()

    def freeze(self) -> None:
        """Include everything appended so far in the next `write`."""
        self._writing += self._pending
        self._pending = []

    def write(self) -> None:
        """Write the frozen records, and return when they are durable. Runs in the worker thread. Raises StoreError."""
        segments, records = self._segments, self._writing
        try:
            if records:
                segments.append(_blocks(records), records[0].before)
            oldest_ns = self._clock_ns() - int(self.keep_s * 1e9) if self.keep_s else 0
            segments.trim(self.bytes_max, oldest_ns)
            segments.pack()
        except OSError as error:
            raise StoreError(f"the changelog cannot be written: {error}") from error

    def shrink(self, size: int) -> None:
        """Try to free so many bytes of the disk. No `write` may be running. Raises OSError."""
        self._segments.shrink(size, self._clock_ns() - int(RECENT_S * 1e9))

    def written(self) -> None:
        """Read the written records from the files from now on. Call this after `write` has returned."""
        if self._writing:
            self._writing, self._restart = [], None
        self.pending_bytes = sum(len(one.payload) + _RECORD_OVERHEAD for one in self._pending)

    # --- for readers ---

    @property
    def last(self) -> Point:
        """The newest record."""
        return self._last

    @property
    def first(self) -> int:
        """The lowest index from which the records are complete."""
        fresh = self._writing or self._pending
        if self._restart is not None:
            return self._restart.index + 1
        if fresh and (not self._segments.all or fresh[0].before.index > self._segments.last.index):  # some were given up
            return fresh[0].before.index + 1
        return self._segments.first

    @property
    def recently_cut_at(self) -> int:
        """The last record that was recently removed for lack of space; 0 if none was."""
        index, at_s = self._segments.last_cut
        return index if time.monotonic() - at_s < _CUT_REPORTED_S else 0

    @property
    def size(self) -> int:
        """The size on disk in bytes."""
        return self._segments.size

    @property
    def first_ns(self) -> int:
        """The approximate time of the oldest record; 0 if there is none."""
        blocks = (placed.block for segment in self._segments.all for placed in segment.blocks)
        oldest = next(blocks, None)
        if oldest is not None:
            return oldest.last_ns
        return next((one.now_ns for one in (*self._writing, *self._pending)), 0)

    async def read(self, after: int, digest: bytes = b"") -> RecordBatch | None:
        """The next records after the index `after`; None: there are none yet. `digest`: that of the reader's last record, to be
        compared. Raises Trimmed, OtherHistory, Damaged, OSError."""
        # These lists keep the records that are in memory now, even if they are written to a file meanwhile.
        writing, pending = self._writing, self._pending
        fresh = writing or pending
        try:
            piece = None
            if self._restart is None:
                piece = await self._from_files(after, fresh[0].before.index if fresh else None)
            if piece is None:
                piece = self._from_memory(after, writing if writing and after < writing[-1].index else pending)
        except Trimmed as error:
            raise Trimmed(after, self.first) from error
        known = piece.before if piece is not None else self._last.digest
        if digest and digest != known and (piece is not None or after == self._last.index):
            raise OtherHistory(
                f"the record {after} of the reader is not in this cluster's history: the reader followed another cluster, or "
                "this one was restored from a backup since. Start again with a new copy of the state"
            )
        return piece

    def before(self, now_ns: int) -> int:
        """An index after which all records of this time or later are found, with some older ones."""
        blocks = [placed.block for segment in self._segments.all for placed in segment.blocks]
        older = bisect_left(blocks, now_ns, key=lambda one: one.last_ns)
        return max(self.first - 1, blocks[older - 1].after.index if older else 0)

    async def news(self, after: int, timeout_s: float) -> None:
        """Return when there is a record after `after`, or after the timeout."""
        if self._last.index <= after:
            await wait_at_most(self._news, timeout_s)

    async def gather(self, after: int, timeout_s: float) -> None:
        """Wait for more records after `after`, until the timeout or until one of them is needed at once (`hurry`)."""
        if self._urgent <= after:
            await wait_at_most(self._hurried, timeout_s)

    def hurry(self) -> int:
        """Send readers everything at once, because a client at a mirror is waiting. Returns the index of the newest record."""
        self._urgent = self._last.index
        self._hurried.tell()
        return self._urgent

    def close(self) -> None:
        """Wake all waiting readers."""
        self._news.tell()

    # --- internals ---

    async def _from_files(self, after: int, memory_from: int | None) -> RecordBatch | None:
        segments = self._segments
        while True:
            seen = segments.all
            found = segments.find(after) if seen else None
            if found is None or (memory_from is not None and after >= memory_from):
                return None
            try:
                return await asyncio.to_thread(_piece, found[1].block, partial(segments.read, *found), after)
            except (Trimmed, Damaged):
                if segments.all is seen:
                    raise  # otherwise the file was replaced or removed meanwhile: try again

    def _from_memory(self, after: int, fresh: Sequence[Fresh]) -> RecordBatch | None:
        start = bisect_right(fresh, after, key=lambda one: one.index)
        if start == len(fresh):
            if self._restart is not None and after < self._restart.index:
                raise Trimmed(after, self._restart.index + 1)
            return None
        before = fresh[start].before
        if after < before.index:  # neither in the files nor in memory: a gap
            raise Trimmed(after, before.index + 1)
        taken = next(_runs(fresh[start : start + _PIECE_RECORDS], _PIECE_BYTES))
        raw = _encode(taken)
        return RecordBatch(before.digest, taken[0].index, Point(taken[-1].index, taken[-1].digest), raw, False, len(raw))


def _encode(run: Sequence[Fresh]) -> bytes:
    """Serialize records as a Records. Setting fields one by one takes half the time of a constructor."""
    records = changelog_pb2.Records()
    add = records.records.add
    for one in run:
        record = add()
        record.index = one.index
        record.previous = one.before.index
        record.term = one.term
        record.now_ns = one.now_ns
        record.payload = one.payload
        record.digest = one.digest
        record.numbers.extend(one.numbers)
        if one.errnos:
            record.errnos.extend(one.errnos)
        if one.unchanged:
            record.unchanged.extend(one.unchanged)
        if one.step_numbers:
            record.step_numbers.extend(one.step_numbers)
            record.unchanged_steps.extend(one.unchanged_steps)
        if one.counters:
            record.counters.extend(one.counters)
        if one.shows_damage:
            record.shows_damage = True
    return records.SerializeToString()


def _runs(records: Sequence[Fresh], size_max: int) -> Iterator[Sequence[Fresh]]:
    """Split all records into runs of about `size_max` bytes."""
    start = size = 0
    for at, one in enumerate(records, 1):
        size += len(one.payload) + _RECORD_BYTES
        if size >= size_max or at == len(records):
            yield records[start:at]
            start, size = at, 0


def _blocks(records: Sequence[Fresh]) -> list[bytes]:
    blocks: list[bytes] = []
    for run in _runs(records, block.BLOCK_BYTES):
        history = changelog_pb2.History(facts=[fact for one in run for fact in one.facts]).SerializeToString()
        first, last = run[0], run[-1]
        after = Point(last.index, last.digest)
        blocks.append(block.pack(_encode(run), len(run), history, first.index, last.now_ns, first.before.digest, after))
    return blocks


def _piece(head: block.BlockHeader, read: Callable[[], bytes], after: int) -> RecordBatch:
    """The records of a block after `after`."""
    whole = RecordBatch(head.before, head.first, head.after, read(), head.deflated, head.size)
    if after < head.first:
        return whole
    records = whole.decode().records
    start = next(at for at, one in enumerate(records) if one.index > after)
    raw = changelog_pb2.Records(records=records[start:]).SerializeToString()
    return RecordBatch(records[start - 1].digest, records[start].index, head.after, raw, False, len(raw))
