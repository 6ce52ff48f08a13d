"""Runs the scenarios of tests/sim/coherence/bad_days.py, which count the elections of production servers."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

SLOW = ("slow_log", "hung_checkpoints", "slow_reads", "full_disk", "starved", "slow_links")
SCENARIOS = {
    "sick_leader": (*SLOW, "hung_log", "hung_reads", "deaf", "mute"),
    "all_sick": SLOW,
    "leader_stays": ("busy", "full_disk,full_disk"),
    "short_spells": ("slow_log",),
    "whoever_leads": ("slow_log",),
    "not_elected_again": ("hung_checkpoints",),
    "repaired": ("slow_log",),
    "client_cut_off": ("requests", "answers", "refused"),
    "leader_dies": ("killed", "frozen"),
}


@pytest.mark.full
@pytest.mark.parametrize(("scenario", "fault"), [(name, fault) for name, faults in SCENARIOS.items() for fault in faults])
def test_the_cluster_handles_degraded_nodes_without_an_operator(scenario: str, fault: str) -> None:
    command = [sys.executable, "-m", "tests.sim.coherence.bad_days", scenario, fault]
    run = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, timeout=900, check=False)
    assert run.returncode == 0, run.stderr
