"""A clock that can be replaced: code that waits or measures time takes a Clock, so that tests can control time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Protocol


class Timer(Protocol):
    def cancel(self) -> None: ...


class Clock(Protocol):
    def time(self) -> float:
        """Monotonic time in seconds."""

    def call_later(self, delay_s: float, call: Callable[[], None], /) -> Timer:
        """Run `call` on the event loop after `delay_s`."""

    async def sleep(self, delay_s: float, /) -> None: ...


class LoopClock:
    """The clock of the running event loop."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self.time = self._loop.time

    def call_later(self, delay_s: float, call: Callable[[], None], /) -> Timer:
        return self._loop.call_later(delay_s, call)

    async def sleep(self, delay_s: float, /) -> None:
        await asyncio.sleep(delay_s)
