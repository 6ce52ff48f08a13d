"""Large writes: blocks are uploaded in parallel, and an interrupted upload resumes where it stopped."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterable

import pytest

from keelfs.base.errors import FsError
from keelfs.client.blocks.settings import DataSettings
from keelfs.client.data.data_path import StoreDataPath
from keelfs.objects.object_store import ObjectStoreError
from tests.kit.client.manual_threads import ManualClock, ManualThreads, pump, read
from tests.kit.stores.memory_store import MemoryStore
from tests.kit.waiting import DEADLINE_S, until
from tests.unit.client.local_slices import INO, LocalSlices

BLOCK = 1 << 16
SETTINGS = DataSettings("vol", block_bytes=BLOCK, inline_bytes=512)
DATA = memoryview(os.urandom(20 * BLOCK))


async def encode_blocks(threads: ManualThreads, count: int) -> None:
    """Run the jobs that encode `count` blocks, and wait until their uploads are queued."""
    await until(lambda: len(threads.jobs) == count)
    for _ in range(count):
        threads.step()
    await until(lambda: len(threads.jobs) == count)


async def test_the_blocks_of_several_writers_are_uploaded_concurrently() -> None:
    barrier = threading.Barrier(16, timeout=DEADLINE_S)

    class Store(MemoryStore):
        def put(self, key: str, parts: Iterable[bytes | bytearray | memoryview]) -> None:
            barrier.wait()
            super().put(key, parts)

    service, store = LocalSlices(), Store()
    data = StoreDataPath(store, service, SETTINGS)
    for ino in range(INO, INO + 8):
        data.file(service.attr(ino)).write(0, DATA[: 2 * BLOCK], False)
    assert (await data.close(), store.puts) == (0, 16)


@pytest.mark.parametrize("failures", [30, 100_000], ids=["brief", "beyond the deadline"])
async def test_after_an_outage_no_stored_block_is_sent_again(failures: int) -> None:
    service, store, threads = LocalSlices(), MemoryStore(), ManualThreads()
    data = StoreDataPath(store, service, SETTINGS, clock=ManualClock(), threads=threads)
    file = data.file(service.attr())
    file.write(0, DATA, False)
    await encode_blocks(threads, 20)
    for _ in range(15):
        threads.step()
    assert store.puts == 15
    store.fail_puts = [ObjectStoreError("away", transient=True)] * failures
    if failures > 30:
        with pytest.raises(FsError):
            await pump(file.flush(), threads)
        store.fail_puts = []
    await pump(file.flush(), threads)
    assert store.puts == 20
    assert await read(file, 0, len(DATA), threads) == DATA


async def test_a_crashed_mount_leaves_a_valid_prefix_of_an_unsynced_file() -> None:
    service, store, threads, clock = LocalSlices(), MemoryStore(), ManualThreads(), ManualClock()
    file = StoreDataPath(store, service, SETTINGS, clock=clock, threads=threads).file(service.attr())
    file.write(0, DATA[: 12 * BLOCK], False)
    clock.advance(SETTINGS.flush_after_s + 1)
    await encode_blocks(threads, 12)
    while threads.jobs:
        threads.step()
    await until(lambda: service.commits)
    file.write(12 * BLOCK, DATA[12 * BLOCK :], False)
    await encode_blocks(threads, 8)
    threads.step(7)  # the last block overtakes the others, and the mount dies
    threads = ManualThreads()
    reopened = StoreDataPath(store, service, SETTINGS, clock=ManualClock(), threads=threads).file(service.attr())
    assert reopened.size == 12 * BLOCK
    reopened.write(reopened.size, DATA[reopened.size :], False)
    await pump(reopened.flush(), threads)
    assert store.puts == 21
    assert await read(reopened, 0, len(DATA), threads) == DATA
