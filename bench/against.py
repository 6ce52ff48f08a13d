"""Compares the CPU time of namespace operations with another checkout: `python -m bench.against CHECKOUT`.

Each checkout runs three nodes and two mounts, and the two are loaded alternately by 16 threads of mdload.c. The result is the
CPU time of the nodes and mounts per operation, minus their idle use. It includes the time that the followers need to apply the
operations and write their checkpoints.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from bench.metadata import build
from bench.processes import cpu_s, with_descendants
from bench.programs import run, spawn, stop, wait_until
from bench.recording import record

THREADS: Final = 16
#: A phase of mdload.c, the mount's option, and the goal.
PHASES: Final = (
    *[(phase, "async", 0.45 if phase != "create" else 0.75) for phase in ("mkdir", "create", "rename", "unlink", "rmdir")],
    ("write4k", "async", 0.75),
    ("create", "dirsync", 1.0),
)
_SETTLE_S: Final = 1.5
_HEAD: Final = "| operation | there, µs | here, µs | ratio | range | goal |\n" + "|---" * 6 + "|"


class Running(NamedTuple):
    home: Path  # contains one mountpoint per option
    pids: list[int]


@contextlib.contextmanager
def started(checkout: Path) -> Iterator[Running]:
    with tempfile.TemporaryDirectory() as name, contextlib.ExitStack() as stack:
        home, log = Path(name), Path(name, "log")
        keelfs = ["env", f"PYTHONPATH={checkout}", f"HOME={home}", sys.executable, "-P", "-m", "keelfs"]
        with open(log, "ab") as errors:
            cluster = subprocess.Popen([*keelfs, "up", "--nodes=3", f"{home}/cluster"], stdout=subprocess.PIPE, stderr=errors)
        stack.enter_context(cluster)
        stack.callback(stop, [cluster])
        assert cluster.stdout is not None
        url = cluster.stdout.readline().decode().strip().rsplit("/", 1)[0]
        pids: list[int] = []
        for option in ("async", "dirsync"):
            run([*keelfs, "format", f"{url}/{option}", f"--store=file://{home}/{option}.objects", "--trash-days=1"])
            (home / option).mkdir()
            mount = spawn([*keelfs, "mount", f"{url}/{option}", str(home / option), "-o", option], log)
            stack.callback(stop, [mount])
            wait_until((home / option).is_mount, "the mount does not start", log)
            pids.append(mount.pid)
        yield Running(home, pids + with_descendants(cluster.pid))


def used_s(system: Running, command: list[str], idle_share: float) -> float:
    """The CPU seconds that a command costs the system."""
    began_s, before_s = time.monotonic(), cpu_s(system.pids)
    run(command)
    time.sleep(_SETTLE_S)
    return cpu_s(system.pids) - before_s - idle_share * (time.monotonic() - began_s)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("checkout", type=Path)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--files", type=int, default=400, help="for each thread")
    exclusive = parser.add_mutually_exclusive_group()  # the recorded table needs all rows
    exclusive.add_argument("--durable", action="store_true", help="only the durable create")
    exclusive.add_argument("--record", action="store_true", help="write the table into docs/internals/measurements.md")
    options = parser.parse_args()
    phases = PHASES[-1:] if options.durable else PHASES
    times_us: dict[tuple[str, str, int], list[float]] = defaultdict(list)
    with contextlib.ExitStack() as stack:
        systems = [
            stack.enter_context(started(checkout.resolve())) for checkout in (options.checkout, Path(__file__).parent.parent)
        ]
        program = str(build(systems[0].home))
        time.sleep(2 * _SETTLE_S)
        idle = [used_s(system, ["sleep", str(_SETTLE_S)], 0) / (2 * _SETTLE_S) for system in systems]
        for turn in range(options.rounds):
            for phase, option, _ in phases:
                files = options.files // (4 if option == "dirsync" else 1)
                for side in (turn % 2, 1 - turn % 2):
                    directory = systems[side].home / option / str(turn)
                    os.makedirs(directory, exist_ok=True)
                    seconds = used_s(systems[side], [program, str(directory), str(THREADS), str(files), phase], idle[side])
                    times_us[phase, option, side].append(seconds * 1e6 / (THREADS * files))
    rows = [_HEAD]
    for phase, option, goal in phases:
        baseline_us, current_us = times_us[phase, option, 0], times_us[phase, option, 1]
        ratios = [new / old for old, new in zip(baseline_us, current_us, strict=True)]
        figures = (
            f"{statistics.median(baseline_us):.0f} | {statistics.median(current_us):.0f} | {statistics.median(ratios):.2f}"
        )
        name = f"{phase}, durable" if option == "dirsync" else phase
        spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
        rows.append(f"| {name} | {figures} | {spread} | {goal} |")
    print(table := "\n".join(rows))
    if options.record:
        record("against", table)


if __name__ == "__main__":
    main()
