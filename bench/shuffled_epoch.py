"""Measures the cost per file of a shuffled epoch over an ImageNet-like data set: `python -m bench.shuffled_epoch`. Needs root.

Eight processes read every file once, through a new mount of a single server. The CPU time per file is compared with that in
a set of 10,000 files. Exit code 1: a read failed, or the mount missed the goal for its memory.
The objects and the disk cache take 2 GiB of /dev/shm.
"""

from __future__ import annotations

import argparse
import multiprocessing
import random
import sys
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final, NamedTuple

from bench import filled_volume
from bench.cold_state import server
from bench.processes import await_idle, cpu_s, peak_bytes
from bench.programs import BenchError, spawn, stop, wait_until
from keelfs.admin.volume.formatting import create_volume
from keelfs.rpc.admin_client import AdminClient

MEMORY_MIB_MAX: Final = 1600
_READERS: Final = 8


class EpochCost(NamedTuple):
    """The CPU time for each file, and the mount's peak memory."""

    files: int
    mount_us: float
    server_us: float
    memory_mib: int


def _read(mountpoint: Path, files_each: int, numbers: Sequence[int]) -> None:
    for number in numbers:
        folder, file = divmod(number, files_each)
        with open(path := f"{mountpoint}/d{folder:07}/f{file:07}", "rb", buffering=0) as sample:
            if sample.read() != filled_volume.CONTENTS[file % len(filled_volume.CONTENTS)]:
                raise BenchError(f"{path} has wrong contents")


def measure(folders: int, files_each: int, reads: int | None = None) -> EpochCost:
    """Fill a volume, and read its files, or only `reads` of them. Raises BenchError."""
    files = folders * files_each
    order = random.Random(0).sample(range(files), reads or files)
    with ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="keelfs-bench-", dir="/var/tmp")))
        blocks = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="keelfs-bench-", dir="/dev/shm")))
        data, mountpoint, log = home / "meta", home / "mount", home / "mount.log"
        with server(data) as (_, _, admin), closing(AdminClient(admin)) as client:
            create_volume(client, "big", {"store": f"file://{blocks}/objects", "backup_interval_s": 0})
        filled_volume.fill(data, "big", folders, files_each, objects=blocks / "objects")
        server_pid, address, _ = stack.enter_context(server(data))
        (data / "state/data.mdb").read_bytes()  # into the page cache, as docs/operations/sizing.md advises for training
        mountpoint.mkdir()
        arguments = [f"keel://{address}/big", str(mountpoint), f"--cache-dir={blocks}/cache"]
        mount = spawn([sys.executable, "-m", "keelfs", "mount", *arguments], log)
        stack.callback(stop, [mount])
        wait_until(mountpoint.is_mount, "the mount does not start", log)
        await_idle(pids := (mount.pid, server_pid))
        before_s = [cpu_s([pid]) for pid in pids]
        with multiprocessing.get_context("spawn").Pool(_READERS) as readers:
            readers.starmap(_read, [(mountpoint, files_each, order[rank::_READERS]) for rank in range(_READERS)])
        await_idle(pids)
        mount_us, server_us = [(cpu_s([pid]) - used_s) / len(order) * 1e6 for pid, used_s in zip(pids, before_s, strict=True)]
        return EpochCost(files, mount_us, server_us, peak_bytes(mount.pid) >> 20)


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.shuffled_epoch", description=__doc__)
    parser.add_argument("--folders", type=int, default=1000)
    parser.add_argument("--files-each", type=int, default=1300, help="a multiple of 10")
    parser.add_argument("--reads", type=int, help="end the large epoch after so many files")
    options = parser.parse_args(argv)
    try:
        small, large = measure(10, 1000), measure(options.folders, options.files_each, options.reads)
    except BenchError as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1
    print("| files | CPU of the mount, µs a file | CPU of the server | peak memory of the mount, MiB |\n|---|---|---|---|")
    for cost in (small, large):
        print("| " + " | ".join(f"{figure:,.0f}" for figure in cost) + " |")
    slowdown = (large.mount_us + large.server_us) / (small.mount_us + small.server_us)
    print(f"\nA file costs {slowdown:.2f} times as much. The goal for the memory is {MEMORY_MIB_MAX:,} MiB.")
    return int(large.memory_mib > MEMORY_MIB_MAX)


if __name__ == "__main__":
    sys.exit(main())
