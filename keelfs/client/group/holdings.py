"""The blocks that this member owns: fetches each one once, for all who ask, and keeps it in the disk cache.

A missing block comes from the next member in its ranking, which owned it before this member joined, or else from the store. If
it cannot be had, the result is None: each reader then asks the store itself, and gets its own error.

A holding is an object followed by its hashes. The owner verifies only the checksums, because a written block arrives before its
digest is committed. So a holding may be forged. Its file has a name that no mount reads as an object, and every reader verifies
it against the digest, even in the owner's own process.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Final

from keelfs.base import buffers
from keelfs.base.buffers import Buffer
from keelfs.base.tasks import BackgroundTasks
from keelfs.client.blocks.block_cache import UNVERIFIED, BlockCache
from keelfs.client.blocks.memory import BlockRef
from keelfs.client.blocks.settings import DataSettings
from keelfs.client.blocks.url_source import Place, UrlSource
from keelfs.client.group.membership import GroupMembership
from keelfs.client.group.peers import Peers
from keelfs.client.group.protocol import Op, Request
from keelfs.client.group.relay import Lingering, Transfer
from keelfs.objects import block
from keelfs.objects.block import BlockCorrupt
from keelfs.objects.object_store import ObjectStore, ObjectStoreError, SecondCopies, UrlNeeded

_LOADS_MAX: Final = 4096  # including those that wait for their turn
_FETCHING_BYTES_MAX: Final = 256 << 20
_RECEIVING_BYTES_MAX: Final = 256 << 20
_FULL_S: Final = 10.0


@dataclass(slots=True, eq=False)
class Load:
    """One block on its way to the disk. The futures are shared: do not cancel them."""

    data: asyncio.Future[Buffer | None]
    is_kept: asyncio.Future[bool]
    is_from_store: bool = False

    @property
    def needs_no_member(self) -> bool:
        """If so, other owners may wait for it without the risk of a cycle."""
        return self.is_from_store or self.data.done()


class Holdings:
    """For the event loop."""

    def __init__(
        self,
        store: ObjectStore,
        settings: DataSettings,
        cache: BlockCache,
        urls: UrlSource | None,
        membership: GroupMembership,
        peers: Peers,
    ) -> None:
        self._cache = cache
        self.fetched_bytes = 0
        self._gets = (store.get, store.get_again if isinstance(store, SecondCopies) else store.get)
        self._objects = settings.objects
        self._urls = urls
        self._membership = membership
        self._peers = peers
        self._loop = asyncio.get_running_loop()
        turns = max(min(settings.requests_max, _FETCHING_BYTES_MAX // settings.block_bytes), 1)
        self._turns = asyncio.Semaphore(turns)
        self._threads = ThreadPoolExecutor(2 * turns, thread_name_prefix="group-fetch")
        self._loads: Lingering[Load] = Lingering()
        self.loading = self._loads.get
        self._tasks = BackgroundTasks()
        self._receiving_bytes = 0
        self._full_until_s = 0.0

    @property
    def is_full(self) -> bool:
        """Whether the disk has just refused a block. Then a small read is not worth fetching a whole one."""
        return self._loop.time() < self._full_until_s

    def holds(self, ref: BlockRef) -> bool:
        """Whether the block is on the disk, or will be soon."""
        load = self.loading(ref)
        is_coming = load is not None and load.needs_no_member and not load.is_kept.done()
        return is_coming or self._cache.holds(self._name(ref))

    def open(self, ref: BlockRef) -> tuple[int, int] | None:
        """A descriptor of the holding's file, which the caller closes, and its size. None if it is not on the disk."""
        opened = self._cache.open(self._name(ref))
        if opened is not None and not 0 < opened[1] - block.hashes_bytes(ref.size) <= block.object_bytes_max(ref.size):
            os.close(opened[0])
            self.drop(ref)
            return None
        return opened

    def drop(self, ref: BlockRef) -> None:
        """Remove a damaged file."""
        self._cache.drop(self._name(ref))

    def load(self, ref: BlockRef, place: Place | None) -> Load:
        """Fetch a block that is not on the disk, unless that is under way or has just happened."""
        return self.loading(ref) or self._begin(ref, lambda load: self._fetch(ref, place, load))

    def reload(self, ref: BlockRef, place: Place | None) -> Load:
        """Replace a copy that a reader has found damaged."""
        load = self.loading(ref)
        if load is None or not load.is_from_store:
            self.drop(ref)
            load = self._begin(ref, lambda load: self._fetch(ref, place, load))
            load.is_from_store = True
        return load

    def warm(self, ref: BlockRef, place: Place | None) -> asyncio.Future[bool]:
        """Whether the block is on the disk in the end. The future is shared."""
        if self._cache.holds(self._name(ref), renew=True):
            done: asyncio.Future[bool] = self._loop.create_future()
            done.set_result(True)
            return done
        if (load := self.loading(ref)) is not None and load.is_kept.done():
            self._loads.drop(ref)
        return self.load(ref, place).is_kept

    def expect(self, ref: BlockRef, arriving: Awaitable[memoryview | None]) -> Load | None:
        """Keep a block that its writer sends. None: it is not wanted."""
        if self._receiving_bytes + ref.size > _RECEIVING_BYTES_MAX or self.is_full or self.loading(ref) or self.holds(ref):
            return None

        async def receive(load: Load) -> bool:
            return await self._publish(ref, load, await self._checked(ref, await arriving))

        def release(_: object) -> None:
            self._receiving_bytes -= ref.size

        self._receiving_bytes += ref.size
        load = self._begin(ref, receive)
        load.is_kept.add_done_callback(release)
        return load

    async def keep(self, ref: BlockRef, parts: Sequence[Buffer]) -> bool:
        """Write a holding to the disk. Returns whether there was room."""
        is_kept = await self._loop.run_in_executor(self._threads, self._cache.put, self._name(ref), parts)
        self._full_until_s = 0.0 if is_kept else self._loop.time() + _FULL_S
        return is_kept

    def evict(self, ref: BlockRef) -> None:
        self._loads.drop(ref)
        self._cache.remove(self._name(ref))

    async def close(self) -> None:
        await self._tasks.close()
        self._threads.shutdown(wait=False, cancel_futures=True)

    def _name(self, ref: BlockRef) -> str:
        return self._objects.key(*ref) + UNVERIFIED

    def _begin(self, ref: BlockRef, work: Callable[[Load], Awaitable[bool]]) -> Load:
        async def run() -> None:
            is_kept = False
            try:
                is_kept = len(self._tasks) <= _LOADS_MAX and await work(load)
            finally:
                if not load.data.done():
                    load.data.set_result(None)
                load.is_kept.set_result(is_kept)
                self._loads.end(ref, load, keep=load.data.result() is not None)

        load = Load(self._loop.create_future(), self._loop.create_future())
        self._loads.begin(ref, load)
        self._tasks.start(run())
        return load

    async def _fetch(self, ref: BlockRef, place: Place | None, load: Load) -> bool:
        async with self._turns:
            data = None if load.is_from_store else await self._from_next(ref, place)
            if data is None:
                load.is_from_store = True
                data = await self._from_store(ref, place)
            return await self._publish(ref, load, data)

    async def _publish(self, ref: BlockRef, load: Load, data: Buffer | None) -> bool:
        """Readers get the block while it is written to the disk."""
        load.data.set_result(data)
        return data is not None and await self.keep(ref, (data,))

    async def _from_next(self, ref: BlockRef, place: Place | None) -> Buffer | None:
        other = next((one for one in self._membership.placement.ranked(ref) if one.key != self._membership.key), None)
        if other is None or not await self._peers.peek(other, Request(Op.HOLDS, ref, place)):
            return None
        request = Request(Op.COPY, ref, place)
        transfer = Transfer(request.answer_bytes_max)
        await self._peers.ask(other, request, transfer, since_s=self._peers.half_spent())
        return await self._checked(ref, transfer.data if transfer.is_complete else None)

    async def _from_store(self, ref: BlockRef, place: Place | None) -> Buffer | None:
        """After damage or a refused URL it tries once more."""
        key, urls = self._objects.key(*ref), self._urls
        run = self._loop.run_in_executor
        if self._cache.holds(key) and (held := await run(self._threads, lambda: self._hashed(key, self._cache.read(key)))):
            return held  # this mount has fetched it for itself
        with contextlib.suppress(ObjectStoreError):
            for get in self._gets:
                if urls is not None and urls.is_used and (place is None or not await urls.for_reading(ref, place)):
                    break
                with contextlib.suppress(UrlNeeded):
                    with self._peers.peer_timeout.own_fetch(ref):
                        data = await run(self._threads, get, key)
                    self.fetched_bytes += len(data)
                    if held := await run(self._threads, self._hashed, key, data):
                        return held
        return None

    def _hashed(self, key: str, data: Buffer | None) -> Buffer | None:
        """The holding for an object, unless that is damaged. Blocks."""
        if data is not None:
            with contextlib.suppress(BlockCorrupt):
                block.check(data, block_id := self._objects.block(key))
                return buffers.joined((data, block.prove(data, block_id).hashes))
        return None

    async def _checked(self, ref: BlockRef, data: memoryview | None) -> Buffer | None:
        """A holding from another member, unless it is damaged."""
        if data is not None:
            stored, block_id = data[: -block.hashes_bytes(ref.size)], self._objects.block(self._objects.key(*ref))
            try:
                await self._loop.run_in_executor(self._threads, block.check, stored, block_id)
            except BlockCorrupt:
                return None
        return data
