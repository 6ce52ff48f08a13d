"""Reads of files whose contents are known. The program compares the bytes, and records RIGHT or the first difference."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from jepsen.checkers.verdict import Violation
from jepsen.history import OK, Operation

RIGHT: Final = "right"
_SHOWN: Final = 5


def difference(found: bytes, expected: bytes, offset: int) -> str:
    """`offset`: of both in their file."""
    if found == expected:
        return RIGHT
    if len(found) != len(expected):
        return f"{len(found)} bytes instead of {len(expected)}"
    return f"a wrong byte at {offset + next(at for at, byte in enumerate(found) if byte != expected[at])}"


def check(operations: Sequence[Operation]) -> list[Violation]:
    wrong = [one for one in operations if one.op == "read" and one.kind == OK and one.result != RIGHT]
    if not wrong:
        return []
    return [Violation("no wrong byte", f"{len(wrong)} reads, the first one with {wrong[0].result}", tuple(wrong[:_SHOWN]))]
