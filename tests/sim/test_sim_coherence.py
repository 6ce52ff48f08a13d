"""Runs tests/sim/coherence. It replaces the clocks for good, so it needs a process of its own."""

from __future__ import annotations

import asyncio
import errno
import subprocess
import sys
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock

import pytest

from jepsen.checkers import trees
from tests.sim.coherence.workload import Programs


def simulate(*options: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "tests.sim.coherence", *options]
    return subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, timeout=900, check=False)


@pytest.mark.parametrize(("count", "seconds"), [(1, 2.1), pytest.param(4, 30, marks=pytest.mark.full)])
def test_mounts_on_all_nodes_stay_coherent(count: int, seconds: float) -> None:
    ran = simulate(f"--count={count}", f"--seconds={seconds}")
    assert ran.returncode == 0, ran.stdout + ran.stderr


@pytest.mark.full
@pytest.mark.parametrize("defect", ["answers-from-old-state", "reads-without-lease"])
def test_the_checker_finds_a_planted_defect(defect: str) -> None:
    ran = simulate("--count=3", "--seconds=10", f"--defect={defect}")
    assert "no mount shows an old state" in ran.stdout, ran.stdout + ran.stderr


@pytest.mark.full
def test_a_mistyped_defect_does_not_count_as_found() -> None:
    assert simulate("--count=1", "--defect=reads-without-leash").returncode == 2


@pytest.mark.asyncio(loop_scope="session")
async def test_a_look_that_misses_its_directory_is_a_violation() -> None:
    programs, ask = MagicMock(history=[]), Programs._ask
    programs._cluster.hosts, programs._world.now = [asyncio, asyncio], 0.0
    await ask(programs, 0, 0, "mkdir", "d", [""], AsyncMock(return_value=None))
    await ask(programs, 1, 0, trees.LOOK, "d", [""], AsyncMock(side_effect=OSError(errno.ENOENT, "")))
    assert trees.check(programs.history, coherent=True)
