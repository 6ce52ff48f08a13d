"""Proposes the removal of expired entries, after the checks that only the leader can make: leases and open files."""

from __future__ import annotations

import asyncio
import errno
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from keelfs.base.paced import paced
from keelfs.core.errors import FsError
from keelfs.core.lifecycle.due import DueEntry
from keelfs.core.lifecycle.rules import DirectoryPolicy, PolicyRule
from keelfs.core.lifecycle.units import Unit
from keelfs.core.lifecycle.walk import WalkedEntry
from keelfs.core.model import Inode
from keelfs.core.ops import expire
from keelfs.core.space.accounting import UsageAccounting
from keelfs.core.write_buffer import WriteBuffer
from keelfs.metaserver.background.orphans import Orphans
from keelfs.metaserver.background.trashed_trees import free_owners
from keelfs.metaserver.lease.admission import Admission
from keelfs.metaserver.lease.table import LeaseTable, leasable_through
from keelfs.metaserver.lifecycle.report import PassReport, SkipReason
from keelfs.metaserver.replica.background_share import BackgroundShare
from keelfs.metaserver.replica.writes import Writes
from keelfs.metaserver.resources import ServerResources
from keelfs.metaserver.session.cache_interest import CacheInterest
from keelfs.metaserver.session.open_files import OpenFiles
from keelfs.raft.answers import settle

#: A batch is one step. It ends at this much work (see `work_of`), which is about 64 ordinary files.
BATCH_WORK: Final = 2048
_REMOVAL_WORK: Final = 30

#: By then, the mounts have reported a read to the use map.
_REPORTED_S: Final = 120.0
_AT_ANY_COST: Final = (1 << 32) - 1

_REASONS: Final = {
    errno.ESTALE: SkipReason.CHANGED,
    errno.ENOENT: SkipReason.CHANGED,
    errno.EPERM: SkipReason.PROTECTED,
    errno.EBUSY: SkipReason.PROTECTED,
    errno.EMLINK: SkipReason.LINKED,
    errno.ENOTSUP: SkipReason.NO_TRASH,
    errno.EDQUOT: SkipReason.TRASH_FULL,
    errno.EFBIG: SkipReason.TOO_LARGE,
}


def work_of(found: DueEntry) -> int:
    """The cost of removing an entry. The unit is the check of one entry on its way."""
    return _REMOVAL_WORK + len(expire.way_to(found.entry)) + len(found.newer) + (found.unit.entries if found.unit else 0)


@dataclass(frozen=True, slots=True)
class Expirer:
    resources: ServerResources
    writes: Writes
    leases: LeaseTable
    admission: Admission
    open_files: OpenFiles
    orphans: Orphans
    interest: CacheInterest
    share: BackgroundShare

    async def remove(self, policy: DirectoryPolicy, batch: Sequence[DueEntry], report: PassReport) -> None:
        """Remove these entries of one volume, and count the outcomes. Raises FsError and ReplicationError."""
        if not (batch := self._removable(batch, report)):
            return
        volume = batch[0].entry.inode.volume
        await self.orphans.await_open_files(volume)
        directories = {ino for one in batch for ino in self._directories(one)}
        began_s = asyncio.get_running_loop().time()
        contents = {one.unit: await self._contents(one.unit) for one in batch if one.unit is not None}
        for inode in (part.inode for parts in contents.values() for part in parts):
            directories.update([inode.ino] if inode.is_dir else leasable_through(self.resources.store, inode))
        with self.admission.changing(directories):
            while wanted := self.leases.grace(volume) or self.leases.in_the_way(0, directories):
                await self.leases.answered(wanted)
            # A mount reports its open files when it returns a lease. One that has lost its lease may have opened any.
            if self.leases.claims.blocker(volume, directories):
                report.skipped[SkipReason.OPEN] += len(batch)
                return
            cached = {unit for unit, parts in contents.items() if await self._has_cached_open(parts)}
            async with self.share.step(report.removed):
                batch = self._removable(self._without_open_units(batch, contents, cached, began_s, report), report)
                results = await asyncio.gather(
                    *[self.writes.call(expire.proposal(policy, one), overtakes=True) for one in batch]
                )
        for one, result in zip(batch, results, strict=True):
            if result.errno:
                _skip(FsError(result.errno, result.detail), report)
            else:
                report.removed += 1
                report.removed_bytes += one.unit.size if one.unit else one.entry.inode.size * one.entry.inode.is_reg
                if one.entry.inode.is_dir and self.admission.limits_owners(volume):
                    await free_owners(self.resources.store, self.writes, volume, one.entry.inode.ino)

    async def _contents(self, judged: Unit) -> list[WalkedEntry]:
        """List the entries of a unit. If they are no longer those that were judged, the operation will fail."""
        return [part async for part in paced(Unit(judged.top).survey(self.resources.store, 0, judged.entries))]

    def _without_open_units(
        self,
        batch: Sequence[DueEntry],
        contents: dict[Unit, list[WalkedEntry]],
        cached: set[Unit],
        began_s: float,
        report: PassReport,
    ) -> list[DueEntry]:
        """Count the units in which a file is open or has just been, and return the other entries."""

        def is_open(unit: Unit, rule: PolicyRule) -> bool:
            files, since_s = self.open_files, began_s - min((rule.selection.unused_ns or 0) / 1e9, _REPORTED_S)
            inodes = (part.inode.ino for part in contents[unit] if not part.inode.is_dir)
            return unit in cached or any(files.held(ino) or (files.opened_s.peek(ino) or since_s) > since_s for ino in inodes)

        closed = [one for one in batch if one.unit is None or not is_open(one.unit, one.rule)]
        report.skipped.update([SkipReason.OPEN] * (len(batch) - len(closed)))
        return closed

    async def _has_cached_open(self, parts: Sequence[WalkedEntry]) -> bool:
        """Have all mounts forget these files, as before an exclusive lease, so that every further open asks the leader.
        Returns whether a mount has one open that it has not reported yet."""
        by_directory, answers = defaultdict[Inode, list[Inode]](list), list[asyncio.Future[bool]]()
        for part in parts:
            if part.inode.is_reg:
                by_directory[part.directory.inode].append(part.inode)
        async for directory, files in paced(by_directory.items()):
            answers.append(asyncio.get_running_loop().create_future())
            self.interest.make_exclusive(0, directory, files, _AT_ANY_COST, partial(settle, answers[-1]))
        return any(await asyncio.gather(*answers))

    def _removable(self, batch: Sequence[DueEntry], report: PassReport) -> list[DueEntry]:
        """Count the entries that must stay, and return the others."""
        txn, left = self.resources.store, []
        accounting = UsageAccounting(WriteBuffer(txn), self.writes.now_ns)
        for one in batch:
            try:
                inode = expire.require_removable(txn, accounting, one.entry.directory.inode.ino, one.entry.inode.ino, one.unit)
            except FsError as refusal:
                _skip(refusal, report)
                continue
            if self.open_files.held(inode.ino):
                report.skipped[SkipReason.OPEN] += 1
            else:
                left.append(one)
        return left

    def _directories(self, found: DueEntry) -> list[int]:
        """The directories in which a leaseholder may have made changes that keep the entry from expiring."""
        way = expire.way_to(found.entry)
        inodes = [way[0].directory.inode, *[one.inode for one in (*way, *found.newer)]]
        return [*[one.ino for one in inodes if one.is_dir], *self.leases.covering(found.entry.inode)]


def _skip(refusal: FsError, report: PassReport) -> None:
    """Count a refusal that concerns one entry. Any other ends the pass."""
    if refusal.errno not in _REASONS:
        raise refusal
    report.skipped[_REASONS[refusal.errno]] += 1
