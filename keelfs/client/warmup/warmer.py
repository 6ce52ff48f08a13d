"""Executes the requests of `keelfs warmup` (requests.py), and removes the pins of data that files no longer have."""

from __future__ import annotations

import abc
import asyncio
import contextlib
import errno
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from keelfs.base.clock import Clock
from keelfs.base.errors import FsError, ignoring
from keelfs.base.log import get_logger
from keelfs.base.tasks import BackgroundTasks
from keelfs.client.blocks.block_cache import CacheDisk
from keelfs.client.warmup.blocks import Blocks, WarmupBlock
from keelfs.client.warmup.loaders import DiskLoader, GroupLoader, Loader
from keelfs.client.warmup.pins import FileChunk, Pins
from keelfs.client.warmup.requests import DISK_OUT, PIECE_BYTES, STORE_AWAY, TOO_MANY_PINS, CacheAction, CachedBytes
from keelfs.objects.object_store import ObjectMissing, ObjectStoreError
from keelfs.objects.slices import CHUNK_BYTES

_SWEEP_S: Final = 3600.0

_log = get_logger(__name__)


class _Warmer(abc.ABC):
    def __init__(self, blocks: Blocks, loader: Loader) -> None:
        self._blocks = blocks
        self._loader = loader
        self._actions: dict[CacheAction, Callable[[list[WarmupBlock]], Awaitable[CachedBytes]]] = {}

    async def act(self, action: CacheAction, ino: int, offset: int) -> CachedBytes:
        """Apply an action to the blocks of one piece of a file. Raises FsError."""
        missing_key = ""
        while True:
            find = (
                self._blocks.in_bulk
                if action in (CacheAction.FETCH, CacheAction.GROUP_FETCH) and not missing_key
                else self._blocks.of
            )
            blocks = await find(ino, offset, PIECE_BYTES)
            try:
                return (await self._actions[action](blocks))._replace(stored=_bytes(blocks))
            except ObjectMissing as missing:  # retry as a reader would: the file may have other blocks by now
                if missing.key == missing_key:
                    raise FsError(errno.EIO, str(missing)) from missing
                missing_key = missing.key
            except FsError as error:
                if isinstance(error.__cause__, ObjectStoreError) and error.__cause__.transient:
                    raise FsError(STORE_AWAY, error.detail) from error
                raise
            except OSError as error:
                raise FsError(error.errno or errno.EIO, "cannot change the pins") from error

    async def _check(self, blocks: list[WarmupBlock]) -> CachedBytes:
        return CachedBytes(cached=_bytes([block for block in blocks if await self._loader.holds(block)]))

    async def _fetch(self, blocks: list[WarmupBlock]) -> CachedBytes:
        loads = {task: block for block in blocks if (task := await self._loader.start(block, is_requested=True)) is not None}
        await asyncio.gather(*map(asyncio.shield, loads))
        return (await self._check(blocks))._replace(changed=_bytes([block for task, block in loads.items() if task.result()]))

    async def _evict(self, blocks: list[WarmupBlock]) -> CachedBytes:
        before = await self._check(blocks)
        await self._remove(blocks)
        after = await self._check(blocks)
        return after._replace(changed=max(before.cached - after.cached, 0))

    @abc.abstractmethod
    async def _remove(self, blocks: list[WarmupBlock]) -> None: ...


class GroupWarmer(_Warmer):
    """Warms, checks and evicts blocks in the caches of the group."""

    def __init__(self, blocks: Blocks, loader: GroupLoader) -> None:
        super().__init__(blocks, loader)
        self._group = loader.group
        self._actions = {
            CacheAction.GROUP_FETCH: self._fetch,
            CacheAction.GROUP_CHECK: self._check,
            CacheAction.GROUP_EVICT: self._evict,
        }

    async def _remove(self, blocks: list[WarmupBlock]) -> None:
        for block in blocks:
            await self._group.evict(block.ref, block.place)


class DiskWarmer(_Warmer):
    """Warms, pins, checks and evicts blocks in the mount's own cache. `root` is the mount's root inode."""

    def __init__(self, blocks: Blocks, loader: DiskLoader, root: int) -> None:
        super().__init__(blocks, loader)
        self._cache = loader.cache
        self._pins = {disk: Pins(disk, root) for disk in loader.cache.disks}
        self._sweeping = BackgroundTasks()
        self._actions = {
            CacheAction.FETCH: self._fetch,
            CacheAction.PIN: self._pin,
            CacheAction.CHECK: self._check,
            CacheAction.EVICT: self._evict,
        }

    async def keep_sweeping(self, clock: Clock) -> None:
        """Sweep now, and every hour, until cancelled."""
        try:
            while True:
                await self.sweep()
                await clock.sleep(_SWEEP_S)
        finally:
            self._sweeping.cancel()

    async def sweep(self) -> None:
        """Unpin and evict the blocks whose data was deleted, overwritten or compacted."""
        if not self._sweeping.is_busy:
            self._sweeping.start(self._sweep())
        await self._sweeping.wait()

    async def _sweep(self) -> None:
        for disk in self._cache.disks:
            try:
                pinned = await self._cache.run_on(disk, lambda disk: self._pins[disk].by_chunk())
                for chunk, keys in (pinned or {}).items():
                    with contextlib.suppress(FsError):  # keep the pins if the chunk's blocks cannot be determined
                        for key in set(keys) - await self._keys_of(chunk):
                            await self._cache.run_on(disk, partial(self._release, key, chunk))
            except OSError as error:
                _log.warning("cannot remove outdated pins", directory=disk.pins, error=str(error))

    async def _keys_of(self, chunk: FileChunk) -> set[str]:
        with ignoring(errno.ENOENT):
            return {block.key for block in await self._blocks.of(chunk.ino, chunk.number * CHUNK_BYTES)}
        return set()

    async def _check(self, blocks: list[WarmupBlock]) -> CachedBytes:
        pinned = _bytes([block for block in blocks if await self._cache.run(block.key, partial(self._is_pinned, block))])
        return (await super()._check(blocks))._replace(pinned=pinned, evictions=self._cache.evictions)

    async def _pin(self, blocks: list[WarmupBlock]) -> CachedBytes:
        async def pin() -> None:
            for block in blocks:
                if not await self._cache.run(block.key, partial(self._add_pin, block)):
                    raise FsError(DISK_OUT)

        try:
            await pin()
        except OSError as error:
            if error.errno != TOO_MANY_PINS:
                raise
            await self.sweep()
            await pin()
        return await self._fetch(blocks)

    async def _remove(self, blocks: list[WarmupBlock]) -> None:
        """Remove blocks from all disks, because a block is stored on another disk while its usual disk is out of service."""
        for block in blocks:
            release = partial(self._release, block.key, _chunk_of(block))
            if not any(await asyncio.gather(*(self._cache.run_on(disk, release) for disk in self._cache.disks))):
                raise FsError(DISK_OUT)

    # in a disk's threads

    def _is_pinned(self, block: WarmupBlock, disk: CacheDisk) -> bool:
        return self._pins[disk].has(block.key, _chunk_of(block))

    def _add_pin(self, block: WarmupBlock, disk: CacheDisk) -> bool:
        self._pins[disk].add(block.key, _chunk_of(block))
        return True

    def _release(self, key: str, chunk: FileChunk, disk: CacheDisk) -> bool:
        if self._pins[disk].remove(key, chunk):
            disk.remove(key)
        return True


def _bytes(blocks: list[WarmupBlock]) -> int:
    return sum(block.length for block in blocks)


def _chunk_of(block: WarmupBlock) -> FileChunk:
    return FileChunk(block.place.ino, block.place.offset // CHUNK_BYTES)
