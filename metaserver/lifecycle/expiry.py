"""Proposes the removal of expired entries, after the checks that only the leader can make: leases and open files."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from keelfs.core.errors import FsError
from keelfs.core.lifecycle.due import DueEntry
from keelfs.core.lifecycle.rules import DirectoryPolicy
from keelfs.core.ops import expire
from keelfs.core.space.accounting import UsageAccounting
from keelfs.core.write_buffer import WriteBuffer
from keelfs.metaserver.background.orphans import Orphans
from keelfs.metaserver.lease.admission import Admission
from keelfs.metaserver.lease.table import LeaseTable
from keelfs.metaserver.lifecycle.report import PassReport, SkipReason
from keelfs.metaserver.replica.background_share import BackgroundShare
from keelfs.metaserver.replica.writes import Writes
from keelfs.metaserver.resources import ServerResources
from keelfs.metaserver.session.open_files import OpenFiles

#: A batch is one step. It ends at this much work (see `work_of`), which is about 64 ordinary files.
BATCH_WORK: Final = 2048
_REMOVAL_WORK: Final = 30

_REASONS: Final = {
    errno.ESTALE: SkipReason.CHANGED,
    errno.ENOENT: SkipReason.CHANGED,
    errno.EPERM: SkipReason.PROTECTED,
    errno.EBUSY: SkipReason.PROTECTED,
    errno.ENOTEMPTY: SkipReason.NOT_EMPTY,
    errno.EMLINK: SkipReason.LINKED,
    errno.ENOTSUP: SkipReason.NO_TRASH,
    errno.EDQUOT: SkipReason.TRASH_FULL,
    errno.EFBIG: SkipReason.TOO_LARGE,
}


def work_of(found: DueEntry) -> int:
    """The cost of removing an entry. The unit is the check of one entry on its way."""
    return _REMOVAL_WORK + len(expire.way_to(found.entry)) + len(found.newer)


@dataclass(frozen=True, slots=True)
class Expirer:
    resources: ServerResources
    writes: Writes
    leases: LeaseTable
    admission: Admission
    open_files: OpenFiles
    orphans: Orphans
    share: BackgroundShare

    async def remove(self, policy: DirectoryPolicy, batch: Sequence[DueEntry], report: PassReport) -> None:
        """Remove these entries of one volume, and count the outcomes. Raises FsError and ReplicationError."""
        if not (batch := self._removable(batch, report)):
            return
        volume = batch[0].entry.inode.volume
        await self.orphans.await_open_files(volume)
        directories = {ino for one in batch for ino in self._directories(one)}
        with self.admission.changing(directories):
            while wanted := self.leases.grace(volume) or self.leases.in_the_way(0, directories):
                await self.leases.answered(wanted)
            # A mount reports its open files when it returns a lease. One that has lost its lease may have opened any.
            if self.leases.claims.blocker(volume, directories):
                report.skipped[SkipReason.OPEN] += len(batch)
                return
            async with self.share.step(report.removed):
                batch = self._removable(batch, report)
                results = await asyncio.gather(
                    *[self.writes.call(expire.proposal(policy, one), overtakes=True) for one in batch]
                )
        for one, result in zip(batch, results, strict=True):
            if result.errno:
                _skip(FsError(result.errno, result.detail), report)
            else:
                report.removed += 1
                report.removed_bytes += one.entry.inode.size if one.entry.inode.is_reg else 0

    def _removable(self, batch: Sequence[DueEntry], report: PassReport) -> list[DueEntry]:
        """Count the entries that must stay, and return the others."""
        txn, left = self.resources.store, []
        accounting = UsageAccounting(WriteBuffer(txn), self.writes.now_ns)
        for one in batch:
            try:
                inode = expire.require_removable(txn, accounting, one.entry.directory.inode.ino, one.entry.inode.ino)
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
