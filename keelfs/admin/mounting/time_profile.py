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
    """The time that some requests took. The sums can exceed the span. docs/reference/json.md explains the fields."""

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
    """Sum up the operations' times. Of a request that began earlier, only the time from `since_ns` on counts."""
    count = waiting = 0
    whole_s = time_s = meta_s = store_s = lock_s = max_s = 0.0
    for one in operations:
        early_s = (since_ns - one.time_ns) / 1e9
        factor = one.weight * (1 - early_s / max(one.duration_s, early_s) if early_s > 0 else 1)
        count += one.weight
        waiting += one.result == "waiting"
        whole_s += one.weight * one.duration_s
        time_s += factor * one.duration_s
        meta_s += factor * one.meta_s
        store_s += factor * one.store_s
        lock_s += factor * one.duration_s if one.operation == "setlkw" else 0.0
        max_s = max(max_s, one.duration_s)
    times = (time_s, meta_s, store_s, lock_s, max(0.0, time_s - meta_s - store_s - lock_s), whole_s / max(count, 1), max_s)
    return TimeUsage(count, len(operations), waiting, *(round(one, 7) for one in times))


def ranking(
    operations: Iterable[LoggedOperation], since_ns: int, key: Callable[[LoggedOperation], str]
) -> list[tuple[str, TimeUsage]]:
    """The usage of each key, most time first."""
    groups: dict[str, list[LoggedOperation]] = defaultdict(list)
    for one in operations:
        groups[key(one)].append(one)
    return sorted(((name, usage_of(group, since_ns)) for name, group in groups.items()), key=lambda row: -row[1].time_s)
