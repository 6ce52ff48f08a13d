"""`python -m bench.footprint`: the figures from which docs/operations/sizing.md projects. Needs root."""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
from contextlib import ExitStack, closing
from itertools import batched
from pathlib import Path
from typing import Final

from bench import processes, programs, recording, shuffled_epoch
from bench.nodes import LEADER, ClusterNodes, make_volume
from bench.programs import BenchError
from bench.sessions.crowd import DIRECTORY, Crowd
from keelfs.base.background import spawn
from keelfs.base.errors import ClientError
from keelfs.metaserver.store.lmdb_store import LmdbStore

STATE: Final = "state for each file, bytes"
SERVER: Final = "server's memory after the writes, MiB"
SESSION: Final = "server's memory for each mount, KiB"
CACHED: Final = "mount's memory for each file that the kernel caches, bytes"
_VOLUME: Final = "sized"
_FILES_EACH: Final = 1000
_FILE_BYTES: Final = 8 << 10


def _write(top: Path, files: int) -> None:
    for index, numbers in enumerate(batched(range(files), _FILES_EACH, strict=False)):
        (directory := top / (f"class-{index:05}" if index else os.fsdecode(DIRECTORY))).mkdir()
        for number in numbers:
            (directory / f"sample-{number:019}.jpg").write_bytes(os.urandom(_FILE_BYTES))


def _of_server(home: Path, files: int, mounts: int) -> dict[str, float]:
    nodes, mountpoint = ClusterNodes(home, 1), home / "mount"
    with ExitStack() as stack:
        stack.callback(nodes.stop)
        nodes.start()
        make_volume(nodes, _VOLUME, home / "objects")
        url, pid = f"keel://{nodes.address()}/{_VOLUME}", nodes.pids()[LEADER]
        mountpoint.mkdir()
        mount = spawn(["mount", url, str(mountpoint), "--cache-dir", f"{home}/cache"], home / "mount.log")
        try:
            _write(mountpoint, files)
        finally:
            programs.stop([mount])
        _, alone_bytes = processes.memory_bytes(pid)
        with Crowd(url, mounts) as crowd:
            crowd.ask("attach", "idle")
            crowd.ask("listing")
            _, crowded_bytes = processes.memory_bytes(pid)
        data = nodes.plan.data(nodes.plan.nodes[0])
        nodes.stop_servers()  # which writes the last changes into the state
        with closing(LmdbStore.open(data / "state", create=False)) as store:
            state_bytes = store.stat().used_bytes
    return {STATE: state_bytes / files, SERVER: alone_bytes / 2**20, SESSION: (crowded_bytes - alone_bytes) / mounts / 2**10}


def _of_mount(files: int) -> dict[str, float]:
    small, large = (shuffled_epoch.measure(count // _FILES_EACH, _FILES_EACH) for count in (files, 3 * files))
    return {CACHED: (large.memory_mib - small.memory_mib) * 2**20 / (large.files - small.files)}


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.footprint", description=__doc__)
    parser.add_argument("--files", type=int, default=30_000, help="a multiple of 1,000")
    parser.add_argument("--mounts", type=int, default=1000)
    parser.add_argument("--record", action="store_true", help="write the table into docs/benchmarks.md")
    options = parser.parse_args()
    try:
        with tempfile.TemporaryDirectory(prefix="keelfs-footprint-") as home:
            figures = _of_server(Path(home), options.files, options.mounts) | _of_mount(options.files)
    except (BenchError, ClientError) as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1
    table = recording.markdown(["what", "measured"], [(name, f"{figure:,.0f}") for name, figure in figures.items()])
    text = f"{table}\n\nFiles: {options.files:,}; in the epochs, as many and three times as many. Mounts: {options.mounts:,}."
    print(text)
    if options.record:
        recording.record("footprint", text)
    return 0


if __name__ == "__main__":
    sys.exit(main())
