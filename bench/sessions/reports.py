"""Plausible reports for simulated mounts."""

from __future__ import annotations

import bisect
import functools
from typing import Final

from keelfs.protos.latency import BOUNDS_S, BUCKETS
from keelfs.protos.report_pb2 import Latency, MountReport

#: Requests a second, and their duration.
_OPERATIONS: Final = {
    "lookup": (40, 0.0002),
    "getattr": (60, 0.00005),
    "open": (10, 0.0004),
    "read": (30, 0.002),
    "write": (20, 0.0001),
    "create": (4, 0.0008),
    "flush": (10, 0.004),
    "release": (10, 0.00005),
}


def host_of(number: int) -> str:
    return f"node-{number:05d}"


def latency(count: int, seconds: float) -> Latency:
    """Return a histogram of `count` requests that each took `seconds`."""
    counts = [0] * BUCKETS
    counts[bisect.bisect_left(BOUNDS_S, seconds)] = count
    return Latency(counts=counts, sum_s=count * seconds)


@functools.lru_cache(maxsize=4096)
def counters(load: int, age_s: int, is_slow: bool) -> bytes:
    """Return an encoded MountReport with only counters.

    A `load` of 0 means idle, and `is_slow` simulates a slow object store.
    """
    work = load * age_s or 1
    store_s = 0.8 if is_slow else 0.02
    operations = {name: latency(work * per_s, seconds) for name, (per_s, seconds) in _OPERATIONS.items()}
    report = MountReport(
        uptime_ms=1000 * age_s,
        operations=operations | ({"fsync": latency(2 * work, store_s)} if is_slow else {}),
        meta=latency(5 * work, 0.0007),
        store={"get": latency(2 * work, store_s), "put": latency(work, store_s)},
        cache_hits={"metadata": 90 * work, "memory": 25 * work},
        cache_misses={"metadata": 10 * work, "memory": 5 * work},
        read_bytes=work << 20,
        written_bytes=work << 18,
        dirty_bytes=load << 20,
        rss_bytes=90 << 20,
        cpu_s=0.01 * work + 0.001 * age_s,
    )
    return report.SerializeToString()
