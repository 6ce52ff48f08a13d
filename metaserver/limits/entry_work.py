"""Estimates the work of applying an operation, so that an entry takes only as many as one step may (replica/writes.py).

weights.py knows only a request. But a small request is much work if its file has many extents or locks, and a client can send a
thousand of them at once. So this module looks at the state. It is an upper estimate, and is charged to nobody. The unit is the
same: one create.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, Final

from keelfs.core import codec, footprint, keys
from keelfs.core import entry as ops
from keelfs.core.data.extents import RECORD_BYTES
from keelfs.core.errors import CorruptState
from keelfs.core.inode.acl import NAMES
from keelfs.core.lock import lock_table
from keelfs.core.model import CHUNK_BYTES, CLOSING, FILE_SIZE_MAX
from keelfs.core.txn import ReadTxn

#: The work of one entry. An operation with more gets an entry of its own.
WORK_MAX: Final = 1024
_SIZE: Final = int(ops.SetAttrValid.SIZE)
_CHUNK_EXTENTS: Final = 4  # a record is as much work as this many of its extents
_LOCK_BYTES: Final = 37


@dataclass(slots=True)
class _Entry:
    """`adds`: by inode, the extents or locks that the entry may add."""

    items: int = 0
    work: int = 0
    adds: Counter[int] = field(default_factory=Counter)


class EntryWork:
    """Estimates operations in the order of the log."""

    def __init__(self, txn: ReadTxn) -> None:
        self._txn = txn
        self._ahead = [_Entry()]  # those in progress, and the next one
        self._acked: dict[int, int] = {}  # by session, in the next entry

    def begin(self, in_progress: int) -> int:
        """Begin the next entry. `in_progress`: how many earlier ones may not be applied yet. Returns their work beyond that of
        plain operations, since they may all be applied in one step."""
        earlier = [one for one in self._ahead if one.items]
        self._ahead = [*earlier[max(len(earlier) - in_progress, 0) :], _Entry()]
        self._acked.clear()
        return sum([one.work for one in self._ahead])

    def of(self, item: ops.Item) -> int:
        """The work of an item."""
        # It deletes the results that it acknowledges. The first item of a session is bounded by machine.FORGET_MAX.
        work = max(item.acked_seq - self._acked.get(item.session, item.acked_seq), 0) >> 4
        self._acked[item.session] = item.acked_seq
        if (estimate := _ESTIMATES.get(type(item.op))) is not None:
            try:
                work += estimate(self, item.op)
            except CorruptState:
                return 1  # applying the operation will report the corruption
        return 1 + work

    def take(self, items: int, work: int) -> None:
        """The entry has got this many items, with this much work."""
        self._ahead[-1].items, self._ahead[-1].work = items, work - items

    def _coming(self, ino: int, more: int = 0) -> int:
        found = sum([one.adds.get(ino, 0) for one in self._ahead])
        self._ahead[-1].adds[ino] += more
        return found

    def _extents(self, ino: int, offset: int, length: int, more: int = 0) -> int:
        """The extents in the chunks of a range, or enough to fill an entry."""
        count = self._coming(ino, more)
        first, last = min(offset, FILE_SIZE_MAX) // CHUNK_BYTES, (offset + length) // CHUNK_BYTES
        for key, value in self._txn.scan(keys.chunks(ino), keys.chunk(ino, first - 1) if first else b""):
            if count > 2 * WORK_MAX or key > keys.chunk(ino, min(last, 2**32 - 1)):
                break
            count += _CHUNK_EXTENTS + len(value) // RECORD_BYTES
        return count

    def of_commit(self, op: ops.CommitSlices) -> int:
        chunks = {one.chunk for one in op.slices}
        if op.append and (inode := footprint.find(self._txn, op.ino)) is not None:
            chunks = {inode.size // CHUNK_BYTES}
        count = self._coming(op.ino, 2 * len(op.slices))
        for chunk in islice(chunks, 128):  # a commit with more is refused
            count += len(self._txn.get(keys.chunk(op.ino, chunk)) or b"") // RECORD_BYTES
        return len(op.slices) + count // (32 if op.append else 4)  # an append frees nothing

    def of_setattr(self, op: ops.SetAttr) -> int:
        return self._extents(op.ino, op.size, FILE_SIZE_MAX) // 2 if op.valid & _SIZE else 0

    def of_fallocate(self, op: ops.Fallocate) -> int:
        count = self._extents(op.ino, op.offset, FILE_SIZE_MAX)  # a shift moves all that follows
        self._coming(op.ino, 2 + count)
        return count // 2 + min(op.length // CHUNK_BYTES, WORK_MAX)

    def of_copy(self, op: ops.CopyRange) -> int:
        count = self._extents(op.ino, op.offset, op.length) + _CHUNK_EXTENTS * min(op.length // CHUNK_BYTES, WORK_MAX)
        return (count + self._extents(op.ino2, op.offset2, op.length, count)) // 2

    def of_lock(self, op: ops.SetLock) -> int:
        value = self._txn.get(keys.locks(op.ino, op.kind & 1))
        return (self._coming(op.ino, 1) + len(value or b"") // _LOCK_BYTES) // 4 + (32 if op.wait else 0)

    def of_close(self, op: ops.CloseSession) -> int:
        value = self._txn.get(keys.session_acked(op.session))
        if lock_table.count(self._txn, op.session) or (value is not None and codec.decode_acked(value).dormant == CLOSING):
            return WORK_MAX // 2
        return 2 + sum(1 for _ in islice(self._txn.scan(keys.results(op.session)), WORK_MAX)) // 2


_ESTIMATES: Final[dict[type, Callable[[EntryWork, Any], int]]] = {
    ops.CommitSlices: EntryWork.of_commit,
    ops.Run: lambda _, op: 2 * len(op.steps),
    ops.SetAttr: EntryWork.of_setattr,
    ops.Fallocate: EntryWork.of_fallocate,
    ops.CopyRange: EntryWork.of_copy,
    ops.SetLock: EntryWork.of_lock,
    ops.CloseSession: EntryWork.of_close,
    ops.CancelLock: lambda _, op: WORK_MAX // 4,
    ops.CompactChunk: lambda _, op: WORK_MAX,
    ops.Repack: lambda _, op: WORK_MAX,
    ops.LoadNodes: lambda _, op: WORK_MAX,
    ops.GrowClone: lambda _, op: WORK_MAX // 2,
    ops.SetXattr: lambda _, op: 1 + len(op.value) // 4096 + (len(op.value) // 128 if op.name in NAMES else 0),
    ops.NoteReads: lambda _, op: len(op.inodes) // 2,
    ops.FinishDeletes: lambda _, op: len(op.slices),
    ops.AllocateIds: lambda _, op: 8 + op.count // 4096 + 8 * len(op.returned),
}
