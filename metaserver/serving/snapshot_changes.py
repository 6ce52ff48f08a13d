"""Answers ListChanged: the directories of a snapshot that have changed since, or are above an inode that has.

The answer may name more, and a directory more than once. Changes are noted under the directory's snapshots from this one on, or
as vague (core/snapshots/history.py). Notes move only to older snapshots, so pages that begin with the newest miss none.
"""

from __future__ import annotations

import errno
import heapq
import struct
from collections.abc import Iterator
from itertools import chain, islice, takewhile
from typing import Final, NamedTuple

from keelfs.core import keys
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.inode import ancestors
from keelfs.core.snapshots import catalog, history, namespace
from keelfs.core.snapshots.catalog import Snapshot
from keelfs.core.snapshots.view import SnapshotView
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.access.guard import Guard
from keelfs.protos import meta_pb2 as pb

#: A page ends after it has visited about this many snapshots, inodes and directories. The last way up may add its length.
WORK: Final = 300
_DELETED_MAX: Final = 1024
_POSITION: Final = struct.Struct(">QQQ")


class _Position(NamedTuple):
    """Where a page begins: the snapshot whose notes it reads (0: the vague ones), the inode, and the last of its directories
    that is done."""

    number: int
    ino: int = 0
    parent: int = 0


def page(txn: namespace.WithSnapshots, guard: Guard | None, m: pb.ListChanged, response: pb.Response) -> None:
    """Answer ListChanged with one page. The caller has checked access to `m.ino`. An FsError leaves `response` unchanged."""
    view = txn.view_of(m.ino)
    if view is None or namespace.root_of(view.snapshot) != m.ino:
        raise FsError(errno.ENOENT, "there is no such snapshot")
    if len(m.after) not in (0, _POSITION.size):
        raise FsError(errno.EINVAL, "`after` is not from an earlier page")
    start = _Position(*_POSITION.unpack(m.after)) if m.after else _Position((m.until or keys.U64_MAX) - 1)
    told, work = set[int](), 0
    for directory, position in _steps(txn, view, start):
        way, visited = _way_up(view, directory, told)
        if way and (guard is None or guard.subtree.may_enter(namespace.number_in(view.snapshot.slot, directory))):
            told.update(way)
        work += 1 + visited
        if work >= WORK and position is not None:
            response.next_position = _POSITION.pack(*position)
            break
    else:
        response.eof = True
    response.changed.extend(told)


def _steps(txn: ReadTxn, view: SnapshotView, start: _Position) -> Iterator[tuple[int, _Position | None]]:
    """Yield the changed directories (0: none), each with the position after it if a page may end there."""
    one = view.snapshot
    for number in chain(_later(txn, one, start.number), [0]):
        begin = start if number == start.number else _Position(number)
        if not number or catalog.known(txn, one.volume, number).directory == one.directory:
            prefix = keys.changed(number or keys.vague(one.volume), keys.INODE)
            for key in history.changes(txn, one.volume, prefix, prefix + (begin.ino - 1).to_bytes(8) if begin.ino else b""):
                ino = keys.number_at(key, len(prefix))
                inode = view.inode(ino)
                if inode is not None and ancestors.has_links(inode):
                    for parent, _ in ancestors.links_of(view, ino, begin.parent if ino == begin.ino else 0):
                        yield parent, _Position(number, ino, parent)
                elif inode is not None and ino != one.directory:
                    yield inode.parent, None  # even if the session may not enter the inode itself
                yield ino if inode is not None and inode.is_dir else 0, _Position(number, ino + 1)
        if number:
            yield 0, _Position(number - 1)


def _later(txn: ReadTxn, one: Snapshot, last: int) -> Iterator[int]:
    """The snapshots from `last` down to `one` that may have notes for it. Deleted ones have them until they are removed."""
    markers = txn.scan(keys.deleted_snapshots(one.volume), keys.deleted_snapshot(one.volume, one.number))
    numbers = takewhile(lambda number: number <= last, (keys.number_at(key, 5) for key, _ in markers))
    deleted = list(islice(numbers, _DELETED_MAX + 1))
    if len(deleted) > _DELETED_MAX:
        raise FsError(errno.EAGAIN, "many deleted snapshots are being removed; try again later")
    own = catalog.numbers(txn, one.volume, one.directory, one.scope, min(last, keys.U64_MAX - 1))
    return takewhile(lambda number: number >= one.number, heapq.merge(own, reversed(deleted), reverse=True))


def _way_up(view: SnapshotView, directory: int, known: set[int]) -> tuple[list[int], int]:
    """The directories from this one up to a known one or the top; none if it is outside. And how many were read."""
    way: list[int] = []
    while directory not in known:
        if not directory or (inode := view.inode(directory)) is None:
            return [], len(way)
        way.append(directory)
        if directory == view.snapshot.directory:
            break
        if len(way) not in ancestors.LEVELS:
            raise CorruptState(f"directory {directory} is its own ancestor")
        directory = inode.parent
    return way, len(way)
