"""The write path under failures: store outages and refusals, full buffers, overlapping flushes, and discarded data."""

from __future__ import annotations

import asyncio
import errno
from typing import Any
from unittest.mock import Mock

import pytest

from keelfs.base import buffers
from keelfs.base.errors import FsError
from keelfs.client.attr import Attr
from keelfs.client.blocks.settings import StoreLimits
from keelfs.client.data.uploader import Uploader
from keelfs.objects.codec import Codec
from keelfs.objects.object_store import ObjectDenied, ObjectStoreError, ObjectStoreFull
from keelfs.objects.slices import CHUNK_BYTES
from tests.kit.client.manual_threads import read
from tests.unit.client.data.writing_mount import BLOCK, World
from tests.unit.client.local_slices import INO


async def test_small_writes_are_sent_inline_in_the_commit() -> None:
    world = World()
    file = world.open()
    file.write(10, memoryview(b"x" * 500), True)
    attr: Attr = await world.do(file.flush())
    assert attr.fields.size == 510
    assert world.store.puts == 0
    ((ino, (slice_,), kill_priv),) = world.service.commits
    assert (ino, slice_.pos, slice_.data, kill_priv) == (INO, 10, b"x" * 500, True)
    assert file.mtime_ns == 5
    assert world.service.meta.inode(INO).mtime_ns == 5


async def test_flushing_a_clean_file_commits_nothing() -> None:
    world = World()
    file = world.open()
    assert await world.do(file.flush()) is None
    assert world.service.commits == []
    assert file.close() is None


async def test_the_kill_priv_flag_of_a_write_does_not_carry_over_to_later_commits() -> None:
    world = World()
    file = world.open()
    file.write(0, memoryview(b"a"), True)
    await world.do(file.flush())
    file.write(0, memoryview(b"b"), False)
    await world.do(file.flush())
    assert [kill for _, _, kill in world.service.commits] == [True, False]


async def test_full_blocks_are_uploaded_before_any_flush() -> None:
    world = World()
    file = world.open()
    file.write(0, memoryview(bytes(2 * BLOCK + 5)), False)
    await world.upload(2)
    assert sorted(world.store.objects) == ["vol/chunks/0/0/1_0_65536", "vol/chunks/0/0/1_1_65536"]
    assert world.path.stats()["dirty_bytes"] == 5
    assert world.service.commits == []
    await world.do(file.flush())
    assert len(world.store.objects) == 3


async def test_nothing_is_committed_before_its_objects_are_durable() -> None:
    world = World()
    file = world.open()
    file.write(0, memoryview(bytes(3 * BLOCK)), False)
    flush = asyncio.ensure_future(file.flush())
    await world.upload(2)
    assert world.service.commits == []
    assert not flush.done()
    await world.do(flush)
    assert len(world.service.commits) == 1


async def test_writes_during_a_flush_belong_to_the_next_flush() -> None:
    world = World()
    file = world.open()
    file.write(0, memoryview(b"a" * BLOCK), False)
    flush = asyncio.ensure_future(file.flush())
    await world.settle()
    file.write(0, memoryview(b"b" * 10), False)
    await world.do(flush)
    assert file.dirty
    assert b"".join(await world.do(file.read(0, 12))) == b"b" * 10 + b"aa"
    await world.do(file.flush())
    assert not file.dirty
    assert [slice_.pos for _, slices, _ in world.service.commits for slice_ in slices] == [0, 0]


async def test_a_flush_retries_until_a_store_outage_ends() -> None:
    world = World()
    file = world.open()
    world.store.fail_puts = [ObjectStoreError("refused", transient=True)] * 12
    file.write(0, memoryview(bytes(BLOCK)), False)
    await world.do(file.flush())
    assert sum(world.clock.slept) > 20
    assert world.path.stats()["store_retries"] == 12
    assert len(world.store.objects) == 1
    assert not file.dirty


async def test_a_flush_gives_eio_when_a_store_outage_exceeds_the_timeout() -> None:
    world = World(store=StoreLimits(timeout_s=60.0))
    file = world.open()
    world.store.fail_puts = [ObjectStoreError("refused", transient=True)] * 1000
    file.write(0, memoryview(b"k" * BLOCK), False)
    with pytest.raises(FsError, match="EIO"):
        await world.do(file.flush())
    assert 30 < sum(world.clock.slept) <= 60
    assert file.dirty
    assert b"".join(file.read(0, BLOCK)) == b"k" * BLOCK  # type: ignore[arg-type]  # still readable


@pytest.mark.parametrize(
    ("error", "number"),
    [
        (ObjectStoreFull("full"), errno.ENOSPC),
        (ObjectDenied("no"), errno.EACCES),
        (ObjectStoreError("broken", transient=False), errno.EIO),
    ],
)
async def test_a_refused_upload_fails_the_flush_and_the_next_flush_recovers(error: ObjectStoreError, number: int) -> None:
    world = World()
    file = world.open()
    world.store.fail_puts = [error]
    file.write(0, memoryview(b"k" * BLOCK), False)
    with pytest.raises(FsError) as caught:
        await world.do(file.flush())
    assert caught.value.errno == number
    with pytest.raises(FsError) as refused:
        file.write(BLOCK, memoryview(b"more"), False)
    assert refused.value.errno == number
    await world.do(file.flush())  # nothing is lost: the next flush tries again
    file.write(BLOCK, memoryview(b"more"), False)
    await world.do(file.flush())
    assert world.service.meta.inode(INO).size == BLOCK + 4
    assert world.path.stats()["dirty_bytes"] == 0


async def test_a_refused_commit_keeps_the_data() -> None:
    world = World()
    file = world.open()
    world.service.refuse = errno.EDQUOT
    file.write(0, memoryview(b"k" * BLOCK), True)
    with pytest.raises(FsError, match="EDQUOT"):
        await world.do(file.flush())
    assert file.dirty
    await world.do(file.flush())
    ((_, _, kill_priv),) = world.service.commits
    assert kill_priv
    assert world.store.puts == 1


async def test_the_buffer_is_bounded_and_writers_wait() -> None:
    world = World(buffer_bytes=12 * BLOCK)  # 8 blocks of dirty data
    file = world.open()
    limit = world.settings.dirty_bytes_max
    waiting = None
    for number in range(100):
        waiting = file.write(number * BLOCK, memoryview(bytes(BLOCK)), False)
        if waiting is not None:
            break
    assert waiting is not None
    assert world.path.stats()["dirty_bytes"] == limit + BLOCK
    writer = asyncio.ensure_future(waiting)
    await world.settle()
    assert not writer.done()
    await world.upload(1)
    assert writer.done()
    await world.do(file.flush())
    assert world.path.stats()["dirty_bytes_peak"] == limit + BLOCK
    assert world.path.stats()["dirty_bytes"] == 0


async def test_an_accepted_write_does_not_fail_while_it_waits_for_the_buffer() -> None:
    """Otherwise its caller would believe that the old bytes are still there, and would repeat an append."""
    world = World(buffer_bytes=12 * BLOCK)  # 8 blocks of dirty data
    file = world.open()
    world.store.fail_puts = [ObjectStoreFull("full")]
    waiting = file.write(0, memoryview(b"k" * 11 * BLOCK), False)
    assert waiting is not None
    writer = asyncio.ensure_future(waiting)
    await world.settle()
    await world.upload(1)
    await writer
    with pytest.raises(FsError, match="ENOSPC"):
        file.write(0, memoryview(b"refused"), False)
    await world.do(file.flush())
    assert await read(file, 0, 12 * BLOCK, world.threads) == b"k" * 11 * BLOCK


async def test_a_full_buffer_of_small_files_is_flushed() -> None:
    """No file fills a block, so nothing would be uploaded unless the full buffer forced a flush."""
    world = World(buffer_bytes=12 * BLOCK)
    files = [world.open(INO + number) for number in range(39)]
    for file in files:
        waiting = file.write(0, memoryview(bytes(BLOCK // 2)), False)
        if waiting is not None:
            await world.do(waiting)
    assert world.service.commits
    assert world.path.stats()["dirty_bytes_peak"] <= world.settings.dirty_bytes_max + BLOCK // 2
    await world.do(world.path.close())
    assert len(world.service.commits) == len(files)


async def test_failed_uploads_of_one_file_do_not_block_writes_to_other_files() -> None:
    world = World(buffer_bytes=12 * BLOCK)
    bad, good = world.open(INO), world.open(INO + 1)
    world.store.fail_puts = [ObjectDenied("no")] * 6
    for number in range(6):
        bad.write(number * BLOCK, memoryview(bytes(BLOCK)), False)
    with pytest.raises(FsError):
        await world.do(bad.flush())
    for number in range(30):
        waiting = good.write(number * BLOCK, memoryview(bytes(BLOCK)), False)
        if waiting is not None:
            await world.do(waiting)
    await world.do(good.flush())
    await world.do(bad.close())
    assert world.path.stats()["dirty_bytes"] == 0


async def test_dirty_data_is_committed_within_a_few_seconds() -> None:
    world = World()
    file = world.open()
    file.write(0, memoryview(b"x"), False)
    world.clock.advance(3)
    await world.settle()
    assert file.dirty
    world.clock.advance(3)
    await world.settle()
    assert not file.dirty
    assert len(world.service.commits) == 1
    file.write(0, memoryview(b"y"), False)
    world.clock.advance(7)
    await world.settle()
    assert len(world.service.commits) == 2


async def test_on_commit_receives_the_committed_attributes() -> None:
    world = World()
    commits: list[tuple[Attr, bool]] = []
    world.path.on_commit = lambda attr, moved: commits.append((attr, moved))
    file = world.open()
    file.write(0, memoryview(b"x"), False)
    attr = await world.do(file.flush())
    assert commits == [(attr, False)]


async def test_data_discarded_at_close_leaves_no_objects() -> None:
    world = World()
    file = world.open()
    file.write(0, memoryview(bytes(2 * BLOCK + 7)), False)
    await world.upload(1)
    await world.do(file.close())
    assert world.store.objects == {}
    assert world.service.commits == []
    assert world.path.stats()["dirty_bytes"] == 0
    assert world.path.stats()["open_files"] == 0


@pytest.mark.parametrize("lost", ["before", "after"])
async def test_objects_are_kept_when_the_outcome_of_a_commit_is_unknown(lost: str) -> None:
    """Regression: the objects were deleted with the discarded dirty data, so a commit that had taken effect lost its data."""
    world = World()
    file = world.open()
    file.write(0, memoryview(b"x" * 3 * BLOCK), False)
    world.service.lose = lost
    with pytest.raises(FsError):
        await world.do(file.flush())
    await world.do(file.close())
    assert len(world.store.objects) == 3
    assert await read(world.open(), 0, BLOCK, world.threads) == (b"x" * BLOCK if lost == "after" else b"")
    assert len(world.service.open_numbers) == 1  # it stays unsettled until the session ends


async def test_closing_after_a_refused_commit_leaves_no_objects() -> None:
    world = World()
    file = world.open()
    file.write(0, memoryview(b"x" * 3 * BLOCK), False)
    world.service.refuse = errno.EDQUOT
    with pytest.raises(FsError):
        await world.do(file.flush())
    await world.do(file.close())
    assert (world.store.objects, world.service.open_numbers) == ({}, set())


async def test_truncated_dirty_data_leaves_no_objects() -> None:
    world = World()
    file = world.open()
    file.write(0, memoryview(bytes(2 * BLOCK + 7)), False)
    await world.do(file.truncate(0))
    assert file.size == 0
    assert not file.dirty
    await world.do(world.path.close())
    assert world.store.objects == {}
    assert world.path.stats()["dirty_bytes"] == 0


async def test_disabling_the_commits_of_a_file_fails_a_flush_in_progress() -> None:
    """Otherwise a dead session's writes would be committed in the next session, over data that others have written since."""
    world = World()
    file = world.open()
    file.write(0, memoryview(b"u" * BLOCK), False)
    file.write(3 * BLOCK, memoryview(b"inline"), False)
    flush = asyncio.ensure_future(file.flush())
    await world.settle()  # its upload waits for a thread
    file.stop_commits()
    for attempt in (flush, file.flush()):
        with pytest.raises(FsError, match="EIO"):
            await world.do(attempt)
    assert not world.service.commits
    assert await read(file, 0, 10, world.threads) == b"u" * 10
    await world.do(file.close())
    assert world.store.objects == {}
    # A later open of the file is not affected.
    fresh = world.open()
    fresh.write(0, memoryview(b"new"), False)
    await world.do(fresh.flush())
    assert len(world.service.commits) == 1


async def test_an_interrupted_flush_commits_once() -> None:
    world = World()
    file = world.open()
    gate = asyncio.Event()
    real_commit = world.service.commit

    async def slow(*args: Any, **kwargs: Any) -> Attr:
        await gate.wait()
        return await real_commit(*args, **kwargs)

    world.service.commit = slow  # type: ignore[method-assign]
    file.write(0, memoryview(b"x"), False)
    flush = asyncio.ensure_future(file.flush())
    await world.settle()
    flush.cancel()
    second_flush = asyncio.ensure_future(file.flush())
    await world.settle()
    gate.set()
    await world.do(second_flush)
    assert flush.cancelled()
    assert len(world.service.commits) == 1
    assert not file.dirty


async def test_inline_commits_are_bounded() -> None:
    world = World(inline_bytes=20_000)
    file = world.open()
    for number in range(12):
        file.write(number * 25_000, memoryview(bytes([number + 1]) * 20_000), False)
    await world.do(file.flush())
    assert world.store.puts == 0
    assert [len(slices) for _, slices, _ in world.service.commits] == [3, 3, 3, 3]  # at most 64 KiB each


@pytest.mark.parametrize(("offset", "inline"), [(16 * 512 - 500, True), (16 * 512 - 499, False), (CHUNK_BYTES, False)])
async def test_only_the_start_of_a_file_is_inline(offset: int, inline: bool) -> None:
    world = World()
    file = world.open()
    file.write(offset, memoryview(b"x" * 500), False)
    await world.do(file.flush())
    ((_, (slice_,), _),) = world.service.commits
    assert bool(slice_.data) is inline
    assert world.store.puts == (not inline)


async def test_opens_of_an_inode_share_one_file_object_until_it_is_closed() -> None:
    world = World()
    file = world.open()
    assert world.open() is file
    assert file.close() is None
    assert world.open() is not file


async def test_a_write_beyond_the_maximum_file_size_gives_efbig() -> None:
    world = World()
    file = world.open()
    with pytest.raises(FsError, match="EFBIG"):
        file.write(2**57, memoryview(b"x"), False)


@pytest.fixture
def large(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make even small writes move their block to a large buffer, and fill new buffers with stale bytes."""
    monkeypatch.setattr(buffers, "LARGE_BYTES", 1000)
    monkeypatch.setattr(buffers, "allocate", lambda size: memoryview(bytearray(b"?" * size)))


@pytest.mark.usefixtures("large")
async def test_a_growing_block_never_exposes_stale_bytes_of_its_reused_buffer() -> None:
    world = World()
    file = world.open()
    file.write(0, memoryview(b"a" * 2000), False)
    assert world.path.stats()["dirty_bytes"] == 2000
    file.write(1000, memoryview(b"b" * (BLOCK // 2)), False)
    assert world.path.stats()["dirty_bytes"] == BLOCK
    await world.do(file.truncate(3000))
    file.write(3000, memoryview(b"c"), False)
    file.write(5000, memoryview(b"d"), False)
    expected = b"a" * 1000 + b"b" * 2000 + b"c" + bytes(1999) + b"d"
    assert await read(file, 0, BLOCK, world.threads) == expected
    file.refresh(world.service.set_size(INO, 3000))
    await world.do(file.flush())
    assert await read(file, 0, BLOCK, world.threads) == expected
    assert not any(b"??" in data for data in world.store.objects.values())
    assert world.path.stats()["dirty_bytes"] == 0


@pytest.mark.usefixtures("large")
@pytest.mark.parametrize("size", [0, 100, 20_000, BLOCK, BLOCK + 100])
@pytest.mark.parametrize("end", ["flush", "close"])
async def test_a_large_buffer_is_returned_to_the_budget_after_flush_or_close(size: int, end: str) -> None:
    world = World()
    file = world.open()
    file.write(0, memoryview(b"x" * (BLOCK + 2000)), False)
    await world.do(file.truncate(size))
    if (ending := getattr(file, end)()) is not None:
        await world.do(ending)
    await world.do(world.path.close())
    assert (world.path.transfers.budget.used, world.path.transfers.budget.uploading) == (0, 0)


async def test_only_a_few_blocks_are_encoded_at_a_time_while_the_store_is_slow() -> None:
    """Regression: all dirty blocks were encrypted or copied at once, which doubled the buffer's memory."""
    world = World(buffer_bytes=64 * BLOCK)
    file = world.open()
    file.write(0, memoryview(bytes(40 * BLOCK)), False)
    await world.settle()
    assert len(world.threads.jobs) == world.settings.requests_max // 2 < 40
    await world.do(file.flush())
    assert len(world.store.objects) == 40


async def test_each_attempt_uploads_the_same_bytes() -> None:
    """An earlier attempt may reach the store last, and the digest must still match the object."""
    world = World(codec=Codec(None, lambda _: bytes(32)))
    sent, put = [], world.store.put
    world.store.put = lambda key, parts: (sent.append(b"".join(parts)), put(key, parts))
    world.store.fail_puts = [ObjectStoreError("cut", transient=True)] * 2
    file = world.open()
    file.write(0, memoryview(bytes(BLOCK)), False)
    await world.do(file.flush())
    assert sent == [*world.store.objects.values()] * 3


@pytest.mark.full
async def test_an_unexpected_error_fails_the_upload_and_the_next_flush_repeats_it(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World()
    file = world.open()
    with monkeypatch.context() as patch:
        patch.setattr(Uploader, "put", Mock(side_effect=MemoryError))
        file.write(0, memoryview(bytes(BLOCK)), False)
        await world.settle()
        with pytest.raises(FsError, match="MemoryError"):
            file.write(BLOCK, memoryview(b"x"), False)
        with pytest.raises(FsError, match="MemoryError"):
            await world.do(file.flush())
    assert world.service.commits == []
    await world.do(file.flush())
    assert len(world.store.objects) == len(world.service.commits) == 1
