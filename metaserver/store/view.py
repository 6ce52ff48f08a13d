"""A view: the state as of one index, readable in another thread while the state changes.

A view consists of a read transaction on the disk and a copy of the changes that are not there yet. It is taken between two
entries, so it is the state of exactly one index, identical on every node. It may be taken while a checkpoint is being written.
Whether the transaction sees that checkpoint or the one before, the copied changes cover the difference, and applying a change
twice has no effect. Copying a dict of 20,000 keys takes 0.3 ms, of 200,000 (the limit) about 5 ms.

Until a view is closed, LMDB cannot reuse the pages that it sees, so the file grows, and the copied values stay in memory.
The store closes a view before that fills the disk.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import Final

from keelfs.core.write_buffer import merge
from keelfs.metaserver.store import state_copy
from keelfs.metaserver.store.lmdb_store import DiskReader
from keelfs.metaserver.store.overlay import ABSENT, GROUP_BYTES, Change
from keelfs.metaserver.store.pacing import RUN_KEYS, STRETCH_KEYS, dissolve, rest, sorted_runs
from keelfs.metaserver.store.pairs import RESERVED_BYTE, Pair

#: The number of pairs that a scan reads first. It is enough for most directories and files.
_FIRST_PAGE: Final = 16
#: Greater than the store's own keys, and less than all others.
_BEFORE_ALL: Final = bytes([RESERVED_BYTE, 0xFF])


class View:
    """The state as of one index.

    Either read it once, with `pairs` or `copy` in a single thread, or use it as a ReadTxn from one thread at a time. Any thread
    may call `close`.
    """

    def __init__(self, source: DiskReader, changes: dict[bytes, bytes | None], index: int, digest: bytes) -> None:
        """Create a view of `changes` on top of `source`. The view takes ownership of `changes`."""
        self._source = source
        self._changes = changes
        self.index = index
        self.digest = digest  # the chain digest at `index`
        self._groups: dict[bytes, list[bytes]] | None = None  # the changed keys, by their first GROUP_BYTES bytes
        self.is_closed = False

    def pairs(self, after: bytes = b"", count: int | None = None) -> Iterator[Pair]:
        """Yield the first `count` pairs after the key `after` in order, or all of them by default.

        Pauses at intervals for the event loop (pacing.py). Raises StoreError if the view is closed meanwhile.
        """
        yield from islice(merge(self._changes_after(after), self._disk_pairs(after)), count)
        dissolve(self._changes)

    def copy(self) -> Iterator[bytes]:
        """The chunks of a state image, as LMDB copies the state (state_copy.py). Raises StoreError."""
        yield from state_copy.encode(self._source.copy(), self._changes_after(b""))
        dissolve(self._changes)

    def _changes_after(self, after: bytes) -> Iterator[Change]:
        for run in sorted_runs(self._changes):
            yield from [(key, self._changes[key]) for key in run if key > after]
            rest()

    def get(self, key: bytes) -> bytes | None:
        """The value under `key`, or None. Raises StoreError."""
        value = self._changes.get(key, ABSENT)
        return self._source.get(key) if value is ABSENT else value

    def scan(self, prefix: bytes, after: bytes = b"") -> Iterator[Pair]:
        """Like ReadTxn.scan. Pairs of one inode are found without reading the rest. Raises StoreError, also during
        iteration."""
        if self._groups is None:
            self._groups = self._grouped()
        changes, groups = self._changes, self._groups
        if len(prefix) >= GROUP_BYTES:
            changed_keys = [key for key in groups.get(prefix[:GROUP_BYTES], ()) if key.startswith(prefix) and key > after]
            keys: Iterable[bytes] = sorted(changed_keys)
        else:
            changed_keys = [key for head, group in groups.items() if head.startswith(prefix) for key in group if key > after]
            keys = chain.from_iterable(sorted_runs(changed_keys))
        on_disk = self._pages(prefix, after)
        return merge(((key, changes[key]) for key in keys), on_disk) if changed_keys else on_disk

    def close(self) -> None:
        self.is_closed = True
        self._source.close()

    def _grouped(self) -> dict[bytes, list[bytes]]:
        groups: dict[bytes, list[bytes]] = {}
        for number, key in enumerate(self._changes):
            groups.setdefault(key[:GROUP_BYTES], []).append(key)
            if not number % STRETCH_KEYS:
                rest()
        return groups

    def _pages(self, prefix: bytes, after: bytes) -> Iterator[Pair]:
        count = _FIRST_PAGE
        while pairs := self._source.page(prefix, after, count):
            yield from pairs
            if count == STRETCH_KEYS:
                rest()
            after, count = pairs[-1][0], STRETCH_KEYS

    def _disk_pairs(self, after: bytes) -> Iterator[Pair]:
        after = max(after, _BEFORE_ALL)
        while pairs := self._source.page(b"", after, RUN_KEYS):
            yield from pairs
            after = pairs[-1][0]
            rest()
