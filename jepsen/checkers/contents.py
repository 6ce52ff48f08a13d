"""Checks reads of files with known contents. The workload compares the bytes, and records RIGHT or the first difference."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from jepsen.checkers.verdict import Violation
from jepsen.history import OK, Operation

RIGHT: Final = "right"
_EVIDENCE_MAX: Final = 5


def difference(actual: bytes, expected: bytes, offset: int) -> str:
    """Describe the first difference, or return RIGHT. `offset` is the position of the data in its file."""
    if actual == expected:
        return RIGHT
    if len(actual) != len(expected):
        return f"{len(actual)} bytes instead of {len(expected)}"
    return f"a wrong byte at {offset + next(index for index, byte in enumerate(actual) if byte != expected[index])}"


def check(operations: Sequence[Operation]) -> list[Violation]:
    bad_reads = [
        operation for operation in operations if operation.op == "read" and operation.kind == OK and operation.result != RIGHT
    ]
    if not bad_reads:
        return []
    return [
        Violation(
            "no wrong byte",
            f"{len(bad_reads)} reads, the first one with {bad_reads[0].result}",
            tuple(bad_reads[:_EVIDENCE_MAX]),
        )
    ]
