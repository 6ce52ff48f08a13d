"""The mount's cached directories, with one limit for all.

`limit` counts existing and missing names, about 320 bytes each, plus `_DIRECTORY_WEIGHT` for every directory. Above the limit,
directories that were not used since the last check are dropped first. The names of a directory with more than `huge` entries
are not cached (CachedDirectory.shed). Each of its readers has a window instead: a separate CachedDirectory that holds a
page or two, registered here so that it receives changes.

The names of files that AttrCache has pinned outlast their directory in `pinned`, for lookups only. Each takes about 120 bytes.

Some names are remembered after they have left the cache, only to show paths to people (`places`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Container, Iterator
from typing import Final

from keelfs.client.cache.attr_cache import PINNED_MAX
from keelfs.client.cache.directory import CachedDirectory
from keelfs.client.operations import DirItem
from keelfs.core.model import DIRECTORY_TYPE
from keelfs.core.snapshots import namespace

Place = tuple[int, int, bytes, bool]  # inode, parent, name, whether it is a directory

LIMIT: Final = 200_000
HUGE: Final = 150_000
_DIRECTORY_WEIGHT: Final = 8
_PINNED_WEIGHT_MAX: Final = PINNED_MAX * 5 // 4  # some are of files that the kernel has forgotten since
_CHECK_EVERY: Final = 8192
_FORMER_MAX: Final = 10_000


def _place(parent: int, item: DirItem) -> Place:
    return item.ino, parent, item.name, item.type == DIRECTORY_TYPE


def _weight(directory: CachedDirectory) -> int:
    return len(directory.names) + len(directory.absent) + _DIRECTORY_WEIGHT


class DirCache:
    __slots__ = ("_added", "_dirs", "_in_use", "_limit", "_pinned_files", "_removed", "_windows", "get", "huge", "pinned")

    def __init__(self, limit: int = LIMIT, huge: int = HUGE, pinned_files: Container[int] = ()) -> None:
        self._limit = limit
        self.huge = huge
        self._added = 0
        self._dirs: dict[int, CachedDirectory] = {}
        self._windows: dict[int, list[CachedDirectory]] = {}
        self._removed: deque[Place] = deque(maxlen=_FORMER_MAX)
        self._in_use: deque[Place] = deque(maxlen=_FORMER_MAX)
        self._pinned_files = pinned_files
        self.pinned: dict[int, dict[bytes, int]] = {}  # directory -> name -> inode
        self.get = self._dirs.get

    def at(self, ino: int) -> CachedDirectory:
        """The cached directory, created if missing."""
        found = self._dirs.get(ino)
        if found is None:
            found = self._dirs[ino] = CachedDirectory(ino)
            self.grown(found, _DIRECTORY_WEIGHT)
        return found

    def made(self, ino: int) -> None:
        """Record that a directory is empty, because this mount has just created it."""
        self.at(ino).made()

    def drop(self, ino: int) -> None:
        """Drop a directory that was removed."""
        self.pinned.pop(ino, None)
        found = self._dirs.pop(ino, None)
        if found is not None:
            found.forget()

    def forget(self, ino: int) -> None:
        """Forget all cached entries of a directory, since any may be outdated."""
        self.pinned.pop(ino, None)
        for found in filter(None, (self._dirs.get(ino), *self._windows.get(ino, ()))):
            found.forget()

    def window(self, ino: int, base: int) -> CachedDirectory:
        """Create a separate listing for one reader. It begins after the cookie `base`."""
        made = CachedDirectory(ino, base=base)
        self._windows.setdefault(ino, []).append(made)
        return made

    def close_window(self, window: CachedDirectory) -> None:
        rest = [one for one in self._windows.pop(window.ino, []) if one is not window]
        if rest:
            self._windows[window.ino] = rest

    # changes

    def set(self, parent: int, item: DirItem) -> None:
        """Cache an entry that this mount has created or moved here."""
        if parent in self.pinned:
            self.pinned[parent].pop(item.name, None)
        found = self.at(parent)
        found.changed(item.name)
        found.set(item)
        self.grown(found, 1)
        if self._windows:
            for window in self._windows.get(parent, ()):
                if item.cookie:
                    window.changed(item.name)
                    window.set(item)
                else:
                    window.doubt_name(item.name)

    def remove(self, parent: int, name: bytes) -> DirItem | None:
        """Drop a name that this mount has removed. Returns the cached entry, if any."""
        if parent in self.pinned:
            self.pinned[parent].pop(name, None)
        if self._windows:
            for window in self._windows.get(parent, ()):
                window.changed(name)
                window.remove(name)
        found = self.at(parent)
        found.changed(name)
        item = found.remove(name)
        if item is not None:
            self._removed.append(_place(parent, item))
        return item

    def doubt(self, parent: int, name: bytes) -> None:
        """Mark the cached entry for this name as possibly outdated."""
        if parent in self.pinned:
            self.pinned[parent].pop(name, None)
        found = self._dirs.get(parent)
        if found is not None:
            if (item := found.names.get(name)) is not None:
                self._removed.append(_place(parent, item))
            found.doubt_name(name)
        for window in self._windows.get(parent, ()):
            window.doubt_name(name)

    def inodes(self) -> list[int]:
        """All directories of which something is cached."""
        return [*{*self._dirs, *self._windows}]

    def places(self) -> Iterator[Place]:
        """Yield the former names, and then the cached ones. The cache may change during the iteration."""
        yield from (*self._in_use, *self._removed)
        for found in list(self._dirs.values()):
            if namespace.is_list(found.ino):  # no directory has it among its names
                yield found.ino, namespace.split(found.ino)[1], namespace.NAME, True
            yield from (_place(found.ino, item) for item in list(found.names.values()))

    def clear(self, open_files: Container[int] = ()) -> None:
        """Empty the cache. `places` keeps the names of directories and open files, which programs use without a lookup."""
        for found in self._dirs.values():
            used = [item for item in found.names.values() if item.type == DIRECTORY_TYPE or item.ino in open_files]
            self._in_use.extend([_place(found.ino, item) for item in used])
            found.forget()
        for windows in self._windows.values():
            for window in windows:
                window.forget()
        self._dirs.clear()
        self.pinned.clear()

    # eviction

    def grown(self, directory: CachedDirectory, entries: int) -> None:
        """Account for about `entries` new entries, and make room if necessary. Windows limit their own size."""
        if self._dirs.get(directory.ino) is not directory:
            return
        if len(directory.names) > self.huge:
            self._pin_names(directory)
            directory.shed()
        self._added += entries
        if self._added >= _CHECK_EVERY:
            self._added = 0
            self._make_room()

    def weight(self) -> int:
        return sum(map(_weight, self._dirs.values()))

    def _pin_names(self, directory: CachedDirectory) -> None:
        files = self._pinned_files
        if files and (names := {name: item.ino for name, item in directory.names.items() if item.ino in files}):
            self.pinned.setdefault(directory.ino, {}).update(names)

    def _make_room(self) -> None:
        excess = sum(map(len, self.pinned.values())) + _DIRECTORY_WEIGHT * len(self.pinned) - _PINNED_WEIGHT_MAX
        for ino in list(self.pinned) if excess > 0 else ():
            excess -= len(self.pinned.pop(ino)) + _DIRECTORY_WEIGHT
            if excess <= 0:
                break
        weight = self.weight()
        if weight <= self._limit:
            return
        aim = self._limit - self._limit // 4
        for one in [*self._dirs.values()] * 2:  # the second round drops directories that were in use as well
            if weight <= aim:
                return
            if one.asking or one.filling or self._dirs.get(one.ino) is not one:
                continue
            if one.used:
                one.used = False
                self._dirs[one.ino] = self._dirs.pop(one.ino)  # to the end of the queue
                continue
            weight -= _weight(one)
            self._pin_names(one)
            del self._dirs[one.ino]
