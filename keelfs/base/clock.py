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


class Alarm:
    """A reusable one-shot timer, which its own callback may set again.

    Without a `clock`, it uses the running loop. `is_set` is True while a call is scheduled.
    """

    __slots__ = ("_call", "_clock", "_is_closed", "_timer", "is_set")

    def __init__(self, call: Callable[[], None], clock: Clock | None = None) -> None:
        self.is_set = False
        self._call = call
        self._clock = clock
        self._is_closed = False
        self._timer: Timer | None = None

    def set(self, delay_s: float) -> None:
        """Schedule the call after `delay_s`, unless it is already scheduled."""
        if not (self.is_set or self._is_closed):
            self._timer = (self._clock or asyncio.get_running_loop()).call_later(delay_s, self._ring)
            self.is_set = True

    def reset(self, delay_s: float) -> None:
        """Schedule the call after `delay_s`, replacing any earlier schedule."""
        self.cancel()
        self.set(delay_s)

    def cancel(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self.is_set = None, False

    def close(self) -> None:
        """Cancel the alarm permanently, so that it cannot outlive its owner."""
        self._is_closed = True
        self.cancel()

    def _ring(self) -> None:
        self._timer, self.is_set = None, False
        self._call()
