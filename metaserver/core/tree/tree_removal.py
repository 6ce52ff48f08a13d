"""Removes directory trees: one operation detaches a tree from the file system, later ones delete its contents in small steps.

A detached tree is a directory without a name, whose parent is 0, with everything in it. keys.TRASH lists it, so that a new
leader continues the work. The value records the progress: pairs of a directory and the cookie up to which it is empty. This
only avoids scanning deleted entries again; the work ends when a scan from the start finds nothing.

Inodes are deleted directly here, without becoming orphans first, which would double the work. So the leader says which inodes
are open (`spared`); these stay as orphans. It cannot know who has opened inodes that were created after it checked, so those
stay too.
"""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

from metaserver.core import codec, keys
from metaserver.core.context import load_known
from metaserver.core.inode import inode_removal
from metaserver.core.space.budgets import Stage
from metaserver.core.space.usage import cost_of
from metaserver.core.tree import directory

if TYPE_CHECKING:
    from collections.abc import Iterator

    from metaserver.core.context import Context
    from metaserver.core.model import Inode
    from metaserver.core.txn import ReadTxn, WriteTxn

_DIR: Final = 4
#: Files with more chunks are left to Reap, which deletes them in steps.
CHUNKS_MAX: Final = 64
#: This much of the work of inode_removal.py is as much as one inode.
_WORK_PER_INODE: Final = 3
#: The work of a file's first chunk is part of that of its inode.
_ONE_CHUNK: Final = 4
#: Progress is recorded for this many levels; deeper ones are scanned from the start again.
_TRAIL_MAX: Final = 256


class Spared(NamedTuple):
    """Inodes that must stay as orphans: those in `inodes`, all if `every`, and files created after the index `since`."""

    inodes: frozenset[int] = frozenset()
    since: int = 1 << 63
    every: bool = False

    def has(self, inode: Inode) -> bool:
        return self.every or inode.data_version > self.since or inode.ino in self.inodes


def detach(txn: WriteTxn, ctx: Context, inode: Inode) -> Inode:
    """Detach a directory, empty or not, whose entry was deleted, so that it will be removed. Returns the changed inode, not
    stored yet."""
    accounting = ctx.accounting
    accounting.add_to_directory(inode.parent, accounting.cost_with_contents(inode), -1)
    inode = accounting.abandon(inode, inode.parent, Stage.LEAVING)
    accounting.move_tree(inode.ino, 0)
    txn.put(keys.detached(inode.volume, inode.ino), codec.encode_ranges([]))
    return inode._replace(parent=0, ctime_ns=ctx.now_ns, version=ctx.version)


def of_volume(txn: ReadTxn, volume: int) -> Iterator[tuple[int, dict[int, int]]]:
    """Every detached tree: its top directory and the progress of its removal."""
    for key, value in txn.scan(keys.detacheds(volume), keys.trash(volume)):
        yield keys.number_at(key, 5), dict(codec.decode_ranges(value))


def contains(txn: ReadTxn, ino: int) -> bool:
    """Whether any name of an inode is in a detached tree."""
    value = txn.get(keys.inode(ino))
    inode = None if value is None else codec.decode_inode(ino, value)
    if inode is None or not inode.nlink:
        return False
    return any(_is_below(txn, inode.volume, parent) for parent in directory.parents_of(txn, inode) or (ino,))


def _is_below(txn: ReadTxn, volume: int, parent: int) -> bool:
    number = parent
    while True:
        value = txn.get(keys.tree(number))
        above = 0 if value is None else codec.decode_account(value).parent
        if not above:
            return txn.get(keys.detached(volume, number)) is not None
        number = above


class _Level:
    """A directory on the current path. It is empty up to the cookie `after`. `subdirs` counts the subdirectories removed from
    it."""

    __slots__ = ("after", "cookie", "inode", "name", "page", "skipped", "subdirs")

    def __init__(self, inode: Inode, after: int, name: bytes = b"", cookie: int = 0) -> None:
        self.inode = inode
        self.after = after
        self.skipped = after > 0
        self.name = name
        self.cookie = cookie
        self.page: Iterator[tuple[bytes, bytes]] = iter(())
        self.subdirs = 0


class TreeRemoval:
    """The removal work of one operation: deletes the contents of directories, deepest first, until `left` is used up."""

    def __init__(self, txn: WriteTxn, ctx: Context, limit: int, spared: Spared = Spared()) -> None:  # noqa: B008  # immutable
        self._txn = txn
        self._ctx = ctx
        self._spared = spared
        self.left = limit
        self.removed = 0  # names and inodes
        self.slices = 0  # that went to the delete queue
        self.survivors: dict[int, tuple[Inode, int]] = {}  # that have other names or are open
        self._locked = next(iter(txn.scan(keys.LOCKS)), None) is not None  # checked once, not for each of thousands of files

    def remove_tree(self, top: Inode, trail: dict[int, int]) -> None:
        """Continue removing a detached tree."""
        key = keys.detached(top.volume, top.ino)
        left = self.clear(top, trail)
        if left is None and self.left > 0:
            self.remove_empty_directory(top)
            self._txn.delete(key)
        else:
            self._txn.put(key, codec.encode_ranges(left or []))

    def clear(self, top: Inode, trail: dict[int, int]) -> list[tuple[int, int]] | None:
        """Remove everything below `top`. Returns None when nothing is left, otherwise the progress."""
        levels = [_Level(top, trail.get(top.ino, 0))]
        while self.left > 0:
            level = levels[-1]
            below = self._remove_files(level, trail)
            if below is not None:
                levels.append(below)
            elif self.left <= 0:
                break
            elif level.skipped:  # entries added in the meantime may come before `after`
                level.after, level.skipped = 0, False
            elif len(levels) == 1:
                self._settle(level)
                return None
            else:
                self._remove_directory(levels[-2], levels.pop())
        for level in levels:
            self._settle(level)
        return [(level.inode.ino, level.after) for level in levels[:_TRAIL_MAX] if level.after]

    def remove_inode(self, inode: Inode) -> None:
        """Remove an inode that has no entry, or one step of it if it is a large file."""
        left, slices, work = inode_removal.shrink(self._txn, self._ctx, inode, CHUNKS_MAX, locked=self._locked)
        if left is None:
            self._ctx.accounting.remove_inode(inode)
        else:
            directory.store(self._txn, left)
        self._count(slices, work)

    def remove_file(self, inode: Inode, parent: int) -> None:
        """Remove a file whose only entry, in `parent`, was deleted. Its space is free, even if this takes more steps."""
        accounting = self._ctx.accounting
        if self._remove_file(inode, parent):
            accounting.add_files(parent, [inode], -1)
        elif not self._spared.has(inode):
            accounting.abandon(accounting.release(self.survivors[inode.ino][0]), parent, Stage.LEAVING)

    def _count(self, slices: int, work: int = 0) -> None:
        self.slices += slices
        self.removed += 1
        self.left -= 1 + max(work - _ONE_CHUNK, 0) // _WORK_PER_INODE

    def _settle(self, level: _Level) -> None:
        """Store a directory's inode after it lost subdirectories."""
        if level.subdirs:
            level.inode = directory.touched(level.inode, self._ctx, subdirs=-level.subdirs)
            directory.store(self._txn, level.inode)
            level.subdirs = 0

    def _remove_files(self, level: _Level, trail: dict[int, int]) -> _Level | None:
        """Remove entries of a directory up to its next subdirectory, and return that. None at the end of the directory or of
        the step."""
        txn, parent = self._txn, level.inode.ino
        gone: list[Inode] = []
        below = None
        while self.left > 0:
            pair = next(level.page, None) or self._turn_page(level)
            if pair is None:
                break
            cookie = keys.number_at(pair[0], 9)
            ino, kind, name = codec.decode_listing(pair[1])
            inode = load_known(txn, ino)
            if kind == _DIR:
                below = _Level(inode, trail.get(ino, 0), name, cookie)
                break
            directory.delete_entry(txn, parent, name, cookie)
            level.after = cookie
            if self._remove_file(inode, parent):
                gone.append(inode)
        self._ctx.accounting.add_files(parent, gone, -1)
        return below

    def _turn_page(self, level: _Level) -> tuple[bytes, bytes] | None:
        """Read the next page of a directory. Nothing else changes the directory within an operation, so a page stays valid."""
        parent = level.inode.ino
        found = self._txn.scan(keys.listings(parent), keys.listing(parent, level.after))
        level.page = iter(list(islice(found, self.left)))
        return next(level.page, None)

    def _remove_file(self, inode: Inode, parent: int) -> bool:
        """Remove a file after one of its entries was deleted. True if the inode was deleted; the caller then updates the
        accounts."""
        txn, ctx = self._txn, self._ctx
        slices = work = 0
        if inode.nlink == 1 and not self._spared.has(inode):
            left, slices, work = inode_removal.shrink(txn, ctx, inode, CHUNKS_MAX, locked=self._locked)
            if left is None:
                self._count(slices, work)
                self.survivors.pop(inode.ino, None)  # it was added for its other name, removed in this step
                return True
            inode = left
        inode = directory.lose_name(txn, ctx, inode, parent)
        directory.store(txn, inode)
        self.survivors[inode.ino] = inode, parent
        self._count(slices, work)
        return False

    def _remove_directory(self, above: _Level, level: _Level) -> None:
        """Remove an empty directory and its entry."""
        accounting, parent = self._ctx.accounting, above.inode.ino
        directory.delete_entry(self._txn, parent, level.name, level.cookie)
        above.after = level.cookie
        above.subdirs += 1
        accounting.add_to_directory(parent, cost_of(level.inode), -1)
        self.remove_empty_directory(level.inode)

    def remove_empty_directory(self, inode: Inode) -> None:
        """Remove an empty directory that has no entry, or whose entry the caller removes."""
        self._ctx.accounting.close_tree(inode)
        self.remove_inode(inode)
