"""Mounts compete for a directory's small quota. It is never exceeded, its usage is exact, and every refusal has a cause."""

from __future__ import annotations

import asyncio
import bisect
import contextlib
import errno
import itertools
import math
from operator import attrgetter
from typing import NamedTuple

from keelfs.api.async_volume import AsyncVolume
from keelfs.metaserver.session.quota_reservations import CONFIRMED_S
from tests.sim.coherence.cluster import Cluster
from tests.sim.coherence.hosts import pause
from tests.sim.coherence.mounts import Killed, Mount
from tests.sim.world import Violation

_DIRECTORY = "quota"
_UNIT = 4096
_BYTES_MAX = 32 * _UNIT
_FILES_MAX = 7
_SIZES = (1, 5000, 4 * _UNIT, 30_000, 50_000)
_PROGRAMS = 2


class Bounds(NamedTuple):
    """The possible usage from `since_s` on. It is a range, because a call in progress may or may not have taken effect."""

    since_s: float
    least_bytes: int
    most_bytes: int
    least_files: int
    most_files: int


def _charged(size: int) -> int:
    return math.ceil(size / _UNIT) * _UNIT


class Quotas:
    """The quota workload. Its quota is too small for exclusive leases, so each change has reached the servers when
    it returns.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._world, self._rng = cluster, cluster.world, cluster.world.rng("quotas")
        self._sizes: dict[str, tuple[int, int]] = {}  # by path: the minimum and maximum size; 0 means a missing file
        self._bounds = [Bounds(-math.inf, 0, 0, 0, 0)]
        self._new_paths = (f"{_DIRECTORY}/{number}" for number in itertools.count())
        self._idle_files: list[str] = []
        cluster.run(cluster.mounts[0].call(AsyncVolume.mkdir, _DIRECTORY), "a mkdir")
        cluster.run(cluster.mounts[0].sync(), "a sync")
        cluster.set_quota(_DIRECTORY, bytes=_BYTES_MAX, inodes=_FILES_MAX)

    async def work(self) -> None:
        async def program() -> None:
            while self._cluster.is_working:
                await pause(self._rng.uniform(0, 0.6))
                with contextlib.suppress(Killed):  # the file's size stays uncertain
                    await self._step()

        await asyncio.gather(*(program() for _ in range(_PROGRAMS)))

    async def reserve_and_die(self) -> None:
        """Kill a mount that holds a reservation. The faults do that too, but the next failover would hide a leak."""
        mount, path = self._rng.choice(self._cluster.mounts), next(self._new_paths)
        while self._idle_files:
            await self._remove(mount, self._idle_files.pop())
        self._record_size(path, 0, _UNIT)
        with _suppress_refusal():
            file = await mount.call(AsyncVolume.open, path, "xb")
            await mount.call(lambda _: file.write(bytes(_UNIT)))
            self._cluster.counts["abandoned reservations"] += 1
        self._cluster.replace_mount(mount)

    async def check(self) -> None:
        """Once the cluster has settled, compare the usage with the files, and then use the quota to its last byte."""
        mounts, rng = self._cluster.mounts, self._rng
        entries = await rng.choice(mounts).call(AsyncVolume.scandir, _DIRECTORY)
        sizes = {entry.path: entry.stat().st_size for entry in entries}
        usage = await rng.choice(mounts).call(AsyncVolume.quota, _DIRECTORY)
        if (usage.bytes_used, usage.files) != (sum(map(_charged, sizes.values())), len(sizes)):
            raise Violation(f"usage is exact: {usage} for files of the sizes {sizes}")
        for path in sorted({*sizes, *self._sizes}):
            least, most = self._sizes.get(path, (0, 0))
            if not least <= sizes.get(path, 0) <= most:
                raise Violation(f"closed files are kept: {path} has {sizes.get(path)} bytes, not {least} to {most}")
            await self._remove(rng.choice(mounts), path)
        await pause(2 * CONFIRMED_S)
        for size in (*[_BYTES_MAX // 4] * 4, 1):
            await self._append(rng.choice(mounts), next(self._new_paths), size)

    async def _step(self) -> None:
        rng, files = self._rng, self._idle_files
        mount, action = rng.choice(self._cluster.mounts), rng.choice(("create", "create", "append", "remove"))
        path = files.pop(rng.randrange(len(files))) if files and action != "create" else next(self._new_paths)
        await (self._remove(mount, path) if action == "remove" else self._append(mount, path, rng.choice(_SIZES)))
        if rng.random() < 0.5:
            await self._check_usage(self._cluster.other_mount(mount, rng))

    async def _append(self, mount: Mount, path: str, length: int) -> None:
        size, _ = self._sizes.get(path, (0, 0))
        called_s = self._world.now
        self._record_size(path, size, size + length)
        with _suppress_refusal():
            await mount.call(_append, path, length)
            self._record_size(path, size + length, size + length)
            self._idle_files.append(path)
            return
        self._cluster.counts["quota refusals"] += 1
        bounds = self._bounds_since(called_s - CONFIRMED_S)
        # Until the cluster has settled, a mount that is dead or cut off may hold the rest of the quota.
        if called_s >= self._cluster.settled_s and bounds.most_bytes <= _BYTES_MAX and bounds.most_files <= _FILES_MAX:
            raise Violation(f"no refusal without cause: client {mount.number} cannot add {length} bytes to {path}; {bounds}")
        await self._remove(mount, path)  # a part may have been written

    async def _remove(self, mount: Mount, path: str) -> None:
        least, most = self._sizes.get(path, (0, 0))
        self._record_size(path, 0, most)
        try:
            await mount.call(AsyncVolume.remove, path)
        except FileNotFoundError:
            if least:
                raise
        self._record_size(path, 0, 0)

    async def _check_usage(self, mount: Mount) -> None:
        called_s = self._world.now
        usage = await mount.call(AsyncVolume.quota, _DIRECTORY)
        if usage.bytes_used > _BYTES_MAX or usage.files > _FILES_MAX:
            raise Violation(f"no quota is exceeded: client {mount.number} sees {usage}")
        bounds = self._bounds_since(called_s)
        if not (
            bounds.least_bytes <= usage.bytes_used <= bounds.most_bytes
            and bounds.least_files <= usage.files <= bounds.most_files
        ):
            raise Violation(f"usage is exact: client {mount.number} sees {usage}, outside of {bounds}")

    def _record_size(self, path: str, least: int, most: int) -> None:
        """Record which sizes a file may have from now on."""
        self._world.trace(f"{path} has {least} to {most} bytes")
        self._sizes[path] = least, most
        if not most:
            del self._sizes[path]
        certain = [_charged(size) for size, _ in self._sizes.values() if size]
        possible = [_charged(size) for _, size in self._sizes.values()]
        self._bounds.append(Bounds(self._world.now, sum(certain), sum(possible), len(certain), len(possible)))
        if sum(certain) > _BYTES_MAX or len(certain) > _FILES_MAX:
            raise Violation(f"no quota is exceeded: {len(certain)} files with {sum(certain)} bytes were accepted")

    def _bounds_since(self, since_s: float) -> Bounds:
        first = bisect.bisect_left(self._bounds, since_s, key=attrgetter("since_s")) - 1
        _, least_bytes, most_bytes, least_files, most_files = zip(*self._bounds[first:], strict=True)
        return Bounds(since_s, min(least_bytes), max(most_bytes), min(least_files), max(most_files))


@contextlib.contextmanager
def _suppress_refusal():
    try:
        yield
    except OSError as error:
        if error.errno != errno.EDQUOT:
            raise


async def _append(volume: AsyncVolume, path: str, length: int) -> None:
    async with await volume.open(path, "ab") as file:
        await file.write(b"q" * length)
