"""One layer of changes in memory, on top of older layers or the disk.

The layer is a dict from key to value, where None means deleted. An index makes prefix scans cheap without making `put`
expensive. It divides the keys into *groups* that share their first nine bytes: a prefix byte and an 8-byte ID, which is the
prefix of the core's frequent scans. New keys are appended to their groups at the end of an entry, or before a scan. A group is
sorted only when it is scanned, which is cheap if few keys were added since the last scan. For scans with a shorter prefix, the
groups are listed by their first byte.

`trace` has the writes of the entry that is being applied, in order, for the chain digest (chain.py). `replaced` has the values
that they overwrote, so that they can be undone. `settle` clears both after each entry.

Deleted keys are only marked, and stay in the index until the layer is dropped. A scan is positioned when it is called, and the
caller must not write to the layer while the scan is open (core/txn.py). The layer is not thread-safe, except that any number of
threads may read `changes` once it is no longer written.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator
from itertools import chain, filterfalse
from typing import Final

from keelfs.core.chain import DELETED
from keelfs.metaserver.store.pacing import dissolve
from keelfs.metaserver.store.pairs import KEY_MAX, RESERVED_BYTE, check_key

#: Bytes that name a group: the prefix byte and an 8-byte id.
GROUP_BYTES: Final = 9

#: The memory of a key in addition to its value's bytes: the key itself, two object headers, and its index entries. Measured
#: with tracemalloc at 20,000 keys: 207 if each key has its own group, and 123 if all share one.
KEY_OVERHEAD_BYTES: Final = 200

#: Up to this many new keys are inserted one by one into a sorted group; for more, the group is sorted again.
_INSERT_LIMIT: Final = 32

Change = tuple[bytes, bytes | None]


#: The result of a lookup if the layer has no change for the key. Compare it by identity.
ABSENT: Final = b"absent"

#: The smallest valid key. Keys are not empty, and those that start with a zero byte belong to the store.
_KEYS_FROM: Final = bytes([RESERVED_BYTE + 1])


class Overlay:
    __slots__ = (
        "_cache",
        "_groups",
        "_heads",
        "_new",
        "_sorted",
        "_sorted_heads",
        "_taken_back",
        "changes",
        "memory_bytes",
        "replaced",
        "trace",
    )

    def __init__(self, cache: dict[bytes, bytes | None] | None = None) -> None:
        """Create an empty layer. `cache` is a reader's cache of values from this layer or below, which writes keep current."""
        self._cache = {} if cache is None else cache
        #: The contents of the layer, which LayeredStore.get reads.
        self.changes: dict[bytes, bytes | None] = {}
        self.memory_bytes = 0  # approximately
        self.trace: list[bytes] = []  # the writes since `settle`, in the form that chain.fold takes
        self.replaced: list[bytes | None] = []  # for each write, the key's previous value in this layer, or ABSENT
        self._new: list[bytes] = []  # keys that are not in the index yet
        # Keys whose writes were undone: still in the index, but perhaps not in `changes`.
        self._taken_back: set[bytes] = set()
        # A single key, the usual case, is stored without a list for speed.
        self._groups: dict[bytes, list[bytes] | bytes] = {}
        self._heads: dict[int, list[bytes]] = {}  # first byte -> the groups' names
        self._sorted: dict[bytes, int] = {}  # group -> how many of its keys, from the front, are in order
        self._sorted_heads: dict[int, int] = {}

    def put(self, key: bytes, value: bytes) -> None:
        changes = self.changes
        old = changes.get(key, ABSENT)
        if old is ABSENT:
            if key < _KEYS_FROM or len(key) > KEY_MAX:
                check_key(key)
            self._new.append(key)
            self.memory_bytes += len(value) + KEY_OVERHEAD_BYTES
        else:
            self.memory_bytes += len(value) - len(old or b"")
        self.replaced.append(old)
        changes[key] = self._cache[key] = value
        trace = self.trace
        trace.append(key)
        trace.append(value)

    def delete(self, key: bytes) -> None:
        changes = self.changes
        old = changes.get(key, ABSENT)
        if old is ABSENT:
            if key < _KEYS_FROM or len(key) > KEY_MAX:
                check_key(key)
            self._new.append(key)
            self.memory_bytes += KEY_OVERHEAD_BYTES
        elif old is not None:
            self.memory_bytes -= len(old)
        self.replaced.append(old)
        changes[key] = self._cache[key] = None
        self.trace += (DELETED, key)

    def settle(self) -> None:
        """Finish an entry: index its new keys and drop its undo information, so that `take_back` keeps its writes."""
        self._index()
        self.trace.clear()
        self.replaced.clear()

    def take_back(self) -> None:
        """Undo the writes since `settle`."""
        self._index()
        self._cache.clear()
        changes, trace = self.changes, self.trace
        for i in reversed(range(len(self.replaced))):
            first, second = trace[2 * i : 2 * i + 2]
            key = second if first == DELETED else first
            old = self.replaced[i]
            self.memory_bytes -= len(changes.pop(key) or b"")
            if old is ABSENT:
                self._taken_back.add(key)
                self.memory_bytes -= KEY_OVERHEAD_BYTES
            else:
                self.memory_bytes += len(old or b"")
                changes[key] = old
        self.settle()

    def scan(self, prefix: bytes, after: bytes = b"") -> Iterator[Change] | None:
        """Changes whose key starts with `prefix` and is greater than `after`, in key order; None when there are none."""
        self._index()
        if len(prefix) >= GROUP_BYTES:
            if prefix[:GROUP_BYTES] not in self._groups:
                return None
            keys = self._group_range(prefix[:GROUP_BYTES], prefix, after)
        else:
            heads = self._head_range(prefix, after)
            keys = chain.from_iterable(self._group_range(head, prefix, after) for head in heads)
        if self._taken_back:
            keys = filter(self.changes.__contains__, keys)
        first = next(keys, None)
        if first is None:
            return None
        changes = self.changes
        return ((key, changes[key]) for key in chain((first,), keys))

    def detach(self) -> Overlay:
        """Move everything into a new layer, which is returned, and become empty. `trace` and bound methods stay valid."""
        other = Overlay()
        self._cache.clear()
        self.trace.clear()
        for name in set(Overlay.__slots__) - {"_cache", "trace"}:
            value = getattr(self, name)
            setattr(self, name, getattr(other, name))
            setattr(other, name, value)
        return other

    def absorb(self, newer: Overlay) -> None:
        """Put the changes of a newer layer on top of this one's."""
        for key, value in newer.changes.items():
            if value is None:
                self.delete(key)
            else:
                self.put(key, value)
        self.settle()  # the digest already includes these writes

    def dissolve(self) -> None:
        """Free the layer's memory in steps with pauses."""
        for part in (self._cache, self.changes, self._groups, self._sorted):
            dissolve(part)
        self._heads.clear()

    def _index(self) -> None:
        """Add the new keys to their groups."""
        groups, heads = self._groups, self._heads
        for key in filterfalse(self._taken_back.__contains__, self._new) if self._taken_back else self._new:
            head = key[:GROUP_BYTES]
            group = groups.get(head)
            if group is None:
                groups[head] = key
                heads.setdefault(head[0], []).append(head)
            elif isinstance(group, list):
                group.append(key)
            else:
                groups[head] = [group, key]
        self._new.clear()

    def _group_range(self, head: bytes, prefix: bytes, after: bytes) -> Iterator[bytes]:
        """Iterate over the keys of one group that start with `prefix` and are greater than `after`.

        The keys are not copied, because the group of a large directory has many more than one page of a listing needs.
        """
        group = self._groups[head]
        if isinstance(group, bytes):
            return iter((group,) if group.startswith(prefix) and group > after else ())
        sorted_count = self._sorted.get(head, 0)
        if sorted_count != len(group):
            _restore_order(group, sorted_count)
            self._sorted[head] = len(group)
        start = bisect_right(group, after) if after >= prefix else bisect_left(group, prefix)
        stop = len(group) if len(prefix) <= GROUP_BYTES else _end_of(group, prefix, start)
        return map(group.__getitem__, range(start, stop))

    def _head_range(self, prefix: bytes, after: bytes) -> list[bytes]:
        first = prefix[0]
        heads = self._heads.get(first)
        if heads is None:
            return []
        sorted_count = self._sorted_heads.get(first, 0)
        if sorted_count != len(heads):
            _restore_order(heads, sorted_count)
            self._sorted_heads[first] = len(heads)
        start = bisect_left(heads, max(prefix, after[:GROUP_BYTES]))
        return heads[start : _end_of(heads, prefix, start)]


def _restore_order(keys: list[bytes], sorted_count: int) -> None:
    """Sort `keys`, of which the first `sorted_count` are sorted already."""
    new_keys = sorted(keys[sorted_count:])
    if sorted_count == 0 or keys[sorted_count - 1] < new_keys[0]:
        keys[sorted_count:] = new_keys
    elif len(new_keys) <= _INSERT_LIMIT:
        del keys[sorted_count:]
        for key in new_keys:
            insort(keys, key)
    else:
        keys.sort()


def _end_of(keys: list[bytes], prefix: bytes, start: int) -> int:
    """Return the index after the last key that starts with `prefix`. Such keys must be contiguous from `start` on."""
    return bisect_left(keys, True, lo=start, key=lambda key: not key.startswith(prefix))
