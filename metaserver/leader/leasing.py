"""Decides in which volumes mounts may have exclusive leases, and recalls the leases in all others."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Sequence
from typing import Final

from keelfs.core import keys, reads
from keelfs.core.cluster import succession
from keelfs.core.errors import CorruptState, FsError
from keelfs.metaserver.data.store_watch import StoreWatch
from keelfs.metaserver.leader.leader_tables import LeaderTables
from keelfs.metaserver.leader.tasks import LeaderTasks
from keelfs.metaserver.lease.admission import Admission
from keelfs.metaserver.lease.lessor import Lessor
from keelfs.metaserver.replica.writes import Writes
from keelfs.metaserver.resources import ServerResources
from keelfs.metaserver.settings import is_synchronous
from keelfs.protos.lease_times import LEASE_S


class Leasing:
    def __init__(self, resources: ServerResources, tables: LeaderTables, writes: Writes, stores: StoreWatch) -> None:
        self._txn = resources.store
        self._leases = leases = tables.leases
        self._writes = writes
        self._stores = stores
        self.admission: Final = Admission(
            self._txn, leases, tables.reservations.unlimited, tables.reservations.owners_unlimited
        )
        self.lessor: Final = Lessor(
            self._txn,
            leases,
            self.admission,
            tables.sessions,
            tables.open_files,
            tables.interest,
            self._may_lease,
            resources.clock,
        )

    def start(self, tasks: LeaderTasks) -> None:
        tasks.every(LEASE_S / 25, "leases", self._look)

    def drop_session(self, session: int) -> None:
        self.admission.drop_session(session)
        self._leases.drop_session(session)

    @contextlib.asynccontextmanager
    async def suspended(self, *numbers: int, tops: Sequence[int] = ()) -> AsyncIterator[None]:
        """Recall the leases in these volumes, and grant none in this context. `tops`: recall only for these trees."""
        for volume in numbers:
            self._leases.bar(volume, 1)
        try:
            while wanted := [one for volume in numbers for one in self._leases.everything(volume, tops)]:
                await self._leases.answered(wanted)  # meanwhile, a rename may bring other leases into the trees
            yield
        finally:
            for volume in numbers:
                self._leases.bar(volume, -1)

    def recall_forbidden(self) -> None:
        """Recall the leases in volumes that no longer allow any."""
        for volume in self._leases.volumes():
            if not self._may_lease(volume):
                self._leases.wait(self._leases.everything(volume))

    def _look(self) -> None:
        self._leases.revoke_overdue()
        self.recall_forbidden()

    def _may_lease(self, volume: int, session: int = 0) -> bool:
        """Whether every change in the volume will be accepted, so that a mount may answer for it."""
        if succession.fence(self._txn) is not None or self._is_synchronous(volume) or self._txn.get(keys.quarantine(volume)):
            return False
        if self.admission.growth.is_vast(volume) or self._stores.why_barred(volume, session):
            return False
        return self._writes.space_short is None

    def _is_synchronous(self, volume: int) -> bool:
        """Whether changes in the volume must be durable when their calls return. True if it is gone or damaged."""
        try:
            return is_synchronous(reads.volume(self._txn, volume).settings_json)
        except (FsError, CorruptState):
            return True
