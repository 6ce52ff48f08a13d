"""Checks snapshots of a directory in which programs change subdirectories, each as trees.py describes.

    CREATE, DELETE  key: the snapshot's name
    READ            key: its name; result: [every subdirectory, {subdirectory: its `look` result (trees.py)} for some of them]
    LIST            result: the names of all snapshots, at the end of the run

A snapshot shows each subdirectory as it was after one of its changes, so invariants across its files hold. It contains every
change that completed before its creation was invoked, and none that was invoked after its creation completed. All reads of a
snapshot agree.

The only exception is an unsynced change whose leader has lost office before it had to log it (elections.py). It is lost if its
mount dies, and arrives late if its mount is unreachable for longer than its lease.
"""

from __future__ import annotations

import bisect
import itertools
from collections import defaultdict
from collections.abc import Iterator, Sequence
from math import inf
from typing import Final

from jepsen.checkers import trees
from jepsen.checkers.elections import Elections, of_programs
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
    """Return the first violation of each property. `operations` must be in invocation order. Raises Undecided."""
    changes = [operation for operation in of_programs(operations) if operation.op not in (CREATE, DELETE, READ, LIST)]
    by_key: dict[str, list[Operation]] = defaultdict(list)
    for operation in changes:
        if operation.kind != FAIL:
            by_key[operation.key].append(operation)
    absences = _Absences(operations, changes)
    series = {key: _Series(key_changes, absences) for key, key_changes in by_key.items()}
    created = {operation.key: operation for operation in operations if operation.op == CREATE}
    first_reads: dict[str, Operation] = {}
    violations = list(_check_listings(operations, created))
    for read in operations:
        if read.op != READ or read.kind != OK:
            continue
        if first_reads.setdefault(read.key, read) is read:
            violations += [
                violation for key, directory in series.items() for violation in directory.judge(key, created[read.key], read)
            ]
        elif read.result != first_reads[read.key].result:
            violations.append(Violation(CONSTANT, f"two reads of {read.key} differ", (first_reads[read.key], read)))
    if not violations and not any(read.result[1] for read in first_reads.values()):
        raise Undecided("no snapshot with a directory in it was read")
    return list({violation.law: violation for violation in reversed(violations)}.values())


def _check_listings(operations: Sequence[Operation], created: dict[str, Operation]) -> Iterator[Violation]:
    deleted = {operation.key: operation for operation in operations if operation.op == DELETE and operation.kind != FAIL}
    for listing in [operation for operation in operations if operation.op == LIST and operation.kind == OK]:
        for name, creation in created.items():
            last = deleted.get(name, creation)
            should_exist = last is creation and creation.kind == OK
            if last.is_determinate and (name in listing.result) != should_exist:
                yield Violation(KEPT, f"{name} is {'missing' if should_exist else 'still there'}", (last, listing))


class _Absences:
    """Infers from a history when each mount was dead, or unreachable for longer than its lease."""

    def __init__(self, operations: Sequence[Operation], changes: Sequence[Operation]) -> None:
        self.is_at_risk = Elections(operations).is_at_risk
        waits = [
            operation
            for operation in of_programs(operations)
            if operation.is_determinate and operation.returned - operation.called > trees.WAITED_S
        ]
        self._times: dict[int, list[tuple[float, float]]] = defaultdict(list)  # by mount
        for client in {change.client for change in changes}:
            client_changes = [change for change in changes if change.client == client]
            symptoms = waits + [change for change in client_changes if change.kind != OK]
            success_times = sorted(change.returned for change in client_changes if change.kind == OK)
            for start, end in itertools.pairwise([*success_times, inf]):
                if end - start > trees.SILENT_S and any(op.called < end and start < op.returned for op in symptoms):
                    self._times[client].append((start, end))

    def was_absent_after(self, change: Operation, until: float) -> bool:
        """Return whether the mount that made `change` was dead or unreachable between its completion and `until`."""
        return any(start < until and change.returned < end for start, end in self._times[change.client])


class _Series:
    """The changes of one subdirectory. Only the last may be indeterminate."""

    def __init__(self, changes: list[Operation], absences: _Absences) -> None:
        self._changes = changes
        self._absences = absences
        self._states: list[trees.Tree] = [{}]
        self._ends = [0]  # item n is the index in `_states` after n changes
        for change in changes:
            self._states += trees.after(self._states[-1], change.op, change.value)
            self._ends.append(len(self._states) - 1)

    def judge(self, key: str, creation: Operation, read: Operation) -> Iterator[Violation]:
        changes, (names, looks) = self._changes, read.result
        completed = bisect.bisect(changes, creation.called, key=lambda change: change.returned)
        invoked = bisect.bisect(changes, creation.returned, key=lambda change: change.called)
        if completed and self._absences.was_absent_after(changes[completed - 1], creation.returned):
            while completed and changes[completed - 1].op != trees.SYNC and self._absences.is_at_risk(changes[completed - 1]):
                completed -= 1
        oldest, newest = self._ends[completed], self._ends[invoked]

        def fits(state: trees.Tree) -> bool:
            return not trees.difference(state, *looks[key]) if key in looks else bool(state) == (key in names)

        if any(map(fits, self._states[oldest : newest + 1])):
            return
        if any(map(fits, self._states[:oldest])):
            yield Violation(COMPLETE, f"{read.key} has {key} as it was earlier", (changes[completed - 1], creation, read))
        elif any(map(fits, self._states[newest + 1 :])):
            yield Violation(NOT_LATER, f"{read.key} has {key} as it was later", (creation, changes[invoked], read))
        else:
            nearest = max(self._states[oldest : newest + 1], key=lambda state: sorted(state) == looks[key][0])
            difference = trees.difference(nearest, *looks[key])
            yield Violation(WHOLE, f"{read.key} has {key} as it never was: {difference}", (creation, read))
