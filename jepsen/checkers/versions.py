"""Session guarantees of things that have versions: files that are replaced as a whole, each by one writer, with 1, 2, 3, ...

    write    key: the file, value: its version
    read     result: the version that was found, 0 before the first one, or TORN when it was none as a whole;
             value `final`: everything is healed

Laws: what is read is one version as a whole, and one that was asked for by then. On one mount nobody reads what is older than
what was written or read there before. When everything is healed, every mount reads what was acknowledged last, or something
later.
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
    """`strong`: mounts that are promised more."""
    by_key: dict[str, list[Operation]] = defaultdict(list)
    for operation in operations:
        if operation.kind != FAIL:
            by_key[operation.key].append(operation)
    return [violation for key, history in by_key.items() for violation in _judge(key, history, strong)]


def _judge(key: str, history: list[Operation], strong: Collection[int]) -> Iterator[Violation]:
    """`history` by the time of the call. What has returned is learnt before the next call is looked at."""
    returned: list[tuple[float, int, Operation]] = []
    newest: dict[int, Operation] = {}  # by mount: what shows the newest version that it must know
    acknowledged: Operation | None = None
    writes = {write.value: write for write in history if write.op == "write"}
    for number, operation in enumerate(history):
        while returned and returned[0][0] < operation.called:
            one = heapq.heappop(returned)[2]
            if one.client not in newest or _version(one) > _version(newest[one.client]):
                newest[one.client] = one
            if one.op == "write" and (acknowledged is None or one.value > acknowledged.value):
                acknowledged = one
        if operation.op == "write":
            pass  # only reads are judged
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
            known = newest.get(operation.client)
            if known is not None and operation.result < _version(known):
                what = f"{key} went back from {_version(known)} to {operation.result} on mount {operation.client}"
                yield Violation("a mount never goes back", what, (known, operation))
            elif (
                (operation.value == FINAL or operation.client in strong)
                and acknowledged is not None
                and operation.result < acknowledged.value
            ):
                what = f"{key} is {operation.result}, and {acknowledged.value} was acknowledged"
                yield Violation("acknowledged is kept", what, (acknowledged, operation))
        if operation.kind == OK:
            heapq.heappush(returned, (operation.returned, number, operation))


def _version(operation: Operation) -> int:
    found = operation.value if operation.op == "write" else operation.result
    assert isinstance(found, int)
    return found
