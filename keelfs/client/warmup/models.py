"""Loads a whole model file into the disk cache once a program reads more than its header.

Machine learning libraries map the file into memory and access its tensors in any order, which read-ahead cannot follow. The
format is recognized by the file's first bytes, because names say little: the Hugging Face cache names files by their hashes.

Loading continues from the reader's position, and stops at the last close of the file. It pauses once AHEAD_BYTES have been
loaded since the last cache miss, and resumes at the next miss.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from dataclasses import dataclass, field
from typing import Final

from keelfs.base.credit import Credit
from keelfs.base.errors import FsError
from keelfs.base.tasks import BackgroundTasks
from keelfs.client.blocks.memory import BlockRef
from keelfs.client.warmup.blocks import Blocks
from keelfs.client.warmup.loaders import Loader
from keelfs.client.warmup.pins import PINNED_SHARE
from keelfs.objects.object_store import ObjectMissing
from keelfs.objects.slices import CHUNK_BYTES

#: The pattern of each format's first bytes.
FORMATS: Final = {
    "safetensors": rb'.{4}\0{4}\{\s*"',
    "GGUF": rb"GGUF",
    "PyTorch": rb"PK\x03\x04.{26}[^/]*/data\.pkl",
    "PyTorch before 1.6": rb"\x80[\x02-\x05]\x8a\x0al\xfc\x9cF\xf9 j\xa8P\x19",
    "HDF5": rb"\x89HDF\r\n\x1a\n",
}
_MODEL: Final = re.compile(b"|".join(FORMATS.values()), re.DOTALL)
_HEAD_BYTES: Final = 512
#: Prefetching begins after misses in this many blocks. A program that only lists the tensors needs fewer.
_MISSED_BLOCKS: Final = 3
AHEAD_BYTES: Final = 1 << 30


def is_model(head: bytes) -> bool:
    return _MODEL.match(head) is not None


@dataclass(slots=True)
class _Reading:
    missed: set[BlockRef] = field(default_factory=set)
    credit: Credit = field(default_factory=lambda: Credit(AHEAD_BYTES))
    earned: asyncio.Event = field(default_factory=asyncio.Event)
    chunk: int = 0  # of the last miss
    task: asyncio.Task[None] | None = None


class ModelPrefetch:
    def __init__(self, blocks: Blocks, loader: Loader) -> None:
        self._loader = loader
        self._tasks = BackgroundTasks()
        self._blocks = blocks
        self._open: dict[int, _Reading] = {}

    def missed(self, ino: int, size: int, offset: int, ref: BlockRef) -> None:
        """Count a cache miss at `offset` of an open file with `size` bytes, and prefetch the file after several."""
        reading = self._open.get(ino) or self._open.setdefault(ino, _Reading())
        reading.chunk = offset // CHUNK_BYTES
        reading.credit.earn(AHEAD_BYTES)
        reading.earned.set()
        if reading.task is None and size <= PINNED_SHARE * self._loader.capacity_bytes:
            reading.missed.add(ref)
            if len(reading.missed) >= _MISSED_BLOCKS:
                reading.task = self._tasks.start(self._load(ino, size, reading))

    def is_finished(self, ino: int) -> bool:
        """Return whether the prefetch of an open file has finished, so that further misses have no effect."""
        reading = self._open.get(ino)
        return reading is not None and reading.task is not None and reading.task.done()

    def closed(self, ino: int) -> None:
        reading = self._open.pop(ino, None)
        if reading is not None and reading.task is not None:
            reading.task.cancel()

    async def close(self) -> None:
        self._open.clear()
        await self._tasks.close()

    async def _load(self, ino: int, size: int, reading: _Reading) -> None:
        with contextlib.suppress(FsError, ObjectMissing):  # the reader gets its own error
            if not is_model(await self._blocks.head(ino, _HEAD_BYTES)):
                return
            visited_chunks = bytearray(-(-size // CHUNK_BYTES))
            # Take the next unvisited chunk from the reader's position on, wrapping around at the end of the file.
            while (chunk := visited_chunks.find(0, reading.chunk)) >= 0 or (chunk := visited_chunks.find(0)) >= 0:
                visited_chunks[chunk] = True
                for block in await self._blocks.of(ino, chunk * CHUNK_BYTES):
                    if not reading.credit:
                        reading.earned.clear()
                        await reading.earned.wait()
                    if not self._loader.has_capacity:
                        return
                    if await self._loader.start(block) is not None:
                        reading.credit.spend(block.ref.size)
