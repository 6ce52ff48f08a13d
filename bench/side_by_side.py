"""Compares systems that differ by a percent or less.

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
import threading
import time
import urllib.request
from collections import defaultdict
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from bench.programs import BenchError, answers, run, spawn, stop, wait_until
from keelfs.node.embedded import free_port_pair
from raft.peer.certificates import make_missing

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

HERE = Path(__file__).resolve().parent.parent
BATCHES, FILES = 30, 40
#: With `dirsync`, every change waits for the server.
OPTIONS = ("async", "dirsync")


class System(NamedTuple):
    checkout: Path = HERE
    granted: str | None = None  # the path of its grant
    variables: tuple[str, ...] = ()  # NAME=VALUE, for its server and mounts
    scraped: bool = False  # every second, the server and the mounts that are measured


@contextlib.contextmanager
def mounted(system: System) -> Iterator[Path]:
    """A directory with one mount for each of OPTIONS."""
    with tempfile.TemporaryDirectory(dir="/dev/shm") as name, contextlib.ExitStack() as stack:
        home, port = Path(name), free_port_pair()
        url, log = f"keel://127.0.0.1:{port}/vol", home / "log"
        targets: list[str] = []

        def keelfs(identity: str, *words: str) -> list[str]:
            tls = [f"--tls-ca={home}/ca.crt", f"--tls-cert={home}/{identity}.crt", f"--tls-key={home}/{identity}.key"]
            python = ["env", f"PYTHONPATH={system.checkout}", *system.variables, sys.executable, "-P"]
            return [*python, "-m", "keelfs", *words, *tls]

        def metrics() -> list[str]:
            if not system.scraped:
                return []
            targets.append(f"127.0.0.1:{free_port_pair()}")
            return [f"--metrics={targets[-1]}"]

        def mount(identity: str, path: str, place: Path, *options: str) -> None:
            place.mkdir()
            stack.callback(stop, [spawn(keelfs(identity, "mount", url + path, str(place), *options), log)])
            wait_until(place.is_mount, "the mount does not start", log)

        for client in ("admin", "team"):
            make_missing(home, client, ["server"], ["127.0.0.1"])
        serving = ("server", f"--data={home}/data", f"--listen=127.0.0.1:{port}", "--backup-check=0s", *metrics())
        stack.callback(stop, [spawn(keelfs("server", *serving), log)])
        wait_until(lambda: answers(port + 1), "the server does not start", log)
        run(keelfs("admin", "format", url, f"--store=file://{home}/objects"))
        mount("admin", "", home / "root")  # it stays, so the team shares the leader with another identity
        (home / "root/team").mkdir()
        if system.granted is not None:
            run(keelfs("admin", "grant", "add", "team", url + system.granted))
        for option in OPTIONS:
            mount("team", "/team", home / option, "-o", option, *metrics())
        stack.enter_context(scraping(targets))
        yield home


@contextlib.contextmanager
def scraping(targets: Sequence[str]) -> Iterator[None]:
    """Fetch the metrics at these addresses every second. Raises BenchError at the end if that has failed."""
    done, failures = threading.Event(), []
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def scrape() -> None:
        while not done.wait(1.0):
            for target in targets:
                try:
                    with direct.open(f"http://{target}/metrics", timeout=30) as answer:
                        answer.read()
                except OSError as error:
                    failures.append(f"cannot scrape {target}: {error}")

    thread = threading.Thread(target=scrape)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
    if failures:
        raise BenchError(failures[0])


def batch_s(directory: Path) -> float:
    """The time to create, write, read, rename and remove small files, until the server has everything."""
    began_s = time.perf_counter()
    directory.mkdir()
    for number in range(FILES):
        path = directory / str(number)
        path.write_bytes(bytes(1000))
        path.read_bytes()
        path.rename(directory / f"{number}.done").unlink()
    opened = os.open(directory, os.O_RDONLY)
    os.fsync(opened)
    os.close(opened)
    return time.perf_counter() - began_s


def compare(systems: Mapping[str, System], rounds: int, batches: int = BATCHES) -> None:
    """Print the time of each system relative to the first one. Each round starts all systems anew."""
    first, *others = systems
    times: dict[tuple[str, str], list[float]] = defaultdict(list)
    for seed in range(rounds):
        with contextlib.ExitStack() as stack:
            homes = [(name, stack.enter_context(mounted(system))) for name, system in systems.items()]
            rng = random.Random(seed)
            for number, option in enumerate(OPTIONS * batches):
                rng.shuffle(homes)
                for name, home in homes:
                    times[option, name].append(batch_s(home / option / str(number)))
    for option in OPTIONS:
        for name in others:
            ratios = [own / base for own, base in zip(times[option, name], times[option, first], strict=True)]
            low, median, high = statistics.quantiles(ratios)
            margin = 1.57 * (high - low) / math.sqrt(len(ratios))  # the notch of a box plot: about 95%
            total = math.fsum(times[option, name]) / math.fsum(times[option, first])  # rare pauses show only here
            print(
                f"{option:8} {name:13} {median:.3f} ± {margin:.3f} of the time of {first!r} "
                f"(quartiles {low:.2f} to {high:.2f}; all {len(ratios)} batches together {total:.3f})"
            )
