"""Waiting for an asyncio.Event, for a limited time. These functions need a task, so operations must not use them (eager.py)."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable


async def wait_at_most(event: asyncio.Event, limit_s: float) -> None:
    """Return when the event is set, or after `limit_s`."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(limit_s):  # noqa: TID251  # operations may not import this module
            await event.wait()


class News(asyncio.Event):
    """An event that never stays set."""

    def tell(self) -> None:
        """Wake those that wait now, and nobody who comes later."""
        self.set()
        self.clear()

    async def until(self, is_done: Callable[[], bool], limit_s: float | None = None) -> None:
        """Return when `is_done()`, which is asked again after each `tell`, or after `limit_s`."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(limit_s):  # noqa: TID251  # operations may not import this module
                while not is_done():
                    await self.wait()
