"""Finds the directory that a grant's path names now, to compare it with the grant's binding (access/binding.py)."""

from __future__ import annotations

from typing import NamedTuple

from keelfs.base.paced import paced
from keelfs.core import reads
from keelfs.core.access.grant import ALL_VOLUMES, Grant, Role, components
from keelfs.core.cluster import catalog, moves
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.model import Inode, Volume
from keelfs.core.paging import Paged
from keelfs.core.snapshots import catalog as snapshots
from keelfs.core.snapshots import namespace
from keelfs.core.snapshots.namespace import WithSnapshots
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.access import binding
from keelfs.metaserver.access.subtree import is_leftover_snapshot_at


class Found(NamedTuple):
    volume: Volume
    directory: Inode

    @property
    def binding(self) -> str:
        return binding.to(self.directory.ino, self.directory.btime_ns)


def has_directory(grant: Grant) -> bool:
    """Whether the grant is for a single directory."""
    return grant.role is Role.MOUNT and grant.volume != ALL_VOLUMES


def is_decided_here(txn: ReadTxn, grant: Grant) -> bool:
    """Whether this Raft group can tell if the grant's directory exists."""
    try:
        if not has_directory(grant) or catalog.home(txn, grant.volume) != catalog.own_group(txn):
            return False
        return not moves.by_name(txn, grant.volume).is_frozen and not reads.volume_by_name(txn, grant.volume).loading
    except FsError:  # there is no such volume
        return True
    except CorruptState:
        return False


def find(txn: WithSnapshots, grant: Grant) -> Found | None:
    """Return the directory at the grant's path, if any. Raises CorruptState."""
    try:
        volume = reads.volume_by_name(txn, grant.volume)
        directory = reads.resolve(txn, volume.root, grant.path) if volume.is_live else None
    except FsError:
        return None
    return Found(volume, directory) if directory is not None and directory.is_dir else None


async def find_also_leftover(txn: WithSnapshots, grant: Grant) -> Found | None:
    """Like `find`, but the path may name a snapshot of a removed directory. That takes a search. Raises CorruptState."""
    if (found := find(txn, grant)) is not None or components(grant.path)[-2:-1] != [namespace.NAME]:
        return found
    try:
        volume = reads.volume_by_name(txn, grant.volume)
        async for number in paced(snapshots.numbers(Paged(txn), volume.id)):
            snapshot = snapshots.by_number(txn, volume.id, number)
            if snapshot is not None and is_leftover_snapshot_at(txn, snapshot, grant.path):
                return Found(volume, reads.getattr(txn, namespace.root_of(snapshot)))
    except FsError:
        return None
    return None
