"""Whether an object behaved as if each operation had happened at one moment between its call and its return.

Wing and Gong's search with Lowe's two improvements: configurations that were seen are not searched again, and an operation is
given its moment only when one that returns needs it ("just in time"). So the search goes forward in time with the set of all
states in which the object can be, and the first return that fits none of them ends it: nothing after it has to be looked at.

    configuration = state, operations under way that have had their moment, operations of unknown outcome that have had it

An operation of unknown outcome never returns: it may get its moment at any later time, or never. A configuration that has used
fewer of these can do all that one with more of them can do, so only the smallest sets are kept; that is what keeps ten lost
writes from making 2^10 states.

Keys are objects of their own: a history is linearizable when that of every key is.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass, replace
from math import inf
from typing import Any, Final, NamedTuple, Protocol

from jepsen.checkers.verdict import Undecided, Violation
from jepsen.history import FAIL, Operation

CONFIGURATIONS_MAX: Final = 200_000
_ROUNDS_MAX: Final = 10  # so many times the memory may be filled, which bounds the time
_EASY: Final = 1000  # steps with fewer configurations do not count there: a long history is not a difficult one
_SHOWN_MAX: Final = 40


class Model(Protocol):
    """A correct object, without time. `initial`: its state at the begin. `anything`: a state of which nothing is known."""

    initial: Hashable
    anything: Hashable

    def step(self, state: Any, operation: Operation) -> Hashable:
        """The state after it; IMPOSSIBLE when this operation cannot have had its result in this state. One of unknown outcome
        that would change nothing is IMPOSSIBLE too: leaving it out says the same."""

    def changes(self, operation: Operation) -> bool:
        """Whether it may have changed the state."""

    def simplify(self, operations: Sequence[Operation]) -> Sequence[Operation]:
        """The same, with what no answer tells apart made equal: then there are fewer states."""


class _Impossible:
    def __repr__(self) -> str:
        return "IMPOSSIBLE"


IMPOSSIBLE: Final = _Impossible()


class _Configuration(NamedTuple):
    state: Hashable
    placed: int  # a bit for each operation under way that has had its moment
    lost: int  # the same for those that never return


@dataclass(frozen=True, slots=True)
class Failure:
    """The operation at `index` cannot have had its result: the object was in one of `states` before."""

    index: int
    states: tuple[Hashable, ...]


def check(operations: Iterable[Operation], model: Model, configurations_max: int = CONFIGURATIONS_MAX) -> list[Violation]:
    """One violation for each key whose history is not linearizable. Raises Undecided."""
    by_key: dict[str, list[Operation]] = defaultdict(list)
    for operation in operations:
        if operation.kind != FAIL and (operation.known or model.changes(operation)):
            by_key[operation.key].append(operation)
    violations = []
    for key, history in by_key.items():
        failure = search(history, model, model.initial, configurations_max)
        if failure is not None:
            violations.append(_explain(key, history, model, failure, configurations_max))
    return violations


def search(
    operations: Sequence[Operation], model: Model, initial: Hashable, configurations_max: int = CONFIGURATIONS_MAX
) -> Failure | None:
    """The first return that no order explains; None when the history is linearizable. Raises Undecided."""
    operations = model.simplify(operations)
    moments = [(operation.called, 0, index) for index, operation in enumerate(operations)]
    moments += [(operation.returned, 1, index) for index, operation in enumerate(operations) if operation.known]
    moments.sort()
    free: list[int] = []
    bits: dict[int, int] = {}
    pending: dict[int, Operation] = {}  # bit -> operation, of those that return
    lost: dict[int, Operation] = {}
    configurations = [_Configuration(initial, 0, 0)]
    spent = 0
    for _, returns, index in moments:
        operation = operations[index]
        if not returns:
            if operation.known:
                bits[index] = bit = free.pop() if free else 1 << (len(pending))
                pending[bit] = operation
            else:
                lost[1 << len(lost)] = operation
            continue
        bit = bits.pop(index)
        after, seen = _place(configurations, bit, pending, lost, model, configurations_max)
        spent += seen if seen > _EASY else 0
        if spent > configurations_max * _ROUNDS_MAX:
            raise Undecided(f"more than {configurations_max * _ROUNDS_MAX} configurations in one history")
        if not after:
            states = {configuration.state for configuration in configurations}
            return Failure(index, tuple(sorted(states, key=repr)))
        configurations = after
        del pending[bit]
        free.append(bit)
    return None


def _place(
    configurations: list[_Configuration],
    bit: int,
    pending: dict[int, Operation],
    lost: dict[int, Operation],
    model: Model,
    configurations_max: int,
) -> tuple[list[_Configuration], int]:
    """All configurations in which the operation `bit` has had its moment, its bit free again; and how many were searched.

    By the number of lost operations used, so that smaller sets are known before larger ones.
    """
    levels: dict[int, list[_Configuration]] = defaultdict(list)
    for configuration in configurations:
        levels[configuration.lost.bit_count()].append(configuration)
    seen = _Smallest()
    found = _Smallest()
    while levels:
        level = min(levels)
        todo = levels.pop(level)
        while todo:
            configuration = todo.pop()
            state, placed, used = configuration
            if placed & bit:
                found.add(_Configuration(state, placed & ~bit, used))
                continue
            if not seen.add(configuration):
                continue
            if seen.size > configurations_max:
                raise Undecided(f"more than {configurations_max} configurations at one moment")
            for other, operation in pending.items():
                if not placed & other and (after := model.step(state, operation)) is not IMPOSSIBLE:
                    todo.append(_Configuration(after, placed | other, used))
            tried = set()
            for other, operation in lost.items():
                # Two that ask for the same are one as good as the other: the older one is taken first.
                same = operation.op, repr(operation.value)
                if not used & other and same not in tried and (after := model.step(state, operation)) is not IMPOSSIBLE:
                    tried.add(same)
                    levels[level + 1].append(_Configuration(after, placed, used | other))
    return found.all(), seen.size


class _Smallest:
    """Configurations, without those that have used more lost operations than another one and are equal in all else."""

    def __init__(self) -> None:
        self._used: dict[tuple[Hashable, int], list[int]] = {}
        self.size = 0

    def add(self, configuration: _Configuration) -> bool:
        """Whether it is new."""
        state, placed, lost = configuration
        known = self._used.get((state, placed))
        if known is None:
            self._used[state, placed] = [lost]
        elif any(used & ~lost == 0 for used in known):
            return False
        else:
            known.append(lost)
        self.size += 1
        return True

    def all(self) -> list[_Configuration]:
        return [_Configuration(state, placed, lost) for (state, placed), known in self._used.items() for lost in known]


# --- the counter-example


def _explain(key: str, history: list[Operation], model: Model, failure: Failure, configurations_max: int) -> Violation:
    """With the smallest window that is impossible whatever was before it, and without the questions that do not matter."""
    wrong = history[failure.index]
    before = [operation for operation in history if operation.called <= wrong.returned]
    starts = sorted(operation.called for operation in before)

    def possible_from(start: float) -> bool:
        return search(window(before, start, wrong.returned, model), model, model.anything, configurations_max) is None

    # If a window is impossible, every longer one is: the last impossible one is found by halving.
    first_possible = bisect_left(starts, True, key=possible_from)
    initial = model.anything if first_possible else model.initial
    start = starts[first_possible - 1] if first_possible else -inf
    evidence = window(before, start, wrong.returned, model)
    for operation in reversed(evidence[:]):
        if operation is wrong or model.changes(operation) or len(evidence) > 500:
            continue
        fewer = [other for other in evidence if other is not operation]
        if search(fewer, model, initial, configurations_max) is not None:
            evidence = fewer
    states = ", ".join(map(repr, failure.states[:5])) + (", ..." if len(failure.states) > 5 else "")
    return Violation(
        "linearizable",
        f"{key}: no order of the operations explains {wrong.op} -> {wrong.result!r}; it could only be {states}",
        tuple(evidence[-_SHOWN_MAX:]),
    )


def window(operations: Iterable[Operation], start: float, end: float, model: Model) -> list[Operation]:
    """What was called from `start` on and until `end`. What was under way at `start` may have had its moment before, and what
    was at `end` may have it later: both count as operations of unknown outcome."""
    inside = []
    for operation in operations:
        if operation.returned < start or operation.called > end:
            continue
        if operation.called >= start and operation.returned <= end:
            inside.append(operation)
        elif model.changes(operation):
            inside.append(replace(operation, returned=inf))
    return inside
