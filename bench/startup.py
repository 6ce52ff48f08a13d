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
from statistics import median
from typing import Final

from bench.programs import BenchError

USER: Final = 4001
#: In this order, they succeed in a directory that `FILL` has prepared.
COMMANDS: Final = (
    "--version",
    f"quota get . --user {USER}",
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
TAB: Final = "<Tab>"
#: These only list commands or options.
LISTS: Final = ("--help", "cluster --help", TAB, f"volume key {TAB}", f"status --{TAB}", f"mount --{TAB}")
FILL: Final = "mkdir set && echo data >set/f && echo data >gone && sync set/f gone && rm gone && sync ."
_KEELFS: Final = str(Path(sys.executable).with_name("keelfs"))
_PYTHON: Final = (sys.executable, "-c", "pass")
_HEAD: Final = "| command | CPU, ms | `python -c pass`, ms | ratio |\n|---|---|---|---|"


def shell_invocation(line: str) -> tuple[list[str], dict[str, str]]:
    """Return the arguments and the variables that bash gives `keelfs` for a line, which may end with TAB."""
    if not line.endswith(TAB):
        return line.split(), {}
    words = f"keelfs {line.removesuffix(TAB)}"
    return [], {"_KEELFS_COMPLETE": "complete_bash", "COMP_WORDS": words, "COMP_CWORD": str(len(line.split()))}


def _cpu_s(command: Sequence[str], directory: Path, user: int, **variables: str) -> float:
    """Run a program in a directory, which is also its home. Returns its CPU time. Raises BenchError."""
    env = {"PATH": os.environ["PATH"], "HOME": str(directory), **variables}
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    try:
        subprocess.run(command, cwd=directory, env=env, user=user, group=user, extra_groups=[], capture_output=True, check=True)
    except PermissionError as error:
        raise BenchError(f"cannot run {command[0]} as user {user}; use root, and a clone that all users can read") from error
    except subprocess.CalledProcessError as error:
        raise BenchError(f"{' '.join(command)} failed: {os.fsdecode(error.stderr).strip()}") from error
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def _round(directory: Path, user: int) -> dict[str, tuple[float, float]]:
    """Run the commands in a new directory. Return the CPU seconds of each, paired with those of a bare Python start.

    Python is timed right after each command, because a machine's speed drifts.
    """
    directory.mkdir()
    os.chown(directory, user, user)
    _cpu_s(["sh", "-c", FILL], directory, user)
    times_s = {}
    for line in (*LISTS, *COMMANDS):
        words, variables = shell_invocation(line)
        times_s[line] = _cpu_s([_KEELFS, *words], directory, user, **variables), _cpu_s(_PYTHON, directory, user)
    return times_s


def measure(rounds: int) -> list[dict[str, tuple[float, float]]]:
    """Mount a new volume, and run the rounds on it. Raises BenchError."""
    with ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="keelfs-startup-")))
        home.chmod(0o755)
        _cpu_s([_KEELFS, "up", "-d", "keel", "mnt"], home, 0)
        stack.callback(_cpu_s, [_KEELFS, "down", "keel"], home, 0)
        _round(home / "mnt/root", 0)  # writes the libraries' bytecode, which `make setup-dev` leaves out
        return [_round(home / f"mnt/{number}", USER) for number in range(rounds)]


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.startup", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5, help="runs of each command")
    options = parser.parse_args(argv)
    try:
        rounds = measure(options.rounds)
    except BenchError as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1
    rows = []
    for line in rounds[0]:
        pairs = [times_s[line] for times_s in rounds]
        command_s, python_s = map(median, zip(*pairs, strict=True))
        ratio = median(command / python for command, python in pairs)
        rows.append(f"| `keelfs {line}` | {command_s * 1e3:.0f} | {python_s * 1e3:.0f} | {ratio:.1f} |")
    note = f"The medians of {options.rounds} rounds."
    print("\n".join([_HEAD, *rows, "", note]))
    return 0


if __name__ == "__main__":
    sys.exit(main())
