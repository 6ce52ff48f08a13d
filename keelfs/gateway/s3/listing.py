"""Lists keys in S3's order, which is by bytes. Directories list their names in the order of creation, so each has to be read
whole and sorted. The sorted names are kept: a page then costs the same in a directory of any size."""

from __future__ import annotations

import asyncio
import itertools
import secrets
from bisect import bisect_left
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from keelfs.api.paths import is_directory
from keelfs.client.attr import Attr
from keelfs.gateway.record import record_of
from keelfs.gateway.s3.bucket import Bucket
from keelfs.gateway.s3.errors import S3Error
from keelfs.gateway.tree import GONE, Tree, ignoring

NAMES_MAX: Final = 5_000_000  # of one directory
KEPT_MAX: Final = 2_000_000  # for one access key, besides the directory that was used last
KEPT_S: Final = 300.0
_DIRECTORY_COST: Final = 16  # in names
_END: Final = b"\xff"  # after every key: UTF-8 does not have this byte


@dataclass(slots=True)
class _Sorted:
    reading: asyncio.Lock = field(default_factory=asyncio.Lock)
    names: list[bytes] = field(default_factory=list)
    version: int = -1
    tick: int = -1  # the names were current at this tick, or later
    used_s: float = 0.0
    cost: int = 0


class SortedNames:
    """The sorted names of the directories that one access key has listed."""

    def __init__(self) -> None:
        self._kept: dict[int, _Sorted] = {}  # the last used is the last
        self._cost = 0
        self._tick = 0
        self._nonce = secrets.token_hex(8)

    def begin(self, stamp: str = "") -> str:
        """The stamp for a page. A later page passes that of the first, and may then miss keys that were added since, as in S3.
        Otherwise each page would read a directory again that is being written to."""
        nonce, _, tick = stamp.partition("-")
        is_ours = nonce == self._nonce and tick.isascii() and tick.isdigit() and len(tick) < 20
        if is_ours and int(tick) <= self._tick:  # a tick of the future would keep old names current
            return stamp
        self._tick += 1
        return f"{self._nonce}-{self._tick}"

    async def of(self, tree: Tree, directory: Attr, stamp: str, now_s: float) -> list[bytes]:
        """`directory`: attributes that were read after `begin`."""
        tick = int(stamp.partition("-")[2])
        kept = self._kept[directory.ino] = self._kept.pop(directory.ino, _Sorted())
        kept.used_s = now_s
        async with kept.reading:
            if kept.version != directory.version and kept.tick < tick:
                names = await tree.names(directory, NAMES_MAX + 1)
                if len(names) > NAMES_MAX:
                    raise S3Error("InvalidRequest", f"a directory with more than {NAMES_MAX} names cannot be listed")
                names.sort()
                kept.names, kept.version = names, directory.version
                if self._kept.get(directory.ino) is kept:
                    self._cost += len(names) + _DIRECTORY_COST - kept.cost
                    kept.cost = len(names) + _DIRECTORY_COST
            kept.tick = max(kept.tick, tick)
        while self._cost - kept.cost > KEPT_MAX:
            self._cost -= self._kept.pop(next(iter(self._kept))).cost
        return kept.names

    def expire(self, now_s: float) -> None:
        for ino in [ino for ino, kept in self._kept.items() if now_s - kept.used_s > KEPT_S]:
            self._cost -= self._kept.pop(ino).cost


class Listed(NamedTuple):
    key: bytes
    size: int
    mtime_s: int
    etag: str


class _Level(NamedTuple):
    directory: Attr
    base: bytes  # its key
    names: list[bytes]
    at: int  # the names before this one are done


@dataclass(slots=True)
class Page:
    """One page. Give the question, and call `fill`."""

    bucket: Bucket
    sorted_names: SortedNames
    stamp: str
    now_s: float
    prefix: bytes
    delimiter: bytes
    last: bytes  # the page begins after this key or common prefix; afterwards, the next page does
    most: int

    objects: list[Listed] = field(default_factory=list)
    prefixes: list[bytes] = field(default_factory=list)
    is_truncated: bool = False
    _after: bytes = b""
    _files: list[tuple[Attr, bytes, bytes]] = field(default_factory=list)  # directory, name, key

    async def fill(self) -> None:
        base = self.prefix[: self.prefix.rfind(b"/") + 1]
        start = await (self.bucket.find(base) if base else self.bucket.directory())
        common = self._common(self.last)
        self._after = self.last if common is None else common + _END
        if start is not None and self.most:
            await self._walk(start, base)
        described = await asyncio.gather(*itertools.starmap(self._describe, self._files))
        self.objects = sorted([*self.objects, *filter(None, described)])

    def _common(self, key: bytes) -> bytes | None:
        at = key.find(self.delimiter, len(self.prefix)) if self.delimiter and key.startswith(self.prefix) else -1
        return None if at < 0 else key[: at + len(self.delimiter)]

    def _has_room(self, key: bytes) -> bool:
        self.is_truncated = len(self.objects) + len(self.prefixes) + len(self._files) == self.most
        if not self.is_truncated:
            self.last = self._after = key
        return not self.is_truncated

    async def _walk(self, top: Attr, base: bytes) -> None:
        """Without recursion: a key can have more parts than Python has frames."""
        levels = [await self._enter(top, base)]
        while levels and not self.is_truncated:
            directory, base, names, at = levels.pop()
            at = bisect_left(names, self._least(base), at)
            if at < len(names) and (key := base + names[at]).startswith(self.prefix):
                levels.append(_Level(directory, base, names, at + 1))
                if (below := await self._visit(directory, names[at], key)) is not None:
                    levels.append(await self._enter(below, key))

    async def _enter(self, directory: Attr, base: bytes) -> _Level:
        names = None
        with ignoring(*GONE):
            names = await self.sorted_names.of(self.bucket.tree, directory, self.stamp, self.now_s)
        if names is not None and base > self._after and base >= self.prefix:
            own = await self.bucket.directory_record(directory, is_empty=not names)
            if own is not None and self._has_room(base):
                self.objects.append(Listed(base, 0, directory.fields.mtime_s, own.etag))
        return _Level(directory, base, names or [], 0)

    def _least(self, base: bytes) -> bytes:
        """No smaller name in this directory can lead to a wanted key."""
        bound = max(self._after, self.prefix)
        if not bound.startswith(base):
            return b"" if bound < base else _END
        name, slash, _ = bound[len(base) :].partition(b"/")
        return name + slash

    async def _visit(self, directory: Attr, name: bytes, key: bytes) -> Attr | None:
        """Returns the directory to enter, if any."""
        common = self._common(key)
        if common is not None:
            if common > self._after and self._has_room(common):
                self.prefixes.append(common)
                self._after = common + _END
        elif name.endswith(b"/"):
            below = await self.bucket.tree.child(directory, name[:-1])
            if below is not None and is_directory(below):
                return below
        elif key > self._after and self._has_room(key):
            self._files.append((directory, name, key))
        return None

    async def _describe(self, directory: Attr, name: bytes, key: bytes) -> Listed | None:
        found = await self.bucket.tree.child(directory, name)
        if found is None or is_directory(found):
            return None
        return Listed(key, found.fields.size, found.fields.mtime_s, (await record_of(self.bucket.tree, found)).etag)
