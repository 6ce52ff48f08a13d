"""Keeps the rename of a directory from publishing a tree that lacks another mount's files (invariant L13).

A job publishes a checkpoint of many files by renaming its directory, after all ranks have closed their files. So the rename
waits until the leaseholders below the directory have written back. If one of them is lost instead, the rename fails once.
"""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from keelfs.base.log import get_logger
from keelfs.core import footprint, keys, machine
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.lease.region import Region
from keelfs.metaserver.lease.table import EVERYTHING, REPORT, LeaseTable, RecallKey
from keelfs.metaserver.session.sessions import LiveSession
from keelfs.metaserver.session.streams import Stream
from keelfs.protos import meta_pb2

#: For this long after a leaseholder's session has ended, its job may still publish. Later, a restarted job would be refused.
LOSS_KEPT_S: Final = 60.0
_INCOMPLETE: Final = (
    "the directory was not renamed, because a mount that was writing in it is lost, and files may be missing. "
    "Check them, and then rename it again"
)

_log = get_logger(__name__)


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


@dataclass(slots=True)
class _Loss:
    """The directories in which a session may have had unsent changes when it ended."""

    session: int
    volume: int
    directories: set[int]
    client: str
    until_s: float
    blockers: set[int]  # the other sessions that had unsettled claims then, and still have them
    reported: set[int] = field(default_factory=set)  # the directories whose rename has failed once
    tickets: set[bytes] = field(default_factory=set)  # of those renames, if they have a request ID (core/receipts.py)


class _Trees:
    """The directories that a rename moves or replaces, with everything below them. Valid until the state changes."""

    def __init__(self, txn: ReadTxn, session: int, request: meta_pb2.Request) -> None:
        self._txn = txn
        self.tops: list[int] = []
        self._has_subdirectories = False
        with contextlib.suppress(CorruptState):  # applying the request will report the corruption
            if machine.find_result(txn, session, request.seq) is None:  # or it is resent, and only fetches its result
                inodes = footprint.find_all(txn, [entry.ino for entry in footprint.entries(txn, "rename", request.rename)])
                self.tops = [inode.ino for inode in inodes if inode.is_dir]
                self._has_subdirectories = any(inode.is_dir and inode.nlink != 2 for inode in inodes)
        self._region = Region(txn, self.tops)

    def among(self, directories: Collection[int]) -> Iterator[int]:
        """Yield those of the directories that are in the trees."""
        if not self._has_subdirectories:
            return (top for top in self.tops if top in directories)
        # A claim can outlast its directory, which would count as inside every region.
        return (ino for ino in filter(self._region.contains, directories) if self._txn.get(keys.inode(ino)) is not None)


class DirectoryRenames:
    """Decides on the renames of directories during one leadership. `clock` returns monotonic seconds."""

    def __init__(self, txn: ReadTxn, table: LeaseTable, clock: Callable[[], float]) -> None:
        self._txn = txn
        self._table = table
        self._clock = clock
        self._losses: list[_Loss] = []
        self._refused: dict[int, set[int]] = {}  # seqs by session, because a client may miss the refusal, and ask again

    def writers(self, stream: Stream, request: meta_pb2.Request) -> Writers:
        """Find the sessions for which a rename must wait."""
        table, trees = self._table, _Trees(self._txn, stream.session, request)
        if not trees.tops:
            return NOBODY
        leaseholders = set(table.leaseholders(stream.volume)) - {stream.session}
        claimants = set(table.claims.sessions_in(stream.volume)) - {stream.session}
        return Writers(
            [session for session in sorted(leaseholders) if any(trees.among(table.directories_of(session)))],
            [session for session in sorted(claimants) if any(trees.among(table.claims.of_session(session)))],
        )

    def refusal(self, stream: Stream, request: meta_pb2.Request) -> FsError | None:
        """Return the error for a rename whose wait is over, or None if it may be logged."""
        # A session that has woken sends its journal before its rename.
        if losses := [loss for loss in self._remaining() if loss.volume == stream.volume and loss.session != stream.session]:
            trees = _Trees(self._txn, stream.session, request)
            for loss in losses:
                # All attempts with one request ID must fail. The refusal gets its receipt only later, if at all, so another
                # attempt could otherwise succeed, and nobody would hear of the loss.
                is_unreported = not loss.reported.issuperset(trees.tops) or request.ticket in loss.tickets
                if is_unreported and any(trees.among(loss.directories)):
                    _log.warning(_INCOMPLETE, directory=trees.tops[0], lost_mount=loss.client)
                    loss.reported.update(trees.tops)
                    if request.ticket:
                        loss.tickets.add(request.ticket)
                    self._refused.setdefault(stream.session, set()).add(request.seq)
        return FsError(errno.EIO, _INCOMPLETE) if request.seq in self._refused.get(stream.session, ()) else None

    def drop_session(self, session: LiveSession) -> None:
        """Record the end of a session. Call this while the table still has its leases and claims."""
        self._refused.pop(session.id, None)
        table = self._table
        # A lease in the trash allows only removals, and the rename that restores its directory needs none of them.
        leased = [ino for ino in table.directories_of(session.id) if (lease := table.get(ino)) and not lease.in_trash]
        if directories := {*leased, *table.claims.of_session(session.id)}:
            until_s = self._clock() + LOSS_KEPT_S
            blockers = set(table.claims.sessions_in(session.volume)) - {session.id}
            self._losses.append(_Loss(session.id, session.volume, directories, session.client, until_s, blockers))

    def forget_old_losses(self) -> None:
        now_s = self._clock()
        for loss in self._losses:
            # The publisher may be waiting for another lost mount. Later ones do not count, or losses would never be forgotten
            # while nodes keep dying.
            if loss.blockers:
                loss.blockers.intersection_update(self._table.claims.sessions_in(loss.volume))
                loss.until_s = now_s + LOSS_KEPT_S
        self._losses = [loss for loss in self._remaining() if now_s < loss.until_s]

    def _remaining(self) -> list[_Loss]:
        """Return the losses without those whose sessions have woken and written back."""
        return [loss for loss in self._losses if not self._table.is_up_to_date(loss.session)]
