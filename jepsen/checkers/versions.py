"""Checks session guarantees for files that a single writer atomically replaces with versions 1, 2, 3, ...

    write    key: the file, value: its version
    read     result: the version that was found, 0 before the first one, or TORN if the contents match no version;
             value `final` marks a final read, after all faults are healed

A read returns one complete version whose write has been invoked. Each mount provides monotonic reads and read-your-writes. A
final read returns the last acknowledged version or a later one.
"""

from __future__ import annotations

import heapq
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from typing import Final

from jepsen.checkers.verdict import Violation
from jepsen.history import FAIL, OK, Operation

FINAL: Final = "final"
TORN: Final = "torn"


def check(operations: Iterable[Operation], strong: Collection[int] = ()) -> list[Violation]:
    """Check each file's history. On the mounts in `strong`, every read must reflect all acknowledged writes."""
    by_key: dict[str, list[Operation]] = defaultdict(list)
    for operation in operations:
        if operation.kind != FAIL:
            by_key[operation.key].append(operation)
    return [violation for key, history in by_key.items() for violation in _check_file(key, history, strong)]


def _check_file(key: str, history: list[Operation], strong: Collection[int]) -> Iterator[Violation]:
    """Check each read against the operations that completed before its invocation. `history` is in invocation order."""
    completions: list[tuple[float, int, Operation]] = []
    newest: dict[int, Operation] = {}  # by mount: the operation with the newest version that it has read or written
    acknowledged: Operation | None = None
    writes = {write.value: write for write in history if write.op == "write"}
    for number, operation in enumerate(history):
        while completions and completions[0][0] < operation.called:
            earlier = heapq.heappop(completions)[2]
            if earlier.client not in newest or _version(earlier) > _version(newest[earlier.client]):
                newest[earlier.client] = earlier
            if earlier.op == "write" and (acknowledged is None or earlier.value > acknowledged.value):
                acknowledged = earlier
        if operation.op == "write":
            pass  # only reads are checked
        elif operation.kind != OK:
            continue
        elif operation.result == TORN:
            yield Violation("replaced as a whole", f"{key} was found with parts of several versions", (operation,))
            continue
        else:
            write = writes.get(operation.result)
            if operation.result and (write is None or write.called > operation.returned):
                yield Violation("nothing from nowhere", f"{key} has version {operation.result} too early", (operation,))
                continue
            latest = newest.get(operation.client)
            if latest is not None and operation.result < _version(latest):
                message = f"{key} went back from {_version(latest)} to {operation.result} on mount {operation.client}"
                yield Violation("a mount never goes back", message, (latest, operation))
            elif (
                (operation.value == FINAL or operation.client in strong)
                and acknowledged is not None
                and operation.result < acknowledged.value
            ):
                message = f"{key} is {operation.result}, and {acknowledged.value} was acknowledged"
                yield Violation("acknowledged is kept", message, (acknowledged, operation))
        if operation.kind == OK:
            heapq.heappush(completions, (operation.returned, number, operation))


def _version(operation: Operation) -> int:
    version = operation.value if operation.op == "write" else operation.result
    assert isinstance(version, int)
    return version
