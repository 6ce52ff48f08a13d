"""How tests wait: for a condition, with a deadline."""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Callable
from typing import Any, Final

DEADLINE_S: Final = 60.0


async def until(condition: Callable[[], Any], what: str = "the condition") -> None:
    """Return when `condition` returns something true, or an awaitable with such a result."""
    deadline_s = time.monotonic() + DEADLINE_S
    while not (await found if inspect.isawaitable(found := condition()) else found):
        assert time.monotonic() < deadline_s, f"waited {DEADLINE_S} s for {what}"
        await asyncio.sleep(0.002)


def wait_for(
    condition: Callable[[], Any], what: str = "the condition", limit_s: float = DEADLINE_S, *, every_s: float = 0.005
) -> None:
    """The same without an event loop."""
    deadline_s = time.monotonic() + limit_s
    while not condition():
        assert time.monotonic() < deadline_s, f"waited {limit_s} s for {what}"
        time.sleep(every_s)
