"""What grants cost a mount: this checkout against one from before grants.

    python -m bench.grants OLD_CHECKOUT [--rounds N]

All systems run side by side, each with a server and a mount, and take turns with short batches. Their data is in memory, so the
disk hides no cost. Each figure is the median ratio of a batch to the same batch on the old code. `old-again` shows the noise.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import random
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from bench.programs import answers, run, spawn, stop, wait_until
from keelfs.node.embedded import free_port_pair
from raft.peer.certificates import make_missing

if TYPE_CHECKING:
    from collections.abc import Iterator

HERE = Path(__file__).resolve().parent.parent
BATCHES, FILES = 30, 40
#: With `dirsync`, every change waits for the server.
OPTIONS = ("async", "dirsync")


class System(NamedTuple):
    checkout: Path
    granted: str | None = None  # the path of its grant


@contextlib.contextmanager
def mounted(system: System) -> Iterator[Path]:
    """A directory with one mount for each of OPTIONS."""
    with tempfile.TemporaryDirectory(dir="/dev/shm") as name, contextlib.ExitStack() as stack:
        home, port = Path(name), free_port_pair()
        url, log = f"keel://127.0.0.1:{port}/vol", home / "log"

        def keelfs(identity: str, *words: str) -> list[str]:
            tls = [f"--tls-ca={home}/ca.crt", f"--tls-cert={home}/{identity}.crt", f"--tls-key={home}/{identity}.key"]
            return ["env", f"PYTHONPATH={system.checkout}", sys.executable, "-P", "-m", "keelfs", *words, *tls]

        def mount(identity: str, path: str, place: Path, option: str = "async") -> None:
            place.mkdir()
            stack.callback(stop, [spawn(keelfs(identity, "mount", url + path, str(place), "-o", option), log)])
            wait_until(place.is_mount, "the mount does not start", log)

        for client in ("admin", "team"):
            make_missing(home, client, ["server"], ["127.0.0.1"])
        serving = keelfs("server", "server", f"--data={home}/data", f"--listen=127.0.0.1:{port}", "--backup-check=0s")
        stack.callback(stop, [spawn(serving, log)])
        wait_until(lambda: answers(port + 1), "the server does not start", log)
        run(keelfs("admin", "format", url, f"--store=file://{home}/objects"))
        mount("admin", "", home / "root")  # it stays, so the team shares the leader with another identity
        (home / "root/team").mkdir()
        if system.granted is not None:
            run(keelfs("admin", "grant", "add", "team", url + system.granted))
        for option in OPTIONS:
            mount("team", "/team", home / option, option)
        yield home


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


def main() -> None:
    parser = argparse.ArgumentParser(description="the cost of grants for a mount")
    parser.add_argument("old", type=Path, help="a checkout from before grants")
    parser.add_argument("--rounds", type=int, default=4, help="each starts all systems anew")
    given = parser.parse_args()
    old = System(given.old.resolve())
    systems = {"old": old, "old-again": old, "plain": System(HERE, ""), "subdirectory": System(HERE, "/team")}
    ratios: dict[tuple[str, str], list[float]] = defaultdict(list)
    for seed in range(given.rounds):
        with contextlib.ExitStack() as stack:
            homes = [(name, stack.enter_context(mounted(system))) for name, system in systems.items()]
            rng = random.Random(seed)
            for number, option in enumerate(OPTIONS * BATCHES):
                rng.shuffle(homes)
                times = {name: batch_s(home / option / str(number)) for name, home in homes}
                for name in list(systems)[1:]:
                    ratios[option, name].append(times[name] / times["old"])
    for (option, name), found in ratios.items():
        low, median, high = statistics.quantiles(found)
        print(f"{option:8} {name:13} {median:.3f} of the old time (quartiles {low:.2f} to {high:.2f}, {len(found)} batches)")


if __name__ == "__main__":
    main()
