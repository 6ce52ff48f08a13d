"""Sums up where the time of a mount's recent requests went. No I/O."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from keelfs.client.statistics.operation_log import LoggedOperation


@dataclass(frozen=True, slots=True)
class TimeUsage:
    """The time that a set of requests took. Sums can exceed the sampled span. docs/reference/json.md explains the fields."""

    count: int
    samples: int
    waiting: int
    time_s: float
    meta_s: float
    store_s: float
    lock_s: float
    mount_s: float
    mean_s: float
    max_s: float


def usage_of(operations: Sequence[LoggedOperation], since_ns: int) -> TimeUsage:
    """Sum up the operations' times. For a request that began before `since_ns`, only the time since then counts."""
    count = waiting = 0
    total_duration_s = time_s = meta_s = store_s = lock_s = max_s = 0.0
    for op in operations:
        early_s = (since_ns - op.time_ns) / 1e9
        factor = op.weight * (1 - early_s / max(op.duration_s, early_s) if early_s > 0 else 1)
        count += op.weight
        waiting += op.result == "waiting"
        total_duration_s += op.weight * op.duration_s
        time_s += factor * op.duration_s
        meta_s += factor * op.meta_s
        store_s += factor * op.store_s
        lock_s += factor * op.duration_s if op.operation == "setlkw" else 0.0
        max_s = max(max_s, op.duration_s)
    times = (
        time_s,
        meta_s,
        store_s,
        lock_s,
        max(0.0, time_s - meta_s - store_s - lock_s),
        total_duration_s / max(count, 1),
        max_s,
    )
    return TimeUsage(count, len(operations), waiting, *(round(seconds, 7) for seconds in times))


def ranking(
    operations: Iterable[LoggedOperation], since_ns: int, key: Callable[[LoggedOperation], str]
) -> list[tuple[str, TimeUsage]]:
    """Group the operations by `key`, and return each group's usage, sorted by descending time."""
    groups: dict[str, list[LoggedOperation]] = defaultdict(list)
    for op in operations:
        groups[key(op)].append(op)
    return sorted(((name, usage_of(group, since_ns)) for name, group in groups.items()), key=lambda row: -row[1].time_s)
