"""Parses the pages of an LMDB file without mapping it, to answer three questions that LMDB does not.

*Does every referenced page exist?* LMDB trusts its file: reading a mapped page beyond a truncation kills the process (SIGBUS),
and a page of zeros causes undefined behavior. The header has the number of pages, but an intact file may be shorter, because
pages that one transaction allocates and frees are never written. So the only reliable test is to follow the references in both
trees, the data and the free list (`check_pages`). That takes about a second per million keys, and runs when a file is short, or
on demand.

*Which keys share a page?* dense_writer.py asks this about the last commit (`PageFile.leaf_around`).

*Which pages does a read touch?* residency.py asks this (`PageFile.span_around`).

This module depends on the page format of LMDB 0.9 on 64-bit little-endian machines (data version 1). It does not interpret keys
or values.
"""

from __future__ import annotations

import os
import struct
from bisect import bisect_right
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from keelfs.metaserver.store.errors import StoreCorrupt

_HEADER: Final = struct.Struct("<QHHHH")  # page number, padding, flags, end of the node offsets, start of the nodes
_META: Final = struct.Struct("<IIQQ")  # magic, data version, map address, map size; then the two trees, last page, txn id
_TREE: Final = struct.Struct("<IHHQQQQQ")  # page size (first tree), flags, depth, branch, leaf, overflow pages, entries, root
_NODE: Final = struct.Struct("<HHHH")  # size low, size high, flags, key size; in a branch the first three are a page number
_KEY_BYTES: Final = struct.Struct("<H")
_PAGE_NUMBER: Final = struct.Struct("<Q")
_META_TREES_AT: Final = _HEADER.size + _META.size
_META_LAST_AT: Final = _META_TREES_AT + 2 * _TREE.size

_MAGIC: Final = 0xBEEFC0DE
_DATA_VERSION: Final = 1
_BRANCH: Final = 0x01
_LEAF: Final = 0x02
_OVERFLOW: Final = 0x04
_BIG_VALUE: Final = 0x01
_NO_PAGE: Final = 2**64 - 1
_DEPTH_MAX: Final = 32


class _Meta(NamedTuple):
    txn: int
    page_bytes: int
    roots: tuple[int, int]
    last_page: int


class Leaf(NamedTuple):
    """The keys of one leaf page in order, and the bytes that each key's node occupies in it."""

    keys: list[bytes]
    node_bytes: list[int]


class PageSpan(NamedTuple):
    """The key range of one leaf page: from `low` up to but excluding `high`, which is None for the last page.

    `last` is its greatest key. `large` maps each key whose value is on overflow pages to (first page, number of pages).
    """

    low: bytes
    high: bytes | None
    last: bytes
    large: dict[bytes, tuple[int, int]]


def check_pages(path: Path) -> None:
    """Raise StoreCorrupt if a referenced page is missing or has an invalid header."""
    with PageFile(path) as file:
        file.check_commit(file.meta)


def undo_lost_commit(path: Path) -> bool:
    """Roll back the last commit if it refers to appended pages that the file never got. Returns whether it was rolled back.

    When ext4 fails, fdatasync may report success for appended pages although their journal transaction was aborted. LMDB then
    updates its header in place. That write needs no journal, so it succeeds, and the header refers to the missing pages. The
    rollback is safe, because a commit never overwrites a page of the previous commit. Raises StoreCorrupt, OSError.
    """
    with PageFile(path) as file:
        offset = file.meta.txn % 2 * file.page_bytes  # commits alternate between the two headers
        previous_offset = file.page_bytes - offset
        previous = _read_meta(file.fileno(), path, previous_offset)
        if not file.size // file.page_bytes - 1 <= previous.last_page < file.meta.last_page:
            return False
        with suppress(StoreCorrupt):
            file.check_commit(file.meta)
            return False
        file.check_commit(previous)
    # Copy the previous commit's trees into the newest header, but keep that header's transaction number.
    with path.open("r+b", buffering=0) as out:
        trees = os.pread(out.fileno(), 2 * _TREE.size + _PAGE_NUMBER.size, previous_offset + _META_TREES_AT)
        os.pwrite(out.fileno(), trees, offset + _META_TREES_AT)
        os.fdatasync(out.fileno())
    return True


def _newest_meta(fd: int, path: Path) -> _Meta:
    first = _read_meta(fd, path, 0)
    second = _read_meta(fd, path, first.page_bytes)
    return max(first, second)


def _read_meta(fd: int, path: Path, offset: int) -> _Meta:
    head = os.pread(fd, _META_LAST_AT + 2 * _PAGE_NUMBER.size, offset)
    if len(head) < _META_LAST_AT + 2 * _PAGE_NUMBER.size:
        raise StoreCorrupt(f"{path} is truncated: it has no header")
    magic, version, _, _ = _META.unpack_from(head, _HEADER.size)
    if (magic, version) != (_MAGIC, _DATA_VERSION):
        raise StoreCorrupt(f"{path}: not a readable LMDB file")
    free = _TREE.unpack_from(head, _META_TREES_AT)
    main = _TREE.unpack_from(head, _META_TREES_AT + _TREE.size)
    page_bytes = free[0]
    if page_bytes & (page_bytes - 1) or not 512 <= page_bytes <= 65536:
        raise StoreCorrupt(f"{path}: its header gives a page size of {page_bytes}")
    last_page, txn = struct.unpack_from("<QQ", head, _META_LAST_AT)
    return _Meta(txn, page_bytes, (free[7], main[7]), last_page)


class PageFile:
    """An LMDB file as of its last commit. A context manager."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            self.meta = _newest_meta(self._fd, path)
        except BaseException:
            os.close(self._fd)
            raise
        self._page_bytes = self.meta.page_bytes
        self.size: Final = os.fstat(self._fd).st_size
        self._pages = self.size // self._page_bytes
        # Cache of the branch pages that `span_around` has read.
        self._branches: dict[int, tuple[bytes, int, tuple[int, ...]]] = {}

    def __enter__(self) -> PageFile:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        os.close(self._fd)

    def fileno(self) -> int:
        return self._fd

    @property
    def page_bytes(self) -> int:
        return self._page_bytes

    def leaf_around(self, key: bytes) -> Leaf:
        """Return the leaf page that has `key`, or into which it would be inserted."""
        number, depth = self.meta.roots[1], 0
        if number == _NO_PAGE:
            return Leaf([], [])
        while True:
            page, flags, offsets = self._read(number, depth)
            if not flags & _BRANCH:
                return Leaf([_key_at(page, offset) for offset in offsets], [_node_bytes(page, offset) for offset in offsets])
            # The first child has no separator key. It holds all keys below the second child's separator.
            child = bisect_right(offsets, key, lo=1, key=partial(_key_at, page)) - 1
            number, depth = _child_at(page, offsets[child]), depth + 1

    def span_around(self, key: bytes, before_read: Callable[[int], None]) -> PageSpan:
        """The key range of the page that `key` is on, or would be on. `before_read` gets each page number, and may raise."""
        number, low, high = self.meta.roots[1], b"", None
        for depth in range(_DEPTH_MAX):
            if (parsed := self._branches.get(number)) is None:
                before_read(number)
                parsed = self._read(number, depth)
            page, flags, offsets = parsed
            if not offsets:
                break
            if not flags & _BRANCH:
                large = {
                    _key_at(page, offset): self._overflow_range(page, offset)
                    for offset in offsets
                    if page[offset + 4] & _BIG_VALUE
                }
                return PageSpan(low, high, _key_at(page, offsets[-1]), large)
            self._branches[number] = parsed
            child = bisect_right(offsets, key, lo=1, key=partial(_key_at, page)) - 1
            low = _key_at(page, offsets[child]) if child else low
            high = _key_at(page, offsets[child + 1]) if child + 1 < len(offsets) else high
            number = _child_at(page, offsets[child])
        raise StoreCorrupt(f"{self._path}: page {number} is damaged")

    def check_commit(self, meta: _Meta) -> None:
        for root in meta.roots:
            if root != _NO_PAGE:
                self.check_tree(root)

    def check_tree(self, number: int, depth: int = 0) -> None:
        """Check page `number` and all pages below it. Raises StoreCorrupt."""
        page, flags, offsets = self._read(number, depth)
        if flags & _BRANCH:
            for offset in offsets:
                self.check_tree(_child_at(page, offset), depth + 1)
            return
        for offset in offsets:
            if page[offset + 4] & _BIG_VALUE:
                self._check_overflow(*self._overflow_range(page, offset))

    def _read(self, number: int, depth: int) -> tuple[bytes, int, tuple[int, ...]]:
        """Read and validate a page. Returns its bytes, its flags, and the offsets of its nodes."""
        if number >= self._pages:
            raise StoreCorrupt(f"{self._path} is truncated: page {number} is needed, but there are {self._pages}")
        page = os.pread(self._fd, self._page_bytes, number * self._page_bytes)
        stored_number, _, flags, lower, upper = _HEADER.unpack_from(page)
        kind = flags & (_BRANCH | _LEAF | _OVERFLOW)
        if stored_number != number or kind not in (_BRANCH, _LEAF) or not _HEADER.size <= lower <= upper <= self._page_bytes:
            raise StoreCorrupt(f"{self._path}: page {number} is damaged")
        offsets = struct.unpack_from(f"<{(lower - _HEADER.size) // 2}H", page, _HEADER.size)
        if depth > _DEPTH_MAX or (offsets and not upper <= min(offsets) <= max(offsets) <= self._page_bytes - _NODE.size):
            raise StoreCorrupt(f"{self._path}: page {number} is damaged")
        return page, flags, offsets

    def _overflow_range(self, page: bytes, offset: int) -> tuple[int, int]:
        """Return the first overflow page of a node's value, and the number of its pages."""
        low, high, _, key_bytes = _NODE.unpack_from(page, offset)
        start = offset + _NODE.size + key_bytes
        first = int.from_bytes(page[start : start + _PAGE_NUMBER.size], "little")
        return first, (_HEADER.size + (low | high << 16) - 1) // self._page_bytes + 1

    def _check_overflow(self, first: int, pages: int) -> None:
        if first + pages > self._pages:
            raise StoreCorrupt(f"{self._path} is truncated: page {first + pages - 1} is needed, but there are {self._pages}")
        stored_number, _, flags, _, _ = _HEADER.unpack(os.pread(self._fd, _HEADER.size, first * self._page_bytes))
        if stored_number != first or not flags & _OVERFLOW:
            raise StoreCorrupt(f"{self._path}: page {first} is damaged")


def _child_at(page: bytes, offset: int) -> int:
    low, high, top, _ = _NODE.unpack_from(page, offset)
    return int(low | high << 16 | top << 32)


def _key_at(page: bytes, offset: int) -> bytes:
    (key_bytes,) = _KEY_BYTES.unpack_from(page, offset + 6)
    return page[offset + _NODE.size : offset + _NODE.size + key_bytes]


def _node_bytes(page: bytes, offset: int) -> int:
    """Return the bytes that a leaf node occupies, including its entry in the list of offsets."""
    low, high, flags, key_bytes = _NODE.unpack_from(page, offset)
    value_bytes = _PAGE_NUMBER.size if flags & _BIG_VALUE else low | high << 16
    return _NODE.size + 2 + int(key_bytes + value_bytes + 1 & ~1)
