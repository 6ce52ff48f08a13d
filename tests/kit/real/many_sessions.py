"""Thousands of simulated mounts (bench/sessions/crowd.py) with the certificate that this user's commands would present."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from bench.sessions.crowd import Crowd


@contextlib.contextmanager
def many_sessions(url: str, count: int) -> Iterator[None]:
    """Open `count` sessions. On entry, all are attached, and have sent a mount report or are about to."""
    with Crowd(url, count) as crowd:
        assert crowd.ask("attach") == count
        yield
