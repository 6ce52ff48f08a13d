"""Writes checkpoints: decides when changes in memory go to disk, and notifies the server of overload and full disks.

It owns the timer, the one worker thread that writes, and the result of the last attempt.

Rules
 - New changes collect in memory, in the *hot layer* (layered.py). If there is anything to write, a checkpoint starts every
   `interval_s`, or as soon as the hot layer exceeds a soft limit. Only one checkpoint runs at a time; entries applied meanwhile
   go into a new hot layer.
 - After each checkpoint, `on_durable(index)` is called on the event loop: the log may be trimmed up to there.
 - Above a hard limit the server delays new operations with `below_limit`.
 - A full disk (StoreFull) sets `full` but does not stop the server. The layers stay in memory, and each interval tries again
   with the newer changes merged in (files created and deleted meanwhile need no space any more). While `full` is set, the
   server refuses operations that need disk space. Operations that free space continue, and their changes wait in memory, up to
   the hard limit.
 - The changelog (`beside`) is made durable before the state. So after a crash, the changelog has the records of all entries
   that the state includes.
 - Nothing is written while the store's state is replaced (`paused`).
 - Any other failure is final: `on_failed(error)` is called once, nothing more is written, and waiters get the error.

Everything here runs on the event loop, except LayeredStore.write_frozen.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Final, Protocol

from keelfs.base.clock import Alarm, Clock
from keelfs.base.tasks import BackgroundTasks
from keelfs.metaserver.store.errors import StoreError, StoreFull
from keelfs.metaserver.store.layered import LayeredStore
from keelfs.raft.consensus.timing import waiting_clock

#: The default fraction of the hard limits that background work may fill. More would make checkpoints long, which slows the
#: event loop.
_BACKGROUND_SHARE: Final = 0.25


@dataclass(frozen=True, slots=True)
class CheckpointBounds:
    """The soft limits at which a checkpoint starts, and the hard limits at which new operations are delayed.

    Both apply to the changes that wait in memory (see Overlay.memory_bytes). The soft limits keep a checkpoint to about 10 ms
    of work for the worker thread. The hard limits bound the server's memory.
    """

    interval_s: float = 1.0
    soft_keys: int = 20_000
    soft_bytes: int = 16 << 20
    hard_keys: int = 200_000
    hard_bytes: int = 96 << 20


class CompanionData(Protocol):
    """Data that grows with the state and must be durable before it, such as the changelog.

    A checkpoint calls `freeze` on the event loop, `write` in the worker thread, and then `written` on the event loop. After a
    failed `write`, `freeze` may be called again.
    """

    @property
    def pending_bytes(self) -> int: ...

    def freeze(self) -> None: ...

    def write(self) -> None:
        """Write the frozen data durably. Raises StoreError."""

    def written(self) -> None: ...


class Checkpointer:
    def __init__(
        self,
        store: LayeredStore,
        *,
        on_durable: Callable[[int], None],
        on_failed: Callable[[StoreError], None],
        bounds: CheckpointBounds = CheckpointBounds(),
        clock: Clock | None = None,
        beside: CompanionData | None = None,
    ) -> None:
        self._store = store
        self._bounds: Final = bounds
        self._on_durable = on_durable
        self._on_failed = on_failed
        self._beside = beside
        self._worker = ThreadPoolExecutor(max_workers=1, thread_name_prefix="checkpoint")
        self._one_at_a_time = asyncio.Lock()
        self._due = asyncio.Event()
        self._interval = Alarm(self._due.set, clock)
        self._progress = asyncio.Event()
        self._tasks = BackgroundTasks()
        self._failed: StoreError | None = None
        self._full: StoreFull | None = None
        self._closing = False
        self._began_s: float | None = None  # when the running checkpoint began, by `waiting_clock`
        self._last_wait_s = 0.0

    @property
    def wait_s(self) -> float:
        """The running checkpoint's wait for the disk, or the previous checkpoint's if that was longer. 0 if none is running."""
        return 0.0 if self._began_s is None else max(waiting_clock() - self._began_s, self._last_wait_s)

    @property
    def full(self) -> bool:
        """Whether the last attempt found the disk full."""
        return self._full is not None

    @property
    def full_reason(self) -> str:
        return str(self._full) if self._full is not None else ""

    @property
    def failed(self) -> StoreError | None:
        return self._failed

    @property
    def overloaded(self) -> bool:
        """Whether the changes in memory exceed the hard limits."""
        return self._above(1)

    def _above(self, share: float) -> bool:
        """Whether the changes in memory exceed this share of the hard limits."""
        store = self._store
        waiting_bytes = store.dirty_bytes + (self._beside.pending_bytes if self._beside is not None else 0)
        return store.dirty_keys > share * self._bounds.hard_keys or waiting_bytes > share * self._bounds.hard_bytes

    def start(self) -> None:
        self._tasks.start(self._run(), "checkpointer")

    def nudge(self) -> None:
        """Start a checkpoint if a soft limit is exceeded. Call this after entries were applied; it costs almost nothing."""
        store = self._store
        if self._full is not None:
            return  # only the timer tries again: a full disk under load must not become a busy loop
        bounds, beside = self._bounds, self._beside
        beside_bytes = beside.pending_bytes if beside is not None else 0
        if store.hot_keys > bounds.soft_keys or max(store.hot_bytes, beside_bytes) > bounds.soft_bytes:
            self._due.set()

    async def below_limit(self) -> None:
        """Wait until the changes in memory are below the hard limits. Raises StoreFull if a full disk prevents that."""
        while self.overloaded:
            if self._failed is not None:
                raise self._failed
            if self._full is not None:
                raise self._full
            self._due.set()
            self._progress.clear()
            await self._progress.wait()

    async def wait_for_capacity(self, share: float = _BACKGROUND_SHARE) -> None:
        """Delay background work until the next checkpoint, if the changes in memory exceed `share` of the hard limits.

        It waits for one checkpoint at most, because clients alone can keep the changes above that level. It does not wait if
        the disk is full.
        """
        if self._above(share) and self._failed is None and self._full is None:
            self._due.set()
            self._progress.clear()
            await self._progress.wait()

    async def checkpoint_now(self) -> int:
        """Make everything applied before the call durable, and return its index. Raises StoreFull, StoreError.

        Cancelling the caller does not cancel the checkpoint, because the worker thread cannot be stopped.
        """
        error = await asyncio.shield(self._tasks.start(self._attempt()))
        if error is not None:
            raise error
        return self._store.index_durable

    @asynccontextmanager
    async def paused(self) -> AsyncIterator[None]:
        """Hold back checkpoints inside this context, after waiting for a running one. Calling `checkpoint_now` inside would
        wait forever."""
        async with self._one_at_a_time:
            try:
                yield
            finally:
                if self._store.is_clean:
                    self._full = None  # a new state has replaced the changes that did not fit
                self._progress.set()

    async def close(self) -> None:
        """Write a last checkpoint and stop the thread. The store stays open. Never raises: changes that could not be written
        are in the log, and `full_reason` or `failed` has the reason."""
        self._closing = True
        self._due.set()
        await self._tasks.wait()
        await self._attempt()
        self._worker.shutdown()

    async def _run(self) -> None:
        while not self._closing and self._failed is None:
            self._interval.set(self._bounds.interval_s)
            try:
                await self._due.wait()
            finally:
                self._interval.cancel()
            self._due.clear()
            if not self._closing:
                await self._attempt()

    async def _attempt(self) -> StoreError | None:
        """Write one checkpoint if there is anything to write. Returns the error if it failed."""
        async with self._one_at_a_time:
            if self._failed is not None or self._store.is_clean:
                return self._failed
            self._began_s = began_s = waiting_clock()
            try:
                await self._checkpoint()
            except StoreFull as e:
                self._full = e
                return e
            except StoreError as e:
                return self._fail(e)
            except Exception as e:  # a bug; it must stop the server like a broken disk, not only this task
                failure = StoreError(f"the checkpoint failed: {type(e).__name__}: {e}")
                failure.__cause__ = e
                return self._fail(failure)
            finally:
                self._began_s, self._last_wait_s = None, waiting_clock() - began_s
                self._progress.set()
            return None

    async def _checkpoint(self) -> None:
        store = self._store
        if store.is_frozen:
            store.refreeze()
        else:
            store.freeze()
        loop, beside = asyncio.get_running_loop(), self._beside
        if beside is not None:
            beside.freeze()
            await loop.run_in_executor(self._worker, beside.write)
            beside.written()
        await loop.run_in_executor(self._worker, store.write_frozen)
        dropped = store.checkpointed()
        self._full = None
        self._worker.submit(dropped.dissolve)
        # The log may be trimmed only now. Until the checkpoint is durable, a crash needs those entries for its replay.
        self._on_durable(store.index_durable)

    def _fail(self, error: StoreError) -> StoreError:
        self._failed = error
        self._on_failed(error)
        return error
