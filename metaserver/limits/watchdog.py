"""Interrupts a request that has used STALL_S of CPU time in one step of the leader, before the other nodes elect a new one.

A timer of the process's CPU time sends SIGPROF. Its handler runs on the event loop's thread, and raises `Stalled` there if the
same request is still running. A frozen or starved process uses no CPU time, and the garbage collector's time is left out, so
neither blames a request. Such a step only reads the state, and nothing of the request is in the log yet.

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
    """Not an Exception: no handler on the way may take it for a failure of its own."""

    def __init__(self, request: meta_pb2.Request, seconds: float) -> None:
        super().__init__()
        self.request = request
        self.seconds = seconds


class Watchdog:
    """Set `request` while one is executed, only where `Stalled` is caught."""

    def __init__(self) -> None:
        self.request: meta_pb2.Request | None = None
        self._seen: meta_pb2.Request | None = None  # at the last tick
        self._ticked_s = self._began_s = 0.0
        self._collected_s = 0.0  # by the garbage collector on the main thread
        self._collecting_s: float | None = None  # when it began

    def cpu_s(self) -> float:
        """The CPU time of this thread, without the garbage collector's."""
        # Not on import: Python discards a KeyboardInterrupt in this callback, so a command could miss Ctrl-C.
        if self._on_collection not in gc.callbacks:
            gc.callbacks.append(self._on_collection)
        return time.thread_time() - self._collected_s

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """On the main thread only."""
        before, self._ticked_s = signal.signal(signal.SIGPROF, self._tick), self.cpu_s()
        signal.siginterrupt(signal.SIGPROF, False)
        signal.setitimer(signal.ITIMER_PROF, TICK_S, TICK_S)
        try:
            yield
        finally:
            signal.setitimer(signal.ITIMER_PROF, 0)
            signal.signal(signal.SIGPROF, before or signal.SIG_IGN)  # by default, a late one would end the process

    def _on_collection(self, phase: str, _: object) -> None:
        if threading.get_ident() != threading.main_thread().ident:
            return
        if phase == "start":
            self._collecting_s = time.thread_time()
        elif self._collecting_s is not None:
            self._collected_s += time.thread_time() - self._collecting_s
            self._collecting_s = None

    def _tick(self, *_: object) -> None:
        if self._collecting_s is not None:
            return
        request, now_s = self.request, self.cpu_s()
        if request is not self._seen:  # it began within a tick after the last one, even if a long call has delayed this one
            self._seen, self._began_s = request, self._ticked_s + TICK_S
        self._ticked_s = now_s
        if request is not None and now_s - self._began_s >= STALL_S:
            self._seen = None
            raise Stalled(request, now_s - self._began_s)


WATCHDOG: Final = Watchdog()
