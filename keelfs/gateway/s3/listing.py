"""Lists keys in S3's order, which is by bytes. That is the order of a walk through directories in name order."""

from __future__ import annotations

import asyncio
import itertools
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from keelfs.api.entries import NameOrder, place
from keelfs.api.paths import is_directory
from keelfs.base.errors import ignoring
from keelfs.client.attr import Attr
from keelfs.client.operations import DirItem
from keelfs.gateway.record import record_of
from keelfs.gateway.s3.bucket import Bucket
from keelfs.gateway.tree import GONE

_END: Final = b"\xff"  # after every key: UTF-8 does not have this byte


class ListedKey(NamedTuple):
    key: bytes
    size: int
    mtime_s: int
    etag: str


class _Level(NamedTuple):
    directory: Attr
    base: bytes  # its key
    names: NameOrder
    start: bytes  # the names before this one are done


@dataclass(slots=True)
class KeyPage:
    """One page. Give the question, and call `fill`."""

    bucket: Bucket
    prefix: bytes
    delimiter: bytes
    last: bytes  # the page begins after this key or common prefix; afterwards, the next page does
    most: int

    objects: list[ListedKey] = field(default_factory=list)
    prefixes: list[bytes] = field(default_factory=list)
    is_truncated: bool = False
    _after: bytes = b""
    _files: list[tuple[Attr, DirItem, bytes]] = field(default_factory=list)  # directory, entry, key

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

    def _has_capacity(self, key: bytes) -> bool:
        self.is_truncated = len(self.objects) + len(self.prefixes) + len(self._files) == self.most
        if not self.is_truncated:
            self.last = self._after = key
        return not self.is_truncated

    async def _walk(self, top: Attr, base: bytes) -> None:
        """Fill the page from the tree, without recursion: a key can have more parts than Python has frames."""
        levels = await self._enter(top, base)
        while levels and not self.is_truncated:
            directory, base, names, start = levels.pop()
            item = None
            with ignoring(*GONE):
                item = await self.bucket.tree.first(directory, names, max(start, self._least(base)))
            if item is not None and (key := base + place(item)).startswith(self.prefix):
                levels.append(_Level(directory, base, names, place(item) + b"\0"))
                if (below := await self._visit(directory, item, key)) is not None:
                    levels += await self._enter(below, key)

    async def _enter(self, directory: Attr, base: bytes) -> list[_Level]:
        """Begin a directory, and list it if it is a key. Returns its level; none if the directory is gone."""
        with ignoring(*GONE):
            names = await self.bucket.tree.names(directory)
            if base > self._after and base >= self.prefix:
                is_empty = await self.bucket.tree.first(directory, names, b"") is None
                own = await self.bucket.directory_record(directory, is_empty=is_empty)
                if own is not None and self._has_capacity(base):
                    self.objects.append(ListedKey(base, 0, directory.fields.mtime_s, own.etag))
            return [_Level(directory, base, names, b"")]
        return []

    def _least(self, base: bytes) -> bytes:
        """The smallest name in this directory that can lead to a wanted key."""
        bound = max(self._after, self.prefix)
        if not bound.startswith(base):
            return b"" if bound < base else _END
        name, slash, _ = bound[len(base) :].partition(b"/")
        return name + slash

    async def _visit(self, directory: Attr, item: DirItem, key: bytes) -> Attr | None:
        """Add an entry to the page as a prefix or a file, or return the directory to enter."""
        common = self._common(key)
        if common is not None:
            if common > self._after and self._has_capacity(common):
                self.prefixes.append(common)
                self._after = common + _END
        elif key.endswith(b"/"):
            below = await self.bucket.tree.listed(directory, item)
            if below is not None and is_directory(below):
                return below
        elif key > self._after and self._has_capacity(key):
            self._files.append((directory, item, key))
        return None

    async def _describe(self, directory: Attr, item: DirItem, key: bytes) -> ListedKey | None:
        found = await self.bucket.tree.listed(directory, item)
        if found is None or is_directory(found):
            return None
        return ListedKey(key, found.fields.size, found.fields.mtime_s, (await record_of(self.bucket.tree, found)).etag)
