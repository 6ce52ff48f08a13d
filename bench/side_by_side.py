"""Compares systems that differ by a few percent.

All systems run side by side, each with a server and its mounts, and take turns with short batches. Their data is in memory, so
the disk hides no cost. Each figure is the median ratio of a batch to the same batch on the first system.
"""

from __future__ import annotations

import contextlib
import math
import os
import random
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from bench.programs import answers, run, spawn, stop, wait_until
from keelfs.admin.node.free_ports import free_port_pair
from keelfs.tls.certificates import make_missing

HERE = Path(__file__).resolve().parent.parent
BATCHES, FILES = 30, 40
#: With `dirsync`, every change waits for the server.
OPTIONS = ("async", "dirsync")


class System(NamedTuple):
    checkout: Path = HERE
    granted: str | None = None  # the path of its grant
    module: str = "keelfs"  # that runs its commands
    has_metrics: bool = False


class Running(NamedTuple):
    home: Path  # with one mount for each of OPTIONS
    pids: list[int]  # of the server and all mounts
    metrics: list[str]  # the addresses of the server's, then those of the mounts in OPTIONS


@contextlib.contextmanager
def mounted(system: System) -> Iterator[Running]:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as name, contextlib.ExitStack() as stack:
        home, port = Path(name), free_port_pair()
        url, log = f"keel://127.0.0.1:{port}/vol", home / "log"
        running = Running(home, [], [])

        def keelfs(identity: str, *words: str) -> list[str]:
            tls = [f"--tls-ca={home}/ca.crt", f"--tls-cert={home}/{identity}.crt", f"--tls-key={home}/{identity}.key"]
            return ["env", f"PYTHONPATH={system.checkout}", sys.executable, "-P", "-m", system.module, *words, *tls]

        def start(command: list[str]) -> None:
            child = spawn(command, log)
            stack.callback(stop, [child])
            running.pids.append(child.pid)

        def metrics() -> list[str]:
            if not system.has_metrics:
                return []
            running.metrics.append(f"127.0.0.1:{free_port_pair()}")
            return [f"--metrics={running.metrics[-1]}"]

        def mount(identity: str, path: str, place: Path, *options: str) -> None:
            place.mkdir()
            start(keelfs(identity, "mount", url + path, str(place), *options))
            wait_until(place.is_mount, "the mount does not start", log)

        for client in ("admin", "team"):
            make_missing(home, client, ["server"], ["127.0.0.1"])
        serving = ("server", f"--data={home}/data", f"--listen=127.0.0.1:{port}", "--rehearsal-interval=0s", *metrics())
        start(keelfs("server", *serving))
        wait_until(lambda: answers(port + 1), "the server does not start", log)
        run(keelfs("admin", "format", url, f"--store=file://{home}/objects"))
        mount("admin", "", home / "root")  # it stays, so the team shares the leader with another identity
        (home / "root/team").mkdir()
        if system.granted is not None:
            run(keelfs("admin", "grant", "add", "team", url + system.granted))
        for option in OPTIONS:
            mount("team", "/team", home / option, "-o", option, *metrics())
        yield running


def batch_s(directory: Path, files: int = FILES) -> float:
    """The time to create, write, read, rename and remove small files, until the server has everything."""
    began_s = time.perf_counter()
    directory.mkdir()
    for number in range(files):
        path = directory / str(number)
        path.write_bytes(bytes(1000))
        path.read_bytes()
        path.rename(directory / f"{number}.done").unlink()
    opened = os.open(directory, os.O_RDONLY)
    os.fsync(opened)
    os.close(opened)
    return time.perf_counter() - began_s


def compare(systems: Mapping[str, System], rounds: int) -> None:
    """Print the time of each system relative to the first one. Each round starts all systems anew."""
    first, *others = systems
    times: dict[tuple[str, str], list[float]] = defaultdict(list)
    for seed in range(rounds):
        with contextlib.ExitStack() as stack:
            homes = [(name, stack.enter_context(mounted(system)).home) for name, system in systems.items()]
            rng = random.Random(seed)
            for number, option in enumerate(OPTIONS * BATCHES):
                rng.shuffle(homes)
                for name, home in homes:
                    times[option, name].append(batch_s(home / option / str(number)))
    for option in OPTIONS:
        for name in others:
            print_ratio(option, name, times[option, name], first, times[option, first])


def print_ratio(option: str, name: str, times_s: Sequence[float], base: str, base_times_s: Sequence[float]) -> None:
    ratios = [own / other for own, other in zip(times_s, base_times_s, strict=True)]
    low, median, high = statistics.quantiles(ratios)
    margin = 1.57 * (high - low) / math.sqrt(len(ratios))  # the notch of a box plot: about 95%
    total = math.fsum(times_s) / math.fsum(base_times_s)  # rare pauses show only here
    print(
        f"{option:8} {name:13} {median:.3f} ± {margin:.3f} of the time of {base!r} "
        f"(quartiles {low:.2f} to {high:.2f}; all {len(ratios)} batches together {total:.3f})"
    )
