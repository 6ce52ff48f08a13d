"""Numbers that nobody gets twice, and contents that stay as they were.

make    result: the number that it got
keep    result: whether what is read is what was written
take    succeeds if it has got the lock that its key names
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from jepsen.checkers.verdict import Violation
from jepsen.history import OK, Operation


def check_numbers(operations: Iterable[Operation]) -> list[Violation]:
    """No two `make` have the same result."""
    seen: dict[Any, Operation] = {}
    violations = []
    for operation in operations:
        if operation.op != "make" or operation.kind != OK:
            continue
        other = seen.setdefault(operation.result, operation)
        if other is not operation:
            what = f"{other.key} and {operation.key} both got {operation.result}"
            violations.append(Violation("numbers are unique", what, (other, operation)))
    return violations


def check_kept(operations: Iterable[Operation]) -> list[Violation]:
    """Every `keep` that was answered found what it should."""
    return [
        Violation("contents stay", f"{operation.key} has other contents: {operation.result}", (operation,))
        for operation in operations
        if operation.op == "keep" and operation.kind == OK and operation.result is not True
    ]


def check_owners(operations: Iterable[Operation]) -> list[Violation]:
    """At most one `take` of each key succeeds."""
    owners: dict[str, Operation] = {}
    return [
        Violation("a name has one owner", f"{operation.value} in {operation.key} has succeeded twice", (first, operation))
        for operation in operations
        if operation.op == "take" and operation.kind == OK
        if (first := owners.setdefault(operation.key, operation)) is not operation
    ]
