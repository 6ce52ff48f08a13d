"""The state of a cluster, as reported by each of its nodes.

Every member is asked directly, in parallel, with a short deadline: one node's report about another is unreliable, and the nodes
of an unhealthy cluster may disagree. Rules:
- The members are those that the leader names, or without a leader those of the answer with the highest term.
- A node is the leader when it says so and no other node that answers claims to lead in a higher term.
- A node is known by its incarnation, at whichever address it answers.

`look` asks the nodes of one Raft group, and `look_at_groups` those of all. health.py judges the result.
"""

from __future__ import annotations

import contextlib
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final, NamedTuple

from keelfs.admin.node import all_groups, certificate_use, protection
from keelfs.admin.node.protection import GroupBackups, VolumeProtection
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.core.cluster.catalog import FIRST
from keelfs.protos import admin_pb2, changelog_pb2

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence
    from contextlib import AbstractContextManager

    from keelfs.admin_client import AdminClient

DEADLINE_S: Final = 3.0
_THREADS: Final = 16
_ROUNDS_MAX: Final = 3


@dataclass(frozen=True, slots=True)
class NodeView:
    """One member. If it does not answer, its indexes are 0 and its texts empty, and `why` has the reason."""

    name: str
    incarnation: str
    client: str
    admin: str
    peer: str
    voter: bool
    answers: bool
    why: str
    reachable: bool  # reported by the leader; False without a leader
    lag: int | None  # the leader's entries that it has not applied yet; None without a leader
    role: str
    term: int
    leader: str
    index_applied: int
    index_committed: int
    index_last: int
    read_only: bool
    read_only_reason: str
    version: str
    format: int
    format_newest: int
    node_id: str
    certificate_expires_s: int
    certificate_expiring: bool


#: The fields that are in its MemberStatus, and those in its StatusReply.
_MEMBER: Final = ("name", "incarnation", "client", "admin", "peer", "voter")
_STATUS: Final = (
    *("role", "term", "leader", "index_applied", "index_committed", "index_last"),
    *("read_only", "read_only_reason", "node_id", "certificate_expires_s", "certificate_expiring"),
    *("version", "format", "format_newest"),
)


@dataclass(frozen=True, slots=True)
class ClusterView:
    """The state of one Raft group. It has no `nodes` if none of them answers."""

    cluster_id: str
    leader: str  # "": no leader answers
    term: int
    nodes: tuple[NodeView, ...]
    damaged: tuple[str, ...] = ()  # volumes in quarantine
    backups: GroupBackups | None = None  # None without a leader, and at a mirror
    cas: tuple[certificate_use.CaUse, ...] = ()
    statuses: Mapping[str, admin_pb2.StatusReply] = field(default_factory=dict)  # of the members that answer, by name
    clocks_ahead_s: Mapping[str, float] = field(default_factory=dict)  # of this machine's clock
    stores_lost: tuple[str, ...] = ()  # why these volumes accept no writes
    group: int = 0  # 0 in a cluster with one
    catalog_behind_ms: int = 0
    mirrors: tuple[changelog_pb2.KnownMirror, ...] = ()  # that follow this group; without a leader, as last logged
    others: tuple[ClusterView, ...] = ()  # in the first group's view from `look_at_groups`
    listed: tuple[admin_pb2.RaftGroup, ...] = ()  # the same: all groups, with their addresses
    silent_at: tuple[str, ...] = ()  # the addresses of a group without `nodes`
    moved: tuple[str, ...] = ()  # nodes that the cluster knows at other addresses than those in `nodes`

    @property
    def groups(self) -> tuple[ClusterView, ...]:
        """The view of each Raft group by itself."""
        return (replace(self, others=()), *self.others)

    def status_of(self, name: str) -> admin_pb2.StatusReply:
        """A node's own status; an empty one if it does not answer."""
        return self.statuses.get(name, admin_pb2.StatusReply())

    @property
    def every_backup(self) -> tuple[VolumeProtection, ...]:
        each = [protection.of_volumes(one.backups, one.mirrors) for one in self.groups if one.backups is not None]
        return tuple([volume for volumes in each for volume in volumes])

    @property
    def leader_first(self) -> list[str]:
        """The admin addresses. Asking a silent node first would cost a long timeout."""
        ranked = sorted(self.nodes, key=lambda node: (not node.answers, node.name != self.leader))
        return [node.admin for node in ranked]

    @property
    def with_leaders(self) -> list[admin_pb2.RaftGroup]:
        """Those of `listed` that have a leader, each with that one's admin address."""
        led = {one.group: one.leader_first[:1] for one in self.groups if one.leader}
        return [
            admin_pb2.RaftGroup(number=one.number, client=one.client, admin=led[one.number])
            for one in self.listed
            if one.number in led
        ]

    @property
    def voters(self) -> tuple[NodeView, ...]:
        return tuple(node for node in self.nodes if node.voter)

    @property
    def quorum(self) -> int:
        """The number of voters that a majority needs."""
        return len(self.voters) // 2 + 1

    @property
    def together(self) -> int:
        """The number of voters that the leader reaches, including itself."""
        return sum(node.reachable for node in self.voters) if self.leader else 0


class _Answer(NamedTuple):
    address: str
    status: admin_pb2.StatusReply | None
    members: admin_pb2.MembersReply | None
    why: str = ""
    is_denied: bool = False
    at_s: float = 0.0  # when the status arrived, by this machine's clock


def silence(addresses: Sequence[str], group: int = 0) -> ClusterView:
    """The view if no node answers at these addresses."""
    return ClusterView("", "", 0, (), group=group, silent_at=tuple(addresses))


def look(addresses: Sequence[str], connect: Callable[[str], AbstractContextManager[AdminClient]]) -> ClusterView:
    """The cluster to which these administration addresses belong. Raises ClientError if no node answers; its exit code is
    DENIED if the credentials were refused."""
    with ThreadPoolExecutor(_THREADS, "look") as pool:

        def ask(wanted: Iterable[str]) -> dict[str, _Answer]:
            return {answer.address: answer for answer in pool.map(lambda a: _ask(a, connect), dict.fromkeys(wanted))}

        answers = ask(addresses)
        known = _told(answers)
        if known is None:
            is_denied = any(answer.is_denied for answer in answers.values())
            raise ClientError(_nobody(answers), exit_code=ExitCode.DENIED if is_denied else ExitCode.UNAVAILABLE)
        for _ in range(_ROUNDS_MAX):
            missing = {member.admin for member in known.members} - answers.keys()
            answers |= ask(sorted(missing))
            known = _told(answers) or known  # a node of the second round may be the leader, and name further members
    return _view(known, answers)


def look_at_groups(
    addresses: Sequence[str],
    connect: Callable[[str], AbstractContextManager[AdminClient]],
    known: Sequence[admin_pb2.RaftGroup] = (),
) -> ClusterView:
    """The view of all Raft groups. `known`: `listed` of an earlier view. Raises ClientError if no group answers."""
    try:
        asked = look(addresses, connect)
    except ClientError as error:
        if error.exit_code == ExitCode.DENIED or not (listed := all_groups.find_others(addresses, connect, known)):
            raise
        asked = silence(addresses, FIRST)
    else:
        answering = [node.admin for node in asked.nodes if node.answers]
        if not asked.group or not (listed := all_groups.find(answering, connect, known) or list(known)):
            return asked

    def of_group(one: admin_pb2.RaftGroup) -> ClusterView:
        if one.number == asked.group and (asked.nodes or set(one.admin) <= set(addresses)):
            return asked
        with contextlib.suppress(ClientError):
            if (view := look(one.admin, connect)).group == one.number:
                return view
        return silence(one.admin, one.number)

    with ThreadPoolExecutor(len(listed), "groups") as pool:
        first, *others = pool.map(of_group, listed)
    return replace(first, others=tuple(others), listed=tuple(listed))


def _ask(address: str, connect: Callable[[str], AbstractContextManager[AdminClient]]) -> _Answer:
    try:
        with connect(address) as node:
            status, at_s = node.status(brief=True), time.time()
            return _Answer(address, status, node.members(), at_s=at_s)
    except ClientError as error:
        return _Answer(address, None, None, str(error), error.exit_code == ExitCode.DENIED)


def _told(answers: dict[str, _Answer]) -> admin_pb2.MembersReply | None:
    """The leader's reply, or else the one with the highest term, from the cluster of the first answer."""
    replies = [reply for answer in answers.values() if (reply := answer.members) is not None]
    same = [reply for reply in replies if reply.cluster_id == replies[0].cluster_id]
    return max(same, key=lambda reply: (reply.term, reply.leader == reply.name, reply.name), default=None)


def _nobody(answers: dict[str, _Answer]) -> str:
    whys = dict.fromkeys(answer.why for answer in answers.values())
    return "; ".join(whys)


def _view(known: admin_pb2.MembersReply, answers: dict[str, _Answer]) -> ClusterView:
    leads = known.leader == known.name and bool(known.leader)
    nodes = [_node(known.cluster_id, one, _answer_of(one, known, answers), leads) for one in known.members]
    moved = [
        n.name for n, m in zip(nodes, known.members, strict=True) if (n.peer, n.client, n.admin) != (m.peer, m.client, m.admin)
    ]
    nodes.sort(key=lambda node: node.name)
    asked = next((one.status for one in answers.values() if one.members is known), None)
    backups = protection.of_status(asked) if asked is not None else None
    ours = [one.status for one in answers.values() if one.status is not None and one.status.cluster_id == known.cluster_id]
    damaged = sorted({one.volume for status in ours for one in status.quarantines})
    leader, cas = known.leader if leads else "", certificate_use.of_nodes(ours)
    timed = [(one.status, one.at_s) for one in answers.values() if one.status is not None and one.status in ours]
    ahead_s = {status.name: status.time_ns / 1e9 - at_s for status, at_s in timed if status.time_ns}
    own = {member.name: _answer_of(member, known, answers) for member in known.members}
    statuses = {name: answer.status for name, answer in own.items() if answer and answer.status and answer.status in ours}
    view = ClusterView(known.cluster_id, leader, known.term, tuple(nodes), tuple(damaged), backups, cas, statuses, ahead_s)
    view = replace(view, moved=tuple(moved))
    if asked is None:
        return view
    view = replace(view, stores_lost=tuple(asked.stores_lost), mirrors=tuple(asked.mirrors))
    return replace(view, group=asked.group, catalog_behind_ms=asked.catalog_behind_ms)


def _answer_of(member: admin_pb2.MemberStatus, known: admin_pb2.MembersReply, answers: dict[str, _Answer]) -> _Answer | None:
    """The member's own answer, or else that at its address, unless another member has moved there."""
    ours = {one.status.node_id: one for one in answers.values() if one.status and one.status.cluster_id == known.cluster_id}
    if member.incarnation in ours:
        return ours[member.incarnation]
    there = answers.get(member.admin)
    if there is not None and there.status is not None and any(ours.get(one.incarnation) is there for one in known.members):
        return _Answer(member.admin, None, None, f"node {there.status.name} has this address now")
    return there


def _node(cluster_id: str, member: admin_pb2.MemberStatus, answer: _Answer | None, led: bool) -> NodeView:
    status = admin_pb2.StatusReply()
    answers, why = False, answer.why if answer is not None else ""
    if answer is not None and answer.status is not None:
        if answers := answer.status.cluster_id == cluster_id:
            status = answer.status
        else:
            why = f"a node of another cluster, {answer.status.cluster_id}, has this address"
    told = {name: getattr(member, name) for name in _MEMBER} | {name: getattr(status, name) for name in _STATUS}
    if answer is not None and answer.members is not None and answer.members.own.peer and status.node_id == member.incarnation:
        told |= {name: getattr(answer.members.own, name) for name in ("peer", "client", "admin")}
    # A node that was away gets the log in seconds, but may need minutes to apply it, and cannot serve until then.
    lag = member.lag + max(status.index_committed - status.index_applied, 0)
    return NodeView(**told, answers=answers, why=why, reachable=led and member.reachable, lag=lag if led else None)
