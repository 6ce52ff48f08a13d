"""Under each of jepsen's faults, the cluster's verdict names the faulty part, and is ok again afterwards."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from jepsen.health import EXPECTED
from jepsen.nemeses import NEMESES
from keelfs.admin.node.problems import ProblemKind


def test_every_fault_has_an_expected_verdict() -> None:
    assert {fault.__name__ for nemesis in NEMESES.values() for fault in nemesis.faults} == EXPECTED.keys()
    assert {kind for expected in EXPECTED.values() for kind in expected.kinds.split()} <= set(ProblemKind)


@pytest.mark.full
@pytest.mark.needs("fuse", "network", "disks")
@pytest.mark.rotating(8)
@pytest.mark.parametrize("fault", EXPECTED)
def test_the_verdict_under(fault: str, home: Path) -> None:
    command = [sys.executable, "-m", "jepsen", "health", fault, "--results", str(home / "results")]
    done = subprocess.run(command, env=os.environ | {"KEELFS_TEST_DIR": str(home)}, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert f"| {fault} |" in done.stdout
