"""What the sessions have at the leader: open files, locks, cached inodes, quota reservations, and the limits on all these."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from keelfs.base.log import get_logger
from keelfs.core.snapshots.namespace import WithSnapshots
from keelfs.metaserver.data import cache_groups
from keelfs.metaserver.leader.tasks import LeaderTasks
from keelfs.metaserver.lease.table import LeaseTable
from keelfs.metaserver.resources import ServerResources
from keelfs.metaserver.session.acknowledgements import Acknowledgements
from keelfs.metaserver.session.budgets import Budgets
from keelfs.metaserver.session.cache_interest import CacheInterest
from keelfs.metaserver.session.endings import UNHEARD
from keelfs.metaserver.session.lock_counts import LockCounts
from keelfs.metaserver.session.open_files import OpenFiles
from keelfs.metaserver.session.permits import Permits
from keelfs.metaserver.session.quota_reservations import Reservations
from keelfs.metaserver.session.sessions import Sessions
from keelfs.metaserver.session.streams import Stream
from keelfs.protos import meta_pb2

_log = get_logger(__name__)


class SessionTables:
    """`on_free(ino)` is called when no session has the inode open any more, and `on_limits(volume, limited)` when a volume gets
    its first limit on bytes or loses its last."""

    def __init__(
        self,
        resources: ServerResources,
        sessions: Sessions,
        leases: LeaseTable,
        *,
        on_free: Callable[[int], None],
        on_limits: Callable[[int, bool], None],
    ) -> None:
        store, clock = resources.store, resources.clock
        self.sessions: Final = sessions
        self.open_files: Final = OpenFiles(on_free)
        self.shown: Final = WithSnapshots(store)  # the state as sessions see it
        self.locks: Final = LockCounts(store)
        self.permits: Final = Permits(self.shown, resources.policy, self.open_files)
        self.acknowledgements: Final = Acknowledgements(clock, self._too_slow, self._delayed)
        self.interest: Final = CacheInterest(
            resources.config.watches_per_stream, self.acknowledgements, self.open_files, leases.covers
        )
        self.budgets: Final = Budgets(clock, sessions, self.open_files, self.locks, self.interest)
        self.reservations: Final = Reservations(store, clock, resources.time.steady_ns, self._ask_to_return, on_limits)
        self.groups: Final = cache_groups.CacheGroups(clock)

    def start(self, tasks: LeaderTasks) -> None:
        tasks.start("acknowledgements", self.acknowledgements.run)
        tasks.every(cache_groups.SWEEP_S, "cache groups", self.groups.sweep)

    def drop_session(self, session: int) -> None:
        self.open_files.drop_session(session)
        self.locks.drop_session(session)
        self.reservations.drop_session(session)
        self.groups.drop_session(session)

    def _too_slow(self, stream: Stream) -> None:
        session = self.sessions.get(stream.session)
        if session is not None and stream.ending is None:
            _log.warning("a mount did not acknowledge invalidations in time", session=session.id, client=session.client)
        stream.end(UNHEARD)

    def _delayed(self, streams: list[Stream], seconds: float) -> None:
        self.budgets.delayed(streams, seconds)

    def _ask_to_return(self, session: int, pool: int) -> bool:
        """Ask a session to return unused quota reservations. Returns False if it has no stream now."""
        live = self.sessions.get(session)
        if live is None or live.stream is None:
            return False
        live.stream.notify(meta_pb2.Notification(room_wanted=meta_pb2.RoomWanted(pool=pool)))
        return True
