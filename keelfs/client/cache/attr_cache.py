"""The attribute cache: attributes that this mount knows to be current.

Rules
 - Entries are valid until a notification (`drop`) or the end of the stream (`clear`). They do not time out.
 - An older version never replaces a newer one. Within a version the access time only moves forward, because reads are
   reported to the service later.
 - An answer that an invalidation has overtaken is not cached: `put` takes the `tick` at which the request was sent.
 - At most `limit` inodes, about 400 bytes each; the least recently used are dropped first.
 - Files that programs have read are `pinned` until the kernel forgets them. They are stored as bytes, which take half the
   memory and no time of the garbage collector. Beyond PINNED_MAX, none is replaced: an epoch would flush out an LRU cache.

`former` keeps the last known attributes of dropped directories. A removed directory may still be open or a program's working
directory when the metadata service has already deleted its inode.
"""

from __future__ import annotations

from typing import Final

from keelfs.base.bounded import Recent
from keelfs.client.attr import Attr, type_of, with_later_atime
from keelfs.client.cache.staleness import Overtakes
from keelfs.core.model import DIRECTORY_TYPE
from keelfs.core.snapshots.namespace import is_live

LIMIT: Final = 160_000
PINNED_MAX: Final = 1_000_000
_FORMER_MAX: Final = 20_000


class AttrCache:
    __slots__ = ("_attrs", "_overtakes", "former", "pinned", "tick")

    def __init__(self, limit: int = LIMIT) -> None:
        self._attrs: Recent[int, Attr] = Recent(limit)
        self._overtakes: Overtakes[int] = Overtakes()
        self.former: Recent[int, Attr] = Recent(_FORMER_MAX)
        self.pinned: dict[int, bytes] = {}
        self.tick = 0  # save this when sending a request, and pass it to `put`

    def pin(self, ino: int) -> None:
        """Pin the attributes of a file that a program reads. Snapshots are left out: their inode numbers are used again."""
        if ino not in self.pinned and len(self.pinned) < PINNED_MAX and is_live(ino) and (attr := self.get(ino)) is not None:
            self.pinned[ino] = attr.raw

    def get(self, ino: int) -> Attr | None:
        attr = self._attrs.get(ino)
        if attr is None and ino in self.pinned:
            self._attrs.put(ino, attr := Attr(self.pinned[ino]))
        return attr

    def put(self, ino: int, attr: Attr, tick: int) -> Attr:
        """Cache attributes requested at `tick`. Returns the newest known ones, which may differ."""
        known = self.get(ino)
        if tick != self.tick and self._overtakes.hit(ino, tick):
            if known is not None and known.raw != attr.raw and known.version <= attr.version:
                self.drop(ino)  # the answer may be to this mount's own change, for which no invalidation comes
            return attr
        if known is not None:
            # The changes of one log entry have one version. A commit's answer can overtake that of an earlier change there,
            # which waits for other mounts.
            ahead = known.version - attr.version or known.data_version - attr.data_version
            if ahead > 0:
                return known
            if not ahead:
                attr = with_later_atime(attr, known)
        self._attrs.put(ino, attr)
        if ino in self.pinned:
            self.pinned[ino] = attr.raw
        return attr

    def fresh(self, ino: int, tick: int) -> bool:
        """Whether an answer about `ino`, requested at `tick`, is still current."""
        return not self._overtakes.hit(ino, tick)

    def drop(self, ino: int) -> None:
        """Invalidate an inode that another mount has changed, and the answers about it that are under way."""
        self._retire(self.get(ino))
        self._attrs.drop(ino)
        self.pinned.pop(ino, None)
        self._overtakes.mark(ino)
        self.tick = self._overtakes.tick

    def forget(self, last: Attr) -> None:
        """Drop an inode that this mount has removed; `last` are its final attributes."""
        self._retire(last)
        self._attrs.drop(last.ino)
        self.pinned.pop(last.ino, None)

    def _retire(self, attr: Attr | None) -> None:
        if attr is not None and type_of(attr) == DIRECTORY_TYPE:
            self.former.put(attr.ino, attr)

    def inodes(self) -> list[int]:
        """All cached inodes."""
        return self._attrs.keys()

    def clear(self) -> None:
        for ino in self._attrs.keys()[:_FORMER_MAX]:
            self._retire(self.get(ino))
        self._attrs.clear()
        self.pinned.clear()
        self._overtakes.mark_all()
        self.tick = self._overtakes.tick

    def __len__(self) -> int:
        return len(self._attrs)
