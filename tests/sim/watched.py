"""A subclass of the real RaftLog that reports its disk writes to the invariant checks.

It takes the durable index directly from the WAL, because a mutant RaftLog may misreport it.
"""

from __future__ import annotations

from collections.abc import Sequence

from keelfs.raft.errors import Refused
from keelfs.raft.log.raft_log import RaftLog
from keelfs.raft.log.record import LogEntry
from keelfs.raft.membership import Membership
from tests.sim.laws import Laws


class WatchedRaftLog(RaftLog):
    laws: Laws
    name: str

    def watch(self, laws: Laws, name: str) -> None:
        self.laws, self.name = laws, name
        terms = {index: self.term_at(index) for index in range(self.base_index, self.last_index + 1)}
        laws.reopened(name, self.base_index, self._wal.durable_index, terms)

    def append(self, entries: Sequence[LogEntry]) -> None:
        previous_term = self.last_term
        super().append(entries)
        for entry in entries:
            self.laws.appended(self.name, previous_term, entry)
            previous_term = entry.term

    def sync(self) -> None:
        try:
            super().sync()
        except Refused:
            self.laws.sync_refused(self.name, self.last_index)
            raise
        finally:
            self.laws.truncated(self.name, self.last_index)
            self.laws.synced(self.name, self._wal.durable_index)

    def truncate_after(self, index: int) -> None:
        super().truncate_after(index)
        self.laws.truncated(self.name, index)

    def reset(self, index: int, term: int, membership: Membership) -> None:
        super().reset(index, term, membership)
        self.laws.truncated(self.name, self.last_index)
        self.laws.replaced(self.name, index, self._wal.durable_index)


def watched(raft_log_class: type[RaftLog]) -> type[WatchedRaftLog]:
    if raft_log_class is RaftLog:
        return WatchedRaftLog
    return type("WatchedMutant", (WatchedRaftLog, raft_log_class), {})
