"""A run in numbers: the verdict, and how available the cluster was around each fault. This is what summary.json holds."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from itertools import pairwise
from typing import Any, Final

from jepsen.history import FAIL, OK, History, Operation
from jepsen.judge import Judgement, through_proxies

_AFTER_S: Final = 3.0  # of a mended fault: so long its effects are looked at


@dataclass(frozen=True, slots=True)
class Around:
    """One fault. `gap_s`: the longest time without any successful operation, from its begin until 3 s after its end. The p99
    are of successful operations by the time of their call, None where there were none."""

    name: str
    what: str
    begin_s: float
    end_s: float
    gap_s: float
    p99_before_ms: float | None
    p99_during_ms: float | None
    p99_after_ms: float | None


def around(history: History) -> list[Around]:
    done = [operation for operation in history.operations if operation.kind == OK]
    returns = sorted(operation.returned for operation in done)
    found = []
    calm = 0.0
    for fault in history.faults:
        if fault.kind == FAIL:
            continue
        begin, end = fault.called, min(fault.returned, returns[-1] if returns else fault.called)
        found.append(
            Around(
                name=fault.op,
                what=str(fault.result),
                begin_s=round(begin, 3),
                end_s=round(end, 3),
                gap_s=round(longest_gap(returns, begin, end + _AFTER_S), 3),
                p99_before_ms=p99_ms(done, calm, begin),
                p99_during_ms=p99_ms(done, begin, end),
                p99_after_ms=p99_ms(done, end, end + _AFTER_S),
            )
        )
        calm = end
    return found


def longest_gap(returns: Sequence[float], begin: float, end: float) -> float:
    """Between two neighbours, of which the first may be before `begin`; never beyond the last return of all."""
    first, last = bisect_left(returns, begin), bisect_right(returns, end)
    inside = [begin, *returns[first : last + 1]]
    return max((later - sooner for sooner, later in pairwise(inside)), default=0.0)


def p99_ms(done: Sequence[Operation], begin: float, end: float) -> float | None:
    times = sorted(operation.returned - operation.called for operation in done if begin <= operation.called < end)
    return round(times[min(len(times) - 1, len(times) * 99 // 100)] * 1000, 2) if times else None


def summarize(history: History, judgement: Judgement) -> dict[str, Any]:
    """Return the contents of summary.json."""
    faults = around(history)
    kinds = Counter(operation.kind for operation in history.operations)
    return {
        "verdict": judgement.verdict,
        "through_proxies": through_proxies(history),
        "why": judgement.why,
        "violations": [
            {"law": one.law, "what": one.what, "evidence": list(map(str, one.evidence))} for one in judgement.violations
        ],
        **{key: value for key, value in history.about.items() if key != "format"},
        "operations": {kind: kinds[kind] for kind in ("ok", "fail", "info")},
        "longest_gap_s": max((fault.gap_s for fault in faults), default=0.0),
        "faults": [asdict(fault) for fault in faults],
        "without_effect": [f"{fault.op}: {fault.result}" for fault in history.faults if fault.kind == FAIL],
        "check_seconds": round(judgement.seconds, 2),
    }
