"""Works off the delete queue of volumes with presigned URLs, whose mounts cannot delete.

The leader takes slices as a mount would (session/delete_assignments.py), so the delete delay, mirrors and quarantines hold
them back in the same way. After a failure it tries again when the assignment has lapsed. A new leader starts from the queue.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from itertools import islice
from typing import Final

from keelfs.base.log import get_logger
from keelfs.base.paced import paced
from keelfs.core import reads
from keelfs.core.entry import FinishDeletes
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.model import Volume
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.buckets import VolumeObjects
from keelfs.metaserver.replica.background_share import BackgroundShare
from keelfs.metaserver.replica.writes import Writes
from keelfs.metaserver.session.delete_assignments import ASSIGNED_MAX, TAKE_DEFAULT, Deletes
from keelfs.metaserver.settings import is_presigned
from keelfs.raft.errors import ReplicationError

INTERVAL_S: Final = 2.0
_SERVICE: Final = 0  # in place of a session
_QUEUE_READ: Final = 1000

_log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class Deleter:
    txn: ReadTxn
    deletes: Deletes
    writes: Writes
    share: BackgroundShare
    objects: Callable[[int], VolumeObjects]

    async def run(self) -> None:
        """Delete the queued slices of presigned volumes. Each volume has its own workers, so none waits for another's store.
        Their number grows with its backlog."""
        workers: dict[asyncio.Task[None], int] = {}  # with their volumes
        async with asyncio.TaskGroup() as group:
            while True:
                await asyncio.sleep(INTERVAL_S)
                workers = {task: number for task, number in workers.items() if not task.done()}
                running = Counter(workers.values())
                async for volume in paced(self._waiting()):
                    if volume.is_live and is_presigned(volume.settings_json):
                        wanted = max(min(self.deletes.backlog(volume.id), ASSIGNED_MAX) // TAKE_DEFAULT, 1)
                        for _ in range(wanted - running[volume.id]):
                            workers[group.create_task(self._work_off(volume))] = volume.id
                            await asyncio.sleep(0)  # each request scans the queue

    def _waiting(self) -> list[Volume]:
        """The volumes that have slices in the queue; all if it is too long to tell."""
        queued = [one.volume for one in islice(reads.pending_deletions(self.txn), _QUEUE_READ)]
        numbers = set(queued)
        return [one for one in reads.volumes(self.txn) if one.id in numbers or len(queued) == _QUEUE_READ] if queued else []

    async def _work_off(self, volume: Volume) -> None:
        """Delete batches of a volume's slices until none is due or one fails."""
        try:
            while True:
                async with self.share.step(self.deletes.backlog(volume.id)):
                    pending = [(one.slice, one.size) for one in self.deletes.assign(_SERVICE, volume.id, TAKE_DEFAULT)]
                if not pending or not (gone := await self.objects(volume.id).delete(pending)):
                    return
                async with self.share.step(self.deletes.backlog(volume.id)):
                    if (await self.writes.call(FinishDeletes(tuple(gone)), overtakes=True)).errno:
                        return
        except (FsError, CorruptState, ReplicationError) as error:
            _log.warning("cannot delete the objects of deleted files yet", volume=volume.name, why=str(error))
