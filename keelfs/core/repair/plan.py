"""Plans the repair of a damaged state: changes of keys, and notes that explain them.

The repair consists of stages, each of which is responsible for some invariants. Every round checks the state, including the
changes planned so far, and then runs the first stage that is responsible for a violation. This repeats until nothing is
violated or no stage makes progress. So each stage can rely on the earlier ones, and the remaining violations (`left`) come from
a real check. Nothing here writes to the state: the changes go through the log (ops/repair.py).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from keelfs.core.invariants import State, Violation, violations
from keelfs.core.invariants.workspace import Workspace
from keelfs.core.repair import (
    accounts,
    attributes,
    clients,
    clones,
    contents,
    entries,
    junctions,
    links,
    lost,
    lost_changes,
    policies,
    receipts,
    snapshots,
    succession,
    trash,
    uses,
    values,
    volumes,
)
from keelfs.core.repair.planned_changes import PlannedChange, PlannedChanges, RepairNotes
from keelfs.core.txn import ReadTxn


class RepairPlan(NamedTuple):
    found: list[Violation]  # violations before the repair
    changes: list[PlannedChange]
    losses: list[str]
    remarks: list[str]
    left: list[Violation]  # violations that would remain


#: The stages in order, each with the numbers of the invariants that it repairs.
STAGES: Final[tuple[tuple[frozenset[int], Callable[[PlannedChanges, State, RepairNotes], None]], ...]] = (
    (frozenset({1, 49, 50}), snapshots.repair),
    (frozenset({1}), uses.replace_damaged),
    (frozenset({1}), values.repair),
    (frozenset({35}), trash.unlist),
    (frozenset({20}), volumes.repair_roots),
    (frozenset({38}), clones.cancel_all),
    (frozenset({2, 11}), lost.recreate),
    (frozenset({2, 5, 6, 9}), entries.repair),
    (frozenset({3, 6, 8}), lost.reconnect),
    (frozenset({3, 4, 6, 7, 8}), links.repair),
    (frozenset({10, 11, 12, 13}), contents.repair),
    (frozenset({60}), junctions.repair),
    (frozenset({61}), policies.repair),
    (frozenset({18, 19, 21, 22, 23, 24}), attributes.repair),
    (frozenset({16, 17, 25, 26, 36}), clients.repair),
    (frozenset({15}), volumes.raise_counters),
    (frozenset({33, 34}), trash.repair),
    (frozenset({14}), volumes.recount),
    (frozenset({27, 28, 29}), accounts.recount),
    (frozenset({48}), trash.recount),
    (frozenset({62}), uses.drop_missing),
    (frozenset({63}), receipts.drop_strays),
    (frozenset({64}), lost_changes.drop_strays),
    (frozenset({40, 41}), succession.repair),
    (frozenset({44}), volumes.release),
)
#: These invariants are repaired only when no other violation is left, so that a quarantine is lifted last.
LAST: Final = frozenset({44})
#: A stage may have to run again after a later one has revealed more damage.
ROUNDS_MAX: Final = 4 * len(STAGES)


def plan(txn: ReadTxn, workspace: Workspace | None = None) -> RepairPlan:
    """Compute the plan. `txn` is not changed, and must not change meanwhile."""
    planned, notes = PlannedChanges(txn), RepairNotes()
    state = State(planned, workspace)
    initial = remaining = list(violations(state))
    idle: set[int] = set()  # stages that have already run on the current state without effect
    for _ in range(ROUNDS_MAX):
        broken = {violation.number for violation in remaining}
        due = broken - LAST or broken
        stage = next((stage for stage, (numbers, _) in enumerate(STAGES) if numbers & due and stage not in idle), None)
        if stage is None:
            break
        before = planned.writes
        STAGES[stage][1](planned, state, notes)
        if planned.writes == before:
            idle.add(stage)
            continue
        idle.clear()
        state = State(planned, workspace)
        remaining = list(violations(state))
    return RepairPlan(initial, planned.changes(), notes.losses, notes.remarks, remaining)
