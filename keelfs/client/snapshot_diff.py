"""Compares a snapshot with another one, or with the live tree. It lists only directories in or below which something has
changed, and added and removed trees."""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Container
from operator import attrgetter
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

from keelfs.base.errors import FsError
from keelfs.client.attr import Attr, AttrFields
from keelfs.core.snapshots.numbering import is_live, split
from keelfs.protos import meta_pb2 as pb

if TYPE_CHECKING:
    from keelfs.client.snapshots import Snapshots

#: Every change sets the ctime; reading and compaction do not. Versions would not do: a leaseholder counts its own.
_compared: Final = attrgetter(
    "ctime_s", "ctime_nsec", "mtime_s", "mtime_nsec", "size", "mode", "nlink", "uid", "gid", "rdev", "inode_flags"
)


class DiffEntry(NamedTuple):
    """A difference between two trees. `path` starts at the snapshot's directory, which is "." itself."""

    path: str
    change: Literal["added", "removed", "modified"]
    is_dir: bool


async def diff(at: Snapshots, old: bytes, new: bytes | None) -> list[DiffEntry]:
    """What has changed from `old` to `new`, by path; a directory comes before its entries. `new` None: the live tree, which
    is not read at one moment. Raises FsError."""
    snapshots = [await at.find(name) for name in (old, new) if name is not None]
    roots = snapshots[0].root, at.ino if new is None else snapshots[1].root
    changed = await _changed(at, snapshots)
    found = list[DiffEntry]()
    waiting = [(b".", await _stat(at, roots[0]), await _stat(at, roots[1]))]
    while waiting:
        path, before, after = waiting.pop()
        found += _changes(os.fsdecode(path), before, after)
        if not _is_same_tree(before, after, changed):
            first, second = await _entries(at, path, before), await _entries(at, path, after)
            above = b"" if path == b"." else path + b"/"
            waiting += [(above + name, first.get(name), second.get(name)) for name in sorted(first | second, reverse=True)]
    return found


def _changes(path: str, before: AttrFields | None, after: AttrFields | None) -> list[DiffEntry]:
    if before is not None and after is not None and stat.S_IFMT(before.mode) == stat.S_IFMT(after.mode):
        is_same = split(before.ino)[1] == split(after.ino)[1] and _compared(before) == _compared(after)
        return [] if is_same else [DiffEntry(path, "modified", stat.S_ISDIR(after.mode))]
    removed = [] if before is None else [DiffEntry(path, "removed", stat.S_ISDIR(before.mode))]
    return removed if after is None else [*removed, DiffEntry(path, "added", stat.S_ISDIR(after.mode))]


def _is_same_tree(before: AttrFields | None, after: AttrFields | None, changed: Container[int]) -> bool:
    if before is None or after is None:
        return False
    ino = split(before.ino)[1]
    return ino == split(after.ino)[1] and ino not in changed


async def _changed(at: Snapshots, snapshots: list[pb.SnapshotInfo]) -> set[int]:
    """The directories of the older snapshot in or below which something may have changed, by their live numbers."""
    older, *newer = sorted(snapshots, key=lambda one: one.number)
    found, page = set[int](), pb.Response()
    while not page.eof:
        asked = pb.ListChanged(ino=older.root, until=newer[0].number if newer else 0, after=page.next_position)
        page = await at.meta.read(pb.Request(list_changed=asked))
        found.update(page.changed)
    return found


async def _stat(at: Snapshots, ino: int) -> AttrFields | None:
    """The inode's attributes; None for 0, and for a live inode that has just been removed."""
    try:
        return Attr((await at.meta.read(pb.Request(getattr=pb.GetAttr(ino=ino)))).attr).fields if ino else None
    except FsError as error:
        if error.errno == errno.ENOENT and is_live(ino):
            return None
        raise


async def _entries(at: Snapshots, path: bytes, directory: AttrFields | None) -> dict[bytes, AttrFields]:
    """The attributes of a directory's entries by name; empty for anything but a directory."""
    found, after = dict[bytes, AttrFields](), 0
    if directory is None or not stat.S_ISDIR(directory.mode):
        return found
    try:
        while True:
            page = await at.meta.read(pb.Request(readdir=pb.ReadDir(ino=directory.ino, after=after, attrs=True, cred=at.cred)))
            for entry in page.entries:
                after = entry.cookie
                if (attr := Attr(entry.attr).fields if entry.attr else await _stat(at, entry.ino)) is not None:
                    found[entry.name] = attr
            if page.eof:
                return found
    except FsError as error:
        if error.errno == errno.ENOENT and is_live(directory.ino):
            return {}
        raise FsError(error.errno, f"{os.fsdecode(path)} cannot be listed: {os.strerror(error.errno)}") from error
