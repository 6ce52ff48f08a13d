"""Decides in which volumes mounts may have exclusive leases, and recalls the leases in all others."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import cache
from typing import Final

from keelfs.base.events import wait_at_most
from keelfs.base.log import get_logger
from keelfs.core import keys, reads
from keelfs.core.cluster import formats, succession
from keelfs.core.entry import Item, SetClaims
from keelfs.core.errors import CorruptState, FsError
from keelfs.metaserver.data.store_watch import StoreWatch
from keelfs.metaserver.leader.leader_tables import LeaderTables
from keelfs.metaserver.leader.tasks import LeaderTasks
from keelfs.metaserver.lease.admission import Admission
from keelfs.metaserver.lease.claims import Blocked, Claims
from keelfs.metaserver.lease.held_changes import HeldChanges
from keelfs.metaserver.lease.lessor import HELD_MAX, Lessor
from keelfs.metaserver.lease.losses import Losses
from keelfs.metaserver.lease.machines import Machines
from keelfs.metaserver.lease.range_growth import RangeGrowth
from keelfs.metaserver.lease.table import EVERYTHING
from keelfs.metaserver.replica.writes import Writes
from keelfs.metaserver.resources import ServerResources
from keelfs.metaserver.session.sessions import LiveSession
from keelfs.metaserver.settings import is_synchronous
from keelfs.protos.lease_times import LEASE_S
from keelfs.raft.errors import ReplicationError

CLAIMS_INTERVAL_S: Final = 1.0

_log = get_logger(__name__)


class Leasing:
    def __init__(self, resources: ServerResources, tables: LeaderTables, writes: Writes, stores: StoreWatch) -> None:
        self._txn = resources.store
        self._leases = leases = tables.leases
        leases.on_revoked = tables.open_files.unreported.begin
        self._writes = writes
        self._handover: asyncio.Future[None] | None = None
        self._stores = stores
        self._sessions = tables.sessions
        self._machines = Machines(resources.config.machine, resources.replicator, tables.sessions)
        self.losses: Final = Losses(self._txn, leases, writes)
        reservations, ranges = tables.reservations, RangeGrowth(self._txn, tables.reservations)
        self.admission: Final = Admission(
            self._txn,
            leases,
            reservations.unlimited,
            reservations.owners_unlimited,
            tables.overdrafts,
            ranges,
            tables.followers,
        )
        self.held: Final = HeldChanges(
            self._txn, leases, self.admission, tables.reservations, tables.open_files, writes, resources.clock
        )
        self.lessor: Final = Lessor(
            self._txn,
            leases,
            self.admission,
            tables.sessions,
            tables.open_files,
            tables.interest,
            writes,
            self._may_grant,
            resources.clock,
        )

    def start(self, tasks: LeaderTasks) -> None:
        tasks.every(LEASE_S / 25, "leases", self._check_leases)
        tasks.start("claims", self._maintain_claims)
        if not self._writes.postpones_changes:  # then no mount can write back
            tasks.start("blocking mounts", self._watch_blockers)
        tasks.start("lost changes", self.losses.run)

    async def before_close(self, session: LiveSession) -> None:
        """Log the changes that the leader holds for a session. Then record a loss, if its claims show one."""
        if (logged := self.held.logged(session.id)) is not None:
            await asyncio.wait([logged])
        self._leases.settle_revoked(session.id)
        await self.losses.before_close(session)

    def hand_over(self) -> asyncio.Future[None] | None:
        """Prepare for another leader, and return a future that completes when that is done, or None if it is.

        This logs the held changes, and releases the claims of the mounts on whose machines the next leader may be. If such a
        machine failed just after the handover, nothing would show that they had lost nothing (invariant L14).
        """
        is_first = not self.held.is_leaving()
        logged = self.held.hand_over()
        may_lead = cache(self._machines.may_lead_next)
        if is_first and (mounts := [one.id for one in self._sessions if one.has_leased and may_lead(one.machine)]):
            # Under a recall, a lease gives no early replies again, even if the handover fails.
            self._leases.wait([(number, EVERYTHING) for number in mounts if self._leases.count(number)])
            self._handover = asyncio.ensure_future(self._release_claims(mounts, logged))
        return logged if self._handover is None or self._handover.done() else self._handover

    async def _release_claims(self, sessions: Sequence[int], logged: asyncio.Future[None] | None) -> None:
        """Do not wait for the answers to the recalls. Each change that has returned is in the log, as after a revocation."""
        if logged is not None:
            await asyncio.wait([logged])
        for number in sessions:
            for directory in () if self._leases.may_use_leases(number) else self._leases.directories_of(number):
                self._leases.claims.release(number, directory)
        self._remove_claims()
        with contextlib.suppress(ReplicationError):
            await self._writes.call(SetClaims(sessions[0], (), ()))  # this changes nothing, and follows the removals

    def drop_session(self, session: LiveSession) -> None:
        self.admission.drop_session(session.id)
        self._leases.drop_session(session.id)

    @contextlib.asynccontextmanager
    async def suspended(self, *numbers: int, tops: Sequence[int] = ()) -> AsyncIterator[None]:
        """Recall the leases in the volumes `numbers`, and grant none within this context.

        If `tops` is given, recall only from mounts with leases in the trees below those directories.
        """
        # Stop granting first. Otherwise busy mounts could acquire new leases as fast as the old ones are recalled.
        for volume in numbers:
            self._leases.bar(volume, 1)
        try:
            while recalls := [recall for volume in numbers for recall in self._leases.full_recalls(volume, tops)]:
                await self._leases.await_recalls(recalls)  # meanwhile, a rename may bring other leases into the trees
            yield
        finally:
            for volume in numbers:
                self._leases.bar(volume, -1)

    async def change_names[T](
        self,
        volume: int,
        require_grants: Callable[[], None],
        change: Callable[[Claims], Awaitable[T]],
        tops: Sequence[int] = (),
    ) -> T:
        """Run an admin call's `change` while leases are suspended, and return its result.

        If `change` raises Blocked, allow leases again, wait until the blocking session's claims are released, and retry.
        """
        while True:
            try:
                async with self.suspended(volume, tops=tops):
                    # Authorize every attempt. Otherwise a tenant could block its own call with a claim of its own mount.
                    # Revoking the tenant's grant would end that mount's session, and the call would then run without a grant.
                    require_grants()
                    return await change(self._leases.claims)
            except Blocked as blocked:
                settled = asyncio.Event()
                self._leases.claims.wait(blocked.session, settled, settled.set)
                try:
                    await settled.wait()
                finally:
                    self._leases.claims.leave(settled)

    def recall_forbidden(self) -> None:
        """Recall the leases in volumes that no longer allow any, and those on machines that may no longer have any."""
        is_safe = cache(self._machines.is_safe)
        for volume in self._leases.volumes():
            if not self._may_lease(volume):
                self._leases.wait(self._leases.full_recalls(volume))
            for session in filter(None, map(self._sessions.get, self._leases.leaseholders(volume))):
                if not is_safe(session.machine) and self._leases.may_use_leases(session.id):
                    self._leases.wait([(session.id, EVERYTHING)])

    def _check_leases(self) -> None:
        self.held.log_overdue()
        self._leases.revoke_overdue(lambda session: self.held.logged(session) is None)
        self.recall_forbidden()

    async def _maintain_claims(self) -> None:
        """Delete unneeded claims. Settled ones do not wait, because their mount may depend on this node's machine."""
        settled = self._leases.claims.settled
        while True:
            await wait_at_most(settled, CLAIMS_INTERVAL_S)
            settled.clear()
            self._remove_claims()

    def _remove_claims(self) -> None:
        for removal in self._leases.claims.take_removals():
            if (session := self._sessions.get(removal.session)) is not None:
                # If this fails, the claims end with the session, or under the next leader.
                self._writes.submit(Item(0, 0, 0, removal), None, lambda _: None, session.volume)

    async def _watch_blockers(self) -> None:
        while True:
            await asyncio.sleep(CLAIMS_INTERVAL_S)
            with contextlib.suppress(ReplicationError):
                await self._evict_blockers()

    async def _evict_blockers(self) -> None:
        """Expire the sessions that stay connected, but keep blocking others by never writing their changes back.

        Silent sessions need no eviction, because they expire by themselves.
        """
        claims = self._leases.claims
        self._update_blocking_times()
        for session in filter(None, map(self._sessions.get, claims.sessions())):
            is_blocking = claims.blocking_s(session.id) > 0 and not session.is_returning
            is_overdue = is_blocking and session.timers.blocking_s > 2 * self._sessions.ttl_s
            if is_overdue or len(claims.of_session(session.id)) > 2 * HELD_MAX:
                _log.warning("evicting a mount that does not write its changes back", session=session.id, client=session.client)
                await self._sessions.close(session, expired=True)

    def _update_blocking_times(self) -> None:
        """Add the time that each session has blocked others under this leader to that under earlier leaders."""
        claims = self._leases.claims
        for session in self._sessions:
            timers = session.timers
            if claims.of_session(session.id):
                timers.blocking_s = timers.blocked_before_s + claims.blocking_s(session.id)
            elif timers.blocking_s:
                timers.blocking_s = timers.blocked_before_s = 0.0

    def _may_grant(self, volume: int, number: int) -> bool:
        session = self._sessions.get(number)
        if session is None or self.held.is_leaving(volume):
            return False
        return self._may_lease(volume, number) and self._machines.is_safe(session.machine)

    def _may_lease(self, volume: int, session: int = 0) -> bool:
        """Whether the leader will accept every change in the volume, so that a mount may safely report success locally."""
        if formats.of_state(self._txn) < formats.NUMBERED:
            return False
        if succession.fence(self._txn) is not None or self._is_synchronous(volume) or self._txn.get(keys.quarantine(volume)):
            return False
        if self.admission.growth.is_too_large_for_leases(volume) or self._stores.why_barred(volume, session):
            return False
        return self._writes.space_short is None and not self._writes.postpones_changes

    def _is_synchronous(self, volume: int) -> bool:
        """Whether changes in the volume must be durable when their calls return. True if it is gone or damaged."""
        try:
            return is_synchronous(reads.volume(self._txn, volume).settings_json)
        except FsError, CorruptState:
            return True
