"""Remembers the last read times of blocks that the cache has refused or evicted.

The history is a hash table in a file, without a lock. A new entry overwrites an old one, and a lost or wrong entry costs at
most one miss.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import struct
from typing import Final

from keelfs.base.local_files import open_fd
from keelfs.client.blocks.disk.files import OPEN_FLAGS
from keelfs.client.blocks.disk.policy import PastReads

_SLOT: Final = struct.Struct("<Qqq")  # the hash of a name, and its PastReads
_BYTES_PER_SLOT: Final = 64 << 10  # the table has one slot per this many bytes of the cache's limit
_SLOTS_MIN: Final = 1 << 14
_SLOTS_MAX: Final = 1 << 24


class ReadHistory:
    """Remembers reads of blocks that are not cached. The calls suppress OSError."""

    def __init__(self, path: str, limit_bytes: int) -> None:
        self._path = path
        self._slots = min(max(limit_bytes // _BYTES_PER_SLOT, _SLOTS_MIN), _SLOTS_MAX)

    def past(self, name: str) -> PastReads:
        hashed, offset = self._place(name)
        with contextlib.suppress(OSError, struct.error):
            with open_fd(self._path, os.O_RDONLY | OPEN_FLAGS) as fd:
                stored_hash, *times = _SLOT.unpack(os.pread(fd, _SLOT.size, offset))
            if stored_hash == hashed:
                return PastReads(*times)
        return PastReads()

    def note(self, name: str, past: PastReads) -> None:
        hashed, offset = self._place(name)
        with (
            contextlib.suppress(OSError, struct.error),
            open_fd(self._path, os.O_WRONLY | os.O_CREAT | OPEN_FLAGS, 0o600) as fd,
        ):
            os.pwrite(fd, _SLOT.pack(hashed, *past), offset)

    def _place(self, name: str) -> tuple[int, int]:
        hashed = int.from_bytes(hashlib.blake2b(os.fsencode(name), digest_size=8).digest())
        return hashed, hashed % self._slots * _SLOT.size
