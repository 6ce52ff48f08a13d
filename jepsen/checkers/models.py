"""Correct objects for the linearizability checker: an attribute, a place."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from dataclasses import replace
from typing import Any, Final

from jepsen.checkers.linearizable import IMPOSSIBLE
from jepsen.history import OK, Operation

_ANYTHING: Final = "anything"
_SOMETHING: Final = "something"  # some value, not known which


_NEVER_READ: Final = "a value that nobody has read"


class Register:
    """A value or none, as an extended attribute is one.

    get -> the value or None; set; and three that compare: `create` if there is none, `replace` and `remove` if there is one;
    their result is whether they did it. States are tuples, so that a value is never taken for one of the words above.
    """

    initial: Hashable = ()
    anything: Hashable = _ANYTHING

    def changes(self, operation: Operation) -> bool:
        return operation.op != "get" and operation.result is not False

    def simplify(self, operations: Sequence[Operation]) -> Sequence[Operation]:
        """Values that nobody has read are one value."""
        read = {operation.result for operation in operations if operation.op == "get"}
        return [
            operation if operation.value is None or operation.value in read else replace(operation, value=_NEVER_READ)
            for operation in operations
        ]

    def step(self, state: Any, operation: Operation) -> Hashable:
        op, told, asked = operation.op, operation.result, (operation.value,)
        if op == "set":
            return asked
        if op == "get":
            answer = () if told is None else (told,)
            fits = state in (answer, _ANYTHING) or (state == _SOMETHING and answer != ())
            return answer if fits else IMPOSSIBLE
        needs_none = op == "create"
        could = state == _ANYTHING or (state == ()) is needs_none
        after: Hashable = () if op == "remove" else asked
        if operation.kind != OK or told:
            return after if could else IMPOSSIBLE
        could_not = state == _ANYTHING or (state == ()) is not needs_none
        if not could_not:
            return IMPOSSIBLE
        if state != _ANYTHING:
            return state  # type: ignore[no-any-return]
        return _SOMETHING if needs_none else ()


class Place:
    """An entry that is in one directory at a time. `move` [from, to] succeeds only from where it is; `find` -> where it is."""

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
