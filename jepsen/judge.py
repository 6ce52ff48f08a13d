"""The verdict on a history: what its workload's checker says, and what holds for every workload.

Programs see no error but those that the nemesis has to bring, unless it was after the mounts themselves; and every operation
ends when everything is healed.
"""

from __future__ import annotations

import time
from bisect import bisect_left
from collections import Counter, defaultdict
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

from jepsen.checkers.verdict import Undecided, Violation
from jepsen.faults.raft_groups import MOVE
from jepsen.history import FAIL, OK, History
from jepsen.nemeses import NEMESES
from jepsen.workloads import VOLUMES, WORKLOADS, junctions

PASS: Final = "pass"
VIOLATION: Final = "violation"
UNDECIDED: Final = "undecided"
_SHOWN: Final = 5
#: While a Raft group is lost, no mount may go longer without a success in a volume of another. It is for a busy machine.
SPARED_GAP_S: Final = 6.0


@dataclass(frozen=True, slots=True)
class Judgement:
    """`why`: of UNDECIDED. `seconds`: the checkers' time."""

    verdict: str
    violations: tuple[Violation, ...]
    why: str
    seconds: float


def judge(history: History) -> Judgement:
    began = time.process_time()
    violations = [Violation("all is well in the end", problem) for problem in history.about["problems"]]
    violations += _errors(history) + _delays(history) + _stalls(history)
    why, nemesis = "", NEMESES[history.about["nemesis"]]
    losses = history.faults if nemesis.needs.restores else ()
    try:
        violations += WORKLOADS[history.about["workload"]].check((*history.operations, *losses))
    except Undecided as error:
        why = str(error)
    if not any(operation.kind == OK for operation in history.operations):
        why = "nothing succeeded, so nothing was tried"
    elif nemesis.faults and all(fault.kind == FAIL for fault in history.faults if fault.op != MOVE):
        why = "no fault took effect, so nothing was tried"
    elif nemesis.keeps_moving and not any(fault.op == MOVE and fault.kind == OK for fault in history.faults):
        why = "no volume has moved, so moves were not tried"
    elif "proxied" in history.about and not through_proxies(history):
        why = "no proxy was seen to serve a mount, so proxies were not tried"
    verdict = VIOLATION if violations else UNDECIDED if why else PASS
    return Judgement(verdict, tuple(violations), why, time.process_time() - began)


def through_proxies(history: History) -> dict[str, int]:
    """For each proxy, the successful operations of its mounts between two consecutive moments at which they were seen there."""
    seen = {(at_s, client): node for at_s, client, node in history.about.get("proxied", ())}
    moments = sorted({at_s for at_s, _ in seen})
    counts = Counter[str]()
    for operation in history.operations:
        if operation.kind == OK and 0 < (after := bisect_left(moments, operation.called)) < len(moments):
            node = seen.get((moments[after - 1], operation.client))
            if node and node == seen.get((moments[after], operation.client)):
                counts[node] += 1
    return dict(sorted(counts.items()))


def _errors(history: History) -> list[Violation]:
    nemesis = NEMESES[history.about["nemesis"]]
    if not nemesis.spares_programs:
        return []
    expected = {f"error: {name}" for name in nemesis.tells}
    hanging = [operation for operation in history.operations if operation.result == "no answer"]
    results = ((operation, str(operation.result)) for operation in history.operations)
    failed = [operation for operation, result in results if result.startswith("error") and result not in expected]
    found = []
    if failed:
        what = f"{len(failed)} operations failed, the first one with {failed[0].result}"
        found.append(Violation("no error reaches a program", what, tuple(failed[:_SHOWN])))
    if hanging:
        found.append(Violation("everything ends", f"{len(hanging)} operations never had an answer", tuple(hanging[:_SHOWN])))
    return found


def _stalls(history: History) -> list[Violation]:
    """Of volumes that a fault has promised to spare. A workload that is not in VOLUMES needs all volumes of its run."""
    has_several = history.about["workload"] in VOLUMES
    successes: dict[tuple[int, str], list[float]] = defaultdict(list)
    for operation in history.operations:
        volume = junctions.volume_of(operation) if has_several else ""
        successes[operation.client, volume] += [operation.returned] if operation.kind == OK else []
    found = []
    for fault in history.faults:
        if fault.kind != OK or not isinstance(fault.value, list):
            continue
        for (client, volume), times in sorted(successes.items()):
            if volume in fault.value or (fault.value and volume in ("", junctions.ACROSS)):
                continue
            during = sorted(at for at in times if fault.called < at < fault.returned)
            gap_s = max(later - sooner for sooner, later in pairwise([fault.called, *during, fault.returned]))
            if gap_s > SPARED_GAP_S:
                what = f"nothing succeeded in {volume or 'the volume'} on client {client} for {gap_s:.1f} s"
                found.append(Violation("the volumes of other groups keep working", what, (fault,)))
    return found


def _delays(history: History) -> list[Violation]:
    limit_s = NEMESES[history.about["nemesis"]].delay_max_s
    late = [
        operation for operation in history.operations if operation.known and operation.returned - operation.called > limit_s
    ]
    if not late:
        return []
    return [Violation("delays are bounded", f"{len(late)} operations took more than {limit_s:g} s", tuple(late[:_SHOWN]))]
