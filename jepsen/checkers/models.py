"""Models for the linearizability checker: a register, and the location of a directory entry."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from dataclasses import replace
from typing import Any, Final

from jepsen.checkers.linearizable import IMPOSSIBLE
from jepsen.history import OK, Operation

_ANYTHING: Final = "anything"
_SOMETHING: Final = "something"  # the register holds a value, but which one is unknown


_NEVER_READ: Final = "a value that nobody has read"


class Register:
    """A register that holds a value or is empty, like an extended attribute.

    `get` returns the value or None, and `set` always succeeds. The conditional operations return whether they succeeded:
    `create` needs an empty register, and `replace` and `remove` need a value. States are tuples, so that no value can be
    confused with the sentinels above.
    """

    initial: Hashable = ()
    anything: Hashable = _ANYTHING

    def changes(self, operation: Operation) -> bool:
        return operation.op != "get" and operation.result is not False

    def simplify(self, operations: Sequence[Operation]) -> Sequence[Operation]:
        """Replace all values that are never read with a single placeholder."""
        read = {operation.result for operation in operations if operation.op == "get"}
        return [
            operation if operation.value is None or operation.value in read else replace(operation, value=_NEVER_READ)
            for operation in operations
        ]

    def step(self, state: Any, operation: Operation) -> Hashable:
        op = operation.op
        outcome = operation.result
        written = (operation.value,)
        if op == "set":
            return written
        if op == "get":
            observed = () if outcome is None else (outcome,)
            fits = state in (observed, _ANYTHING) or (state == _SOMETHING and observed != ())
            return observed if fits else IMPOSSIBLE
        needs_empty = op == "create"
        can_succeed = state == _ANYTHING or (state == ()) is needs_empty
        after: Hashable = () if op == "remove" else written
        if operation.kind != OK or outcome:
            return after if can_succeed else IMPOSSIBLE
        can_fail = state == _ANYTHING or (state == ()) is not needs_empty
        if not can_fail:
            return IMPOSSIBLE
        if state != _ANYTHING:
            return state  # type: ignore[no-any-return]
        return _SOMETHING if needs_empty else ()


class Place:
    """The directory that contains an entry. `move` [from, to] succeeds only if the entry is in `from`; `find` reads it."""

    anything: Hashable = _ANYTHING

    def __init__(self, initial: str) -> None:
        self.initial: Hashable = initial

    def changes(self, operation: Operation) -> bool:
        return operation.op == "move"

    def simplify(self, operations: Sequence[Operation]) -> Sequence[Operation]:
        return operations

    def step(self, state: Any, operation: Operation) -> Hashable:
        if operation.op == "find":
            return operation.result if state in (operation.result, _ANYTHING) else IMPOSSIBLE
        source, target = operation.value
        return target if state in (source, _ANYTHING) else IMPOSSIBLE
