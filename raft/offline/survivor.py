"""Turns a surviving node into a one-node cluster, after a majority was permanently lost. Offline, and dangerous.

The survivor's data becomes authoritative. Acknowledged entries that it never received are lost, and unacknowledged entries in
its log take effect. Rules:

- The cluster first gets a new ID, so that old nodes that come back cannot connect to the survivor. Otherwise one cluster could
  have two leaders. The old nodes must be wiped and added again.
- Then a membership with only this node is appended to its log, in a term in which it has voted for itself. The log now looks as
  if the other nodes had been removed normally, and ordinary Raft applies from there on.
- A crash in between leaves a node that cannot elect a leader. Repeating the operation completes it.

The caller chooses the survivor, from the results of `read_survivor`. The best one has the highest last term and, among those,
the longest log.
"""

from __future__ import annotations

import errno
import json
import os
import uuid
from dataclasses import asdict, dataclass, replace

from keelfs.raft import membership as members
from keelfs.raft.errors import Refused
from keelfs.raft.log import identity as identities
from keelfs.raft.log.atomic_file import replace as replace_file
from keelfs.raft.log.disk import Disk
from keelfs.raft.log.identity import NodeIdentity
from keelfs.raft.log.raft_log import RaftLog
from keelfs.raft.log.record import DATA, MEMBERSHIP, LogEntry
from keelfs.raft.membership import Membership
from keelfs.raft.offline import diverged


@dataclass(frozen=True, slots=True)
class Survivor:
    """What a survivor's directory holds."""

    identity: NodeIdentity
    membership: Membership  # the newest membership that it knows
    name: str  # the survivor's name in that membership
    term: int
    first_index: int
    last_index: int
    last_term: int
    state_index: int


def read_survivor(disk: Disk, directory: str, state_index: int) -> Survivor:
    """Read the identity, the membership and the log position of a stopped node.

    Raises Refused (EINVAL if it is not a cluster member), LogCorrupt, Stopped, and OSError (EBUSY if it is running).
    """
    identity = _identity(disk, directory)
    raft_log = RaftLog.open(directory, disk=disk, identity=identity, state_index=state_index)
    try:
        return _describe(raft_log, identity, directory, state_index)
    finally:
        raft_log.close()


def make_alone(disk: Disk, directory: str, state_index: int, *, first: bytes = b"") -> tuple[Survivor, Survivor]:
    """Turn the node into a one-node cluster, and return its description before and after.

    `first` is the payload of an entry that the new cluster applies before it serves clients. Raises the same errors as
    `read_survivor`, and Refused(ENOSPC).
    """
    before = read_survivor(disk, directory, state_index)
    new_identity = replace(before.identity, cluster_id=str(uuid.uuid4()))
    replace_file(disk, directory, identities.FILE_NAME, json.dumps(asdict(new_identity), indent=1).encode() + b"\n")
    raft_log = RaftLog.open(directory, disk=disk, identity=new_identity, state_index=state_index)
    try:
        own_member = raft_log.membership.get(before.name)
        assert own_member is not None
        term = raft_log.term + 1
        raft_log.save_vote(term, before.name)
        if first:
            raft_log.append([LogEntry(raft_log.last_index + 1, term, first, DATA)])
        index = raft_log.last_index + 1
        raft_log.append([LogEntry(index, term, members.encode(members.initial(own_member)), MEMBERSHIP)])
        raft_log.sync()
        return before, _describe(raft_log, new_identity, directory, state_index)
    finally:
        raft_log.close()


def _identity(disk: Disk, directory: str) -> NodeIdentity:
    identity = identities.load_identity(disk, directory) if os.path.isdir(directory) else None
    if identity is None:
        raise Refused(errno.EINVAL, f"{directory} is not the data directory of a node")
    diverged.require_unmarked(disk, directory)
    return identity


def _describe(raft_log: RaftLog, identity: NodeIdentity, directory: str, state_index: int) -> Survivor:
    membership = raft_log.membership
    if membership.is_single:
        raise Refused(errno.EINVAL, f"{directory} belongs to a single server, which needs no other node; just start it")
    own_member = next((member for member in membership.members if member.incarnation == identity.node_id), None)
    if own_member is None:
        raise Refused(errno.EINVAL, f"{directory} belongs to no member of its cluster: it was never added, or it was removed")
    return Survivor(
        identity=identity,
        membership=membership,
        name=own_member.name,
        term=raft_log.term,
        first_index=raft_log.first_index,
        last_index=raft_log.last_index,
        last_term=raft_log.last_term,
        state_index=state_index,
    )
