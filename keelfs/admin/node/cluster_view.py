"""The state of a cluster, as reported by each of its nodes, and its health.

Every member is asked directly, in parallel, with a short deadline: one node's report about another is unreliable, and the nodes
of an unhealthy cluster may disagree. Rules:
- The members are those that the leader names, or without a leader those of the answer with the highest term.
- A node is the leader when it says so and no other node that answers claims to lead in a higher term.
- A node is known by its incarnation, at whichever address it answers.
- Learners are shown and do not count, as in the cluster. One that has caught up should be promoted, unless there are three
  or five voters: then it is there to serve mounts.
- A volume that no backup protects is a problem of the cluster (protection.py).
- So is a node's certificate that expires within a week. Before that, and for a session, it is only a warning.
- So is a node's clock that differs from most others. One that has jumped within the last hour is only a warning.
- A request that has stalled a leader is a warning too: a tenant must not be able to hold up an upgrade.
- Each Raft group is judged by itself, and the cluster has the health of the worst one.
- A mirror that follows one Raft group and not another is a problem of the other.

`look` asks the nodes of one Raft group, and `look_at_groups` those of all; `judge` decides and is pure.
"""

from __future__ import annotations

import contextlib
import enum
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final, NamedTuple

from keelfs.admin.node import all_groups, certificate_use, clocks, protection
from keelfs.admin.node.problems import Problem, ProblemKind
from keelfs.admin.node.protection import GroupBackups, VolumeProtection
from keelfs.base.console import age_text
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.core.cluster.catalog import FIRST
from keelfs.core.cluster.succession import REPLACED
from keelfs.protos import admin_pb2, changelog_pb2

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence
    from contextlib import AbstractContextManager

    from keelfs.admin_client import AdminClient

LAG_MAX: Final = 10_000  # entries; about a second of heavy load
MIRROR_LAG_MAX_MS: Final = 60_000
CATALOG_LAG_MAX_MS: Final = 10_000  # longer than an election in the first group
DEADLINE_S: Final = 3.0
_THREADS: Final = 16
_ROUNDS_MAX: Final = 3
#: Every Raft group on a machine meets these, each in its own words.
_OF_MACHINE: Final = (
    ProblemKind.NODE_SILENT,
    ProblemKind.NODE_MOVED,
    ProblemKind.CLOCK_WRONG,
    ProblemKind.CLOCK_JUMPED,
    ProblemKind.CERTIFICATE_EXPIRING,
)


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
    warnings: tuple[Problem, ...] = ()
    wrong_clocks: tuple[Problem, ...] = ()
    stores_lost: tuple[str, ...] = ()  # why these volumes accept no writes
    group: int = 0  # 0 in a cluster with one
    catalog_behind_ms: int = 0
    mirrors: tuple[changelog_pb2.KnownMirror, ...] = ()  # that follow this group; without a leader, as last logged
    others: tuple[ClusterView, ...] = ()  # in the first group's view from `look_at_groups`
    listed: tuple[admin_pb2.RaftGroup, ...] = ()  # the same: all groups, with their addresses
    silent_at: tuple[str, ...] = ()  # the addresses of a group without `nodes`
    moved: tuple[str, ...] = ()  # nodes that the cluster knows at other addresses than those in `nodes`
    expiring: tuple[Problem, ...] = ()  # nodes' certificates that are about to expire

    @property
    def groups(self) -> tuple[ClusterView, ...]:
        """The view of each Raft group by itself."""
        return (replace(self, others=()), *self.others)

    @property
    def every_warning(self) -> tuple[Problem, ...]:
        return _joined([(one.group, one.warnings) for one in self.groups]) if self.others else self.warnings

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


class Level(enum.Enum):
    """The health of a cluster, as shown to users and programs."""

    OK = "ok"
    DEGRADED = "degraded"
    DOWN = "down"

    @property
    def exit_code(self) -> ExitCode:
        return {Level.OK: ExitCode.OK, Level.DEGRADED: ExitCode.PARTIAL, Level.DOWN: ExitCode.UNAVAILABLE}[self]


class HealthVerdict(NamedTuple):
    level: Level
    problems: tuple[Problem, ...]
    may_lose: int  # voters that may fail from now on without stopping the cluster


class _Answer(NamedTuple):
    address: str
    status: admin_pb2.StatusReply | None
    members: admin_pb2.MembersReply | None
    why: str = ""
    is_denied: bool = False
    at_s: float = 0.0  # when the status arrived, by this machine's clock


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
        asked = ClusterView("", "", 0, (), group=FIRST, silent_at=tuple(addresses))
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
        return ClusterView("", "", 0, (), group=one.number, silent_at=tuple(one.admin))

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
    leader, cas, warnings = known.leader if leads else "", certificate_use.of_nodes(ours), certificate_use.warnings(ours)
    timed = [(one.status, one.at_s) for one in answers.values() if one.status is not None and one.status in ours]
    wrong = clocks.wrong({status.name: status.time_ns / 1e9 - at_s for status, at_s in timed if status.time_ns})
    warnings += clocks.jumps(ours) + stall_warnings(ours)
    if asked is not None and backups is not None:
        warnings += protection.warnings(backups, asked.mirrors) + tuple(map(protection.held_deletions, asked.deletions_held))
    view = ClusterView(known.cluster_id, leader, known.term, tuple(nodes), tuple(damaged), backups, cas, warnings, wrong)
    view = replace(view, moved=tuple(moved), expiring=certificate_use.urgent(ours))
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


def stall_warnings(statuses: Iterable[admin_pb2.StatusReply]) -> tuple[Problem, ...]:
    """One for each client whose requests have stalled a leader, about its last one."""
    recent = sorted((one for status in statuses for one in status.stalls), key=lambda one: -one.age_s)
    last = {(one.stall.identity, one.stall.place, one.stall.address): one for one in recent}
    return tuple(map(_stall, last.values()))


def _stall(recent: admin_pb2.RecentStall) -> Problem:
    stall = recent.stall
    place = stall.place.decode(errors="replace")  # VOLUME/PATH, "commands" or empty (metaserver/limits/owners.py)
    place = f" with a token for {place!r}" if "/" in place else place and " for a user's command"
    return Problem(
        ProblemKind.LEADER_STALLED,
        stall.identity,
        f"a {stall.operation} request of {stall.identity or 'a client'}{place} stalled the leader {stall.node} for "
        f"{stall.seconds:.1f} s, {age_text(recent.age_s)} ago (session {stall.session}, {stall.client!r} at {stall.address})",
        "the client is refused for a while, longer each time. Report this as a bug; `keelfs grant revoke` stops the client",
    )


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


def judge(view: ClusterView) -> HealthVerdict:
    """Whether the cluster accepts writes, and its problems. If it accepts none, the first one says why."""
    if view.others:
        return _judge_groups(view.groups)
    if not view.nodes:
        return judge_silence(view.silent_at, is_further=view.group > 1)
    problems = [*_of_quorum(view)]
    down = bool(problems)
    problems += [_has_moved(node, view) for node in view.nodes if node.name in view.moved]
    for node in view.voters:
        problems += _of_voter(node, view.leader)
    problems += _of_volumes(view)
    if len(view.voters) < 3 or not len(view.voters) % 2:
        problems += [_without_vote(node.name) for node in view.nodes if not node.voter and _has_caught_up(node)]
    problems += view.expiring
    problems += view.wrong_clocks
    if view.catalog_behind_ms > CATALOG_LAG_MAX_MS:
        text = "the leader cannot copy the catalog, so new and revoked grants do not arrive"
        advice = "check that the first Raft group has a leader, and that the other nodes reach its admin port"
        problems.append(Problem(ProblemKind.CATALOG_BEHIND, "", text, advice))
    level = Level.DOWN if down else Level.DEGRADED if problems else Level.OK
    return HealthVerdict(level, tuple(problems), max(view.together - view.quorum, 0))


def _judge_groups(groups: Sequence[ClusterView]) -> HealthVerdict:
    worst_first = sorted(((one.group, judge(one)) for one in groups), key=lambda pair: -list(Level).index(pair[1].level))
    problems = _joined([*[(number, verdict.problems) for number, verdict in worst_first], *_of_mirrors(groups)])
    level = Level.DEGRADED if problems and worst_first[0][1].level is Level.OK else worst_first[0][1].level
    return HealthVerdict(level, problems, min(verdict.may_lose for _, verdict in worst_first))


def _of_mirrors(groups: Sequence[ClusterView]) -> Iterator[tuple[int, list[Problem]]]:
    """Yield each group with the mirrors that lack it: they have never reported to it, or now report only to others."""

    def reporting(view: ClusterView) -> set[str]:
        return {one.site for one in view.mirrors if not one.announced and one.silent_ms <= MIRROR_LAG_MAX_MS}

    led = [view for view in groups if view.leader]
    sites = {one.site: one for view in reversed(led) for one in view.mirrors if not one.announced}
    alive = {site for view in led for site in reporting(view)}
    for view in led:
        following = reporting(view) | ({one.site for one in view.mirrors if not one.announced} - alive)
        yield view.group, [_lacks_group(one) for site, one in sorted(sites.items()) if site not in following]


def _lacks_group(mirror: changelog_pb2.KnownMirror) -> Problem:
    advice = "a mirror copies a new group by itself when all its nodes run; see `keelfs mirror status` and the logs there"
    if mirror.in_part:
        advice = "a mirror that was created with --volume cannot follow several Raft groups; replace it by one of all volumes"
    text = f"its volumes are missing or outdated at the mirror {mirror.cluster[:8]} at {mirror.source}"
    return Problem(ProblemKind.MIRROR_LACKS_GROUP, mirror.site, text, f"{advice}. If it is gone, run `keelfs mirror forget`")


def _joined(by_group: Iterable[tuple[int, Iterable[Problem]]]) -> tuple[Problem, ...]:
    """Each problem once, with the groups that have it."""
    found: dict[object, tuple[Problem, list[int]]] = {}
    for number, problems in by_group:
        for one in problems:
            found.setdefault((one.kind, one.subject) if one.kind in _OF_MACHINE else one, (one, []))[1].append(number)
    return tuple([replace(one, text=f"{all_groups.in_words(sorted(numbers))}: {one.text}") for one, numbers in found.values()])


def summary(view: ClusterView) -> str:
    """A sentence that says how many of a cluster's Raft groups work."""
    verdicts = [judge(one) for one in view.groups]
    working = sum(one.level is not Level.DOWN for one in verdicts)
    return f"{working} of {len(verdicts)} Raft groups work"


def judge_silence(addresses: Sequence[str], *, is_further: bool = False) -> HealthVerdict:
    """The verdict if no node answers at these addresses, so that there is no view. `is_further`: not the first Raft group."""
    where = f"at {', '.join(addresses)}" if addresses else "that is known without the first group"
    advice = "start its nodes. If they run, their logs say why this group does not" if is_further else _start("the nodes")
    problem = Problem(ProblemKind.NO_LEADER, "", f"no node answers {where}", advice)
    return HealthVerdict(Level.DOWN, (problem,), 0)


def _of_quorum(view: ClusterView) -> Iterator[Problem]:
    silent = [node.name for node in view.voters if not node.answers]
    voters, needed = len(view.voters), f"and {view.quorum} are needed"
    advice = (
        _start(" and ".join(silent))
        if silent
        else "wait a few seconds for an election, then check the network between the nodes"
    )
    if view.moved:
        advice = _reconnect(view)
    if not view.leader:
        yield Problem(
            ProblemKind.NO_LEADER, "", f"there is no leader: {voters - len(silent)} of {voters} voters answer, {needed}", advice
        )
    elif view.together < view.quorum:
        yield Problem(
            ProblemKind.NO_MAJORITY,
            "",
            f"the leader {view.leader} reaches {view.together} of {voters} voters, {needed}",
            advice,
        )


def _has_moved(node: NodeView, view: ClusterView) -> Problem:
    text = f"{node.name} is at {node.client} now, and the cluster knows it at another address"
    return Problem(ProblemKind.NODE_MOVED, node.name, text, _reconnect(view))


def _reconnect(view: ClusterView) -> str:
    if view.group > FIRST:
        return "this Raft group finds its nodes by itself once the first group has"
    nodes = ",".join(node.client if node.answers else f"ADDRESS-OF-{node.name}" for node in view.nodes)
    return f"run `keelfs cluster reconnect {nodes}`"


def _start(names: str) -> str:
    return f"start {names} with `keelfs server --data DIR`, or check the machine and network. Replace a node whose disk is lost"


def _of_voter(node: NodeView, leader: str) -> Iterator[Problem]:
    name = node.name
    if not node.answers:  # that it is also disconnected and behind follows from this
        yield Problem(ProblemKind.NODE_SILENT, name, f"{name} does not answer at {node.admin}", _start(name))
        return
    if node.node_id and node.node_id != node.incarnation:
        advice = "remove it, and add it again with an empty directory"
        yield Problem(ProblemKind.NODE_WRONG_DATA, name, f"{name} at {node.admin} does not have this member's data", advice)
    if leader and not node.reachable:
        advice = f"check the network and the certificates between {name} and the leader"
        yield Problem(ProblemKind.NODE_DISCONNECTED, name, f"{name} is not connected to the leader {leader}", advice)
    elif node.lag is not None and node.lag > LAG_MAX:
        ahead = "its own log" if name == leader else "the leader"
        advice = f"wait for {name} to catch up. If the lag grows, check the disk and network there"
        yield Problem(ProblemKind.NODE_BEHIND, name, f"{name} is {node.lag} entries behind {ahead}", advice)
    if node.read_only:
        advice = f"check the free disk space and the log of {name}"
        if node.read_only_reason.startswith(REPLACED):
            advice = "mount that one. `keelfs mirror demote` turns this cluster into its mirror"
        yield Problem(ProblemKind.NODE_READ_ONLY, name, f"{name} is read-only: {node.read_only_reason}", advice)


def _of_volumes(view: ClusterView) -> Iterator[Problem]:
    for name in view.damaged:
        yield Problem(
            ProblemKind.VOLUME_DAMAGED,
            name,
            f"volume {name!r} is damaged and read-only",
            "repair it with `keelfs fsck --repair`",
        )
    for why in view.stores_lost:  # the server's own sentence, which names the volume and the remedy
        yield Problem(ProblemKind.STORE_LOST, "", why, "first find out whether the other cluster still runs")
    if view.backups is not None:
        yield from protection.problems(view.backups)


def _has_caught_up(node: NodeView) -> bool:
    return node.answers and node.reachable and node.lag is not None and node.lag <= LAG_MAX


def _without_vote(name: str) -> Problem:
    advice = f"make it a voter with `keelfs cluster promote {name}`"
    return Problem(ProblemKind.NODE_WITHOUT_VOTE, name, f"{name} has caught up but has no vote", advice)


def of_mirror(mirror: changelog_pb2.MirrorStatusReply) -> Problem | None:
    """What is wrong with this cluster as a mirror; None if nothing is, or if it is no mirror."""
    behind_ms = max(mirror.lag_ms, mirror.silent_ms)
    if not mirror.mirrors or not (mirror.trouble or mirror.data_trouble or behind_ms > MIRROR_LAG_MAX_MS):
        return None
    text = f"is {age_text(behind_ms // 1000)} behind its source"
    if mirror.trouble or mirror.data_trouble:
        text = "does not follow its source" if mirror.trouble else "cannot keep a copy of its source's data"
    return Problem(ProblemKind.MIRROR_BEHIND, "", f"this mirror {text}", "see the details with `keelfs mirror status`")
