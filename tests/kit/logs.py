"""Captures what a test logs."""

from __future__ import annotations

import threading
from contextlib import AbstractContextManager

import structlog
from structlog.typing import EventDict


def capture_logs() -> AbstractContextManager[list[EventDict]]:
    """The records of this thread, and of threads that start later. Older ones may belong to earlier tests of this process:
    a client that one of them has left behind logs each search for its server."""
    older = set(threading.enumerate()) - {threading.current_thread()}

    def own(logger: object, method: str, record: EventDict) -> EventDict:
        if threading.current_thread() in older:
            raise structlog.DropEvent
        return record

    return structlog.testing.capture_logs([own])
