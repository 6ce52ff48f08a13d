"""`.ci/test [ARGUMENT...]`: runs the tests of `make test`, or with `--full` those of `make test-full`.

The arguments go to pytest, which runs the tests in parallel.

- tests/groups.py says which tests share a worker, and in which order they start.
- Each worker has its own mount namespace (tests/own_mounts.py).
- The run has its own folder. Processes and mounts that the tests leave behind are removed and listed, even after an interrupt.
- Without `--full`, random tests start from the same seeds each time, so that a failure comes from the change under test.

The exit code is pytest's.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Final

import pytest

ROOT: Final = Path(__file__).resolve().parent.parent
#: More than there are cores, because many tests mostly wait: for elections, leases and timeouts.
WORKERS: Final = min(2 * len(os.sched_getaffinity(0)) + 1, 12)
#: The run is stuck when no worker has reported anything for longer than any test's own time limit.
STUCK_S: Final = 1500
#: CI may show only the end of the output, so each stack is one line, and their number and depth are limited.
_STACKS_MAX: Final = 8
_FRAMES_MAX: Final = 12

_OPTIONS: Final = (
    *("-p", "tests.own_mounts", "-p", "tests.worker_stacks", "--durations=15"),
    *(f"--numprocesses={WORKERS}", "--dist=loadgroup", "--no-loadscope-reorder", "--max-worker-restart=0"),
)
_QUICK: Final = ("-m", "not (full or deployment)", "--hypothesis-profile=ci")
_FULL: Final = ("-m", "not deployment")


class Watchdog:
    """A pytest plugin that ends a stuck run; xdist then names the test that each killed worker was running.

    pytest-timeout cannot end a test that waits in the kernel for a mount. A forced unmount can.
    """

    def __init__(self, folder: Path) -> None:
        self.stacks: list[str] = []  # of the stuck workers
        self._folder = folder
        self._limit_s = STUCK_S
        signal.signal(signal.SIGALRM, self._end_run)

    def _end_run(self, *_: object) -> None:
        for dump in self._folder.glob("*.stacks"):
            if int(dump.stem) != os.getpid():
                with contextlib.suppress(OSError):  # the worker has exited
                    self.stacks += stacks_of(int(dump.stem), dump)
        sweep(self._folder, f"no progress for {self._limit_s} s")

    def pytest_configure(self, config: pytest.Config) -> None:
        self._limit_s = round(STUCK_S * max(config.getoption("--budget", 1), 1))

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        # Only reports from xdist workers restart the alarm. In a run without workers, pytest-timeout uses this timer.
        if hasattr(report, "node"):
            signal.alarm(self._limit_s)


def stacks_of(pid: int, dump: Path) -> list[str]:
    """Return a summary of a worker's Python and kernel stacks. `dump` is the file to which tests/worker_stacks.py writes."""
    threads = list(Path(f"/proc/{pid}/task").iterdir())
    kernel = []
    for thread in threads:
        with contextlib.suppress(OSError):  # reading it needs CAP_SYS_ADMIN
            kernel.append(re.findall(r"\] ([\w.]+)", (thread / "stack").read_text()))
    for thread in threads:  # try each thread, since a thread that is blocked on a mount handles no signals
        with contextlib.suppress(ProcessLookupError):
            os.kill(int(thread.name), signal.SIGPWR)
        time.sleep(0.5)
        if dump.stat().st_size:
            break
    python = [
        [f"{file}:{line} {function}" for file, line, function in re.findall(r'([^/"]+)", line (\d+) in (.+)', stack)]
        for stack in reversed(dump.read_text().split("\n\n"))
    ]
    lines = [f"stuck worker {pid}; the main thread and the innermost calls come first:"]
    for kind, stacks in (("Python", python), ("kernel", kernel)):
        counts = Counter(" < ".join(frames[:_FRAMES_MAX]) for frames in stacks if frames)
        lines += [f"  {kind}, {count}x: {stack}" for stack, count in counts.items()][:_STACKS_MAX]
    return lines


def sweep(folder: Path, reason: str) -> None:
    """Unmount everything below the run's folder, and kill the processes whose environment names it. Print each action."""
    mark = f"KEELFS_TEST_DIR={folder}".encode()
    commands = {}
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # the process has exited, or belongs to another user
            if mark in (process / "environ").read_bytes().split(b"\0"):
                commands[int(process.name)] = (process / "cmdline").read_text(errors="replace").replace("\0", " ").strip()
    for pid in (*commands, os.getpid()):
        with contextlib.suppress(OSError):
            unmount_below(folder, pid, reason)
    for pid, command in commands.items():
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
        print(f"{reason}, killed: {command}")


def unmount_below(folder: Path, pid: int, reason: str) -> None:
    """Force-unmount everything below `folder` in the mount namespace of process `pid`."""
    for line in reversed(Path(f"/proc/{pid}/mountinfo").read_text().splitlines()):
        mountpoint = line.split()[4]
        if mountpoint.startswith(f"{folder}/"):
            subprocess.run(["umount", "--namespace", str(pid), "-cfl", mountpoint], check=False, capture_output=True)
            print(f"{reason}, unmounted: {mountpoint}")


def main(arguments: list[str]) -> int:
    os.chdir(ROOT)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    folder = Path(tempfile.mkdtemp(prefix="k-", dir=os.environ.get("KEELFS_TEST_DIR", "/var/tmp")))
    folder.chmod(0o755)  # other users walk through it in the permission tests
    os.environ["KEELFS_TEST_DIR"] = str(folder)
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # otherwise every worker would compile every test
    watchdog = Watchdog(folder)
    try:
        suite = _FULL if "--full" in arguments else _QUICK
        return pytest.main([*_OPTIONS, *suite, f"--basetemp={folder}/t", *arguments], [watchdog])
    finally:
        signal.alarm(0)
        sweep(folder, "left behind")
        shutil.rmtree(folder, ignore_errors=True)
        for line in watchdog.stacks:
            print(line)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
