"""Waits for an asyncio.Event with a timeout.

The timeout needs a current task. File system operations start without a task (eager.py), so they must not use this module.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable


async def wait_at_most(event: asyncio.Event, limit_s: float) -> None:
    """Return when the event is set, or after `limit_s`."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(limit_s):  # noqa: TID251  # operations must not import this module
            await event.wait()


class Notifier(asyncio.Event):
    """An edge-triggered event, which never stays set."""

    def notify_all(self) -> None:
        """Wake all current waiters. Later waiters block until the next call."""
        self.set()
        self.clear()

    async def until(self, is_done: Callable[[], bool], limit_s: float | None = None) -> None:
        """Wait until `is_done()` is true, rechecking after each `notify_all`. Return after `limit_s` at the latest."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(limit_s):  # noqa: TID251  # operations must not import this module
                while not is_done():
                    await self.wait()
