"""One layer of changes in memory, on top of whatever lies below it.

Owns: a dict from key to value, None meaning deleted, and an index that makes prefix scans cheap without making `put`
dear. The new keys of an entry are appended to their *groups* when it ends, or before a scan. A group is all keys that share
their first nine bytes: one prefix byte and one 8-byte id, which is how far the core's hot scans reach. Sorting is left to the
first scan of the group, and costs little when only a few keys came since the last one. Groups are listed by their first byte
for the scans that are shorter.

It also keeps the writes of the entry that is being applied, in order, for the chain digest (chain.py), and what each of them
has replaced, so that they can be taken back: `trace` and `replaced`, which `settle` empties after each entry.

Keys are only marked deleted, and never leave the index, until the layer is dropped. A scan is positioned when it is called;
writing to the layer while it is open is a caller's error (core/txn.py). Not thread-safe, except that any number of threads
may read `changes` of a layer that nobody writes to any more.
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

#: What a key costs in memory beyond its value's bytes (itself, two objects' heads, its places in the index). Measured with
#: tracemalloc at 20,000 keys: 207 for keys that are alone in their group, 123 for keys of one group.
KEY_OVERHEAD_BYTES: Final = 200

#: Up to this many new keys are inserted one by one into a sorted group; for more, the group is sorted again.
_INSERT_LIMIT: Final = 32

Change = tuple[bytes, bytes | None]


#: What a lookup gives for a key that a layer has no change of. Compared by identity.
ABSENT: Final = b"absent"

#: Every valid key is greater: a key is not empty, and those that start with a zero byte belong to the store.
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
        """`cache`: values that a reader has found in this layer or below it. Writes keep it current."""
        self._cache = {} if cache is None else cache
        #: The layer itself: what get() of the layers reads.
        self.changes: dict[bytes, bytes | None] = {}
        self.memory_bytes = 0  # approximately
        self.trace: list[bytes] = []  # the writes since it was last emptied, as chain.fold wants them
        self.replaced: list[bytes | None] = []  # what this layer had under the key of each of them; ABSENT = nothing
        self._new: list[bytes] = []  # keys that are not in the index yet
        self._taken_back: set[bytes] = set()  # keys that are in the index, and may not be in `changes`
        self._groups: dict[bytes, list[bytes] | bytes] = {}  # most have one key, stored without a list: many lists cost time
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
        """Make the writes so far permanent."""
        self._index()
        self.trace.clear()
        self.replaced.clear()

    def take_back(self) -> None:
        """Undo the writes since `settle`."""
        self._index()
        self._cache.clear()
        changes, trace = self.changes, self.trace
        for at in reversed(range(len(self.replaced))):
            first, second = trace[2 * at : 2 * at + 2]
            key = second if first == DELETED else first
            old = self.replaced[at]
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
            mine = getattr(self, name)
            setattr(self, name, getattr(other, name))
            setattr(other, name, mine)
        return other

    def absorb(self, newer: Overlay) -> None:
        """Put the changes of a newer layer on top of this one's."""
        for key, value in newer.changes.items():
            if value is None:
                self.delete(key)
            else:
                self.put(key, value)
        self.settle()  # these were digested when they were made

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
        """The keys of one group that a scan of `prefix` after `after` wants; read as they are asked for, not copied,
        because the group of a large directory has many more than the page that is wanted."""
        group = self._groups[head]
        if isinstance(group, bytes):
            return iter((group,) if group.startswith(prefix) and group > after else ())
        in_order = self._sorted.get(head, 0)
        if in_order != len(group):
            _restore_order(group, in_order)
            self._sorted[head] = len(group)
        start = bisect_right(group, after) if after >= prefix else bisect_left(group, prefix)
        stop = len(group) if len(prefix) <= GROUP_BYTES else _end_of(group, prefix, start)
        return map(group.__getitem__, range(start, stop))

    def _head_range(self, prefix: bytes, after: bytes) -> list[bytes]:
        first = prefix[0]
        heads = self._heads.get(first)
        if heads is None:
            return []
        in_order = self._sorted_heads.get(first, 0)
        if in_order != len(heads):
            _restore_order(heads, in_order)
            self._sorted_heads[first] = len(heads)
        start = bisect_left(heads, max(prefix, after[:GROUP_BYTES]))
        return heads[start : _end_of(heads, prefix, start)]


def _restore_order(keys: list[bytes], in_order: int) -> None:
    """Sort `keys`, of which the first `in_order` are sorted already."""
    fresh = sorted(keys[in_order:])
    if in_order == 0 or keys[in_order - 1] < fresh[0]:
        keys[in_order:] = fresh
    elif len(fresh) <= _INSERT_LIMIT:
        del keys[in_order:]
        for key in fresh:
            insort(keys, key)
    else:
        keys.sort()


def _end_of(keys: list[bytes], prefix: bytes, start: int) -> int:
    """The position behind the last key that starts with `prefix`; those that do are contiguous from `start` on."""
    return bisect_left(keys, True, lo=start, key=lambda key: not key.startswith(prefix))
