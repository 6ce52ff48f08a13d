"""Limits the time for which one identity's calls of the `Meta` service may hold the event loop.

Finding the grant of a deep inode takes milliseconds, and the lane of a session (session/turns.py) paces only what follows.
"""

from __future__ import annotations

import asyncio
import time
from typing import Final

from keelfs.metaserver.admin.call_rules import BATCH_REQUESTS_MAX

#: An ordinary batch begins within this time. Splitting it would cost further frames and log entries.
STEP_S: Final = 0.005


class Pace:
    """Lets requests proceed for only STEP_S in each iteration of the event loop, however many batches they belong to."""

    def __init__(self) -> None:
        self._ends_s: float | None = None
        # An administrator may have thousands of requests. If all woke in every iteration, their time would be quadratic.
        self._awake = asyncio.Semaphore(BATCH_REQUESTS_MAX)

    async def wait(self) -> None:
        """Return in the first iteration that has time left."""
        if self._is_used_up():
            async with self._awake:
                while self._is_used_up():  # noqa: ASYNC110  # it waits for one iteration
                    await asyncio.sleep(0)
        if self._ends_s is None:
            self._ends_s = time.monotonic() + STEP_S
            asyncio.get_running_loop().call_soon(self._end_step)

    def _is_used_up(self) -> bool:
        return self._ends_s is not None and time.monotonic() > self._ends_s

    def _end_step(self) -> None:
        self._ends_s = None
