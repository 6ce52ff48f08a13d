"""A table of measurements, each with an upper or a lower limit as its goal."""

from __future__ import annotations

import math
import sys
from collections.abc import Iterable
from typing import NamedTuple

from bench.models.figures import number
from bench.programs import BenchError
from keelfs.base.errors import ClientError
from keelfs.base.log import configure_logs


class Row(NamedTuple):
    what: str
    value: float
    at_least: float = -math.inf
    at_most: float = math.inf

    def __str__(self) -> str:
        goals = [
            f"{sign} {number(limit)}" for sign, limit in (("≥", self.at_least), ("≤", self.at_most)) if math.isfinite(limit)
        ]
        verdict = "" if self.at_least <= self.value <= self.at_most else ", **missed**"
        return f"| {self.what} | {number(self.value)} | {', '.join(goals)}{verdict} |"


def report(rows: Iterable[Row]) -> int:
    """Print each row as it is measured. Return the exit code, which is 1 only if a measurement has failed."""
    configure_logs("warning", "console")
    print("| what | measured | goal |\n|---|---|---|")
    try:
        for row in rows:
            print(row, flush=True)
    except (BenchError, ClientError) as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1
    return 0
