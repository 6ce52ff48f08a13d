"""The bank checker: transfers preserve the total, and no account exceeds its limit.

    move       value: [from, to] of one coin
    balance    key: an account, or the bank as a whole, result: bytes
    count      key: an account, result: the bytes of the coins in it, counted after all faults are healed

The accounts are not read atomically, so their sum is meaningless while coins move. The whole bank's balance is a single read,
and must never change. Each coin is a file that is renamed, and is checked separately against the model `Place`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from jepsen.checkers.verdict import Violation
from jepsen.history import OK, Operation


def check(operations: Iterable[Operation], bank: str, total: int, limits: Mapping[str, int]) -> list[Violation]:
    violations = []
    counts_by_account: dict[str, list[Operation]] = {}
    last_balance: dict[str, Operation] = {}
    for operation in operations:
        if operation.kind != OK or operation.op not in ("balance", "count"):
            continue
        key, balance = operation.key, operation.result
        if operation.op == "count":
            counts_by_account.setdefault(key, []).append(operation)
            continue
        last_balance[key] = operation
        if key == bank and balance != total:
            violations.append(Violation("the sum is constant", f"the bank has {balance}, not {total}", (operation,)))
        elif key != bank and not 0 <= balance <= limits[key]:
            violations.append(Violation("limits hold", f"{key} has {balance} of {limits[key]}", (operation,)))
    for key, counts in counts_by_account.items():
        mismatches = [count for count in counts if key in last_balance and count.result != last_balance[key].result]
        violations += [
            Violation(
                "balances are true",
                f"{key} reports {last_balance[key].result} but holds {count.result}",
                (last_balance[key], count),
            )
            for count in mismatches
        ]
    per_mount: dict[int, int] = {}
    for counts in counts_by_account.values():
        for count in counts:
            per_mount[count.client] = per_mount.get(count.client, 0) + count.result
    for client, counted_bytes in per_mount.items():
        if counted_bytes != total:
            violations.append(
                Violation("the sum is constant", f"mount {client} finds {counted_bytes} of {total} in all accounts")
            )
    return violations
