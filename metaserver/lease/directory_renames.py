"""Keeps the rename of a directory from publishing a tree that lacks another mount's files (invariant L13).

A job publishes a checkpoint of many files by renaming its directory, after all ranks have closed their files. So the rename
waits until the leaseholders below the directory have written back. If one of them is lost instead, the rename fails.
"""

from __future__ import annotations

import contextlib
import errno
from typing import Final, NamedTuple

from keelfs.core import footprint, machine
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.lease.table import EVERYTHING, REPORT, LeaseTable, RecallKey
from keelfs.metaserver.session.streams import Stream
from keelfs.protos import meta_pb2

_INCOMPLETE: Final = (
    "the directory was not renamed, because a mount that was writing in it is lost, and files may be missing. "
    "Check them, and then rename it again"
)


class Writers(NamedTuple):
    """The other sessions that may have unsent changes in a tree: under leases, or under unsettled claims."""

    leaseholders: list[int]
    claimants: list[int]

    def recalls(self, table: LeaseTable, *, reported: bool) -> list[RecallKey]:
        """Return the recalls that make the leaseholders write back. `reported` means that they were asked already."""
        # A leaseholder becomes late if it does not report in time. It then has to return its leases, or gets claims instead.
        late = [(session, EVERYTHING) for session in self.leaseholders if table.is_late(session)]
        return late if late or reported else [(session, REPORT) for session in self.leaseholders]


NOBODY: Final = Writers([], [])


class DirectoryRenames:
    """The renames of directories that wait, during one leadership. Both dictionaries are by session, and then by seq."""

    def __init__(self, txn: ReadTxn, table: LeaseTable) -> None:
        self._txn = txn
        self._table = table
        self._awaited: dict[int, dict[int, set[int]]] = {}
        self._failed: dict[int, set[int]] = {}  # kept after the refusal, because the client may not get it, and ask again

    def writers(self, stream: Stream, request: meta_pb2.Request) -> Writers:
        """Find and record the sessions for which a rename must wait."""
        if request.seq in self._failed.get(stream.session, ()) or not (tops := self._directories(stream.session, request)):
            return NOBODY
        leaseholders = [session for session in self._table.leaseholders_in(stream.volume, tops) if session != stream.session]
        claimants = [session for session in self._table.claims.sessions_in(stream.volume, tops) if session != stream.session]
        self._awaited.setdefault(stream.session, {})[request.seq] = {*leaseholders, *claimants}
        return Writers(leaseholders, claimants)

    def _directories(self, session: int, request: meta_pb2.Request) -> list[int]:
        with contextlib.suppress(CorruptState):  # applying the request will report the corruption
            if machine.find_result(self._txn, session, request.seq) is None:  # or it is resent, and only fetches its result
                inodes = [entry.ino for entry in footprint.entries(self._txn, "rename", request.rename)]
                return [inode.ino for inode in footprint.find_all(self._txn, inodes) if inode.is_dir]
        return []

    def refusal(self, session: int, seq: int) -> FsError | None:
        """Return the error for a rename whose wait is over, or None if it may be logged."""
        self._awaited.get(session, {}).pop(seq, None)
        return FsError(errno.EIO, _INCOMPLETE) if seq in self._failed.get(session, ()) else None

    def drop_session(self, session: int) -> None:
        """Fail the renames that wait for a session that ends. Call this while the table still has its leases and claims."""
        self._awaited.pop(session, None)
        self._failed.pop(session, None)
        if not (self._table.count(session) or self._table.claims.of_session(session)):
            return
        for requester, renames in self._awaited.items():
            for seq in [seq for seq, writers in renames.items() if session in writers]:
                self._failed.setdefault(requester, set()).add(seq)
