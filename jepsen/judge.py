"""Checks a history with its workload's checker, and with the checks that apply to all workloads.

Programs may see only the errors that the nemesis declares, unless it attacks the mounts themselves. Every operation must
complete once all faults are healed.
"""

from __future__ import annotations

import time
from bisect import bisect_left
from collections import Counter, defaultdict
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

from jepsen.checkers.elections import ELECTION
from jepsen.checkers.verdict import Undecided, Violation
from jepsen.faults.raft_groups import MOVE
from jepsen.history import FAIL, NEMESIS, OK, History, Operation
from jepsen.nemeses import NEMESES
from jepsen.workloads import VOLUMES, WITH_ELECTIONS, WITH_JOB, WORKLOADS, junctions

PASS: Final = "pass"
VIOLATION: Final = "violation"
UNDECIDED: Final = "undecided"
_EVIDENCE_MAX: Final = 5
#: While one Raft group is down, each mount must complete an operation in the other groups' volumes at least this often. The
#: limit allows for a busy machine.
SPARED_GAP_S: Final = 6.0


@dataclass(frozen=True, slots=True)
class Judgement:
    """The result of checking a history. `why` explains an UNDECIDED verdict, and `seconds` is the checkers' CPU time."""

    verdict: str
    violations: tuple[Violation, ...]
    why: str
    seconds: float


def judge(history: History) -> Judgement:
    began = time.process_time()
    violations = [Violation("all is well in the end", problem) for problem in history.about["problems"]]
    violations += _errors(history) + _delays(history) + _stalls(history)
    undecided_reason = ""
    nemesis = NEMESES[history.about["nemesis"]]
    try:
        violations += WORKLOADS[history.about["workload"]].check((*history.operations, *circumstances(history)))
    except Undecided as error:
        undecided_reason = str(error)
    if not any(operation.kind == OK for operation in history.operations):
        undecided_reason = "nothing succeeded, so nothing was tested"
    elif nemesis.faults and all(fault.kind == FAIL for fault in history.faults if fault.op != MOVE):
        undecided_reason = "no fault took effect, so nothing was tested"
    elif nemesis.keeps_moving and not any(fault.op == MOVE and fault.kind == OK for fault in history.faults):
        undecided_reason = "no volume has moved, so moves were not tested"
    elif "proxied" in history.about and not through_proxies(history):
        undecided_reason = "no proxy was seen to serve a mount, so proxies were not tested"
    verdict = VIOLATION if violations else UNDECIDED if undecided_reason else PASS
    return Judgement(verdict, tuple(violations), undecided_reason, time.process_time() - began)


def circumstances(history: History) -> list[Operation]:
    """Return the faults and elections that the workload's checker must know."""
    workload = history.about["workload"]
    faults = history.faults if NEMESES[history.about["nemesis"]].needs.restores or workload in WITH_JOB else ()
    periods = history.about.get("elections", ()) if workload in WITH_ELECTIONS else ()
    return [*faults, *(Operation(NEMESIS, 0, ELECTION, "", None, None, OK, from_s, until_s) for from_s, until_s in periods)]


def through_proxies(history: History) -> dict[str, int]:
    """Count the successful operations per proxy.

    An operation counts if its mount was at that proxy in both the preceding and the following sample.
    """
    proxy_at = {(at_s, client): node for at_s, client, node in history.about.get("proxied", ())}
    sample_times = sorted({at_s for at_s, _ in proxy_at})
    counts = Counter[str]()
    for operation in history.operations:
        if operation.kind == OK and 0 < (after := bisect_left(sample_times, operation.called)) < len(sample_times):
            node = proxy_at.get((sample_times[after - 1], operation.client))
            if node and node == proxy_at.get((sample_times[after], operation.client)):
                counts[node] += 1
    return dict(sorted(counts.items()))


def _errors(history: History) -> list[Violation]:
    nemesis = NEMESES[history.about["nemesis"]]
    if not nemesis.spares_programs:
        return []
    expected = {f"error: {name}" for name in nemesis.allowed_errors}
    hanging = [operation for operation in history.operations if operation.result == "no answer"]
    results = ((operation, str(operation.result)) for operation in history.operations)
    failed = [operation for operation, result in results if result.startswith("error") and result not in expected]
    violations = []
    if failed:
        message = f"{len(failed)} operations failed, the first one with {failed[0].result}"
        violations.append(Violation("no error reaches a program", message, tuple(failed[:_EVIDENCE_MAX])))
    if hanging:
        violations.append(
            Violation("everything ends", f"{len(hanging)} operations never completed", tuple(hanging[:_EVIDENCE_MAX]))
        )
    return violations


def _stalls(history: History) -> list[Violation]:
    """Report stalls in volumes that a fault must not affect. A workload that is not in VOLUMES depends on all volumes."""
    has_several = history.about["workload"] in VOLUMES
    successes: dict[tuple[int, str], list[float]] = defaultdict(list)
    for operation in history.operations:
        volume = junctions.volume_of(operation) if has_several else ""
        successes[operation.client, volume] += [operation.returned] if operation.kind == OK else []
    violations = []
    for fault in history.faults:
        if fault.kind != OK or not isinstance(fault.value, list):
            continue
        for (client, volume), times in sorted(successes.items()):
            if volume in fault.value or (fault.value and volume in ("", junctions.ACROSS)):
                continue
            during = sorted(at for at in times if fault.called < at < fault.returned)
            gap_s = max(later - earlier for earlier, later in pairwise([fault.called, *during, fault.returned]))
            if gap_s > SPARED_GAP_S:
                message = f"nothing succeeded in {volume or 'the volume'} on client {client} for {gap_s:.1f} s"
                violations.append(Violation("the volumes of other groups keep working", message, (fault,)))
    return violations


def _delays(history: History) -> list[Violation]:
    limit_s = NEMESES[history.about["nemesis"]].delay_max_s
    late = [
        operation
        for operation in history.operations
        if operation.is_determinate and operation.returned - operation.called > limit_s
    ]
    if not late:
        return []
    return [
        Violation("delays are bounded", f"{len(late)} operations took more than {limit_s:g} s", tuple(late[:_EVIDENCE_MAX]))
    ]
