"""The CPU time of a user's commands, as a multiple of that of `python -c pass`: `python -m bench.startup`.

Root mounts a volume, and a user without credentials runs the commands. That user must be able to run this Python.
"""

from __future__ import annotations

import argparse
import os
import resource
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from bench.programs import BenchError
from bench.recording import record

GOAL: Final = 15
USER: Final = 4001
#: In this order, they succeed in a directory that `FILL` has prepared.
COMMANDS: Final = (
    "--version",
    f"quota get . --uid {USER}",
    "quota get .",
    "quota list .",
    "file info set/f",
    "file summary .",
    "warmup set",
    "file clone set copy",
    "snapshot create set v1",
    "snapshot list set",
    "snapshot diff set v1",
    "snapshot restore set v1",
    "snapshot delete set v1",
    "trash list .",
    "trash restore . gone",
    "file remove ./copy",
    "watch . --history",
)
FILL: Final = "mkdir set && echo data >set/f && echo data >gone && sync set/f gone && rm gone && sync ."
_KEELFS: Final = str(Path(sys.executable).with_name("keelfs"))
_PYTHON: Final = "python -c pass"


def _cpu_s(command: Sequence[str], at: Path, user: int) -> float:
    """Run a program in a directory, which is also its home. Returns its CPU time. Raises BenchError."""
    env = {"PATH": os.environ["PATH"], "HOME": str(at)}
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    try:
        subprocess.run(command, cwd=at, env=env, user=user, group=user, extra_groups=[], capture_output=True, check=True)
    except PermissionError as error:
        raise BenchError(f"cannot run {command[0]} as user {user}; use root, and a clone that all users can read") from error
    except subprocess.CalledProcessError as error:
        raise BenchError(f"{' '.join(command)} failed: {os.fsdecode(error.stderr).strip()}") from error
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def _round(at: Path, user: int) -> dict[str, float]:
    """Run each command in a new directory. Returns their CPU times."""
    at.mkdir()
    os.chown(at, user, user)
    _cpu_s(["sh", "-c", FILL], at, user)
    python_s = _cpu_s([sys.executable, "-c", "pass"], at, user)
    return {_PYTHON: python_s} | {f"keelfs {line}": _cpu_s([_KEELFS, *line.split()], at, user) for line in COMMANDS}


def measure(rounds: int) -> dict[str, float]:
    """Return the least CPU time of each command. Raises BenchError."""
    with ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="keelfs-startup-")))
        home.chmod(0o755)
        _cpu_s([_KEELFS, "up", "-d", "keel", "mnt"], home, 0)
        stack.callback(_cpu_s, [_KEELFS, "down", "keel"], home, 0)
        _round(home / "mnt/root", 0)  # writes the libraries' bytecode, which `make setup-dev` leaves out
        found = [_round(home / f"mnt/{number}", USER) for number in range(rounds)]
    return {name: min(one[name] for one in found) for name in found[0]}


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.startup", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5, help="runs of each command; the best one counts")
    parser.add_argument("--record", action="store_true", help="write the table into docs/benchmarks.md")
    options = parser.parse_args(argv)
    try:
        best = measure(options.rounds)
    except BenchError as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1
    rows = [f"| `{name}` | {cpu_s * 1e3:.0f} | {cpu_s / best[_PYTHON]:.1f} |" for name, cpu_s in best.items()]
    verdict = "met" if max(best.values()) <= GOAL * best[_PYTHON] else "missed"
    note = f"The best of {options.rounds} runs. The goal, a ratio of at most {GOAL}, is {verdict}."
    print(table := "\n".join(["| command | CPU, ms | ratio |", "|---|---|---|", *rows, "", note]))
    if options.record:
        record("startup", table)
    return 0


if __name__ == "__main__":
    sys.exit(main())
