"""Prints a table with one measured value in each row."""

from __future__ import annotations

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


def report(rows: Iterable[Row]) -> int:
    """Print each row as it is measured. Return the exit code, which is 1 only if a measurement has failed."""
    configure_logs("warning", "console")
    print("| what | measured |\n|---|---|")
    try:
        for row in rows:
            print(f"| {row.what} | {number(row.value)} |", flush=True)
    except (BenchError, ClientError) as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1
    return 0
