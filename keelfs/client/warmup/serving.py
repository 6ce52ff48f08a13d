"""Adds warm-up to a mount: answers the virtual extended attributes of requests.py, and prefetches based on reads."""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import AsyncIterator
from typing import Final

from keelfs.base.clock import LoopClock
from keelfs.base.errors import FsError
from keelfs.base.tasks import keep_running
from keelfs.client.data.data_path import StoreDataPath
from keelfs.client.files.permission import is_lent_root
from keelfs.client.filesystem import FileSystem
from keelfs.client.operations import AttributeOperations, Caller
from keelfs.client.warmup import requests
from keelfs.client.warmup.blocks import Blocks
from keelfs.client.warmup.learning import Learning
from keelfs.client.warmup.loaders import DiskLoader, GroupLoader
from keelfs.client.warmup.requests import NO_CACHE, NO_GROUP, CacheAction, CachedBytes
from keelfs.client.warmup.warmer import DiskWarmer, GroupWarmer

#: These actions take cache space from other users, so only root and the mount's own user may request them.
_PRIVILEGED: Final = frozenset((CacheAction.PIN, CacheAction.EVICT, CacheAction.GROUP_EVICT))


class _Requests:
    """Implements VirtualXattrs."""

    prefix = requests.PREFIX

    def __init__(self, files: FileSystem, attributes: AttributeOperations, *, wants_cache: bool) -> None:
        self.disk: DiskWarmer | None = None
        self.group: GroupWarmer | None = None
        self._files = files
        self._attributes = attributes
        self._wants_cache = wants_cache

    async def answer(self, ino: int, name: bytes, caller: Caller) -> bytes:
        action, offset = requests.parse(name)
        if action in _PRIVILEGED and (caller.uid not in (0, os.geteuid()) or is_lent_root(caller)):
            raise FsError(errno.EPERM)
        # Check read access here too, because the kernel does not check it for the user to whom a grant with `squash` maps the
        # caller.
        if (checking := self._attributes.access(ino, os.R_OK, caller)) is not None:
            await checking
        answer = await self._act(action, ino, offset)
        copies = self._files.copies
        if action is CacheAction.CHECK and not offset and copies is not None:
            answer = answer._replace(copies=int(copies.is_filled(ino)))
        return answer.encode()

    def set(self, ino: int, name: bytes) -> None:
        raise FsError(errno.EOPNOTSUPP)

    async def _act(self, action: CacheAction, ino: int, offset: int) -> CachedBytes:
        copies = self._files.copies
        if copies is not None and action is CacheAction.EVICT:
            copies.evict(ino)
            await copies.removed()
        if action is CacheAction.FINISH:
            if copies is not None:
                await copies.warm(ino)
            return CachedBytes(to_copy=int(copies is not None))
        if (warmer := self.group if action.is_for_group else self.disk) is not None:
            return await warmer.act(action, ino, offset)
        if action.is_for_group:
            raise FsError(NO_GROUP)
        if not self._wants_cache:
            raise FsError(NO_CACHE)
        return CachedBytes()  # a file:// store needs no cache


@contextlib.asynccontextmanager
async def warming(
    files: FileSystem, data: StoreDataPath, attributes: AttributeOperations, *, wants_cache: bool, learns: bool
) -> AsyncIterator[None]:
    """Serve warm-up requests while the context is open, and prefetch if `learns` is set.

    `attributes` checks whether a caller may read a file. `wants_cache` is true if the configured cache size is not 0.
    """
    service, source, cache, settings = data.for_warming()
    clock = LoopClock()
    blocks = Blocks(service, source, settings, files)
    answers = _Requests(files, attributes, wants_cache=wants_cache)
    async with contextlib.AsyncExitStack() as stack:
        group_prefetch = None
        if data.group is not None:
            group = GroupLoader(data.group, 0 if cache is None else cache.limit_bytes, settings, clock)
            stack.push_async_callback(group.close)
            answers.group = GroupWarmer(blocks, group)
            # A member that caches blocks for the group keeps no copies of other members' blocks, so it prefetches into the
            # group.
            if data.group.settings.weight:
                group_prefetch = group
        if cache is not None:
            disk = DiskLoader(cache, source, settings, clock)
            stack.push_async_callback(disk.close)
            answers.disk = DiskWarmer(blocks, disk, files.root)
            keep_running(stack, answers.disk.keep_sweeping(clock))
            if learns:
                data.observer = learning = Learning(files.cache.meta, blocks, group_prefetch or disk, settings, clock)
                stack.push_async_callback(learning.close)
        files.attributes.virtual += (answers,)
        yield
