"""Small files on three nodes and S3: `python -m bench.small_files`. Needs root.

The S3 server is 5 ms away. KeelFS, JuiceFS and a local directory take turns within every round. A row gives the median of the
rounds' ratios. Times are seconds for one file or operation, and include the barrier.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import random
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from functools import cached_property, partial
from importlib.metadata import distribution
from pathlib import Path
from typing import Final

from bench import colleague, metadata, peers, scenario
from bench.models import jobs, samples
from bench.programs import BenchError, run
from bench.recording import record
from bench.snapshots import HEAD, Row, compared, in_turns
from bench.systems import JuiceFS, KeelFS3, with_juicefs
from keelfs.base.errors import ClientError
from keelfs.base.log import configure_logs

TABLE: Final = "small files"
_DEFAULT, _DURABLE = "default", "-o dirsync"
_READERS: Final = 4
_KEELFS: Final = (sys.executable, "-m", "keelfs")
_IMPORT: Final = "import time; began = time.perf_counter(); import numpy; print(time.perf_counter() - began)"
#: Threads, phases of mdload.c, and the numbers of operations for a mount with leases and for the others.
_CHANGES: Final = (
    (16, ("create", "mkdir", "rename", "unlink"), 3200, 1280),
    (16, ("write4k",), 3200, 480),
    (1, ("create",), 2000, 200),
    (1, ("write4k",), 2000, 60),
)

faster = partial(compared, of_speeds=True)


class Bench:
    """Starts each system on first use, and runs it until `stack` is closed. Methods raise BenchError, ClientError."""

    def __init__(self, stack: ExitStack, options: argparse.Namespace) -> None:
        self.home = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="keelfs-bench-", dir="/var/tmp")))
        self.setup = with_juicefs(self.home, options.juicefs)._replace(s3=True)
        self.rounds: int = options.rounds
        self.scale: float = options.scale
        self._stack, self._numbers = stack, itertools.count()

    @cached_property
    def keelfs(self) -> KeelFS3:
        return KeelFS3("keelfs", self.setup).started(self._stack)

    @cached_property
    def juicefs(self) -> JuiceFS:
        return JuiceFS("juicefs", self.setup).started(self._stack)

    def scaled(self, count: int) -> int:
        return max(2, round(count * self.scale))

    def new_directory(self, mount: Path) -> Path:
        """Create a directory with an unused name in `mount`."""
        directory = mount / f"work-{next(self._numbers)}"
        colleague.make_directory(directory)
        return directory

    def load(self, mount: Path, threads: int, count: int, phases: Sequence[str]) -> list[float]:
        """Run phases of mdload, and return each phase's seconds per operation."""
        command = [
            *colleague.PREFIX,
            str(metadata.build(self.home)),
            str(self.new_directory(mount)),
            str(threads),
            str(self.scaled(count // threads)),
        ]
        costs = []
        for phase in phases:
            row = json.loads(run([*command, phase]))
            if row["errors"]:
                raise BenchError(f"{phase} failed in {mount}: {os.strerror(row['errno'])}")
            costs.append(row["durable_s"] / row["n"])
        return costs


def _epoch_s(root: Path, count: int, timed: int) -> float:
    """Read `timed` random samples out of `count`, and return the seconds per sample."""
    numbers = random.sample(range(count), timed)
    spans = jobs.run_in_parallel([partial(samples.read, root, numbers[rank::_READERS]) for rank in range(_READERS)])
    return (max(end for _, end in spans) - min(began for began, _ in spans)) / timed


def epochs(bench: Bench) -> Iterator[Row]:
    keelfs, count, local = bench.keelfs, bench.scaled(8000), bench.new_directory(bench.home)

    def fill(root: Path, writers: int) -> None:
        jobs.run_in_parallel(
            [partial(samples.write, root, range(rank, samples.FOLDERS, writers), count) for rank in range(writers)]
        )

    def first_s(system: KeelFS3 | JuiceFS, timed: int) -> float:
        with system.scope():
            return _epoch_s(system.add_mount("new") / "samples", count, timed)

    colleague.share(local)
    fill(local, 1)
    for system, writers in ((keelfs, _READERS), (bench.juicefs, 16)):
        with system.scope():
            colleague.make_directory(root := system.add_mount("writer") / "samples")
            fill(root, writers)
    # JuiceFS fetches each file separately, so its rate is steady and a partial epoch is enough.
    own, peer = in_turns(bench.rounds, partial(first_s, keelfs, count), partial(first_s, bench.juicefs, bench.scaled(1000)))
    yield faster(f"first epoch of {count:,} samples, against JuiceFS", own, peer)
    run([*_KEELFS, "snapshot", "create", keelfs.url("bench/samples"), "v1"])
    roots = (keelfs.add_mount("snapshot", where="bench/samples@v1"), keelfs.add_mount("live") / "samples", local)
    snapshot, live, disk = in_turns(2 * bench.rounds, *[partial(_epoch_s, root, count, count) for root in roots])
    yield faster("second epoch in a snapshot, against a local directory", snapshot, disk)
    yield faster("second epoch in a live tree, against a local directory", live, disk)


def imports(bench: Bench) -> Iterator[Row]:
    keelfs, local = bench.keelfs, bench.new_directory(bench.home)
    installed = Path(str(distribution("numpy").locate_file("")))

    def import_s(packages: Path) -> float:
        python = os.path.realpath(sys.executable)  # the checkout may be private
        return float(run([*colleague.PREFIX, "env", "-iC/", f"PYTHONPATH={packages}", python, "-S", "-c", _IMPORT]))

    def once() -> tuple[float, float, float]:
        with keelfs.scope():
            packages = keelfs.add_mount("new") / "packages"
            return import_s(packages), import_s(packages), import_s(local)

    colleague.share(local)
    for name in ("numpy", "numpy.libs"):
        shutil.copytree(installed / name, local / name)
    run([sys.executable, "-m", "compileall", "-q", str(local)])
    with keelfs.scope():
        shutil.copytree(local, keelfs.add_mount("writer") / "packages")
        keelfs.barrier()
    first, again, disk = zip(*in_turns(bench.rounds, once)[0], strict=True)
    yield compared("`import numpy` on a new mount, against a warm local directory", first, disk)
    yield compared("`import numpy` again, against a warm local directory", again, disk)


def changes(bench: Bench) -> Iterator[Row]:
    durable = bench.keelfs.add_mount("dirsync", "-o", "dirsync")
    for threads, phases, many, few in _CHANGES:
        forms = ((bench.keelfs.mount, many), (durable, few), (bench.juicefs.mount, few))
        results = in_turns(bench.rounds, *[partial(bench.load, mount, threads, count, phases) for mount, count in forms])
        for index, phase in enumerate(phases):
            own, synced, peer = ([costs[index] for costs in rounds] for rounds in results)
            title = f"{phase.replace('write4k', 'write 4 KiB')}, {threads} thread{'s' * (threads > 1)}"
            yield faster(f"{title}: {_DEFAULT}, against JuiceFS", own, peer)
            yield faster(f"{title}: {_DURABLE}, against JuiceFS", synced, peer)


def writes(bench: Bench) -> Iterator[Row]:
    keelfs, archive = bench.keelfs, scenario.make_archive(bench.home, bench.scale / 2)
    files = sum(path.is_file() for path in archive.with_name("tree").rglob("*"))

    def once(mount: Path) -> tuple[float, float]:
        (write_s,) = bench.load(mount, 1, 2000, ["write4k"])
        work, began_s = bench.new_directory(mount), time.perf_counter()
        run([*colleague.PREFIX, "tar", "-xf", str(archive), "-C", str(work)])
        run(["sync", str(work)])
        return write_s, (time.perf_counter() - began_s) / files

    keelfs.add_volume("limited")
    run([*_KEELFS, "quota", "set", keelfs.url("limited"), f"--user={colleague.UID}", "--bytes=1TiB", "--inodes=100M"])
    takeover = keelfs.add_mount("takeover", f"--state-dir={bench.home}/takeover.state")
    mounts = (keelfs.mount, takeover, keelfs.add_mount("limited", where="limited"))
    colleague.share(mounts[-1])
    results = in_turns(bench.rounds, *[partial(once, mount) for mount in mounts])
    own, resumable, limited = ([*zip(*rounds, strict=True)] for rounds in results)
    for index, title in enumerate(("create, write 4 KiB and close", "`tar x`")):
        yield faster(f"{title} with takeover, against without", resumable[index], own[index])
        yield faster(f"{title} under a user's quota, against without", limited[index], own[index])


PARTS: Final[dict[str, Callable[[Bench], Iterator[Row]]]] = {part.__name__: part for part in (epochs, imports, changes, writes)}


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.small_files", description=__doc__)
    parser.add_argument("only", nargs="*", metavar="PART", help=f"any of {', '.join(PARTS)}; default: all")
    parser.add_argument("--rounds", type=int, default=3, help="at least 2")
    parser.add_argument("--scale", type=float, default=1.0, help="factor for the numbers of files")
    parser.add_argument("--juicefs", default="", help="path of the JuiceFS binary; default: the one in PATH")
    peers.add_origins(parser)
    parser.add_argument("--record", action="store_true", help="write the table into docs/benchmarks.md")
    options = parser.parse_args(argv)
    if unknown := {*options.only} - {*PARTS}:
        parser.error(f"there is no part {unknown.pop()}")
    if options.record and options.only:
        parser.error("--record replaces the whole table; name no parts")
    configure_logs("warning", "console")
    rows = []
    print(HEAD)
    try:
        with ExitStack() as stack:
            bench = Bench(stack, options)
            for name in options.only or PARTS:
                with bench.keelfs.scope():
                    for row in PARTS[name](bench):
                        rows.append(row)
                        print(row, flush=True)
    except (BenchError, ClientError) as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1
    conditions = f"{options.rounds} rounds, {os.cpu_count()} cores, JuiceFS {bench.setup.version}"
    print(footer := f"\n{conditions}. {peers.origins(options)}")
    if options.record:
        record(TABLE, "\n".join([HEAD, *map(str, rows), footer]))
    return 0


if __name__ == "__main__":
    sys.exit(main())
