"""The verdict on a history: what its workload's checker says, and what holds for every workload.

Programs see no error but those that the nemesis has to bring, unless it was after the mounts themselves; and every operation
ends when everything is healed.
"""

from __future__ import annotations

import time
from bisect import bisect_left
from collections import Counter
from dataclasses import dataclass
from typing import Final

from jepsen.checkers.verdict import Undecided, Violation
from jepsen.history import FAIL, OK, History
from jepsen.nemeses import NEMESES
from jepsen.workloads import WORKLOADS

PASS: Final = "pass"
VIOLATION: Final = "violation"
UNDECIDED: Final = "undecided"
_SHOWN: Final = 5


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
    violations += _errors(history) + _delays(history)
    why = ""
    try:
        violations += WORKLOADS[history.about["workload"]].check(history.operations)
    except Undecided as error:
        why = str(error)
    if not any(operation.kind == OK for operation in history.operations):
        why = "nothing succeeded, so nothing was tried"
    elif NEMESES[history.about["nemesis"]].faults and all(fault.kind == FAIL for fault in history.faults):
        why = "no fault took effect, so nothing was tried"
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


def _delays(history: History) -> list[Violation]:
    limit_s = NEMESES[history.about["nemesis"]].delay_max_s
    late = [
        operation for operation in history.operations if operation.known and operation.returned - operation.called > limit_s
    ]
    if not late:
        return []
    return [Violation("delays are bounded", f"{len(late)} operations took more than {limit_s:g} s", tuple(late[:_SHOWN]))]
