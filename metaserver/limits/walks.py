"""Estimates how long changes take to walk up the tree, before they are logged.

A change updates the account of every directory above it. That takes microseconds in an ordinary tree, and milliseconds in a
very deep one or for a file with names in many directories. So it limits the size of entries, and adds to a change's weight.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import islice
from operator import attrgetter
from typing import Any, Final

from keelfs.core import codec, keys
from keelfs.core import entry as ops
from keelfs.core.declaration import Does
from keelfs.core.errors import CorruptState
from keelfs.core.footprint import find
from keelfs.core.inode import ancestors
from keelfs.core.model import NAME_MAX
from keelfs.core.operations import types_that
from keelfs.core.tree import directory
from keelfs.core.txn import ReadTxn

#: An entry ends when its walks take this long.
WALKS_S: Final = 0.01
#: To read and write an account; to pass one that the entry has read already; to update a file's record for a directory.
_ACCOUNT_S: Final = 6e-6
_LEVEL_S: Final = 0.5e-6
_NAME_S: Final = 12e-6
#: These levels, and one account, are part of what every change costs.
_LEVELS_FREE: Final = 32

_IN_DIRECTORY: Final = types_that(Does.MAKE_INODE | Does.ADD_NAME | Does.REMOVE_NAME)
#: The changes that may alter an inode's charge, each with that inode.
_RESIZED: Final = {op: attrgetter("ino2" if hasattr(op, "ino2") else "ino") for op in types_that(Does.RESIZE)}


class Walks:
    """The walks of one entry; `seconds` is their estimate. The state does not show yet what the changes before have moved or
    linked, so each change counts as deep as the deepest one. `earlier`: of the entries that are not applied yet."""

    def __init__(self, txn: ReadTxn, earlier: Iterable[Walks] = ()) -> None:
        self.seconds = 0.0
        self._txn = txn
        self._earlier = [(one.levels, one.linked) for one in earlier]
        self._earlier_levels = sum([levels for levels, _ in self._earlier])
        self._depths = {0: 0}  # by directory
        self._deepest = 0
        self._moved = 0  # the most levels that renames have added to a path
        self.linked: dict[int, int] = {}  # new names by file

    @property
    def levels(self) -> int:
        """The greatest depth that a directory of these changes can have."""
        return min(self._deepest + self._moved, len(self._depths))

    def add(self, op: Any) -> None:
        """Count an operation of any type."""
        known, kind = len(self._depths), type(op)
        try:
            if kind is ops.Rename:
                self._rename(op)
            elif kind is ops.Run or kind is ops.CreateFile:
                self._run(op.steps if kind is ops.Run else (op,))
            elif kind in _IN_DIRECTORY:
                self._enter(op, self._depth(op.parent))
            elif kind in _RESIZED:
                self._resize(_RESIZED[kind](op))
            elif kind is ops.GrowClone:
                self._grow(op)
            else:
                return
        except CorruptState:
            return  # applying the change will report the corruption
        levels = self.levels + self._earlier_levels - _LEVELS_FREE
        self.seconds += max(len(self._depths) - known - 1, 0) * _ACCOUNT_S + max(levels, 0) * _LEVEL_S

    def add_record(self, record: ops.MirrorRecord) -> None:
        """Count an entry of a mirror's source. Each reads and writes its accounts anew."""
        for item in record.entry.items:
            self.add(item.op)
        self.seconds += max(self.levels + self._earlier_levels - _LEVELS_FREE, 0) * _ACCOUNT_S

    def _grow(self, op: ops.GrowClone) -> None:
        value = self._txn.get(keys.clone(op.session, op.seq))
        if value is not None and op.pieces:
            self._depth(codec.decode_clone(value).first + op.pieces[0].parent)

    def _enter(self, op: Any, depth: int) -> None:
        if type(op) is ops.MkDir:
            self._depths[op.ino or -len(self._depths)] = depth + 1  # without a number, it only counts
            self._deepest = max(self._deepest, depth + 1)
        elif type(op) is ops.Link:
            self.linked[op.ino] = self.linked.get(op.ino, 0) + 1
        elif type(op) is ops.Unlink:
            self._lose(op.parent, op.name)

    def _run(self, steps: Sequence[Any]) -> None:
        """A run reads and writes its accounts anew. The new files of a directory share one walk."""
        known = len(self._depths)
        files = {step.parent for step in steps if type(step) is ops.CreateFile}
        walks = len(files) + sum([type(step) is not ops.CreateFile for step in steps])
        for parent in {step.parent for step in steps}:
            if len(self._depths) <= known + ancestors.REACH:  # a run with more is refused
                self._depth(parent)
        levels = max(self.levels + self._earlier_levels - _LEVELS_FREE, 0)
        self.seconds += min(levels, known) * _ACCOUNT_S + walks * levels * _LEVEL_S  # `add` counts the other accounts

    def _rename(self, op: ops.Rename) -> None:
        depth = max(self._depth(op.parent), self._depth(op.parent2))
        self._lose(op.parent2, op.name2)
        if op.parent != op.parent2:
            self._moved += depth
            self.seconds += 4 * max(depth - _LEVELS_FREE, 0) * _LEVEL_S
            for parent, name in ((op.parent, op.name), (op.parent2, op.name2)):
                entry = directory.find(self._txn, parent, name[: NAME_MAX + 1])
                if entry is not None and (value := self._txn.get(keys.tree(entry.ino))) is not None:
                    self.seconds += max(codec.decode_account(value).height - _LEVELS_FREE, 0) * _ACCOUNT_S  # it may be searched

    def _lose(self, parent: int, name: bytes) -> None:
        """A file with a backlog charges the directory of its last name."""
        entry = directory.find(self._txn, parent, name[: NAME_MAX + 1])
        if entry is not None and self._txn.get(keys.backlog(entry.ino)) is not None:
            for other, _ in islice(ancestors.links_of(self._txn, entry.ino), 2):
                self._depth(other)

    def _resize(self, ino: int) -> None:
        inode = find(self._txn, ino)
        names = self.linked.get(ino, 0) + sum([linked.get(ino, 0) for _, linked in self._earlier])
        limit = len(self._depths) + ancestors.REACH
        for parent in ancestors.parents_of(self._txn, inode) if inode is not None else ():
            self._depth(parent)
            names += 1
            if len(self._depths) + names > limit:
                break
        if names > 1:
            levels = min(names * self.levels, len(self._depths)) + self._earlier_levels
            self.seconds += names * _NAME_S + 4 * levels * _LEVEL_S

    def _depth(self, ino: int) -> int:
        """A directory that does not exist may be one that an earlier change has made."""
        depths, passed = self._depths, list[int]()
        while ino not in depths:
            value = self._txn.get(keys.tree(ino))
            if value is None or len(passed) not in ancestors.LEVELS:
                return self._deepest
            passed.append(ino)
            ino = codec.parent_of_account(value)
        depth = depths[ino]
        for one in reversed(passed):
            depths[one] = depth = depth + 1
        self._deepest = max(self._deepest, depth)
        return depth


def seconds_of(txn: ReadTxn, op: ops.Op) -> float:
    """The estimate for a change in an entry of its own."""
    walks = Walks(txn)
    walks.add(op)
    return walks.seconds
