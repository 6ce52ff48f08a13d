"""A process reads the clock that the lab has set, and the lab can verify that it did."""

from __future__ import annotations

import subprocess
import sys
import time
from pathlib import Path

import pytest

from jepsen.clock import Clock, drift_s

#: The true monotonic clock is the same for all processes, so any difference from the test's clock is the injected skew.
READER = """
import sys, time
for line in sys.stdin:
    print(time.time(), time.time_ns() / 1e9, time.monotonic(), time.monotonic_ns() / 1e9, flush=True)
"""


@pytest.fixture
def module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    (tmp_path / "clock_reader.py").write_text(READER)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    return "clock_reader"


def test_a_child_process_sees_the_injected_clock_skew(tmp_path: Path, module: str) -> None:
    clock = Clock(tmp_path / "clock")
    command = [sys.executable, "-m", "jepsen.clock", str(tmp_path / "clock"), module]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as child:
        assert child.stdin is not None
        assert child.stdout is not None

        def skews() -> list[float]:
            """Return the skew of each clock in the child process, in seconds."""
            assert child.stdin is not None
            assert child.stdout is not None
            child.stdin.write("\n")
            child.stdin.flush()
            readings = [float(word) for word in child.stdout.readline().split()]
            now = [time.time()] * 2 + [time.monotonic()] * 2
            return [reading - true for reading, true in zip(readings, now, strict=True)]

        assert max(map(abs, skews())) < 1
        clock.set(3600.0, 1.0)
        wall, wall_ns, steady, steady_ns = skews()
        assert wall == pytest.approx(3600, abs=1)
        assert wall_ns == pytest.approx(3600, abs=1)
        assert max(abs(steady), abs(steady_ns)) < 1, "a jump is of the time of day only"
        assert clock.off_s == pytest.approx(3600, abs=1)
        child.stdin.close()


def test_changing_the_clock_rate_keeps_the_accumulated_skew() -> None:
    fast = (0.0, 2.0, 100.0, 0.0)
    assert drift_s(fast, 100.0) == 0
    assert drift_s(fast, 110.0) == 10
    true_again = (0.0, 1.0, 110.0, drift_s(fast, 110.0))
    assert drift_s(true_again, 500.0) == 10, "a monotonic clock never goes back"
