"""The state of a cluster, as reported by each of its nodes.

Every member is asked directly, in parallel, with a short deadline: one node's report about another is unreliable, and the nodes
of an unhealthy cluster may disagree. Rules:
- The member list comes from the leader or, without a leader, from the reply with the highest term.
- A node is the leader if it claims to be, and no other responding node claims to lead in a higher term.
- A node is identified by its incarnation, regardless of the address at which it responds.

`query_group` queries the nodes of one Raft group, and `query_all_groups` those of all. health.py judges the result.
"""

from __future__ import annotations

import contextlib
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final, NamedTuple

from keelfs.admin.node import all_groups, certificate_use, protection
from keelfs.admin.node.protection import GroupBackups, VolumeProtection
from keelfs.base import pods
from keelfs.base.addresses import hosts_of
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.resolver import is_same_address, resolver
from keelfs.core.cluster.catalog import FIRST
from keelfs.protos import admin_pb2, changelog_pb2

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from contextlib import AbstractContextManager

    from keelfs.rpc.admin_client import AdminClient

DEADLINE_S: Final = 3.0
_THREADS: Final = 16
_ROUNDS_MAX: Final = 3


@dataclass(frozen=True, slots=True)
class NodeView:
    """One member. If it does not answer, its indexes are 0 and its strings empty, and `why` has the reason."""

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


#: The fields of NodeView that are copied from a MemberStatus, and from a StatusReply.
_MEMBER_FIELDS: Final = ("name", "incarnation", "client", "admin", "peer", "voter")
_STATUS_FIELDS: Final = (
    *("role", "term", "leader", "index_applied", "index_committed", "index_last"),
    *("read_only", "read_only_reason", "node_id", "certificate_expires_s", "certificate_expiring"),
    *("version", "format", "format_newest"),
)


@dataclass(frozen=True, slots=True)
class ClusterView:
    """The state of one Raft group. It has no `nodes` if none of them answers."""

    cluster_id: str
    leader: str  # empty if no leader responds
    term: int
    nodes: tuple[NodeView, ...]
    damaged: tuple[str, ...] = ()  # volumes in quarantine
    backups: GroupBackups | None = None  # None without a leader, and at a mirror
    cas: tuple[certificate_use.CaUse, ...] = ()
    statuses: Mapping[str, admin_pb2.StatusReply] = field(default_factory=dict)  # of the members that answer, by name
    clocks_ahead_s: Mapping[str, float] = field(default_factory=dict)  # offsets from this machine's clock
    stores_lost: tuple[str, ...] = ()  # for each volume that has lost its store, why it accepts no writes
    group: int = 0  # 0 in a cluster with a single group
    catalog_behind_ms: int = 0
    mirrors: tuple[changelog_pb2.KnownMirror, ...] = ()  # this group's mirrors; without a leader, as last logged
    others: tuple[ClusterView, ...] = ()  # the other groups; set by `query_all_groups` in the first group's view
    listed: tuple[admin_pb2.RaftGroup, ...] = ()  # all groups with their addresses; set together with `others`
    silent_at: tuple[str, ...] = ()  # the addresses that were tried, if no node responded
    moved: tuple[str, ...] = ()  # nodes whose registered addresses differ from their actual ones in `nodes`
    # The nodes that answer with this cluster's ID but are no members, such as a removed node or a copy of one, by address.
    outsiders: Mapping[str, admin_pb2.StatusReply] = field(default_factory=dict)

    @property
    def groups(self) -> tuple[ClusterView, ...]:
        """A separate view of each Raft group."""
        return (replace(self, others=()), *self.others)

    @property
    def in_pods(self) -> bool:
        """Whether a node reports that it runs in a pod of the chart. The chart then runs all of them."""
        return any(status.evidence.in_pod for view in (self, *self.others) for status in view.statuses.values())

    def status_of(self, name: str) -> admin_pb2.StatusReply:
        """A node's own status; an empty one if it does not answer."""
        return self.statuses.get(name, admin_pb2.StatusReply())

    @property
    def every_backup(self) -> tuple[VolumeProtection, ...]:
        per_group = [protection.of_volumes(group.backups, group.mirrors) for group in self.groups if group.backups is not None]
        return tuple([volume for volumes in per_group for volume in volumes])

    @property
    def leader_first(self) -> list[str]:
        """The admin addresses, with the leader first and unresponsive nodes last, because those cost a long timeout."""
        ranked = sorted(self.nodes, key=lambda node: (not node.answers, node.name != self.leader))
        return [node.admin for node in ranked]

    @property
    def with_leaders(self) -> list[admin_pb2.RaftGroup]:
        """The groups in `listed` that have a leader, each with only its leader's admin address."""
        leader_addresses = {view.group: view.leader_first[:1] for view in self.groups if view.leader}
        return [
            admin_pb2.RaftGroup(number=group.number, client=group.client, admin=leader_addresses[group.number])
            for group in self.listed
            if group.number in leader_addresses
        ]

    @property
    def voters(self) -> tuple[NodeView, ...]:
        return tuple(node for node in self.nodes if node.voter)

    @property
    def quorum(self) -> int:
        """The number of voters that a majority needs."""
        return len(self.voters) // 2 + 1

    @property
    def reachable_voters(self) -> int:
        """The number of voters that the leader reaches, including itself."""
        return sum(node.reachable for node in self.voters) if self.leader else 0


class _Answer(NamedTuple):
    address: str
    status: admin_pb2.StatusReply | None
    members: admin_pb2.MembersReply | None
    why: str = ""
    is_denied: bool = False
    received_s: float = 0.0  # when the status arrived, by this machine's clock


def unreachable_view(addresses: Sequence[str], group: int = 0) -> ClusterView:
    """Return the view of a group in which no node responds at these addresses."""
    return ClusterView("", "", 0, (), group=group, silent_at=tuple(addresses))


def query_group(addresses: Sequence[str], connect: Callable[[str], AbstractContextManager[AdminClient]]) -> ClusterView:
    """Query all members of the Raft group at these admin addresses, and return its view.

    Raises ClientError if no node responds, with the exit code DENIED if the credentials were refused.
    """
    with ThreadPoolExecutor(_THREADS, "look") as pool:

        def ask(targets: Sequence[str]) -> dict[str, _Answer]:
            resolver.learn(hosts_of(*targets))  # here, because Ctrl-C would not end a wait in the pool
            return {answer.address: answer for answer in pool.map(lambda a: _ask(a, connect), dict.fromkeys(targets))}

        answers = ask(addresses)
        membership = _best_membership(answers)
        if membership is None:
            is_denied = any(answer.is_denied for answer in answers.values())
            raise ClientError(_failure_text(answers), exit_code=ExitCode.DENIED if is_denied else ExitCode.UNAVAILABLE)
        for _ in range(_ROUNDS_MAX):
            missing = {member.admin for member in membership.members} - answers.keys()
            answers |= ask(sorted(missing))
            # A newly queried node may be the leader, and know more members.
            membership = _best_membership(answers) or membership
    return _view(membership, answers)


def query_all_groups(
    addresses: Sequence[str],
    connect: Callable[[str], AbstractContextManager[AdminClient]],
    known: Sequence[admin_pb2.RaftGroup] = (),
) -> ClusterView:
    """Return the view of all Raft groups. `known` is an earlier view's `listed`. Raises ClientError if no group responds."""
    try:
        initial_view = query_group(addresses, connect)
    except ClientError as error:
        if error.exit_code == ExitCode.DENIED or not (listed := all_groups.find_others(addresses, connect, known)):
            raise
        initial_view = unreachable_view(addresses, FIRST)
    else:
        answering = [node.admin for node in initial_view.nodes if node.answers]
        if not initial_view.group or not (listed := all_groups.find(answering, connect, known) or list(known)):
            return initial_view

    def view_of_group(group: admin_pb2.RaftGroup) -> ClusterView:
        if group.number == initial_view.group and (initial_view.nodes or set(group.admin) <= set(addresses)):
            return initial_view
        with contextlib.suppress(ClientError):
            if (view := query_group(group.admin, connect)).group == group.number:
                return view
        return unreachable_view(group.admin, group.number)

    with ThreadPoolExecutor(len(listed), "groups") as pool:
        first, *others = pool.map(view_of_group, listed)
    return replace(first, others=tuple(others), listed=tuple(listed))


def _ask(address: str, connect: Callable[[str], AbstractContextManager[AdminClient]]) -> _Answer:
    try:
        with connect(address) as node:
            status = node.status(brief=True)
            received_s = time.time()
            return _Answer(address, status, node.members(), received_s=received_s)
    except ClientError as error:
        return _Answer(address, None, None, str(error), error.exit_code == ExitCode.DENIED)


def _best_membership(answers: dict[str, _Answer]) -> admin_pb2.MembersReply | None:
    """Return the reply with the highest term, preferring the leader's. Only the first responding node's cluster counts."""
    replies = [reply for answer in answers.values() if (reply := answer.members) is not None]
    same_cluster = [reply for reply in replies if reply.cluster_id == replies[0].cluster_id]
    return max(same_cluster, key=lambda reply: (reply.term, reply.leader == reply.name, reply.name), default=None)


def _failure_text(answers: dict[str, _Answer]) -> str:
    reasons = dict.fromkeys(answer.why for answer in answers.values())
    return "; ".join(reasons)


def _view(membership: admin_pb2.MembersReply, answers: dict[str, _Answer]) -> ClusterView:
    has_leader = membership.leader == membership.name and bool(membership.leader)
    nodes = [
        _node(membership.cluster_id, member, _answer_of(member, membership, answers), has_leader)
        for member in membership.members
    ]
    moved = [
        node.name
        for node, member in zip(nodes, membership.members, strict=True)
        if not all(
            map(is_same_address, (node.peer, node.client, node.admin), (member.peer, member.client, member.admin), strict=True)
        )
    ]
    nodes.sort(key=lambda node: node.name)
    best_status = next((answer.status for answer in answers.values() if answer.members is membership), None)
    backups = protection.of_status(best_status) if best_status is not None else None
    cluster_statuses = [
        answer.status
        for answer in answers.values()
        if answer.status is not None and answer.status.cluster_id == membership.cluster_id
    ]
    damaged = sorted({quarantine.volume for status in cluster_statuses for quarantine in status.quarantines})
    leader = membership.leader if has_leader else ""
    cas = certificate_use.of_nodes(cluster_statuses)
    timed = [
        (answer.status, answer.received_s)
        for answer in answers.values()
        if answer.status is not None and answer.status in cluster_statuses
    ]
    ahead_s = {status.name: status.time_ns / 1e9 - received_s for status, received_s in timed if status.time_ns}
    member_answers = {member.name: _answer_of(member, membership, answers) for member in membership.members}
    statuses = {
        name: answer.status
        for name, answer in member_answers.items()
        if answer and answer.status and answer.status in cluster_statuses
    }
    view = ClusterView(
        membership.cluster_id, leader, membership.term, tuple(nodes), tuple(damaged), backups, cas, statuses, ahead_s
    )
    outsiders = {
        answer.address: answer.status
        for answer in answers.values()
        if answer.status is not None
        and answer.status.cluster_id == membership.cluster_id
        and _is_outsider(answer.status, statuses)
    }
    view = replace(view, moved=tuple(moved), outsiders=outsiders)
    if view.in_pods:
        # A node that does not answer cannot say where it runs, so its error has the advice for machines.
        fitted = (replace(node, why=node.why.replace(pods.START_SERVER, pods.CHECK_POD)) for node in nodes)
        view = replace(view, nodes=tuple(fitted))
    if best_status is None:
        return view
    view = replace(view, stores_lost=tuple(best_status.stores_lost), mirrors=tuple(best_status.mirrors))
    return replace(view, group=best_status.group, catalog_behind_ms=best_status.catalog_behind_ms)


def _is_outsider(status: admin_pb2.StatusReply, of_members: Mapping[str, admin_pb2.StatusReply]) -> bool:
    """Whether a node is no member, or is refused while another node with its name is not.

    The address does not tell, because a member may answer at several.
    """
    if not status.name:  # a single server
        return False
    member = of_members.get(status.name)
    return member is None or (bool(status.evidence.refusals) and not member.evidence.refusals)


def _answer_of(
    member: admin_pb2.MemberStatus, membership: admin_pb2.MembersReply, answers: dict[str, _Answer]
) -> _Answer | None:
    """Return the member's own answer, or else the answer from its address, unless another member has moved there."""
    by_node_id = {
        answer.status.node_id: answer
        for answer in answers.values()
        if answer.status and answer.status.cluster_id == membership.cluster_id
    }
    if member.incarnation in by_node_id:
        return by_node_id[member.incarnation]
    at_address = answers.get(member.admin)
    if (
        at_address is not None
        and at_address.status is not None
        and any(by_node_id.get(other.incarnation) is at_address for other in membership.members)
    ):
        return _Answer(member.admin, None, None, f"node {at_address.status.name} has this address now")
    return at_address


def _node(cluster_id: str, member: admin_pb2.MemberStatus, answer: _Answer | None, has_leader: bool) -> NodeView:
    status = admin_pb2.StatusReply()
    answers = False
    reason = answer.why if answer is not None else ""
    if answer is not None and answer.status is not None:
        answers = answer.status.cluster_id == cluster_id
        if answers:
            status = answer.status
        else:
            reason = f"a node of another cluster, {answer.status.cluster_id}, has this address"
    fields = {name: getattr(member, name) for name in _MEMBER_FIELDS} | {name: getattr(status, name) for name in _STATUS_FIELDS}
    if answer is not None and answer.members is not None and answer.members.own.peer and status.node_id == member.incarnation:
        fields |= {name: getattr(answer.members.own, name) for name in ("peer", "client", "admin")}
    # A node that was down receives the log in seconds, but may need minutes to apply it, and cannot serve until then.
    lag = member.lag + max(status.index_committed - status.index_applied, 0)
    if not answers and member.behind:
        lag += max(member.match_index - member.index_applied, 0)
    return NodeView(
        **fields, answers=answers, why=reason, reachable=has_leader and member.reachable, lag=lag if has_leader else None
    )
