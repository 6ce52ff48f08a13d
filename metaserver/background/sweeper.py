"""Removes detached trees, expired trash, evicted trash and expired receipts in the background. The leader proposes this work
in steps, within its share for background work.

It starts when every session from before this leadership has reconnected or expired, because only then are all open files known.
Files in a tree that is being removed cannot be opened, so the list of open files in a step is still correct when the step is
applied. A new leader finds the remaining work in the state.
"""

from __future__ import annotations

import asyncio
from itertools import takewhile
from typing import Final

from keelfs.base.events import wait_at_most
from keelfs.base.log import get_logger
from keelfs.base.paced import paced
from keelfs.core import entry as ops
from keelfs.core import keys, quarantine, reads, receipts
from keelfs.core.cluster import succession
from keelfs.core.entry import Item, Result
from keelfs.core.errors import CorruptState
from keelfs.core.model import Ino, Inode
from keelfs.core.ops import sweep
from keelfs.core.tree import tree_removal
from keelfs.metaserver.background.evictions import Evictions
from keelfs.metaserver.background.orphans import Orphans
from keelfs.metaserver.replica.background_share import BackgroundShare
from keelfs.metaserver.replica.observers import Handlers
from keelfs.metaserver.replica.writes import Writes
from keelfs.metaserver.session.open_files import OpenFiles
from keelfs.metaserver.store.layered import LayeredStore
from keelfs.raft.errors import ReplicationError

_log = get_logger(__name__)

#: Inodes per step. A step blocks requests for about 10 ms.
STEP: Final = 500
#: How many steps one volume gets before the sweeper continues with the other volumes.
TURN_STEPS: Final = 200
#: With more open files than this, the sweeper does not check which of them it removes. Instead, it turns every removed file
#: into an orphan, which is reaped once it is not open.
HELD_MAX: Final = 5000
INTERVAL_S: Final = 10.0
_NEVER: Final = (1 << 63) - 1


class Sweeper:
    def __init__(
        self,
        txn: LayeredStore,
        writes: Writes,
        open_files: OpenFiles,
        orphans: Orphans,
        share: BackgroundShare,
        interval_s: float = INTERVAL_S,
    ) -> None:
        """Create a sweeper that checks the trash every `interval_s` seconds."""
        self._may_remove = orphans.may_remove
        self._txn = txn
        self._writes = writes
        self._open_files = open_files
        self._interval_s = interval_s
        self._share = share
        self._allowed = asyncio.Event()
        self._wake = asyncio.Event()
        self._volume = 0  # the volume that is being swept
        self._evictions = Evictions(txn)
        self._victims: tuple[Ino, ...] = ()  # the inodes that the current step evicts
        self.removed = 0

    def allow(self) -> None:
        """Allow sweeping: all open files are known."""
        self._allowed.set()
        self._wake.set()

    @property
    def handlers(self) -> Handlers:
        removals: Handlers = {ops.RemoveTree: self._on_removed, ops.DropClone: self._on_removed}
        return {**self._evictions.handlers, **removals, ops.DeleteSnapshot: lambda item, result: self._wake.set()}

    def _on_removed(self, item: Item, result: Result) -> None:
        self._evictions.on_changed(item, result)
        if result.count:
            self._wake.set()

    def forbids(self, inode: Inode) -> bool:
        """Whether the inode is being removed, and can no longer be opened."""
        if inode.ino in self._victims:
            return True
        return self._volume == inode.volume and bool(tree_removal.detached_among(self._txn, inode.volume, (inode.ino,)))

    async def run(self) -> None:
        """Sweep until cancelled."""
        await self._allowed.wait()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._keep_evicting())
            await self._keep_sweeping()

    async def _keep_evicting(self) -> None:
        """Evict from the trash until cancelled, one step for each account in turn."""
        evictions = self._evictions
        while True:
            await evictions.wait(self._interval_s)
            async for account, volume in paced(evictions.take()):
                try:
                    if backlog := evictions.backlog(account, volume):
                        async with self._share.step(backlog):
                            if await self._evict(account, volume):
                                evictions.recheck(account, volume)
                except (CorruptState, ReplicationError) as error:
                    _log.warning("evicting from the trash is delayed", volume=volume, reason=str(error))

    async def _evict(self, account: bytes, volume: int) -> bool:
        """Evict some entries if the account is over its budget. Returns whether to check it again."""
        txn, open_files = self._txn, self._open_files
        if not self._may_remove(volume) or txn.get(keys.ledger(volume)) is None:
            return False
        if not (victims := self._evictions.victims(account, volume)):
            return False
        if not reads.volume(txn, volume).is_live or quarantine.find(txn, volume) is not None:
            return False
        # A file that was just removed is briefly presumed to be open. Stop at the first such file and retry later: evicting it
        # now would make it an orphan, which counts against the limits.
        evictable = list(
            takewhile(lambda victim: open_files.count_of_inode(victim.ino) or not open_files.held(victim.ino), victims)
        )
        if not evictable:
            self._evictions.recheck_later(account, volume)
            return False
        self._victims = tuple([victim.ino for victim in evictable])
        open_inodes = tuple(filter(open_files.held, self._victims))
        try:
            result = await self._writes.call(
                ops.Sweep(volume, STEP, open_inodes, _NEVER, victims=self._victims), overtakes=True
            )
        finally:
            self._victims = ()
        if result.errno:
            return False
        self._evictions.note_evicted(account, evictable[result.count - 1])
        self.removed += result.count
        if next(tree_removal.of_volume(txn, volume), None) is not None:
            self._wake.set()
        return True

    async def _keep_sweeping(self) -> None:
        while True:
            self._wake.clear()
            wait_s = self._interval_s
            async for volume in paced([volume.id for volume in reads.volumes(self._txn) if volume.is_live]):
                try:
                    if quarantine.find(self._txn, volume) is None:
                        await self._sweep(volume)
                        await self._expire_receipts(volume)
                except CorruptState as damage:
                    _log.error("nothing is removed from a damaged volume", volume=volume, damage=str(damage))
                except ReplicationError as error:
                    _log.warning("removing trees is delayed", reason=str(error))
                    wait_s = self._interval_s / 10
                finally:
                    self._volume = 0
            await wait_at_most(self._wake, wait_s)

    async def _sweep(self, volume: int) -> None:
        removed = steps = 0
        while self._may_remove(volume) and sweep.has_work(self._txn, volume, self._writes.now_ns):
            if (steps := steps + 1) > TURN_STEPS:
                self._wake.set()
                break
            self._volume = volume
            async with self._share.step(sweep.backlog(self._txn, volume)):
                if not self._may_remove(volume):
                    break
                open_inodes = self._open_inodes()
                since = self._txn.index_applied + succession.versions_ahead(self._txn)
                op = ops.Sweep(volume, STEP, open_inodes or (), since, open_inodes is None)
                result = await self._writes.call(op, overtakes=True)
            if result.errno or not result.count:
                break  # the volume is being destroyed
            removed += result.count
            self.removed += result.count
        if removed:
            _log.info("removed trees and expired trash were deleted", volume=volume, inodes=removed)

    async def _expire_receipts(self, volume: int) -> None:
        for _ in range(TURN_STEPS):
            if not (self._may_remove(volume) and receipts.is_expiry_due(self._txn, volume, self._writes.now_ns)):
                return
            async with self._share.step(STEP):
                if (await self._writes.call(ops.ExpireReceipts(volume, STEP), overtakes=True)).errno:
                    return  # the volume is being destroyed
        self._wake.set()

    def _open_inodes(self) -> tuple[Ino, ...] | None:
        """The open inodes in trees that are being removed; None if too many are open to check, or if any may be open."""
        files = self._open_files
        presumed, directories = files.presumed(), files.unreported.directories
        if len(files) + len(presumed) + len(directories) > HELD_MAX:
            return None
        inodes = tree_removal.detached_among(self._txn, self._volume, {*files.inodes(), *presumed, *directories})
        return None if inodes is None or any(ino in directories for ino in inodes) else tuple(map(Ino, inodes))
