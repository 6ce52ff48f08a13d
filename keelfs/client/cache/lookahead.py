"""Caches the maps of files' first chunks. They arrive with listings and lookups, before any program reads the files.

Each map is stored with the attributes that arrived with it, and is valid while the file's cached attributes are the same. So
this cache needs no invalidations. A program that reads a huge data set in random order fills the cache once, and from then on
gets maps only with its lookups. prefetch_credit.py decides how many maps to request.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from keelfs.base.bounded import BoundedMap, Recent
from keelfs.client.attr import Attr, parent_of
from keelfs.client.cache.directory import END
from keelfs.client.cache.prefetch_credit import REQUEST_ENTRIES
from keelfs.core.model import DIRECTORY_TYPE
from keelfs.protos import meta_pb2 as pb

_BYTES_MAX: Final = 32 << 20
_FILE_BYTES: Final = 450  # the overhead per file; it also keeps the number of files below the attribute cache's limit
_LOOKED_UP_MAX: Final = 256  # how many files are kept that have been looked up but not opened yet
_DIRECTORIES_MAX: Final = 20_000
_SUBDIRECTORIES_MAX: Final = 16


@dataclass(slots=True)
class ListingProgress:
    """The lookahead's progress in one directory. The entries up to the cookie `cursor` have arrived with their chunks."""

    cursor: int = 0
    subdirectories: list[int] = field(default_factory=list)  # not visited yet
    last_cookie: int = 0
    misses: int = 0  # first reads that found no prefetched chunk after the listing had ended

    def count_miss(self) -> None:
        """Count a miss. After repeated misses, resume a finished listing, because the directory may have grown."""
        self.misses += self.cursor == END
        if self.misses >= REQUEST_ENTRIES:
            self.cursor, self.misses = self.last_cookie, 0


class Lookahead:
    def __init__(self) -> None:
        self.clear()

    def clear(self) -> None:
        self._files: dict[int, tuple[bytes, bytes]] = {}  # attributes, DirEntry.first_chunk
        self._directories: Recent[int, ListingProgress] = Recent(_DIRECTORIES_MAX)
        self._bytes = 0
        self._looked_up: BoundedMap[int, tuple[bytes, bytes]] = BoundedMap(_LOOKED_UP_MAX)

    @property
    def has_capacity(self) -> bool:
        return self._bytes < _BYTES_MAX

    def progress(self, directory: int) -> ListingProgress:
        progress = self._directories.get(directory)
        if progress is None:
            self._directories.put(directory, progress := ListingProgress())
        return progress

    def add(self, directory: int, page: pb.Response, is_known: Callable[[int], object]) -> None:
        """Cache the chunks in the directory's next page, except those of files for which `is_known` is true."""
        progress, files = self.progress(directory), self._files
        entries: Sequence[pb.DirEntry] = page.entries
        progress.last_cookie = entries[-1].cookie if entries else progress.last_cookie
        progress.cursor = END if page.eof or not entries else progress.last_cookie
        for entry in entries:
            if chunk := entry.first_chunk:
                if not is_known(ino := entry.ino):
                    if ino in files:
                        self._bytes -= len(files[ino][1]) + _FILE_BYTES
                    files[ino] = entry.attr, chunk
                    self._bytes += len(chunk) + _FILE_BYTES
            # A subdirectory without attributes is leased to another mount, and listing it would recall that lease.
            elif entry.type == DIRECTORY_TYPE and entry.attr and len(progress.subdirectories) < _SUBDIRECTORIES_MAX:
                progress.subdirectories.append(entry.ino)

    def add_looked_up(self, ino: int, response: pb.Response) -> None:
        """Keep the chunk from the answer to a lookup."""
        self._looked_up.put(ino, (response.attr, response.first_chunk))

    def peek(self, attr: Attr) -> bytes | None:
        """Return the file's DirEntry.first_chunk, if it is cached and matches the current attributes `attr`."""
        entry = self._files.get(attr.ino)
        return entry[1] if entry is not None and entry[0] == attr.raw else None

    def take(self, attr: Attr) -> tuple[bytes | None, bool]:
        """Remove a file's chunk for its first read. Return the chunk or None, and whether it came only from a listing."""
        listed, looked_up = self._files.pop(attr.ino, None), self._looked_up.pop(attr.ino, None)
        if listed is not None:
            self._bytes -= len(listed[1]) + _FILE_BYTES
        elif (progress := self._directories.get(parent_of(attr))) is not None:
            progress.count_miss()
        raw, chunk = looked_up or listed or (None, None)
        return (chunk, looked_up is None) if raw == attr.raw else (None, False)
