"""Adds up the deleted data that stays in the store because a mirror or the backups are behind, for `keelfs status` and `gc`."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter, defaultdict
from functools import cache
from typing import Final

from keelfs.base.paced import paced
from keelfs.core import reads
from keelfs.core.errors import CorruptState
from keelfs.core.paging import Paged
from keelfs.metaserver.backup.volume_backups import VolumeBackups
from keelfs.metaserver.mirror.known_mirrors import Mirrors
from keelfs.metaserver.resources import ServerResources
from keelfs.protos import admin_pb2

INTERVAL_S: Final = 2.0
#: Healthy mirrors and backups learn of a deletion within this time.
USUAL_LAG_S: Final = 10.0
#: The part of the leader's time that counting a long queue may take.
_TIME_SHARE: Final = 0.01
_BACKUPS: Final = ""  # in place of a mirror's ID


class HeldDeletions:
    """Counts the delete queue regularly. A slice counts for each of its holders."""

    def __init__(self, resources: ServerResources, mirrors: Mirrors, backups: VolumeBackups) -> None:
        self._resources = resources
        self._mirrors = mirrors
        self._backups = backups
        self._sizes: dict[int, Counter[str]] = {}  # bytes, by volume and holder

    def of_all_volumes(self) -> list[admin_pb2.HeldData]:
        """The result of the last count."""
        return _described(sum(self._sizes.values(), Counter()))

    async def of_volume(self, volume: int) -> list[admin_pb2.HeldData]:
        """Count again, and return a volume's result. For a long queue, that of the last count. Raises CorruptState."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(INTERVAL_S):
                await self._count()
        return _described(self._sizes.get(volume, Counter()))

    async def run(self) -> None:
        """Count until cancelled."""
        while True:
            began_s = self._resources.clock()
            with contextlib.suppress(CorruptState):  # fsck reports it
                await self._count()
            await asyncio.sleep(max(INTERVAL_S, (self._resources.clock() - began_s) / _TIME_SHARE))

    async def _count(self) -> None:
        overdue_ns = self._resources.time.steady_ns() - int(USUAL_LAG_S * 1e9)
        mirrors = [mirror for mirror in self._mirrors.progress() if not mirror.lapsed]
        silent = {mirror.cluster for mirror in mirrors if (mirror.silent_s or 0) > USUAL_LAG_S}
        deletable_ns, sizes = cache(self._backups.deletable_ns), defaultdict[int, Counter[str]](Counter)
        async for deletion in paced(reads.pending_deletions(Paged(self._resources.store))):
            is_overdue = deletion.queued_ns < overdue_ns
            for mirror in mirrors:
                if deletion.queued_ns > mirror.has_ns and (is_overdue or mirror.cluster in silent):
                    sizes[deletion.volume][mirror.cluster] += deletion.size
            if is_overdue and deletion.queued_ns > deletable_ns(deletion.volume):
                sizes[deletion.volume][_BACKUPS] += deletion.size
        self._sizes = sizes


def _described(sizes: Counter[str]) -> list[admin_pb2.HeldData]:
    return [admin_pb2.HeldData(mirror=holder, bytes=size) for holder, size in sizes.most_common()]
