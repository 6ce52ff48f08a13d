"""The verdict on histories of the workload `models`: wrong bytes, and reads that wait too long."""

from __future__ import annotations

import pytest

from jepsen.checkers.contents import RIGHT, difference
from jepsen.history import NEMESIS, OK, History, Operation
from jepsen.judge import judge
from jepsen.run import Plan, hosts, suits


@pytest.mark.parametrize(
    ("data", "expected"), [(b"abc", RIGHT), (b"abd", "a wrong byte at 102"), (b"ab", "2 bytes instead of 3")], ids=str
)
def test_the_read_checker_reports_where_the_data_first_differs(data: bytes, expected: str) -> None:
    assert difference(data, b"abc", 100) == expected


@pytest.mark.parametrize(
    ("nemesis", "result", "seconds", "laws"),
    [
        ("group-freeze", RIGHT, 2.5, []),
        ("group-freeze", RIGHT, 8.0, ["delays are bounded"]),
        ("kill-all", RIGHT, 8.0, []),
        ("group-flip", "a wrong byte at 7", 0.1, ["no wrong byte"]),
    ],
)
def test_the_checker_reports_wrong_and_slow_reads_as_violations(
    nemesis: str, result: str, seconds: float, laws: list[str]
) -> None:
    read = Operation(0, 0, "read", "model0", [0, 4096], result, OK, 1.0, 1.0 + seconds)
    fault = Operation(NEMESIS, 0, "fault", "", None, "cache1", OK, 0.0, 10.0)
    history = History({"workload": "models", "nemesis": nemesis, "problems": []}, (read,), (fault,))
    assert [violation.law for violation in judge(history).violations] == laws


def test_cache_group_faults_apply_only_to_workloads_with_a_cache_group() -> None:
    assert suits("models", "group")
    assert not suits("versions", "group")
    assert hosts(Plan("models", "mixed")).caches
    assert not hosts(Plan("versions", "mixed")).caches
