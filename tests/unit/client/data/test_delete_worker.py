"""The delete worker fails closed: it reports a slice as deleted only after the store has confirmed the deletion."""

from __future__ import annotations

import asyncio
import errno
import random
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from unittest.mock import AsyncMock, Mock

import pytest

from keelfs.base.clock import Timer
from keelfs.base.errors import FsError
from keelfs.base.tasks import BackgroundTasks
from keelfs.client.data.delete_worker import BATCH_SLICES, DeleteWorker
from keelfs.client.session.attachment import Attachment
from keelfs.objects.layout import ObjectNames, Origin
from keelfs.objects.object_store import ObjectDenied, ObjectInfo, ObjectStoreError
from keelfs.protocol.wire import FINISHED_MAX
from keelfs.protos import meta_pb2 as pb
from tests.kit.waiting import until

BLOCK = 1 << 20


class Queue:
    """The service's queue as the worker sees it: an assigned slice is not handed out again until `lapse`."""

    def __init__(self) -> None:
        self.attachment = Attachment(volume_id=9)
        self.dialer = Mock(placement=Mock(sessions=1))
        self.waiting: dict[int, pb.PendingDeletion] = {}
        self.assigned: set[int] = set()
        self.takes = 0
        self.error = 0

    def add(self, slice_id: int, size: int, volume_id: int = 9) -> None:
        self.waiting[slice_id] = pb.PendingDeletion(slice=slice_id, size=size, volume_id=volume_id)

    def lapse(self) -> None:
        self.assigned.clear()

    def read(self, request: pb.Request, /) -> asyncio.Future[pb.Response]:
        self.takes += 1
        limit = request.take_deletes.limit
        assert BATCH_SLICES <= limit <= FINISHED_MAX
        batch = [deletion for deletion in self.waiting.values() if deletion.slice not in self.assigned][:limit]
        self.assigned |= {deletion.slice for deletion in batch}
        return self._answer(pb.Response(pending_deletions=batch))

    def change(self, request: pb.Request, /) -> asyncio.Future[pb.Response]:
        for slice_id in request.finish_deletes.slices:
            del self.waiting[slice_id]
        return self._answer(pb.Response())

    def _answer(self, response: pb.Response) -> asyncio.Future[pb.Response]:
        future: asyncio.Future[pb.Response] = asyncio.get_running_loop().create_future()
        if self.error:
            future.set_exception(FsError(self.error))
        else:
            future.set_result(response)
        return future


class Store:
    url = "test://"

    def __init__(self) -> None:
        self.notes: list[str] = []
        self.calls: list[list[str]] = []
        self.error: Callable[[list[str]], Exception | None] = lambda keys: None

    def list(self, prefix: str) -> Iterator[ObjectInfo]:
        return iter([ObjectInfo(key, 0, 0.0) for key in self.notes if key.startswith(prefix)])

    def delete(self, keys: Iterable[str]) -> None:
        key_list = list(keys)
        self.calls.append(key_list)
        error = self.error(key_list)
        if error is not None:
            raise error


class GatedClock:
    """A clock whose `sleep` blocks until the test sets `go`."""

    def __init__(self) -> None:
        self.slept: list[float] = []
        self.go = asyncio.Event()

    def time(self) -> float:
        return 0.0

    def call_later(self, delay_s: float, call: Callable[[], None], /) -> Timer:
        return asyncio.get_running_loop().call_later(3600, call)

    async def sleep(self, delay_s: float, /) -> None:
        self.slept.append(delay_s)
        await self.go.wait()
        self.go.clear()


class Bench:
    def __init__(self) -> None:
        self.queue, self.store, self.clock = Queue(), Store(), GatedClock()
        self.tasks = BackgroundTasks()
        self.require_undisputed = AsyncMock()
        self.worker = DeleteWorker(
            self.queue,
            self.store,  # type: ignore[arg-type]
            ObjectNames("data"),
            BLOCK,
            self.require_undisputed,
            clock=self.clock,
            rng=random.Random(1),
        )


@pytest.fixture
async def bench() -> AsyncIterator[Bench]:
    bench = Bench()
    yield bench
    await bench.tasks.close()


async def test_a_slice_is_reported_as_deleted_only_after_all_its_objects_are_deleted(bench: Bench) -> None:
    bench.queue.add(1_234_567, 2 * BLOCK + 5)
    bench.queue.add(42, 7)
    bench.tasks.start(bench.worker.run())
    await until(lambda: not bench.queue.waiting)
    assert bench.store.calls == [
        [
            f"data/chunks/1/1234/1234567_0_{BLOCK}",
            f"data/chunks/1/1234/1234567_1_{BLOCK}",
            "data/chunks/1/1234/1234567_2_5",
            "data/chunks/0/0/42_0_7",
        ]
    ]
    await until(lambda: bench.queue.takes == 2)
    assert bench.worker.deleted == 2


async def test_an_idle_worker_sleeps_until_woken(bench: Bench) -> None:
    bench.tasks.start(bench.worker.run())
    await until(lambda: bench.queue.takes == 1)
    bench.queue.add(5, 1)
    bench.worker.wake()
    await until(lambda: not bench.queue.waiting)
    await until(lambda: bench.queue.takes == 3)


async def test_a_store_outage_leaves_deletions_queued_and_is_retried_with_backoff(bench: Bench) -> None:
    bench.store.error = lambda keys: ObjectStoreError("refused", transient=True)
    bench.queue.add(1, 1)
    bench.queue.add(2, 1)
    bench.tasks.start(bench.worker.run())
    for failures in range(1, 5):
        await until(lambda: len(bench.clock.slept) == failures)  # noqa: B023
        assert set(bench.queue.waiting) == {1, 2}
        assert len(bench.store.calls) == failures
        bench.queue.lapse()
        bench.clock.go.set()
    assert all(later > sooner for sooner, later in zip(bench.clock.slept, bench.clock.slept[2:], strict=False))
    await until(lambda: len(bench.clock.slept) == 5)
    bench.store.error = lambda keys: None
    bench.queue.lapse()
    bench.clock.go.set()
    await until(lambda: not bench.queue.waiting)


async def test_one_undeletable_object_does_not_block_other_deletions(bench: Bench) -> None:
    bench.store.error = lambda keys: ObjectDenied("no") if any("/2_" in key for key in keys) else None
    for slice_id in (1, 2, 3):
        bench.queue.add(slice_id, 1)
    bench.tasks.start(bench.worker.run())
    await until(lambda: bench.clock.slept)
    assert set(bench.queue.waiting) == {2}


async def test_an_unexpected_store_exception_leaves_the_deletion_queued(bench: Bench) -> None:
    bench.store.error = lambda keys: RuntimeError("a defect")
    bench.queue.add(1, 1)
    bench.tasks.start(bench.worker.run())
    await until(lambda: bench.clock.slept)
    assert set(bench.queue.waiting) == {1}


async def test_the_worker_retries_after_an_error_of_the_metadata_service(bench: Bench) -> None:
    bench.queue.error = errno.EIO
    bench.queue.add(1, 1)
    bench.tasks.start(bench.worker.run())
    await until(lambda: bench.clock.slept)
    assert bench.store.calls == []
    bench.queue.error = 0
    bench.queue.lapse()
    bench.clock.go.set()
    await until(lambda: not bench.queue.waiting)


async def test_slices_of_another_volume_or_of_impossible_size_are_not_deleted(bench: Bench) -> None:
    bench.queue.add(1, 1, volume_id=8)
    bench.queue.add(2, (64 << 20) + 1)
    bench.queue.add(3, 1)
    bench.tasks.start(bench.worker.run())
    await until(lambda: bench.clock.slept)
    assert bench.store.calls == [["data/chunks/0/0/3_0_1"]]
    assert set(bench.queue.waiting) == {1, 2}


async def test_an_empty_slice_is_reported_as_deleted_without_a_store_request(bench: Bench) -> None:
    bench.queue.add(1, 0)
    bench.tasks.start(bench.worker.run())
    await until(lambda: not bench.queue.waiting)
    assert bench.store.calls == []


async def test_deleting_a_slice_keeps_objects_shared_with_another_volume(bench: Bench) -> None:
    borrowed, own = 1 << 48, 2 << 48
    origins = {1: Origin("other", False), 2: Origin("old", True)}
    worker = DeleteWorker(
        bench.queue,
        bench.store,  # type: ignore[arg-type]
        ObjectNames("data", origins),
        BLOCK,
        AsyncMock(),
        clock=bench.clock,
    )
    bench.store.notes = ["data/shared/ab_10", "data/shared/cd_20", "old/shared/ef_5"]
    for slice_id in (10, 20, 21, borrowed | 1, own | 5, own | 6):
        bench.queue.add(slice_id, 1)
    bench.tasks.start(worker.run())
    await until(lambda: not bench.queue.waiting)
    assert bench.store.calls == [["data/chunks/0/0/21_0_1", "old/chunks/0/0/6_0_1"]]


async def test_an_unparsable_sharing_note_protects_all_objects(bench: Bench) -> None:
    bench.store.notes = ["data/shared/of a newer program"]
    bench.queue.add(10**9, 1)
    bench.tasks.start(bench.worker.run())
    await until(lambda: not bench.queue.waiting)
    assert bench.store.calls == []


async def test_batches_grow_with_the_backlog(bench: Bench) -> None:
    for number in range(1, 3009):
        bench.queue.add(number, 1)
    bench.tasks.start(bench.worker.run())
    await until(lambda: not bench.queue.waiting)
    assert list(map(len, bench.store.calls)) == [64, 128, 256, 512, 1024, 1024]


async def test_nothing_is_deleted_while_the_store_has_another_history(bench: Bench) -> None:
    bench.require_undisputed.side_effect = FsError(errno.EBUSY)
    bench.queue.add(1, 1)
    bench.tasks.start(bench.worker.run())
    await until(lambda: bench.clock.slept)
    assert not bench.store.calls
    assert bench.queue.waiting
