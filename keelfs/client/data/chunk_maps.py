"""The cached chunk maps of a file, for one version of its contents.

A map is valid until the contents are known to have changed. To keep this mount's own writes visible, committing and dropping
runs also calls `drop` in the same step, and answers to earlier requests are discarded.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from keelfs.client.attr import Attr
from keelfs.client.session.slice_service import MetaSliceService
from keelfs.objects.slices import CHUNK_BYTES, ChunkMap

CHUNKS_MAX: Final = 64  # of one request
_CHUNKS_AT_ONCE: Final = 8
_KNOWN_MAX: Final = 4096
HOLE: Final = ChunkMap((), {})


class ChunkMaps:
    """A file's cached chunk maps. `on_attr` receives the attributes that come with them."""

    def __init__(self, ino: int, version: int, service: MetaSliceService, on_attr: Callable[[Attr], None]) -> None:
        self._ino = ino
        self._service = service
        self._on_attr = on_attr
        self._maps: dict[int, ChunkMap] = {}
        self._epoch = 0
        self.version = version

    def get(self, chunk: int) -> ChunkMap | None:
        return self._maps.get(chunk)

    def drop(self, version: int) -> None:
        """Drop all maps: the contents have changed, to those of `version`."""
        self._maps.clear()
        self._epoch += 1
        self.version = version

    def prime(self, chunk: int, known: ChunkMap) -> None:
        """Add a map that was not fetched by `load`. It must be of `version`."""
        self._maps[chunk] = known

    async def next_chunk(self, chunk: int) -> int:
        """The first chunk from `chunk` on with committed data, or one beyond the end of the file."""
        while True:
            epoch = self._epoch
            found = await self._service.next_chunk(self._ino, chunk)
            if epoch == self._epoch:
                return found

    async def load(self, first: int, last: int, end: int) -> None:
        """Load missing maps of chunks `first` to `last`, and of some that follow. The file has `end` bytes."""
        last = max(last, min(first + _CHUNKS_AT_ONCE, -(-end // CHUNK_BYTES)) - 1)
        while True:
            missing = next((chunk for chunk in range(first, last + 1) if chunk not in self._maps), None)
            if missing is None:
                return
            first_missing, count = missing, min(last - missing + 1, CHUNKS_MAX)
            epoch = self._epoch
            attr, maps = await self._service.read(self._ino, first_missing, count)
            if epoch != self._epoch:
                continue  # requested before a commit or drop
            self._on_attr(attr)  # calls drop() if the contents are newer than ours
            if len(self._maps) + count > _KNOWN_MAX:
                self._maps.clear()
            for chunk in range(first_missing, first_missing + count):
                self._maps[chunk] = maps.get(chunk, HOLE)
