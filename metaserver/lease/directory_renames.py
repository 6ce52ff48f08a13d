"""Keeps the rename of a directory from publishing a tree that lacks another mount's files (invariant L13).

A job publishes a checkpoint of many files by renaming its directory, after all ranks have closed their files. So the rename
waits until the leaseholders below the directory have written back. If changes there are lost instead (losses.py), the rename
fails once.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable, Iterator
from typing import Final, NamedTuple

from keelfs.base.log import get_logger
from keelfs.core import footprint, keys, lost_changes, machine
from keelfs.core.entry import Incomplete, Item, NoteLostChanges, ReceiveVolume, Rename, Repair, Result, SetAttrValid
from keelfs.core.errors import CorruptState
from keelfs.core.inode import acl
from keelfs.core.space import quotas
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.lease.region import Region
from keelfs.metaserver.lease.table import EVERYTHING, REPORT, LeaseTable, RecallKey
from keelfs.metaserver.replica.observers import Handlers
from keelfs.metaserver.session.streams import Stream
from keelfs.protos import meta_pb2

_INCOMPLETE: Final = (
    "the directory was not renamed, because a mount that was writing in it is lost, and files may be missing. "
    "Check them, and then rename it again"
)

_PERMISSIONS: Final = SetAttrValid.MODE | SetAttrValid.UID | SetAttrValid.GID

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
    """Decides on the renames of directories during one leadership."""

    def __init__(self, txn: ReadTxn, table: LeaseTable) -> None:
        self._txn = txn
        self._table = table
        # By volume: all directories that have a recorded one in their tree, and perhaps some that no longer do. A record may
        # have 80,000 directories and lasts for a day, so the renames of other trees must not search it.
        self._suspects: dict[int, set[int]] = {}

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

    def removers(self, stream: Stream, request: meta_pb2.Request) -> Writers:
        """Find the leaseholders that must write back before a change of permissions may open up a directory.

        A removal stores what the directories above it demand at the moment when it is logged (core/tree/old_places.py).
        """
        if request.HasField("setattr"):
            ino = request.setattr.ino if request.setattr.valid & _PERMISSIONS else 0
        else:
            change = request.setxattr if request.HasField("setxattr") else request.removexattr
            ino = change.ino if change.name == acl.ACCESS else 0
        with contextlib.suppress(CorruptState):  # applying the request will report the corruption
            inode = footprint.find(self._txn, ino)
            if inode is not None and inode.is_dir and inode.nlink > 2 and (inode.acl or inode.mode & 0o111 != 0o111):
                return Writers(sorted(set(self._table.leaseholders_in(stream.volume, (ino,))) - {stream.session}), [])
        return NOBODY

    def mark(self, stream: Stream, request: meta_pb2.Request, steady_ns: int) -> Incomplete | None:
        """Return the mark that makes a rename fail, or None if it may take effect. Call this when its wait is over."""
        txn, volume = self._txn, stream.volume
        if next(txn.scan(keys.lost_sessions(volume)), None) is None:
            self._suspects.pop(volume, None)
            return None
        tops = _Trees(txn, stream.session, request).tops
        with contextlib.suppress(CorruptState):  # fsck reports damage
            for top in tops:
                if top in self._suspects_in(volume) and (record := self._unreported(stream, top, steady_ns)) is not None:
                    _log.warning(_INCOMPLETE, directory=top, lost_mount=record.client)
                    return Incomplete(tuple(tops), _INCOMPLETE)
        return None

    def _unreported(self, stream: Stream, top: int, steady_ns: int) -> lost_changes.Record | None:
        """Find a record with a directory in the tree at `top`, for which no rename of `top` has failed yet."""
        txn, volume, region = self._txn, stream.volume, Region(self._txn, (top,))
        reported = lost_changes.reported_version(txn, volume, top)
        for record in lost_changes.records(txn, volume):
            # A session that has woken sends its journal before its rename.
            has_written_back = record.session == stream.session or self._table.is_up_to_date(record.session)
            if record.version > reported and not has_written_back and not record.has_expired(steady_ns):
                inside = filter(region.contains, lost_changes.directories(txn, volume, record.session))
                if not all(lost_changes.is_gone(txn, volume, ino) for ino in inside):
                    return record
        return None

    def _suspects_in(self, volume: int) -> set[int]:
        if volume not in self._suspects:
            recorded = [keys.number_at(key, 13) for key, _ in self._txn.scan(keys.all_lost_directories(volume))]
            self._suspects[volume] = set()
            self._suspect(volume, recorded)
        return self._suspects[volume]

    def _suspect(self, volume: int, directories: Iterable[int]) -> None:
        """Add directories and their ancestors to the volume's suspects, if those are known."""
        if (suspects := self._suspects.get(volume)) is None:
            return
        for directory in directories:
            with contextlib.suppress(CorruptState):  # the directory is gone
                for ino, _ in quotas.above(self._txn, directory):
                    if ino in suspects:
                        break
                    suspects.add(ino)

    @property
    def handlers(self) -> Handlers:
        """Keep the suspects complete."""
        return {NoteLostChanges: self._on_noted, Rename: self._on_moved, ReceiveVolume: self._reset, Repair: self._reset}

    def _on_noted(self, item: Item, _: Result) -> None:
        assert isinstance(item.op, NoteLostChanges)
        self._suspect(item.op.volume, item.op.directories)

    def _on_moved(self, _: Item, result: Result) -> None:
        for inode in (result.inode, result.other) if self._suspects else ():
            if inode is not None and inode.ino in self._suspects.get(inode.volume, ()):
                self._suspect(inode.volume, (inode.parent,))

    def _reset(self, _item: Item, _result: Result) -> None:
        self._suspects.clear()
