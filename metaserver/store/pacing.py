"""Keeps worker threads from holding the interpreter lock long enough to delay the event loop.

A thread releases the lock when it blocks, or on request after the switch interval (5 ms). An event loop that wakes up while
another thread computes therefore waits for milliseconds. So the writing thread processes keys in stretches of at most about 0.1
ms, and calls `rest` in between. That must be a real sleep: a thread that only releases the lock reacquires it before the loop's
thread is awake. A long C call holds the lock too, so `sorted_runs` sorts in many short calls.
"""

from __future__ import annotations

import time
from bisect import bisect_right
from collections.abc import Collection, Iterator
from itertools import islice
from typing import Any, Final

#: The number of keys between two calls of `rest`, for work that takes about half a microsecond per key.
STRETCH_KEYS: Final = 256

#: The number of keys that go to LMDB in one call, called a run. The binding releases and reacquires the interpreter lock for
#: every key, but a waiting thread seldom gets the lock in between, so the loop may wait for a whole run. Very large layers get
#: longer runs, to keep the number of runs near _RUNS_MAX.
RUN_KEYS: Final = 64
_RUNS_MAX: Final = 1024

_REST_S: Final = 50e-6


def rest() -> None:
    """Sleep briefly, so that the event loop's thread can take the interpreter lock."""
    time.sleep(_REST_S)


def dissolve(mapping: dict[bytes, Any]) -> None:
    """Empty a dict in stretches. Freeing it at once would stop every thread for milliseconds."""
    while mapping:
        for _ in range(min(len(mapping), STRETCH_KEYS)):
            mapping.popitem()
        rest()


def sorted_runs(keys: Collection[bytes]) -> Iterator[list[bytes]]:
    """Yield all `keys` in order, in lists of at most RUN_KEYS. The lists are longer if there are very many keys.

    A sample sort: every `run_keys`-th key is a splitter, the keys are dealt into the buckets between the splitters, and each
    bucket is sorted when its turn comes.
    """
    run_keys = max(RUN_KEYS, len(keys) // _RUNS_MAX)
    splitters = sorted(islice(keys, 0, None, run_keys))
    buckets: list[list[bytes]] = [[] for _ in range(len(splitters) + 1)]
    source = iter(keys)
    while stretch := list(islice(source, STRETCH_KEYS)):
        for key in stretch:
            buckets[bisect_right(splitters, key)].append(key)
        rest()
    for bucket in buckets:
        bucket.sort()
        for start in range(0, len(bucket), run_keys):
            yield bucket[start : start + run_keys]
