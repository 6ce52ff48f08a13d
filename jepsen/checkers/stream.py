"""Checks a stream that is read in pieces. Each piece resumes after the last, possibly at another node or after a crash.

    append    value: a unique name
    follow    result: the [position, name] pairs of one piece
    read      result: the pairs of the whole stream, after all faults are healed
    tail      result: the remaining pairs, if the start of the stream was trimmed; the pieces then supply the start

The whole stream must contain all acknowledged appends (sequence.py), with increasing positions. The concatenated pieces must be
a prefix of it, without gaps, duplicates or reordering.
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
    final_reads: list[Operation] = []
    for operation in operations:
        if operation.op == "append":
            appends.append(operation)
        elif operation.kind == OK:
            (pieces if operation.op == "follow" else final_reads).append(operation)
    violations = []
    delivered = [(item, piece) for piece in pieces for item in piece.result]
    for final_read in _completed(final_reads, [item for item, _ in delivered]):
        for before, after in pairwise(final_read.result):
            if after[0] <= before[0]:
                violations.append(Violation("order", f"position {after[0]} comes after {before[0]}", ()))
        violations += sequence.judge(final_read.key, [name for _, name in final_read.result], appends, final_read)
        for number, (item, piece) in enumerate(delivered):
            expected = final_read.result[number] if number < len(final_read.result) else None
            if item != expected:
                message = f"change {number} was delivered as {item}, but is {expected}"
                violations.append(Violation("no gap, no duplicate", message, (piece,)))
                break
    return violations


def _completed(final_reads: Iterable[Operation], delivered: list[Any]) -> Iterator[Operation]:
    """Yield the final reads, prepending the trimmed start of each tail from `delivered`.

    A tail that does not overlap `delivered` is skipped, because the changes between the two are unknown.
    """
    for read in final_reads:
        if read.op != "tail":
            yield read
        elif read.result and delivered and delivered[-1][0] >= read.result[0][0]:
            yield replace(read, result=[*[item for item in delivered if item[0] < read.result[0][0]], *read.result])
