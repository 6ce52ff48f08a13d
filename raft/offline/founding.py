"""Prepares a directory for a cluster: the first node founds it, every other node joins. Offline.

Rules:
- The file `base`, which holds the membership, is written last. Until then, founding and joining can be repeated after a crash.
- A single server founds its cluster when it first starts. Only a single server's directory can be founded a second time, which
  gives the server a name and addresses, so that other nodes can join. The server keeps its state, its identity, and the log
  entries that the state lacks. If the state holds all entries, the log is dropped, so that new nodes receive a state image
  instead of replaying the history.
- A joining node must start empty, because existing data would not be part of the cluster's history.

Not here: how the cluster adds the new node (membership.add, by an entry of the log).
"""

from __future__ import annotations

import errno
import os
import uuid
from collections.abc import Callable

from keelfs.raft import membership as members
from keelfs.raft.errors import LogCorrupt, Refused
from keelfs.raft.log import identity as identities
from keelfs.raft.log.base import BaseFile, LogBase
from keelfs.raft.log.disk import Disk
from keelfs.raft.log.hard_state import HardState, HardStateFile
from keelfs.raft.log.identity import NodeIdentity
from keelfs.raft.log.raft_log import WAL_NAME
from keelfs.raft.log.reserve import Reserve
from keelfs.raft.log.spares import Housekeeper
from keelfs.raft.log.wal import Wal, WalOptions
from keelfs.raft.membership import Member, Membership

FIRST_TERM = 1
STATE_NAME = "state"  # the state machine's directory


def found_cluster(
    disk: Disk,
    directory: str,
    member: Member,
    *,
    state_index: int = 0,
    state_term: int = FIRST_TERM,
    options: WalOptions | None = None,
    housekeeper: Housekeeper | None = None,
) -> Membership:
    """Make the directory the first node of a cluster whose only member is `member`, and return the membership.

    If the directory has a state but no log, as after a restore, `state_index` and `state_term` identify the state's last entry.
    Raises Refused (EEXIST if it already belongs to a cluster, or EINVAL), LogCorrupt, Stopped, and OSError (EBUSY if a server
    is running on it).
    """
    disk.make_directory(directory)
    lock_fd = disk.lock(directory)
    try:
        identity = identities.load_or_create(disk, directory)
        if member.incarnation != identity.node_id:
            raise Refused(errno.EINVAL, f"{directory} is the disk {identity.node_id}, not {member.incarnation}")
        membership = members.initial(member)
        reserve = Reserve(disk, directory)
        base = BaseFile(disk, directory, reserve)
        if base.exists and not base.value.membership.is_single:
            raise Refused(errno.EEXIST, f"{directory} belongs to a cluster already")
        wal = Wal.open(os.path.join(directory, WAL_NAME), options, disk=disk, owner=identity.owner, housekeeper=housekeeper)
        try:
            if not base.exists and wal.first_index <= wal.last_index:
                raise LogCorrupt(
                    f"{directory} has a log, but the file `base` with the members of its cluster is missing: it was lost, or "
                    "a development version wrote this directory. Bring the file back, or use `keelfs backup restore`"
                )
            term = _prepare_log(wal, state_index, state_term)
        finally:
            wal.close()
        # This node has written all entries of this term, as its leader. So record that it voted for itself.
        hard_state = HardStateFile(disk, directory, reserve=reserve)
        if hard_state.state.term <= term:
            hard_state.save(HardState(term, member.name))
        base.save(LogBase(membership))
        return membership
    finally:
        disk.close(lock_fd)


def _prepare_log(wal: Wal, state_index: int, state_term: int) -> int:
    """Prepare the log; returns the term in which the cluster begins."""
    if wal.last_index == 0 and state_index:
        wal.reset(state_index, state_term)
    elif wal.first_index <= wal.last_index == state_index:
        wal.reset(state_index, wal.term_at(state_index))
    return max(wal.term_at(wal.last_index), FIRST_TERM)


def join_cluster(disk: Disk, directory: str, cluster_id: str, new_uuid: Callable[[], uuid.UUID] = uuid.uuid4) -> NodeIdentity:
    """Prepare an empty directory for a new node of this cluster, and return the node's identity.

    Its `node_id` identifies this disk, and becomes `Member.incarnation` when the node is added.

    May be repeated until the node is started. Raises Refused (EINVAL: no cluster id; EEXIST: the directory has a log, a state
    or another cluster's identity), LogCorrupt, Stopped, OSError (EBUSY: a server runs on it).
    """
    try:
        cluster_id = str(uuid.UUID(cluster_id))
    except ValueError:
        raise Refused(errno.EINVAL, f"{cluster_id[:64]!r} is not a cluster ID") from None
    disk.make_directory(directory)
    lock_fd = disk.lock(directory)
    try:
        identity = identities.load_identity(disk, directory)
        if identity is not None and identity.cluster_id != cluster_id:
            raise Refused(errno.EEXIST, f"{directory} belongs to cluster {identity.cluster_id}; use an empty directory")
        if _has_log_or_state(disk, directory):
            raise Refused(errno.EEXIST, f"{directory} has a log or a state; a new node needs an empty directory")
        reserve = Reserve(disk, directory)
        base = BaseFile(disk, directory, reserve)
        if base.value != LogBase():
            raise Refused(errno.EEXIST, f"{directory} is a member of the cluster already")
        if identity is None:
            identity = identities.create(disk, directory, cluster_id, new_uuid)
        HardStateFile(disk, directory, must_exist=base.exists, reserve=reserve)
        if not base.exists:
            base.save(LogBase())
        return identity
    finally:
        disk.close(lock_fd)


def _has_log_or_state(disk: Disk, directory: str) -> bool:
    return not {WAL_NAME, STATE_NAME}.isdisjoint(disk.list(directory))
