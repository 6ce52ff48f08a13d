"""The program of a data process: its arguments are the descriptors of its control socket and of its channels.

It has no session with the metadata service, and keeps no payload. It reads through its own disk tier and store tier, and
repeats no request that has failed. It reports no errors: the mount then fetches the block itself, and meets them.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import sys
import threading
from pathlib import Path

import uvloop

from keelfs.base.buffers import pool_freed_buffers
from keelfs.base.clock import LoopClock
from keelfs.base.errors import ClientError, FsError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.log import log_as_library
from keelfs.base.tasks import in_daemon_thread
from keelfs.base.workers import Workers
from keelfs.client.blocks.block_cache import BlockCache
from keelfs.client.blocks.cache_settings import CacheSettings
from keelfs.client.blocks.disk_tier import DiskTier
from keelfs.client.blocks.memory import BlockMemory, BlockRef
from keelfs.client.blocks.store_requests import StoreRequests
from keelfs.client.blocks.store_tier import StoreTier
from keelfs.client.blocks.tier import Fetch, Found, Span, Tier
from keelfs.client.data.processes.protocol import ANSWER, READY, REQUEST, Setup, Source
from keelfs.client.data.volume_store import VolumeStore
from keelfs.objects.block import BlockId
from keelfs.objects.codec import Segments
from keelfs.objects.key_source import forbid_core_dumps
from keelfs.objects.object_store import ObjectStoreError


class _Blocks:
    """The tiers of this process. `at_once`: how many blocks the mount asks for at a time."""

    def __init__(self, setup: Setup, cache: BlockCache | None, at_once: int) -> None:
        settings, clock = setup.data, LoopClock()
        self._objects, self._patience_s = settings.objects, setup.patience_s
        self._keys: dict[BlockId, bytes | None] = {}  # of the blocks that are being fetched
        settings.codec.data_key = self._keys.__getitem__
        requests = StoreRequests(Workers("fetch", 2 * at_once), clock, at_once=at_once, timeout_s=0)
        store = StoreTier(VolumeStore(setup.volume), settings, requests)
        # A disk tier's queued writes take a quarter of its memory. So they get half of the buffer, and fetches the rest.
        self._disk = None if cache is None else DiskTier(cache, store, settings, BlockMemory(2 * setup.buffer_bytes), clock)
        self._tier: Tier = self._disk or store

    async def read(self, ref: BlockRef, key: bytes | None) -> Found | None:
        block_id = self._objects.block(self._objects.key(*ref))
        self._keys[block_id] = key
        try:
            async with asyncio.timeout(self._patience_s):  # noqa: TID251  # no operation runs this
                return await self._tier.read(Fetch(ref, Span(0, ref.size), None))
        except (ClientError, FsError, ObjectStoreError, TimeoutError, KeyError):  # KeyError: a twin fetch has ended first
            return None
        finally:
            self._keys.pop(block_id, None)

    async def close(self) -> None:
        if self._disk is not None:
            await self._disk.close()


def _answer_all(channel: socket.socket, blocks: _Blocks, loop: asyncio.AbstractEventLoop) -> None:
    """In a thread, until the mount closes the socket. A bug closes it too, and the mount then replaces this process."""
    with channel, contextlib.suppress(ConnectionError):
        while len(request := channel.recv(REQUEST.size, socket.MSG_WAITALL)) == REQUEST.size:
            *ref, is_encrypted, key = REQUEST.unpack(request)
            reading = blocks.read(BlockRef(*ref), key if is_encrypted else None)
            _answer(channel, asyncio.run_coroutine_threadsafe(reading, loop).result())


def _answer(channel: socket.socket, found: Found | None) -> None:
    if found is None:
        channel.sendall(ANSWER.pack(Source.NONE, 0))
        return
    assert not isinstance(found.stored, Segments)
    source = Source.STORE if found.is_from_store else Source.DISK
    channel.sendall(ANSWER.pack(source, len(found.stored or b"")))
    channel.sendall(found.payload)


async def _serve(setup: Setup, control: socket.socket, channels: list[socket.socket]) -> None:
    cache = None
    if setup.cache_directories:
        directories = tuple(map(Path, setup.cache_directories))
        cache = BlockCache(CacheSettings(directories, setup.cache_limit_bytes, setup.cache_free_share), setup.cache_identity)
        await cache.start()
    blocks = _Blocks(setup, cache, len(channels))
    for channel in channels:
        threading.Thread(target=_answer_all, args=(channel, blocks, asyncio.get_running_loop()), daemon=True).start()
    with contextlib.suppress(ConnectionError):  # the mount has ended meanwhile
        control.sendall(READY)
        await in_daemon_thread(lambda: control.recv(1))
    await blocks.close()
    os._exit(ExitCode.OK)  # threads may hang on a disk or in the store's client


def main(descriptors: list[str]) -> None:
    forbid_core_dumps()  # data keys may come, and exec has undone the mount's own protection
    log_as_library()
    control, *channels = (socket.socket(fileno=int(number)) for number in descriptors)
    if not (line := control.makefile("rb").readline()).endswith(b"\n"):
        os._exit(ExitCode.OK)  # the mount has ended meanwhile
    try:
        setup = Setup.decode(line)
        pool_freed_buffers(setup.buffer_bytes)
        uvloop.run(_serve(setup, control, channels))
    except (ClientError, ObjectStoreError) as error:
        sys.exit(f"a data process cannot start: {error}")


if __name__ == "__main__":
    main(sys.argv[1:])
