"""Threads that make blocking calls for an event loop.

The data path uses them in place of a ThreadPoolExecutor for two reasons. A call holds the interpreter lock a third as long. And
a thread that hangs on a disk does not keep the process from ending.
"""

from __future__ import annotations

import asyncio
import contextlib
import queue
import threading
from collections import deque
from collections.abc import Callable
from typing import Any, TypeVar, TypeVarTuple

from keelfs.base.log import get_logger

T = TypeVar("T")
Arguments = TypeVarTuple("Arguments")

_log = get_logger(__name__)


class _Worker(threading.Thread):
    pass


def in_worker() -> bool:
    """Whether the calling thread belongs to any Workers."""
    return isinstance(threading.current_thread(), _Worker)


class Workers:
    """Starts up to `most` threads as calls need them. Calls begin in their order. Use the methods on the event loop."""

    def __init__(self, name: str, most: int) -> None:
        self._name = name
        self._most = most
        self._jobs: queue.SimpleQueue[tuple[Callable[..., object], tuple[Any, ...]] | None] = queue.SimpleQueue()
        self._threads: list[threading.Thread] = []
        self._idle: deque[None] = deque()  # counts the idle threads without a lock
        self._is_closed = False

    def run(self, call: Callable[[*Arguments], T], *arguments: *Arguments) -> asyncio.Future[T]:
        """The result of a call. Cancelling the future skips the call if that has not begun."""
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self.send(_complete, future, call, arguments)
        return future

    def send(self, call: Callable[[*Arguments], object], *arguments: *Arguments) -> None:
        """Make a call whose result nobody needs; an exception is logged. Raises RuntimeError after `close`."""
        if self._is_closed:
            raise RuntimeError(f"the {self._name} threads have been stopped")
        if self._idle:
            self._idle.pop()
        elif len(self._threads) < self._most and not self._grow():
            call(*arguments)
            return
        self._jobs.put((call, arguments))

    def close(self) -> None:
        """Let the threads end after the calls that they have been given. Does not wait."""
        self._is_closed = True
        for _ in self._threads:
            self._jobs.put(None)

    def join(self) -> None:
        """After `close`: block until the threads have ended."""
        for thread in self._threads:
            thread.join()

    def _grow(self) -> bool:
        """False if there is no thread at all: the process has too many, or an early release of Python 3.12 is exiting."""
        thread = _Worker(target=self._work, name=self._name, daemon=True)
        with contextlib.suppress(RuntimeError):
            thread.start()
            self._threads.append(thread)
        return bool(self._threads)

    def _work(self) -> None:
        while (job := self._jobs.get()) is not None:
            try:
                job[0](*job[1])
            except Exception:
                _log.exception("a call in the background failed", thread=self._name)
            del job  # free its buffers now: the next job may be long in coming
            if len(self._idle) < self._most:
                self._idle.append(None)


def _complete(future: asyncio.Future[T], call: Callable[..., T], arguments: tuple[Any, ...]) -> None:
    if future.cancelled():
        return
    try:
        outcome: tuple[Callable[[Any], None], object] = future.set_result, call(*arguments)
    except Exception as error:
        outcome = future.set_exception, error
    with contextlib.suppress(RuntimeError):  # the loop is closed
        future.get_loop().call_soon_threadsafe(_unless_done, future, *outcome)
    del outcome, future  # an error's traceback has this frame, and would keep the call's buffers in a cycle


def _unless_done(future: asyncio.Future[Any], settle: Callable[[Any], None], value: object) -> None:
    if not future.done():
        settle(value)
