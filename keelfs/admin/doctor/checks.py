"""The table of checks: which rule judges which kind of fact. A new check is one row here, and one in the reference."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from keelfs.admin.doctor import facts
from keelfs.admin.doctor.rules import cluster, credentials, machine, mount, store
from keelfs.admin.doctor.verdict import Status, Verdict, Verdicts, problem, skipped
from keelfs.base.exit_codes import ExitCode


class Check(NamedTuple):
    """A rule for one kind of fact. `if_failed`: the advice when the probe for that fact has failed."""

    area: str
    name: str
    kind: type
    rule: Callable[[Any], Verdicts]
    if_failed: str = ""


_DISK: Final = "check the disk and its file system: dmesg | tail"
_SERVERS: Final = "check that the servers run (on each of them: keelfs doctor), and the addresses and credentials"

CHECKS: Final = (
    Check("machine", "kernel", facts.Kernel, machine.kernel),
    Check("machine", "fuse", facts.Fuse, machine.fuse),
    Check("machine", "fuse-features", facts.Fuse, machine.fuse_features),
    Check("machine", "fusermount", facts.UserMounts, machine.fusermount),
    Check("machine", "allow-other", facts.UserMounts, machine.allow_other),
    Check("machine", "python", facts.Python, machine.python),
    Check("machine", "memory", facts.MemoryFacts, machine.memory),
    Check("machine", "clock-sync", facts.ClockSync, machine.clock_sync),
    Check("machine", "descriptors", facts.Descriptors, machine.descriptors),
    Check("machine", "server", facts.ServerFacts, machine.server, _DISK),
    Check("machine", "space", facts.SpaceFacts, machine.space, _DISK),
    Check("machine", "fsync", facts.FsyncFacts, machine.fsync, _DISK),
    Check("mount", "alive", facts.Liveness, mount.alive),
    Check("mount", "connected", facts.MountState, mount.connected),
    Check("mount", "unstored", facts.MountState, mount.unstored),
    Check("mount", "requests", facts.MountState, mount.requests),
    Check("mount", "mount-version", facts.MountState, mount.version),
    Check(
        "credentials",
        "certificate",
        facts.CertificateFacts,
        credentials.certificate,
        "keelfs cluster certs show FILE shows its content",
    ),
    Check("credentials", "key", facts.KeyFile, credentials.key, "put the key back, or name the right one with --tls-key"),
    Check("credentials", "token", facts.TokenFacts, credentials.token),
    Check("credentials", "grants", facts.Grants, credentials.grants),
    Check("cluster", "health", facts.HealthFacts, cluster.health, _SERVERS),
    Check("cluster", "backups", facts.HealthFacts, cluster.backups),
    Check("cluster", "session", facts.SessionFacts, cluster.session),
    Check("cluster", "ports", facts.ReachabilityFacts, cluster.ports, _SERVERS),
    Check("cluster", "mtu", facts.RouteFacts, cluster.mtu),
    Check("cluster", "clock", facts.NodeClock, cluster.clock),
    Check("cluster", "versions", facts.Versions, cluster.versions),
    Check("cluster", "mirror", facts.HealthFacts, cluster.mirror),
    Check("cluster", "hints", facts.Hints, cluster.hints),
    Check("store", "store", facts.StoreFacts, store.access, store.IF_FAILED),
    Check("store", "store-latency", facts.StoreFacts, store.latency),
    Check("store", "store-policies", facts.StorePolicies, store.policies),
    Check("store", "store-clock", facts.StoreClock, store.clock),
)


class CheckResult(NamedTuple):
    check: Check
    subject: str
    verdict: Verdict


def judge(observations: Sequence[facts.Observation]) -> list[CheckResult]:
    """The findings, in the order of the table. Of several checks of a missing fact, only the first one is listed."""
    findings, judged = [], set()
    for check in CHECKS:
        for kind, subject, fact in observations:
            if kind is not check.kind:
                continue
            if not isinstance(fact, facts.Unknown):
                findings += [CheckResult(check, subject, verdict) for verdict in check.rule(fact)]
            elif kind not in judged:
                verdict = problem(fact.why, check.if_failed, down=fact.down) if fact.failed else skipped(fact.why)
                findings.append(CheckResult(check, subject, verdict))
        judged.add(check.kind)
    nobody = any(kind is facts.HealthFacts and isinstance(fact, facts.Unknown) and fact.down for kind, _, fact in observations)
    return _without_echoes(findings, nobody_answers=nobody)


def _without_echoes(findings: list[CheckResult], *, nobody_answers: bool) -> list[CheckResult]:
    """Mark the problems that only echo a dead server as skipped. The one closest to the cause stays a problem."""
    problems = [one for one in findings if one.verdict.status is Status.PROBLEM]
    dead = {one.verdict.silent for one in problems if one.check.name == "server"} - {None}
    silent = {one.verdict.silent for one in problems}
    is_down = any(one.verdict.down for one in problems if one.check.name == "health")

    def is_echo(one: CheckResult) -> bool:
        return {
            "health": bool(dead) if nobody_answers else one.verdict.silent in dead,
            "ports": nobody_answers or one.subject in silent,
            "session": is_down and one.verdict.down,
            "connected": nobody_answers,
        }.get(one.check.name, False)

    return [
        one._replace(verdict=one.verdict._replace(status=Status.SKIPPED, advice=""))
        if one in problems and is_echo(one)
        else one
        for one in findings
    ]


def exit_code(findings: Sequence[CheckResult]) -> ExitCode:
    """The exit code for these findings, as in `keelfs status --check`. Warnings do not count."""
    if any(one.verdict.down for one in findings):
        return ExitCode.UNAVAILABLE
    return ExitCode.PARTIAL if any(one.verdict.status is Status.PROBLEM for one in findings) else ExitCode.OK


def describe(findings: Sequence[CheckResult]) -> dict[str, Any]:
    """The findings as JSON (schema in docs/reference/json.md)."""
    counts = {status.value: sum(one.verdict.status is status for one in findings) for status in Status}
    return {
        "status": next((status for status in (Status.PROBLEM, Status.WARNING) if counts[status]), Status.OK).value,
        "exit_code": int(exit_code(findings)),
        "counts": counts,
        "findings": [
            {"area": check.area, "check": check.name, "subject": subject, "status": status, "text": text, "advice": advice}
            for check, subject, (status, text, advice, *_) in findings
        ],
    }
