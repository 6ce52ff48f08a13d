"""The load that users and their jobs cause, as mounts, leaders and `keelfs top` add it up."""

from __future__ import annotations

import heapq
from collections.abc import Iterable
from operator import attrgetter, truediv
from typing import Final, NamedTuple

UNKNOWN_UID: Final = 2**32 - 1
REPORTED_MAX: Final = 10  # per mount report
JOB_CHARS_MAX: Final = 48


class UserLoad(NamedTuple):
    """The load of one user and job, with the same fields as the protobuf messages named UserLoad."""

    uid: int
    job: str
    operations_per_s: float
    read_bytes_per_s: float
    written_bytes_per_s: float


def busiest(loads: Iterable[UserLoad], count: int) -> list[UserLoad]:
    """Add up the loads of each user and job. Returns the `count` that have the largest share of any of the three rates."""
    sums: dict[tuple[int, str], list[float]] = {}
    for uid, job, *rates in loads:
        sums[uid, job] = [sum(pair) for pair in zip(sums.get((uid, job), (0, 0, 0)), rates, strict=True)]
    totals = [sum(column) or 1 for column in zip(*sums.values(), strict=True)]
    largest = heapq.nlargest(count, sums, key=lambda key: max(map(truediv, sums[key], totals, strict=True)))
    return [UserLoad(*key, *sums[key]) for key in largest]


def load_of(message: object) -> UserLoad:
    return UserLoad._make(attrgetter(*UserLoad._fields)(message))
