"""The first chunks of files that listings have brought before any program read them, and the rule for how many to ask for.

A file's entry is valid while its cached attributes equal those that came with it, so no invalidation has to reach it.
Each first read allows prefetching FILES_PER_READ more files. So a program that reads a few files, or only
lists, causes no waste. A random reader of a huge data set fills the table once, and that ends the lookahead.
Pages that no program has asked for also need credit (prefetch_credit.py).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from keelfs.base.bounded import Recent
from keelfs.client.attr import Attr, parent_of
from keelfs.client.cache.directory import END
from keelfs.core.model import DIRECTORY_TYPE
from keelfs.protos import meta_pb2 as pb

#: So many first reads pay for nothing.
READS_MIN: Final = 3
FILES_PER_READ: Final = 64
#: After this time without a first read, the mount starts over.
PAUSE_S: Final = 10.0
_BYTES_MAX: Final = 32 << 20
_FILE_BYTES: Final = 450  # besides its chunk. So the files are fewer than the attribute cache keeps
_DIRECTORY_FILES: Final = 16  # a request costs as much as this many entries
_DIRECTORIES_MAX: Final = 20_000
_SUBDIRECTORIES_MAX: Final = 16


@dataclass(slots=True)
class ListingProgress:
    """How far the lookahead is in a directory: its entries up to the cookie `cursor` have come with their chunks."""

    cursor: int = 0
    subdirectories: list[int] = field(default_factory=list)  # those that nobody has looked into yet
    last_cookie: int = 0
    misses: int = 0  # first reads that found nothing, although the listing had ended

    def count_miss(self) -> None:
        """Go on after the last entry if misses recur, because the directory may have grown."""
        self.misses += self.cursor == END
        if self.misses >= _DIRECTORY_FILES:
            self.cursor, self.misses = self.last_cookie, 0


class Lookahead:
    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._read_s = -math.inf
        self.clear()

    def clear(self) -> None:
        self._files: dict[int, tuple[bytes, bytes]] = {}  # attributes, DirEntry.first_chunk
        self._directories: Recent[int, ListingProgress] = Recent(_DIRECTORIES_MAX)
        self._bytes = 0
        self._credit = -READS_MIN * FILES_PER_READ  # entries

    @property
    def has_capacity(self) -> bool:
        return self._bytes < _BYTES_MAX

    @property
    def is_paid(self) -> bool:
        """Whether another page is paid for."""
        return self._credit > 0 and self._clock() - self._read_s <= PAUSE_S

    def progress(self, directory: int) -> ListingProgress:
        found = self._directories.get(directory)
        if found is None:
            self._directories.put(directory, found := ListingProgress())
        return found

    def add(self, directory: int, page: pb.Response, is_known: Callable[[int], object]) -> None:
        """Keep the directory's next page, except for files that are known already."""
        progress, files = self.progress(directory), self._files
        entries: Sequence[pb.DirEntry] = page.entries
        progress.last_cookie = entries[-1].cookie if entries else progress.last_cookie
        progress.cursor = END if page.eof or not entries else progress.last_cookie
        self._credit -= len(entries) + _DIRECTORY_FILES
        for entry in entries:
            if chunk := entry.first_chunk:
                if not is_known(ino := entry.ino):
                    if ino in files:
                        self._bytes -= len(files[ino][1]) + _FILE_BYTES
                    files[ino] = entry.attr, chunk
                    self._bytes += len(chunk) + _FILE_BYTES
            # One without attributes is leased to another mount, and a listing would recall that lease.
            elif entry.type == DIRECTORY_TYPE and entry.attr and len(progress.subdirectories) < _SUBDIRECTORIES_MAX:
                progress.subdirectories.append(entry.ino)

    def peek(self, attr: Attr) -> bytes | None:
        """The DirEntry.first_chunk of a file with these current attributes."""
        found = self._files.get(attr.ino)
        return found[1] if found is not None and found[0] == attr.raw else None

    def take(self, attr: Attr) -> bytes | None:
        """Remove and return what `peek` would, for a program's first read of the file. This allows more lookahead."""
        now_s, found = self._clock(), self._files.pop(attr.ino, None)
        if found is not None:
            self._bytes -= len(found[1]) + _FILE_BYTES
        elif now_s - self._read_s > PAUSE_S:
            self.clear()
        elif (progress := self._directories.get(parent_of(attr))) is not None:
            progress.count_miss()
        self._read_s = now_s
        self._credit += FILES_PER_READ
        return found[1] if found is not None and found[0] == attr.raw else None
