"""The leader's additions to serving/session_tables.py: quota reservations, leases and orphans."""

from __future__ import annotations

from typing import Final

from keelfs.core import machine
from keelfs.core.cluster import formats
from keelfs.core.entry import CloseSession, Item, Result, SetLock
from keelfs.core.model import Mode
from keelfs.metaserver.lease.overdrafts import Overdrafts
from keelfs.metaserver.lease.table import LeaseTable
from keelfs.metaserver.replica.observers import Handlers
from keelfs.metaserver.resources import ServerResources
from keelfs.metaserver.serving import listed_files
from keelfs.metaserver.serving.session_tables import SessionTables
from keelfs.metaserver.session.followers import Followers
from keelfs.metaserver.session.quota_reservations import Reservations
from keelfs.metaserver.session.sessions import Sessions
from keelfs.metaserver.session.streams import Stream
from keelfs.metaserver.session.writers import Writers
from keelfs.protos import meta_pb2
from keelfs.protos.meta_pb2 import Notification


class LeaderTables(SessionTables):
    def __init__(self, resources: ServerResources, sessions: Sessions) -> None:
        self.leases: Final = LeaseTable(resources.store, sessions, resources.clock)
        super().__init__(resources, sessions, self.leases.covers)
        self._txn = resources.store
        self.reservations: Final = Reservations(resources.store, resources.clock, resources.time.steady_ns, self)
        self.overdrafts: Final = Overdrafts(resources.store, self.reservations, resources.time.steady_ns)
        self.writers: Final = Writers(self.open_files)
        self.followers: Final = Followers(self.open_files, lambda: formats.has_0_6(self._txn))

    def drop_session(self, session: int) -> None:
        super().drop_session(session)
        self.reservations.drop_session(session)

    def take_writers(self, stream: Stream, report: meta_pb2.Writers) -> None:
        """Record a mount's writers. Tell the others that have such a file open, because they can open it again unasked."""
        if stream.ending is not None or (stream.guard is not None and stream.guard.grant.mode is Mode.READ_ONLY):
            return  # such a client must neither take the cache from others, nor delay them
        self.followers.take(stream, report)
        for session, ino, writing in self.writers.take(stream, report):
            if formats.has_0_6(self._txn):
                self._notify(session, Notification(file_changing=meta_pb2.FileChanging(ino=ino, writing=writing)))

    def writing_of(self, stream: Stream, ino: int) -> meta_pb2.Writing.ValueType:
        """Return how the other sessions are writing a file."""
        writing = self.writers.of(ino, besides=stream.session)
        return writing if writing and formats.has_0_6(self._txn) else meta_pb2.WRITING_NONE

    def ask_to_return(self, session: int, pool: int) -> bool:
        """Ask a session to return unused quota reservations. Returns False if it has no stream now."""
        return self._notify(session, Notification(quota_wanted=meta_pb2.QuotaWanted(pool=pool)))

    def announce_limits_to(self, session: int) -> None:
        self._notify(session, Notification(limits_changed=meta_pb2.LimitsChanged(limited=True)))

    def _notify(self, session: int, notification: Notification) -> bool:
        live = self.sessions.get(session)
        if live is None or live.stream is None:
            return False
        live.stream.notify(notification)
        return True

    def announce_limits(self, volume: int, limited: bool) -> None:
        self.streams.announce_limits(volume, limited)

    @property
    def handlers(self) -> Handlers:
        opening = {kind: self._on_opened for kind, operation in machine.OPS.items() if operation.opens}
        return {**opening, **dict.fromkeys((SetLock, CloseSession), self._on_unlocked)}

    def _on_opened(self, item: Item, result: Result) -> None:
        """Record a created file as open in its session."""
        session, inode = self.sessions.get(item.session), result.inode
        if inode is None or session is None:
            return
        if not (result.again or session.changed_subtree) or listed_files.may_reopen(self._txn, session, item.op, inode.ino):
            self.open_files.add(item.session, inode.ino)

    def _on_unlocked(self, _: Item, result: Result) -> None:
        """Notify sessions of granted locks. A session without a stream asks for its locks when it reconnects."""
        for number, seq in result.granted:
            self._notify(number, Notification(lock_granted=meta_pb2.LockGranted(seq=seq)))
