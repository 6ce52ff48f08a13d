"""Tests the cluster's health verdict under each fault: it must identify the faulty part in time, and recover afterwards.

The cluster is idle, because faults are hardest to detect then. A workload runs only for faults that need client activity to
show.
"""

from __future__ import annotations

import contextlib
import random
import re
import threading
import time
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import Final, NamedTuple

from jepsen import worker
from jepsen.cluster import Cluster
from jepsen.equipment import Equipment
from jepsen.errors import HarnessError
from jepsen.faults.fault import Injector
from jepsen.mending import heal
from jepsen.nemeses import NEMESES
from jepsen.run import Plan, RunLog, Stages, run
from keelfs.admin.node import cluster_view
from keelfs.admin.node.health import HealthVerdict, judge
from keelfs.admin.node.problems import Level, Problem
from keelfs.base.errors import ClientError
from keelfs.rpc.admin_client import AdminClient

LIMIT_S: Final = 120.0
HEADER: Final = "| fault | what | verdict | seconds to name | seconds to recover |\n|---|---|---|---|---|"
_POLL_S: Final = 0.5
_HARMLESS_S: Final = 5.0


class Expected(NamedTuple):
    """The health findings that a fault must cause.

    The regex `parts` extracts the faulty parts from the fault's description. Each part must appear in a finding of one of the
    space-separated `kinds`. If `kinds` is empty, nothing stays faulty, and the cluster must become ok without healing.
    `repeats` means that the fault ends by itself, so it is injected repeatedly.
    """

    kinds: str = ""
    parts: str = r"\bn\d"
    repeats: bool = False
    may_warn: bool = False  # a warning of these kinds is enough
    seed: int = 0  # seed 0 skews some clocks beyond the allowed limit


def _rows(faults: str, expected: Expected) -> dict[str, Expected]:
    return dict.fromkeys(faults.split(), expected)


_CLIENT, _MEMBER = r"client\d", r"^\w+"

EXPECTED: Final = {
    **_rows("kill_follower kill_leader kill_majority restart_leader freeze_leader freeze_follower", Expected("node-silent")),
    **_rows("lose_power_of_one lose_power_of_majority flip_log flip_state", Expected("node-silent")),
    **_rows("kill_client_and_leader lose_rank_and_leader", Expected("node-silent")),
    **_rows("move_and_kill_source move_and_kill_target", Expected("node-silent")),
    **_rows("kill_all lose_power_of_all lose_cluster", Expected("no-answer")),
    **_rows("cut_leader cut_leader_with_client cut_follower one_way", Expected("node-disconnected", r"^n\d")),
    "cut_link": Expected("node-disconnected", r"n\d$"),
    **_rows("deafen_client abort_client cut_client kill_client", Expected("mount-silent", _CLIENT, may_warn=True)),
    **_rows("lose_rank_after_publish lose_client_at_any_time", Expected("mount-silent", _CLIENT, may_warn=True)),
    **_rows("cut_mount_for_long freeze_mount_for_long", Expected("mount-silent", _CLIENT, may_warn=True)),
    **_rows("stall_leader_disk stall_disks", Expected("disk-slow", repeats=True)),
    # A node stops if its log fails, and falls silent if its event loop waits for the disk.
    **_rows("hang_leader_disk hang_follower_disk fail_leader_disk fail_follower_disk", Expected("disk-failing node-silent")),
    **_rows("fill_leader fill_follower fill_all", Expected("disk-full")),
    **_rows(
        "jump_clocks set_leader_days_ahead set_leader_days_back elect_node_days_off",
        Expected("clock-wrong", r"n\d(?= [+-]\d{3})"),
    ),
    "drift_clocks": Expected("clock-wrong", r"n\d(?= x2)"),
    **_rows("kill_mirror freeze_mirror cut_mirror", Expected("mirror-late", r"m\d", may_warn=True)),
    # Only some requests fail, and retries succeed.
    **_rows("store_refuses store_breaks_off", Expected("store-failing", "store", may_warn=True)),
    "store_stalls": Expected("store-failing", "store"),
    "store_is_late": Expected("store-slow", "store", may_warn=True),
    **_rows("kill_members freeze_members", Expected("cache-member-failing mount-silent", _MEMBER, may_warn=True)),
    **_rows("impostor liar trickler", Expected("cache-member-failing", _MEMBER, may_warn=True)),
    "fill_members": Expected("cache-disk-full", _MEMBER, may_warn=True),
    **_rows("kill_group freeze_group", Expected("no-answer", r"Raft group \d")),
    "flapping": Expected("network-poor", repeats=True, may_warn=True),
    **_rows("lose_packets duplicate_packets", Expected("network-poor", "packets", may_warn=True)),
    # This seed selects 200 ms. The shorter delays are normal for a healthy long-distance link.
    "delay_packets": Expected("network-poor", "ms", seed=5, may_warn=True),
    "flip_cached_bits": Expected("cache-disk-damaged cache-disk-out", _MEMBER, may_warn=True),
    "old_key": Expected("mount-lacks-key", _MEMBER, may_warn=True),
    **_rows("first_name_server_dead slow_name_servers all_name_servers_dead", Expected()),
    # Planned changes.
    **_rows("restart_all replace_node add_node swap_node move_volume move_and_abort", Expected()),
}


class Outcome(NamedTuple):
    """The result for one fault.

    `named_s` is the time until the verdict identified the faulty part, and `recovered_s` the time until it was ok again. Each
    is None if LIMIT_S was exceeded, and `verdict` is then the last verdict seen.
    """

    fault: str
    what: str
    verdict: str
    named_s: float | None
    recovered_s: float | None

    @property
    def passed(self) -> bool:
        return self.named_s is not None and self.recovered_s is not None

    def __str__(self) -> str:
        named, recovered = ("NEVER" if seconds is None else f"{seconds:.0f}" for seconds in (self.named_s, self.recovered_s))
        named = named if EXPECTED[self.fault].kinds or self.named_s is None else "-"
        return f"| {self.fault} | {self.what.replace('|', '/')} | {self.verdict} | {named} | {recovered} |"


def plans(names: Collection[str] = ()) -> dict[Plan, list[Injector]]:
    """Assign the named faults (by default all) to plans. Faults that need the same equipment share a cluster."""
    by_equipment: dict[Equipment, Plan] = {}
    by_fault: dict[Injector, Plan] = {}
    for nemesis in NEMESES.values():
        needs = nemesis.needs
        workload = "mirrors" if needs.mirror else "models" if needs.group else "closed-files" if needs.expiry else "versions"
        plan = Plan(
            "restores" if needs.restores else workload, nemesis.name, groups=1 + needs.raft_groups, processes=1, pause_ms=300
        )
        plan = by_equipment.setdefault(needs, plan)
        for fault in nemesis.faults:
            if not names or fault.__name__ in names:
                by_fault.setdefault(fault, plan)
    return {plan: [fault for fault in by_fault if by_fault[fault] == plan] for plan in by_fault.values()}


def check(plan: Plan, faults: Collection[Injector], results: Path, show: Callable[[Outcome], None]) -> bool:
    """Test the faults one at a time, and return whether all passed. Raises HarnessError, ClientError."""
    outcomes = []

    def work(plan: Plan, cluster: Cluster, run_log: RunLog, _: object) -> None:
        with contextlib.ExitStack() as stack:
            if cluster.store or cluster.group:
                stages = Stages(plan, cluster, run_log)
                stages.call(worker.PREPARE, 0)
                stack.enter_context(stages.programs())
            for fault in faults:
                cluster.await_health()
                outcomes.append(_test_fault(cluster, fault))
                show(outcomes[-1])

    run(plan, results, lambda _: None, work)
    return all(outcome.passed for outcome in outcomes)


def _verdict(cluster: Cluster) -> HealthVerdict:
    """Return the verdict of `keelfs status`. Like that command, use new connections."""

    def connect(address: str) -> contextlib.closing[AdminClient]:
        return contextlib.closing(AdminClient(address, cluster_view.DEADLINE_S, tls=cluster.plan.client_tls))

    addresses = [node.admin for node in cluster.plan.nodes]
    try:
        return judge(cluster_view.query_all_groups(addresses, connect))
    except ClientError:
        return judge(cluster_view.unreachable_view(addresses))


@contextlib.contextmanager
def _watching(cluster: Cluster) -> Iterator[list[tuple[float, HealthVerdict]]]:
    """Collect (elapsed seconds, verdict) pairs. This needs a thread, because some faults end before their function returns."""
    verdicts: list[tuple[float, HealthVerdict]] = []
    stop, began_s = threading.Event(), time.monotonic()

    def watch() -> None:
        while not stop.wait(_POLL_S):
            verdict = _verdict(cluster)
            verdicts.append((time.monotonic() - began_s, verdict))

    thread = threading.Thread(target=watch, name="verdicts")
    thread.start()
    try:
        yield verdicts
    finally:
        stop.set()
        thread.join()


def _await_verdict(
    verdicts: list[tuple[float, HealthVerdict]], predicate: Callable[[HealthVerdict], object], meanwhile: Callable[[], object]
) -> tuple[float | None, HealthVerdict]:
    """Wait for a verdict that satisfies `predicate`, and return its time and the verdict.

    After LIMIT_S, return None and the last verdict. Raises HarnessError if no more verdicts arrive.
    """
    deadline_s = time.monotonic() + 2 * LIMIT_S
    while True:
        for at_s, verdict in verdicts[:]:
            if at_s > LIMIT_S or predicate(verdict):
                return (at_s if at_s <= LIMIT_S else None), verdict
        if time.monotonic() > deadline_s:
            raise HarnessError("the thread that collects verdicts has died or hangs; look for its traceback above")
        meanwhile()


def _pause() -> None:
    time.sleep(_POLL_S)


def _read_through(cluster: Cluster, member: str) -> None:
    """Read all files on a member's mount. Serving the group needs no key, so only a read reveals that one is missing."""
    assert cluster.group is not None
    for path in (cluster.group.home / "mounts" / member).rglob("*"):
        with contextlib.suppress(OSError):
            path.read_bytes()


def _test_fault(cluster: Cluster, fault: Injector) -> Outcome:
    name, leader = fault.__name__, cluster.await_leader()
    expected = EXPECTED[name]

    def inject() -> str:
        return fault(cluster, leader, random.Random(expected.seed)).what

    def findings_about(verdict: HealthVerdict, part: str) -> list[Problem]:
        pattern = rf"\b({part}|{re.escape(cluster.lab.address.get(part, part))})\b"
        findings = [finding for finding in (*verdict.problems, *verdict.warnings) if finding.kind in expected.kinds.split()]
        return [finding for finding in findings if re.search(pattern, finding.text)]

    def is_named(verdict: HealthVerdict) -> bool:
        verdict = verdict if expected.may_warn else verdict._replace(warnings=())
        return bool(parts) and all(findings_about(verdict, part) for part in parts)

    def is_ok(verdict: HealthVerdict) -> bool:
        return not verdict.faults and not any(findings_about(verdict, part) for part in parts)

    with _watching(cluster) as verdicts:
        description = inject()
        if name == "old_key":
            _read_through(cluster, description)
        parts = re.findall(expected.parts, description) or re.findall(expected.parts, name)
        if not expected.kinds:
            time.sleep(_HARMLESS_S)
            verdicts.clear()
        named_s, verdict = _await_verdict(
            verdicts, is_named if expected.kinds else is_ok, inject if expected.repeats else _pause
        )
    healing_s = time.monotonic()
    heal(cluster)
    healing_s = time.monotonic() - healing_s
    with _watching(cluster) as verdicts:
        ok_s, afterwards = _await_verdict(verdicts, is_ok, _pause)
    matches = [(finding, part) for part in parts for finding in findings_about(verdict, part)]
    details = dict.fromkeys(f"{'warning ' * (finding.level is Level.OK)}{finding.kind} {part}" for finding, part in matches)
    if named_s is None or ok_s is None:
        verdict = verdict if named_s is None else afterwards
        details = dict.fromkeys(finding.text for finding in (*verdict.problems, *verdict.warnings))
    text = ", ".join([verdict.level, *details])
    return Outcome(name, description, text, named_s, None if ok_s is None else healing_s + ok_s)
