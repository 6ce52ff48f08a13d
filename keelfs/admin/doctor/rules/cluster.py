"""Rules for a cluster, and for the network between this machine and its nodes."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Container
from typing import Final

from keelfs.admin.doctor import facts
from keelfs.admin.doctor.rules.machine import SET_CLOCK
from keelfs.admin.doctor.verdict import Verdicts, ok, problem, skipped, warning
from keelfs.admin.node.health import HealthVerdict, is_outage, judge, summary
from keelfs.admin.node.problems import OF_BACKUPS, OF_MIRRORS, Level, ProblemKind
from keelfs.base.wording import age_text, counted, duration_text, size_text
from keelfs.metaserver.access.tokens import SKEW_S

_ROUND_TRIP_MAX_S: Final = 0.02
_NAMED_MAX: Final = 10
_MTU_MIN: Final = 1280  # what IPv6 requires; tunnels leave more
_OFFSET_MAX_S: Final = 2.0


def _findings(verdict: HealthVerdict, kinds: Container[ProblemKind]) -> Verdicts:
    """Show a part of the verdict. The checks `health`, `backups` and `mirror` together show all of it."""
    for finding in verdict.problems:
        if finding.kind in kinds:
            silent = finding.subject if finding.kind in (ProblemKind.NODE_SILENT, ProblemKind.NODE_UNSEEN) else None
            text = f"{finding.text}, so the health is unknown" if finding.level is Level.UNKNOWN else finding.text
            yield problem(text, finding.advice, down=is_outage(finding), silent=silent)
    yield from [warning(finding.text, finding.advice) for finding in verdict.warnings if finding.kind in kinds]


def health(fact: facts.HealthFacts) -> Verdicts:
    view, verdict = fact.view, judge(fact.view)
    yield from _findings(verdict, {*ProblemKind} - {*OF_BACKUPS, *OF_MIRRORS})
    if not verdict.problems and view.others:
        yield ok(f"{summary(view)}, {verdict.may_lose} voters may fail")
    elif not verdict.problems:
        yield ok(
            f"{view.leader} leads, {verdict.working} of {len(view.voters)} voters work together, {verdict.may_lose} may fail"
        )


def backups(fact: facts.HealthFacts) -> Verdicts:
    every = fact.view.every_backup
    yield from (troubles := list(_findings(judge(fact.view), OF_BACKUPS)))
    if off := [one.volume for one in every if one.store and not one.interval_s]:
        more = f" and {len(off) - _NAMED_MAX} more" if len(off) > _NAMED_MAX else ""
        text = f"earlier backups are off for {', '.join(off[:_NAMED_MAX])}{more}, so only the latest state can be restored"
        yield warning(text, "keelfs volume set URL --backup-interval 1h")
    if not all(one.leader for one in fact.view.groups):
        yield skipped("only a leader knows the state of its volumes' backups")
    elif every and not troubles and all(one.server_loss_s is not None for one in every):
        worst = max(every, key=lambda one: one.server_loss_s or 0)
        oldest = max(every, key=lambda one: math.inf if one.rehearsal_age_s is None else one.rehearsal_age_s)
        mirrored = f"{sum(bool(one.mirror) for one in every)} of {counted(len(every), 'volume', 'volumes')}"
        text = f"lost with the servers: {worst.server_loss_text}; rehearsed: {oldest.rehearsed_text}"
        yield ok(f"{text}; in a mirror's own store: {mirrored}")


def session(fact: facts.SessionFacts) -> Verdicts:
    mode = "read-only" if fact.terms.read_only else "append-only" if fact.terms.append_only else "read-write"
    yield ok(f"these credentials can mount it {mode}")


def ports(fact: facts.ReachabilityFacts) -> Verdicts:
    for port in fact.ports:
        if port.error:
            text = f"the {port.use} port {port.address} does not work from here: {port.error}"
            advice = "check that the node's server runs, and that no firewall blocks the port"
            yield problem(text, advice) if port.needed else skipped(text)
    if reached := [port for port in fact.ports if not port.error]:
        text = "round trip: " + ", ".join(f"{port.use} {duration_text(port.round_trip_s)}" for port in reached)
        if min(port.round_trip_s for port in reached) > _ROUND_TRIP_MAX_S:
            yield warning(f"{text}; many operations wait for one", "mount closer to the nodes, or set up a mirror at this site")
        else:
            yield ok(text)


def mtu(fact: facts.RouteFacts) -> Verdicts:
    size = size_text(fact.sent_bytes)
    if not fact.arrived:
        yield problem(
            f"small packets arrive, but a message of {size} does not; the route's MTU of {fact.mtu} is probably too large",
            f"find the real MTU with: tracepath {fact.host}; set it with: ip link set DEVICE mtu N. "
            "Or: sysctl net.ipv4.tcp_mtu_probing=1",
        )
    elif fact.mtu < _MTU_MIN:
        advice = f"find the device with: ip route get {fact.host}; then: ip link set DEVICE mtu 1500"
        yield warning(f"the route's MTU is only {fact.mtu}, which costs throughput", advice)
    else:
        yield ok(f"MTU {fact.mtu}; a message of {size} arrives")


def offset_text(ahead_s: float) -> str:
    amount = duration_text(abs(ahead_s)) if abs(ahead_s) < 2 else age_text(round(abs(ahead_s)))
    return f"its clock is {amount} {'ahead of' if ahead_s > 0 else 'behind'} this machine's"


def clock(fact: facts.NodeClock) -> Verdicts:
    at_least_s, text, advice = abs(fact.ahead_s) - fact.error_s, offset_text(fact.ahead_s), f"on both machines: {SET_CLOCK}"
    if at_least_s > SKEW_S:
        yield problem(f"{text}; tokens can be refused, and times of files are wrong", advice)
    else:
        yield warning(text, advice) if at_least_s > _OFFSET_MAX_S else ok(text)


def versions(fact: facts.Versions) -> Verdicts:
    others = [f"{name} runs {version}" for name, version in fact.nodes if version != fact.own]
    counts = Counter(version for version in fact.mounts if version != fact.own).most_common(5)
    others += [f"{counted(count, 'mount runs', 'mounts run')} {version}" for version, count in counts]
    if others:
        yield warning(f"this command is {fact.own}, but {', '.join(others)}", "see docs/operations/upgrade.md")
    else:
        nodes, mounts = counted(len(fact.nodes), "node", "nodes"), counted(len(fact.mounts), "mount", "mounts")
        yield ok(f"this command, {nodes} and {mounts} run {fact.own}")


def mirror(fact: facts.HealthFacts) -> Verdicts:
    yield from (troubles := list(_findings(judge(fact.view), OF_MIRRORS)))
    slowest = max((group.status_of(group.leader).evidence.mirror for group in fact.view.groups), key=lambda own: own.lag_ms)
    if slowest.is_mirror and not troubles:
        yield ok(f"{age_text(slowest.lag_ms // 1000)} behind its source {slowest.source}")


def hints(fact: facts.Hints) -> Verdicts:
    for text, advice in fact.hints:
        yield warning(text, advice)
    if not fact.hints:
        yield ok("the leader sees no known cause of trouble")
