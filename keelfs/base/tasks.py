"""Helpers for work on the event loop."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Iterable
from concurrent.futures import Future
from typing import Any, TypeVar

T = TypeVar("T")


async def cancel_all(tasks: Iterable[asyncio.Task[Any] | None]) -> None:
    """Cancel the tasks, and wait until they have ended. Their errors are dropped."""
    cancelled = [task for task in tasks if task is not None]
    for task in cancelled:
        task.cancel()
    await asyncio.gather(*cancelled, return_exceptions=True)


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
