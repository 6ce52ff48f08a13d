"""Takes the reads of a mirror's local sessions to the source's use map, as part of the progress reports."""

from __future__ import annotations

import errno
from collections.abc import Sequence
from itertools import islice

from keelfs.base.number_set import NumberSet
from keelfs.core.entry import NoteReads, Result
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.lifecycle.uses import UseMap
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.replica.writes import VolumeFrozen, Writes
from keelfs.metaserver.resources import ServerResources
from keelfs.protocol.wire import READS_MAX
from keelfs.protos import changelog_pb2


class LocalUses:
    """The reads that the source has not recorded yet. They are only in the memory of the mirror's leader."""

    def __init__(self, resources: ServerResources) -> None:
        self._resources = resources
        self._waiting: dict[int, NumberSet] = {}  # by volume, in the order of their turns

    def add(self, volume: int, inodes: Sequence[int]) -> Result:
        """Accept a client's report. Raises FsError, after which the client repeats it."""
        try:
            new = UseMap(self._resources.store, volume).unrecorded(inodes, self._resources.time.wall_ns())
        except CorruptState as damage:
            raise FsError(errno.EIO, "the mirror's metadata is damaged; run `keelfs fsck`") from damage
        if new and not all(map(self._waiting.setdefault(volume, NumberSet()).add, new)):
            raise FsError(errno.EAGAIN, "too many reads are waiting for the source of this mirror")
        return Result()

    def fill(self, request: changelog_pb2.ReportRequest) -> None:
        """Put some reads of the next volume into a report."""
        if self._waiting:
            request.used_volume = volume = next(iter(self._waiting))
            self._waiting[volume] = inodes = self._waiting.pop(volume)
            request.used.extend(islice(inodes, READS_MAX))

    def recorded(self, request: changelog_pb2.ReportRequest) -> None:
        """Forget the reads of a report that the source has recorded."""
        if (inodes := self._waiting.get(request.used_volume)) is not None:
            inodes.discard_all(request.used)
            if not inodes:
                del self._waiting[request.used_volume]


async def record(txn: ReadTxn, writes: Writes, request: changelog_pb2.ReportRequest) -> bool:
    """Record the reads of a report at the source. False if the mirror has to send them again. Raises ReplicationError."""
    try:
        new = UseMap(txn, request.used_volume).unrecorded(request.used[:READS_MAX], writes.wall_ns)
        return not new or not (await writes.call(NoteReads((), 0, new))).errno
    except (CorruptState, VolumeFrozen):
        return False
