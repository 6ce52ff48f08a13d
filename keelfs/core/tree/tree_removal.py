"""Removes directory trees: one operation detaches a tree from the file system, later ones delete its contents in small steps.

A *detached* tree is a directory without a name, whose parent is 0, with everything in it. Each has a key under keys.TRASH, so
that a new leader continues the work. The key's value records the progress, as pairs of a directory and the cookie up to which
its entries are deleted. The progress only avoids scanning deleted entries again; the work ends when a scan from the start finds
nothing. A directory that is deep in the tree becomes a detached tree of its own, so that no step has to walk far.

Inodes are deleted directly here, because turning them into orphans first would double the work. Open inodes must survive, so
the leader lists them (`spared`), and they do become orphans. So do inodes that were created after the leader made its list, or
had another name at that time, because the leader cannot know whether they are open.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final, NamedTuple

from keelfs.core import codec, keys
from keelfs.core.context import Context, load_known
from keelfs.core.inode import ancestors
from keelfs.core.inode.inode_flags import TRASH, TRASHED
from keelfs.core.inode.usage import cost_of
from keelfs.core.model import Inode
from keelfs.core.space.budgets import Stage
from keelfs.core.tree import directory, inode_removal
from keelfs.core.txn import ReadTxn, WriteTxn

_DIR: Final = 4
#: A file with more chunks than this is left to Reap, which deletes it in steps.
CHUNKS_MAX: Final = 64
#: This many units of work in inode_removal.py count as one inode.
_WORK_PER_INODE: Final = 3
#: The work of a file's first chunk, which is included in the cost of its inode.
_FIRST_CHUNK_WORK: Final = 4
#: A subdirectory that is deeper than this becomes a detached tree of its own.
_LEVELS_MAX: Final = 24
#: Entries that are read at a time, on each level.
_PAGE: Final = 128
#: Walking up this many levels is as much work as one inode.
_LEVELS_PER_INODE: Final = 4


class Spared(NamedTuple):
    """The inodes that may be open, and so must become orphans instead of being deleted.

    These are the inodes in `inodes`, and all that changed after the version `since`. With `every`, all inodes are spared.
    """

    inodes: frozenset[int] = frozenset()
    since: int = 1 << 63
    every: bool = False

    def has(self, inode: Inode) -> bool:
        return self.every or inode.version > self.since or inode.ino in self.inodes


def detach(txn: WriteTxn, ctx: Context, inode: Inode) -> Inode:
    """Detach a directory whose entry was deleted, for removal in the background. Return the inode, which the caller stores."""
    accounting = ctx.accounting
    accounting.add_to_directory(inode.parent, accounting.cost_with_contents(inode), -1)
    inode = accounting.removals.abandon(inode, inode.parent, Stage.LEAVING)
    accounting.move_tree(inode.ino, 0, ctx.wall_ns)
    txn.put(keys.detached(inode.volume, inode.ino), codec.encode_ranges([]))
    return inode._replace(parent=0, ctime_ns=ctx.ctime_ns(), version=ctx.version)


def of_volume(txn: ReadTxn, volume: int) -> Iterator[tuple[int, dict[int, int]]]:
    """Yield the root's inode number and the removal progress of each detached tree in a volume."""
    for key, value in txn.scan(keys.detacheds(volume), keys.trash(volume)):
        yield keys.number_at(key, 5), dict(codec.decode_ranges(value))


def detached_among(txn: ReadTxn, volume: int, inodes: Iterable[int]) -> list[int] | None:
    """Return the given inodes whose only name is in a detached tree of the volume.

    Returns None if the inodes are spread over too many directories to check (ancestors.REACH).
    """
    by_directory: dict[int, list[int]] = {}
    for ino in inodes:
        value = txn.get(keys.inode(ino))
        inode = None if value is None else codec.decode_inode(ino, value)
        if inode is not None and inode.volume == volume and inode.nlink and (inode.parent or inode.is_dir):
            by_directory.setdefault(inode.parent or ino, []).append(ino)
    parents: dict[int, int] = {}
    is_inside: dict[int, bool] = {}

    def parent_of(number: int) -> int:
        value = txn.get(keys.tree(number))
        return parents.setdefault(number, 0 if value is None else codec.parent_of_account(value))

    for _, chain in ancestors.climb(by_directory, parent_of):
        if chain:
            parent = parents[chain[-1]]
            is_detached = is_inside[parent] if parent else txn.get(keys.detached(volume, chain[-1])) is not None
            is_inside.update(dict.fromkeys(chain, is_detached))
    if not by_directory.keys() <= is_inside.keys():
        return None
    return [ino for number, children in by_directory.items() if is_inside[number] for ino in children]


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
    """The removal work of one operation.

    It deletes the contents of directories, deepest first, until the work budget `left` is spent.
    """

    def __init__(self, txn: WriteTxn, ctx: Context, limit: int, spared: Spared = Spared()) -> None:  # noqa: B008  # immutable
        self._txn = txn
        self._ctx = ctx
        self._spared = spared
        self.left = limit
        self.removed = 0  # names and inodes
        self.slices = 0  # slices put into the delete queue
        self.survivors: dict[int, tuple[Inode, int]] = {}  # files that have other names or are open
        self.deleted: list[int] = []
        self.directories: list[tuple[int, int, bytes]] = []  # as in Result
        # Check once whether any lock exists, instead of once for each of thousands of files.
        self._may_have_locks = next(iter(txn.scan(keys.LOCKS)), None) is not None

    def remove_tree(self, top: Inode, trail: dict[int, int]) -> None:
        """Continue removing a detached tree."""
        key = keys.detached(top.volume, top.ino)
        progress = self.clear(top, trail)
        if progress is None and self.left > 0:
            self.remove_empty_directory(top)
            self._txn.delete(key)
        else:
            self._txn.put(key, codec.encode_ranges(progress or []))

    def clear(self, top: Inode, trail: dict[int, int]) -> list[tuple[int, int]] | None:
        """Remove everything below `top`. Returns None when nothing is left, otherwise the progress."""
        levels = [_Level(top, trail.get(top.ino, 0))]
        while self.left > 0:
            level = levels[-1]
            subdir = self._remove_files(level, trail)
            if subdir is not None and len(levels) < _LEVELS_MAX:
                levels.append(subdir)
            elif subdir is not None:
                self._note_name(level, subdir)
                self._split_off(level, subdir)
            elif self.left <= 0:
                break
            elif level.skipped:
                # The scan resumed at a saved cookie. Scan once more from the start, because entries that were added in the
                # meantime may come before that cookie.
                level.after, level.skipped = 0, False
            elif len(levels) == 1:
                self._settle(level)
                return None
            else:
                self._note_name(levels[-2], level)
                self._remove_directory(levels[-2], levels.pop())
        for level in levels:
            self._settle(level)
        return [(level.inode.ino, level.after) for level in levels if level.after]

    def _note_name(self, parent: _Level, level: _Level) -> None:
        """Note the name that a directory loses, for the changelog. The names of the trash's own entries do not matter there."""
        if not level.inode.flags & (TRASH | TRASHED):
            self.directories.append((level.inode.ino, parent.inode.ino, level.name))

    def remove_inode(self, inode: Inode) -> None:
        """Delete an inode that has no entry. Of a large file, only the next batch of chunks is deleted."""
        remainder, slices, work = inode_removal.shrink(self._txn, self._ctx, inode, CHUNKS_MAX, locked=self._may_have_locks)
        if remainder is None:
            self._ctx.accounting.remove_inode(inode)
            self.deleted.append(inode.ino)
        else:
            directory.store(self._txn, remainder)
        self._count(slices, work)

    def remove_file(self, inode: Inode, parent: int) -> None:
        """Remove a file whose only entry, in `parent`, was deleted. Its space counts as free even if more steps are needed."""
        accounting = self._ctx.accounting
        if self._remove_file(inode, parent):
            accounting.add_to_directory(parent, accounting.charge_files([inode], -1), -1)
        elif not self._spared.has(inode):
            accounting.removals.abandon(accounting.removals.release(self.survivors[inode.ino][0]), parent, Stage.LEAVING)

    def above(self, ino: int) -> list[int]:
        """Return the inode numbers of a directory and its ancestors, and charge the walk to the work budget.

        The directory is outside the tree that is being removed.
        """
        chain = self._ctx.accounting.above(ino)
        self.left -= len(chain) // _LEVELS_PER_INODE
        return chain

    def _count(self, slices: int, work: int = 0) -> None:
        self.slices += slices
        self.removed += 1
        self.left -= 1 + max(work - _FIRST_CHUNK_WORK, 0) // _WORK_PER_INODE

    def _settle(self, level: _Level) -> None:
        """Store a directory's inode after it lost subdirectories."""
        if level.subdirs:
            level.inode = directory.touched(level.inode, self._ctx, subdirs=-level.subdirs)
            directory.store(self._txn, level.inode)
            level.subdirs = 0

    def _remove_files(self, level: _Level, trail: dict[int, int]) -> _Level | None:
        """Remove a directory's entries up to its next subdirectory, and return that subdirectory.

        Returns None at the end of the directory, or when the work budget is spent.
        """
        txn, parent = self._txn, level.inode.ino
        deleted_files: list[Inode] = []
        subdir = None
        while self.left > 0:
            pair = next(level.page, None) or self._next_page(level)
            if pair is None:
                break
            cookie = keys.number_at(pair[0], 9)
            ino, kind, name = codec.decode_listing(pair[1])
            inode = load_known(txn, ino)
            if kind == _DIR:
                subdir = _Level(inode, trail.get(ino, 0), name, cookie)
                break
            directory.delete_entry(txn, parent, name, cookie)
            level.after = cookie
            if self._remove_file(inode, parent):
                deleted_files.append(inode)
        if deleted_files:
            accounting = self._ctx.accounting
            accounting.add_to_directory(parent, accounting.charge_files(deleted_files, -1), -1)
        return subdir

    def _next_page(self, level: _Level) -> tuple[bytes, bytes] | None:
        """Read the next page of a directory. Nothing else changes the directory within an operation, so a page stays valid."""
        parent = level.inode.ino
        entries = self._txn.scan(keys.listings(parent), keys.listing(parent, level.after))
        level.page = iter(list(islice(entries, min(self.left, _PAGE))))
        return next(level.page, None)

    def _remove_file(self, inode: Inode, parent: int) -> bool:
        """Remove a file after one of its entries was deleted. True if the inode was deleted; the caller then updates the
        accounts."""
        txn, ctx = self._txn, self._ctx
        slices = work = 0
        if inode.nlink == 1 and not self._spared.has(inode):
            remainder, slices, work = inode_removal.shrink(txn, ctx, inode, CHUNKS_MAX, locked=self._may_have_locks)
            if remainder is None:
                self._count(slices, work)
                # The file is among the survivors if this step has already removed another of its names.
                self.survivors.pop(inode.ino, None)
                self.deleted.append(inode.ino)
                return True
            inode = remainder
        had_backlog = inode.nlink == 2 and txn.get(keys.backlog(inode.ino)) is not None
        counted = ctx.accounting.links.work
        inode = directory.lose_name(txn, ctx, inode, parent)
        self.left -= (ctx.accounting.links.work - counted) // _LEVELS_PER_INODE
        directory.store(txn, inode)
        self.survivors[inode.ino] = inode, parent
        # `lose_name` has charged the ancestors of the file's last name, so count that walk as work.
        if had_backlog and inode.parent:
            self.above(inode.parent)
        self._count(slices, work)
        return False

    def _remove_directory(self, parent: _Level, level: _Level) -> None:
        """Remove an empty directory and its entry."""
        self._remove_entry(parent, level)
        self._ctx.accounting.add_to_directory(parent.inode.ino, cost_of(level.inode), -1)
        self.remove_empty_directory(level.inode)

    def _split_off(self, parent: _Level, level: _Level) -> None:
        """Make a subdirectory a detached tree, for a later step."""
        self._remove_entry(parent, level)
        directory.store(self._txn, detach(self._txn, self._ctx, level.inode))
        self._count(0)

    def _remove_entry(self, parent: _Level, level: _Level) -> None:
        directory.delete_entry(self._txn, parent.inode.ino, level.name, level.cookie)
        parent.after = level.cookie
        parent.subdirs += 1

    def remove_empty_directory(self, inode: Inode) -> None:
        """Remove an empty directory that has no entry, or whose entry the caller removes."""
        self._ctx.accounting.close_tree(inode)
        self.remove_inode(inode)
