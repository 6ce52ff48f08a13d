"""Finds the process and program of the thread that made a request. This works only while the thread exists."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from contextvars import ContextVar
from typing import Final, NamedTuple

from keelfs.base.bounded import Recent
from keelfs.base.process_ids import id_in_proc

#: The thread on whose behalf the current code runs, or 0 if that is unknown. A driver sets it for each request, and tasks
#: inherit it.
THREAD: Final = ContextVar("thread", default=0)

_THREADS_MAX: Final = 4096
_TRUST_MIN_S, _TRUST_MAX_S = 0.0005, 5.0
_STATUS: Final = re.compile(rb"Name:\t(.*)\n(?:.*\n)*?Tgid:\t(\d+)\n")


class Process(NamedTuple):
    """A caller. `pid` is 0 for the kernel, and for a process in a namespace hidden from the mount. `name` is "" if unknown."""

    pid: int
    name: str


NOBODY: Final = Process(0, "")


def read_process(thread: int) -> Process | None:
    """Return a thread's process, or None if the thread has exited.

    Only `status` is read, because other files in /proc take locks that the thread may hold.
    """
    try:
        fd = os.open(f"/proc/{thread}/status", os.O_RDONLY)
        try:
            match = _STATUS.match(os.read(fd, 256))
        finally:
            os.close(fd)
    except OSError:
        return None
    if match is None:
        return None
    pid = int(match[2])
    # Threads can have their own names, so only the main thread shows the program's.
    return Process(pid, os.fsdecode(match[1])) if pid == thread else read_process(pid)


class ProcessCache:
    """Caches the process of each thread, because reading /proc costs as much as a request.

    The entry of a new thread expires sooner, because that thread is likely to exec.
    """

    def __init__(self, read: Callable[[int], Process | None] = read_process) -> None:
        self._read = read
        self._known: Recent[int, tuple[Process, float, float]] = Recent(_THREADS_MAX)  # process, first seen, expiry

    def of(self, thread: int, now_s: float) -> Process:
        if not thread:
            return NOBODY
        process, first_s, until_s = self._known.get(thread) or (Process(thread, ""), now_s, now_s)
        if now_s >= until_s:
            process = self._read(id_in_proc(thread)) or process
            trust_s = min(max(4 * (now_s - first_s), _TRUST_MIN_S), _TRUST_MAX_S)
            self._known.put(thread, (process, first_s, now_s + trust_s))
        return process
