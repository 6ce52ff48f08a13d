"""Limits all passes together to a share of the leader's event loop."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Iterable
from typing import Final, TypeVar

_T = TypeVar("_T")

SHARE: Final = 0.2
STEP_S: Final = 0.0005
_REST_MAX_S: Final = 1.0


class LoopShare:
    """Makes its users rest after their work, one after the other. So all together get the share that one alone would."""

    def __init__(self) -> None:
        self._resting = asyncio.Lock()

    async def rest(self, worked_s: float) -> None:
        async with self._resting:
            await asyncio.sleep(min(worked_s / SHARE, _REST_MAX_S))

    async def paced(self, items: Iterable[_T]) -> AsyncIterator[_T]:
        """Yield the items, and rest after each step. All CPU time of the loop counts until the caller asks for the next item,
        because the loop applies the caller's operations meanwhile. So passes also slow down on a busy leader."""
        began_s, cpu_s = time.monotonic(), time.thread_time()
        for item in items:
            yield item
            if time.monotonic() - began_s > STEP_S:
                await self.rest(time.thread_time() - cpu_s)
                began_s, cpu_s = time.monotonic(), time.thread_time()
        await self.rest(time.thread_time() - cpu_s)
