"""What is left of acknowledged changes after restores from the backups.

A file is written once, and may be cleared later. Each of the two takes effect at one moment, and is acknowledged when it is
durable. So the last look tells of each change whether it has survived. The losses of the cluster are the operations of the
client NEMESIS; at the time of their call, all servers were dead.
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
#: Its result has the state of each file: WHOLE, EMPTY, or what is wrong with it.
LOOK: Final = "look"
WHOLE: Final = "whole"
EMPTY: Final = "empty"
LOST_S_MAX: Final = 10.0

SURVIVES: Final = "only the last 10 s before a loss are lost"
PREFIX: Final = "the restored state is a prefix of the history"
INTACT: Final = "every file is as a change has left it"


def check(operations: Sequence[Operation]) -> list[Violation]:
    """Raises Undecided."""
    losses = sorted((one for one in operations if one.client == NEMESIS), key=lambda one: one.called)
    looks = [one for one in operations if one.op == LOOK and one.kind == OK]
    if not looks:
        raise Undecided("no mount could look at the files in the end")
    changes = [one for one in operations if one.op in (WRITE, CLEAR) and one.kind != FAIL]
    lives: dict[int, list[Operation]] = defaultdict(list)  # by the number of losses before them
    for one in changes:
        lives[bisect_left(losses, one.called, key=lambda loss: loss.called)].append(one)
    found = []
    for look in looks:
        found += _damage(changes, look)
        for number, life in lives.items():
            found += _lost(life, look.result, losses[number] if number < len(losses) else None)
    is_tried = any(one.returned < loss.called - LOST_S_MAX for at, loss in enumerate(losses) for one in lives[at])
    if losses and not is_tried and not found:
        raise Undecided(f"no cluster has acknowledged a change more than {LOST_S_MAX:g} s before its loss")
    return list({one.what: one for one in found}.values())


def _damage(changes: Sequence[Operation], look: Operation) -> list[Violation]:
    possible = {(one.key, WHOLE if one.op == WRITE else EMPTY) for one in changes}
    if not (wrong := [pair for pair in sorted(look.result.items()) if pair not in possible]):
        return []
    name, state = wrong[0]
    what = f"no change explains {len(wrong)} files, such as {name}: {state}"
    return [Violation(INTACT, what, tuple(one for one in changes if one.key == name))]


def _lost(life: Sequence[Operation], files: Mapping[str, str], loss: Operation | None) -> list[Violation]:
    """`life`: the changes that one cluster got, until its `loss`."""

    def has_survived(one: Operation) -> bool:
        return one.key in files if one.op == WRITE else files.get(one.key) == EMPTY

    gone = [one for one in life if one.kind == OK and not has_survived(one)]
    if not gone:
        return []
    first = min(gone, key=lambda one: one.returned)
    if loss is None:
        return [Violation(SURVIVES, f"{len(gone)} changes are gone, though no loss came after them", (first,))]
    found = []
    if (age_s := loss.called - first.returned) > LOST_S_MAX:
        found.append(Violation(SURVIVES, f"a change is gone that was acknowledged {age_s:.1f} s before", (first, loss)))
    if later := [one for one in life if one.called > first.returned and has_survived(one)]:
        what = f"the {first.op} of {first.key} is gone, but {len(later)} later changes are there"
        found.append(Violation(PREFIX, what, (first, later[0], loss)))
    return found
