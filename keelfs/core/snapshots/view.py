"""The state as one snapshot has it: a ReadTxn, on which lookups, listings, dumps and clones work unchanged.

The view is exact for the inodes that the snapshot contains, which are those that names lead to from its directory. Any other
inode is either missing, or as it was then. Keys that snapshots do not keep are read live: the saved versions own their slices
and ACLs, so those stay.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import takewhile
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.model import Inode
from keelfs.core.snapshots import history
from keelfs.core.snapshots.catalog import LEFT_OUT, Scope, Snapshot
from keelfs.core.txn import ReadTxn
from keelfs.core.write_buffer import merge

#: A scan passes over this many versions of other snapshots. Then it searches, which costs as much.
_SKIPPED_MAX: Final = 8
_ENTRIES: Final = keys.DENTRY + keys.LISTING


class SnapshotView:
    """Valid while the snapshot exists, however `txn` changes between two calls. A scan of a kind of key that snapshots keep
    must name one inode."""

    def __init__(self, txn: ReadTxn, snapshot: Snapshot) -> None:
        self._txn = txn
        self.snapshot: Final = snapshot

    def get(self, key: bytes, /) -> bytes | None:
        if key[0] not in history.KINDS:
            return self._txn.get(key)
        ino = keys.number_at(key)
        found = history.version_for(self._txn, key, self.snapshot.number) if self._has_changed(ino) else None
        value = self._txn.get(key) if found is None else found[1].value
        if value is not None and key[:1] == keys.INODE:
            return value if codec.decode_inode(ino, value).version <= self.snapshot.version else None
        if value is not None and key[0] in _ENTRIES:
            directory = self.inode(ino)
            return value if directory is not None and self._has_entry(directory, key, value) else None
        return value

    def scan(self, prefix: bytes, /, after: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        pairs = self._txn.scan(prefix, after)
        if prefix[0] not in history.KINDS:
            return pairs
        ino = keys.number_at(prefix)
        if self._has_changed(ino):
            pairs = merge(self._saved(prefix, after), pairs)
        if prefix[0] not in _ENTRIES:
            return pairs
        if (directory := self.inode(ino)) is None:
            return iter(())
        if prefix[:1] == keys.LISTING:  # millions of younger entries may follow
            end = keys.listing(ino, directory.next_cookie)
            pairs = takewhile(lambda pair: pair[0] < end, pairs)
        return (pair for pair in pairs if self._has_entry(directory, *pair))

    def inode(self, ino: int) -> Inode | None:
        value = self.get(keys.inode(ino))
        return None if value is None else codec.decode_inode(ino, value)

    def _has_changed(self, ino: int) -> bool:
        found = history.find(self._txn, ino)
        return found is not None and found.newest >= self.snapshot.number

    def _has_entry(self, directory: Inode, key: bytes, value: bytes) -> bool:
        if history.cookie_of(key, value) >= directory.next_cookie:
            return False
        scope = self.snapshot.scope
        if scope is Scope.TASK or (scope is Scope.USER and directory.parent):  # only a volume's root has a trash
            return True
        inode = self.inode(codec.entry_ino(value))
        return inode is not None and not inode.flags & LEFT_OUT[scope]

    def _saved(self, prefix: bytes, after: bytes) -> Iterator[tuple[bytes, bytes | None]]:
        """The keys that this snapshot does not read live, with their values."""
        wanted, last = self.snapshot.number, max(after, prefix[:-1])
        if not last.startswith(prefix) and last > prefix:
            return
        start: bytes | None = keys.version(last, keys.U64_MAX) if last.startswith(prefix) else b""
        while start is not None:
            pairs, start, skipped = self._txn.scan(keys.versions_of_all(prefix), start), None, 0
            for found, value in pairs:
                key, number = keys.of_version(found)
                if key > last and number >= wanted:
                    last, skipped = key, 0
                    yield key, history.decode_saved(value).value
                elif (skipped := skipped + 1) > _SKIPPED_MAX:
                    start = keys.version(key, wanted - 1 if key > last else keys.U64_MAX)
                    break
