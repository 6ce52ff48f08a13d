"""The table that maps each kind of fact to its rules. A new check needs a row here and a row in the reference docs."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from keelfs.admin.doctor import facts
from keelfs.admin.doctor.rules import cluster, credentials, machine, mount, store
from keelfs.admin.doctor.verdict import Status, Verdict, Verdicts, problem, skipped
from keelfs.base.exit_codes import ExitCode


class Check(NamedTuple):
    """A rule for one kind of fact. `if_failed` is the advice to show if the probe for that fact fails."""

    area: str
    name: str
    kind: type
    rule: Callable[[Any], Verdicts]
    if_failed: str = ""


_DISK_ADVICE: Final = "check the disk and its file system: dmesg | tail"
_SERVERS_ADVICE: Final = (
    "check that the servers are running (run keelfs doctor on each), and check the addresses and credentials"
)

CHECKS: Final = (
    Check("machine", "kernel", facts.Kernel, machine.kernel),
    Check("machine", "fuse", facts.Fuse, machine.fuse),
    Check("machine", "fuse-features", facts.Fuse, machine.fuse_features),
    Check("machine", "fusermount", facts.UserMounts, machine.fusermount),
    Check("machine", "allow-other", facts.UserMounts, machine.allow_other),
    Check("machine", "settings", facts.MountSettings, machine.settings),
    Check("machine", "python", facts.Python, machine.python),
    Check("machine", "memory", facts.MemoryFacts, machine.memory),
    Check("machine", "clock-sync", facts.ClockSync, machine.clock_sync),
    Check("machine", "descriptors", facts.Descriptors, machine.descriptors),
    Check("machine", "server", facts.ServerFacts, machine.server, _DISK_ADVICE),
    Check("machine", "space", facts.SpaceFacts, machine.space, _DISK_ADVICE),
    Check("machine", "fsync", facts.FsyncFacts, machine.fsync, _DISK_ADVICE),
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
    Check("credentials", "volume-key", facts.VolumeKey, credentials.volume_key),
    Check("cluster", "health", facts.HealthFacts, cluster.health, _SERVERS_ADVICE),
    Check("cluster", "backups", facts.HealthFacts, cluster.backups),
    Check("cluster", "session", facts.SessionFacts, cluster.session),
    Check("cluster", "ports", facts.ReachabilityFacts, cluster.ports, _SERVERS_ADVICE),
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
    """Apply the rules, and return the findings in table order. A missing fact is reported only by its first check."""
    findings, checked_kinds = [], set()
    for check in CHECKS:
        for kind, subject, fact in observations:
            if kind is not check.kind:
                continue
            if not isinstance(fact, facts.Unknown):
                findings += [CheckResult(check, subject, verdict) for verdict in check.rule(fact)]
            elif kind not in checked_kinds:
                verdict = problem(fact.reason, check.if_failed, down=fact.down) if fact.failed else skipped(fact.reason)
                findings.append(CheckResult(check, subject, verdict))
        checked_kinds.add(check.kind)
    unreachable = any(
        kind is facts.HealthFacts and isinstance(fact, facts.Unknown) and fact.down for kind, _, fact in observations
    )
    return _skip_symptoms(findings, cluster_unreachable=unreachable)


def _skip_symptoms(findings: list[CheckResult], *, cluster_unreachable: bool) -> list[CheckResult]:
    """Mark problems that are only symptoms of a dead server as skipped. The finding closest to the cause stays a problem."""
    problems = [finding for finding in findings if finding.verdict.status is Status.PROBLEM]
    dead_nodes = {finding.verdict.silent for finding in problems if finding.check.name == "server"} - {None}
    silent_nodes = {finding.verdict.silent for finding in problems}
    is_down = any(finding.verdict.down for finding in problems if finding.check.name == "health")

    def is_symptom(finding: CheckResult) -> bool:
        return {
            "health": bool(dead_nodes) if cluster_unreachable else finding.verdict.silent in dead_nodes,
            "ports": cluster_unreachable or finding.subject in silent_nodes,
            "session": is_down and finding.verdict.down,
            "connected": cluster_unreachable,
        }.get(finding.check.name, False)

    return [
        finding._replace(verdict=finding.verdict._replace(status=Status.SKIPPED, advice=""))
        if finding in problems and is_symptom(finding)
        else finding
        for finding in findings
    ]


def exit_code(findings: Sequence[CheckResult]) -> ExitCode:
    """Return the exit code for these findings, as in `keelfs status --check`. Warnings do not count."""
    if any(finding.verdict.down for finding in findings):
        return ExitCode.UNAVAILABLE
    return ExitCode.PARTIAL if any(finding.verdict.status is Status.PROBLEM for finding in findings) else ExitCode.OK


def describe(findings: Sequence[CheckResult]) -> dict[str, Any]:
    """Return the findings as JSON (schema in docs/reference/json.md)."""
    counts = {status.value: sum(finding.verdict.status is status for finding in findings) for status in Status}
    return {
        "status": next((status for status in (Status.PROBLEM, Status.WARNING) if counts[status]), Status.OK).value,
        "exit_code": int(exit_code(findings)),
        "counts": counts,
        "findings": [
            {"area": check.area, "check": check.name, "subject": subject, "status": status, "text": text, "advice": advice}
            for check, subject, (status, text, advice, *_) in findings
        ],
    }
