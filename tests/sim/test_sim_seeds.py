"""Random clusters, random faults: 100 runs in make test, any number (KEELFS_SIM_SEEDS) in make soak.

A failure prints its seed, its faults, and the command that runs it again with every message.
"""

from __future__ import annotations

import logging
import multiprocessing
import os
import random
import subprocess
import sys
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import pytest

from tests.sim.run import run_seed

ROOT = Path(__file__).resolve().parents[2]
SOAK_SEEDS = int(os.environ.get("KEELFS_SIM_SEEDS", "20000"))
SEEDS_EACH = 200  # in one case, so that shards can share them
WORKERS = 2
BLOCK = 50
TRACED = 60  # the first seeds, which test_runs_are_not_idle runs and judges


def failures(seeds: range) -> list[str]:
    """What failed in these, as text. Runs in a process of its own."""
    logging.disable()  # nodes warn of disks that are full, as they should
    outcomes = (run_seed(seed) for seed in seeds)
    return [outcome.report() for outcome in outcomes if outcome.failure]


def run_all(first: int, count: int) -> None:
    blocks = [range(start, min(start + BLOCK, first + count)) for start in range(first, first + count, BLOCK)]
    with ProcessPoolExecutor(WORKERS, multiprocessing.get_context("spawn")) as pool:
        failed = [report for reports in pool.map(failures, blocks) for report in reports]
    assert not failed, f"{len(failed)} of {count} seeds failed:\n\n" + "\n\n".join(failed[:5])


@pytest.mark.timeout(900)
@pytest.mark.parametrize(("first", "count"), [(TRACED, 100 - TRACED), pytest.param(100, 200, marks=pytest.mark.full)])
def test_no_promise_is_broken(first: int, count: int) -> None:
    run_all(first, count)


@pytest.mark.full
@pytest.mark.parametrize("done", range(0, SOAK_SEEDS, SEEDS_EACH))
def test_no_promise_is_broken_in_any_other_run(done: int) -> None:
    first = random.SystemRandom().randrange(1 << 40)
    print(f"seeds from {first}")
    run_all(first, min(SEEDS_EACH, SOAK_SEEDS - done))


def test_a_seed_is_a_run() -> None:
    """The same events in the same order, byte for byte; also in a process that hashes strings differently."""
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


def test_runs_are_not_idle() -> None:
    """Chance brings about what the simulator is for: elections, state images, refused disks, answers in between."""
    lines: list[str] = []
    for seed in range(TRACED):
        outcome = run_seed(seed, verbose=True)
        assert not outcome.failure, outcome.report()
        lines += outcome.trace
    for what in (
        "leader in term",
        "installs a state image",
        "other-disk",
        "admin: changed",
        "(learner)",
        "power",
        "cannot start",
    ):
        assert sum(what in line for line in lines) >= 3, f"{what!r} hardly ever happens"


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(81199562079, id="a voter was removed before the leader could know of a lost disk"),
        pytest.param(223073420095, id="a removal waited at a stopped leader until a disk was lost"),
        pytest.param(883088875773, id="an acknowledgement of a lost disk was doubled to its successor"),
    ],
)
def test_the_faults_stay_within_what_the_cluster_promises_to_survive(seed: int) -> None:
    assert not run_seed(seed).failure
