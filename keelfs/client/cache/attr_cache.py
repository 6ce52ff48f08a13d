"""The attribute cache: attributes that this mount knows to be current.

Rules
 - Entries are valid until a notification (`drop`) or the end of the stream (`clear`). They do not time out.
 - An older version never replaces a newer one. Within a version the access time only moves forward, because reads are
   reported to the service later.
 - An answer that an invalidation has overtaken is not cached: `put` takes the `tick` at which the request was sent.
 - At most `limit` inodes, about 400 bytes each; the least recently used are dropped first.

`former` keeps the last known attributes of dropped directories. A removed directory may still be open or a program's working
directory when the metadata service has already deleted its inode.
"""

from __future__ import annotations

from typing import Final

from keelfs.base.bounded import Recent
from keelfs.client.attr import Attr, type_of, with_later_atime
from keelfs.client.cache.staleness import Overtakes

LIMIT: Final = 160_000
_FORMER_MAX: Final = 20_000
_DIRECTORY: Final = 4  # S_IFDIR >> 12


class AttrCache:
    __slots__ = ("_attrs", "_overtakes", "former", "get", "tick")

    def __init__(self, limit: int = LIMIT) -> None:
        self._attrs: Recent[int, Attr] = Recent(limit)
        self._overtakes: Overtakes[int] = Overtakes()
        self.former: Recent[int, Attr] = Recent(_FORMER_MAX)
        self.get = self._attrs.get
        self.tick = 0  # save this when sending a request, and pass it to `put`

    def put(self, ino: int, attr: Attr, tick: int) -> Attr:
        """Cache attributes requested at `tick`. Returns the newest known ones, which may differ."""
        known = self.get(ino)
        if tick != self.tick and self._overtakes.hit(ino, tick):
            if known is not None and known.raw != attr.raw and known.version <= attr.version:
                self.drop(ino)  # the answer may be to this mount's own change, for which no invalidation comes
            return attr
        if known is not None:
            ahead = known.version - attr.version
            if ahead > 0:
                return known
            if not ahead:
                attr = with_later_atime(attr, known)
        self._attrs.put(ino, attr)
        return attr

    def fresh(self, ino: int, tick: int) -> bool:
        """Whether an answer about `ino`, requested at `tick`, is still current."""
        return not self._overtakes.hit(ino, tick)

    def drop(self, ino: int) -> None:
        """Another mount changed the inode."""
        self._retire(self.get(ino))
        self._attrs.drop(ino)
        self._overtakes.mark(ino)
        self.tick = self._overtakes.tick

    def forget(self, last: Attr) -> None:
        """This mount removed the inode; `last` are its final attributes."""
        self._retire(last)
        self._attrs.drop(last.ino)

    def _retire(self, attr: Attr | None) -> None:
        if attr is not None and type_of(attr) == _DIRECTORY:
            self.former.put(attr.ino, attr)

    def inodes(self) -> list[int]:
        """All cached inodes."""
        return self._attrs.keys()

    def clear(self) -> None:
        for ino in self._attrs.keys()[:_FORMER_MAX]:
            self._retire(self.get(ino))
        self._attrs.clear()
        self._overtakes.mark_all()
        self.tick = self._overtakes.tick

    def __len__(self) -> int:
        return len(self._attrs)
