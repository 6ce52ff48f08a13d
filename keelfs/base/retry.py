"""Exponential backoff. Nothing here sleeps or catches errors, so threads, coroutines and state machines all use it.

A loop keeps a `Backoff` and sleeps for `next()`. Code that already counts its failures asks `RetryPolicy.delay_s`.
"""

from __future__ import annotations

import math
import random
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from keelfs.base.chance import CHANCE

_EXPONENT_MAX: Final = 100  # without a cap, the float power would overflow in a loop that fails for months


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    first_s: float
    max_s: float
    growth: float = 2.0
    #: Each delay is randomly shortened by up to this fraction, so that clients that failed together do not retry together.
    jitter: float = 0.0
    #: The number of initial retries without a delay.
    immediate: int = 0
    #: The total time allowed, from the creation or reset of a `Backoff`.
    deadline_s: float = math.inf

    def delay_s(self, retries: int) -> float:
        """The delay that follows `retries` earlier retries, without jitter."""
        step = retries - self.immediate
        return 0.0 if step < 0 else min(self.max_s, self.first_s * self.growth ** min(step, _EXPONENT_MAX))


class Backoff:
    """The delays of one series of attempts. `clock` returns monotonic seconds."""

    __slots__ = ("_clock", "_policy", "_started_s", "_uniform", "retries")

    def __init__(
        self, policy: RetryPolicy, *, rng: random.Random | None = None, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._policy = policy
        self._uniform = rng.uniform if rng else CHANCE.uniform
        self._clock = clock
        self.reset()

    def reset(self) -> None:
        """Start again with the shortest delay, after an attempt has succeeded."""
        self.retries = 0
        self._started_s = self._clock()

    def next(self) -> float:
        """Count a retry, and return the seconds to wait before it."""
        delay_s, jitter = self._policy.delay_s(self.retries), self._policy.jitter
        self.retries += 1
        return delay_s * self._uniform(1 - jitter, 1.0) if delay_s and jitter else delay_s

    @property
    def is_exhausted(self) -> bool:
        """Whether the next delay may end after the deadline."""
        return self._clock() + self._policy.delay_s(self.retries) > self._started_s + self._policy.deadline_s
