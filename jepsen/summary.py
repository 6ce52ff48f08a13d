"""A run in numbers: the verdict, and how available the cluster was around each fault. This is what summary.json holds."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from itertools import pairwise
from typing import Any, Final

from jepsen.checkers.checkpoints import restarts
from jepsen.history import FAIL, OK, History, Operation
from jepsen.judge import Judgement, circumstances, through_proxies

_AFTER_S: Final = 3.0  # how long measurement continues after a fault is healed


@dataclass(frozen=True, slots=True)
class FaultImpact:
    """Availability and latency around one fault.

    `gap_s` is the longest time without a successful operation, from the fault's start until 3 s after its end. Each p99 covers
    the successful operations invoked in that phase, and is None if there were none.
    """

    name: str
    what: str
    begin_s: float
    end_s: float
    gap_s: float
    p99_before_ms: float | None
    p99_during_ms: float | None
    p99_after_ms: float | None


def fault_impacts(history: History) -> list[FaultImpact]:
    successes = [operation for operation in history.operations if operation.kind == OK]
    returns = sorted(operation.returned for operation in successes)
    impacts = []
    previous_end = 0.0
    for fault in history.faults:
        if fault.kind == FAIL:
            continue
        begin, end = fault.called, min(fault.returned, returns[-1] if returns else fault.called)
        impacts.append(
            FaultImpact(
                name=fault.op,
                what=str(fault.result),
                begin_s=round(begin, 3),
                end_s=round(end, 3),
                gap_s=round(longest_gap(returns, begin, end + _AFTER_S), 3),
                p99_before_ms=p99_ms(successes, previous_end, begin),
                p99_during_ms=p99_ms(successes, begin, end),
                p99_after_ms=p99_ms(successes, end, end + _AFTER_S),
            )
        )
        previous_end = end
    return impacts


def longest_gap(returns: Sequence[float], begin: float, end: float) -> float:
    """Return the longest wait for a completion from `begin` on, given the sorted completion times.

    A gap that spans `end` counts in full. The time after the last completion does not count.
    """
    first, last = bisect_left(returns, begin), bisect_right(returns, end)
    inside = [begin, *returns[first : last + 1]]
    return max((later - earlier for earlier, later in pairwise(inside)), default=0.0)


def p99_ms(successes: Sequence[Operation], begin: float, end: float) -> float | None:
    latencies = sorted(operation.returned - operation.called for operation in successes if begin <= operation.called < end)
    return round(latencies[min(len(latencies) - 1, len(latencies) * 99 // 100)] * 1000, 2) if latencies else None


def describe_restarts(summary: dict[str, Any]) -> list[str]:
    """Return a line for each kind of restart of a job."""
    return [
        f"restarts, {kind}: {times['count']}; from the loss to the first write: "
        f"median {times['median_s']} s, max {times['max_s']} s"
        for kind, times in summary["restarts"].items()
    ]


def summarize(history: History, judgement: Judgement) -> dict[str, Any]:
    """Return the contents of summary.json."""
    faults = fault_impacts(history)
    kinds = Counter(operation.kind for operation in history.operations)
    return {
        "verdict": judgement.verdict,
        "through_proxies": through_proxies(history),
        "why": judgement.why,
        "violations": [
            {"law": violation.law, "what": violation.what, "evidence": list(map(str, violation.evidence))}
            for violation in judgement.violations
        ],
        **{key: value for key, value in history.about.items() if key != "format"},
        "operations": {kind: kinds[kind] for kind in ("ok", "fail", "info")},
        "longest_gap_s": max((fault.gap_s for fault in faults), default=0.0),
        "faults": [asdict(fault) for fault in faults],
        "restarts": restarts(history.operations, circumstances(history)),
        "without_effect": [f"{fault.op}: {fault.result}" for fault in history.faults if fault.kind == FAIL],
        "check_seconds": round(judgement.seconds, 2),
    }
