"""Checks which acknowledged changes survive restores from the backups.

A file is written once, and may be cleared later. Both changes are atomic, and are acknowledged once they are durable. So the
final read shows whether each change has survived. Each loss of the cluster is an operation of the client NEMESIS, at whose
invocation time all servers were dead.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Final

from jepsen.checkers.verdict import Undecided, Violation
from jepsen.history import FAIL, NEMESIS, OK, Operation

WRITE: Final = "write"
CLEAR: Final = "clear"
#: The final read. Its result maps each file to WHOLE, EMPTY, or a description of the damage.
LOOK: Final = "look"
WHOLE: Final = "whole"
EMPTY: Final = "empty"
LOST_S_MAX: Final = 10.0

SURVIVES: Final = "only the last 10 s before a loss are lost"
PREFIX: Final = "the restored state is a prefix of the history"
INTACT: Final = "every file is as a change has left it"


def check(operations: Sequence[Operation]) -> list[Violation]:
    """Check the final reads against all changes. Raises Undecided if there is no final read, or no change had to survive."""
    losses = sorted(
        (operation for operation in operations if operation.client == NEMESIS), key=lambda operation: operation.called
    )
    final_reads = [operation for operation in operations if operation.op == LOOK and operation.kind == OK]
    if not final_reads:
        raise Undecided("no mount could read the files in the end")
    changes = [operation for operation in operations if operation.op in (WRITE, CLEAR) and operation.kind != FAIL]
    eras: dict[int, list[Operation]] = defaultdict(list)  # changes, by the number of losses before them
    for change in changes:
        eras[bisect_left(losses, change.called, key=lambda loss: loss.called)].append(change)
    violations = []
    for final_read in final_reads:
        violations += _damage(changes, final_read)
        for number, era in eras.items():
            violations += _lost(era, final_read.result, losses[number] if number < len(losses) else None)
    is_conclusive = any(
        change.returned < loss.called - LOST_S_MAX for index, loss in enumerate(losses) for change in eras[index]
    )
    if losses and not is_conclusive and not violations:
        raise Undecided(f"no cluster has acknowledged a change more than {LOST_S_MAX:g} s before its loss")
    return list({violation.what: violation for violation in violations}.values())


def _damage(changes: Sequence[Operation], final_read: Operation) -> list[Violation]:
    possible = {(change.key, WHOLE if change.op == WRITE else EMPTY) for change in changes}
    if not (unexplained := [pair for pair in sorted(final_read.result.items()) if pair not in possible]):
        return []
    name, state = unexplained[0]
    message = f"no change explains {len(unexplained)} files, such as {name}: {state}"
    return [Violation(INTACT, message, tuple(change for change in changes if change.key == name))]


def _lost(era: Sequence[Operation], files: Mapping[str, str], loss: Operation | None) -> list[Violation]:
    """Report the changes in `era` that should have survived. An era lasts from a start or restore until the next `loss`."""

    def has_survived(change: Operation) -> bool:
        return change.key in files if change.op == WRITE else files.get(change.key) == EMPTY

    lost_changes = [change for change in era if change.kind == OK and not has_survived(change)]
    if not lost_changes:
        return []
    first = min(lost_changes, key=lambda change: change.returned)
    if loss is None:
        return [Violation(SURVIVES, f"{len(lost_changes)} changes are gone, though no loss came after them", (first,))]
    violations = []
    if (age_s := loss.called - first.returned) > LOST_S_MAX:
        violations.append(Violation(SURVIVES, f"a change is gone that was acknowledged {age_s:.1f} s before", (first, loss)))
    if later := [change for change in era if change.called > first.returned and has_survived(change)]:
        message = f"the {first.op} of {first.key} is gone, but {len(later)} later changes are there"
        violations.append(Violation(PREFIX, message, (first, later[0], loss)))
    return violations
