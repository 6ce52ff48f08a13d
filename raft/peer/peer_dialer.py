"""Dials one other node whenever there is no connection to it.

- The node whose name sorts lower dials immediately. The other node dials too, after a delay, because the first node may be
  unable to reach it, or may be new and not know any other node yet.
- Failed attempts are repeated with exponential backoff and jitter, so that nodes that lost each other do not dial at the same
  time.

Each dialer is one task. `attempt` dials once, and returns when the outcome is known.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from keelfs.base.log import get_logger
from keelfs.base.retry import Backoff, RetryPolicy

log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class DialTiming:
    """The delays of a dialer.

    The backoff between attempts grows from `first_s` to `max_s`. The node whose name sorts higher waits `initial_delay_s`
    before its first attempt.
    """

    first_s: float = 0.05
    max_s: float = 2.0
    initial_delay_s: float = 0.5


class PeerDialer:
    def __init__(
        self, attempt: Callable[[], Awaitable[None]], timing: DialTiming, rng: random.Random, *, delayed: bool, connected: bool
    ) -> None:
        """Start the dialing task on the running loop. Set `delayed` if the peer's name sorts lower, so that it dials first."""
        self._attempt = attempt
        self._timing = timing
        self._rng = rng
        self._initial_delay_s = timing.initial_delay_s if delayed else 0.0
        self._disconnected = asyncio.Event()
        if not connected:
            self._disconnected.set()
        self._task = asyncio.get_running_loop().create_task(self._run())

    def connected(self) -> None:
        self._disconnected.clear()

    def disconnected(self) -> None:
        self._disconnected.set()

    def stop(self) -> None:
        self._task.cancel()

    async def stopped(self) -> None:
        """Wait until the task has ended, after `stop`."""
        await asyncio.gather(self._task, return_exceptions=True)

    async def _run(self) -> None:
        timing, rng = self._timing, self._rng
        while True:
            await self._disconnected.wait()
            await asyncio.sleep(self._initial_delay_s * rng.uniform(1.0, 1.5))
            backoff = Backoff(RetryPolicy(timing.first_s, timing.max_s, jitter=0.5), rng=rng)
            while self._disconnected.is_set():
                try:
                    await self._attempt()
                except Exception:  # an exception here is a bug, but ending the task would stop all further dialing
                    log.exception("an attempt to reach another node failed")
                if self._disconnected.is_set():
                    await asyncio.sleep(backoff.next())
