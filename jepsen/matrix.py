"""Executes many runs in parallel processes, because a run spends most of its time waiting.

A failed run is reported, and does not stop the others.
"""

from __future__ import annotations

import itertools
import math
import random
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from jepsen import record
from jepsen.defects import DEFECTS
from jepsen.nemeses import NEMESES
from jepsen.run import suits
from jepsen.workloads import WORKLOADS

_SEEDS: Final = 10**6
ATTEMPTS: Final = 3  # runs within which an injected defect must be detected
JOBS: Final = 2


@dataclass(frozen=True, slots=True)
class Matrix:
    """A set of runs: (workload, nemesis) `pairs` and the names of `defects`. Each run lasts `seconds`."""

    what: str
    pairs: tuple[tuple[str, str], ...]
    seconds: float
    defects: tuple[str, ...] = ()


#: Each workload, most of them with the nemesis that is hardest for it, and each kind of fault.
_SHORT: Final = (
    ("mirrors", "mirror"),
    ("versions", "mixed-store"),
    ("names", "members"),
    ("register", "name-servers"),
    ("register", "cut-leader"),
    ("changes", "mixed"),
    ("appends", "store"),
    ("names", "power"),
    ("renames", "deaf-client"),
    ("bank", "clocks"),
    ("times", "clock-days"),
    ("locks", "slow-disk"),
    ("numbers", "bit-flip"),
    ("unlinked", "kill-any"),
    ("calls", "late"),
    ("grpc", "kill-leader"),
    ("register", "full-disk"),
    ("names", "failed-disk"),
    ("coherence", "freeze"),
    ("crash-order", "kill-client"),
    ("closed-files", "away"),
    ("lock-names", "cut-client"),
    ("models", "group"),
    ("snapshots", "mixed-store"),
    ("junctions", "lose-group"),
    ("coherence", "move"),
    ("restores", "lose-cluster"),
    ("checkpoints", "mixed-job"),
)
_EVERYTHING: Final = tuple((workload, nemesis) for nemesis in NEMESES for workload in WORKLOADS if suits(workload, nemesis))
_MIXED: Final = tuple((workload, "mixed-store" if suits(workload, "mixed-store") else "mixed") for workload in WORKLOADS)
_MOVES: Final = tuple((workload, "mixed-moves") for workload in reversed(WORKLOADS) if suits(workload, "mixed-moves"))
MATRICES: Final = {
    "short": Matrix("each workload and each kind of fault, 10 minutes", _SHORT, 45.0),
    "long": Matrix("each workload under each nemesis, hours; the least tested pairs first", _EVERYTHING, 60.0),
    "mixed": Matrix("each workload under mixed faults, 5 minutes each", _MIXED, 300.0),
    "moves": Matrix("workloads under mixed faults while their volumes move, 5 minutes each", _MOVES, 300.0),
    "defects": Matrix("each planted defect with the run that must find it", (), 20.0, defects=tuple(DEFECTS)),
}


def least_run(pairs: tuple[tuple[str, str], ...], seed: int) -> list[tuple[str, str]]:
    """Sort pairs by their number of recorded runs, fewest first. The seed breaks ties."""
    runs = Counter((run["workload"], run["nemesis"]) for run in record.load() if not run["defect"])
    return sorted(random.Random(seed).sample(pairs, len(pairs)), key=lambda pair: runs[pair])


class Runs:
    """Executes the runs of one matrix, each with the next seed."""

    def __init__(self, seconds: float, seed: int, results: Path) -> None:
        self._seconds = seconds
        self._seeds = itertools.count(seed)
        self._results = results

    def run(self, workload: str, nemesis: str, *options: str) -> int:
        """Execute one run, print its output in one piece, and return its exit code."""
        seed = next(self._seeds)
        arguments = ["run", workload, nemesis, "--seed", seed, "--seconds", self._seconds, *options]
        # Use a private mount namespace. Otherwise a namespace that another process creates meanwhile would keep the run's disks
        # mounted, and they could not be repaired.
        command = ["unshare", "--mount", sys.executable, "-m", "jepsen", *map(str, arguments), "--results", str(self._results)]
        process = subprocess.run(command, check=False, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        print("python -m jepsen", *arguments, f"\n{process.stdout}", flush=True)
        return process.returncode

    def pair(self, workload: str, nemesis: str) -> str:
        """Run a workload under a nemesis. Return a failure message, or "" if the run passed."""
        code = self.run(workload, nemesis)
        return f"{workload} under {nemesis}: exit code {code}" if code else ""

    def defect(self, name: str) -> str:
        """Run with an injected defect. Return a failure message, or "" if the defect was detected."""
        defect = DEFECTS[name]
        arguments = ("--defect", name, "--mounts-at", defect.mounts_at, "--seconds", str(max(defect.seconds, self._seconds)))
        is_detected = any(self.run(defect.workload, defect.nemesis, *arguments) == 1 for _ in range(ATTEMPTS))
        return "" if is_detected else f"{name} was not found in {ATTEMPTS} runs"


def run_in_parallel(tasks: Sequence[Callable[[], str]], jobs: int, minutes: float) -> list[str]:
    """Run tasks on `jobs` threads, and return their results.

    If `minutes` is infinite, each task runs once. Otherwise the tasks repeat, and none starts after that time.
    """
    deadline_s = time.monotonic() + minutes * 60
    remaining = iter(tasks) if math.isinf(minutes) else itertools.cycle(tasks)

    def lane(_number: int) -> list[str]:
        return [task() for task in itertools.takewhile(lambda _: time.monotonic() < deadline_s, remaining)]

    with ThreadPoolExecutor(jobs) as pool:
        return [outcome for outcomes in pool.map(lane, range(jobs)) for outcome in outcomes]


def run_all(matrix_name: str, seed: int | None, results: Path, jobs: int, seconds: float | None, minutes: float) -> int:
    """Run a matrix. Return 0 if every run passed and every defect was detected, and 1 otherwise."""
    matrix = MATRICES[matrix_name]
    seed = random.SystemRandom().randrange(_SEEDS) if seed is None else seed
    pairs = least_run(matrix.pairs, seed) if matrix_name == "long" else matrix.pairs
    runs = Runs(seconds or matrix.seconds, seed, results)
    tasks = [*(partial(runs.pair, *pair) for pair in pairs), *(partial(runs.defect, name) for name in matrix.defects)]
    outcomes = run_in_parallel(tasks, jobs, minutes)
    failures = [outcome for outcome in outcomes if outcome]
    print(f"{len(outcomes) - len(failures)} of {len(outcomes)} runs had the expected result", *failures, sep="\n  ")
    return 1 if failures else 0
