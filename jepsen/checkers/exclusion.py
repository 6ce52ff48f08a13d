"""Locks: at most one holder, and fencing tokens that grow.

    lock      key: the lock, result: the token that its holder drew while it held it
    unlock

A holder has the lock for certain from the return of `lock` to the call of `unlock`. Where an unlock has no answer, or there
was none, it is only certain that the lock was held at the moment when it was got.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import pairwise
from typing import NamedTuple

from jepsen.checkers.verdict import Violation
from jepsen.history import OK, Operation


class _Hold(NamedTuple):
    begin: float
    end: float
    lock: Operation


def check(operations: Iterable[Operation]) -> list[Violation]:
    holds: dict[str, list[_Hold]] = defaultdict(list)
    held: dict[tuple[int, int, str], Operation] = {}
    for operation in operations:
        who = operation.client, operation.process, operation.key
        if operation.op == "lock" and operation.kind == OK:
            held[who] = operation
        elif operation.op == "unlock" and (lock := held.pop(who, None)) is not None:
            end = operation.called if operation.kind == OK else lock.returned
            holds[operation.key].append(_Hold(lock.returned, end, lock))
    for (_, _, key), lock in held.items():
        holds[key].append(_Hold(lock.returned, lock.returned, lock))
    return [violation for key, found in holds.items() for violation in _judge(key, sorted(found, key=lambda hold: hold.begin))]


def _judge(key: str, holds: list[_Hold]) -> Iterator[Violation]:
    last = None
    for hold in holds:
        if last is not None and hold.begin < last.end:
            yield Violation("one holder", f"{key} was held by two at {hold.begin:.6f}", (last.lock, hold.lock))
        if last is None or hold.end > last.end:
            last = hold
    for before, after in pairwise(holds):
        if after.lock.result <= before.lock.result:
            what = f"{key} gave the token {after.lock.result} after {before.lock.result}"
            yield Violation("tokens grow", what, (before.lock, after.lock))
