"""The ranks of a job, which share one directory and also talk to each other directly.

Once one mount has shown a change, the others must not show the older state, even if the change has not returned yet (invariant
L12).
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools

from keelfs.api.async_volume import AsyncVolume
from keelfs.base.tasks import result_of
from keelfs.client.attr import size_of
from keelfs.metaserver.session.watches import FIRST_CREDIT
from tests.sim.coherence.cluster import Cluster
from tests.sim.coherence.hosts import pause
from tests.sim.coherence.mounts import Killed, Mount
from tests.sim.world import Violation

_RANKS = 3
_STEPS = 6  # in one directory


async def _prepare(volume: AsyncVolume, directory: str) -> None:
    await volume.mkdir(directory)
    await volume.write_bytes(f"{directory}/index", b"")
    for rank in range(_RANKS):
        await volume.write_bytes(f"{directory}/{rank}.0", b"")
        await volume.write_bytes(f"{directory}/log{rank}", b"")


async def _save(volume: AsyncVolume, directory: str, rank: int, step: int) -> None:
    await volume.rename(f"{directory}/{rank}.{step - 1}", f"{directory}/{rank}.{step}")
    await volume.truncate(f"{directory}/log{rank}", step)


async def _step_by_listing(volume: AsyncVolume, directory: str, rank: int) -> int | None:
    steps = [int(name.split(".")[1]) for name in await volume.listdir(directory) if name.startswith(f"{rank}.")]
    return max(steps, default=None)  # a listing may miss a file that is being renamed


async def _step_by_lookups(volume: AsyncVolume, directory: str, rank: int) -> int:
    for step in range(_STEPS + 1):  # in the order of the renames, so the file cannot slip past
        if await volume.exists(f"{directory}/{rank}.{step}"):
            return step
    return -1


async def _step_by_size(volume: AsyncVolume, directory: str, rank: int) -> int:
    return (await volume.stat(f"{directory}/log{rank}")).st_size


async def _size_by_inode(volume: AsyncVolume, ino: int) -> int:
    """Return the size by inode number, as the kernel would get it. A lookup by name would refresh the attributes."""
    return size_of(await volume.run(lambda client: result_of(client.files.attributes.getattr(ino, None))))


async def _end_watches(volume: AsyncVolume, directory: str) -> None:
    """Use up the credit of the other mounts' directory watches, so that the watches end."""
    for number in range(2 * FIRST_CREDIT):
        await volume.mkdir(f"{directory}/part{number}")


class Job:
    """Each rank renames its marker and extends its log at each step. Other programs poll both through all mounts."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._rng = cluster, cluster.world.rng("job")

    async def work(self) -> None:
        for number in itertools.takewhile(lambda _: self._cluster.is_working, itertools.count()):
            with contextlib.suppress(Killed):
                mount = self._rng.choice(self._cluster.mounts)
                await mount.call(_prepare, directory := f"job{number}")
                await mount.sync()
                await self._outlast_a_watch(mount, directory)
                await asyncio.gather(*(self._run_rank(directory, rank) for rank in range(_RANKS)))

    async def _outlast_a_watch(self, author: Mount, directory: str) -> None:
        """Change a file after a reader's watch on its directory has ended."""
        reader, path = self._cluster.other_mount(author, self._rng), f"{directory}/index"
        await reader.call(AsyncVolume.listdir, directory)
        ino = (await reader.call(AsyncVolume.stat, path)).st_ino
        await author.call(_end_watches, directory)
        await author.call(AsyncVolume.truncate, path, 1)
        await author.sync()
        if not await reader.call(_size_by_inode, ino):
            raise Violation(f"no mount shows an old state: client {reader.number} shows {path} as empty")

    async def _run_rank(self, directory: str, rank: int) -> None:
        shown = {"marker": 0, "log": 0}  # the newest steps that any mount has shown
        author = self._rng.choice(self._cluster.mounts)
        with contextlib.suppress(Killed):
            for step in range(1, _STEPS + 1):
                await pause(self._rng.uniform(0, 1))
                polling = asyncio.ensure_future(self._poll(author, directory, rank, shown))
                try:
                    await author.call(_save, directory, rank, step)
                    await author.sync()
                    shown.update(marker=step, log=step)
                finally:
                    await polling

    async def _poll(self, author: Mount, directory: str, rank: int, shown: dict[str, int]) -> None:
        read = self._rng.choice((_step_by_listing, _step_by_lookups, _step_by_size))
        file_kind = "log" if read is _step_by_size else "marker"
        for _ in range(6):
            await pause(self._rng.choice((0, 0.002, 0.02)))
            # Do not read through the author: a leaseholder that is cut off shows changes that it cannot write back yet.
            mount, oldest_allowed = self._cluster.other_mount(author, self._rng), shown[file_kind]
            if mount is author or (step := await mount.call(read, directory, rank)) is None:
                continue
            if step < oldest_allowed:
                raise Violation(
                    f"no mount goes behind another: client {mount.number} shows step {step} of rank {rank} in {directory} "
                    f"({read.__name__}), after step {oldest_allowed} was shown"
                )
            shown[file_kind] = max(shown[file_kind], step)
