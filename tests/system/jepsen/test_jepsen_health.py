"""Under each of jepsen's faults, the cluster's verdict names the faulty part, and is ok again afterwards."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from jepsen.errors import HarnessError
from jepsen.health import EXPECTED, _await_verdict
from jepsen.nemeses import NEMESES
from keelfs.admin.node.problems import ProblemKind


def test_every_fault_has_an_expected_verdict() -> None:
    assert {fault.__name__ for nemesis in NEMESES.values() for fault in nemesis.faults} == EXPECTED.keys()
    assert {kind for expected in EXPECTED.values() for kind in expected.kinds.split()} <= set(ProblemKind)


def test_the_health_checker_does_not_accept_a_mere_warning_for_a_node_fault() -> None:
    kinds = {kind for expected in EXPECTED.values() if expected.may_warn for kind in expected.kinds.split()}
    assert not [kind for kind in kinds if kind.startswith(("node-", "disk-", "clock-", "no-answer"))]


def test_waiting_for_a_health_verdict_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("jepsen.health.time", Mock(monotonic=Mock(side_effect=range(0, 1000, 100))))
    with pytest.raises(HarnessError, match="has died"):
        _await_verdict([], bool, Mock(side_effect=[None] * 10))


@pytest.mark.full
@pytest.mark.needs("fuse", "network", "disks")
@pytest.mark.rotating(8)
@pytest.mark.parametrize("fault", EXPECTED)
def test_the_health_verdict_names_the_faulty_part(fault: str, home: Path) -> None:
    command = [sys.executable, "-m", "jepsen", "health", fault, "--results", str(home / "results")]
    process = subprocess.run(
        command, env=os.environ | {"KEELFS_TEST_DIR": str(home)}, capture_output=True, text=True, check=False
    )
    assert process.returncode == 0, process.stdout + process.stderr
    assert f"| {fault} |" in process.stdout
