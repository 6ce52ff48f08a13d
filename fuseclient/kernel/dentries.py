"""Tracks the names (dentries) that the kernel has cached, and for how long it may use each one without a lookup.

When the kernel *drops* a name, it detaches the mounts on and below that name. *Expiring* a name only forces a new lookup.
FUSE_NOTIFY_INC_EPOCH would drop all names, so the driver never sends it, and expires the names in this table one by one instead
(notify.py). A failed lookup also drops its name, so the driver answers a failed lookup of a name in this table with the inode
that the kernel already has (routes.py).

To expire a name, the kernel needs the lock of its directory. A change in that directory holds the lock while it waits for the
other mounts, so a notification can be blocked for long (gates.py). Three rules make that rare:
- The kernel does not cache that a name is missing.
- A name that the kernel would look up anyway needs no notification.
- The names in a *contended* directory, which another mount has just changed, get a cache lifetime of zero.

The kernel has only one name for a directory, and keeps that name even after it has expired. When a lookup finds the directory
in another parent, the kernel moves the name there. While any rename(2) between two directories is under way, that is
impossible, and the system call fails with ESTALE (__d_unalias in fs/dcache.c). So the driver drops the former name before it
answers the lookup. If the caller itself has locked the former parent, the drop cannot finish in time. The kernel then retries
the system call once, and the driver makes the lookup of that retry wait for the drop.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import Callable, Iterable, Iterator
from time import monotonic
from typing import Final

from keelfs.base.bounded import Recent
from keelfs.base.log import get_logger
from keelfs.client.attr import Attr
from keelfs.fuseclient.kernel.nodes import NodeTable
from keelfs.fuseclient.kernel.replies import identity_of
from keelfs.protos.attr_layout import UNCACHED_NAME
from keelfs.protos.lease_times import CACHED_S

#: The lifetime of names if the kernel cannot expire them, because other mounts must then wait until they have timed out. It is
#: enough to save nearly all lookups of the directories on a busy program's paths.
BRIEF_S: Final = 0.02
#: By then such a name has timed out. The kernel rounds to clock ticks of up to 10 ms, at both ends.
BRIEF_WAIT_S: Final = BRIEF_S + 0.03
#: After another mount's change, a directory counts as contended for CACHED_S, plus _CONTENDED_FACTOR times as long as such
#: changes have gone on, but at most for CONTENDED_S. When the ranks of a job have each made a directory, their paths are thus
#: soon cached again. An uncached name costs each path walk a LOOKUP, and a GETXATTR for the ACL.
CONTENDED_S: Final = 10.0
_CONTENDED_FACTOR: Final = 4
#: The errno with which to fail a request without making the kernel drop the name. For LOOKUP, it is the only errno that works
#: on every kernel. It also works for removals and renames, whose names the kernel drops after EINTR or ENOENT.
KEEPS_NAME: Final = errno.ENOMEM
#: A margin for each cache lifetime. The kernel starts the lifetime when the caller wakes up, which is after the reply.
_WAKEUP_MARGIN_S: Final = CACHED_S
_CONTENDED_MAX: Final = 20_000
_SWEEP_MIN: Final = 10_000

#: The inode, the time when the name expires, and the result of `replies.identity_of`. This is a plain tuple, so that the
#: garbage collector does not track it. Inode 0 marks a placeholder that `before_rename` has added. The placeholder stays if the
#: rename fails.
type Dentry = tuple[int, float, int]
type Place = tuple[int, bytes]  # a parent and a name
_DIRECTORY: Final = stat.S_IFDIR >> 12  # the file type of a directory, as in the lowest four bits of `identity_of`
_MISSING: Final[Dentry] = (0, 0.0, 0)

_log = get_logger(__name__)


def warn_of_limited_lifetime(circumstance: str, limit_s: float) -> None:
    _log.warning(f"{circumstance}, the kernel caches names for at most {limit_s:g} s; a longer --entry-cache has no effect")


class Dentries:
    """The kernel's cached names, by the inode number of their directory.

    The table may still list names that the kernel has evicted. `note_evicted` removes them in batches.
    """

    def __init__(self, nodes: NodeTable, clock: Callable[[], float] = monotonic) -> None:
        self._nodes = nodes
        self._clock = clock
        self._names: dict[int, dict[bytes, Dentry]] = {}  # by directory
        self._until_s: dict[int, float] = {}  # by directory: when its last name expires
        self._contended: Recent[int, tuple[float, float]] = Recent(_CONTENDED_MAX)  # by directory: the first and last change
        self._places: dict[int, Place] = {}  # by directory: its most recent parent and name
        self._checked: set[int] = set()  # the inodes that the mount shows only to some callers
        self._forgotten = 0

    def __len__(self) -> int:
        return sum(map(len, self._names.values()))

    def get(self, parent: int, name: bytes) -> Dentry | None:
        names = self._names.get(parent)
        return None if names is None else names.get(name)

    def keepable(self, parent: int, name: bytes) -> Dentry | None:
        """Like `get`, for a name that may outlast a failed lookup. A checked one would let the caller past its check."""
        dentry = self.get(parent, name)
        return None if dentry is None or dentry[0] in self._checked else dentry

    def add(self, parent: int, entries: Iterable[tuple[bytes, Attr]], ttl_s: float) -> None:
        """Record that the kernel gets these names with this lifetime."""
        names = self._names.get(parent)
        if names is None:
            names = self._names[parent] = {}
        until_s = 0.0
        if ttl_s:
            until_s = self._until_s[parent] = self._clock() + ttl_s + _WAKEUP_MARGIN_S
        for name, attr in entries:
            if attr.inode_flags & UNCACHED_NAME:
                self._checked.add(attr.ino)
            ino, identity = attr.ino, identity_of(attr)
            names[name] = (ino, until_s, identity)
            if identity & 0xF == _DIRECTORY:
                self._places[ino] = (parent, name)

    def inodes_in(self, directory: int) -> list[int]:
        return [ino for ino, _, _ in self._names.get(directory, {}).values()]

    def place_elsewhere(self, ino: int, parent: int) -> Place | None:
        """Return the kernel's (parent, name) for directory `ino`, or None if it has none outside `parent`."""
        place = self._places.get(ino)
        return None if place is None or place[0] == parent or ino not in self._nodes else place

    def moved(self, ino: int, place: Place) -> None:
        """Record where a lookup has found a directory."""
        self._places[ino] = place

    def remove_former(self, ino: int, place: Place) -> bool:
        """Remove the former name of a moved directory.

        Returns False, and removes nothing, if the directory has that name again or another inode has taken it.
        """
        if self._places.get(ino) == place or (self.get(*place) or (ino,))[0] != ino:
            return False
        self.remove(*place)
        return True

    def is_cached(self, parent: int, name: bytes) -> bool:
        """Whether the kernel may use the name without a lookup."""
        return (self.get(parent, name) or _MISSING)[1] > self._clock()

    def remove(self, parent: int, name: bytes) -> bool:
        """Remove a name that has changed, and return whether the kernel may still use it without a lookup.

        If the name stayed in the table, a failed lookup would be answered with its old inode (routes.py).
        """
        names = self._names.get(parent)
        return names is not None and names.pop(name, _MISSING)[1] > self._clock()

    def has_directory(self, places: Iterable[Place]) -> bool:
        """Whether any of these names refers to a directory."""
        return any((self.get(*place) or _MISSING)[2] & 0xF == _DIRECTORY for place in places)

    def before_rename(self, *places: Place) -> None:
        """Prepare for a rename by giving both its names the longer of their lifetimes.

        The kernel transfers the old name's lifetime to the new name, and another mount may change the new name before the
        reply. Without an entry in this table, that change would cause no notification.

        If a directory is involved, the names are added even if they have expired. A drop that is still queued skips the names
        in this table, and so does not detach the mounts below the directory.
        """
        until_s = max((self.get(*place) or _MISSING)[1] for place in places)
        if until_s <= self._clock() and not self.has_directory(places):
            return
        for parent, name in places:
            ino, _, identity = self.get(parent, name) or _MISSING
            self._names.setdefault(parent, {})[name] = (ino, until_s, identity)
            self._until_s[parent] = max(until_s, self._until_s.get(parent, 0.0))

    def may_be_outdated(self, parent: int, name: bytes) -> bool:
        """Whether a notification about this name, which the kernel is renaming, may be waiting for the directory's lock."""
        changes_s = self._contended.get(parent)  # a rename can hold the lock for longer than a brief contention lasts
        has_changed = changes_s is not None and self._clock() < changes_s[1] + CONTENDED_S
        return not (self.get(parent, name) or _MISSING)[0] or (has_changed and self.is_cached(parent, name))

    def renamed(self, old: Place, new: Place, *, exchanged: bool) -> None:
        """Record a rename that has succeeded."""
        moved, replaced = (self._names.get(parent, {}).pop(name, None) for parent, name in (old, new))
        for (parent, name), dentry in ((new, moved), (old, replaced if exchanged else None)):
            if dentry is not None:
                self._names.setdefault(parent, {})[name] = dentry
                if dentry[0] in self._places:
                    self._places[dentry[0]] = (parent, name)

    def is_directory(self, ino: int) -> bool:
        """Whether the kernel knows this inode as a directory."""
        return ino in self._places or ino in self._names or ino == self._nodes.root

    def contend(self, directory: int) -> None:
        """Record that another mount changes the directory."""
        now_s, changes_s = self._clock(), self._contended.get(directory)
        self._contended.put(directory, (changes_s[0] if changes_s and self.is_contended(directory) else now_s, now_s))

    def is_contended(self, directory: int) -> bool:
        if (changes_s := self._contended.get(directory)) is None:
            return False
        first_s, last_s = changes_s
        return self._clock() < last_s + min(CACHED_S + _CONTENDED_FACTOR * (last_s - first_s), CONTENDED_S)

    def cached_directories(self) -> list[int]:
        """The directories with names that have not expired."""
        now_s = self._clock()
        self._until_s = {directory: until_s for directory, until_s in self._until_s.items() if until_s > now_s}
        return list(self._until_s)

    def last_expiry_s(self, directory: int) -> float:
        """When the last name in the directory expires."""
        return self._until_s.get(directory, 0.0)

    def has_cached(self, directory: int) -> bool:
        """Whether a name in the directory might still be unexpired."""
        return self._until_s.get(directory, 0.0) > self._clock()

    def cached_names(self, directory: int) -> Iterator[bytes] | None:
        """Return a directory's unexpired names as an iterator that another thread may consume, or None if it has none."""
        if not self.has_cached(directory):
            return None
        # Iterate over a copy, because the event loop keeps changing the table while the notifier's thread reads the names.
        copy = self._names.get(directory, {}).copy()
        return (name for name, (_, until_s, _) in copy.items() if until_s > self._clock())

    def note_evicted(self, inodes: int) -> None:
        """Count inodes that the kernel has evicted. Once they make up a third of all inodes, forget their names."""
        self._forgotten += inodes
        if self._forgotten < max(_SWEEP_MIN, len(self._nodes) // 2):
            return
        self._forgotten = 0
        nodes = self._nodes
        now_s = self._clock()
        self._places = {ino: place for ino, place in self._places.items() if ino in nodes}
        self._checked = {ino for ino in self._checked if ino in nodes}
        for directory, names in list(self._names.items()):
            # The placeholder of a rename (inode 0) is never in `nodes`, but must stay until it expires.
            for name in [name for name, (ino, until_s, _) in names.items() if ino not in nodes and (ino or until_s < now_s)]:
                del names[name]
            if not names:
                del self._names[directory]
                self._until_s.pop(directory, None)
