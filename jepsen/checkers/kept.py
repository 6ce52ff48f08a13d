"""Checks that every closed file is in place, or that its mount has set it aside and logged the new path.

    CLOSE  key: the path from the mount's root; value: a mark (an ID of the data). Only one mount overwrites a file. Two mounts
           may create the same path with O_EXCL, and then both files count.
    LOOK   result: {path: mark} of all files, from one mount's final read
    ASIDE  result: [[path, new path, mark found there], ...] for each line of a mount's log that names such a file

The last version that a mount has closed at a path must survive, unless a later indeterminate write replaces it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from jepsen.checkers.verdict import Undecided, Violation
from jepsen.history import INFO, OK, Operation

CLOSE: Final = "close"
LOOK: Final = "look"
ASIDE: Final = "aside"
#: Another mount changes the file with this key, or tries to.
RIVAL: Final = "rival"
#: The mark of a file that does not exist.
MISSING: Final = "missing"
_EVIDENCE_MAX: Final = 5


def check(operations: Sequence[Operation]) -> list[Violation]:
    final_reads = [operation for operation in operations if operation.op == LOOK and operation.kind == OK]
    if not final_reads:
        raise Undecided("no mount could be read in the end")
    aside: dict[tuple[int, str], set[str]] = defaultdict(set)
    for operation in operations:
        if operation.op == ASIDE and operation.kind == OK:
            for path, _, mark in operation.result:
                aside[operation.client, path].add(mark)
    lost = [
        last
        for key, last in _last_closed(operations).items()
        if last.value not in aside.get(key, ()) and any(read.result.get(last.key) != last.value for read in final_reads)
    ]
    contested = {operation.key.rpartition("/")[0] for operation in operations if operation.op == RIVAL}
    needless = [path for _, path in aside if path.rpartition("/")[0] not in contested]
    absent = [path for (_, path), marks in aside.items() if MISSING in marks]
    violations = []
    if lost:
        message = f"{len(lost)} files are lost; {lost[0].key} has {[read.result.get(lost[0].key) for read in final_reads]}"
        violations.append(
            Violation("a closed file is in place, or was set aside and named", message, tuple(lost[:_EVIDENCE_MAX]))
        )
    if needless:
        message = f"{len(needless)} files of directories that no other mount has touched, the first one {needless[0]}"
        violations.append(Violation("only a conflict sets a file aside", message))
    if absent:
        violations.append(Violation("the log names the right place", f"nothing is at {len(absent)} places, as for {absent[0]}"))
    return violations


def _last_closed(operations: Sequence[Operation]) -> dict[tuple[int, str], Operation]:
    """Return the last successful close per (mount, path), unless a later indeterminate write may have truncated the file."""
    last: dict[tuple[int, str], Operation] = {}
    for operation in operations:
        if operation.op == CLOSE and operation.kind == OK:
            last[operation.client, operation.key] = operation
        elif operation.op == CLOSE and operation.kind == INFO:
            last.pop((operation.client, operation.key), None)
    return last
