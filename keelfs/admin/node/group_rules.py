"""Which nodes a Raft group should have, and which of them should lead. Pure; group_keeper.py acts on it.

Members
- A group without `nodes` has the members of the first group, with their roles there. So has a group none of whose `nodes` is a
  member, as in a restored cluster. Otherwise its `nodes` are its voters.
- A node that has left the cluster is removed when it has also been unreachable for DEPARTED_S. `cluster remove` normally does
  that before. The delay is for a first group that was restored, and gets its nodes back one by one.
- Any other member is removed only when all wanted voters vote and are reachable. So a group never has fewer working voters than
  the operator has asked for, unless it had before.

Leaders
- The preferred leader of group N is the Nth of its voters by name, counted round.
- Another leader hands over when the preferred one has been reachable, fit and caught up for STEADY_S. That time doubles with
  each attempt, so that a node that fails again and again gets few.
- A leader that an operator has chosen keeps the group for CHOSEN_S.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from keelfs.admin.node.cluster_view import LAG_MAX
from keelfs.admin.node.joining import CLOSE, find
from keelfs.base.retry import RetryPolicy
from keelfs.core.cluster.catalog import FIRST
from keelfs.metaserver.groups.addresses import shifted

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from keelfs.protos import admin_pb2
    from keelfs.raft.membership import Member

STEADY_S: Final = 10.0
CHOSEN_S: Final = 900.0
DEPARTED_S: Final = 3600.0
_STEADY: Final = RetryPolicy(STEADY_S, CHOSEN_S)


def wanted(nodes: Sequence[str], first: Mapping[str, bool]) -> Mapping[str, bool]:
    """The members of a group with these `nodes`, and whether each votes. `first`: the same of the first group."""
    return {name: True for name in nodes if name in first} or first


def surplus(nodes: Sequence[str], first: Mapping[str, bool], led: admin_pb2.MembersReply) -> str:
    """A node of the cluster to remove from the group now, or "". `led`: the members as the group's leader sees them. A voter
    that should not vote is removed too, and joins again as a learner."""
    members = wanted(nodes, first)
    working = {one.name for one in led.members if one.voter and one.reachable and one.lag <= CLOSE}
    is_complete = working >= {*nodes, *(name for name, votes in members.items() if votes)}
    for one in sorted(led.members, key=lambda one: one.name == led.leader):
        if is_complete and one.name in first and (one.name not in members or one.voter > members[one.name]):
            return one.name
    return ""


def moved(group: int, first: Sequence[Member], seen: admin_pb2.MembersReply) -> dict[str, str]:
    """The peer addresses of the group's unreachable members that the first group knows at another address."""
    there = {one.name: shifted(one.peer, FIRST, group) for one in first}
    return {
        one.name: there[one.name] for one in seen.members if not one.reachable and there.get(one.name, one.peer) != one.peer
    }


def counts(name: str, led: admin_pb2.MembersReply) -> bool:
    """Whether the node counts for the group's majority, as its leader sees it."""
    one = find(led, name)
    return one is not None and one.voter and one.reachable and one.lag <= LAG_MAX and not one.HasField("image")


class Departures:
    """The members of one group that have left the cluster, as its leader sees them. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._since_s: dict[str, float] = {}

    def due(self, first: Mapping[str, bool], reply: admin_pb2.MembersReply, now_s: float) -> str:
        """One to remove now, or "". Call it every second or so, also while another node leads."""
        gone = [one.name for one in reply.members if reply.leader == reply.name and one.name not in first and not one.reachable]
        self._since_s = {name: self._since_s.get(name, now_s) for name in gone}
        return next((name for name in gone if now_s - self._since_s[name] >= DEPARTED_S), "")


def preferred(group: int, reply: admin_pb2.MembersReply) -> str:
    """The node that should lead; "" if no voter is known."""
    voters = sorted(one.name for one in reply.members if one.voter)
    return voters[(group - 1) % len(voters)] if voters else ""


class LeaderHandover:
    """Decides when this node gives the leadership of one group to the preferred node. Times are monotonic seconds."""

    def __init__(self, group: int) -> None:
        self._group = group
        self._preferred = ""
        self._steady_since_s: float | None = None
        self._attempts = 0
        self._attempt_s = 0.0

    def due(self, reply: admin_pb2.MembersReply, now_s: float) -> admin_pb2.MemberStatus | None:
        """The node to hand over to now. Call it every second or so, with the members as this node sees them."""
        before, self._preferred = self._preferred, preferred(self._group, reply)
        if before != self._preferred:
            self._steady_since_s, self._attempts = None, 0
        if reply.leader != reply.name:
            self._steady_since_s = None
            return None
        heir = find(reply, self._preferred)
        if heir is None or heir.name == reply.name or not counts(heir.name, reply) or heir.lag > CLOSE or heir.unfit:
            self._steady_since_s = None
            return None
        if now_s - self._attempt_s > 2 * CHOSEN_S:
            self._attempts = 0
        if self._steady_since_s is None:
            self._steady_since_s = now_s
        if now_s - self._steady_since_s < (CHOSEN_S if reply.chosen else _STEADY.delay_s(self._attempts)):
            return None
        self._steady_since_s, self._attempts, self._attempt_s = None, self._attempts + 1, now_s
        return heir
