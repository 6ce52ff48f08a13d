"""The attribute cache: attributes that this mount knows to be current.

Rules
 - Entries are valid until a notification (`drop`, `drop_children`) or the end of the stream (`clear`). They do not time out.
 - Only the times of a busy directory do (`note_busy`). They are kept apart from its other attributes, which stay watched.
 - An older version never replaces a newer one. Within a version the access time only moves forward, because reads are
   reported to the service later.
 - An answer that an invalidation has overtaken is not cached: `put` takes the `tick` at which the request was sent.
 - At most `limit` inodes, about 400 bytes each; the least recently used are dropped first.
 - The attributes of files that programs have read are `pinned` until the kernel forgets the files. They are stored as bytes,
   which halves the memory and costs no garbage collection. Once PINNED_MAX is reached, no more files are pinned. Old pins are
   not evicted, because each training epoch would flush an LRU cache.

`former` keeps the last known attributes of dropped directories. A removed directory may still be open or a program's working
directory when the metadata service has already deleted its inode.
"""

from __future__ import annotations

from array import array
from collections import OrderedDict
from collections.abc import Callable
from time import monotonic
from typing import Final, NamedTuple

from keelfs.base.bounded import BoundedMap, Recent
from keelfs.client.attr import Attr, parent_of, times_of, type_of, with_atime, with_later_atime, with_later_times
from keelfs.client.cache.staleness import Overtakes
from keelfs.core.inode.inode_flags import TRASH
from keelfs.core.model import DIRECTORY_TYPE
from keelfs.core.snapshots.namespace import is_live
from keelfs.protos.lease_times import BUSY_TIMES_S

LIMIT: Final = 160_000
PINNED_MAX: Final = 1_000_000
_FORMER_MAX: Final = 20_000
_BUSY_MAX: Final = 1024


class _BusyTimes(NamedTuple):
    """The times of a busy directory, which are not watched."""

    attr: Attr  # only its times and its version count
    until_s: float
    tick: int  # when they arrived


class AttrCache:
    __slots__ = (
        "_attrs",
        "_busy",
        "_children",
        "_clock",
        "_indexed",
        "_limit",
        "_overtakes",
        "former",
        "pinned",
        "tick",
        "trash_owners",
        "watch_ended_tick",
    )

    def __init__(self, limit: int = LIMIT, clock: Callable[[], float] = monotonic) -> None:
        self._attrs: Recent[int, Attr] = Recent(limit)
        self._busy: dict[int, _BusyTimes] = {}  # the oldest first
        self._clock = clock
        #: The inodes, by their `parent`. Dropped and moved inodes stay in this index until `_prune`.
        self._children: OrderedDict[int, array[int]] = OrderedDict()
        self._indexed = 0
        self._limit = limit
        self._overtakes: Overtakes[int] = Overtakes()
        self.former: Recent[int, Attr] = Recent(_FORMER_MAX)
        self.pinned: dict[int, bytes] = {}
        #: The directories of users other than root in the trash, with their owners. Their names must not be cached.
        self.trash_owners: BoundedMap[int, int] = BoundedMap(limit)
        self.tick = 0  # save this when sending a request, and pass it to `put`
        self.watch_ended_tick = 0

    def pin(self, ino: int) -> None:
        """Pin the attributes of a file that a program reads, except in snapshots, whose inode numbers are reused."""
        if ino not in self.pinned and len(self.pinned) < PINNED_MAX and is_live(ino) and (attr := self.get(ino)) is not None:
            self.pinned[ino] = attr.raw

    def get(self, ino: int) -> Attr | None:
        if ino not in self._busy:
            return self._attrs.get(ino) or self.get_watched(ino)
        attr = self._attrs.get(ino)
        return with_later_times(attr, self._busy[ino].attr) if attr is not None and self.busy_s(ino) else None

    def get_watched(self, ino: int) -> Attr | None:
        """Like `get`, for callers that do not use the times, which may be outdated."""
        attr = self._attrs.get(ino)
        if attr is None and ino in self.pinned:
            self._attrs.put(ino, attr := Attr(self.pinned[ino]))
        return attr

    def put(self, ino: int, attr: Attr, tick: int) -> Attr:
        """Cache attributes requested at `tick`. Returns the newest known ones, which may differ."""
        if ino not in self._busy:
            return self._put(ino, attr, tick)
        busy = self._busy[ino]
        if tick >= busy.tick:  # no BusyDirectory has preceded this answer, so the times are watched again
            del self._busy[ino]
        return with_later_times(self._put(ino, attr, tick), busy.attr)

    def _put(self, ino: int, attr: Attr, tick: int) -> Attr:
        if attr.inode_flags & TRASH and attr.fields.uid:
            self.trash_owners.put(ino, attr.fields.uid)
        # If the watch on the parent ended after the request was sent, no invalidation would ever remove this answer from the
        # cache. `drop` marks the answer as overtaken, so it is not cached below. `end_watch` records ended watches under the
        # key `~ino`.
        if tick < self.watch_ended_tick and self._overtakes.hit(~parent_of(attr), tick):
            self.drop(ino)
        cached = self.get_watched(ino)
        if tick != self.tick and self._overtakes.hit(ino, tick):
            if cached is not None and cached.raw != attr.raw and cached.version <= attr.version:
                # The cached attributes may be outdated: this may be the answer to the mount's own change, for which no
                # invalidation comes.
                self.drop(ino)
            return cached if cached is not None and cached.version > attr.version else attr
        if cached is not None:
            # All changes of one log entry have the same version, so `data_version` breaks the tie. Their answers can arrive out
            # of order: a commit may be answered while an earlier change in the same entry still waits for other mounts.
            ahead = cached.version - attr.version or cached.data_version - attr.data_version
            if ahead > 0:
                return cached
            if not ahead:
                attr = with_later_atime(attr, cached)
        self._attrs.put(ino, attr)
        if ino in self.pinned:
            self.pinned[ino] = attr.raw
        if cached is None or parent_of(cached) != parent_of(attr):
            self._index(ino, parent_of(attr))
        return attr

    def set_atime(self, ino: int, atime_ns: int) -> None:
        """Record a read that the service does not know of yet."""
        if (attr := self.get_watched(ino)) is not None:
            self._put(ino, with_atime(attr, atime_ns), self.tick)

    def note_busy(self, attr: Attr) -> bool:
        """Take the times from a BusyDirectory. They also limit the answers in flight. Returns whether it was busy before."""
        was_busy = self._busy.pop(attr.ino, None) is not None
        cached = self._attrs.peek(attr.ino)
        if cached is not None and cached.version == attr.version and times_of(cached)[1:] != times_of(attr)[1:]:
            self.drop(attr.ino)  # this mount has set the times, and a later change in the same log entry has replaced them
        if len(self._busy) >= _BUSY_MAX:
            self.drop(oldest := next(iter(self._busy)))
            del self._busy[oldest]
        self.tick = self._overtakes.advance()
        self._busy[attr.ino] = _BusyTimes(attr, self._clock() + BUSY_TIMES_S, self.tick)
        return was_busy

    def busy_s(self, ino: int) -> float:
        """The seconds for which a busy directory's times may still be shown; 0 for any other inode."""
        return max(0.0, self._busy[ino].until_s - self._clock()) if ino in self._busy else 0.0

    def _index(self, ino: int, parent: int) -> None:
        if (children := self._children.get(parent)) is None:
            children = self._children[parent] = array("Q")
        children.append(ino)
        self._indexed += 1
        if self._indexed > 2 * (self._limit + len(self.pinned)):
            self._prune(next(iter(self._children)))

    def _prune(self, parent: int) -> None:
        if cached := array("Q", [ino for ino in self._take_children(parent) if self._parent_of(ino) == parent]):
            self._children[parent] = cached
            self._indexed += len(cached)

    def _parent_of(self, ino: int) -> int | None:
        attr = self._attrs.peek(ino) or (Attr(self.pinned[ino]) if ino in self.pinned else None)
        return None if attr is None else parent_of(attr)

    def _take_children(self, parent: int) -> set[int]:
        children = self._children.pop(parent, ())
        self._indexed -= len(children)
        return set(children)

    def drop_children(self, parent: int) -> set[int]:
        """Invalidate the inodes in a directory. Returns the inodes that may have been cached."""
        for ino in (children := self._take_children(parent)):
            self._retire(self._attrs.peek(ino))
            self._attrs.drop(ino)
            self.pinned.pop(ino, None)
        return children

    def end_watch(self, ino: int) -> None:
        """Record the end of a watch, so that in-flight answers about the inode's children are not cached."""
        self._overtakes.mark(~ino)
        self.tick = self.watch_ended_tick = self._overtakes.tick

    def fresh(self, ino: int, tick: int) -> bool:
        """Whether an answer about `ino`, requested at `tick`, is still current."""
        return not self._overtakes.hit(ino, tick)

    def drop(self, ino: int) -> None:
        """Invalidate an inode that another mount has changed, and all in-flight answers about it."""
        self._retire(self.get_watched(ino))
        self._attrs.drop(ino)
        self.pinned.pop(ino, None)
        self._overtakes.mark(ino)
        self.tick = self._overtakes.tick

    def forget(self, last: Attr) -> None:
        """Drop an inode that this mount has removed; `last` are its final attributes."""
        self._retire(last)
        self._attrs.drop(last.ino)
        self.pinned.pop(last.ino, None)
        if last.ino in self._children:
            self._prune(last.ino)

    def _retire(self, attr: Attr | None) -> None:
        if attr is not None and type_of(attr) == DIRECTORY_TYPE:
            busy = self._busy.get(attr.ino)
            self.former.put(attr.ino, attr if busy is None else with_later_times(attr, busy.attr))

    def inodes(self) -> list[int]:
        """All cached inodes."""
        return self._attrs.keys()

    def clear(self) -> None:
        for ino in self._attrs.keys()[:_FORMER_MAX]:
            self._retire(self.get_watched(ino))
        self._attrs.clear()
        self._busy.clear()
        self.pinned.clear()
        self._children.clear()
        self._indexed = 0
        self._overtakes.mark_all()
        self.tick = self._overtakes.tick

    def __len__(self) -> int:
        return len(self._attrs)
