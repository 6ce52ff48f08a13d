"""`keelfs` in which one operation fails while it is applied, on every node alike: the `patch` of a Process
(tests/kit/real/cluster.py).

What fails, when its writes are done already, is the making of a file that is called `poison`, which its volume pays for, and a
repair of POISON, which no volume owns.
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


def patch() -> None:
    make_fail(entry.Create, lambda op: op.name == b"poison")
    make_fail(entry.Repair, lambda op: POISON in {one.key for one in op.changes})
