"""Dials one other node whenever there is no connection to it.

- The node whose name sorts lower dials at once, the other one after a delay. It has to dial when the lower one does not know it
  yet (a new node knows no others) or cannot reach it.
- Failed attempts are repeated with exponential backoff and jitter, so that nodes that lost each other do not dial at the same
  time.

One task. `attempt` makes one call and returns when its outcome is known.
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
    first_s: float = 0.05
    most_s: float = 2.0
    patience_s: float = 0.5


class PeerDialer:
    def __init__(
        self, attempt: Callable[[], Awaitable[None]], timing: DialTiming, rng: random.Random, *, patient: bool, connected: bool
    ) -> None:
        """`patient`: the other node's name sorts lower. Needs a running loop."""
        self._attempt = attempt
        self._timing = timing
        self._rng = rng
        self._patience = timing.patience_s if patient else 0.0
        self._alone = asyncio.Event()
        if not connected:
            self._alone.set()
        self._task = asyncio.get_running_loop().create_task(self._run())

    def connected(self) -> None:
        self._alone.clear()

    def disconnected(self) -> None:
        self._alone.set()

    def stop(self) -> None:
        self._task.cancel()

    async def stopped(self) -> None:
        """Wait until the task has ended, after `stop`."""
        await asyncio.gather(self._task, return_exceptions=True)

    async def _run(self) -> None:
        timing, rng = self._timing, self._rng
        while True:
            await self._alone.wait()
            await asyncio.sleep(self._patience * rng.uniform(1.0, 1.5))
            backoff = Backoff(RetryPolicy(timing.first_s, timing.most_s, jitter=0.5), rng=rng)
            while self._alone.is_set():
                try:
                    await self._attempt()
                except Exception:  # a bug; but a node that stopped dialing would be worse
                    log.exception("an attempt to reach another node failed")
                if self._alone.is_set():
                    await asyncio.sleep(backoff.next())
