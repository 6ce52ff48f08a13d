"""Random clusters under random faults.

A failure prints its seed, its faults, and the command that runs it again with every message.
"""

from __future__ import annotations

import logging
import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests.kit.budget import Budget
from tests.sim.run import run_seed

ROOT = Path(__file__).resolve().parents[2]


@pytest.mark.budget(quick_s=2, full_s=90)
def test_random_runs_violate_no_raft_invariant(budget: Budget, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL)  # nodes would log expected warnings about full disks
    for seed in budget.seeds(1798875429):  # a lone leader reuses an index that a full disk has dropped
        outcome = run_seed(seed)
        assert not outcome.failure, outcome.report()


@pytest.mark.full
def test_the_raft_simulation_is_deterministic_for_a_seed() -> None:
    """A seed gives a byte-identical trace, even in a process that hashes strings differently."""
    for seed in (3, 4):
        outcome = run_seed(seed)
        assert outcome.trace_hash == run_seed(seed).trace_hash
        other = subprocess.run(
            [sys.executable, "-m", "tests.sim", "--seed", str(seed)],
            cwd=ROOT,
            env={**os.environ, "PYTHONHASHSEED": str(seed + 100)},
            capture_output=True,
            text=True,
            check=True,
        )
        assert outcome.trace_hash in other.stdout


@pytest.mark.full
def test_random_runs_cover_elections_images_and_disk_faults() -> None:
    """Each kind of event that the simulator should exercise occurs at least three times in 60 seeds."""
    events = ("leader in term", "installs a state image", "other-disk", "admin: changed", "(learner)", "power", "cannot start")
    missing = Counter(dict.fromkeys(events, 3))
    for seed in range(60):
        outcome = run_seed(seed, verbose=True)
        assert not outcome.failure, outcome.report()
        missing -= Counter(event for event in missing for line in outcome.trace if event in line)
        if not missing:
            return
    pytest.fail(f"these hardly ever happen: {list(missing)}")


@pytest.mark.full
@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(81199562079, id="a voter was removed before the leader could know of a lost disk"),
        pytest.param(223073420095, id="a removal waited at a stopped leader until a disk was lost"),
        pytest.param(883088875773, id="an acknowledgement of a lost disk was doubled to its successor"),
    ],
)
def test_injected_faults_do_not_exceed_the_clusters_fault_tolerance(seed: int) -> None:
    assert not run_seed(seed).failure
