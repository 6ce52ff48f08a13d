"""Long loops that let the event loop serve requests in between."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Iterable
from typing import Final, TypeVar

_T = TypeVar("_T")

STEP_S: Final = 0.002


async def paced(items: Iterable[_T], clock: Callable[[], float] = time.monotonic) -> AsyncIterator[_T]:
    """Yield the items, and pause after each STEP_S of the caller's work. The state may change between two items."""
    ends_s = clock() + STEP_S
    for item in items:
        if clock() > ends_s:
            await asyncio.sleep(0)
            ends_s = clock() + STEP_S
        yield item
