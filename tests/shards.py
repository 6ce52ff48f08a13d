"""Divides the soak into shards of equal length: `make soak SHARD=I/N`.

A file is cut into pieces of consecutive tests, which share its fixtures. The longest pieces are placed first, each in the shard
that is the shortest so far. SECONDS_FILE has the measured length of each test; `make soak RECORD=1` updates it.
"""

from __future__ import annotations

import argparse
import json
import statistics
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import pytest

#: By test function: the mean seconds of one case, with its share of the fixtures.
SECONDS_FILE: Final = Path(__file__).with_name("soak_seconds.json")
PIECE_S: Final = 240.0
#: Of a test that was never measured.
GUESS_S: Final = 20.0
#: How many tests a shard runs at once. A test that is marked `alone` takes the time of so many.
WORKERS: Final = 3


@dataclass(frozen=True, slots=True)
class Shard:
    number: int  # from 1
    count: int

    @staticmethod
    def parse(text: str) -> Shard:
        number, _, count = text.partition("/")
        if not (number.isdecimal() and count.isdecimal() and 1 <= int(number) <= int(count)):
            raise argparse.ArgumentTypeError(f"{text!r} is not a shard; write I/N with I from 1 to N, such as 3/40")
        return Shard(int(number), int(count))


@dataclass(slots=True)
class Piece:
    tests: list[str] = field(default_factory=list)
    seconds: float = 0.0


def function_of(test: str) -> str:
    """A test's ID without its parameters, and without the group that xdist appends."""
    return test.partition("[")[0].partition("@")[0]


def recorded_seconds() -> dict[str, float]:
    return json.loads(SECONDS_FILE.read_text())


def divide(tests: Sequence[str], seconds: Mapping[str, float], count: int) -> list[list[Piece]]:
    """The pieces of each of `count` shards, the longest first. `tests`: their IDs, in the order in which they run."""
    pieces: list[Piece] = []
    for test in tests:
        length_s = seconds.get(function_of(test), GUESS_S)
        is_same_file = pieces and pieces[-1].tests[0].partition("::")[0] == test.partition("::")[0]
        if not is_same_file or pieces[-1].seconds + length_s > PIECE_S:
            pieces.append(Piece())
        pieces[-1].tests.append(test)
        pieces[-1].seconds += length_s
    shards: list[list[Piece]] = [[] for _ in range(count)]
    for piece in sorted(pieces, key=lambda piece: -piece.seconds):
        min(shards, key=lambda shard: sum(one.seconds for one in shard)).append(piece)
    return shards


def select(config: pytest.Config, items: list[pytest.Item], shard: Shard) -> dict[pytest.Item, str]:
    """Leave only the shard's tests in `items`. Returns the name of each one's piece."""
    soak = {item.nodeid: item for item in items if item.get_closest_marker("soak")}
    alone = {function_of(test) for test, item in soak.items() if item.get_closest_marker("alone")}
    seconds = {test: length_s * (WORKERS if test in alone else 1) for test, length_s in recorded_seconds().items()}
    pieces = divide(list(soak), seconds, shard.count)[shard.number - 1]
    chosen = {soak[test]: f"piece{number}" for number, piece in enumerate(pieces) for test in piece.tests}
    config.hook.pytest_deselected(items=[item for item in items if item not in chosen])
    items[:] = chosen
    return chosen


class Recorder:
    """A pytest plugin that writes the lengths of this run's tests to SECONDS_FILE."""

    def __init__(self) -> None:
        self._cases: defaultdict[str, defaultdict[str, float]] = defaultdict(lambda: defaultdict(float))

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._cases[function_of(report.nodeid)][report.nodeid] += report.duration

    def pytest_sessionfinish(self) -> None:
        measured = {test: round(statistics.mean(cases.values()), 1) for test, cases in self._cases.items()}
        SECONDS_FILE.write_text(json.dumps(recorded_seconds() | measured, indent=0, sort_keys=True) + "\n")
