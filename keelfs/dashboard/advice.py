"""Summarizes a cluster's health in one sentence, with advice. Commands in the texts are enclosed in backticks."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from keelfs.admin.node import cluster_view
from keelfs.admin.node.cluster_view import ClusterView
from keelfs.admin.node.group_activity import MOVE
from keelfs.admin.node.health import judge, summary
from keelfs.admin.node.problems import Level

#: The causes of hints that are purely advisory, and indicate no present or future failure.
HARMLESS: Final = frozenset(
    {"contended-directory", "recall-slow", "mount-cpu-bound", "much-old-data", "other-version", "statistics-off", MOVE}
)


class HealthSummary(NamedTuple):
    level: str  # "ok", "unknown", "degraded" or "down"
    sentence: str
    advice: str
    further: tuple[str, ...] = ()  # problems besides the one in the sentence


def health(view: ClusterView) -> HealthSummary:
    """Summarize the health verdict for a view of the cluster."""
    verdict = judge(view)
    problems = verdict.problems
    if not problems:
        return HealthSummary(
            Level.OK.value, f"The cluster is healthy: {_healthy_details(view, verdict.may_lose)}.", "Nothing to do."
        )
    first = problems[0].text
    advice = sentence(problems[0].advice)
    further = tuple(map(str, problems[1:]))
    if view.others and not verdict.serves:
        return HealthSummary(verdict.level.value, f"Only {summary(view)}. {first}.", advice, further)
    if verdict.level is Level.UNKNOWN:
        return HealthSummary(Level.UNKNOWN.value, f"The cluster's health is unknown. {sentence(first)}", advice, further)
    if verdict.level is Level.DOWN:
        return HealthSummary(Level.DOWN.value, f"The cluster is down, because {first}.", advice, further)
    if view.others:
        return HealthSummary(Level.DEGRADED.value, f"The cluster is degraded. {sentence(first)}", advice, further)
    at_risk = not verdict.may_lose and verdict.working < len(view.voters)
    risk = ", and one more failure would stop it" if at_risk else ""
    return HealthSummary(Level.DEGRADED.value, f"The cluster is degraded, because {first}{risk}.", advice, further)


def overall(
    servers: HealthSummary, problems: Sequence[str], unread: Mapping[str, str], *, has_hints: bool = False
) -> HealthSummary:
    """Add warnings from other sources to the servers' health summary, without changing its level.

    `problems` are those warnings as sentences, the worst first. `unread` maps each source that could not be read to the reason.
    """
    gaps = tuple(f"The dashboard could not read {source}. {sentence(reason)}" for source, reason in unread.items())
    if servers.level != Level.OK.value:
        return servers._replace(further=(*servers.further, *problems, *gaps))
    if problems:
        count = f"are {len(problems)} warnings" if len(problems) > 1 else "is 1 warning"
        more = f", and {' and '.join(unread)} could not be read" if unread else ""
        return HealthSummary(servers.level, f"The servers work, but there {count}{more}.", problems[0], (*problems[1:], *gaps))
    if gaps:
        return HealthSummary(servers.level, "The servers work, but warnings may be missing.", gaps[0], gaps[1:])
    return servers._replace(advice="Nothing is urgent. See the hints below.") if has_hints else servers


def unreachable(reason: str) -> HealthSummary:
    """Return the summary for a cluster in which no node is reachable."""
    advice = "Check that the servers run, and that the dashboard can reach them."
    return HealthSummary(
        judge(cluster_view.unreachable_view(())).level.value, "No node of the cluster answers.", advice, (reason,)
    )


def sentence(text: str) -> str:
    """Format an error message as a sentence, without "(EACCES)". A leading client name is not capitalized."""
    text = text.removesuffix(" (EACCES)").rstrip(".")
    return f"{text}." if re.match(r"\S+ has no grant", text) else f"{text[:1].upper()}{text[1:]}."


def _healthy_details(view: ClusterView, may_lose: int) -> str:
    if view.others:
        return f"all {len(view.groups)} Raft groups work, and {may_lose} of their nodes may fail"
    if len(view.voters) == 1:
        return "its only node works"
    return f"all {len(view.voters)} nodes work, {view.leader} leads, and {may_lose} may fail"
