"""Decides on which machines a mount may hold exclusive leases (invariant L14).

Until it is logged, a change with an early reply exists only in the memory of its mount and of the leader. So the death of the
mount's machine must neither take the leader with it, nor cost the leader its majority.

The exception is a machine with all voters and all mounts. Its power loss leaves no program that has seen the lost changes.
"""

from __future__ import annotations

from dataclasses import dataclass

from keelfs.metaserver.session.sessions import Sessions
from keelfs.raft.api import ClusterControl


@dataclass(frozen=True, slots=True)
class Machines:
    """`own` is the leader's machine. Machines are identified as in base/process_ids.py, where 0 means unknown."""

    own: int
    cluster: ClusterControl
    sessions: Sessions

    def may_lead_next(self, machine: int | None) -> bool:
        """Whether this is the machine of another voter, and not the leader's."""
        voters = self.cluster.membership.voters
        return machine != self.own and any(
            peer.machine == machine for name, peer in self.cluster.progress().items() if name in voters
        )

    def is_safe(self, machine: int | None) -> bool:
        """Whether a mount on this machine may hold exclusive leases now."""
        if not machine or not self.own:
            return False
        membership = self.cluster.membership
        others = [peer for name, peer in self.cluster.progress().items() if name in membership.voters]
        if machine != self.own:
            survivors = 1 + sum(peer.reachable and peer.machine not in (machine, 0) for peer in others)
            return survivors >= membership.quorum
        mounts = (session.machine for session in self.sessions if not session.is_stateless)
        return all(peer.machine == machine for peer in others) and all(other in (machine, None) for other in mounts)
