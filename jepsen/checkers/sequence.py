"""Sequences that many write to and somebody reads as a whole: lines of a file, records of a changelog.

    append    value: an item that nobody else appends
    read      result: items in their order

Laws: what was acknowledged is there, exactly once. What has no known outcome is there at most once. Nothing else is there.
What was acknowledged before another one was asked for stands before it.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from jepsen.checkers.verdict import Violation
from jepsen.history import FAIL, OK, Operation


def check(operations: Iterable[Operation]) -> list[Violation]:
    """Each `read` that was answered, against all appends to the same key."""
    appends: dict[str, list[Operation]] = defaultdict(list)
    reads = []
    for operation in operations:
        if operation.op == "append":
            appends[operation.key].append(operation)
        elif operation.op == "read" and operation.kind == OK:
            reads.append(operation)
    return [violation for read in reads for violation in judge(read.key, read.result, appends[read.key], read)]


def judge(key: str, items: Sequence[Any], appends: Iterable[Operation], read: Operation) -> Iterator[Violation]:
    """One reading of the whole sequence."""
    asked = {append.value: append for append in appends if append.called <= read.returned}
    places = {item: place for place, item in enumerate(items)}
    for item, count in Counter(items).items():
        append = asked.get(item)
        if append is None or append.kind == FAIL:
            yield Violation(
                "nothing from nowhere", f"{key} has {item!r}, which nobody has appended", (append,) if append else ()
            )
        elif count > 1:
            yield Violation("exactly once", f"{key} has {item!r} {count} times", (append,))
    done = [append for append in asked.values() if append.kind == OK and append.returned < read.called]
    for append in done:
        if append.value not in places:
            yield Violation("acknowledged is kept", f"{key} does not have {append.value!r}", (append,))
    yield from _out_of_order(key, places, [append for append in asked.values() if append.value in places])


def _out_of_order(key: str, places: dict[Any, int], found: list[Operation]) -> Iterator[Violation]:
    """Along the sequence, nobody may have returned before somebody in front of it was called."""
    latest: Operation | None = None
    for append in sorted(found, key=lambda append: places[append.value]):
        if latest is not None and append.returned < latest.called:
            what = f"{key} has {latest.value!r} before {append.value!r}, which had returned before it was called"
            yield Violation("order", what, (append, latest))
        if latest is None or append.called > latest.called:
            latest = append
