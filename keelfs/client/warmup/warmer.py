"""Carries out the requests of `keelfs warmup` (requests.py), and removes the pins of data that files no longer have."""

from __future__ import annotations

import abc
import asyncio
import contextlib
import errno
from collections.abc import Awaitable, Callable
from typing import Final

from keelfs.base.clock import Clock
from keelfs.base.errors import FsError
from keelfs.base.log import get_logger
from keelfs.client.warmup.blocks import Blocks, WarmupBlock
from keelfs.client.warmup.loaders import DiskLoader, GroupLoader, Loader
from keelfs.client.warmup.pins import FileChunk, Pins
from keelfs.client.warmup.requests import PIECE_BYTES, STORE_AWAY, TOO_MANY_PINS, Action, Answer
from keelfs.objects.object_store import ObjectMissing, ObjectStoreError
from keelfs.objects.slices import CHUNK_BYTES

_SWEEP_S: Final = 3600.0

_log = get_logger(__name__)


class _Warmer(abc.ABC):
    def __init__(self, blocks: Blocks, loader: Loader) -> None:
        self._blocks = blocks
        self._loader = loader
        self._actions: dict[Action, Callable[[list[WarmupBlock]], Awaitable[Answer]]] = {}

    async def act(self, action: Action, ino: int, offset: int) -> Answer:
        """Raises FsError."""
        missed = ""
        while True:
            blocks = await self._blocks.of(ino, offset, PIECE_BYTES)
            try:
                return (await self._actions[action](blocks))._replace(stored=_bytes(blocks))
            except ObjectMissing as missing:  # as for a reader: the file may have other blocks by now
                if missing.key == missed:
                    raise FsError(errno.EIO, str(missing)) from missing
                missed = missing.key
            except FsError as error:
                if isinstance(error.__cause__, ObjectStoreError) and error.__cause__.transient:
                    raise FsError(STORE_AWAY, error.detail) from error
                raise
            except OSError as error:
                raise FsError(error.errno or errno.EIO, "cannot change the pins") from error

    async def _check(self, blocks: list[WarmupBlock]) -> Answer:
        return Answer(cached=_bytes([one for one in blocks if await self._loader.holds(one)]))

    async def _fetch(self, blocks: list[WarmupBlock]) -> Answer:
        loads = {task: one for one in blocks if (task := await self._loader.start(one)) is not None}
        await asyncio.gather(*map(asyncio.shield, loads))
        return (await self._check(blocks))._replace(changed=_bytes([one for task, one in loads.items() if task.result()]))

    async def _evict(self, blocks: list[WarmupBlock]) -> Answer:
        before = await self._check(blocks)
        await self._remove(blocks)
        left = await self._check(blocks)
        return left._replace(changed=max(before.cached - left.cached, 0))

    @abc.abstractmethod
    async def _remove(self, blocks: list[WarmupBlock]) -> None: ...


class GroupWarmer(_Warmer):
    """For the caches of the group."""

    def __init__(self, blocks: Blocks, loader: GroupLoader) -> None:
        super().__init__(blocks, loader)
        self._group = loader.group
        self._actions = {Action.GROUP_FETCH: self._fetch, Action.GROUP_CHECK: self._check, Action.GROUP_EVICT: self._evict}

    async def _remove(self, blocks: list[WarmupBlock]) -> None:
        for one in blocks:
            await self._group.evict(one.ref, one.place)


class DiskWarmer(_Warmer):
    """For the mount's own cache. `root`: the inode that is mounted."""

    def __init__(self, blocks: Blocks, loader: DiskLoader, root: int) -> None:
        super().__init__(blocks, loader)
        self._cache = loader.cache
        self._pins = Pins(loader.cache, root)
        self._sweeping: asyncio.Task[None] | None = None
        self._actions = {Action.FETCH: self._fetch, Action.PIN: self._pin, Action.CHECK: self._check, Action.EVICT: self._evict}

    async def keep_sweeping(self, clock: Clock) -> None:
        """Sweep now, and every hour, until cancelled."""
        try:
            while True:
                await self.sweep()
                await clock.sleep(_SWEEP_S)
        finally:
            if self._sweeping is not None:
                self._sweeping.cancel()

    async def sweep(self) -> None:
        """Remove the pins of blocks that were deleted, overwritten or compacted, and these blocks."""
        if self._sweeping is None or self._sweeping.done():
            self._sweeping = asyncio.create_task(self._sweep())
        await asyncio.shield(self._sweeping)

    async def _sweep(self) -> None:
        try:
            for chunk, keys in (await asyncio.to_thread(self._pins.by_chunk)).items():
                with contextlib.suppress(FsError):  # the pins stay while the answer is not certain
                    for key in set(keys) - await self._keys_of(chunk):
                        await asyncio.to_thread(self._release, key, chunk)
        except OSError as error:
            _log.warning("cannot remove outdated pins", directory=self._cache.pins, error=str(error))

    async def _keys_of(self, chunk: FileChunk) -> set[str]:
        try:
            return {one.key for one in await self._blocks.of(chunk.ino, chunk.number * CHUNK_BYTES)}
        except FsError as error:
            if error.errno != errno.ENOENT:
                raise
            return set()

    def _release(self, key: str, chunk: FileChunk) -> None:
        if self._pins.remove(key, chunk):
            self._cache.remove(key)

    async def _check(self, blocks: list[WarmupBlock]) -> Answer:
        pinned = _bytes([one for one in blocks if self._pins.has(one.key, _chunk_of(one))])
        return (await super()._check(blocks))._replace(pinned=pinned, evictions=self._cache.evictions)

    async def _pin(self, blocks: list[WarmupBlock]) -> Answer:
        def pin() -> None:
            for one in blocks:
                self._pins.add(one.key, _chunk_of(one))

        try:
            await asyncio.to_thread(pin)
        except OSError as error:
            if error.errno != TOO_MANY_PINS:
                raise
            await self.sweep()
            await asyncio.to_thread(pin)
        return await self._fetch(blocks)

    async def _remove(self, blocks: list[WarmupBlock]) -> None:
        await asyncio.to_thread(self._cache.settle)
        for one in blocks:
            await asyncio.to_thread(self._release, one.key, _chunk_of(one))


def _bytes(blocks: list[WarmupBlock]) -> int:
    return sum(one.length for one in blocks)


def _chunk_of(block: WarmupBlock) -> FileChunk:
    return FileChunk(block.place.ino, block.place.offset // CHUNK_BYTES)
