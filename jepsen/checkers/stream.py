"""A stream that is followed in pieces: each time from where the last piece ended, perhaps at another node, perhaps after a
crash.

    append    value: a name that is made once
    follow    result: [position, name] of what was told in this piece
    read      result: the same of the whole stream, when everything is healed
    tail      the same of what is still kept, where the begin of the stream had to go: the pieces have that

Laws: the whole is a sequence of all that was acknowledged (sequence.py); positions only grow; the pieces together are the
begin of the whole: no gap, no duplicate, no other order.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from itertools import pairwise
from typing import Any

from jepsen.checkers import sequence
from jepsen.checkers.verdict import Violation
from jepsen.history import OK, Operation


def check(operations: Iterable[Operation]) -> list[Violation]:
    appends: list[Operation] = []
    pieces: list[Operation] = []
    wholes: list[Operation] = []
    for operation in operations:
        if operation.op == "append":
            appends.append(operation)
        elif operation.kind == OK:
            (pieces if operation.op == "follow" else wholes).append(operation)
    violations = []
    told = [(item, piece) for piece in pieces for item in piece.result]
    for whole in _completed(wholes, [item for item, _ in told]):
        for before, after in pairwise(whole.result):
            if after[0] <= before[0]:
                violations.append(Violation("order", f"position {after[0]} comes after {before[0]}", ()))
        violations += sequence.judge(whole.key, [name for _, name in whole.result], appends, whole)
        for number, (item, piece) in enumerate(told):
            expected = whole.result[number] if number < len(whole.result) else None
            if item != expected:
                what = f"change {number} was told as {item}, and is {expected}"
                violations.append(Violation("no gap, no duplicate", what, (piece,)))
                break
    return violations


def _completed(wholes: Iterable[Operation], told: list[Any]) -> Iterator[Operation]:
    """Each with the whole stream. What is between the pieces and a tail that begins later was told to nobody."""
    for one in wholes:
        if one.op != "tail":
            yield one
        elif one.result and told and told[-1][0] >= one.result[0][0]:
            yield replace(one, result=[*[item for item in told if item[0] < one.result[0][0]], *one.result])
