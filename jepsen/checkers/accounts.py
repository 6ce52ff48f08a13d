"""A bank: what is moved between accounts is neither made nor lost, and no account passes its limit.

    move       value: [from, to] of one coin
    balance    key: an account, or the bank as a whole, result: bytes
    count      key: an account, result: the bytes of the coins that are found in it, when everything is healed

Balances of the accounts are not read at one moment, so their sum says nothing while coins move; that of the whole bank is one
number, which must never change. Coins themselves are entries that are renamed: the checker of places follows each one.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from jepsen.checkers.verdict import Violation
from jepsen.history import OK, Operation


def check(operations: Iterable[Operation], bank: str, total: int, limits: Mapping[str, int]) -> list[Violation]:
    violations = []
    counted: dict[str, list[Operation]] = {}
    last: dict[str, Operation] = {}
    for operation in operations:
        if operation.kind != OK or operation.op not in ("balance", "count"):
            continue
        key, found = operation.key, operation.result
        if operation.op == "count":
            counted.setdefault(key, []).append(operation)
            continue
        last[key] = operation
        if key == bank and found != total:
            violations.append(Violation("the sum is constant", f"the bank has {found}, not {total}", (operation,)))
        elif key != bank and not 0 <= found <= limits[key]:
            violations.append(Violation("limits hold", f"{key} has {found} of {limits[key]}", (operation,)))
    for key, counts in counted.items():
        wrong = [count for count in counts if key in last and count.result != last[key].result]
        violations += [
            Violation("balances are true", f"{key} says {last[key].result} and holds {count.result}", (last[key], count))
            for count in wrong
        ]
    per_mount: dict[int, int] = {}
    for counts in counted.values():
        for count in counts:
            per_mount[count.client] = per_mount.get(count.client, 0) + count.result
    for client, found in per_mount.items():
        if found != total:
            violations.append(Violation("the sum is constant", f"mount {client} finds {found} of {total} in all accounts"))
    return violations
