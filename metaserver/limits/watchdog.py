"""Interrupts a request that blocks the leader's event loop for STALL_S of CPU time, before the stall causes an election.

A timer on the process's CPU time sends SIGPROF. Its handler runs on the event loop's thread, and raises `Stalled` there if the
same request is still running. A request is never blamed for a frozen or starved process, which uses no CPU time, nor for
garbage collection, whose time is subtracted. Interrupting is safe, because such a step only reads the state, and the request is
not in the log yet.

Signals belong to the process, so there is one watchdog. It interrupts nothing outside `watching`.
"""

from __future__ import annotations

import contextlib
import gc
import signal
import threading
import time
from collections.abc import Iterator
from typing import Final

from keelfs.protos import meta_pb2

STALL_S: Final = 0.5  # half of the shortest election time-out
TICK_S: Final = 0.05


class Stalled(BaseException):
    """Interrupts a request that has run for too long. It is a BaseException, so that `except Exception` cannot swallow it."""

    def __init__(self, request: meta_pb2.Request, seconds: float) -> None:
        super().__init__()
        self.request = request
        self.seconds = seconds


class Watchdog:
    """Detects stalled requests. Set `request` while executing one, but only in code that catches `Stalled`."""

    def __init__(self) -> None:
        self.request: meta_pb2.Request | None = None
        self._last_request: meta_pb2.Request | None = None  # the request that was running at the last tick
        self._ticked_s = self._began_s = 0.0
        self._gc_total_s = 0.0  # counts only collections on the main thread
        self._gc_began_s: float | None = None  # None unless a collection is running

    def cpu_s(self) -> float:
        """The CPU time of this thread, without the garbage collector's."""
        # Register lazily rather than on import. Python discards a KeyboardInterrupt in this callback, so a command could miss
        # Ctrl-C.
        if self._on_collection not in gc.callbacks:
            gc.callbacks.append(self._on_collection)
        return time.thread_time() - self._gc_total_s

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Enable the watchdog within this context. Call this only on the main thread."""
        previous_handler = signal.signal(signal.SIGPROF, self._tick)
        self._ticked_s = self.cpu_s()
        signal.siginterrupt(signal.SIGPROF, False)
        signal.setitimer(signal.ITIMER_PROF, TICK_S, TICK_S)
        try:
            yield
        finally:
            signal.setitimer(signal.ITIMER_PROF, 0)
            # Never restore the default action, with which a late SIGPROF would kill the process.
            signal.signal(signal.SIGPROF, previous_handler or signal.SIG_IGN)

    def _on_collection(self, phase: str, _: object) -> None:
        if threading.get_ident() != threading.main_thread().ident:
            return
        if phase == "start":
            self._gc_began_s = time.thread_time()
        elif self._gc_began_s is not None:
            self._gc_total_s += time.thread_time() - self._gc_began_s
            self._gc_began_s = None

    def _tick(self, *_: object) -> None:
        if self._gc_began_s is not None:
            return
        request, now_s = self.request, self.cpu_s()
        # A new request began at most TICK_S after the previous tick, even if a long call has delayed this tick.
        if request is not self._last_request:
            self._last_request, self._began_s = request, self._ticked_s + TICK_S
        self._ticked_s = now_s
        if request is not None and now_s - self._began_s >= STALL_S:
            self._last_request = None
            raise Stalled(request, now_s - self._began_s)


WATCHDOG: Final = Watchdog()
