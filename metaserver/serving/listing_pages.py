"""Keeps encoded pages of listings, so that thousands of mounts that read one directory share the work.

A page is kept when it is asked for a second time, and dropped when the store writes a key that it was made from. So it always
equals what a read of the state would return, whichever operation has changed the state. Callers check permissions first: a page
depends on no user.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Final, NamedTuple

from keelfs.core import keys, reads
from keelfs.core.errors import CorruptState
from keelfs.core.model import Inode
from keelfs.core.snapshots import namespace
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.store.overlay import GROUP_BYTES
from keelfs.protocol import wire
from keelfs.protos import meta_pb2, packed_entries

#: Returns those of some entries whose attributes this node does not know for certain.
_Hidden = Callable[[frozenset[int]], frozenset[int]]

ENTRIES_MIN: Final = 32  # smaller pages are cheap to read again
ENTRIES_MAX: Final = 1 << 17  # in all pages; each takes about 600 bytes
PACKED_MAX: Final = 4096  # entries in one answer
UNUSED_S: Final = 30.0
#: Of `answer_with_chunks`: the largest file, and the bytes of first chunks at which a page ends.
SMALL_BYTES: Final = 16 << 20
CHUNKS_BYTES_MAX: Final = 512 << 10
_EXTENTS_MAX: Final = 4
_INLINE_BYTES_MAX: Final = 64 << 10
_ASKED_MAX: Final = 4096
_ENTRY_BYTES: Final = 160  # without its name


class PageKey(NamedTuple):
    """The cache key of a page. `unlisted`: the name that listings of this directory leave out."""

    ino: int
    after: int
    limit: int
    attrs: bool
    unlisted: bytes


class _Read(NamedTuple):
    """See `_Page`."""

    page: reads.Page
    apart: frozenset[int]
    hidden: frozenset[int]


@dataclass(frozen=True)
class _Page:
    encoded: bytes  # a Response with only `entries`
    count: int
    last: int  # cookie
    eof: bool
    apart: frozenset[int]  # the entries that a lease on the directory does not cover: directories, and files with several names
    hidden: frozenset[int]  # those of them that have no attributes
    linked: list[int]  # see `_add_entries`
    sources: frozenset[bytes]  # the groups of keys that it was made from

    @cached_property
    def packed(self) -> bytes:
        return packed_entries.pack(self.encoded)


def files_with_chunks(txn: ReadTxn, directory: int, inodes: Iterable[Inode | None]) -> list[Inode]:
    """Select the inodes of a directory whose first chunks a client may get without an Open."""
    # A file with several names may be under the lease of another directory.
    files = [inode for inode in inodes if inode and inode.is_reg and inode.parent == directory and inode.size <= SMALL_BYTES]
    if files and namespace.is_live(directory) and reads.is_removed(txn, files[0]):
        return []  # only an Open keeps them from being swept
    return files


def first_chunk(txn: ReadTxn, file: Inode) -> bytes:
    """The encoded first chunk of a file. Empty if it is large or damaged: an Open then gets it, or reports the damage."""
    try:
        slices = reads.first_chunk(txn, file, _EXTENTS_MAX, _INLINE_BYTES_MAX)
    except CorruptState:
        return b""
    if slices is None:
        return b""
    response = meta_pb2.Response(chunk_count=1)
    wire.encode_slices(response, slices)
    return response.SerializeToString()


def _add_entries(
    response: meta_pb2.Response, read: reads.Page, hidden: frozenset[int], chunks: Mapping[int, bytes] = {}
) -> list[int]:
    """Encode entries, without the attributes of `hidden`. Returns those that a watch on the directory does not cover."""
    add, ino = response.entries.add, read.directory.ino
    linked: list[int] = []
    for name, cookie, dentry, inode in read.entries:
        if inode is None or dentry.ino in hidden:  # the client asks for the attributes if it needs them
            add(name=name, cookie=cookie, ino=dentry.ino, type=dentry.type)
            continue
        if inode.parent != ino:
            linked.append(inode.ino)
        entry = add(name=name, cookie=cookie, ino=dentry.ino, type=dentry.type, attr=wire.encode_attr(inode))
        if inode.ino in chunks:
            entry.first_chunk = chunks[inode.ino]
    return linked


def add_page(response: meta_pb2.Response, page: reads.Page, hidden_among: _Hidden) -> tuple[list[int], int]:
    """Like `ListingPages.answer`, for a page that is not to be kept."""
    return _add(response, _with_hidden(page, hidden_among))


def _add(response: meta_pb2.Response, read: _Read) -> tuple[list[int], int]:
    response.eof, size = read.page.eof, sum([len(one.name) + _ENTRY_BYTES for one in read.page.entries])
    return _add_entries(response, read.page, read.hidden), size


def _with_hidden(page: reads.Page, hidden_among: _Hidden) -> _Read:
    ino = page.directory.ino
    apart = frozenset([one.ino for _, _, _, one in page.entries if one and (one.is_dir or one.parent != ino)])
    return _Read(page, apart, hidden_among(apart))


def _encode(read: reads.Page, apart: frozenset[int], hidden: frozenset[int]) -> _Page:
    response, entries = meta_pb2.Response(), read.entries
    linked = _add_entries(response, read, hidden)
    sources = frozenset([keys.listings(read.directory.ino), *[keys.inode(dentry.ino) for _, _, dentry, _ in entries]])
    if not namespace.is_live(read.directory.ino):  # a snapshot never changes, but another one may get its slot
        sources |= {keys.snapshot(read.directory.volume, namespace.split(read.directory.ino)[0])}
    return _Page(response.SerializeToString(), len(entries), entries[-1].cookie, read.eof, apart, hidden, linked, sources)


class ListingPages:
    """One leadership's cache of pages. Pass the store's writes to `written`, and call `drop_unused` every UNUSED_S."""

    def __init__(self, txn: ReadTxn) -> None:
        self._txn = txn
        self._pages: dict[PageKey, _Page] = {}  # the oldest first
        self._by_source: dict[bytes, set[PageKey]] = {}
        self._asked: set[PageKey] = set()  # lately
        self._entries = 0

    def __len__(self) -> int:
        return len(self._pages)

    def answer(
        self, response: meta_pb2.Response, key: PageKey, packed_limit: int, hidden_among: _Hidden
    ) -> tuple[list[int], int]:
        """Add entries and `eof` to an answer. Returns the inodes that need a watch of their own, and about how many bytes
        were added. Raises what `reads.readdir` raises."""
        page = self._kept(key, hidden_among)
        was_kept = page is not None
        if page is None:
            read = self._read(key, hidden_among)
            if len(read.page.entries) < ENTRIES_MIN or namespace.is_list(key.ino) or not self._is_asked_again(key):
                return _add(response, read)
            self._keep(key, page := _encode(*read))
        if not packed_limit:
            response.MergeFromString(page.encoded)
            response.eof = page.eof
            return page.linked, len(page.encoded)
        pages, remaining = [page], min(packed_limit, PACKED_MAX) - page.count
        while not pages[-1].eof and remaining >= key.limit:
            following = key._replace(after=pages[-1].last)
            page = self._kept(following, hidden_among)
            if page is None and was_kept:  # mounts that read in step never find the next page kept; one read for each request
                was_kept = False
                if len((read := self._read(following, hidden_among)).page.entries) >= ENTRIES_MIN:
                    self._keep(following, page := _encode(*read))
            if page is None:
                break
            pages.append(page)
            remaining -= page.count
        response.packed_entries.extend([one.packed for one in pages])
        response.eof = pages[-1].eof
        return [ino for one in pages for ino in one.linked], sum([len(one.packed) for one in pages])

    def answer_with_chunks(self, response: meta_pb2.Response, key: PageKey, hidden_among: _Hidden) -> tuple[list[int], int]:
        """Like `answer`, with `first_chunk` for small files. The session must be allowed to read all of them. Keeps no page."""
        page, _, hidden = self._read(key, hidden_among)
        chunks, size = dict[int, bytes](), 0
        for file in files_with_chunks(self._txn, key.ino, [entry.inode for entry in page.entries]):
            if size >= CHUNKS_BYTES_MAX:
                count = next(at for at, one in enumerate(page.entries) if one.inode is file)
                page = page._replace(entries=page.entries[:count], eof=False)
                break
            chunks[file.ino] = chunk = first_chunk(self._txn, file)
            size += len(chunk)
        response.eof = page.eof
        return _add_entries(response, page, hidden, chunks), size + sum([len(one.name) + _ENTRY_BYTES for one in page.entries])

    def _read(self, key: PageKey, hidden_among: _Hidden) -> _Read:
        return _with_hidden(reads.readdir(self._txn, key.ino, key.after, key.limit, key.attrs), hidden_among)

    def _kept(self, key: PageKey, hidden_among: _Hidden) -> _Page | None:
        page = self._pages.get(key)
        if page is None or (page.apart and page.hidden != hidden_among(page.apart)):
            return None
        self._asked.add(key)
        return page

    def _is_asked_again(self, key: PageKey) -> bool:
        is_again = key in self._asked
        if len(self._asked) >= _ASKED_MAX + len(self._pages):
            self._asked.clear()
        self._asked.add(key)
        return is_again

    def _keep(self, key: PageKey, page: _Page) -> None:
        self._drop(key)
        self._asked.add(key)
        self._pages[key] = page
        self._entries += page.count
        for source in page.sources:
            self._by_source.setdefault(source, set()).add(key)
        while self._entries > ENTRIES_MAX:
            self._drop(next(iter(self._pages)))

    def written(self, trace: Iterable[bytes]) -> None:
        """Drop the pages that an entry's writes affect. `trace` has the written keys, and also their values."""
        if not self._pages:
            return
        for source in self._by_source.keys() & {one[:GROUP_BYTES] for one in trace}:
            for key in tuple(self._by_source.get(source, ())):
                self._drop(key)

    def drop_unused(self) -> None:
        """Drop the pages that were not asked for since the last call."""
        for key in self._pages.keys() - self._asked:
            self._drop(key)
        self._asked.clear()

    def _drop(self, key: PageKey) -> None:
        page = self._pages.pop(key, None)
        if page is None:
            return
        self._asked.discard(key)  # a page that keeps changing is then kept every other time at most
        self._entries -= page.count
        for source in page.sources:
            self._by_source[source].remove(key)
            if not self._by_source[source]:
                del self._by_source[source]
