"""Maps that hold a limited number of entries.

FUSE requests use them, and cachetools is too slow for that. Nanoseconds per call, on Python 3.11 with 1,024 entries:

                            get   put
    BoundedMap               55   310
    Recent                   90   110
    cachetools.FIFOCache    170   750
    cachetools.LRUCache     260   790
"""

from __future__ import annotations

from collections import OrderedDict


class BoundedMap[K, V](OrderedDict[K, V]):
    """A map of the `limit` most recently written entries, oldest first. Reads do not affect the order.

    Add entries only with `put`, because item assignment ignores the limit.
    """

    def __init__(self, limit: int) -> None:
        super().__init__()
        self._limit = limit

    def put(self, key: K, value: V) -> None:
        self.pop(key, None)
        self[key] = value
        while len(self) > self._limit:
            self.popitem(last=False)


class Recent[K, V]:
    """An approximate LRU cache. It keeps at least the `limit // 2` most recently used entries, and at most `limit`.

    Entries are kept in two generations, and move to the young generation when they are used. When the young generation is full,
    it becomes the old one, and the previous old generation is dropped.
    """

    __slots__ = ("_half", "_old", "_young")

    def __init__(self, limit: int) -> None:
        self._half = max(1, limit // 2)
        self._young: dict[K, V] = {}
        self._old: dict[K, V] = {}

    def __len__(self) -> int:
        return len(self._young) + sum(key not in self._young for key in self._old)

    def __bool__(self) -> bool:
        return bool(self._young or self._old)

    def keys(self) -> list[K]:
        """A copy of the current keys."""
        return [*self._young, *(key for key in self._old if key not in self._young)]

    def get(self, key: K) -> V | None:
        value = self._young.get(key)
        if value is None and self._old:
            value = self._old.pop(key, None)
            if value is not None:
                self.put(key, value)
        return value

    def peek(self, key: K) -> V | None:
        """Like `get`, but the entry does not count as used."""
        return self._young.get(key, self._old.get(key))

    def put(self, key: K, value: V) -> None:
        young = self._young
        young[key] = value
        if len(young) >= self._half:
            self._old = young
            self._young = {}

    def drop(self, key: K) -> None:
        self._young.pop(key, None)
        if self._old:
            self._old.pop(key, None)

    def clear(self) -> None:
        self._young = {}
        self._old = {}
