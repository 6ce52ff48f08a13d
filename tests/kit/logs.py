"""Captures what a test logs."""

from __future__ import annotations

import threading
from contextlib import AbstractContextManager

import structlog
from structlog.typing import EventDict


def capture_logs() -> AbstractContextManager[list[EventDict]]:
    """Capture the log records of this thread, and of threads that start later.

    Older threads are ignored, because they may belong to earlier tests. For example, a leftover client logs each attempt to
    find its server.
    """
    older_threads = set(threading.enumerate()) - {threading.current_thread()}

    def drop_older_threads(logger: object, method: str, record: EventDict) -> EventDict:
        if threading.current_thread() in older_threads:
            raise structlog.DropEvent
        return record

    return structlog.testing.capture_logs([drop_older_threads])
