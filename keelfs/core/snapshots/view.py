"""The state as of one snapshot: a ReadTxn on which lookups, listings, dumps and clones work unchanged.

The view is exact for the inodes that the snapshot contains, that is, those reachable by name from its directory. Any other
inode is either missing, or as it was at the time. Kinds of keys that snapshots do not preserve, such as inline data and ACLs,
are read from the live state. That is safe because the saved chunks and inodes hold references to them, which prevent their
deletion.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import takewhile
from typing import Final, NamedTuple

from keelfs.core import codec, keys
from keelfs.core.model import Inode
from keelfs.core.snapshots import history
from keelfs.core.snapshots.catalog import ANYWHERE, LEFT_OUT, Scope, Snapshot, marks
from keelfs.core.txn import ReadTxn
from keelfs.core.write_buffer import merge

#: A scan steps over up to this many saved versions of other snapshots, and then seeks past the rest. One seek costs about as
#: much as this many steps.
_SKIPPED_MAX: Final = 8


class _Directory(NamedTuple):
    """The immutable filter for a directory's entries in a snapshot.

    An entry is visible if its cookie is below `next_cookie`, and its inode has none of the flags in `left_out`.
    """

    next_cookie: int
    left_out: int


class SnapshotView:
    """The state as of one snapshot.

    It stays valid while the snapshot exists, even if `txn` changes between calls. A scan over history.KINDS must stay within
    the keys of one inode.
    """

    def __init__(self, txn: ReadTxn, snapshot: Snapshot) -> None:
        self._txn = txn
        self.snapshot: Final = snapshot
        self._age = keys.snapshot_age(snapshot.volume, ANYWHERE, 0, snapshot.number)
        self._number, self._version = snapshot.number, snapshot.version
        self._last: tuple[int, _Directory | None] = 0, None  # a cache: consecutive calls mostly use the same directory

    def exists(self) -> bool:
        """Whether the snapshot has not been deleted."""
        return self._txn.get(self._age) is not None

    def get(self, key: bytes, /) -> bytes | None:
        txn, kind = self._txn, key[0]
        if kind not in history.KINDS:
            return txn.get(key)
        value = self._saved_or_live(key) if self._has_changed(key) else txn.get(key)
        if value is not None and kind in keys.INODE:
            return value if codec.inode_version(value) <= self._version else None
        if value is not None and kind in history.ENTRIES:
            directory = self._directory(int.from_bytes(key[1:9]))
            return value if directory is not None and self._has_entry(directory, key, value) else None
        return value

    def scan(self, prefix: bytes, /, after: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        pairs = self._txn.scan(prefix, after)
        if prefix[0] not in history.KINDS:
            return pairs
        ino = keys.number_at(prefix)
        if self._has_changed(prefix):
            pairs = merge(self._saved(prefix, after), pairs)
        if prefix[0] not in history.ENTRIES:
            return pairs
        if (directory := self._directory(ino)) is None:
            return iter(())
        if prefix[:1] == keys.LISTING:  # stop early, because millions of newer entries may follow
            end = keys.listing(ino, directory.next_cookie)
            pairs = takewhile(lambda pair: pair[0] < end, pairs)
            if not directory.left_out:
                return pairs
        return (pair for pair in pairs if self._has_entry(directory, *pair))

    def dentries(self, ino: int, after: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Scan a directory's entries by name, with a bounded time for each step.

        Millions of names that the snapshot lacks may lie between two names that it has. The absent names are yielded too,
        with empty values, to let the caller stop.
        """
        prefix, directory = keys.dentries(ino), self._directory(ino)
        if directory is None:
            return iter(())
        pairs = self._txn.scan(prefix, after)
        if self._has_changed(prefix):
            pairs = merge(((key, value or b"") for key, value in self._saved(prefix, after)), pairs)
        return ((key, value if value and self._has_entry(directory, key, value) else b"") for key, value in pairs)

    def inode(self, ino: int) -> Inode | None:
        value = self.get(keys.inode(ino))
        return None if value is None else codec.decode_inode(ino, value)

    def _has_changed(self, key: bytes) -> bool:
        """Whether the inode of this key has changed since the snapshot."""
        value = self._txn.get(keys.HISTORY + key[1:9])
        return value is not None and history.newest_of(value) >= self._number

    def _saved_or_live(self, key: bytes) -> bytes | None:
        pair = history.find_version(self._txn, key, self._number)
        return self._txn.get(key) if pair is None else history.saved_value(pair[1])

    def _directory(self, ino: int) -> _Directory | None:
        if self._last[0] != ino:
            if (inode := self.inode(ino)) is None:
                return None
            scope = self.snapshot.scope
            # A user snapshot excludes only the trash, which is in the volume's root, so other directories need no filter.
            left_out = 0 if scope is Scope.USER and inode.parent else LEFT_OUT[scope]
            self._last = ino, _Directory(inode.next_cookie, left_out)
        return self._last[1]

    def _has_entry(self, directory: _Directory, key: bytes, value: bytes) -> bool:
        if history.cookie_of(key, value) >= directory.next_cookie:
            return False
        if not directory.left_out:
            return True
        ino = codec.entry_ino(value)
        if (inode := self.get(keys.inode(ino))) is None:
            return False
        return codec.inode_is_plain(inode) or not marks(codec.decode_inode(ino, inode)) & directory.left_out

    def _saved(self, prefix: bytes, after: bytes) -> Iterator[tuple[bytes, bytes | None]]:
        """Yield the keys for which this snapshot reads a saved version, with their values (None if the key did not exist).

        While it skips versions of older snapshots, it occasionally yields a live key too, so that the caller can stop.

        Versions are sorted by key, then by number, so the snapshot reads each key's first version numbered `snapshot_number` or
        higher. `last` is the last key that was handled, and `start` is where the next scan begins: after all versions of that
        key.
        """
        snapshot_number = self.snapshot.number
        last = max(after, prefix[:-1])
        if not last.startswith(prefix) and last > prefix:
            return
        start: bytes | None = keys.version(last, keys.U64_MAX) if last.startswith(prefix) else b""
        while start is not None:
            pairs = self._txn.scan(keys.versions_of_all(prefix), start)
            start = None
            skipped = 0
            for version_key, value in pairs:
                key, number = keys.of_version(version_key)
                if key > last and number >= snapshot_number:
                    last, skipped = key, 0
                    yield key, history.saved_value(value)
                elif (skipped := skipped + 1) > _SKIPPED_MAX:
                    if key > last:
                        last = key
                        yield key, self._saved_or_live(key)
                    start = keys.version(key, keys.U64_MAX)
                    break
