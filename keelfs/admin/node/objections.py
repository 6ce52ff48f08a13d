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

_OF_NODES: Final = (*NODE_NOTES, ProblemKind.CLOCK_WRONG, ProblemKind.CERTIFICATE_EXPIRING)
_ABSENT: Final = (ProblemKind.NODE_SILENT, ProblemKind.NODE_DISCONNECTED, ProblemKind.NODE_REFUSED)
_CANNOT_WRITE: Final = (ProblemKind.DISK_FULL, ProblemKind.DISK_FAILING)
_OF_STORES: Final = (ProblemKind.STORE_FAILING, ProblemKind.STORE_UNSEEN)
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


def consult(client: AdminClient, rule: Rule, wait_s: float = WAIT_S) -> tuple[ClusterView, list[Problem]]:
    """Return the cluster's view and the rule's objections, once those that pass by themselves have had `wait_s` to do so."""
    deadline_s, is_announced = time.monotonic() + wait_s, False
    while True:
        objections = rule(view := view_of(client))
        if not objections or time.monotonic() >= deadline_s or any(problem.kind in _LASTING for problem in objections):
            return view, objections
        if not is_announced:
            say(f"waiting: {objections[0].text}")
            is_announced = True
        time.sleep(_POLL_S)


def require(client: AdminClient, rule: Rule, wait_s: float = WAIT_S) -> ClusterView:
    """Return the cluster's view. Raises ClientError if the rule has objections."""
    view, objections = consult(client, rule, wait_s)
    if objections:
        raise refusal(objections)
    return view


def refusal(objections: Iterable[Problem]) -> ClientError:
    problems = list(objections)
    lines = [f"{problem.level}: {problem}" for problem in problems]
    text = "\n".join(
        ["nothing was changed, because the cluster's health speaks against it:", *lines, "Fix that, or use --force"]
    )
    return ClientError(text, exit_code=ExitCode.UNAVAILABLE if any(map(is_outage, problems)) else ExitCode.FAILURE)


# --- the rules ---


def to_new_owner(mirror: ClusterView) -> list[Problem]:
    """Judge a mirror before a switchover or a planned promotion. The source's findings never count.

    The servers check themselves whether it has all metadata and data. Its leader probes the source's stores, not its own.
    """
    omitted = (*MIRROR_KINDS, *INHERITED, *_OF_STORES, ProblemKind.UNCONFIRMED, ProblemKind.SWITCHOVER_UNFINISHED)
    return [problem for problem in judge(mirror).problems if problem.kind not in omitted]


def to_leader(view: ClusterView, group: int, name: str) -> list[Problem]:
    """Judge the transfer of a group's leadership to a node. Without `name`, it is enough that one voter is fit."""
    if (own := _group(view, group)) is None or not own.leader:
        return []
    against = [problems for other, problems in _successors(own).items() if name in ("", other)]
    return [problem for problems in against for problem in problems] if all(against) else []


def choose_leader(view: ClusterView, group: int) -> str:
    """Return the most up-to-date voter against which nothing speaks, or "" if the leader may choose among all."""
    if (own := _group(view, group)) is None or not any((successors := _successors(own)).values()):
        return ""
    fit = [node for node in own.voters if successors.get(node.name) == []]
    return min(fit, key=lambda node: node.lag or 0).name if fit else ""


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
        if has_majority and len(rest) < len(own.voters) and kinds.isdisjoint(out_of_order):
            others = _faults(own, [node.name for node in rest])
            objections += [problem for problem in others if problem.kind not in kinds and problem.level is not Level.UNKNOWN]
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
    omitted = (*_ABSENT, ProblemKind.BACKUP_MISSING, ProblemKind.NODE_WITHOUT_VOTE, ProblemKind.NODE_UNSEEN)
    return [problem for problem in judge(view).problems if problem.kind not in omitted]


def to_volume_move(view: ClusterView, origin: int, target: int) -> list[Problem]:
    """Judge the Raft group to which a volume moves.

    A move needs disk space there, and waits for its backups and mirrors. So their faults count even if `origin` has them too.
    """
    if (own := _group(view, target)) is None:
        return []
    left = _group(view, origin)
    shared = {(problem.kind, problem.subject) for problem in judge(left).problems} if left is not None else set()
    needed = (*_CANNOT_WRITE, ProblemKind.BACKUP_FAILING, ProblemKind.SITE_AT_RISK)
    unrelated = [*INHERITED, *_OF_STORES, ProblemKind.NODE_UNSEEN, ProblemKind.NODE_WITHOUT_VOTE, ProblemKind.UNCONFIRMED]
    if own.backups is None or not own.backups.status.store:  # then no group has backups
        unrelated.append(ProblemKind.BACKUP_MISSING)
    return [
        replace(problem, text=f"Raft group {target}: {problem.text}")
        for problem in judge(own).problems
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


def _faults(view: ClusterView, names: Collection[str]) -> Iterator[Problem]:
    return (problem for problem in judge(view).problems if problem.kind in _OF_NODES and problem.subject in names)


def _kinds(problems: Iterable[Problem]) -> set[ProblemKind]:
    return {problem.kind for problem in problems}


def _successors(view: ClusterView) -> dict[str, list[Problem]]:
    """Map each voter to which the leader could hand over to its faults, except those that the leader has too."""
    shared = _kinds(_faults(view, [view.leader]))
    names = [node.name for node in view.voters if node.reachable and node.name != view.leader]
    return {name: [problem for problem in _faults(view, [name]) if problem.kind not in shared] for name in names}
