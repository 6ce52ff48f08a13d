"""Programs that check their own work while the mount's worker is killed."""

from __future__ import annotations

import contextlib
import itertools
import os
import random
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from tests.kit.budget import Budget
from tests.kit.real import crash_model
from tests.kit.real.held_mounts import Held
from tests.kit.waiting import let_pass

ROOT: Final = Path(__file__).parents[4]
THREADS: Final = 2
FIO: Final = "fio --name=f --size=8m --bsrange=4k-1m --rw=randwrite --verify=crc32c --verify_state_save=0 --end_fsync=1"
COUNTER: Final = """
import fcntl, os, sys
for number in range(20):
    with open(sys.argv[1], "r+b", buffering=0) as file:
        fcntl.lockf(file, fcntl.LOCK_EX)
        os.pwrite(file.fileno(), b"%10d" % (int(file.read()) + 1), 0)
"""


def run(command: str, folder: Path) -> None:
    process = subprocess.run(["sh", "-ec", command], cwd=folder.parent.parent, capture_output=True, text=True, check=False)
    assert process.returncode == 0, f"{command}: {process.stdout[-1000:]}{process.stderr[-1000:]}"


class Programs:
    """Each method repeats its work, and checks it, until `stop` is set."""

    def __init__(self, here: Path, there: Path, local: Path, seed: int) -> None:
        self.here, self.there, self.local = here, there, local
        self.stop = threading.Event()
        self.seed = seed

    def random_calls(self) -> None:
        """Make random calls, and check them against a model, both during the run and afterwards on another mount."""
        (self.here / "calls").mkdir()
        arguments = ["-m", "tests.kit.real.crash_load", self.here / "calls", self.local, self.seed, str(THREADS)]
        with subprocess.Popen([sys.executable, *map(str, arguments)], cwd=ROOT) as load:
            while not (self.stop.wait(0.1) and (self.local / f"t{THREADS - 1}").exists()) and load.poll() is None:
                pass
            load.terminate()
        assert load.returncode == 0
        for name in (f"t{number}" for number in range(THREADS)):
            assert crash_model.check(self.local / name, crash_model.scan_tree(self.there / "calls" / name), lost=False) == []

    def fio(self) -> None:
        while not self.stop.is_set():
            run(f"{FIO} --directory={self.here}", self.here)

    def git(self) -> None:
        source, clone = self.local / "source", self.here / "clone"
        shutil.copytree(ROOT / "keelfs/client/data", source)
        run(f"cd {source}; git init -q; git add .; git -c user.name=a -c user.email=a@b commit -qm a", self.here)
        while not self.stop.is_set():
            run(f"git clone -q --no-local {source} {clone}; git -C {clone} fsck; diff -rx .git {source} {clone}", self.here)
            shutil.rmtree(clone)

    def appends(self) -> None:
        """Append lines to a log from a separate process.

        All workloads that keep files open run in their own process, because each child of this process would flush those files.
        """
        lines = "for n in $(seq 300); do echo $n; done"
        for turn in itertools.count(1):
            run(f"{lines} >> {self.here}/log", self.here)
            if self.stop.is_set():
                assert (self.there / "log").read_text().split() == turn * [str(number) for number in range(1, 301)]
                return

    def locks(self) -> None:
        """Increment a counter under a lock from both mounts."""
        (self.there / "counter").write_text("0")
        for turn in itertools.count(1):
            processes = [subprocess.Popen([sys.executable, "-Ic", COUNTER, top / "counter"]) for top in (self.here, self.there)]
            assert [process.wait() for process in processes] == [0, 0]
            if self.stop.is_set():
                assert int((self.there / "counter").read_text()) == 40 * turn
                return

    def statfs(self) -> None:
        """Call statfs, which the kernel never answers from its cache."""
        while not self.stop.wait(0.005):
            os.statvfs(self.here.parent)


def work_while_killed(mount: Held, budget: Budget, halfway: Callable[[], None] = lambda: None, below: str = "") -> None:
    """Kill the worker at least twice in each half of the budget, and call `halfway` between the halves."""
    rng = random.Random(budget.seed)

    def kill_repeatedly() -> None:
        end_s, kills = time.monotonic() + budget.seconds / 2, 0
        while kills < 2 or time.monotonic() < end_s:
            let_pass(rng.uniform(0, 0.5), "the kill falls anywhere")
            mount.crash()
            kills += 1

    cluster, name = mount.cluster, f"load-{mount.name}"
    for folder in (mount.path / below / name, cluster.home / name):
        folder.mkdir()
    programs = Programs(mount.path / below / name, cluster.mountpoint / below / name, cluster.home / name, budget.seed)
    workloads = (programs.random_calls, programs.fio, programs.git, programs.appends, programs.locks, programs.statfs)
    with ThreadPoolExecutor(len(workloads)) as threads:
        futures = [threads.submit(workload) for workload in workloads]
        with contextlib.ExitStack() as stack:
            stack.callback(programs.stop.set)
            kill_repeatedly()
            halfway()
            kill_repeatedly()
        for future in futures:
            future.result()
    assert "[error" not in cluster.log(mount.name)
