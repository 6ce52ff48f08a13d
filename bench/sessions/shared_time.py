"""Lets thousands of simulated mounts share one event loop, where real ones would have a CPU each."""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from keelfs.base.clock import LoopClock
from keelfs.client.session.redial import AFTER_LOSS

_SLOT_S: Final = 0.02
_TURNS: Final = 4  # in one iteration of the loop


@dataclass(slots=True)
class _Timer:
    callback: Callable[[], None] | None

    def cancel(self) -> None:
        self.callback = None


class SharedTime(LoopClock):
    """A Clock whose timers fire together in slots, because the loop's own timers would cost more than the renewals."""

    def __init__(self) -> None:
        super().__init__()
        self._slots: dict[int, list[_Timer]] = {}
        self._turns: deque[asyncio.Future[None]] = deque()
        self._urgent = 0  # the number of urgent turns, which are at the front of the queue

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> _Timer:
        slot, timer = math.floor((self._loop.time() + delay_s) / _SLOT_S), _Timer(callback)
        if slot not in self._slots:
            self._slots[slot] = []
            self._loop.call_at(slot * _SLOT_S, self._fire, slot)
        self._slots[slot].append(timer)
        return timer

    def _fire(self, slot: int) -> None:
        for timer in self._slots.pop(slot):
            if timer.callback is not None:
                timer.callback()

    async def sleep(self, delay_s: float) -> None:
        """Sleep, and after a short sleep also wait for a turn.

        Clients sleep briefly before they reconnect, and thousands must not dial in the same iteration of the loop. Longer
        sleeps end at random times anyway. If they took turns too, a reconnect would wait behind them for a minute.
        """
        await super().sleep(delay_s)
        if delay_s <= AFTER_LOSS.max_s:
            await self.turn(is_urgent=True)  # if it queued behind a job's ranks, the session could expire

    async def turn(self, *, is_urgent: bool = False) -> None:
        """Wait for a turn to start work. This limits the starts per loop iteration, not the number of requests in flight."""
        if not self._turns:
            self._loop.call_soon(self._give_turns)
        turn = self._loop.create_future()
        self._turns.insert(self._urgent if is_urgent else len(self._turns), turn)
        self._urgent += is_urgent
        await turn

    def _give_turns(self) -> None:
        for _ in range(min(_TURNS, len(self._turns))):
            self._turns.popleft().set_result(None)
        self._urgent = max(self._urgent - _TURNS, 0)
        if self._turns:
            self._loop.call_soon(self._give_turns)
