"""Ends processes: this one's children, and others by their number."""

from __future__ import annotations

import contextlib
import os
import select
import signal
import subprocess
import time
from collections.abc import Iterable
from types import FrameType
from typing import Final

from keelfs.base.errors import ClientError
from keelfs.base.pidfd import pidfd_open

_STOP_TIMEOUT_S: Final = 60.0
STOP_S: Final = 90.0  # longer, because a supervisor first waits for its children


def interrupt(_signal: int, _frame: FrameType | None) -> None:
    """A signal handler that ends the process as Ctrl-C does."""
    raise KeyboardInterrupt


def stop_child(child: subprocess.Popen[bytes] | None) -> None:
    """Send SIGTERM, and after a minute SIGKILL. Returns when the process has ended."""
    if child is None or child.poll() is not None:
        return
    child.send_signal(signal.SIGTERM)
    try:
        child.wait(_STOP_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        child.kill()
        child.wait()


def end(pids: Iterable[int]) -> None:
    """Send SIGTERM to all processes, and wait. Raises ClientError if one does not end."""
    with contextlib.ExitStack() as stack:
        waiting = {}
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                fd = pidfd_open(pid)
                stack.callback(os.close, fd)
                os.kill(pid, signal.SIGTERM)
                waiting[fd] = pid
        until = time.monotonic() + STOP_S
        while waiting:
            ready, _, _ = select.select(list(waiting), [], [], max(until - time.monotonic(), 0))
            if not ready:
                raise ClientError(f"process {next(iter(waiting.values()))} does not stop; see its log, or kill it")
            for fd in ready:
                del waiting[fd]
