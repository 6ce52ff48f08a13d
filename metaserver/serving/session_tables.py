"""The in-memory tables of any node that serves sessions: streams, open files, watches, and the limits on them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from keelfs.base.log import get_logger
from keelfs.core.entry import Item, Result
from keelfs.core.snapshots.namespace import WithSnapshots
from keelfs.metaserver.data import cache_groups
from keelfs.metaserver.resources import ServerResources
from keelfs.metaserver.session.acknowledgements import Acknowledgements
from keelfs.metaserver.session.budgets import Budgets
from keelfs.metaserver.session.cache_interest import CacheInterest
from keelfs.metaserver.session.endings import IGNORES_INVALIDATIONS
from keelfs.metaserver.session.forwarding import Forwarded
from keelfs.metaserver.session.lock_counts import LockCounts
from keelfs.metaserver.session.open_files import OpenFiles
from keelfs.metaserver.session.permits import Permits
from keelfs.metaserver.session.sessions import LiveSession, Sessions
from keelfs.metaserver.session.stream_table import StreamTable
from keelfs.metaserver.session.streams import Stream

_log = get_logger(__name__)


class SessionTables:
    """Creates and connects the session tables of one leadership or proxy.

    `forwarded` has the streams whose sessions are at the leader, or at a mirror's source. Only a leader passes `is_leased` (see
    CacheInterest).
    """

    def __init__(
        self,
        resources: ServerResources,
        sessions: Sessions,
        is_leased: Callable[[Item, Result], bool] = lambda item, result: False,
    ) -> None:
        store, clock = resources.store, resources.clock
        self.sessions: Final = sessions
        self.streams: Final = StreamTable(store, resources.addresses())
        self.forwarded: Final[dict[Stream, Forwarded]] = {}
        self.open_files: Final = OpenFiles()
        self.txn_with_snapshots: Final = WithSnapshots(store)  # the state as sessions see it
        self.locks: Final = LockCounts(store)
        self.permits: Final = Permits(self.txn_with_snapshots, resources.policy, self.open_files)
        self.acknowledgements: Final = Acknowledgements(clock, self._too_slow, self._delayed, lambda: store.index_applied)
        self.interest: Final = CacheInterest(
            resources.config.watches_per_stream, self.acknowledgements, self.open_files, is_leased
        )
        self.budgets: Final = Budgets(clock, sessions, self.open_files, self.locks, self.interest)
        self.groups: Final = cache_groups.CacheGroups(clock)

    def all_sessions(self) -> list[LiveSession]:
        """The sessions of this node, and those that it forwards."""
        return [*self.sessions, *(forwarded.session for forwarded in self.forwarded.values())]

    def drop_session(self, session: int) -> None:
        self.open_files.drop_session(session)
        self.locks.drop_session(session)
        self.groups.drop_session(session)

    def _too_slow(self, stream: Stream) -> None:
        session = self.sessions.get(stream.session)
        if session is not None and stream.ending is None:
            _log.warning("a mount did not acknowledge invalidations in time", session=session.id, client=session.client)
        stream.end(IGNORES_INVALIDATIONS)

    def _delayed(self, streams: list[Stream], seconds: float) -> None:
        self.budgets.charge_delay(streams, seconds)
