"""Snapshots of a directory in which programs change subdirectories, each as trees.py describes.

    CREATE, DELETE  key: the snapshot's name
    READ            key: the same; result: [every subdirectory, {subdirectory: a look as in trees.py} for some of them]
    LIST            result: the names of all snapshots, in the end

Laws: a snapshot has each subdirectory as it was after one of its changes, so an invariant across its files holds. It has every
change that had returned when its creation began, and none that began after its creation returned. All reads of it agree.

One exception cannot be avoided: the unsynced changes of a mount that dies are lost, and those of a mount that is unreachable
for longer than its lease arrive late. Then a snapshot must only have everything up to the last `sync`.
"""

from __future__ import annotations

import bisect
import itertools
from collections import defaultdict
from collections.abc import Iterator, Sequence
from math import inf
from typing import Final

from jepsen.checkers import trees
from jepsen.checkers.verdict import Undecided, Violation
from jepsen.history import FAIL, OK, Operation

CREATE: Final = "create-snapshot"
DELETE: Final = "delete-snapshot"
READ: Final = "read-snapshot"
LIST: Final = "list-snapshots"

WHOLE: Final = "a snapshot shows one moment"
COMPLETE: Final = "a snapshot has what was closed before its creation"
NOT_LATER: Final = "a snapshot has nothing from after its creation"
CONSTANT: Final = "a snapshot never changes"
KEPT: Final = "a snapshot exists until it is deleted"


def check(operations: Sequence[Operation]) -> list[Violation]:
    """The first violation of each law. `operations` by the time of their call."""
    changes = [one for one in operations if one.op not in (CREATE, DELETE, READ, LIST)]
    by_key: dict[str, list[Operation]] = defaultdict(list)
    for one in changes:
        if one.kind != FAIL:
            by_key[one.key].append(one)
    absences = _Absences(operations, changes)
    series = {key: _Series(its, absences) for key, its in by_key.items()}
    created = {one.key: one for one in operations if one.op == CREATE}
    first: dict[str, Operation] = {}
    found = list(_judge_lists(operations, created))
    for read in operations:
        if read.op != READ or read.kind != OK:
            continue
        if first.setdefault(read.key, read) is read:
            found += [wrong for key, one in series.items() for wrong in one.judge(key, created[read.key], read)]
        elif read.result != first[read.key].result:
            found.append(Violation(CONSTANT, f"two reads of {read.key} differ", (first[read.key], read)))
    if not found and not any(read.result[1] for read in first.values()):
        raise Undecided("no snapshot with a directory in it was read")
    return list({one.law: one for one in reversed(found)}.values())


def _judge_lists(operations: Sequence[Operation], created: dict[str, Operation]) -> Iterator[Violation]:
    deleted = {one.key: one for one in operations if one.op == DELETE and one.kind != FAIL}
    for listed in [one for one in operations if one.op == LIST and one.kind == OK]:
        for name, creation in created.items():
            last = deleted.get(name, creation)
            should_exist = last is creation and creation.kind == OK
            if last.known and (name in listed.result) != should_exist:
                yield Violation(KEPT, f"{name} is {'missing' if should_exist else 'still there'}", (last, listed))


class _Absences:
    """Infers from a whole history when a mount was dead, or unreachable for a lease."""

    def __init__(self, operations: Sequence[Operation], changes: Sequence[Operation]) -> None:
        waits = [one for one in operations if one.known and one.returned - one.called > trees.WAITED_S]
        self._times: dict[int, list[tuple[float, float]]] = defaultdict(list)  # by mount
        for client in {one.client for one in changes}:
            own = [one for one in changes if one.client == client]
            signs = [*waits, *[one for one in own if one.kind != OK]]
            for start, end in itertools.pairwise([*sorted([one.returned for one in own if one.kind == OK]), inf]):
                if end - start > trees.SILENT_S and any(one.called < end and start < one.returned for one in signs):
                    self._times[client].append((start, end))

    def excuse(self, change: Operation, until: float) -> bool:
        """Whether the mount of this change went away between the change and that time."""
        return any(start < until and change.returned < end for start, end in self._times[change.client])


class _Series:
    """The changes of one subdirectory. Only the last one may have an unknown outcome."""

    def __init__(self, changes: list[Operation], absences: _Absences) -> None:
        self._changes = changes
        self._absences = absences
        self._states: list[trees.Tree] = [{}]
        self._ends = [0]  # by the number of changes that are done: the position of that state
        for one in changes:
            self._states += trees.after(self._states[-1], one.op, one.value)
            self._ends.append(len(self._states) - 1)

    def judge(self, key: str, creation: Operation, read: Operation) -> Iterator[Violation]:
        changes, (names, looks) = self._changes, read.result
        done = bisect.bisect(changes, creation.called, key=lambda one: one.returned)
        begun = bisect.bisect(changes, creation.returned, key=lambda one: one.called)
        if done and self._absences.excuse(changes[done - 1], creation.returned):
            done = max([count for count, one in enumerate(changes[:done], 1) if one.op == trees.SYNC], default=0)
        oldest, newest = self._ends[done], self._ends[begun]

        def fits(state: trees.Tree) -> bool:
            return not trees.difference(state, *looks[key]) if key in looks else bool(state) == (key in names)

        if any(map(fits, self._states[oldest : newest + 1])):
            return
        if any(map(fits, self._states[:oldest])):
            yield Violation(COMPLETE, f"{read.key} has {key} as it was earlier", (changes[done - 1], creation, read))
        elif any(map(fits, self._states[newest + 1 :])):
            yield Violation(NOT_LATER, f"{read.key} has {key} as it was later", (creation, changes[begun], read))
        else:
            nearest = max(self._states[oldest : newest + 1], key=lambda state: sorted(state) == looks[key][0])
            why = trees.difference(nearest, *looks[key])
            yield Violation(WHOLE, f"{read.key} has {key} as it never was: {why}", (creation, read))
