"""Checks linearizability: each operation must appear to take effect atomically between its invocation and its completion.

This is Wing and Gong's search with Lowe's two improvements: visited configurations are memoized, and an operation is linearized
only when a completion requires it ("just in time"). The search moves forward in time with the set of all possible
configurations, and stops at the first completion that fits none of them.

    configuration = (state, linearized pending operations, linearized indeterminate operations)

An indeterminate operation never completes: it may be linearized at any later time, or never. A configuration that has used a
subset of another's indeterminate operations can do all that the other can, so only the minimal sets are kept. Otherwise ten
indeterminate writes would produce 2^10 configurations.

Keys are independent objects: a history is linearizable if each key's subhistory is.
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
_ROUNDS_MAX: Final = 10  # bounds the total work, as a multiple of the configuration limit
# Steps up to this size do not count toward that bound, so that a long but easy history stays decidable.
_SMALL_STEP: Final = 1000
_EVIDENCE_MAX: Final = 40


class Model(Protocol):
    """The sequential specification of an object. `initial` is its first state, and `anything` stands for an unknown state."""

    initial: Hashable
    anything: Hashable

    def step(self, state: Any, operation: Operation) -> Hashable:
        """Return the state after the operation, or IMPOSSIBLE if its result is inconsistent with `state`.

        An indeterminate operation that would change nothing is also IMPOSSIBLE, because omitting it is equivalent.
        """

    def changes(self, operation: Operation) -> bool:
        """Return whether the operation may have changed the state."""

    def simplify(self, operations: Sequence[Operation]) -> Sequence[Operation]:
        """Return an equivalent history with fewer states, by merging the values that no result distinguishes."""


class _Impossible:
    def __repr__(self) -> str:
        return "IMPOSSIBLE"


IMPOSSIBLE: Final = _Impossible()


class _Configuration(NamedTuple):
    state: Hashable
    linearized: int  # bit set of the pending operations that are linearized
    indeterminate: int  # bit set of the indeterminate operations that are linearized


@dataclass(frozen=True, slots=True)
class Failure:
    """The operation at `index` cannot be linearized. Before it, the object was in one of `states`."""

    index: int
    states: tuple[Hashable, ...]


def check(operations: Iterable[Operation], model: Model, configurations_max: int = CONFIGURATIONS_MAX) -> list[Violation]:
    """Return one violation for each key whose history is not linearizable. Raises Undecided."""
    by_key: dict[str, list[Operation]] = defaultdict(list)
    for operation in operations:
        if operation.kind != FAIL and (operation.is_determinate or model.changes(operation)):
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
    """Return the first completion that no linearization explains, or None if there is none. Raises Undecided."""
    operations = model.simplify(operations)
    events = [(operation.called, 0, index) for index, operation in enumerate(operations)]
    events += [(operation.returned, 1, index) for index, operation in enumerate(operations) if operation.is_determinate]
    events.sort()
    free_bits: list[int] = []
    bits: dict[int, int] = {}
    pending: dict[int, Operation] = {}  # by bit; only operations that complete
    indeterminate: dict[int, Operation] = {}
    configurations = [_Configuration(initial, 0, 0)]
    total_explored = 0
    for _, is_completion, index in events:
        operation = operations[index]
        if not is_completion:
            if operation.is_determinate:
                bits[index] = bit = free_bits.pop() if free_bits else 1 << (len(pending))
                pending[bit] = operation
            else:
                indeterminate[1 << len(indeterminate)] = operation
            continue
        bit = bits.pop(index)
        successors, explored = _linearize(configurations, bit, pending, indeterminate, model, configurations_max)
        total_explored += explored if explored > _SMALL_STEP else 0
        if total_explored > configurations_max * _ROUNDS_MAX:
            raise Undecided(f"more than {configurations_max * _ROUNDS_MAX} configurations in one history")
        if not successors:
            states = {configuration.state for configuration in configurations}
            return Failure(index, tuple(sorted(states, key=repr)))
        configurations = successors
        del pending[bit]
        free_bits.append(bit)
    return None


def _linearize(
    configurations: list[_Configuration],
    bit: int,
    pending: dict[int, Operation],
    indeterminate: dict[int, Operation],
    model: Model,
    configurations_max: int,
) -> tuple[list[_Configuration], int]:
    """Return all reachable configurations in which the operation `bit` is linearized, and the number explored.

    The bit is cleared in the result, so that it can be reused. Configurations are explored by their number of used
    indeterminate operations, so that subsets are found before their supersets.
    """
    levels: dict[int, list[_Configuration]] = defaultdict(list)
    for configuration in configurations:
        levels[configuration.indeterminate.bit_count()].append(configuration)
    seen = _MinimalConfigurations()
    successors = _MinimalConfigurations()
    while levels:
        level = min(levels)
        todo = levels.pop(level)
        while todo:
            configuration = todo.pop()
            state, linearized, used = configuration
            if linearized & bit:
                successors.add(_Configuration(state, linearized & ~bit, used))
                continue
            if not seen.add(configuration):
                continue
            if seen.size > configurations_max:
                raise Undecided(f"more than {configurations_max} configurations at one moment")
            for other, operation in pending.items():
                if not linearized & other and (after := model.step(state, operation)) is not IMPOSSIBLE:
                    todo.append(_Configuration(after, linearized | other, used))
            tried = set()
            for other, operation in indeterminate.items():
                # Indeterminate operations with equal arguments are interchangeable, so only the oldest is tried.
                signature = operation.op, repr(operation.value)
                if not used & other and signature not in tried and (after := model.step(state, operation)) is not IMPOSSIBLE:
                    tried.add(signature)
                    levels[level + 1].append(_Configuration(after, linearized, used | other))
    return successors.all(), seen.size


class _MinimalConfigurations:
    """A set that rejects a configuration if an otherwise equal one has used a subset of its indeterminate operations."""

    def __init__(self) -> None:
        self._used: dict[tuple[Hashable, int], list[int]] = {}
        self.size = 0

    def add(self, configuration: _Configuration) -> bool:
        """Add a configuration unless it is redundant. Return whether it was added."""
        state, linearized, indeterminate = configuration
        used_sets = self._used.get((state, linearized))
        if used_sets is None:
            self._used[state, linearized] = [indeterminate]
        elif any(used & ~indeterminate == 0 for used in used_sets):
            return False
        else:
            used_sets.append(indeterminate)
        self.size += 1
        return True

    def all(self) -> list[_Configuration]:
        return [
            _Configuration(state, linearized, indeterminate)
            for (state, linearized), used_sets in self._used.items()
            for indeterminate in used_sets
        ]


# --- counterexamples


def _explain(key: str, history: list[Operation], model: Model, failure: Failure, configurations_max: int) -> Violation:
    """Build a small counterexample: the shortest window that fails from any initial state, without irrelevant reads."""
    culprit = history[failure.index]
    before = [operation for operation in history if operation.called <= culprit.returned]
    starts = sorted(operation.called for operation in before)

    def possible_from(start: float) -> bool:
        return search(window(before, start, culprit.returned, model), model, model.anything, configurations_max) is None

    # If a window is not linearizable, no longer window is, so a binary search finds the shortest.
    first_possible = bisect_left(starts, True, key=possible_from)
    initial = model.anything if first_possible else model.initial
    start = starts[first_possible - 1] if first_possible else -inf
    evidence = window(before, start, culprit.returned, model)
    for operation in reversed(evidence[:]):
        if operation is culprit or model.changes(operation) or len(evidence) > 500:
            continue
        fewer = [other for other in evidence if other is not operation]
        if search(fewer, model, initial, configurations_max) is not None:
            evidence = fewer
    states = ", ".join(map(repr, failure.states[:5])) + (", ..." if len(failure.states) > 5 else "")
    return Violation(
        "linearizable",
        f"{key}: no order of the operations explains {culprit.op} -> {culprit.result!r}; it could only be {states}",
        tuple(evidence[-_EVIDENCE_MAX:]),
    )


def window(operations: Iterable[Operation], start: float, end: float, model: Model) -> list[Operation]:
    """Return the subhistory from `start` to `end`.

    A change that spans either boundary may take effect outside the window, so it becomes indeterminate. Reads that span a
    boundary are dropped.
    """
    inside = []
    for operation in operations:
        if operation.returned < start or operation.called > end:
            continue
        if operation.called >= start and operation.returned <= end:
            inside.append(operation)
        elif model.changes(operation):
            inside.append(replace(operation, returned=inf))
    return inside
