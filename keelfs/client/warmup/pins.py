"""Pins: blocks that the disk cache does not evict.

    <cache directory>/pins/<identity>/<object's name>/<root>_<inode>_<chunk>

A block is pinned while its directory exists. Files can share a block, so the directory has an empty file for each chunk that
needs the block. `<root>` is the root inode of the mount that has set the pin, and can see the pinned file. Because pins are
files, they outlast the mount, and mounts that share the cache need no lock.

The methods do blocking I/O, and raise OSError.
"""

from __future__ import annotations

import contextlib
import os
import re
import threading
from collections.abc import Iterator
from typing import Final, NamedTuple

from keelfs.base.local_files import ensure_directory
from keelfs.client.blocks.block_cache import CacheDisk
from keelfs.client.warmup.requests import TOO_MANY_PINS
from keelfs.objects.layout import payload_bytes

#: The fraction of a cache directory's limit that may be pinned. The rest is left for other data.
PINNED_SHARE: Final = 0.9
_PIN_NAME: Final = re.compile(r"(\d{1,19})_(\d{1,19})_(\d{1,9})", re.ASCII)


class FileChunk(NamedTuple):
    ino: int
    number: int


class Pins:
    """The pins of one volume on one disk. `root` is the mount's root inode. Thread-safe."""

    def __init__(self, disk: CacheDisk, root: int) -> None:
        self._disk = disk
        self._root = root
        self._lock = threading.Lock()
        self._bytes: int | None = None  # the pinned bytes of all volumes, or None if they must be recounted

    def has(self, key: str, chunk: FileChunk) -> bool:
        return os.path.exists(self._path(key, chunk))

    def add(self, key: str, chunk: FileChunk) -> None:
        """Pin a block, which need not be cached yet. Raises OSError (TOO_MANY_PINS) if that would exceed PINNED_SHARE."""
        self._disk.reopen()
        with self._disk.health.holding(self._lock):
            if not os.path.isdir(directory := f"{self._disk.pins}/{key}"):
                if self._bytes is None:
                    self._bytes = sum(size for _, size in self._pinned(os.path.dirname(self._disk.pins)))
                size = payload_bytes(key) or 0
                if self._bytes + size > PINNED_SHARE * self._disk.usage.limit:
                    raise OSError(TOO_MANY_PINS, "too much is pinned")
                ensure_directory(os.path.dirname(self._disk.pins))
                ensure_directory(directory)
                self._bytes += size
            os.close(os.open(self._path(key, chunk), os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600))

    def remove(self, key: str, chunk: FileChunk) -> bool:
        """Remove the chunk's pin, whichever mount has set it. Returns whether the block has no pins now."""
        directory = f"{self._disk.pins}/{key}"
        with self._disk.health.holding(self._lock), contextlib.suppress(FileNotFoundError):
            names = os.listdir(directory)
            chunk_pins = [name for name in names if name.endswith(f"_{chunk.ino}_{chunk.number}")]
            for name in chunk_pins:
                os.unlink(f"{directory}/{name}")
            if len(chunk_pins) < len(names):
                return False
            os.rmdir(directory)
            self._bytes = None
        return True

    def by_chunk(self) -> dict[FileChunk, list[str]]:
        """Return the keys of the blocks that mounts with this root have pinned, by chunk."""
        self._bytes = None
        keys_by_chunk: dict[FileChunk, list[str]] = {}
        for directory, _ in self._pinned(self._disk.pins):
            with contextlib.suppress(FileNotFoundError):
                for match in filter(None, map(_PIN_NAME.fullmatch, os.listdir(directory))):
                    if int(match[1]) == self._root:
                        key = directory.removeprefix(f"{self._disk.pins}/")
                        keys_by_chunk.setdefault(FileChunk(int(match[2]), int(match[3])), []).append(key)
        return keys_by_chunk

    def _path(self, key: str, chunk: FileChunk) -> str:
        return f"{self._disk.pins}/{key}/{self._root}_{chunk.ino}_{chunk.number}"

    def _pinned(self, top: str) -> Iterator[tuple[str, int]]:
        """Yield the directory and the size of each pinned block below `top`."""
        for parent, names, _ in os.walk(top):
            sizes = {name: payload_bytes("/".join([*parent.split("/")[-4:], name])) for name in names}
            for name, size in sizes.items():
                self._disk.health.progress()
                if size is not None:
                    yield f"{parent}/{name}", size
            names[:] = [name for name, size in sizes.items() if size is None]
