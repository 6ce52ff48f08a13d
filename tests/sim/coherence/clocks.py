"""Makes `time` read the clocks of the simulated host that is currently running.

Call `install` before importing KeelFS, which keeps references to the clock functions.
"""

from __future__ import annotations

import asyncio
import time

_EPOCH_S = 1_800_000_000
_NS = 10**9


def _steady_s() -> float:
    host = asyncio._get_running_loop()  # None between two turns
    return host.time() if host is not None else 0.0


def install() -> None:
    time.monotonic = time.perf_counter = _steady_s
    time.clock_gettime = lambda clock: _steady_s()
    time.monotonic_ns = lambda: int(_steady_s() * _NS)
    time.time = lambda: _EPOCH_S + _steady_s()
    time.time_ns = lambda: _EPOCH_S * _NS + time.monotonic_ns()
    time.thread_time = time.process_time = lambda: 0.0
