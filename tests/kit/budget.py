"""The time and the seeds of a random test. tests/random_tests.py provides them as the fixture `budget`.

    def test_random_moves(budget: Budget) -> None:
        for seed in budget.seeds(1734):  # 1734 once found a bug
            ...

`make test` always starts at seed 0, and `make test-full` at a new seed. A failure prints the command that repeats it.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Iterator

import hypothesis
from hypothesis.stateful import RuleBasedStateMachine, run_state_machine_as_test


class Budget:
    """A test either runs many short rounds, with one of the methods, or one long round with `seconds` and `seed`."""

    def __init__(self, seconds: float, seed: int, clock: Callable[[], float] = time.monotonic) -> None:
        self.seconds = seconds
        self.seed = seed  # of the current round
        self._new_seeds = itertools.count(seed)
        self._clock = clock

    def seeds(self, *regressions: int) -> Iterator[int]:
        """Yield the seeds that once failed, and then new ones until the time is up, but at least one."""
        for seed in regressions:
            self.seed = seed
            yield seed
        deadline_s = self._clock() + self.seconds
        for seed in self._new_seeds:
            self.seed = seed
            yield seed
            if self._clock() >= deadline_s:
                return

    def run_property(self, test: Callable[[], None]) -> None:
        """Call a function that has `@given` once for each seed. Its `max_examples` is the size of a round."""
        for seed in self.seeds():
            hypothesis.seed(seed)(test)()

    def run_machine(self, machine: Callable[[], RuleBasedStateMachine], *, steps: int, examples: int = 15) -> None:
        """Run a Hypothesis state machine, in rounds of `examples` sequences with up to `steps` steps each."""
        settings = hypothesis.settings(
            max_examples=examples, stateful_step_count=steps, database=None, suppress_health_check=list(hypothesis.HealthCheck)
        )
        for seed in self.seeds():
            run_state_machine_as_test(hypothesis.seed(seed)(lambda: machine()), settings=settings)
