"""Adds up the deleted data that stays in the store for a mirror, the backups or a hold, for `keelfs status` and `gc`."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import Counter, defaultdict
from functools import cache
from typing import Final

from keelfs.base.paced import paced
from keelfs.core import reads
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.paging import Paged
from keelfs.metaserver.backup.archiver import Archiver
from keelfs.metaserver.backup.volume_backups import VolumeBackups
from keelfs.metaserver.mirror.known_mirrors import Mirrors
from keelfs.metaserver.resources import ServerResources
from keelfs.protos import admin_pb2

INTERVAL_S: Final = 2.0
#: A silent mirror or a failing backup counts as holding back deletions after this long.
USUAL_LAG_S: Final = 10.0
#: Healthy mirrors and backups may lag by this much, because they may be copying a burst of data or a base.
BUSY_LAG_S: Final = 600.0
#: The fraction of the leader's time that counting a long queue may take.
_TIME_SHARE: Final = 0.01
_BACKUPS: Final = ""  # the key that stands for the backups among the mirrors' IDs
_START: Final = "start"  # likewise for the hold after a start


class HeldDeletions:
    """Measures how much of the delete queue each lagging mirror or backup holds back. A slice may count for several."""

    def __init__(self, resources: ServerResources, mirrors: Mirrors, archiver: Archiver, backups: VolumeBackups) -> None:
        self._resources = resources
        self._mirrors = mirrors
        self._archiver = archiver
        self._backups = backups
        self._began_s = resources.clock()
        self._sizes: dict[int, Counter[str]] = {}  # held bytes, by volume and then by mirror ID, _BACKUPS or _START

    def of_all_volumes(self) -> list[admin_pb2.HeldData]:
        """The result of the last count."""
        return self._to_messages(self._sizes)

    async def of_volume(self, volume: int) -> list[admin_pb2.HeldData]:
        """Recount, and return the held data of one volume. Falls back to the last count on a timeout. Raises CorruptState."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(INTERVAL_S):
                await self._count()
        return self._to_messages({volume: self._sizes.get(volume, Counter())})

    async def run(self) -> None:
        """Count until cancelled."""
        while True:
            began_s = self._resources.clock()
            with contextlib.suppress(CorruptState):  # fsck reports it
                await self._count()
            await asyncio.sleep(max(INTERVAL_S, (self._resources.clock() - began_s) / _TIME_SHARE))

    async def _count(self) -> None:
        holders, sizes = self._holders(), defaultdict[int, Counter[str]](Counter)
        deletable_ns, hold = cache(self._backups.deletable_ns), cache(self._resources.hold)
        may_be_held = holders or self._resources.starts.has_started
        async for deletion in paced(reads.pending_deletions(Paged(self._resources.store)) if may_be_held else ()):
            is_unclaimed = self._resources.starts.is_unclaimed(deletion.volume)  # the status reports that, and it does not end
            if not is_unclaimed and hold(deletion.volume).keeps(deletion.slice, deletion.queued_ns):
                sizes[deletion.volume][_START] += deletion.size
            for holder, (copied_ns, overdue_ns) in holders.items():
                if (deletable_ns(deletion.volume) if holder == _BACKUPS else copied_ns) < deletion.queued_ns <= overdue_ns:
                    sizes[deletion.volume][holder] += deletion.size
        self._sizes = sizes

    def _holders(self) -> dict[str, tuple[int, float]]:
        """Return the lagging mirrors and backups, by mirror ID or _BACKUPS.

        Each has two steady times: up to when it has copied the changes, and up to when it should have.
        """
        now_ns, leading_s = self._resources.time.steady_ns(), self._resources.clock() - self._began_s
        spans: dict[str, tuple[int, float]] = {}
        for mirror in self._mirrors.progress():
            is_silent = (leading_s if mirror.silent_s is None else mirror.silent_s) > USUAL_LAG_S
            if not mirror.lapsed:
                spans[mirror.cluster] = mirror.caught_up_ns, math.inf if is_silent else now_ns - BUSY_LAG_S * 1e9
        if (copied_ns := self._archiver.needed_ns()) is not None:
            spans[_BACKUPS] = copied_ns, now_ns - (USUAL_LAG_S if self._archiver.error else BUSY_LAG_S) * 1e9
        return {holder: span for holder, span in spans.items() if span[0] < span[1]}

    def _to_messages(self, sizes: dict[int, Counter[str]]) -> list[admin_pb2.HeldData]:
        names = []
        for volume in sorted(sizes, key=lambda volume: -sizes[volume][_START]):
            if sizes[volume][_START]:
                with contextlib.suppress(FsError, CorruptState):  # it may have been destroyed since the count
                    names.append(reads.volume(self._resources.store, volume).name)
        return [
            admin_pb2.HeldData(bytes=size, after_start=True, volumes=names)
            if holder == _START
            else admin_pb2.HeldData(mirror=holder, bytes=size)
            for holder, size in sum(sizes.values(), Counter[str]()).most_common()
        ]
