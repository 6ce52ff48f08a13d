"""Checks that numbers are unique, that contents do not change, and that a lock name has one owner.

make    result: the number that was allocated
keep    result: whether the data read equals the data written
take    succeeds if it acquires the lock that its key names
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from jepsen.checkers.verdict import Violation
from jepsen.history import OK, Operation


def check_numbers(operations: Iterable[Operation]) -> list[Violation]:
    """Check that no two `make` operations have the same result."""
    seen: dict[Any, Operation] = {}
    violations = []
    for operation in operations:
        if operation.op != "make" or operation.kind != OK:
            continue
        other = seen.setdefault(operation.result, operation)
        if other is not operation:
            message = f"{other.key} and {operation.key} both got {operation.result}"
            violations.append(Violation("numbers are unique", message, (other, operation)))
    return violations


def check_kept(operations: Iterable[Operation]) -> list[Violation]:
    """Check that every successful `keep` has read the expected contents."""
    return [
        Violation("contents stay", f"{operation.key} has other contents: {operation.result}", (operation,))
        for operation in operations
        if operation.op == "keep" and operation.kind == OK and operation.result is not True
    ]


def check_owners(operations: Iterable[Operation]) -> list[Violation]:
    """Check that at most one `take` of each key succeeds."""
    owners: dict[str, Operation] = {}
    return [
        Violation("a name has one owner", f"{operation.value} in {operation.key} has succeeded twice", (first, operation))
        for operation in operations
        if operation.op == "take" and operation.kind == OK
        if (first := owners.setdefault(operation.key, operation)) is not operation
    ]
