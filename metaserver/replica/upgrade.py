"""Opens a data directory that 0.4.0 has written. This release reads its state, but never applies an entry of its log.

So the state must have all entries of the log, as after a clean stop. They are then dropped, so that a node that lacks some gets
a state image instead. The first entry of a leader raises the state's format (core/cluster/formats.py).
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Generator
from pathlib import Path

from keelfs.base import pods
from keelfs.core.cluster import mirror
from keelfs.metaserver.replica import log_format
from keelfs.metaserver.store.lmdb_store import LmdbStore
from keelfs.protocol.releases import GUIDE
from keelfs.raft.errors import LogCorrupt
from keelfs.raft.log import recovery
from keelfs.raft.log.base import is_cluster_node
from keelfs.raft.log.disk import RealDisk
from keelfs.raft.log.identity import load_identity
from keelfs.raft.log.raft_log import WAL_NAME, RaftLog, RaftLogOptions
from keelfs.raft.log.record import DATA, MEMBERSHIP, LogEntry
from keelfs.raft.offline.founding import STATE_NAME


def require_clean_stop(directory: Path) -> None:
    """Check a Raft group's directory without changing it. Raises LogCorrupt, PartialMirror, StoreError, OSError."""
    if not has_old_log(directory):
        return
    disk = RealDisk()
    with contextlib.ExitStack() as stack:
        stack.callback(disk.close, disk.lock(os.fspath(directory)))
        state = stack.enter_context(contextlib.closing(LmdbStore.open(directory / STATE_NAME, create=False, readonly=True)))
        mirror.require_whole(state)
        entries = stack.enter_context(contextlib.closing(_entries(directory)))
        if not any(entry.index > state.index and entry.kind in (DATA, MEMBERSHIP) for entry in entries):
            return
    advice = "Start it with 0.4.0, stop it cleanly, and upgrade again"
    if is_cluster_node(disk, os.fspath(directory)):
        advice = (
            f"If the other nodes have a leader, {pods.replace_node()}. Otherwise start all nodes with 0.4.0, stop them "
            "cleanly and at the same time, and upgrade again"
        )
    raise LogCorrupt(
        f"the log in {directory} has entries of KeelFS 0.4.0 that are not applied, and only 0.4.0 can apply them. "
        f"Nothing was changed. {advice} ({GUIDE})"
    )


def drop_old_entries(directory: Path, state_index: int, options: RaftLogOptions) -> None:
    """Drop the log's entries if they are of 0.4.0. Call `require_clean_stop` first. Raises like RaftLog.open."""
    if has_old_log(directory) and (identity := load_identity(RealDisk(), os.fspath(directory))) is not None:
        with contextlib.closing(RaftLog.open(directory, options, identity=identity, state_index=state_index)) as raft_log:
            raft_log.drop_up_to(state_index)


def has_old_log(directory: Path) -> bool:
    """Whether a log begins with entries of 0.4.0."""
    with contextlib.suppress(LogCorrupt, OSError), contextlib.closing(_entries(directory)) as entries:
        return next((log_format.is_old(entry.payload) for entry in entries if entry.kind == DATA), False)
    return False  # opening the log reports the error


def _entries(directory: Path) -> Generator[LogEntry, None, None]:
    if (identity := load_identity(RealDisk(), os.fspath(directory))) is not None:
        yield from recovery.read_entries(RealDisk(), os.fspath(directory / WAL_NAME), identity.owner)
