"""The state of a cluster, as reported by each of its nodes, and its health.

Every member is asked directly, in parallel, with a short deadline: one node's report about another is unreliable, and the nodes
of an unhealthy cluster may disagree. Rules:
- The members are those that the leader names, or without a leader those of the answer with the highest term.
- A node is the leader when it says so and no other node that answers claims to lead in a higher term.
- Learners are shown and do not count, as in the cluster. One that has caught up should be promoted, unless there are three
  or five voters: then it is there to serve mounts.
- An overdue backup of a volume's metadata is a problem of the cluster.
- So is a node's certificate that expires within a week. A session's is only a warning.
- So is a node's clock that differs from most others. One that has jumped within the last hour is only a warning.
- A request that has stalled a leader is a warning too: a tenant must not be able to hold up an upgrade.

`look` asks the nodes; `judge` decides and is pure.
"""

from __future__ import annotations

import enum
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from keelfs.admin.node import certificate_use, clocks
from keelfs.admin.node.problems import Kind, Problem
from keelfs.base.console import age_text
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.protos import admin_pb2, changelog_pb2

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence
    from contextlib import AbstractContextManager

    from keelfs.admin_client import AdminClient

LAG_MAX: Final = 10_000  # entries; about a second of heavy load
MIRROR_LAG_MAX_MS: Final = 60_000
DEADLINE_S: Final = 3.0
BACKUP_ADVICE: Final = (
    "give the servers credentials for the store in their environment (under systemd: /etc/keelfs/meta-NAME.env). "
    "`keelfs volume backup run` tries again now, and `keelfs volume set URL --backup-interval 0` turns backups off"
)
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
    lag: int | None  # entries that it lacks as far as the leader knows; None without a leader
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


class VolumeBackup(NamedTuple):
    """The last backup of a volume's metadata, as in protos/admin.proto."""

    volume: str
    interval_s: int
    last_s: int
    age_s: int
    late: bool
    error: str


@dataclass(frozen=True, slots=True)
class ClusterView:
    cluster_id: str
    leader: str  # "": no leader answers
    term: int
    nodes: tuple[NodeView, ...]
    damaged: tuple[str, ...] = ()  # volumes in quarantine
    backups: tuple[VolumeBackup, ...] = ()
    cas: tuple[certificate_use.CaUse, ...] = ()
    warnings: tuple[Problem, ...] = ()
    wrong_clocks: tuple[Problem, ...] = ()
    stores_lost: tuple[str, ...] = ()  # why these volumes accept no writes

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


class Verdict(NamedTuple):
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
    nodes = sorted((_node(known.cluster_id, m, answers.get(m.admin), leads) for m in known.members), key=lambda node: node.name)
    told = [answer.status.quarantines for answer in answers.values() if answer.status is not None]
    damaged = sorted({one.volume for quarantines in told for one in quarantines})
    asked = next((one.status for one in answers.values() if one.members is known), None)
    backups = backups_of(asked) if asked is not None else ()
    ours = [one.status for one in answers.values() if one.status is not None and one.status.cluster_id == known.cluster_id]
    leader, cas, warnings = known.leader if leads else "", certificate_use.of_nodes(ours), certificate_use.warnings(ours)
    timed = [(one.status, one.at_s) for one in answers.values() if one.status is not None and one.status in ours]
    wrong = clocks.wrong({status.name: status.time_ns / 1e9 - at_s for status, at_s in timed if status.time_ns})
    warnings += clocks.jumps(ours) + stall_warnings(ours)
    lost = tuple(asked.stores_lost) if asked is not None else ()
    return ClusterView(known.cluster_id, leader, known.term, tuple(nodes), tuple(damaged), backups, cas, warnings, wrong, lost)


def stall_warnings(statuses: Iterable[admin_pb2.StatusReply]) -> tuple[Problem, ...]:
    """One for each client whose requests have stalled a leader, about its last one."""
    recent = sorted((one for status in statuses for one in status.stalls), key=lambda one: -one.age_s)
    last = {(one.stall.identity, one.stall.place, one.stall.address): one for one in recent}
    return tuple(map(_stall, last.values()))


def _stall(recent: admin_pb2.RecentStall) -> Problem:
    stall = recent.stall
    place = f" with a token for {stall.place.decode(errors='replace')!r}" if stall.place else ""
    return Problem(
        Kind.LEADER_STALLED,
        stall.identity,
        f"a {stall.operation} request of {stall.identity or 'a client'}{place} stalled the leader {stall.node} for "
        f"{stall.seconds:.1f} s, {age_text(recent.age_s)} ago (session {stall.session}, {stall.client!r} at {stall.address})",
        "the client is refused for a while, longer each time. Report this as a bug; `keelfs grant revoke` stops the client",
    )


def backups_of(status: admin_pb2.StatusReply) -> tuple[VolumeBackup, ...]:
    """The backups of every volume, as reported by one node."""
    return tuple([VolumeBackup(*(getattr(one, name) for name in VolumeBackup._fields)) for one in status.backups])


def _node(cluster_id: str, member: admin_pb2.MemberStatus, answer: _Answer | None, led: bool) -> NodeView:
    status = admin_pb2.StatusReply()
    answers, why = False, answer.why if answer is not None else ""
    if answer is not None and answer.status is not None:
        if answers := answer.status.cluster_id == cluster_id:
            status = answer.status
        else:
            why = f"a node of another cluster, {answer.status.cluster_id}, has this address"
    told = {name: getattr(member, name) for name in _MEMBER} | {name: getattr(status, name) for name in _STATUS}
    return NodeView(**told, answers=answers, why=why, reachable=led and member.reachable, lag=member.lag if led else None)


def judge(view: ClusterView) -> Verdict:
    """Whether the cluster accepts writes, and its problems. If it accepts none, the first one says why."""
    problems = [*_of_quorum(view)]
    down = bool(problems)
    for node in view.voters:
        problems += _of_voter(node, view.leader)
    problems += _of_volumes(view)
    if len(view.voters) < 3 or not len(view.voters) % 2:
        problems += [_without_vote(node.name) for node in view.nodes if not node.voter and _has_caught_up(node)]
    problems += [certificate_use.expiring(n.name, n.certificate_expires_s) for n in view.nodes if n.certificate_expiring]
    problems += view.wrong_clocks
    level = Level.DOWN if down else Level.DEGRADED if problems else Level.OK
    return Verdict(level, tuple(problems), max(view.together - view.quorum, 0))


def judge_silence(addresses: Sequence[str]) -> Verdict:
    """The verdict if no node answers at these addresses, so that there is no view."""
    problem = Problem(Kind.NO_LEADER, "", f"no node answers at {', '.join(addresses)}", _start("the nodes"))
    return Verdict(Level.DOWN, (problem,), 0)


def _of_quorum(view: ClusterView) -> Iterator[Problem]:
    silent = [node.name for node in view.voters if not node.answers]
    voters, needed = len(view.voters), f"and {view.quorum} are needed"
    advice = (
        _start(" and ".join(silent))
        if silent
        else "wait a few seconds for an election, then check the network between the nodes"
    )
    if not view.leader:
        yield Problem(
            Kind.NO_LEADER, "", f"there is no leader: {voters - len(silent)} of {voters} voters answer, {needed}", advice
        )
    elif view.together < view.quorum:
        yield Problem(
            Kind.NO_MAJORITY, "", f"the leader {view.leader} reaches {view.together} of {voters} voters, {needed}", advice
        )


def _start(names: str) -> str:
    return f"start {names} with `keelfs server --data DIR`, or check the machine and network. Replace a node whose disk is lost"


def _of_voter(node: NodeView, leader: str) -> Iterator[Problem]:
    name = node.name
    if not node.answers:  # that it is also disconnected and behind follows from this
        yield Problem(Kind.NODE_SILENT, name, f"{name} does not answer at {node.admin}", _start(name))
        return
    if node.node_id and node.node_id != node.incarnation:
        advice = "remove it, and add it again with an empty directory"
        yield Problem(Kind.NODE_WRONG_DATA, name, f"{name} at {node.admin} does not have this member's data", advice)
    if leader and not node.reachable:
        advice = f"check the network and the certificates between {name} and the leader"
        yield Problem(Kind.NODE_DISCONNECTED, name, f"{name} is not connected to the leader {leader}", advice)
    elif node.lag is not None and node.lag > LAG_MAX:
        advice = f"wait for {name} to catch up. If the lag grows, check the disk and network there"
        yield Problem(Kind.NODE_BEHIND, name, f"{name} is {node.lag} entries behind the leader", advice)
    if node.read_only:
        advice = f"check the free disk space and the log of {name}"
        yield Problem(Kind.NODE_READ_ONLY, name, f"{name} is read-only: {node.read_only_reason}", advice)


def _of_volumes(view: ClusterView) -> Iterator[Problem]:
    for name in view.damaged:
        yield Problem(
            Kind.VOLUME_DAMAGED, name, f"volume {name!r} is damaged and read-only", "repair it with `keelfs fsck --repair`"
        )
    for why in view.stores_lost:  # the server's own sentence, which names the volume and the remedy
        yield Problem(Kind.STORE_LOST, "", why, "first find out whether the other cluster still runs")
    for one in view.backups:
        if one.error or one.late:
            last = (
                f"the last backup of its metadata is {age_text(one.age_s)} old"
                if one.last_s
                else "its metadata has no backup yet"
            )
            why = one.error or "the leader makes no backups; check its log, and its option --backup-check"
            yield Problem(Kind.BACKUP_MISSING, one.volume, f"volume {one.volume}: {last}: {why}", BACKUP_ADVICE)


def _has_caught_up(node: NodeView) -> bool:
    return node.answers and node.reachable and node.lag is not None and node.lag <= LAG_MAX


def _without_vote(name: str) -> Problem:
    advice = f"make it a voter with `keelfs cluster promote {name}`"
    return Problem(Kind.NODE_WITHOUT_VOTE, name, f"{name} has caught up but has no vote", advice)


def of_mirror(mirror: changelog_pb2.MirrorStatusReply) -> Problem | None:
    """What is wrong with this cluster as a mirror; None if nothing is, or if it is no mirror."""
    behind_ms = max(mirror.lag_ms, mirror.silent_ms)
    if not mirror.mirrors or not (mirror.trouble or mirror.data_trouble or behind_ms > MIRROR_LAG_MAX_MS):
        return None
    text = f"is {age_text(behind_ms // 1000)} behind its source"
    if mirror.trouble or mirror.data_trouble:
        text = "does not follow its source" if mirror.trouble else "does not copy its source's data"
    return Problem(Kind.MIRROR_BEHIND, "", f"this mirror {text}", "see the details with `keelfs mirror status`")
