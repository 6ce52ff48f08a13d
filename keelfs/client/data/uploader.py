"""Uploads blocks to the object store. Worker threads encode and put them.

Temporary errors of the store are retried with growing pauses until the deadline; writers wait meanwhile and then succeed. A
permanent error becomes the errno that fsync(2) and close(2) return.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import Executor
from typing import TYPE_CHECKING, Any, Final

from keelfs.base.clock import Clock
from keelfs.base.errors import FsError
from keelfs.base.log import get_logger
from keelfs.base.retry import Backoff, RetryPolicy
from keelfs.base.tasks import BackgroundTasks
from keelfs.client.blocks.memory import BlockRef
from keelfs.client.blocks.settings import DataSettings
from keelfs.client.blocks.url_source import RENEWALS_MAX, UrlSource
from keelfs.objects.block import BlockId, Buffer, Proof, prove
from keelfs.objects.durations import Waits
from keelfs.objects.layout import object_key, object_keys
from keelfs.objects.object_store import ObjectDenied, ObjectExists, ObjectStore, ObjectStoreError, ObjectStoreFull, UrlNeeded

if TYPE_CHECKING:
    from keelfs.client.blocks.block_cache import BlockCache
    from keelfs.client.group.cache_group import CacheGroup

_ERRNO: Final[dict[type[ObjectStoreError], int]] = {
    ObjectStoreFull: errno.ENOSPC,
    ObjectDenied: errno.EACCES,
    UrlNeeded: errno.EACCES,
}

_log = get_logger(__name__)


class Uploader:
    def __init__(
        self,
        store: ObjectStore,
        settings: DataSettings,
        cache: BlockCache | None,
        threads: Executor,
        clock: Clock,
        urls: UrlSource | None = None,
        waits: Waits | None = None,
        group: CacheGroup | None = None,
    ) -> None:
        self._group = group
        self._waits = waits or Waits()
        self._urls = urls
        self._store = store
        self._settings = settings
        self._cache = cache
        self._threads = threads
        self._clock = clock
        self._retry_policy = RetryPolicy(0.1, 5.0, jitter=0.5, deadline_s=settings.upload_deadline_s)
        self._background = BackgroundTasks()
        self.uploaded_bytes = 0
        self.retries = 0

    async def put(self, slice_id: int, number: int, payload: Buffer, given_up: Callable[[], bool]) -> bytes:
        """Make a block durable, and return its digest for the commit. Raises FsError if the store refuses, the deadline has
        passed, or `given_up` returns true."""
        wait = self._waits.begin()
        try:
            return await self._retry(slice_id, number, payload, given_up)
        finally:
            self._waits.end(wait)

    async def _retry(self, slice_id: int, number: int, payload: Buffer, given_up: Callable[[], bool]) -> bytes:
        key = object_key(self._settings.volume, slice_id, number, len(payload))
        block_id = BlockId(self._settings.uuid, slice_id, number, len(payload))
        backoff = Backoff(self._retry_policy, clock=self._clock.time)
        while True:
            try:
                digest = await self._attempt(key, payload, block_id)
                self.uploaded_bytes += len(payload)
                return digest
            except ObjectStoreError as error:
                if given_up() or not error.transient or backoff.is_exhausted:
                    _log.error("cannot write to the object store", key=key, error=str(error))
                    raise FsError(_ERRNO.get(type(error), errno.EIO), str(error)) from error
                if not self.retries or self._retry_policy.delay_s(backoff.retries) == self._retry_policy.max_s:
                    _log.warning("the object store accepts no data; trying again", key=key, error=str(error))
                self.retries += 1
                await self._clock.sleep(backoff.next())

    def run_in_background(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a task in the background. Only `settle` waits for it."""
        return self._background.start(work)

    async def settle(self) -> None:
        """Wait for all background tasks."""
        await self._background.wait()

    async def _attempt(self, key: str, payload: Buffer, block_id: BlockId) -> bytes:
        """Raises ObjectStoreError."""
        ref = BlockRef(block_id.slice, block_id.number, block_id.size)
        run = asyncio.get_running_loop().run_in_executor
        parts: Sequence[Buffer] = ()
        for left in reversed(range(RENEWALS_MAX)):
            if self._urls is not None and self._urls.is_used:  # a URL is for an object of one length
                parts = parts or await run(self._threads, self._settings.codec.encode, payload, block_id)
                await self._urls.for_writing(ref, sum(map(len, parts)))
            try:
                parts, proof = await run(self._threads, self._put, key, payload, block_id, parts)
                if self._group is not None:
                    await self._group.offer(ref, (*parts, proof.hashes))
                return proof.digest
            except UrlNeeded:
                if not left:
                    raise
        raise AssertionError("the last attempt returns or raises")

    def _put(self, key: str, payload: Buffer, block_id: BlockId, parts: Sequence[Buffer]) -> tuple[Sequence[Buffer], Proof]:
        parts = parts or self._settings.codec.encode(payload, block_id)
        try:
            self._store.put(key, parts)
        except ObjectExists as exists:  # an earlier attempt may have stored the same payload, encrypted with another key
            if not self._settings.codec.holds(exists.found, block_id, payload):
                raise
            parts = (exists.found,)
            self._store.put(key, parts)  # for a second store
        if self._cache is not None and (self._group is None or not self._group.settings.weight):
            self._cache.add(key, parts)
        return parts, prove(parts, block_id)

    async def discard(self, slice_id: int, size: int) -> None:
        """Remove the objects of a slice that was never committed. A failure leaves garbage, which is harmless."""
        keys = object_keys(self._settings.volume, slice_id, size, self._settings.block_bytes)
        try:
            await asyncio.get_running_loop().run_in_executor(self._threads, self._store.delete, keys)
        except ObjectStoreError as error:
            _log.warning("cannot remove the objects of abandoned data", slice=slice_id, error=str(error))
