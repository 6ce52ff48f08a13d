"""Answers the requests of other members.

Files leave the disk unverified: the reader verifies them, and asks again with FRESH if they are damaged. While a request waits,
WAIT frames show that this member is alive. Shortly before the longest wait of any asker is over, it answers NO.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final, TypeVar

from keelfs.base.buffers import Buffer
from keelfs.client.blocks.memory import BlockRef
from keelfs.client.blocks.settings import DataSettings
from keelfs.client.group import protocol
from keelfs.client.group.channel import Channel, MemberUnfit, in_thread
from keelfs.client.group.holdings import Holdings
from keelfs.client.group.protocol import NO, SMALL_BYTES, WAIT, YES, Kind, Op, Request, data_frame
from keelfs.client.group.relay import Lingering, Transfer, Wave
from keelfs.client.group.rights import Rights
from keelfs.client.group.settings import GroupSettings
from keelfs.objects import block
from keelfs.objects.block import BlockCorrupt
from keelfs.objects.layout import ORIGIN_SHIFT
from keelfs.objects.local_dir import pread_nowait
from keelfs.objects.slices import CHUNK_BYTES

#: Takes an offset and a length, like ObjectStore.get.
Get = Callable[[int, int], Buffer]

_DISK_THREADS: Final = 16
_SENDING_BYTES_MAX: Final = 256 << 20  # in memory; members that do not read their answers would take all of it
_AT_ONCE_MAX: Final = 2  # segments
_DRAIN_S: Final = 0.02  # a copy still takes the network after the socket's buffer has accepted it
_WAVE_S: Final = 1.0  # older relays may have dropped the block

T = TypeVar("T")


def parts_for(request: Request, get: Get) -> list[Buffer]:
    """The bytes of a holding that answer a request. Raises BlockCorrupt, and what `get` raises."""
    if not request.segments:
        return [get(0, request.answer_bytes_max)]
    size, length = request.ref.size, request.end_bytes
    end = get(-length, length)
    return [get(*block.locate(end[: -block.hashes_bytes(size)], size, request.first, request.segments)), end]


def _read_file(fd: int, size: int, may_wait: bool, offset: int, length: int) -> Buffer:
    """Unless it `may_wait`, it raises OSError for bytes that are not in the page cache."""
    start = max(size + offset, 0) if offset < 0 else min(offset, size)
    data = bytearray(min(length, size - start))
    if (os.preadv(fd, (data,), start) if may_wait else pread_nowait(fd, data, start)) < len(data):
        raise BlockingIOError
    return data


def getter(data: Buffer) -> Get:
    """For an object in memory."""
    return lambda offset, length: memoryview(data)[offset:][:length]


class Answers:
    """`holdings`: None if this member has no weight. `receiving`: the blocks that it reads from others."""

    def __init__(
        self,
        data: DataSettings,
        settings: GroupSettings,
        holdings: Holdings | None,
        receiving: Lingering[Transfer],
        rights: Rights,
    ) -> None:
        self._origins = data.objects.origins
        self._block_bytes = data.block_bytes
        self._settings = settings
        self._holdings = holdings
        self._receiving = receiving
        self._rights = rights
        self._loop = asyncio.get_running_loop()
        self._threads = ThreadPoolExecutor(_DISK_THREADS, thread_name_prefix="group-disk")
        self._waves: dict[BlockRef, Wave] = {}
        self._sending_bytes = 0
        self._as_owner: dict[int, Callable[[Holdings, Channel, bytes, Request], Awaitable[None]]] = {
            Op.FETCH: self._fetch,
            **dict.fromkeys((Op.DIRECT, Op.FRESH, Op.COPY), self._send),
            Op.HOLDS: self._holds,
            Op.WARM: self._warm,
            Op.EVICT: self._evict,
            Op.PUT: self._put,
        }

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)

    async def answer(self, channel: Channel, asker: bytes, request: Request) -> None:
        """Raises MemberFailed."""
        op, ref = request.op, request.ref
        if (parts := self._at_once(request)) is not None:
            size = sum(map(len, parts))
            self._sending_bytes += size
            try:
                await channel.send(data_frame(size, size), *parts)
            finally:
                self._sending_bytes -= size
        elif op == Op.PING:
            await channel.send(YES)
        elif op == Op.RELAY:  # the group has given out this block already
            await self._relay(channel, ref)
        elif op not in self._as_owner or self._holdings is None or not self._is_valid(request):
            await channel.send(NO)
        elif op == Op.PUT or self._rights.is_known(ref) or await self._rights.confirm(ref, request.place):
            await self._as_owner[op](self._holdings, channel, asker, request)
        else:
            await channel.send(NO)

    def _at_once(self, request: Request) -> list[Buffer] | None:
        """The answer to a small read from the page cache, by the shortest way. None for any other request."""
        op, ref, _, _, count = request
        holdings = self._holdings
        if op != Op.FETCH or not 0 < count <= _AT_ONCE_MAX or holdings is None or self._sending_bytes >= _SENDING_BYTES_MAX:
            return None
        if not (self._is_valid(request) and self._rights.is_known(ref)) or (opened := holdings.open(ref)) is None:
            return None
        try:
            return parts_for(request, partial(_read_file, *opened, False))
        except (BlockCorrupt, OSError):
            return None
        finally:
            os.close(opened[0])

    def _is_valid(self, request: Request) -> bool:
        ref = request.ref
        if (origin := ref.slice >> ORIGIN_SHIFT) and origin not in self._origins:
            return False
        is_block = 0 < ref.size <= self._block_bytes and ref.number < CHUNK_BYTES // self._block_bytes
        return is_block and request.first + request.segments <= block.segment_count(ref.size)

    async def _fetch(self, holdings: Holdings, channel: Channel, asker: bytes, request: Request) -> None:
        ref = request.ref
        if request.segments or ref.size <= SMALL_BYTES:
            await self._send(holdings, channel, asker, request)
            return
        wave, now_s = self._waves.get(ref), self._loop.time()
        if wave is None or now_s - wave.began_s > _WAVE_S:
            wave = self._waves[ref] = Wave(now_s)
        if (relay := wave.relay_for(asker)) is not None:
            await channel.send(protocol.FRAME.pack(Kind.ELSEWHERE, 0, len(relay)), relay)
            return
        wave.sending += 1
        try:
            await self._send(holdings, channel, asker, request)
        finally:
            self._loop.call_later(_DRAIN_S, self._sent, ref, wave)

    def _sent(self, ref: BlockRef, wave: Wave) -> None:
        wave.sending -= 1
        if not wave.sending and self._waves.get(ref) is wave:
            del self._waves[ref]

    async def _send(self, holdings: Holdings, channel: Channel, _: bytes, request: Request) -> None:
        op, ref = request.op, request.ref
        load = holdings.reload(ref, request.place) if op == Op.FRESH else holdings.loading(ref)
        if load is None:
            if await self._send_from_disk(holdings, channel, request):
                return
            if op != Op.COPY and not (request.segments and holdings.is_full):
                load = holdings.load(ref, request.place)
        may_wait = load is not None and (op != Op.COPY or load.needs_no_member)
        data = await self._wait_for(channel, load.data) if load is not None and may_wait else None
        with self._memory_for(request) as has_room:
            await _send_parts(channel, parts_for(request, getter(data)) if data is not None and has_room else None)

    @contextlib.contextmanager
    def _memory_for(self, request: Request) -> Iterator[bool]:
        """Whether there is room for the answer."""
        size = request.segments * block.SEGMENT_BYTES or request.ref.size
        size = size if self._sending_bytes + size <= _SENDING_BYTES_MAX else 0
        self._sending_bytes += size
        try:
            yield size > 0
        finally:
            self._sending_bytes -= size

    async def _send_from_disk(self, holdings: Holdings, channel: Channel, request: Request) -> bool:
        """False: the block is not there, and nothing was sent."""
        if request.segments or request.ref.size <= SMALL_BYTES:
            with self._memory_for(request) as has_room:
                parts = await self.from_disk(holdings, request) if has_room else None
                if parts is None and has_room:
                    return False
                await _send_parts(channel, parts)
                return True
        if (opened := holdings.open(request.ref)) is None:
            return False
        fd, size = opened
        try:
            await channel.send(data_frame(size, size))
            await channel.send_file(fd, size, self._threads)
        finally:
            os.close(fd)
        return True

    async def from_disk(self, holdings: Holdings, request: Request) -> list[Buffer] | None:
        """The parts of the answer. None if the block is not there."""
        if (opened := holdings.open(request.ref)) is None:
            return None
        try:
            return await self._read_parts(request, *opened)
        except (BlockCorrupt, OSError):
            holdings.drop(request.ref)
            return None
        finally:
            os.close(opened[0])

    async def _read_parts(self, request: Request, fd: int, size: int) -> list[Buffer]:
        try:
            return parts_for(request, partial(_read_file, fd, size, False))
        except OSError:
            return await in_thread(self._threads, parts_for, request, partial(_read_file, fd, size, True))

    async def _relay(self, channel: Channel, ref: BlockRef) -> None:
        transfer, sent = self._receiving.get(ref), 0
        while transfer is not None and not transfer.has_failed:
            if (filled := transfer.filled) > sent:
                await channel.send(data_frame(len(transfer.data), filled - sent), transfer.data[sent:filled])
                sent = filled
                if sent == len(transfer.data):
                    return
            elif not await self._wait_for(channel, transfer.changed()):
                break
        await channel.send(NO)

    async def _holds(self, holdings: Holdings, channel: Channel, _: bytes, request: Request) -> None:
        await channel.send(YES if holdings.holds(request.ref) else NO)

    async def _warm(self, holdings: Holdings, channel: Channel, _: bytes, request: Request) -> None:
        await channel.send(YES if await self._wait_for(channel, holdings.warm(request.ref, request.place)) else NO)

    async def _evict(self, holdings: Holdings, channel: Channel, _: bytes, request: Request) -> None:
        holdings.evict(request.ref)
        await channel.send(YES)

    async def _put(self, holdings: Holdings, channel: Channel, _: bytes, request: Request) -> None:
        arriving: asyncio.Future[memoryview | None] = self._loop.create_future()
        load = holdings.expect(request.ref, asyncio.shield(arriving))
        if load is None:
            await channel.send(NO)
            return
        transfer = Transfer(request._replace(segments=0).answer_bytes_max)
        try:
            await channel.send(YES)
            if await protocol.read_answer(channel, transfer) is not True:
                raise MemberUnfit("it has not sent its block")
        finally:
            arriving.set_result(transfer.data if transfer.is_complete else None)
        await channel.send(YES if await self._wait_for(channel, load.is_kept) else NO)

    async def _wait_for(self, channel: Channel, future: asyncio.Future[T]) -> T | None:
        """The future's result, or None if the asker cannot wait that long."""
        silence_s = self._settings.silence_s
        while not future.done():
            left_s = channel.until_s - silence_s - self._loop.time()
            if left_s <= 0:
                return None
            await asyncio.wait([future], timeout=min(silence_s / 4, left_s))
            if not future.done():
                await channel.send(WAIT)
        return future.result()


def _send_parts(channel: Channel, parts: list[Buffer] | None) -> Awaitable[None]:
    if parts is None:
        return channel.send(NO)
    size = sum(map(len, parts))
    return channel.send(data_frame(size, size), *parts)
