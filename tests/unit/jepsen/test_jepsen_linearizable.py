"""The linearizability checker agrees with a brute-force search, accepts correct histories, and detects violations."""

from __future__ import annotations

import itertools
import random
from collections.abc import Hashable, Sequence
from dataclasses import replace
from math import inf
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jepsen.checkers import linearizable
from jepsen.checkers.linearizable import IMPOSSIBLE
from jepsen.checkers.models import Place, Register
from jepsen.checkers.verdict import Undecided
from jepsen.history import INFO, OK, Operation
from tests.kit.budget import Budget
from tests.unit.jepsen.correct_object import Refused, Run

OPS = ("get", "get", "set", "create", "replace", "remove")


class Attributes:
    """A model of setxattr(2), backed by a dict."""

    def __init__(self) -> None:
        self.values: dict[str, Any] = {}

    def choose(self, rng: random.Random, process: int) -> tuple[str, str, Any]:
        op = rng.choice(OPS)
        return op, f"k{rng.randrange(2)}", None if op in ("get", "remove") else rng.randrange(10**9)

    def apply(self, operation: Operation) -> Any:
        values, key = self.values, operation.key
        if operation.op == "get":
            return values.get(key)
        if operation.op in ("create", "replace", "remove") and (key in values) is (operation.op == "create"):
            return False
        if operation.op == "remove":
            del values[key]
        else:
            values[key] = operation.value
        return None if operation.op == "set" else True


def is_linearizable(operations: Sequence[Operation], model: Any, initial: Hashable) -> bool:
    """Decide by brute force whether a history is linearizable.

    It is if the completed operations, and some subset of the others, have an order that respects real time and that the model
    allows.
    """
    completed = [operation for operation in operations if operation.is_determinate]
    indeterminate = [operation for operation in operations if not operation.is_determinate]
    for count in range(len(indeterminate) + 1):
        for subset in itertools.combinations(indeterminate, count):
            for order in itertools.permutations([*completed, *subset]):
                if any(later.returned < sooner.called for sooner, later in itertools.combinations(order, 2)):
                    continue
                state: Any = initial
                for operation in order:
                    state = model.step(state, operation)
                    if state is IMPOSSIBLE:
                        break
                else:
                    return True
    return False


@st.composite
def small_histories(draw: st.DrawFn) -> list[Operation]:
    """Up to six operations on one attribute, with answers that may be wrong."""
    operations = []
    moments = draw(st.permutations(range(12)))
    for number in range(draw(st.integers(1, 6))):
        called, returned = sorted(moments[2 * number : 2 * number + 2])
        op = draw(st.sampled_from(OPS))
        value = None if op in ("get", "remove") else draw(st.integers(1, 3))
        kind, result = OK, None
        if draw(st.integers(0, 4)) == 0:
            kind, returned = INFO, inf
        elif op == "get":
            result = draw(st.none() | st.integers(1, 3))
        elif op != "set":
            result = draw(st.booleans())
        if kind == INFO and op == "get":
            continue
        operations.append(Operation(0, number, op, "k", value, result, kind, float(called), float(returned)))
    return sorted(operations, key=lambda operation: operation.called)


@pytest.mark.full
@pytest.mark.budget(full_s=5)
def test_the_linearizability_checker_agrees_with_brute_force(budget: Budget) -> None:
    @settings(max_examples=100)
    @given(small_histories())
    def check(history: list[Operation]) -> None:
        model = Register()
        for initial in (model.initial, model.anything):
            expected = is_linearizable(history, model, initial)
            assert (linearizable.search(history, model, initial) is None) is expected
        violations = linearizable.check(history, model)
        assert bool(violations) is not is_linearizable(history, model, model.initial)

    budget.run_property(check)


@pytest.mark.full
@settings(max_examples=25)
@given(st.integers(0, 2**32), st.integers(2, 8), st.sampled_from([0.0, 0.05, 0.2]))
def test_the_history_of_a_correct_register_is_linearizable(seed: int, processes: int, lost: float) -> None:
    attributes = Attributes()
    history = Run(seed, processes, lost=lost).history(300, attributes.choose, attributes.apply)
    assert linearizable.check(history, Register()) == []


@pytest.mark.full
@settings(max_examples=25)
@given(st.integers(0, 2**32))
def test_a_stale_read_is_detected_with_a_short_counterexample(seed: int) -> None:
    """A read at the end of the history returns a value that was overwritten long before."""
    rng, attributes = random.Random(seed), Attributes()
    history = Run(seed, lost=0.02).history(400, attributes.choose, attributes.apply)
    settled = max(operation.called for operation in history) + 10
    old = next(operation for operation in history if operation.op == "set" and operation.is_determinate)
    fresh = replace(old, value=rng.randrange(10**9), called=settled, returned=settled + 1)
    stale = replace(old, op="get", value=None, result=old.value, called=settled + 2, returned=settled + 3)
    (violation,) = linearizable.check([*history, fresh, stale], Register())
    assert violation.law == "linearizable"
    assert stale in violation.evidence
    assert fresh in violation.evidence
    assert len(violation.evidence) <= 40
    # The evidence alone is not linearizable, whatever the initial value.
    assert linearizable.search(violation.evidence, Register(), Register.anything) is not None


def write(value: int, called: float, returned: float = inf) -> Operation:
    return Operation(0, int(called), "set", "k", value, None, OK if returned < inf else INFO, called, returned)


def read(value: int | None, called: float, returned: float) -> Operation:
    return Operation(0, int(called), "get", "k", None, value, OK, called, returned)


def test_an_unanswered_write_may_take_effect_late_but_only_once() -> None:
    lost, other = write(1, 0), write(2, 1, 2)
    assert linearizable.check([lost, other, read(2, 3, 4), read(1, 5, 6)], Register()) == []
    assert linearizable.check([lost, other, read(1, 3, 4), read(2, 5, 6)], Register())


def test_the_linearizability_search_stays_bounded_with_many_unanswered_writes() -> None:
    lost = [write(number, number) for number in range(200)]
    after = [operation for number in range(50) for operation in (write(-number - 1, 1000 + 4 * number, 1001 + 4 * number),)]
    assert linearizable.check([*lost, *after, read(7, 2000, 2001)], Register(), configurations_max=60_000) == []


def test_the_linearizability_search_is_undecided_beyond_its_memory_limit() -> None:
    together = [write(number, 0, 100) for number in range(20)]
    with pytest.raises(Undecided):
        linearizable.check([*together, read(3, 101, 102)], Register(), configurations_max=1000)


@pytest.mark.full
def test_the_linearizability_checker_rejects_an_entry_in_two_directories() -> None:
    class Directories:
        place = "a"

        def choose(self, rng: random.Random, process: int) -> tuple[str, str, Any]:
            return "move", "e", rng.sample(("a", "b", "c"), 2)

        def apply(self, operation: Operation) -> None:
            if self.place != operation.value[0]:
                raise Refused("ENOENT")
            self.place = operation.value[1]

    for seed in range(30):
        directories = Directories()
        history = Run(seed).history(200, directories.choose, directories.apply)
        end = history[-1].called + 1000
        find = Operation(0, 0, "find", "e", None, directories.place, OK, end, end + 1)
        assert linearizable.check([*history, find], Place("a")) == []
        # Moves of unknown outcome may still happen, so only two places at once are certainly wrong.
        assert linearizable.check([*history, replace(find, result="a+b")], Place("a")), seed
        # A move succeeds from a place where the entry is not, as when a server applies a request twice.
        twice = replace(find, op="move", value=["x", "y"], result=None)
        assert linearizable.check([*history, twice], Place("a")), seed


@pytest.mark.full
def test_the_linearizability_check_of_a_long_history_takes_few_steps_per_operation() -> None:
    """The history has 100 keys, like that of a long run."""
    attributes = Attributes()

    def choose(rng: random.Random, process: int) -> tuple[str, str, Any]:
        op, _, value = attributes.choose(rng, process)
        return op, f"k{rng.randrange(100)}", value

    class CountingRegister(Register):
        steps = 0

        def step(self, state: Any, operation: Operation) -> Any:
            self.steps += 1
            return super().step(state, operation)

    history, model = Run(1, processes=8, lost=0.001).history(100_000, choose, attributes.apply), CountingRegister()
    assert linearizable.check(history, model) == []
    assert 0 < model.steps < 10 * len(history)
