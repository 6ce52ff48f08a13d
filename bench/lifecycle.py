"""`python -m bench.lifecycle`: `keelfs usage` and `keelfs find` against du(1) and find(1), and other clients during a policy.

du and find run on a new mount, in a part of the directories; their time is scaled to the whole tree. The policy reads every
file and removes none, so the state can be kept. Exit code 1: a command that needs the files' attributes is less than 10 times
as fast, or the policy has more than doubled the p99.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from bench import maintenance, processes, programs
from bench.cold_state import FILES_EACH, Client, server
from bench.programs import BenchError
from bench.recording import record

SPEEDUP_MIN: Final = 10
SLOWDOWN_MAX: Final = 2
_KEELFS: Final = (sys.executable, "-m", "keelfs")
_POLICY: Final = "remove unmodified=1s name=f* larger=1G"


class Race(NamedTuple):
    """`PATH` stands for the directories. `share`: of the files, which the commands count or list."""

    ours: str
    theirs: str
    share: float
    has_goal: bool = True


RACES: Final = (
    Race("usage PATH --json", "du -s PATH", 1),
    Race("find PATH --larger 4K --unmodified 0s", "find PATH -type f -size +4k -cmin +0", 0.1),
    Race("find PATH --name *7", "find PATH -type f -name *7", 0.1, has_goal=False),  # find(1) only lists directories
)


@contextmanager
def _mounted(home: Path, url: str) -> Iterator[int]:
    (home / "mnt").mkdir(exist_ok=True)
    mount = programs.spawn([*_KEELFS, "mount", url, f"{home}/mnt"], home / "mount.log")
    try:
        programs.wait_until((home / "mnt").is_mount, "the mount did not start", home / "mount.log")
        yield mount.pid
    finally:
        programs.stop([mount])


def _timed(line: str, paths: Sequence[str], pids: Sequence[int], program: Sequence[str] = ()) -> tuple[float, float, str]:
    """A command's seconds, its CPU time with that of the processes, and its output."""
    before, _, after = line.partition("PATH")
    began_s, cpu_s = time.monotonic(), processes.cpu_s(pids) + processes.children_cpu_s()
    said = programs.run([*program, *before.split(), *paths, *after.split()])
    return time.monotonic() - began_s, processes.cpu_s(pids) + processes.children_cpu_s() - cpu_s, said


def _race(race: Race, home: Path, url: str, pid: int, files: int, sample: int) -> str:
    with _mounted(home, url) as mount:
        some = [f"{home}/mnt/d{number:07}" for number in range(sample // FILES_EACH)]
        their_s, their_cpu_s, _ = _timed(race.theirs, some, [pid, mount])
        our_s, our_cpu_s, said = _timed(race.ours, [f"{home}/mnt"], [pid, mount], _KEELFS)
    if (json.loads(said)["total"]["files"] if "--json" in race.ours else said.count("\n")) != round(files * race.share):
        raise BenchError(f"keelfs {race.ours} has missed files: {said[-500:]}")
    ratio = (their_s := their_s * files / sample) / our_s
    return (
        f"| `keelfs {race.ours}` | {our_s:.1f} s | {our_cpu_s * 1e6 / files:.1f} µs | `{race.theirs}` | {their_s:.1f} s "
        f"| {their_cpu_s * 1e6 / sample:.1f} µs | {ratio:.1f}{', **missed**' * (race.has_goal and ratio < SPEEDUP_MIN)} |"
    )


def _disturbance(address: str, files: int, seconds: float, *steps: Sequence[str]) -> str:
    """Compare the p99 of another client's lookups before the commands with that during the last one, for at most `seconds`."""
    with closing(Client(address, files // FILES_EACH)) as client:
        client.ask(cached := [client.lookup() for _ in range(200)])
        until_s = time.monotonic() + seconds / 2
        idle_us = maintenance.lookup_latencies(client, cached, lambda: time.monotonic() < until_s)["p99_us"]
    for words in steps[:-1]:
        programs.run([*_KEELFS, *words])
    with closing(Client(address, files // FILES_EACH)) as client:
        tool, began_s = subprocess.Popen([*_KEELFS, *steps[-1]], stdout=subprocess.DEVNULL), time.monotonic()
        try:
            busy = maintenance.lookup_latencies(
                client, cached, lambda: tool.poll() is None and time.monotonic() < began_s + seconds
            )
            if tool.returncode:
                raise BenchError(f"keelfs {' '.join(steps[-1])} has failed")
        finally:
            programs.stop([tool])
    ratio = busy["p99_us"] / idle_us
    return (
        f"| `keelfs {' '.join(steps[-1][:-1])}` | {time.monotonic() - began_s:.0f} s | {busy['p99_us'] / 1000:.2f} ms "
        f"| {idle_us / 1000:.2f} ms | {ratio:.1f}{', **missed**' * (ratio > SLOWDOWN_MAX)} |"
    )


def run(home: Path, files: int, sample: int, seconds: float) -> Iterator[str]:
    """The lines of the report. Raises BenchError."""
    if not (home / "filled").exists():
        maintenance.fill(home, files)
        (home / "filled").touch()
    yield f"{files:,} files, {os.cpu_count()} cores. du and find read {sample:,} of them, and their times are scaled up.\n"
    yield "| command | time | CPU a file | on a cold mount | time | CPU a file | ratio |\n|---|---|---|---|---|---|---|"
    for race in RACES:
        with server(home / "meta") as (pid, address, admin):  # a new one, because it caches the sample's listings
            os.environ["KEELFS_ADMIN"] = admin
            yield _race(race, home, f"keel://{address}/big", pid, files, sample)
    with server(home / "meta") as (_, address, admin):
        url, os.environ["KEELFS_ADMIN"] = f"keel://{address}/big", admin
        yield "\n| lookups of another client during | measured for | p99 | idle p99 | ratio |\n|---|---|---|---|---|"
        yield _disturbance(address, files, seconds, ["usage", url])
        yield _disturbance(address, files, seconds, ["policy", "set", url, _POLICY, "--yes"], ["policy", "run", url])
        programs.run([*_KEELFS, "policy", "remove", url])


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.lifecycle", description=__doc__)
    parser.add_argument("--files", type=int, default=5_000_000)
    parser.add_argument("--sample", type=int, default=500_000, help="how many of them du and find read")
    parser.add_argument("--seconds", type=float, default=40, help="the longest time for which latencies are measured")
    parser.add_argument("--home", default="/var/tmp", help="a directory on a block device")
    parser.add_argument("--keep", action="store_true", help="keep the state, for a later run with --keep")
    parser.add_argument("--record", action="store_true", help="write the tables into docs/benchmarks.md")
    args = parser.parse_args()
    files, sample = (max(count // FILES_EACH, 1) * FILES_EACH for count in (args.files, min(args.sample, args.files)))
    (home := Path(args.home, f"keelfs-lifecycle-{files}" + ("" if args.keep else f"-{os.getpid()}"))).mkdir(exist_ok=True)
    lines = []
    try:
        for line in run(home, files, sample, args.seconds):
            print(line, flush=True)
            lines.append(line)
    finally:
        if not (args.keep and (home / "filled").exists()):
            shutil.rmtree(home)
    if args.record:
        record("lifecycle", "\n".join(lines))
    return int(any("**missed**" in line for line in lines))


if __name__ == "__main__":
    sys.exit(main())
