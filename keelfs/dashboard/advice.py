"""Puts a cluster's health into one sentence, and says what to do. Commands in a text stand between backticks."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final, NamedTuple

from keelfs.admin.node.cluster_view import LAG_MAX, MIRROR_LAG_MAX_MS, ClusterView, Level, NodeView, judge
from keelfs.base.console import age_text
from keelfs.protos import changelog_pb2

#: What is wrong with a voter, and what to do about it. The first row that fits applies.
_REMEDIES: Final[tuple[tuple[Callable[[NodeView, ClusterView], bool], str], ...]] = (
    (
        lambda node, _: not node.answers,
        "Start {} with `keelfs server --data DIR`, or check its machine and network. If its disk is lost, replace the node.",
    ),
    (
        lambda node, view: bool(view.leader) and not node.reachable,
        "Check the network and the certificates between {} and the leader.",
    ),
    (lambda node, _: (node.lag or 0) > LAG_MAX, "Wait for {} to catch up. If the lag grows, check the disk and network there."),
    (lambda node, _: node.read_only and "space" in node.read_only_reason, "Free some disk space on {}."),
    (lambda _, view: not view.leader, "Wait a few seconds for an election. If none succeeds, check the network between {}."),
)
_COMMAND: Final = re.compile(r"(?<=with: )keelfs .*$|'(keelfs [^']*)'")


class Health(NamedTuple):
    level: str  # "ok", "degraded" or "down"
    sentence: str
    advice: str
    further: tuple[str, ...] = ()  # problems besides the one in the sentence


def health(view: ClusterView, mirror: changelog_pb2.MirrorStatusReply | None = None) -> Health:
    """`mirror`: the cluster's own standing as a mirror, if known."""
    verdict = judge(view)
    repeated = {f"{node.name} is not connected to the leader {view.leader}" for node in view.nodes if not node.answers}
    problems = [one for one in verdict.problems if one not in repeated]
    if mirror is not None and (trouble := mirror_trouble(mirror)):
        problems.append(f"{trouble}; see the details with: keelfs mirror status")
    if not problems:
        return Health(Level.OK.value, f"The cluster is healthy: {_standing(view, verdict.may_lose)}.", "Nothing to do.")
    first, *further = (_COMMAND.sub(lambda found: f"`{found[1] or found[0]}`", one) for one in problems)
    advice = _remedy(view)
    if not advice:  # the problem's own text ends with it
        first, *rest = re.split(r"; |\. ", first, maxsplit=1)
        advice = "".join(sentence(part) for part in rest) or "See `keelfs status` and the logs of the nodes."
    if verdict.level is Level.DOWN:
        return Health(Level.DOWN.value, f"The cluster is down, because {first}.", advice, tuple(further))
    at_risk = not verdict.may_lose and view.together < len(view.voters)
    risk = ", and one more failure would stop it" if at_risk else ""
    return Health(Level.DEGRADED.value, f"The cluster works, but {first}{risk}.", advice, tuple(further))


def silence(why: str) -> Health:
    advice = "Check that the servers run, and that the dashboard can reach them."
    return Health(Level.DOWN.value, "No node of the cluster answers.", advice, (why,))


def mirror_trouble(mirror: changelog_pb2.MirrorStatusReply) -> str:
    """What is wrong with this cluster as a mirror; empty if nothing is, or if it is no mirror."""
    behind_ms = max(mirror.lag_ms, mirror.silent_ms)
    if not mirror.mirrors:
        return ""
    if mirror.trouble:
        return "this mirror does not follow its source"
    if mirror.data_trouble:
        return "this mirror does not copy its source's data"
    return f"this mirror is {age_text(behind_ms // 1000)} behind its source" if behind_ms > MIRROR_LAG_MAX_MS else ""


def sentence(text: str) -> str:
    """An error message as a sentence, without the name of the errno. A client's name keeps its spelling."""
    text = text.removesuffix(" (EACCES)").rstrip(".")
    return f"{text}." if re.match(r"\S+ has no grant", text) else f"{text[:1].upper()}{text[1:]}."


def _standing(view: ClusterView, may_lose: int) -> str:
    if len(view.voters) == 1:
        return "its only node works"
    return f"all {len(view.voters)} nodes work, {view.leader} leads, and {may_lose} may fail"


def _remedy(view: ClusterView) -> str:
    for fits, remedy in _REMEDIES:
        if names := [node.name for node in view.voters if fits(node, view)]:
            return remedy.format(" and ".join(names))
    return ""
