"""Long loops that let the event loop serve requests in between."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Iterable
from contextlib import nullcontext
from typing import Final, TypeVar

_T = TypeVar("_T")

STEP_S: Final = 0.002


async def paced(items: Iterable[_T], *, turns: asyncio.Lock | None = None) -> AsyncIterator[_T]:
    """Yield the items, and pause after each STEP_S of the caller's work. The state may change between two items.

    Loops with the same `turns` take their steps in turn, so that many delay a request no more than one."""
    ends_s = time.monotonic() + STEP_S
    for item in items:
        if time.monotonic() > ends_s:
            async with turns or nullcontext():
                await asyncio.sleep(0)
            ends_s = time.monotonic() + STEP_S
        yield item
