"""An upper estimate of the work of changes that are not applied yet.

The actual work is measured when a change is applied (replica/stepwise.py), and is used to pace its client (throttle.py). That
is too late to protect reads, which must wait while a logged entry is applied as a whole. So the log accepts only WORK_MAX at a
time, and this module detects requests that are small but expensive. It need not be exact, and an ordinary change counts as 0.

    an operation's work comes from                  found by
    the lists in it                                 its fields
    the directories above it, a file's other names  its fields and its declaration, or those of its steps
    the extents or locks of its file                a function in _ESTIMATES
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import fields
from itertools import islice
from typing import Any, Final, NamedTuple

from keelfs.core import codec, footprint, keys
from keelfs.core import entry as ops
from keelfs.core.data.extents import RECORD_BYTES
from keelfs.core.declaration import Does
from keelfs.core.errors import CorruptState
from keelfs.core.inode import ancestors
from keelfs.core.inode.acl import NAMES
from keelfs.core.lock import lock_table
from keelfs.core.model import CHUNK_BYTES, CLOSING, FILE_SIZE_MAX, NAME_MAX, RENAME_RESTORE
from keelfs.core.operations import OPERATIONS, types_that
from keelfs.core.tree import directory
from keelfs.core.txn import ReadTxn

#: One unit is one element of a list, such as a name or a slice. This many units take 10 to 30 ms.
WORK_MAX: Final = 1024
#: The costs of reading and writing an account, of visiting an account that the entry has already read, and of updating a file's
#: link record for one directory.
_ACCOUNT: Final = 0.6
_LEVEL: Final = 0.05
_NAME: Final = 1.2
#: A name of a hard-linked file has a key on each level (core/space/links.py), which takes as long as this many walks.
_LINK_WALKS: Final = 16
#: This many directory levels, and one account, are free, because an ordinary change needs them too.
_LEVELS_FREE: Final = 32
_SIZE: Final = int(ops.SetAttrValid.SIZE)
_CHUNK_EXTENTS: Final = 4  # reading a chunk's record costs as much as this many extents
_BARRIERS: Final = 128  # the cost of comparing the ancestors of two directories (core/tree/barriers.py)
_LOCK_BYTES: Final = 37


def count_list_elements(op: ops.Op) -> int:
    """Return the number of elements in an operation's lists, which is the work that is known without reading the state."""
    count = 0
    for name in _SHAPES[type(op)].lists:
        count += len(getattr(op, name))
    return count


class Work:
    """Estimates, in `units`, the work of changes that enter the log together.

    `earlier` has the estimates of entries that are logged but not applied. The state does not reflect any of these changes yet.
    So each change is assumed to be as deep as the deepest one, and each file as large as the preceding changes could make it.
    """

    def __init__(self, txn: ReadTxn, earlier: Iterable[Work] = ()) -> None:
        self.units = 0.0
        self._txn = txn
        self._acked: dict[int, int] = {}  # session -> the `acked_seq` of its latest change
        self._depths = {0: 0}  # directory inode -> depth
        self._deepest = 0
        self._moved = 0  # the most levels that renames add to a path
        self.levels = 0  # the greatest depth that a directory of these changes can have
        self._earlier_levels = -_LEVELS_FREE
        self.added: dict[bytes, int] = {}  # key prefix -> how many extents, locks or names these changes may add
        self._all_added = [self.added]
        for work in earlier:
            self._earlier_levels += work.levels
            self._all_added.append(work.added)

    def add(self, item: ops.Item) -> float:
        """Add a change to the estimate. Returns the part of its work that `count_list_elements` does not cover."""
        op, known_directories = item.op, len(self._depths)
        shape = _SHAPES[type(op)]
        # Applying an item deletes the stored results that it acknowledges. A session's first item is not charged for this,
        # because machine.FORGET_MAX bounds the work.
        units: float = max(item.acked_seq - self._acked.get(item.session, item.acked_seq), 0) >> 4
        self._acked[item.session] = item.acked_seq
        try:
            walks = self._record_parent_depths(shape, op) if shape.parents else 0
            if shape.charged:
                walks += 1
                units += self._of_names(getattr(op, shape.charged))
            if self._deepest + self._moved + self._earlier_levels > 0:  # only then is it worth the reads
                walks += _LINK_WALKS * sum(map(self._changes_links, ops.steps_of(op)))
            if shape.moves:
                units += self._of_rename(op)
            if shape.estimate is not None:
                units += shape.estimate(self, op)
        except CorruptState:
            return 0  # applying the change will report the corruption
        self.levels = min(self._deepest + self._moved, len(self._depths))
        units += (
            max(len(self._depths) - known_directories - 1, 0) * _ACCOUNT
            + walks * max(self.levels + self._earlier_levels, 0) * _LEVEL
        )
        if shape.is_buffered:  # a buffered operation reads and writes the accounts again
            units += min(max(self.levels + self._earlier_levels, 0), known_directories) * _ACCOUNT
        self.units += units + (count_list_elements(op) if shape.lists else 0)
        return units

    def add_record(self, record: ops.MirrorRecord) -> None:
        """Count an entry of a mirror's source. Each such entry reads and writes its accounts separately."""
        for item in record.entry.items:
            self.add(item)
        self.units += max(self.levels + self._earlier_levels, 0) * _ACCOUNT

    def _pending_records(self, prefix: bytes, more: int = 0) -> int:
        """Return how many records earlier changes may add under a prefix, and note that the current one may add `more`."""
        count = sum([added.get(prefix, 0) for added in self._all_added])
        if more:
            self.added[prefix] = self.added.get(prefix, 0) + more
        return count

    # --- directories ---

    def _record_parent_depths(self, shape: _Shape, op: Any) -> int:
        """Record the depths of an operation's parent directories. Returns how many times the operation walks up the tree."""
        parents = set()
        limit = len(self._depths) + 2 * ancestors.REACH  # the core refuses an operation that visits more directories
        for part in ops.steps_of(op):
            for name in shape.parents:
                parents.add(parent := getattr(part, name))
                if parent not in self._depths and len(self._depths) <= limit:
                    self._depth(parent)
        if shape.links:
            self._pending_records(keys.links(op.ino), 1)
        if shape.removes:
            self._record_last_name_depth(shape, op)
        if not shape.has_steps:
            return len(parents)
        # Backlogs are rare, so check first whether any exists. This saves two reads for each step.
        if next(self._txn.scan(keys.BACKLOG), None) is not None:
            for step in op.steps:
                if _SHAPES[type(step)].removes and len(self._depths) <= limit:
                    self._record_last_name_depth(_SHAPES[type(step)], step)
        # CreateFile steps in the same directory share one walk.
        return len(parents) + len(op.steps) - [*map(type, op.steps)].count(ops.CreateFile)

    def _changes_links(self, op: Any) -> bool:
        """Whether a change adds, removes or moves a name of a hard-linked file."""
        shape = _SHAPES[type(op)]
        entry = directory.find(self._txn, op.parent, op.name[: NAME_MAX + 1]) if shape.removes else None
        if entry is None:
            return shape.links
        return bool(self._pending_records(links := keys.links(entry.ino)) or next(self._txn.scan(links), None))

    def _record_last_name_depth(self, shape: _Shape, op: Any) -> None:
        """Record the depth of the directory that keeps a hard-linked file's last name after a removal.

        If the file has a backlog, the removal charges that directory.
        """
        parent, name = (op.parent2, op.name2) if shape.moves else (op.parent, op.name)
        entry = directory.find(self._txn, parent, name[: NAME_MAX + 1])
        if entry is not None and self._txn.get(keys.backlog(entry.ino)) is not None:
            for other, _ in islice(ancestors.links_of(self._txn, entry.ino), 2):
                self._depth(other)

    def _depth(self, ino: int) -> int:
        """Return the depth of a directory. A missing one counts as the deepest, because an unapplied change may create it."""
        depths, path = self._depths, list[int]()
        while ino not in depths:
            value = self._txn.get(keys.tree(ino))
            if value is None or len(path) not in ancestors.LEVELS:
                depths[ino] = self._deepest + 1
                break
            path.append(ino)
            ino = codec.parent_of_account(value)
        depth = depths[ino]
        for ancestor in reversed(path):
            depths[ancestor] = depth = depth + 1
        self._deepest = max(self._deepest, depth)
        return depth

    def _of_rename(self, op: Any) -> float:
        """Estimate the work of moving a tree to another directory, which may have to search the tree for its height."""
        if op.parent == op.parent2:
            return 0
        depth = max(self._depth(op.parent), self._depth(op.parent2))
        self._moved += depth
        units = 3 * max(depth - _LEVELS_FREE, 0) * _LEVEL
        # Restored from the trash to a different directory.
        if op.flags == RENAME_RESTORE and not op.name.startswith(b"%d-" % op.parent2):
            units += _BARRIERS
        for parent, name in ((op.parent, op.name), (op.parent2, op.name2)):
            entry = directory.find(self._txn, parent, name[: NAME_MAX + 1])
            if entry is not None and (value := self._txn.get(keys.tree(entry.ino))) is not None:
                units += max(codec.decode_account(value).height - _LEVELS_FREE, 0) * _ACCOUNT
        return units

    def _of_names(self, ino: int) -> float:
        """The work of charging an inode to the directories of its hard links."""
        inode = footprint.find(self._txn, ino)
        names, limit = self._pending_records(keys.links(ino)), len(self._depths) + ancestors.REACH
        for parent in ancestors.parents_of(self._txn, inode) if inode is not None else ():
            self._depth(parent)
            names += 1
            if len(self._depths) + names > limit:
                break
        if names < 2:
            return 0
        levels = min(names * (self._deepest + self._moved), len(self._depths)) + self._earlier_levels + _LEVELS_FREE
        return names * _NAME + 4 * levels * _LEVEL

    # --- extents and locks ---

    def _extents(self, ino: int, offset: int, length: int, more: int = 0) -> int:
        """Count the extents in the chunks of a range. Stops early once the count is enough to reach WORK_MAX."""
        count = self._pending_records(keys.chunks(ino), more)
        first, last = min(offset, FILE_SIZE_MAX) // CHUNK_BYTES, (offset + length) // CHUNK_BYTES
        for key, value in self._txn.scan(keys.chunks(ino), keys.chunk(ino, first - 1) if first else b""):
            if count > 2 * WORK_MAX or key > keys.chunk(ino, min(last, 2**32 - 1)):
                break
            count += _CHUNK_EXTENTS + len(value) // RECORD_BYTES
        return count

    def of_commit(self, op: ops.CommitSlices) -> int:
        chunks = {piece.chunk for piece in op.slices}
        if op.append and (inode := footprint.find(self._txn, op.ino)) is not None:
            chunks = {inode.size // CHUNK_BYTES}
        count = self._pending_records(keys.chunks(op.ino), 2 * len(op.slices))
        for chunk in islice(chunks, 128):  # the core refuses a commit with more chunks
            count += len(self._txn.get(keys.chunk(op.ino, chunk)) or b"") // RECORD_BYTES
        return count // (32 if op.append else 4)  # an append frees nothing

    def of_setattr(self, op: ops.SetAttr) -> int:
        return self._extents(op.ino, op.size, FILE_SIZE_MAX) // 2 if op.valid & _SIZE else 0

    def of_fallocate(self, op: ops.Fallocate) -> int:
        count = self._extents(op.ino, op.offset, FILE_SIZE_MAX)  # collapsing or inserting a range moves all later extents
        self._pending_records(keys.chunks(op.ino), 2 + count)
        return count // 2 + min(op.length // CHUNK_BYTES, WORK_MAX)

    def of_copy(self, op: ops.CopyRange) -> int:
        count = self._extents(op.ino, op.offset, op.length) + _CHUNK_EXTENTS * min(op.length // CHUNK_BYTES, WORK_MAX)
        return (count + self._extents(op.ino2, op.offset2, op.length, count)) // 2

    def of_compaction(self, op: ops.CompactChunk) -> int:
        return self._extents(op.ino, op.chunk * CHUNK_BYTES, 0, 2 * len(op.ranges)) // 2

    def of_lock(self, op: ops.SetLock) -> int:
        key = keys.locks(op.ino, op.kind & 1)
        return (self._pending_records(key, 1) + len(self._txn.get(key) or b"") // _LOCK_BYTES) // 4 + (32 if op.wait else 0)

    def of_close(self, op: ops.CloseSession) -> int:
        value = self._txn.get(keys.session_acked(op.session))
        if lock_table.count(self._txn, op.session) or (value is not None and codec.decode_acked(value).dormant == CLOSING):
            return WORK_MAX // 2
        prefixes = keys.results(op.session), keys.claims(op.session)
        return 2 + sum(1 for prefix in prefixes for _ in islice(self._txn.scan(prefix), WORK_MAX)) // 2


_ESTIMATES: Final[dict[type, Callable[[Work, Any], int]]] = {
    ops.CommitSlices: Work.of_commit,
    ops.SetAttr: Work.of_setattr,
    ops.Fallocate: Work.of_fallocate,
    ops.CopyRange: Work.of_copy,
    ops.CompactChunk: Work.of_compaction,
    ops.SetLock: Work.of_lock,
    ops.CloseSession: Work.of_close,
    ops.CancelLock: lambda _, op: WORK_MAX // 4,
    **dict.fromkeys((ops.Repack, ops.LoadNodes, ops.GrowClone), lambda _, op: WORK_MAX),
    ops.SetXattr: lambda _, op: len(op.value) // (128 if op.name in NAMES else 4096),
    ops.AllocateIds: lambda _, op: 8 + op.count // 4096,
}
assert types_that(Does.WRITE | Does.LOCK) <= _ESTIMATES.keys(), "an operation on extents or locks needs an estimate"


class _Shape(NamedTuple):
    """The properties of an operation type that determine its work, derived from its fields and its declaration."""

    lists: tuple[str, ...]
    parents: tuple[str, ...]  # the fields that name a directory
    has_steps: bool  # if so, `parents` names fields of the steps
    is_buffered: bool  # applied through a write buffer, as in core/ops/run.py
    charged: str  # the field with the inode whose ancestors are charged
    links: bool  # it gives `ino` another name
    removes: bool  # it removes one name
    moves: bool  # it moves one name from `parent` to `parent2`
    estimate: Callable[[Work, Any], int] | None


def _shape(op: Any) -> _Shape:
    types, does = {field.name: str(field.type) for field in fields(op)}, op.declared.does
    inodes = [name for name in ("ino", "ino2") if name in types]
    return _Shape(
        lists=tuple(name for name, text in types.items() if text.startswith("tuple[")),
        parents=("parent",) if op is ops.Run else tuple(name for name in ("parent", "parent2") if name in types),
        has_steps=op is ops.Run,
        is_buffered=op in (ops.Run, ops.CreateFile),
        charged=inodes[-1] if inodes and does & (Does.RESIZE | Does.SUM_UP) else "",
        links="ino" in types and Does.ADD_NAME in does and Does.MAKE_INODE not in does,
        removes="name" in types and Does.REMOVE_NAME in does,
        moves="name2" in types,
        estimate=_ESTIMATES.get(op),
    )


_SHAPES: Final = {op: _shape(op) for op in OPERATIONS.values()}
