"""How tests wait: for a condition, with a deadline. tests/repository/test_tidy.py forbids sleeping anywhere else."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import re
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, TypeVar

DEADLINE_S: Final = 60.0
_PAUSE_MAX_S: Final = 0.2

T = TypeVar("T")


async def until(condition: Callable[[], Any], what: str = "the condition") -> Any:
    """The first true result of `condition`, which may return an awaitable."""
    deadline_s = time.monotonic() + DEADLINE_S
    while not (found := await found if inspect.isawaitable(found := condition()) else found):
        assert time.monotonic() < deadline_s, f"waited {DEADLINE_S} s for {what}"
        await asyncio.sleep(0.002)
    return found


def wait_for(
    condition: Callable[[], T | None], what: str = "the condition", limit_s: float = DEADLINE_S, *, every_s: float = 0.005
) -> T:
    """The same without an event loop. A costly condition is asked less often, to leave the CPU to what it waits for."""
    deadline_s = time.monotonic() + limit_s
    while True:
        began_s = time.monotonic()
        if found := condition():
            return found
        now_s = time.monotonic()
        assert now_s < deadline_s, f"waited {limit_s} s for {what}"
        time.sleep(max(every_s, min(2 * (now_s - began_s), _PAUSE_MAX_S)))


def let_pass(seconds: float, why: str) -> None:
    """Sleep where time is the test's input: a fault lasts, a load is paced, or nothing may happen for a while.

    The test must still pass if this takes much longer. `why` is for the reader.
    """
    time.sleep(seconds)


async def let_pass_async(seconds: float, why: str) -> None:
    """The same on an event loop."""
    await asyncio.sleep(seconds)


def waits_for_fuse(pid: int) -> bool:
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has ended
            if re.search("request_wait_answer|fuse_simple_request", (thread / "stack").read_text()):
                return True
    return False
