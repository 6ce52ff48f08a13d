"""Makes one survivor's directory a cluster of one, after a majority was lost for good. Offline, and dangerous.

The survivor's data becomes the truth. Acknowledged entries that it never received are lost; entries that it has and that were
never acknowledged take effect. Rules:
- The cluster gets a new id first. If the other old nodes come back, they form a separate cluster, and neither hears the other:
  otherwise both could elect a leader. The old nodes must be wiped and added again.
- Then a membership of this node alone is appended to its log, in a term in which it has voted for itself. The node would have
  found the same if the others had been removed; everything after that is normal Raft.
- A crash in between leaves a node that cannot elect a leader; repeating the operation completes it.

Not here: which survivor is the best. `look` returns what decides it: the log with the highest last term, and of those the
longest.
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
    name: str  # its own name in it
    term: int
    first_index: int
    last_index: int
    last_term: int
    state_index: int


def look(disk: Disk, directory: str, state_index: int) -> Survivor:
    """Read the survivor's data. Raises Refused (EINVAL: no member of a cluster), LogCorrupt, Stopped, OSError (EBUSY: it
    runs).
    """
    identity = _identity(disk, directory)
    raft_log = RaftLog.open(directory, disk=disk, identity=identity, state_index=state_index)
    try:
        return _describe(raft_log, identity, directory, state_index)
    finally:
        raft_log.close()


def make_alone(disk: Disk, directory: str, state_index: int, *, first: bytes = b"") -> tuple[Survivor, Survivor]:
    """Make it a cluster of one; returns its data before and after. `first`: an entry that the new cluster applies before it
    serves. Errors as for `look`, and Refused(ENOSPC)."""
    was = look(disk, directory, state_index)
    fresh = replace(was.identity, cluster_id=str(uuid.uuid4()))
    replace_file(disk, directory, identities.FILE_NAME, json.dumps(asdict(fresh), indent=1).encode() + b"\n")
    raft_log = RaftLog.open(directory, disk=disk, identity=fresh, state_index=state_index)
    try:
        own = raft_log.membership.get(was.name)
        assert own is not None
        term = raft_log.term + 1
        raft_log.save_vote(term, was.name)
        if first:
            raft_log.append([LogEntry(raft_log.last_index + 1, term, first, DATA)])
        index = raft_log.last_index + 1
        raft_log.append([LogEntry(index, term, members.encode(members.initial(own)), MEMBERSHIP)])
        raft_log.sync()
        return was, _describe(raft_log, fresh, directory, state_index)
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
    own = next((member for member in membership.members if member.incarnation == identity.node_id), None)
    if own is None:
        raise Refused(errno.EINVAL, f"{directory} belongs to no member of its cluster: it was never added, or it was removed")
    return Survivor(
        identity=identity,
        membership=membership,
        name=own.name,
        term=raft_log.term,
        first_index=raft_log.first_index,
        last_index=raft_log.last_index,
        last_term=raft_log.last_term,
        state_index=state_index,
    )
