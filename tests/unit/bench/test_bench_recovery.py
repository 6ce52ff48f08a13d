"""The restore drill detects files that were restored incorrectly."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from bench import drill
from bench.programs import BenchError


def write(top: Path, **numbers: int) -> None:
    for name, number in numbers.items():
        data, mode, attribute = drill.expected_file("tenant", number)
        (top / name).write_bytes(data)
        os.setxattr(top / name, drill.NUMBER, attribute)
        (top / name).chmod(mode)


@pytest.mark.parametrize("head", [1, 2])
def test_the_recovery_benchmark_accepts_a_prefix_of_the_written_files(home: Path, head: int) -> None:
    write(home, **{"0": 0, "1": 1, "head": head, ".draft": 2})
    assert drill.compare_files("tenant", home, range(3)) == 2


@pytest.mark.parametrize(
    "numbers",
    [{"0": 0, "2": 2, "head": 2}, {"0": 0, "1": 0, "head": 1}, {"0": 0, "1": 1, "head": 0}, {"0": 0, "head": 0}],
    ids=["gap", "contents", "old head", "too few"],
)
def test_the_drill_rejects_missing_wrong_or_stale_files(home: Path, numbers: dict[str, int]) -> None:
    write(home, **numbers)
    with pytest.raises(BenchError):
        drill.compare_files("tenant", home, range(2, 4))
