"""Lists keys in S3's bytewise order, by walking the directories in name order."""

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

_END: Final = b"\xff"  # sorts after every key, because UTF-8 never uses this byte


class ListedKey(NamedTuple):
    key: bytes
    size: int
    mtime_s: int
    etag: str


class _Level(NamedTuple):
    directory: Attr
    base: bytes  # the directory's key
    names: NameOrder
    start: bytes  # the walk resumes at this name


@dataclass(slots=True)
class KeyPage:
    """One page of a listing. Construct it with the request's parameters, and then call `fill`."""

    bucket: Bucket
    prefix: bytes
    delimiter: bytes
    last: bytes  # the page starts after this key or common prefix; `fill` advances it for the next page
    max_keys: int

    objects: list[ListedKey] = field(default_factory=list)
    prefixes: list[bytes] = field(default_factory=list)
    is_truncated: bool = False
    _after: bytes = b""
    _files: list[tuple[Attr, DirItem, bytes]] = field(default_factory=list)  # directory, entry, key

    async def fill(self) -> None:
        base = self.prefix[: self.prefix.rfind(b"/") + 1]
        start = await (self.bucket.find(base) if base else self.bucket.directory())
        common = self._common_prefix(self.last)
        self._after = self.last if common is None else common + _END
        if start is not None and self.max_keys:
            await self._walk(start, base)
        described = await asyncio.gather(*itertools.starmap(self._describe, self._files))
        self.objects = sorted([*self.objects, *filter(None, described)])

    def _common_prefix(self, key: bytes) -> bytes | None:
        index = key.find(self.delimiter, len(self.prefix)) if self.delimiter and key.startswith(self.prefix) else -1
        return None if index < 0 else key[: index + len(self.delimiter)]

    def _reserve(self, key: bytes) -> bool:
        """Advance the page to `key` and return True, or mark the page as truncated if it is full."""
        self.is_truncated = len(self.objects) + len(self.prefixes) + len(self._files) == self.max_keys
        if not self.is_truncated:
            self.last = self._after = key
        return not self.is_truncated

    async def _walk(self, top: Attr, base: bytes) -> None:
        """Fill the page from the tree, without recursion: a key can be deeper than Python's recursion limit."""
        levels = await self._enter(top, base)
        while levels and not self.is_truncated:
            directory, base, names, start = levels.pop()
            item = None
            with ignoring(*GONE):
                item = await self.bucket.tree.first(directory, names, max(start, self._lower_bound(base)))
            if item is not None and (key := base + place(item)).startswith(self.prefix):
                levels.append(_Level(directory, base, names, place(item) + b"\0"))
                if (subdirectory := await self._visit(directory, item, key)) is not None:
                    levels += await self._enter(subdirectory, key)

    async def _enter(self, directory: Attr, base: bytes) -> list[_Level]:
        """Start walking a directory, and add it to the page if it is itself a key.

        Returns a list with its level, or an empty list if the directory has been removed.
        """
        with ignoring(*GONE):
            names = await self.bucket.tree.names(directory)
            if base > self._after and base >= self.prefix:
                is_empty = await self.bucket.tree.first(directory, names, b"") is None
                directory_record = await self.bucket.directory_record(directory, is_empty=is_empty)
                if directory_record is not None and self._reserve(base):
                    self.objects.append(ListedKey(base, 0, directory.fields.mtime_s, directory_record.etag))
            return [_Level(directory, base, names, b"")]
        return []

    def _lower_bound(self, base: bytes) -> bytes:
        """Return the smallest name in the directory `base` that can contribute a key to the page."""
        bound = max(self._after, self.prefix)
        if not bound.startswith(base):
            return b"" if bound < base else _END
        name, slash, _ = bound[len(base) :].partition(b"/")
        return name + slash

    async def _visit(self, directory: Attr, item: DirItem, key: bytes) -> Attr | None:
        """Add an entry to the page as a prefix or a file, or return the directory to enter."""
        common = self._common_prefix(key)
        if common is not None:
            if common > self._after and self._reserve(common):
                self.prefixes.append(common)
                self._after = common + _END
        elif key.endswith(b"/"):
            subdirectory = await self.bucket.tree.attr_of_entry(directory, item)
            if subdirectory is not None and is_directory(subdirectory):
                return subdirectory
        elif key > self._after and self._reserve(key):
            self._files.append((directory, item, key))
        return None

    async def _describe(self, directory: Attr, item: DirItem, key: bytes) -> ListedKey | None:
        attr = await self.bucket.tree.attr_of_entry(directory, item)
        if attr is None or is_directory(attr):
            return None
        return ListedKey(key, attr.fields.size, attr.fields.mtime_s, (await record_of(self.bucket.tree, attr)).etag)
