"""A cached directory: its names, and a listing in cookie order.

The two are separate:

 - `names` serves lookups. If `complete` is set, a name that is missing there does not exist, unless it is in `doubt`.
 - The listing serves readdir. `_items` has all entries with base < cookie <= cursor, ordered by `_cookies`. If cursor == END,
   the listing has reached the end of the directory, and includes the entries that this mount adds. Removed entries leave a hole
   (None) until there are more holes than entries, so that a removal costs only a bisection.

When another client changes a name, that name is in `doubt` until it is looked up again, and the listing is *torn*. `unplaced`
counts the names whose cookie is unknown. A listing is not `exact` if it is torn, or if it has reached the end while some names
are unplaced. A new reader then fetches the listing again. A reader that is already waiting still gets the entries that are in
doubt, because the other client's change may have been refused.

In-flight requests about the directory are counted (`ask`, `answered`). Names that change in the meantime are marked, so that an
older answer cannot restore or remove them.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from keelfs.base.errors import FsError
from keelfs.client.cache.name_filter import NameFilter
from keelfs.client.cache.prefetch_credit import DirectoryCredit
from keelfs.client.cache.staleness import Overtakes
from keelfs.client.operations import DirItem
from keelfs.core.model import FIRST_COOKIE

END: Final = 1 << 64
_ABSENT_MAX: Final = 1024
_DOUBT_MAX: Final = 4096
_HOLES_MIN: Final = 64


@dataclass(slots=True, eq=False)
class CachedDirectory:
    """The cached entries of one directory. Its listing begins after the cookie `base`."""

    ino: int
    base: int = 0
    cursor: int = field(init=False)
    # Above the cookies of all entries, also those beyond the cursor, if the listing has a page and is exact.
    next_cookie: int = 0
    names: dict[bytes, DirItem] = field(default_factory=dict)
    complete: bool = False
    absent: set[bytes] = field(default_factory=set)  # names known not to exist, while the directory is not complete
    doubt: set[bytes] = field(default_factory=set)
    filter: NameFilter | None = None  # in a directory that is too large to cache: tells which names do not exist
    huge: bool = False
    unplaced: int = 0
    era: int = 0  # Counts the restarts of the listing. A page that was requested before the last restart is discarded.
    marks: Overtakes[bytes] = field(default_factory=Overtakes)
    requests_in_flight: int = 0
    page: asyncio.Task[FsError | None] | None = None  # the page that is being read
    filling: bool = False
    used: bool = True
    misses: int = 0
    missed_at_s: float = 0.0
    credit: DirectoryCredit = field(default_factory=DirectoryCredit)
    prefetched: set[bytes] = field(default_factory=set)  # the names that no program has looked up since they were prefetched
    _cookies: list[int] = field(default_factory=list)
    _items: list[DirItem | None] = field(default_factory=list)
    _holes: int = 0
    _torn: bool = False  # another client changed names since the listing began
    # The names that were in doubt when the current listing began. Completing the listing resolves their doubt.
    _unsettled: set[bytes] = field(default_factory=set)
    # The doubtful entries that are missing from a torn listing, by cookie.
    _withheld: dict[int, DirItem] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.cursor = self.base

    # names

    def set(self, item: DirItem) -> None:
        """Set the entry for a name. A cookie of 0 means unknown."""
        name = item.name
        old = self.names.get(name)
        if old is not None:
            if item.cookie == 0 and old.ino == item.ino:
                item = item._replace(cookie=old.cookie)
            self._unplace(old, item.cookie)
        else:
            if self.doubt or self.absent:
                self.doubt.discard(name)
                self.absent.discard(name)
            if self.filter is not None:
                self.filter.add(name)
        self.names[name] = item
        self._place(item)

    def remove(self, name: bytes) -> DirItem | None:
        """Record that the name does not exist. Returns the cached entry, if any."""
        self.prefetched.discard(name)
        item = self.names.pop(name, None)
        if item is not None:
            self._unplace(item, 0)
        elif self.doubt:
            self.doubt.discard(name)
        if not self.complete:
            self._add_absent(name)
        return item

    def doubt_name(self, name: bytes) -> None:
        """Mark a name as unknown, because another client may have created, replaced or removed it."""
        item = self.names.pop(name, None)
        if item is not None:
            self._unplace(item, 0)
        self.absent.discard(name)
        self.prefetched.discard(name)
        self._unsettled.discard(name)
        if self.filter is not None:
            self.filter.add(name)
        if self.complete or self.requests_in_flight or self.cursor > self.base:
            self.doubt.add(name)
            self._torn = True
            if item is not None:
                self.withhold(item._replace(attr=None))
        if self.requests_in_flight:
            self.marks.mark(name)
        if len(self.doubt) > _DOUBT_MAX:
            self.forget()

    def is_absent(self, name: bytes) -> bool:
        """Whether a name that is not in `names` is known not to exist."""
        if self.complete:
            return name not in self.doubt
        if name in self.absent:
            return True
        return self.filter is not None and name not in self.filter

    def _add_absent(self, name: bytes) -> None:
        if len(self.absent) >= _ABSENT_MAX:
            self.absent.pop()
        self.absent.add(name)

    # requests in flight

    def ask(self) -> int:
        """Count a request about this directory that is being sent. Returns the tick to pass to `marks.hit`."""
        self.requests_in_flight += 1
        return self.marks.tick

    def answered(self) -> None:
        self.requests_in_flight -= 1
        if not self.requests_in_flight:
            self.marks.clear_marks()

    def changed(self, name: bytes) -> None:
        """Mark in-flight answers as outdated for a name that this mount has changed."""
        if self.requests_in_flight:
            self.marks.mark(name)

    # the listing

    @property
    def exact(self) -> bool:
        """Whether the listing has every entry in the range that it covers."""
        return not self._torn and (self.cursor != END or not self.unplaced)

    def covers(self, cookie: int) -> bool:
        """Whether the listing continues after `cookie`, or ends there."""
        return self.base <= cookie < self.cursor

    def after(self, cookie: int, limit: int) -> list[DirItem]:
        """Return up to `limit` cached entries after `cookie`."""
        start = bisect_right(self._cookies, cookie)
        end = len(self._cookies) if self.cursor == END else bisect_right(self._cookies, self.cursor, start)
        if not self._holes:
            return self._items[start : min(end, start + limit)]  # type: ignore[return-value]  # no holes, no None
        items = self._items
        entries: list[DirItem] = []
        for index in range(start, end):
            item = items[index]
            if item is not None:
                entries.append(item)
                if len(entries) == limit:
                    break
        return entries

    def withhold(self, item: DirItem) -> None:
        """Save an entry that is in doubt, and thus missing from the listing, for `with_withheld`.

        The entry must have no attributes, or the kernel would cache it.
        """
        if self._torn and item.cookie:
            self._withheld[item.cookie] = item

    def with_withheld(self, items: Sequence[DirItem], cookie: int) -> Sequence[DirItem]:
        """Return `items`, the entries after `cookie`, merged with the entries in that range that are in doubt.

        Use this only for a reader that began before the listing was torn.
        """
        if not self._withheld:
            return items
        last = items[-1].cookie if items else self.cursor
        by_cookie = {
            position: item
            for position, item in self._withheld.items()
            if cookie < position <= last and self._may_lack(item.name)
        }
        by_cookie.update({item.cookie: item for item in items})
        return [by_cookie[position] for position in sorted(by_cookie)]

    def _may_lack(self, name: bytes) -> bool:
        """Return whether the name may exist although it is missing from the listing."""
        return name in self.doubt or (name in self.names and not self.names[name].cookie)

    def relist(self) -> None:
        """Restart the listing; `names` stays."""
        self._cookies = []
        self._items = []
        self._holes = 0
        self.base = self.cursor = 0
        self.era += 1
        self._torn = False
        self._withheld = {}
        self.prefetched = set()
        self._unsettled = set(self.doubt)

    def begin_after(self, cookie: int) -> None:
        """Drop the entries up to `cookie`, which the reader has passed.

        Use this only for a single reader's listing (DirCache.window).
        """
        passed = bisect_right(self._cookies, cookie)
        for item in self._items[:passed]:
            if item is None:
                self._holes -= 1
            else:
                self.names.pop(item.name, None)
        del self._cookies[:passed], self._items[:passed]
        self.base = cookie

    def count_after(self, cookie: int) -> int:
        """The approximate number of known entries after `cookie`."""
        return len(self._cookies) - bisect_right(self._cookies, cookie)

    def note_cookies(self, next_cookie: int) -> None:
        """Record that the directory has given out the cookies below `next_cookie`."""
        self.next_cookie = max(self.next_cookie, next_cookie)

    def page_done(self, last_cookie: int, eof: bool) -> None:
        """Advance the cursor to `last_cookie`, after all entries of a page were added in order with `set`."""
        if not eof:
            self.cursor = max(self.cursor, last_cookie)
            return
        self.cursor = END
        if self.base == 0:
            self.complete = True
            self.absent = set()
            self.filter = None
            self.doubt -= self._unsettled
            self._unsettled = set()

    def mark_empty(self) -> None:
        """Mark the listing of a new, empty directory as complete."""
        self.complete = True
        self.cursor = END
        self.note_cookies(FIRST_COOKIE)

    def forget(self) -> None:
        """Drop all cached entries, and mark all in-flight answers as outdated."""
        self.names = {}
        self.absent = set()
        self.doubt = set()
        self.complete = False
        self.filter = None
        self.unplaced = 0
        self.relist()
        self.marks.mark_all()

    def shed(self) -> None:
        """Drop the names, which are too many to cache, and keep only a filter that tells which names do not exist."""
        if self.complete:
            self.filter = NameFilter(self.names)
            for name in self.doubt:
                self.filter.add(name)
        self.huge = True
        name_filter = self.filter
        self.forget()
        self.filter = name_filter

    def _place(self, item: DirItem) -> None:
        cookie = item.cookie
        cookies = self._cookies
        if not cookie:
            self.unplaced += 1
        elif not cookies or cookie > cookies[-1]:
            cookies.append(cookie)
            self._items.append(item)
        else:
            index = bisect_left(cookies, cookie)
            if cookies[index] == cookie:
                self._holes -= self._items[index] is None
                self._items[index] = item
            else:
                cookies.insert(index, cookie)
                self._items.insert(index, item)

    def _unplace(self, item: DirItem, new_cookie: int) -> None:
        """Remove an entry from the listing, unless the new entry has the same cookie and will replace it."""
        cookie = item.cookie
        if not cookie:
            self.unplaced -= 1
            return
        if cookie == new_cookie:
            return
        index = bisect_left(self._cookies, cookie)
        if index < len(self._cookies) and self._cookies[index] == cookie and self._items[index] is not None:
            self._items[index] = None
            self._holes += 1
            if self._holes > _HOLES_MIN and self._holes * 2 > len(self._items):
                self._compact()

    def _compact(self) -> None:
        items = [item for item in self._items if item is not None]
        self._items = list(items)
        self._cookies = [item.cookie for item in items]
        self._holes = 0
