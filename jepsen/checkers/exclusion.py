"""The mutex checker: a lock has at most one holder, and its fencing tokens increase.

    lock      key: the lock, result: the fencing token, obtained while holding the lock
    unlock

A process definitely holds the lock from the completion of `lock` to the invocation of `unlock`. Without a successful unlock, it
is only known to have held the lock at the moment of acquisition.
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
    acquisitions: dict[tuple[int, int, str], Operation] = {}
    for operation in operations:
        holder = operation.client, operation.process, operation.key
        if operation.op == "lock" and operation.kind == OK:
            acquisitions[holder] = operation
        elif operation.op == "unlock" and (lock := acquisitions.pop(holder, None)) is not None:
            end = operation.called if operation.kind == OK else lock.returned
            holds[operation.key].append(_Hold(lock.returned, end, lock))
    for (_, _, key), lock in acquisitions.items():
        holds[key].append(_Hold(lock.returned, lock.returned, lock))
    return [
        violation
        for key, key_holds in holds.items()
        for violation in _check_lock(key, sorted(key_holds, key=lambda hold: hold.begin))
    ]


def _check_lock(key: str, holds: list[_Hold]) -> Iterator[Violation]:
    last = None
    for hold in holds:
        if last is not None and hold.begin < last.end:
            yield Violation("one holder", f"{key} had two holders at {hold.begin:.6f}", (last.lock, hold.lock))
        if last is None or hold.end > last.end:
            last = hold
    for before, after in pairwise(holds):
        if after.lock.result <= before.lock.result:
            message = f"{key} gave the token {after.lock.result} after {before.lock.result}"
            yield Violation("tokens grow", message, (before.lock, after.lock))
