"""A `Process.patch` (tests/kit/real/cluster.py) that makes two operations fail on every node while they are applied.

Both fail after they have made their writes. One is the creation of a file named `poison`, which affects only its volume. The
other is a repair of the key POISON, which belongs to no volume.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from keelfs.core import entry, keys, machine

POISON: Final = keys.NEXT_ORIGIN


def make_fail(kind: type, is_poison: Callable[[Any], bool]) -> None:
    operation = machine.OPS[kind]

    def apply_or_fail(txn: Any, ctx: Any, op: Any) -> entry.Result:
        result = operation.apply(txn, ctx, op)
        if is_poison(op):
            raise AssertionError("made to fail by a test")
        return result

    machine.OPS[kind] = operation._replace(apply=apply_or_fail)


def creates_poison(op: entry.Op) -> bool:
    return any(isinstance(step, entry.Create | entry.CreateFile) and step.name == b"poison" for step in entry.steps_of(op))


def patch() -> None:
    for kind in (entry.Create, entry.CreateFile, entry.Run):  # a mount with a lease sends the last two
        make_fail(kind, creates_poison)
    make_fail(entry.Repair, lambda op: POISON in {change.key for change in op.changes})
