"""Runs a workload on one mount and records its history: `python -m jepsen.worker`.

Each logical process is a thread. The worker runs until its standard input closes, and exits with 0 if all operations have
completed.
"""

from __future__ import annotations

import argparse
import os
import random
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from jepsen import pods
from jepsen.workloads import AS_ROOT, WORKLOADS
from jepsen.workloads.workload import Recorder

PREPARE: Final = "prepare"
WORK: Final = "work"
FINISH: Final = "finish"
#: How long pending operations may take after the input closes. All processes may be queued for the same lock.
DRAIN_S: Final = 60.0
EXIT_HUNG: Final = 3
FINISHER: Final = 900  # the number of the process that makes the final reads on a mount


@dataclass(frozen=True, slots=True)
class Task:
    """A worker's parameters. Each field is a command-line option."""

    stage: str
    workload: str
    root: str
    history: str
    client: int
    processes: int
    seed: int
    began: float
    pause_s: float

    def python_arguments(self) -> list[str]:
        """Return the Python arguments that start a worker with this task."""
        names = self.__dataclass_fields__
        return ["-m", "jepsen.worker", *(f"--{name.replace('_', '-')}={getattr(self, name)}" for name in names)]

    @classmethod
    def parse(cls, arguments: list[str]) -> Task:
        parser = argparse.ArgumentParser(prog="python -m jepsen.worker")
        kinds = {"client": int, "processes": int, "seed": int, "began": float, "pause_s": float}
        for name in cls.__dataclass_fields__:
            parser.add_argument(f"--{name.replace('_', '-')}", type=kinds.get(name, str), required=True)
        return cls(**vars(parser.parse_args(arguments)))


def repeat(step: Callable[[], None], rng: random.Random, pause_s: float, stop: threading.Event) -> None:
    """Call `step` until `stop` is set, with random pauses that average `pause_s`."""
    while not stop.is_set():
        step()
        time.sleep(rng.random() * 2 * pause_s)


def main(arguments: list[str]) -> int:
    task = Task.parse(arguments)
    workload, root = WORKLOADS[task.workload], Path(task.root)
    if task.stage == PREPARE:
        root.mkdir(exist_ok=True)  # it may be a junction
        if task.workload not in AS_ROOT:
            pods.share(root)
            root.chmod(0o775)  # the checkers' model of a tree does not inherit set-group-ID
        workload.prepare(root)
        return 0
    file = os.open(task.history, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
    if task.stage == FINISH:
        workload.finish(root, Recorder(file, task.began, task.client, FINISHER, random.Random(task.seed)))
        return 0
    if task.workload not in AS_ROOT:
        pods.become_colleague()
    stop = threading.Event()
    threads = []
    for process in range(task.processes):
        rng = random.Random(f"{task.seed}/{task.client}/{process}")
        step = workload.program(root, Recorder(file, task.began, task.client, process, rng))
        threads.append(threading.Thread(target=repeat, args=(step, rng, task.pause_s, stop), daemon=True))
    for thread in threads:
        thread.start()
    sys.stdin.buffer.read()
    stop.set()
    deadline_s = time.monotonic() + DRAIN_S
    for thread in threads:
        thread.join(max(0.0, deadline_s - time.monotonic()))
    return EXIT_HUNG if any(thread.is_alive() for thread in threads) else 0


if __name__ == "__main__":
    code = main(sys.argv[1:])
    sys.stdout.flush()
    os._exit(code)  # do not wait for threads that are blocked in the kernel
