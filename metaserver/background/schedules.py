"""Creates and deletes the snapshots of schedules, as schedule_rule.py decides.

The schedules are stored in the state, so a new leader can continue them. They run one at a time, with a pause after each
schedule and each operation, which spreads a large number of schedules over minutes. At most TURNS_MAX schedules of one identity
run in a round, and the rest in later rounds.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import Counter
from typing import Final, NamedTuple

from keelfs.base.log import get_logger
from keelfs.base.paced import paced
from keelfs.core import codec, footprint, keys, quarantine, reads
from keelfs.core import entry as ops
from keelfs.core.cluster import moves, succession
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.inode import ancestors
from keelfs.core.inode.inode_flags import TRASH
from keelfs.core.model import Ino, Volume
from keelfs.core.ops.snapshot import mounted_by, resolve_path
from keelfs.core.paging import Paged
from keelfs.core.snapshots import catalog, schedule
from keelfs.core.snapshots.catalog import Scope, Snapshot
from keelfs.core.tree import inode_paths
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.background.schedule_rule import has_expired, plan
from keelfs.metaserver.errors import require_success
from keelfs.metaserver.lease.table import LeaseTable
from keelfs.metaserver.node_time import NodeTime, first_pause_s
from keelfs.metaserver.replica.writes import Writes
from keelfs.raft.errors import ReplicationError

_log = get_logger(__name__)

#: The pause between two rounds through all schedules.
INTERVAL_S: Final = 60.0
PAUSE_S: Final = 0.01
TURNS_MAX: Final = 6000
#: After a failure, a schedule waits this long, so that refused operations do not fill the log.
RETRY_NS: Final = 600 * 10**9


class Overdue(NamedTuple):
    """A schedule whose last run has failed. Both times are in steady time."""

    since_ns: int
    retry_ns: int
    reason: str


def _creator(value: bytes) -> int:
    with contextlib.suppress(CorruptState):  # the damage is reported when the schedule runs
        return schedule.creator(value)
    return 0


class Schedules:
    """Runs the snapshot schedules. `overdue` has the failing ones, by volume and directory, as of the last round."""

    def __init__(self, txn: ReadTxn, writes: Writes, leases: LeaseTable, time: NodeTime) -> None:
        self._txn = txn
        self._writes = writes
        self._leases = leases
        self._time = time
        self.overdue: dict[int, dict[int, Overdue]] = {}
        self._rounds = 0

    async def run(self, uptime_s: float = 0.0) -> None:
        """Execute the schedules until cancelled."""
        await asyncio.sleep(first_pause_s(INTERVAL_S, uptime_s))
        while True:
            await self.round()
            await asyncio.sleep(INTERVAL_S)

    async def round(self) -> None:
        """Run one round of the schedules, and delete expired undo snapshots. Log one warning per volume with failures."""
        overdue, failed = dict[int, dict[int, Overdue]](), dict[int, Ino]()
        totals = Counter([_creator(value) async for _, value in paced(Paged(self._txn).scan(keys.SCHEDULE))])
        positions = Counter[int]()
        self._rounds += 1
        async for key, value in paced(Paged(self._txn).scan(keys.SCHEDULE)):
            volume, ino = keys.short_at(key, 1), Ino(keys.number_at(key, 5))
            last, now_ns = self.overdue.get(volume, {}).get(ino), self._writes.now_ns
            creator = _creator(value)
            positions[creator] += 1
            is_skipped = (positions[creator] + self._rounds) % math.ceil((totals[creator] or 1) / TURNS_MAX)
            if is_skipped or (last is not None and now_ns < last.retry_ns):
                if last is not None:
                    overdue.setdefault(volume, {})[ino] = last
                continue
            try:
                if self._is_writable(volume):
                    await self._run_schedule(reads.volume(self._txn, volume), ino)
            except (FsError, CorruptState, ReplicationError) as error:
                overdue.setdefault(volume, {})[ino] = Overdue(last.since_ns if last else now_ns, now_ns + RETRY_NS, str(error))
                failed.setdefault(volume, ino)
            await asyncio.sleep(PAUSE_S)
        self.overdue = overdue
        for volume, ino in failed.items():
            count, reason = len(overdue[volume]), overdue[volume][ino].reason
            _log.warning("snapshot schedules failed; retrying later", volume=volume, count=count, ino=ino, reason=reason)
        await self._expire_undo_snapshots()

    async def _expire_undo_snapshots(self) -> None:
        async for key, value in paced(Paged(self._txn).scan(keys.SNAPSHOT_NAME)):
            volume = keys.short_at(key, 1)
            if moves.is_frozen(self._txn, volume) or not key.startswith(
                keys.snapshot_name(volume, keys.number_at(key, 5), schedule.UNDO.encode())
            ):
                continue
            try:
                snapshot = catalog.by_number(self._txn, volume, codec.decode_counter(value))
                is_expired = snapshot and snapshot.period == schedule.UNDO and has_expired(snapshot, 0, self._writes.now_ns)
                if snapshot and is_expired and self._is_writable(volume):
                    await self._delete(volume, snapshot.number)
            except (FsError, CorruptState, ReplicationError) as error:
                _log.warning("an undo snapshot could not be deleted; retrying later", volume=volume, reason=str(error))

    async def _delete(self, volume: int, number: int) -> None:
        old = catalog.by_number(self._txn, volume, number)
        if old is not None and not old.holds and not mounted_by(self._txn, old):
            await self._call(ops.DeleteSnapshot(volume, number, ops.ROOT))
        await asyncio.sleep(PAUSE_S)

    def _is_writable(self, volume: int) -> bool:
        txn = self._txn
        if succession.fence(txn) is not None or txn.get(keys.volume(volume)) is None or moves.is_frozen(txn, volume):
            return False
        return reads.volume(txn, volume).is_live and quarantine.find(txn, volume) is None

    async def _run_schedule(self, volume: Volume, ino: Ino) -> None:
        txn = self._txn
        keep = schedule.of_directory(txn, volume.id, ino)
        numbers = sorted(catalog.numbers(txn, volume.id, ino, Scope.USER))
        existing = [
            snapshot async for number in paced(numbers) if (snapshot := catalog.by_number(txn, volume.id, number)) is not None
        ]
        if footprint.find(txn, ino) is None:
            await self._expire_all(volume.id, ino, keep._asdict(), existing)
            return
        due = plan(keep._asdict(), existing, self._time.wall_ns(), self._writes.now_ns)
        for number in due.delete:
            # The schedule has changed meanwhile, and may now keep this snapshot.
            if schedule.of_directory(txn, volume.id, ino) != keep:
                return
            await self._delete(volume.id, number)
        if not due.create or not await self._is_reachable(volume, ino):
            return
        await self._leases.await_reports(volume.id, [ino])
        path = await self._path(volume, ino, existing[-1].path if existing else b"")
        for period, name in due.create.items():
            if await self._is_reachable(volume, ino) and schedule.of_directory(txn, volume.id, ino) == keep:
                await self._call(ops.CreateSnapshot(ino, name, ops.ROOT, path, period=period))
            await asyncio.sleep(PAUSE_S)

    async def _expire_all(self, volume: int, ino: Ino, keep: dict[str, int], existing: list[Snapshot]) -> None:
        """Delete the snapshots of a removed directory as they expire, and then its schedule."""
        scheduled = [snapshot for snapshot in existing if keep.get(snapshot.period)]
        for snapshot in scheduled:
            if has_expired(snapshot, keep[snapshot.period], self._writes.now_ns):
                await self._delete(volume, snapshot.number)
        if not scheduled:
            await self._call(ops.ScheduleSnapshots(volume, ino, 0, 0, 0, ops.ROOT))

    async def _is_reachable(self, volume: Volume, ino: int) -> bool:
        """Whether the directory is neither removed nor in the trash.

        A removed directory must get no new snapshots, because they would displace the ones that are needed to restore it.
        """
        async for _ in paced(ancestors.LEVELS):
            inode = footprint.find(self._txn, ino)
            if inode is None or not inode.nlink or inode.flags & TRASH:
                break
            if not (ino := inode.parent):
                return inode.ino == volume.root
        return False

    async def _path(self, volume: Volume, ino: int, last: bytes) -> bytes:
        """Return the directory's path. Snapshots record it, so that users can find them after the directory is removed.

        The previous path `last` is tried first, because finding a path means listing all ancestor directories.
        """
        if resolve_path(self._txn, volume.root, last) == ino:
            return last
        return b"".join([path async for path in paced(inode_paths.search(self._txn, ino, 1)) if path])

    async def _call(self, op: ops.Op) -> None:
        require_success(await self._writes.call(op))
