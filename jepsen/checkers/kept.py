"""Every file that was closed is in place, or its mount has set it aside and said where.

    CLOSE  key: the path from the mount's root; value: the mark of the contents. Only one mount overwrites a file. Two mounts
           may create the same path with O_EXCL, and then both files count.
    LOOK   result: {path: mark} of all files, as one mount sees them in the end
    ASIDE  result: [[path, place, mark of what is there], ...] for each line of a mount's log that names such a file

Of the versions that one mount has closed at a path, the last must be kept. A later one without a known outcome may replace it.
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
#: The mark of a place that cannot be read.
MISSING: Final = "missing"
_SHOWN: Final = 5


def check(operations: Sequence[Operation]) -> list[Violation]:
    looks = [one for one in operations if one.op == LOOK and one.kind == OK]
    if not looks:
        raise Undecided("no mount could be read in the end")
    aside: dict[tuple[int, str], set[str]] = defaultdict(set)
    for one in operations:
        if one.op == ASIDE and one.kind == OK:
            for path, _, mark in one.result:
                aside[one.client, path].add(mark)
    lost = [
        last
        for key, last in _last_closed(operations).items()
        if last.value not in aside.get(key, ()) and any(look.result.get(last.key) != last.value for look in looks)
    ]
    contested = {one.key.rpartition("/")[0] for one in operations if one.op == RIVAL}
    needless = [path for _, path in aside if path.rpartition("/")[0] not in contested]
    absent = [path for (_, path), marks in aside.items() if MISSING in marks]
    found = []
    if lost:
        what = f"{len(lost)} files are lost; {lost[0].key} has {[look.result.get(lost[0].key) for look in looks]}"
        found.append(Violation("a closed file is in place, or was set aside and named", what, tuple(lost[:_SHOWN])))
    if needless:
        what = f"{len(needless)} files of directories that no other mount has touched, the first one {needless[0]}"
        found.append(Violation("only a conflict sets a file aside", what))
    if absent:
        found.append(Violation("the log names the right place", f"nothing is at {len(absent)} places, as for {absent[0]}"))
    return found


def _last_closed(operations: Sequence[Operation]) -> dict[tuple[int, str], Operation]:
    """By mount and path. A write that has failed halfway may have truncated the file, so nothing is known after it."""
    last: dict[tuple[int, str], Operation] = {}
    for one in operations:
        if one.op == CLOSE and one.kind == OK:
            last[one.client, one.key] = one
        elif one.op == CLOSE and one.kind == INFO:
            last.pop((one.client, one.key), None)
    return last
