"""Simulated time: an ordered event queue, seeded random numbers, and a trace.

Everything in a run happens in an event. Events run in the order of their times, and ties in the order of scheduling. Each
component has its own named random generator, so extra draws in one do not affect the others. Two runs of the same seed must
produce byte-identical traces.
"""

from __future__ import annotations

import heapq
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from hashlib import blake2b

EVENTS_MAX = 2_000_000


class Violation(AssertionError):
    """An invariant was violated."""


@dataclass
class World:
    seed: int
    verbose: bool = False
    now: float = 0.0
    events_done: int = 0
    lines: list[str] = field(default_factory=list)  # the trace, if verbose; else only its hash is kept
    _queue: list[tuple[float, int, Callable[[], None]]] = field(default_factory=list)
    _planned: int = 0

    def __post_init__(self) -> None:
        self._trace = blake2b(digest_size=16)

    def rng(self, name: str) -> random.Random:
        return random.Random(f"{self.seed}/{name}")

    def after(self, seconds: float, event: Callable[[], None]) -> None:
        """Schedule `event` to run after `seconds` of simulated time."""
        self._planned += 1
        heapq.heappush(self._queue, (self.now + seconds, self._planned, event))

    def run_until(self, time: float) -> None:
        queue = self._queue
        while queue and queue[0][0] <= time:
            self.now, _, event = heapq.heappop(queue)
            self.events_done += 1
            if self.events_done > EVENTS_MAX:
                raise Violation(f"{EVENTS_MAX} events in {self.now:.3f} simulated seconds: something runs in a circle")
            event()
        self.now = max(self.now, time)

    def run_while(self, condition: Callable[[], bool], limit_s: float, step_s: float = 0.05) -> bool:
        """Run while `condition` holds. Return False if it still holds after `limit_s`."""
        deadline = self.now + limit_s
        while condition():
            if self.now >= deadline:
                return False
            self.run_until(min(self.now + step_s, deadline))
        return True

    def trace(self, text: str) -> None:
        line = f"{self.now:10.6f} {text}"
        self._trace.update(line.encode())
        if self.verbose:
            self.lines.append(line)

    @property
    def trace_hash(self) -> str:
        return self._trace.hexdigest()
