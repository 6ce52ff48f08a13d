"""The linearizability checker: it agrees with trying all orders, accepts what correct objects did, and finds what is wrong."""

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
    """What setxattr(2) does, as a dict."""

    def __init__(self) -> None:
        self.values: dict[str, Any] = {}

    def choose(self, rng: random.Random, process: int) -> tuple[str, str, Any]:
        op = rng.choice(OPS)
        return op, f"k{rng.randrange(2)}", None if op in ("get", "remove") else rng.randrange(10**9)

    def apply(self, asked: Operation) -> Any:
        values, key = self.values, asked.key
        if asked.op == "get":
            return values.get(key)
        if asked.op in ("create", "replace", "remove") and (key in values) is (asked.op == "create"):
            return False
        if asked.op == "remove":
            del values[key]
        else:
            values[key] = asked.value
        return None if asked.op == "set" else True


def by_all_orders(operations: Sequence[Operation], model: Any, initial: Hashable) -> bool:
    """The definition: some order of all that returned and some of the others, which keeps who was before whom, is possible."""
    sure = [operation for operation in operations if operation.known]
    unsure = [operation for operation in operations if not operation.known]
    for count in range(len(unsure) + 1):
        for some in itertools.combinations(unsure, count):
            for order in itertools.permutations([*sure, *some]):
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
    made = []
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
        made.append(Operation(0, number, op, "k", value, result, kind, float(called), float(returned)))
    return sorted(made, key=lambda operation: operation.called)


@pytest.mark.full
@pytest.mark.budget(full_s=5)
def test_it_agrees_with_trying_all_orders(budget: Budget) -> None:
    @settings(max_examples=100)
    @given(small_histories())
    def check(history: list[Operation]) -> None:
        model = Register()
        for initial in (model.initial, model.anything):
            expected = by_all_orders(history, model, initial)
            assert (linearizable.search(history, model, initial) is None) is expected
        found = linearizable.check(history, model)
        assert bool(found) is not by_all_orders(history, model, model.initial)

    budget.run_property(check)


@pytest.mark.full
@settings(max_examples=25)
@given(st.integers(0, 2**32), st.integers(2, 8), st.sampled_from([0.0, 0.05, 0.2]))
def test_what_a_correct_object_did_is_accepted(seed: int, processes: int, lost: float) -> None:
    attributes = Attributes()
    history = Run(seed, processes, lost=lost).history(300, attributes.choose, attributes.apply)
    assert linearizable.check(history, Register()) == []


@pytest.mark.full
@settings(max_examples=25)
@given(st.integers(0, 2**32))
def test_a_stale_read_is_found_and_its_window_is_small(seed: int) -> None:
    """One read late in the history gets what was there long before."""
    rng, attributes = random.Random(seed), Attributes()
    history = Run(seed, lost=0.02).history(400, attributes.choose, attributes.apply)
    settled = max(operation.called for operation in history) + 10
    old = next(operation for operation in history if operation.op == "set" and operation.known)
    fresh = replace(old, value=rng.randrange(10**9), called=settled, returned=settled + 1)
    stale = replace(old, op="get", value=None, result=old.value, called=settled + 2, returned=settled + 3)
    (violation,) = linearizable.check([*history, fresh, stale], Register())
    assert violation.law == "linearizable"
    assert stale in violation.evidence
    assert fresh in violation.evidence
    assert len(violation.evidence) <= 40
    # What is shown is wrong by itself, whatever was there before.
    assert linearizable.search(violation.evidence, Register(), Register.anything) is not None


def write(value: int, called: float, returned: float = inf) -> Operation:
    return Operation(0, int(called), "set", "k", value, None, OK if returned < inf else INFO, called, returned)


def read(value: int | None, called: float, returned: float) -> Operation:
    return Operation(0, int(called), "get", "k", None, value, OK, called, returned)


def test_a_lost_write_may_show_late_but_once() -> None:
    lost, other = write(1, 0), write(2, 1, 2)
    assert linearizable.check([lost, other, read(2, 3, 4), read(1, 5, 6)], Register()) == []
    assert linearizable.check([lost, other, read(1, 3, 4), read(2, 5, 6)], Register())


def test_many_lost_writes_do_not_multiply() -> None:
    lost = [write(number, number) for number in range(200)]
    after = [operation for number in range(50) for operation in (write(-number - 1, 1000 + 4 * number, 1001 + 4 * number),)]
    assert linearizable.check([*lost, *after, read(7, 2000, 2001)], Register(), configurations_max=60_000) == []


def test_memory_is_bounded() -> None:
    together = [write(number, 0, 100) for number in range(20)]
    with pytest.raises(Undecided):
        linearizable.check([*together, read(3, 101, 102)], Register(), configurations_max=1000)


@pytest.mark.full
def test_an_entry_is_in_one_place() -> None:
    class Directories:
        place = "a"

        def choose(self, rng: random.Random, process: int) -> tuple[str, str, Any]:
            return "move", "e", rng.sample(("a", "b", "c"), 2)

        def apply(self, asked: Operation) -> None:
            if self.place != asked.value[0]:
                raise Refused("ENOENT")
            self.place = asked.value[1]

    for seed in range(30):
        directories = Directories()
        history = Run(seed).history(200, directories.choose, directories.apply)
        end = history[-1].called + 1000
        find = Operation(0, 0, "find", "e", None, directories.place, OK, end, end + 1)
        assert linearizable.check([*history, find], Place("a")) == []
        # Moves of unknown outcome may still happen, so only two places at once are certainly wrong.
        assert linearizable.check([*history, replace(find, result="a+b")], Place("a")), seed
        # Twice from the same place, and nobody has put it back: as when a server forgets that it has answered.
        twice = replace(find, op="move", value=["x", "y"], result=None)
        assert linearizable.check([*history, twice], Place("a")), seed


@pytest.mark.full
def test_a_long_history_takes_few_steps_for_each_operation() -> None:
    """On 100 keys, as a long run has them."""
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
