"""Many mounts and their ranks in one process: `python -m bench.job.simulated_mounts URL FIRST STRIDE JOB...`.

Each mount is the real client with its caches, leases, data path and reports. Only the kernel is simulated. Each input line
names a phase, which all ranks run.
"""

from __future__ import annotations

import asyncio
import gc
import sys
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Final

from bench import colleague
from bench.job import counters
from bench.job.simulated_kernel import CALLER, SimulatedKernel
from bench.job.workload import Job, Rank
from bench.sessions.crowd import run_crowd
from bench.sessions.shared_time import SharedTime
from bench.sessions.simulated import TIMEOUTS
from keelfs import __version__
from keelfs.client import assembly
from keelfs.client.blocks.cache_settings import CacheSettings
from keelfs.client.files.set_aside import SetAsideList
from keelfs.client.filesystem import FileSystem, FileSystemOptions
from keelfs.client.lease.router import Router
from keelfs.client.operations import Caller
from keelfs.client.session.meta_client import MetaClient
from keelfs.client.statistics.reports import Reporter, Statistics
from keelfs.client.volume_url import VolumeUrl
from keelfs.config.settings import settings
from keelfs.objects.durations import StoreMeter

_STARTING: Final = 16  # mounts that start concurrently
_FIRST_PID: Final = 1 << 22  # above all real PIDs
_MOUNTPOINT: Final = "/mnt/data"


async def _start_client(config: assembly.ClientConfig, name: str, clock: SharedTime, stack: AsyncExitStack) -> FileSystem:
    """Assemble a client as fuseclient/mount.py does."""
    meta = await MetaClient.connect(
        config.url, name, access=config.access, router=Router, node=config.node, clock=clock, timeouts=TIMEOUTS
    )
    parts = await assembly.start_data_path(config, meta, stack, name, read_only=False)
    files = FileSystem(meta, parts.data, FileSystemOptions(acl=True), reservation=parts.reservation)
    assembly.enable_set_aside(meta, parts.data, files, set_aside := SetAsideList(_MOUNTPOINT, None))
    parts.store.meter = meter = StoreMeter()
    statistics = Statistics(Path(_MOUNTPOINT), __version__, meta, meter, parts.data, files.cache.dirs, set_aside)
    stack.callback(Reporter(statistics).close)
    assembly.follow_settings(meta, parts, files, sync=False)
    await assembly.start_background(config, meta, parts, files, stack, read_only=False)
    return files


async def _serve(url: VolumeUrl, first: int, stride: int, *sizes: int) -> None:
    job = Job(*sizes)
    clock = SharedTime()
    stack = AsyncExitStack()
    starting = asyncio.Semaphore(_STARTING)
    access = settings().access(url.addresses)
    config = assembly.ClientConfig(url=url, cache=CacheSettings((), 0), access=access, node=settings().prefer_node)
    ranks: list[Rank] = []

    async def mount(number: int) -> None:
        async with starting:
            kernel = SimulatedKernel(await _start_client(config, f"node-{number}:{_MOUNTPOINT}", clock, stack), clock)
        ranks.extend(Rank(rank, job, kernel) for rank in range(number, job.ranks, job.mounts))

    async def run(pid: int, rank: Rank, phase: str, step: str) -> None:
        CALLER.set(Caller(colleague.UID, colleague.UID, pid))
        print(await rank.run(phase, step), flush=True)

    gc.disable()  # a collection would pause all mounts until their leases expire
    await asyncio.gather(*map(mount, range(first, job.mounts, stride)))
    lines = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    while words := (await lines.readline()).decode().split():
        await asyncio.gather(*[run(pid, rank, *words) for pid, rank in enumerate(ranks, _FIRST_PID)])


if __name__ == "__main__":
    counters.install()
    run_crowd(_serve(VolumeUrl.parse(sys.argv[1]), *map(int, sys.argv[2:])))
