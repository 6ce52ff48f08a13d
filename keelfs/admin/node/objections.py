"""Which findings of the verdict speak against a planned operation (docs/reference/health.md). Only `require` does I/O.

Rules
 - A finding counts if the operation would make the cluster depend on the part that it is about, or cannot be undone.
 - It does not count if the operation is its remedy, or if the part that is given up has the same fault.
 - What the servers refuse even with --force is left to them, because their message says so.
"""

from __future__ import annotations

import time
from contextlib import closing
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from keelfs.admin.node import cluster_view
from keelfs.admin.node.health import is_outage, judge
from keelfs.admin.node.own_verdict import INHERITED
from keelfs.admin.node.problems import MIRROR_KINDS, NODE_NOTES, Level, Problem, ProblemKind
from keelfs.base.console import say
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator

    from keelfs.admin.node.cluster_view import ClusterView
    from keelfs.rpc.admin_client import AdminClient

    Rule = Callable[[ClusterView], list[Problem]]

#: How long a command waits for findings that pass by themselves.
WAIT_S: Final = 10.0
_POLL_S: Final = 0.5

#: A node that only this machine does not reach has no fault.
_OF_NODES: Final = {*NODE_NOTES, ProblemKind.CLOCK_WRONG, ProblemKind.CERTIFICATE_EXPIRING} - {ProblemKind.NODE_UNSEEN}
_ABSENT: Final = (ProblemKind.NODE_SILENT, ProblemKind.NODE_DISCONNECTED, ProblemKind.NODE_REFUSED)
_CANNOT_WRITE: Final = (ProblemKind.DISK_FULL, ProblemKind.DISK_FAILING)
#: Waiting for these is of no use. Most others also show for a moment after an election or a restart.
_LASTING: Final = (
    *(*_CANNOT_WRITE, ProblemKind.CLOCK_WRONG, ProblemKind.CERTIFICATE_EXPIRING, ProblemKind.NODE_REFUSED),
    *(ProblemKind.VOLUME_DAMAGED, ProblemKind.REHEARSAL_FAILED, ProblemKind.TWO_OWNERS),
)


def view_of(client: AdminClient) -> ClusterView:
    """Ask all nodes of the client's cluster, as `keelfs status` does. Raises ClientError."""

    def connect(address: str) -> closing[AdminClient]:
        node = client.elsewhere([address], timeout_s=cluster_view.DEADLINE_S)
        node.metadata = client.metadata
        return closing(node)

    return cluster_view.query_all_groups(client.addresses, connect)


def require(client: AdminClient, rule: Rule, wait_s: float = WAIT_S, *, force_also: str = "") -> ClusterView:
    """Return the cluster's view. Raises ClientError if the rule has objections that do not pass within `wait_s`.

    `force_also` says what else the command's --force does.
    """
    deadline_s, is_announced = time.monotonic() + wait_s, False
    while objections := rule(view := view_of(client)):
        if time.monotonic() >= deadline_s or any(problem.kind in _LASTING for problem in objections):
            raise _refusal(objections, force_also)
        if not is_announced:
            say(f"waiting: {objections[0].text}")
            is_announced = True
        time.sleep(_POLL_S)
    return view


def _refusal(problems: list[Problem], force_also: str) -> ClientError:
    lines = [f"{problem.level}: {problem}" for problem in problems]
    advice = f"Fix that, or use --force, which also {force_also}" if force_also else "Fix that, or use --force"
    text = "\n".join(["nothing was changed, because the cluster's health speaks against it:", *lines, advice])
    return ClientError(text, exit_code=ExitCode.UNAVAILABLE if any(map(is_outage, problems)) else ExitCode.FAILURE)


# --- the rules ---


def to_new_owner(mirror: ClusterView) -> list[Problem]:
    """Judge a mirror before a switchover or a planned promotion. The source's findings never count.

    The servers check themselves whether it has all metadata and data.
    """
    omitted = (*MIRROR_KINDS, *INHERITED, ProblemKind.NODE_UNSEEN, ProblemKind.UNCONFIRMED, ProblemKind.SWITCHOVER_UNFINISHED)
    return [problem for problem in judge(mirror).faults if problem.kind not in omitted]


def to_leader(view: ClusterView, group: int, name: str) -> list[Problem]:
    """Judge the transfer of a group's leadership to a node. Without `name`, it is enough that one voter is fit."""
    if (own := _group(view, group)) is None or not own.leader:
        return []
    against = [problems for other, problems in _successors(own).items() if name in ("", other)]
    return [problem for problems in against for problem in problems] if all(against) else []


def choose_leader(view: ClusterView, group: int) -> str:
    """Return the most up-to-date of the healthiest voters, or "" if the leader may choose among all."""
    if (own := _group(view, group)) is None:
        return ""
    against = _successors(own)
    ranks = [
        (len(against[node.name]), len(list(_faults(own, [node.name]))), not node.answers, node.lag or 0, node.name)
        for node in own.voters
        if node.name in against
    ]
    return min(ranks)[-1] if any(has_faults or is_unseen for _, has_faults, is_unseen, *_ in ranks) else ""


def to_voter(view: ClusterView, name: str) -> list[Problem]:
    """Judge the promotion of a learner. A slow or late voter is better than a missing one, and the command waits for it."""
    faults = (*_CANNOT_WRITE, ProblemKind.CLOCK_WRONG)
    is_learner = any(node.name == name and not node.voter for node in view.nodes)
    verdict = judge(view.groups[0])
    findings = [finding for finding in (*verdict.problems, *verdict.warnings) if finding.subject == name and is_learner]
    return [replace(finding, level=Level.DEGRADED) for finding in findings if finding.kind in faults]


def to_removal(view: ClusterView, name: str) -> list[Problem]:
    """Judge the removal of a node, after which the other voters must carry its groups."""
    out_of_order = (*_ABSENT, *_CANNOT_WRITE, ProblemKind.NODE_WRONG_DATA)
    objections = []
    for own in view.groups:
        kinds = _kinds(_faults(own, [name]))
        rest = [node for node in own.voters if node.name != name]
        # Without a majority the leader refuses, and its warning against --force must not be hidden.
        has_majority = 2 * sum(node.reachable for node in rest) > len(rest)
        if not has_majority or len(rest) == len(own.voters):
            continue
        others = list(_faults(own, [node.name for node in rest]))
        failing = [problem for problem in others if problem.kind is ProblemKind.DISK_FAILING]
        working = {node.name for node in rest if node.reachable} - {problem.subject for problem in failing}
        if 2 * len(working) <= len(rest):
            objections += failing
        if kinds.isdisjoint(out_of_order):
            objections += [problem for problem in others if problem.kind not in kinds]
    return list(dict.fromkeys(objections))


def to_placement(view: ClusterView, nodes: Collection[str], group: int = 0) -> list[Problem]:
    """Judge the nodes that a new or existing Raft group is to get; no `nodes` means all. It waits for those that are absent."""
    first = view.groups[0]
    verdict, names = judge(first), set(nodes or [node.name for node in first.voters])
    if group and (own := _group(view, group)) is not None:
        names -= {node.name for node in own.voters}
    faults = (*_CANNOT_WRITE, ProblemKind.DISK_SLOW, ProblemKind.CLOCK_WRONG)
    findings = [finding for finding in (*verdict.problems, *verdict.warnings) if finding.subject in names]
    return [replace(finding, level=Level.DEGRADED) for finding in findings if finding.kind in faults]


def to_finalizing(view: ClusterView) -> list[Problem]:
    """Judge the end of an upgrade. Any fault may be the new release's, and going back would no longer be possible."""
    if all(node.format == node.format_newest for own in view.groups for node in own.nodes):
        return []
    omitted = [*_ABSENT, ProblemKind.NODE_WITHOUT_VOTE, ProblemKind.NODE_UNSEEN]
    if not _has_backups(view):
        omitted.append(ProblemKind.BACKUP_MISSING)
    return [problem for problem in judge(view).faults if problem.kind not in omitted]


def to_volume_move(view: ClusterView, origin: int, target: int) -> list[Problem]:
    """Judge the Raft group to which a volume moves.

    A move needs disk space there, and waits for its backups and mirrors. So their faults count even if `origin` has them too.
    """
    if (own := _group(view, target)) is None:
        return []
    left = _group(view, origin)
    shared = {(problem.kind, problem.subject) for problem in judge(left).problems} if left is not None else set()
    needed = (*_CANNOT_WRITE, ProblemKind.BACKUP_FAILING, ProblemKind.SITE_AT_RISK)
    unrelated = [*INHERITED, ProblemKind.NODE_UNSEEN, ProblemKind.NODE_WITHOUT_VOTE, ProblemKind.UNCONFIRMED]
    if not _has_backups(view):
        unrelated.append(ProblemKind.BACKUP_MISSING)
    if own.backups is not None and not own.backups.status.rehearsal_error:  # then a rehearsal is at most overdue
        unrelated.append(ProblemKind.REHEARSAL_FAILED)
    return [
        replace(problem, text=f"Raft group {target}: {problem.text}")
        for problem in judge(own).faults
        if problem.kind not in unrelated and (problem.kind in needed or (problem.kind, problem.subject) not in shared)
    ]


def to_store_move(view: ClusterView, group: int, volume: str) -> list[Problem]:
    """Judge the move of a volume's data to another store, which is the remedy for faults of its store, backups and mirrors."""
    if (own := _group(view, group)) is None:
        return []
    subjects = {ProblemKind.VOLUME_DAMAGED: volume, ProblemKind.TWO_OWNERS: "", ProblemKind.NO_MAJORITY: ""}
    subjects |= dict.fromkeys(_CANNOT_WRITE, own.leader)
    return [problem for problem in judge(own).problems if subjects.get(problem.kind) == problem.subject]


def _group(view: ClusterView, number: int) -> ClusterView | None:
    return next((own for own in view.groups if (own.group or 1) == (number or 1)), None)


def _has_backups(view: ClusterView) -> bool:
    """Whether a store is set up for the backups. All Raft groups share it."""
    return any(own.backups is not None and own.backups.status.store for own in view.groups)


def _faults(view: ClusterView, names: Collection[str]) -> Iterator[Problem]:
    return (problem for problem in judge(view).problems if problem.kind in _OF_NODES and problem.subject in names)


def _kinds(problems: Iterable[Problem]) -> set[ProblemKind]:
    return {problem.kind for problem in problems}


def _successors(view: ClusterView) -> dict[str, list[Problem]]:
    """Map each voter to which the leader could hand over to its faults, except those that the leader has too."""
    shared = _kinds(_faults(view, [view.leader]))
    names = [node.name for node in view.voters if node.reachable and node.name != view.leader]
    return {name: [problem for problem in _faults(view, [name]) if problem.kind not in shared] for name in names}
