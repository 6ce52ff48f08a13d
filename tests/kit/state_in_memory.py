"""An in-memory implementation of the store, for tests of the layers above and for simulation.

It gives the same guarantees as the real one (tests/unit/metaserver/store/test_txn.py checks both). It also detects writes
during an open scan, which the real one leaves to the caller.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterable, Iterator, Sequence
from operator import itemgetter

from keelfs.core.chain import DELETED, DIGEST_BYTES, NO_DIGEST, fold
from keelfs.metaserver.store import state_stream
from keelfs.metaserver.store.errors import StoreClosed
from keelfs.metaserver.store.layered import check_applied
from keelfs.metaserver.store.overlay import Change
from keelfs.metaserver.store.pairs import KEY_MAX, RESERVED_BYTE, Pair, check_key
from keelfs.metaserver.store.view import View


class MemoryStore:
    """Stands in for LayeredStore. Nothing in it is ever durable, although an adopted state claims to be."""

    def __init__(self) -> None:
        self._values: dict[bytes, bytes] = {}
        self._keys: list[bytes] = []
        self._writes = 0
        self.index_applied = self.index_written = 0
        self.index_durable = 0
        self.digest = NO_DIGEST
        self._trace: list[bytes] = []
        self._replaced: list[tuple[bytes, bytes | None]] = []
        self.on_written: Callable[[Sequence[bytes]], None] | None = None  # as in LayeredStore

    def get(self, key: bytes) -> bytes | None:
        if not 0 < len(key) <= KEY_MAX:
            check_key(key)
        return self._values.get(key)

    def scan(self, prefix: bytes, after: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        if not prefix or prefix[0] == RESERVED_BYTE or len(prefix) > KEY_MAX:
            raise ValueError(f"cannot scan for the prefix {prefix[:20]!r}")
        start = bisect_right(self._keys, after) if after >= prefix else bisect_left(self._keys, prefix)
        return self._walk(prefix, start, self._writes)

    def put(self, key: bytes, value: bytes) -> None:
        self._replaced.append((key, self._values.get(key)))
        self._set(key, value)
        self._trace += (key, value)

    def delete(self, key: bytes) -> None:
        check_key(key)
        self._replaced.append((key, self._values.get(key)))
        self._set(key, None)
        self._trace += (DELETED, key)

    def mark_applied(self, index: int) -> None:
        check_applied(self.index_applied, index)
        self.digest = fold(self.digest, index, self._trace)
        if self.on_written is not None:
            self.on_written(self._trace)
        self._clear_trace()
        self.index_applied = self.index_written = index

    @property
    def writes(self) -> Sequence[bytes]:
        return self._trace

    def take_back(self) -> list[bytes]:
        writes = self._trace.copy()
        for key, value in reversed(self._replaced):
            self._set(key, value)
        self._clear_trace()
        return writes

    def skip(self, index: int) -> None:
        check_applied(self.index_applied, index)
        self._require_no_partial_entry()
        self.index_applied = index

    def view(self) -> View:
        self._require_no_partial_entry()
        return _View(_Pairs(sorted(self._values.items())), {}, self.index_applied, self.digest)

    def receive(self, index: int, digest: bytes) -> IncomingPairs:
        check_applied(self.index_applied, index)
        if len(digest) != DIGEST_BYTES:
            raise ValueError(f"a digest has {DIGEST_BYTES} bytes, not {len(digest)}")
        return IncomingPairs(index, digest)

    def adopt(self, incoming: IncomingPairs) -> None:
        if not incoming.finished:
            raise RuntimeError("the incoming state is not finished")
        check_applied(self.index_applied, incoming.index)
        self._values = incoming.values
        self._keys = sorted(incoming.values)
        self._clear_trace()
        self._writes += 1
        self.index_applied = self.index_written = self.index_durable = incoming.index
        self.digest = incoming.digest
        incoming.adopted = True

    def full_scan(self) -> Iterator[tuple[bytes, bytes]]:
        return iter(sorted(self._values.items()))

    def close(self) -> None:
        """Do nothing: there are no files."""

    def _set(self, key: bytes, value: bytes | None) -> None:
        exists = key in self._values
        if value is not None:
            if not exists:
                check_key(key)
                insort(self._keys, key)
            self._values[key] = value
        elif exists:
            del self._values[key]
            del self._keys[bisect_left(self._keys, key)]
        self._writes += 1

    def _clear_trace(self) -> None:
        self._trace.clear()
        self._replaced.clear()

    def _require_no_partial_entry(self) -> None:
        if self._trace:
            raise RuntimeError(f"the entry after {self.index_applied} was applied in part")

    def _walk(self, prefix: bytes, start: int, writes: int) -> Iterator[tuple[bytes, bytes]]:
        for position in range(start, len(self._keys)):
            if self._writes != writes:
                raise RuntimeError("the store was written to during a scan")
            key = self._keys[position]
            if not key.startswith(prefix):
                return
            yield key, self._values[key]
        if self._writes != writes:
            raise RuntimeError("the store was written to during a scan")


class _View(View):
    def copy(self) -> Iterator[bytes]:
        """There is no file, so a state image is a stream of pairs."""
        return state_stream.encode(self.pairs())


class _Pairs:
    """Stands in for DiskReader."""

    def __init__(self, pairs: list[Pair]) -> None:
        self._pairs: list[Pair] | None = pairs

    def get(self, key: bytes) -> bytes | None:
        return next((value for page_key, value in self.page(key, b"", 1) if page_key == key), None)

    def page(self, prefix: bytes, after: bytes, count: int) -> list[Pair]:
        if self._pairs is None:
            raise StoreClosed("the view of the state was closed")
        if after >= prefix:
            start = bisect_right(self._pairs, after, key=itemgetter(0))
        else:
            start = bisect_left(self._pairs, prefix, key=itemgetter(0))
        return [pair for pair in self._pairs[start : start + count] if pair[0].startswith(prefix)]

    def close(self) -> None:
        self._pairs = None


class IncomingPairs:
    """Stands in for IncomingFile."""

    def __init__(self, index: int, digest: bytes) -> None:
        self.index = index
        self.digest = digest
        self.values: dict[bytes, bytes] = {}
        self.finished = self.adopted = False

    def add(self, run: list[Pair]) -> None:
        self.values.update(run)

    def add_copy(self, file: Iterable[bytes], changes: Iterable[list[Change]]) -> None:
        raise ValueError("a state in memory cannot be made from an LMDB file")

    def get(self, key: bytes) -> bytes | None:
        return self.values.get(key)

    def finish(self) -> None:
        self.finished = True

    def discard(self) -> None:
        self.finished = False
