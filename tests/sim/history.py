"""Records the clients' calls and answers, and checks that one order of events explains all of them (linearizability).

This is Wing and Gong's search, run on one key at a time (linearizability is local: Herlihy and Wing 1990, theorem 1), with a
cache of visited configurations (Lowe 2017). An operation without an answer may have taken effect at any time after its call, or
never.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass

from tests.sim.kv import Op, Value, initial, step

NEVER = float("inf")


@dataclass(slots=True)
class Call:
    client: str
    op: Op
    called_at: float
    returned_at: float = NEVER
    answer: Value | None = None  # None if the outcome is unknown

    def __str__(self) -> str:
        end = "?" if self.answer is None else f"{self.returned_at:.4f}"
        return f"[{self.called_at:.4f}, {end}] {self.client}: {' '.join(word for word in self.op if word)} -> {self.answer}"


class NotLinearizable(AssertionError):
    def __init__(self, key: str, calls: Iterable[Call]) -> None:
        lines = "\n".join(f"  {call}" for call in calls)
        super().__init__(f"no order of these operations on {key} explains their answers:\n{lines}")


def check(calls: Iterable[Call]) -> None:
    """Raise NotLinearizable unless the calls on every key are linearizable."""
    by_key: dict[str, list[Call]] = defaultdict(list)
    for call in calls:
        if call.answer is not None or call.op.kind != "read":
            by_key[call.op.key].append(call)
    for key, key_calls in sorted(by_key.items()):
        key_calls.sort(key=lambda call: (call.called_at, call.returned_at))
        if not _is_linearizable(initial(key), key_calls):
            raise NotLinearizable(key, key_calls)


def _is_linearizable(value: Value, calls: list[Call]) -> bool:
    """Search depth first for a valid order. A configuration is a bit mask of the applied calls and the resulting value."""
    required = sum(1 << i for i, call in enumerate(calls) if call.answer is not None)
    start = (0, value)
    seen = {start}
    stack = [start]
    while stack:
        applied, value = stack.pop()
        if applied & required == required:
            return True
        for i in _may_be_next(applied, calls):
            call = calls[i]
            after, answer = step(value, call.op)
            if call.answer is not None and answer != call.answer:
                continue
            configuration = (applied | 1 << i, after)
            if configuration not in seen:
                seen.add(configuration)
                stack.append(configuration)
    return False


def _may_be_next(applied: int, calls: list[Call]) -> list[int]:
    """Return the indexes of the calls that may take effect next, given the bit mask of the `applied` calls.

    These are the remaining calls that started before any remaining call returned. `calls` must be sorted by start time.
    """
    horizon = NEVER
    open_calls: list[int] = []
    for i, call in enumerate(calls):
        if call.called_at > horizon:
            break
        if not applied >> i & 1:
            open_calls.append(i)
            horizon = min(horizon, call.returned_at)
    return [i for i in open_calls if calls[i].called_at <= horizon]
