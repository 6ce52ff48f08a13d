"""Many runs, each a process of its own, several side by side: most of a run is waiting.

One that finds something is reported and the rest goes on.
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
ATTEMPTS: Final = 3  # in which a planted defect must be found
JOBS: Final = 2


@dataclass(frozen=True, slots=True)
class Matrix:
    """`pairs`: workload and nemesis, `defects` by their names; `seconds` of each run."""

    what: str
    pairs: tuple[tuple[str, str], ...]
    seconds: float
    defects: tuple[str, ...] = ()


#: Each workload, most of them with the nemesis that is hardest for it, and each kind of fault.
_SHORT: Final = (
    ("mirrors", "mirror"),
    ("versions", "mixed-store"),
    ("names", "members"),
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
)
_EVERYTHING: Final = tuple((workload, nemesis) for nemesis in NEMESES for workload in WORKLOADS if suits(workload, nemesis))
_MIXED: Final = tuple((workload, "mixed-store" if suits(workload, "mixed-store") else "mixed") for workload in WORKLOADS)
_MOVES: Final = tuple((workload, "mixed-moves") for workload in reversed(WORKLOADS) if suits(workload, "mixed-moves"))
MATRICES: Final = {
    "short": Matrix("each workload and each kind of fault, 10 minutes", _SHORT, 45.0),
    "long": Matrix("each workload under each nemesis, hours; those first that were run least", _EVERYTHING, 60.0),
    "mixed": Matrix("each workload under everything at once, 5 minutes each", _MIXED, 300.0),
    "moves": Matrix("workloads under mixed faults while their volumes move, 5 minutes each", _MOVES, 300.0),
    "defects": Matrix("each planted defect with the run that must find it", (), 20.0, defects=tuple(DEFECTS)),
}


def least_run(pairs: tuple[tuple[str, str], ...], seed: int) -> list[tuple[str, str]]:
    """Those first that have the fewest recorded runs; equal ones in an order that the seed gives."""
    runs = Counter((one["workload"], one["nemesis"]) for one in record.load() if not one["defect"])
    return sorted(random.Random(seed).sample(pairs, len(pairs)), key=lambda pair: runs[pair])


class Runs:
    """Of one matrix."""

    def __init__(self, seconds: float, seed: int, results: Path) -> None:
        self._seconds = seconds
        self._seeds = itertools.count(seed)
        self._results = results

    def one(self, workload: str, nemesis: str, *more: str) -> int:
        """The exit code of a run, whose output comes whole."""
        seed = next(self._seeds)
        words = ["run", workload, nemesis, "--seed", seed, "--seconds", self._seconds, *more]
        # A mount namespace that is made elsewhere meanwhile would keep a copy of the run's disks, which then stay broken.
        command = ["unshare", "--mount", sys.executable, "-m", "jepsen", *map(str, words), "--results", str(self._results)]
        done = subprocess.run(command, check=False, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        print("python -m jepsen", *words, f"\n{done.stdout}", flush=True)
        return done.returncode

    def pair(self, workload: str, nemesis: str) -> str:
        """What is wrong with it; "" when nothing is."""
        code = self.one(workload, nemesis)
        return f"{workload} under {nemesis}: exit code {code}" if code else ""

    def defect(self, name: str) -> str:
        """The same: it must be found."""
        defect = DEFECTS[name]
        words = ("--defect", name, "--mounts-at", defect.mounts_at)
        found = any(self.one(defect.workload, defect.nemesis, *words) == 1 for _ in range(ATTEMPTS))
        return "" if found else f"{name} was not found in {ATTEMPTS} runs"


def in_lanes(tasks: Sequence[Callable[[], str]], jobs: int, minutes: float) -> list[str]:
    """What all have said. Each is done once; with an end to `minutes`, again and again, and none begins later than that."""
    until = time.monotonic() + minutes * 60
    left = iter(tasks) if math.isinf(minutes) else itertools.cycle(tasks)

    def lane(_number: int) -> list[str]:
        return [task() for task in itertools.takewhile(lambda _: time.monotonic() < until, left)]

    with ThreadPoolExecutor(jobs) as pool:
        return [said for lane_said in pool.map(lane, range(jobs)) for said in lane_said]


def run_all(which: str, seed: int | None, results: Path, jobs: int, seconds: float | None, minutes: float) -> int:
    """0 when every run was clean, and every defect was found."""
    matrix = MATRICES[which]
    seed = random.SystemRandom().randrange(_SEEDS) if seed is None else seed
    pairs = least_run(matrix.pairs, seed) if which == "long" else matrix.pairs
    runs = Runs(seconds or matrix.seconds, seed, results)
    tasks = [*(partial(runs.pair, *pair) for pair in pairs), *(partial(runs.defect, name) for name in matrix.defects)]
    said = in_lanes(tasks, jobs, minutes)
    wrong = [one for one in said if one]
    print(f"{len(said) - len(wrong)} of {len(said)} as they should be", *wrong, sep="\n  ")
    return 1 if wrong else 0
