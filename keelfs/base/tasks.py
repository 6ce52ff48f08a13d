"""Tasks on the event loop: how to own them, and how to end them."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator
from concurrent.futures import Future
from contextlib import AsyncExitStack
from functools import partial
from typing import Any, Self, TypeVar

T = TypeVar("T")
K = TypeVar("K")
F = TypeVar("F", bound=asyncio.Future[Any])


class BackgroundTasks:
    """Owns tasks until they end: the event loop refers to its tasks only weakly. Unlike in a TaskGroup, a task that fails ends
    no other task. Its error goes to the loop's exception handler, which logs it. Leaving `async with` closes them.

    Prefer this to a bare task: cancelling one that has failed already discards its error without a word.

    `awaited`: somebody awaits each task and handles its error, so it is not reported here.
    """

    def __init__(self, *, awaited: bool = False) -> None:
        self._tasks: set[asyncio.Future[Any]] = set()
        self._awaited = awaited

    def __len__(self) -> int:
        return len(self._tasks)

    def __iter__(self) -> Iterator[asyncio.Future[Any]]:
        return iter(self._tasks)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    @property
    def is_busy(self) -> bool:
        """Whether a task has yet to end. One that has ended counts in `len` until the loop's next iteration."""
        return not all(task.done() for task in self._tasks)

    def start(self, work: Coroutine[Any, Any, T], name: str | None = None) -> asyncio.Task[T]:
        return self.add(asyncio.get_running_loop().create_task(work, name=name))

    def add(self, task: F) -> F:
        """Own a task that exists already, and return it."""
        self._tasks.add(task)
        task.add_done_callback(self._ended)
        return task

    def cancel(self) -> None:
        for task in self._tasks:
            task.cancel()

    async def wait(self) -> None:
        """Wait until no task is left, including those that start meanwhile. Cancelling the wait cancels no task."""
        while self._tasks:
            await asyncio.wait(self._tasks)

    async def close(self) -> None:
        """Cancel the tasks, and wait until they have ended."""
        await cancel_all(self._tasks)

    def _ended(self, task: asyncio.Future[Any]) -> None:
        self._tasks.discard(task)
        if not self._awaited and not task.cancelled() and (error := task.exception()) is not None:
            task.get_loop().call_exception_handler({"message": "a background task failed", "exception": error, "future": task})


class SharedTasks(dict[K, asyncio.Task[T]]):
    """The running tasks by key, for work that must not run twice at a time. Only those who await a task learn of its error."""

    def start(self, key: K, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        assert key not in self
        task = self[key] = asyncio.create_task(work)
        task.add_done_callback(partial(self._ended, key))
        return task

    def _ended(self, key: K, task: asyncio.Task[T]) -> None:
        del self[key]
        if not task.cancelled():
            task.exception()


def keep_running(stack: AsyncExitStack, work: Coroutine[Any, Any, object]) -> None:
    """Run `work` in the background until the stack unwinds."""
    stack.push_async_exit(tasks := BackgroundTasks())
    tasks.start(work)


async def run_together(works: Iterable[Coroutine[Any, Any, object]]) -> None:
    """Run each in a task, and wait for all. The first error cancels the others, and is raised as it is, not in a group."""
    tasks = [asyncio.create_task(work) for work in works]
    try:
        await asyncio.gather(*tasks)
    except BaseException:
        await cancel_all(tasks)
        raise


async def cancel_all(tasks: Iterable[asyncio.Future[Any] | None]) -> None:
    """Cancel the tasks, and wait until they have ended. Their errors are dropped."""
    cancelled = [task for task in tasks if task is not None]
    for task in cancelled:
        task.cancel()
    await asyncio.gather(*cancelled, return_exceptions=True)


async def on_own_stack(work: Coroutine[Any, Any, T]) -> T:
    """Await a recursive call in a task, which has its own stack: a tree can be deeper than Python's recursion limit allows."""
    return await asyncio.create_task(work)


async def result_of(found: T | Awaitable[T]) -> T:
    """For calls that return their result at once if they need not wait."""
    return await found if isinstance(found, Awaitable) else found


def in_daemon_thread(function: Callable[[], T]) -> asyncio.Future[T]:
    """Like asyncio.to_thread, but the interpreter does not wait for the thread at exit."""
    outcome: Future[T] = Future()
    outcome.set_running_or_notify_cancel()

    def run() -> None:
        try:
            outcome.set_result(function())
        except Exception as error:
            outcome.set_exception(error)

    try:
        threading.Thread(target=run, name="keelfs-call", daemon=True).start()
    except RuntimeError:  # early releases of Python 3.12 start no thread at exit
        run()
    return asyncio.wrap_future(outcome)
