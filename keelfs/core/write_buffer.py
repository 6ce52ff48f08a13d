"""A write buffer, whose writes reach the state either all together or not at all.

Most operations check first and then write, so they need no buffer. Two kinds do: operations that may fail halfway, and
operations that add thousands of records, each of which may refer to an earlier record. They buffer their writes until nothing
can be refused any more.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Final

from keelfs.core.chain import DELETED
from keelfs.core.txn import WriteTxn

_ABSENT: Final = b"absent"  # compared by identity


class WriteBuffer:
    """A nested transaction. `commit` passes its writes to the underlying WriteTxn; to discard them, drop the buffer."""

    __slots__ = ("_changes", "_ordered", "_txn", "delete", "put")

    def __init__(self, txn: WriteTxn) -> None:
        self._txn = txn
        changes: dict[bytes, bytes | None] = {}
        self._changes = changes
        self._ordered: list[bytes] = []  # the keys of `_changes` at the last scan, sorted
        # `put` and `delete` are attributes, because methods would take three times as long.
        self.put: Callable[[bytes, bytes], None] = changes.__setitem__
        self.delete: Callable[[bytes], None] = lambda key: changes.__setitem__(key, None)

    def get(self, key: bytes, /) -> bytes | None:
        value = self._changes.get(key, _ABSENT)
        return self._txn.get(key) if value is _ABSENT else value

    def scan(self, prefix: bytes, /, after: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        changes, ordered = self._changes, self._ordered
        for key in sorted(islice(reversed(changes), len(changes) - len(ordered))):  # a dict keeps the newest keys last
            insort(ordered, key)
        start = end = bisect_left(ordered, max(prefix, after + b"\0"))
        while end < len(ordered) and ordered[end].startswith(prefix):
            end += 1
        return merge([(key, changes[key]) for key in ordered[start:end]], self._txn.scan(prefix, after))

    def commit(self) -> None:
        """Write the last value of each changed key to the underlying transaction. The buffer can be used again."""
        for key, value in self._changes.items():
            if value is None:
                self._txn.delete(key)
            else:
                self._txn.put(key, value)
        self._changes.clear()
        self._ordered.clear()


class RecordingBuffer(WriteBuffer):
    """A buffer that also lists its `writes` in order, in the form that the chain digest needs (chain.py)."""

    __slots__ = ("writes",)

    def __init__(self, txn: WriteTxn) -> None:
        super().__init__(txn)
        self.writes: list[bytes] = []
        change, record = self._changes.__setitem__, self.writes.extend

        def put(key: bytes, value: bytes, /) -> None:
            change(key, value)
            record((key, value))

        def delete(key: bytes, /) -> None:
            change(key, None)
            record((DELETED, key))

        self.put, self.delete = put, delete

    def replay(self) -> None:
        """Commit every single write in its order, so that the entry has the same chain digest as without the buffer."""
        write_all(self._txn, self.writes)


def write_all(txn: WriteTxn, writes: Iterable[bytes]) -> None:
    """Apply writes in the chain digest's form: a flat sequence of `key, value` for a put and `DELETED, key` for a delete."""
    strings = iter(writes)
    for key, value in zip(strings, strings, strict=True):
        if key == DELETED:
            txn.delete(value)
        else:
            txn.put(key, value)


def merge(changes: Iterable[tuple[bytes, bytes | None]], below: Iterator[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, bytes]]:
    """Yield the pairs of `below` with `changes` applied, where None deletes a key. Both inputs must be in key order."""
    pair = next(below, None)
    for key, value in changes:
        while pair is not None and pair[0] < key:
            yield pair
            pair = next(below, None)
        if pair is not None and pair[0] == key:
            pair = next(below, None)
        if value is not None:
            yield key, value
    while pair is not None:
        yield pair
        pair = next(below, None)
