"""Dials one other node whenever there is no connection to it.

- The node whose name sorts lower dials immediately, and the other node after a delay. The second dial is needed if the lower
  node cannot reach its peer, or does not know it yet, since a new node knows no others.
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
    """The first and the longest delay between attempts, and the initial delay of the node with the higher name."""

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
                except Exception:  # this is a bug, but giving up on the peer would be worse
                    log.exception("an attempt to reach another node failed")
                if self._disconnected.is_set():
                    await asyncio.sleep(backoff.next())
