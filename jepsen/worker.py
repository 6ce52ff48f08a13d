"""The programs on one mount, as a process of their own: `python -m jepsen.worker`. It writes a history.

It works until its input ends.

Exit code 0: everything that was asked had an answer.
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

from jepsen.workloads import WORKLOADS
from jepsen.workloads.workload import Hands

PREPARE: Final = "prepare"
WORK: Final = "work"
FINISH: Final = "finish"
#: After the end of the input, for operations that are under way. A lock may be waited for by all, one after the other.
LEAVE_S: Final = 60.0
HANGS: Final = 3
FINISHER: Final = 900  # the process that asks the last questions on a mount


@dataclass(frozen=True, slots=True)
class Task:
    """What the harness wants; every field is an option of the command."""

    stage: str
    workload: str
    root: str
    history: str
    client: int
    processes: int
    seed: int
    began: float
    pause_s: float

    def words(self) -> list[str]:
        """The command line that gives this task."""
        names = self.__dataclass_fields__
        return ["-m", "jepsen.worker", *(f"--{name.replace('_', '-')}={getattr(self, name)}" for name in names)]

    @classmethod
    def parse(cls, words: list[str]) -> Task:
        parser = argparse.ArgumentParser(prog="python -m jepsen.worker")
        kinds = {"client": int, "processes": int, "seed": int, "began": float, "pause_s": float}
        for name in cls.__dataclass_fields__:
            parser.add_argument(f"--{name.replace('_', '-')}", type=kinds.get(name, str), required=True)
        return cls(**vars(parser.parse_args(words)))


def repeat(step: Callable[[], None], rng: random.Random, pause_s: float, stop: threading.Event) -> None:
    """Until it is told to stop, with pauses of random length."""
    while not stop.is_set():
        step()
        time.sleep(rng.random() * 2 * pause_s)


def main(words: list[str]) -> int:
    task = Task.parse(words)
    workload, root = WORKLOADS[task.workload], Path(task.root)
    if task.stage == PREPARE:
        root.mkdir(exist_ok=True)  # it may be a junction
        workload.prepare(root)
        return 0
    file = os.open(task.history, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
    if task.stage == FINISH:
        workload.finish(root, Hands(file, task.began, task.client, FINISHER, random.Random(task.seed)))
        return 0
    stop = threading.Event()
    threads = []
    for process in range(task.processes):
        rng = random.Random(f"{task.seed}/{task.client}/{process}")
        step = workload.program(root, Hands(file, task.began, task.client, process, rng))
        threads.append(threading.Thread(target=repeat, args=(step, rng, task.pause_s, stop), daemon=True))
    for thread in threads:
        thread.start()
    sys.stdin.buffer.read()
    stop.set()
    until = time.monotonic() + LEAVE_S
    for thread in threads:
        thread.join(max(0.0, until - time.monotonic()))
    return HANGS if any(thread.is_alive() for thread in threads) else 0


if __name__ == "__main__":
    code = main(sys.argv[1:])
    sys.stdout.flush()
    os._exit(code)  # a thread that the kernel holds must not keep the others
