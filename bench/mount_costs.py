"""What takeover records and nested quotas cost a mount: `python -m bench.mount_costs`. Needs root."""

from __future__ import annotations

import argparse
import os
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from bench import processes
from bench.programs import run
from bench.snapshots import in_turns
from bench.systems import KeelFS, Setup
from bench.value_table import Row, report


def _create(folder: Path, count: int) -> None:
    for number in range(count):
        (folder / str(number)).write_bytes(b"x" * 100)


def _open(folder: Path, count: int) -> None:
    (folder / "f").touch()
    for _ in range(count):
        os.close(os.open(folder / "f", os.O_RDONLY))


def _write(size: int, folder: Path, count: int) -> None:
    block = os.urandom(size)
    with (folder / "f").open("wb", buffering=0) as file:
        for _ in range(count):
            file.write(block)
    (folder / "f").unlink()


#: Each workload, and its number of calls per round.
_WORK: Final[dict[str, tuple[Callable[[Path, int], None], int]]] = {
    "create, write 100 B, close": (_create, 500),
    "open, close": (_open, 2000),
    "write 4 KiB": (partial(_write, 4 << 10), 3000),
    "write 1 MiB": (partial(_write, 1 << 20), 256),
}


def _ratio(rounds: int, measure: Callable[[Path], float], subject: Path, baseline: Path) -> float:
    subject_s, baseline_s = in_turns(rounds, partial(measure, subject), partial(measure, baseline))
    return statistics.median(subject_s) / statistics.median(baseline_s)


def takeover(site: KeelFS, rounds: int, scale: float) -> Iterator[Row]:
    others = [*site.pids()]
    takeover_mount = site.add_mount("held", f"--state-dir={site.home}/held.state")
    os.statvfs(takeover_mount)  # waits for the worker
    holder = site.pids()[len(others)]
    pids = {site.mount: others[-1:], takeover_mount: processes.with_descendants(holder)}

    def cpu_s(name: str, mount: Path) -> float:
        work, count = _WORK[name]
        folder, before_s = Path(tempfile.mkdtemp(dir=mount)), processes.cpu_s(pids[mount])
        work(folder, round(count * scale))
        site.barrier()
        return processes.cpu_s(pids[mount]) - before_s

    def pause_s() -> float:
        os.kill(processes.with_descendants(holder)[1], signal.SIGKILL)
        began_s = time.monotonic()
        os.statvfs(takeover_mount)
        return time.monotonic() - began_s

    for name in _WORK:
        ratio = _ratio(rounds, partial(cpu_s, name), takeover_mount, site.mount)
        yield Row(f"{name}: CPU time with takeover records, relative to a mount without them", ratio)
    yield Row("the pause of a takeover, s", statistics.median(pause_s() for _ in range(rounds)))


def quotas(site: KeelFS, rounds: int) -> Iterator[Row]:
    def churn_s(folder: Path) -> float:
        began_s, paths = time.monotonic(), [folder / str(number) for number in range(50)]
        for path in paths:
            path.write_bytes(bytes(10_000))
        for path in paths:
            path.unlink()
        return time.monotonic() - began_s

    site.add_volume("limited")
    limited, unlimited = site.add_mount("limited", where="limited") / "a/b/c", site.mount / "a/b/c"
    for folder in (limited, unlimited):
        folder.mkdir(parents=True)
    for path in ("a", "a/b", "a/b/c"):
        run([sys.executable, "-m", "keelfs", "quota", "set", site.url(f"limited/{path}"), "--bytes=1GiB", "--inodes=1M"])
    yield Row("small files: time under three nested quotas, relative to no quota", _ratio(rounds, churn_s, limited, unlimited))


def rows(rounds: int, scale: float) -> Iterator[Row]:
    with tempfile.TemporaryDirectory(dir="/var/tmp") as home:
        site = KeelFS("keelfs", Setup(Path(home)))
        try:
            site.start()
            with site.scope():
                yield from takeover(site, rounds, scale)
            yield from quotas(site, 5 * rounds)  # its rounds are short
        finally:
            site.stop()


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.mount_costs", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the calls that are made with takeover records")
    options = parser.parse_args(argv)
    return report(rows(options.rounds, options.scale))


if __name__ == "__main__":
    sys.exit(main())
