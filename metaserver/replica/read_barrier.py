"""Waits until the state includes everything acknowledged so far, which a linearizable read in a cluster requires.

Confirming this (Raft's ReadIndex) costs a round trip to a majority, called a *round*. So all waiters that arrive in one
iteration of the event loop share a round. While `ROUNDS_MAX` rounds are in progress, new waiters share the next round. A waiter
never joins a round that has already begun, because that round's index may be older than an answer that the waiter has seen.
Waiters are callbacks instead of tasks, as in writes.py. A round takes at most `wait_max_s`; after that, its waiters get
NoQuorum.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from functools import partial
from typing import Final, Protocol

from keelfs.base.clock import Alarm
from keelfs.raft.answers import Done, settle
from keelfs.raft.errors import OutcomeUnknown, ReplicationError

#: Called with None when the state is current, or with the error that prevented the confirmation.
Reached = Callable[[ReplicationError | None], None]

ROUNDS_MAX: Final = 4


class ReadBarrier(Protocol):
    def wait(self, reached: Reached) -> None:
        """Call `reached` once the state is current enough for a read."""


class NoQuorum(OutcomeUnknown):
    """A majority did not answer in time. The operation may or may not take effect."""


class Barrier:
    """The read barrier of one leadership (leader/elected_state.py). Use it on the event loop only.

    `on_fatal` is called with any unexpected exception from a callback.
    """

    def __init__(
        self, confirm: Callable[[Done], None], on_fatal: Callable[[BaseException], None], *, wait_max_s: float
    ) -> None:
        """`confirm` starts a round, like Replicator.confirm."""
        self._confirm = confirm
        self._loop = asyncio.get_running_loop()
        self._on_fatal = on_fatal
        self._wait_max_s = wait_max_s
        self._waiting: list[Reached] = []
        self._scheduled = False
        self._rounds: dict[int, tuple[float, list[Reached]]] = {}  # by number, oldest first: deadline and waiters
        self._numbers = itertools.count()
        self._alarm = Alarm(self._expire)  # one for all rounds
        self._closed: ReplicationError | None = None

    @property
    def rounds(self) -> int:
        """How many rounds are in progress."""
        return len(self._rounds)

    def wait(self, reached: Reached) -> None:
        """Call `reached` once, later, when the state holds everything acknowledged before this call."""
        self._waiting.append(reached)
        self._schedule()

    async def reached(self) -> None:
        """Like `wait`, for a task. Raises ReplicationError."""
        future: asyncio.Future[None] = self._loop.create_future()
        self.wait(partial(settle, future))
        await future

    def close(self, error: ReplicationError) -> None:
        """Fail all present and future waiters with `error`."""
        self._closed = error
        self._alarm.close()
        self._waiting[:0] = [reached for _, waiting in self._rounds.values() for reached in waiting]
        self._rounds.clear()
        self._schedule()

    def _schedule(self) -> None:
        if self._waiting and not self._scheduled and len(self._rounds) < ROUNDS_MAX:
            self._scheduled = True
            self._loop.call_soon(self._start)

    def _start(self) -> None:
        self._scheduled = False
        # Fix the round's waiters before it starts. A waiter that joined later could miss a write that was acknowledged in
        # between.
        waiting, self._waiting = self._waiting, []
        if self._closed is not None:
            self._notify(waiting, self._closed)
            return
        number = next(self._numbers)
        self._rounds[number] = (self._loop.time() + self._wait_max_s, waiting)
        self._alarm.set(self._wait_max_s)
        try:
            self._confirm(partial(self._finish_round, number))
        except Exception as bug:
            self._on_fatal(bug)
            self._finish_round(number, OutcomeUnknown(f"the server failed: {bug!r}"))

    def _expire(self) -> None:
        """Fail the overdue rounds, and set the alarm for the oldest remaining one."""
        for number, (deadline, _) in tuple(self._rounds.items()):
            if deadline > self._loop.time():
                self._alarm.set(deadline - self._loop.time())
                return
            self._finish_round(number, NoQuorum(f"no majority of the cluster has answered for {self._wait_max_s:g} s"))

    def _finish_round(self, number: int, outcome: object) -> None:
        """Notify a round's waiters, and schedule the next round. Does nothing if the round has already expired."""
        if number in self._rounds:
            _, waiting = self._rounds.pop(number)
            self._schedule()
            self._notify(waiting, outcome if isinstance(outcome, ReplicationError) else None)

    def _notify(self, waiting: list[Reached], error: ReplicationError | None) -> None:
        for reached in waiting:
            try:
                reached(error)
            except Exception as bug:
                self._on_fatal(bug)
