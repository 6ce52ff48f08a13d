"""What the leader checks just before it moves a slice, which can be long after the pass has found its files."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from keelfs.base.paced import paced
from keelfs.core.cluster import positions
from keelfs.core.errors import FsError
from keelfs.core.lifecycle.clock import Cutoffs
from keelfs.core.lifecycle.move_plan import DueFile, NotMoved, PlannedMove
from keelfs.core.lifecycle.units import Unit
from keelfs.core.lifecycle.uses import UseMap
from keelfs.core.lifecycle.walk import WalkedEntry
from keelfs.core.model import Volume
from keelfs.core.ops import expire
from keelfs.core.ops.snapshot import mounted_by
from keelfs.core.snapshots import catalog, history
from keelfs.core.snapshots.catalog import Scope, Snapshot
from keelfs.core.snapshots.namespace import number_in
from keelfs.core.snapshots.view import SnapshotView
from keelfs.core.space import quotas
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.background.orphans import Orphans
from keelfs.metaserver.lease.table import LeaseTable
from keelfs.metaserver.mirror.known_mirrors import MirrorProgress
from keelfs.metaserver.session.open_files import OpenFiles


@dataclass(frozen=True, slots=True)
class FileUsers:
    """The leader's tables that tell who uses a file."""

    open_files: OpenFiles
    leases: LeaseTable
    orphans: Orphans

    async def await_reports(self, volume: int, batch: Sequence[PlannedMove]) -> None:
        """Wait until the mounts have reported whether they use these files: after a failover, and by returning their leases."""
        await self.orphans.await_open_files(volume)
        while wanted := self.leases.grace(volume):
            await self.leases.answered(wanted)
        directories = {directory for move in batch for _, directory, _ in move.chunks}
        await self.leases.answered(self.leases.in_the_way(0, directories))


@dataclass(frozen=True, slots=True)
class MoveChecks:
    """The checks for one batch. `slots`: of the volume's visible snapshots. `needed`: those that are held or mounted."""

    txn: ReadTxn
    users: FileUsers
    slots: list[int]
    needed: list[Snapshot]
    _units_in_use: dict[Unit, bool] = field(default_factory=dict)

    @classmethod
    async def of(cls, txn: ReadTxn, users: FileUsers, volume: int) -> MoveChecks:
        slots, needed = [], []
        async for number in paced(list(catalog.numbers(txn, volume))):
            if (one := catalog.by_number(txn, volume, number)) is not None and one.scope is Scope.USER:
                slots.append(one.slot)
                if one.holds or mounted_by(txn, one):
                    needed.append(one)
        return cls(txn, users, slots, needed)

    async def objection(self, move: PlannedMove, cutoffs: Cutoffs) -> NotMoved | None:
        """Why one of the slice's files keeps it in its class."""
        archives = move.target.is_archive
        async for chunk in paced(move.chunks.values()):
            if self._may_be_open(chunk.file.entry) or not self._is_still_due(chunk.file, cutoffs):
                return NotMoved.IN_USE
            if (unit := chunk.file.due.unit) is not None and await self._is_in_use(unit, cutoffs):
                return NotMoved.IN_USE
            if archives and self.needed and self._is_needed(chunk.file):
                return NotMoved.SNAPSHOT
        return None

    async def _is_in_use(self, judged: Unit, cutoffs: Cutoffs) -> bool:
        """Whether any part of a unit is open, or was changed or read since the walk."""
        if judged not in self._units_in_use:
            unit = judged.afresh(self.txn)
            are_open = [self._may_be_open(part) async for part in paced(unit.survey(self.txn, cutoffs.wall_ns, judged.entries))]
            self._units_in_use[judged] = any(are_open) or unit.digest != judged.digest
        return self._units_in_use[judged]

    def _may_be_open(self, entry: WalkedEntry) -> bool:
        if self.users.leases.claims.blocker(entry.inode.volume, (entry.directory.inode.ino,)):
            return True
        return any(self.users.open_files.held(number_in(slot, entry.inode.ino)) for slot in (0, *self.slots))

    def _is_still_due(self, file: DueFile, cutoffs: Cutoffs) -> bool:
        """Whether the file passes the checks of a removal, and nobody has changed or read it."""
        found = file.entry.inode
        try:
            entry, _ = expire.require_due(self.txn, expire.proposal(file.policy, file.due), found.volume, cutoffs)
        except FsError:
            return False
        return entry.inode.version == found.version and UseMap(self.txn, found.volume).read_ns(found.ino) == file.read_ns

    def _is_needed(self, file: DueFile) -> bool:
        """Whether a needed snapshot may contain the file. If it or a directory above it has left one, its history tells."""
        ino = file.entry.inode.ino
        way = {ino, *(number for number, _ in quotas.above(self.txn, file.entry.directory.inode.ino))}
        spans = {span for number in way if (past := history.find(self.txn, number)) is not None for span in past.spans}
        above = (one for one in self.needed if one.directory in way or any(span.has(one) for span in spans))
        return any(SnapshotView(self.txn, one).inode(ino) is not None for one in above)


def may_lack_data(mirror: MirrorProgress, volume: Volume, index: int) -> bool:
    """Whether a mirror may still have to copy data that the volume had at this index of the changelog."""
    held = mirror.holdings
    if not held.own_store:
        return held.announced
    is_incomplete = not {positions.EVERY_VOLUME, volume.id}.isdisjoint(held.incomplete)
    return not held.covers or is_incomplete or mirror.index < index  # it covers nothing during its first copy
