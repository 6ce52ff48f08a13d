"""The list-append checker, for sequences with many writers, such as the lines of a file or the records of a changelog.

    append    value: a unique item
    read      result: items in their order

An acknowledged item appears exactly once, an indeterminate item at most once, and nothing else appears. The order respects real
time: an append that completed before another was invoked comes first.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from jepsen.checkers.verdict import Violation
from jepsen.history import FAIL, OK, Operation


def check(operations: Iterable[Operation]) -> list[Violation]:
    """Check each successful read against all appends to the same key."""
    appends: dict[str, list[Operation]] = defaultdict(list)
    reads = []
    for operation in operations:
        if operation.op == "append":
            appends[operation.key].append(operation)
        elif operation.op == "read" and operation.kind == OK:
            reads.append(operation)
    return [violation for read in reads for violation in judge(read.key, read.result, appends[read.key], read)]


def judge(key: str, items: Sequence[Any], appends: Iterable[Operation], read: Operation) -> Iterator[Violation]:
    """Yield the violations in `items`, the result of one read of the whole sequence."""
    invoked = {append.value: append for append in appends if append.called <= read.returned}
    positions = {item: position for position, item in enumerate(items)}
    for item, count in Counter(items).items():
        append = invoked.get(item)
        if append is None or append.kind == FAIL:
            yield Violation(
                "nothing from nowhere", f"{key} has {item!r}, which was never appended", (append,) if append else ()
            )
        elif count > 1:
            yield Violation("exactly once", f"{key} has {item!r} {count} times", (append,))
    acknowledged = [append for append in invoked.values() if append.kind == OK and append.returned < read.called]
    for append in acknowledged:
        if append.value not in positions:
            yield Violation("acknowledged is kept", f"{key} does not have {append.value!r}", (append,))
    yield from _out_of_order(key, positions, [append for append in invoked.values() if append.value in positions])


def _out_of_order(key: str, positions: dict[Any, int], appends: list[Operation]) -> Iterator[Violation]:
    """Yield a violation for each append that completed before an item ahead of it was invoked."""
    latest: Operation | None = None
    for append in sorted(appends, key=lambda append: positions[append.value]):
        if latest is not None and append.returned < latest.called:
            message = f"{key} has {latest.value!r} before {append.value!r}, which had returned before it was called"
            yield Violation("order", message, (append, latest))
        if latest is None or append.called > latest.called:
            latest = append
