"""An in-memory object store with injectable failures. It passes the same contract tests as the real stores."""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator

from keelfs.objects.object_store import ObjectInfo, ObjectMissing, ObjectStoreError


class MemoryStore:
    """An object store in a dict.

    `fail_puts` and `fail_gets` are queues of errors. While a queue is not empty, each call raises the next error and has no
    effect.
    """

    url = "memory:"

    def __init__(self) -> None:
        self.objects: dict[str, bytes] = {}
        self.fail_puts: list[ObjectStoreError] = []
        self.fail_gets: list[ObjectStoreError] = []
        self.gets: list[tuple[str, int, int | None]] = []
        self.puts = 0
        self._lock = threading.Lock()

    def put(self, key: str, parts: Iterable[bytes | bytearray | memoryview]) -> None:
        _check(key)
        with self._lock:
            if self.fail_puts:
                raise self.fail_puts.pop(0)
            self.puts += 1
            self.objects[key] = b"".join(parts)

    def get(self, key: str, offset: int = 0, length: int | None = None) -> bytes:
        _check(key)
        if length is not None and length < 0:
            raise ValueError("no such range")
        with self._lock:
            self.gets.append((key, offset, length))
            if self.fail_gets:
                raise self.fail_gets.pop(0)
            data = self._object(key)
            return data[offset:][:length]

    def size(self, key: str) -> int:
        return len(self._object(key))

    def delete(self, keys: Iterable[str]) -> None:
        for key in keys:
            _check(key)
            self.objects.pop(key, None)

    def list(self, prefix: str) -> Iterator[ObjectInfo]:
        return iter([ObjectInfo(key, len(data), 0.0) for key, data in sorted(self.objects.items()) if key.startswith(prefix)])

    def probe(self, reading: str = "") -> None:
        pass

    def close(self) -> None:
        pass

    def damage(self, key: str, at: int) -> None:
        """Flip a bit."""
        data = bytearray(self.objects[key])
        data[at] ^= 1
        self.objects[key] = bytes(data)

    def _object(self, key: str) -> bytes:
        if key not in self.objects:
            raise ObjectMissing(key)
        return self.objects[key]


def _check(key: str) -> None:
    if not key or key.startswith("/") or any(part in ("", ".", "..") for part in key.split("/")):
        raise ValueError(f"not an object key: {key!r}")
