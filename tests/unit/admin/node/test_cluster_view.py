"""The health verdict on a cluster, from the reports of its nodes."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from keelfs.admin.doctor import checks, facts
from keelfs.admin.node import mirror_health, own_verdict
from keelfs.admin.node.cluster_view import ClusterView, query_group, unreachable_view
from keelfs.admin.node.health import HealthVerdict, judge
from keelfs.admin.node.problems import Level, ProblemKind
from keelfs.admin.node.protection import GroupBackups
from keelfs.base import pods
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.cli.commands.status import describe_health
from keelfs.core.cluster import succession
from keelfs.dashboard import advice
from keelfs.metaserver.mirror.site_loss import STARTING, lost_advice, rebuild_advice
from keelfs.metrics.health import METRICS
from keelfs.protos import admin_pb2, changelog_pb2
from keelfs.rpc.admin_client import admin
from tests.kit.servers.fake_admin import CLUSTER, NEW_ENTRIES, FakeCluster, admin_of
from tests.kit.servers.stream_peer import serving

OTHER_DISK = "n2 at h:201 does not have this member's data"


def view_of(cluster: FakeCluster, *node_names: str) -> ClusterView:
    return query_group([admin_of(name) for name in node_names or ("n1",)], cluster.connect)


def verdict(cluster: FakeCluster, *node_names: str) -> HealthVerdict:
    return judge(view_of(cluster, *node_names))


def three_nodes() -> FakeCluster:
    return FakeCluster.of("n1", "n2", "n3")


def test_a_healthy_cluster_is_ok() -> None:
    view = view_of(three_nodes())
    assert (view.cluster_id, view.leader, view.term, view.quorum, view.reachable_voters) == (CLUSTER, "n1", 3, 2, 3)
    assert [(node.name, node.role, node.answers, node.reachable, node.lag) for node in view.nodes] == [
        ("n1", "leader", True, True, 0),
        ("n2", "follower", True, True, 0),
        ("n3", "follower", True, True, 0),
    ]
    assert judge(view) == (Level.OK, (), (), 3, 1)


def test_all_nodes_are_queried_whichever_address_is_given() -> None:
    cluster = three_nodes()
    assert view_of(cluster, "n3").leader == "n1"
    assert {call.split()[0] for call in cluster.calls} == {"n1", "n2", "n3"}


@pytest.mark.parametrize(
    ("faults", "level", "problems", "may_lose"),
    [
        ({"silent": {"n2"}}, Level.DEGRADED, ("n2 does not answer at h:201",), 0),
        ({"cut": {"n3"}}, Level.DEGRADED, ("n3 is not connected to the leader n1",), 0),
        ({"read_only": {"n1": "no space"}}, Level.DEGRADED, ("n1 is read-only: no space",), 1),
        ({"disks": {"n2": "another"}}, Level.DEGRADED, (OTHER_DISK,), 1),
        ({"silent": {"n2", "n3"}}, Level.DOWN, ("the leader n1 reaches 1 of 3 voters, and 2 are needed",), 0),
        (
            {"silent": {"n2", "n3"}, "leader": ""},
            Level.DOWN,
            ("there is no leader: 1 of 3 voters answer, and 2 are needed",),
            0,
        ),
    ],
)
def test_each_node_problem_is_reported_with_its_level(
    faults: dict[str, Any], level: Level, problems: tuple[str, ...], may_lose: int
) -> None:
    health = verdict(replace(three_nodes(), **faults))
    assert (health.level, health.may_lose) == (level, may_lose)
    texts = tuple(problem.text for problem in health.problems)
    assert texts[: 1 if level is Level.DOWN else None] == problems  # the first problem explains an outage


def test_a_replaced_cluster_is_not_advised_to_check_its_disks() -> None:
    replaced = succession.text(succession.Handover(epoch=1, cluster="other", source="m1:7421", index=0, digest="", at=9))
    fenced, full = verdict(replace(three_nodes(), read_only={"n1": replaced, "n2": "no space"})).problems
    assert "keelfs mirror demote" in fenced.advice
    assert "disk space" in full.advice


def test_the_cluster_is_found_even_if_the_first_address_is_dead() -> None:
    cluster = three_nodes()
    cluster.silent = {"n2"}
    assert verdict(cluster, "n2", "n3").level is Level.DEGRADED


def test_a_leader_of_an_older_term_is_ignored() -> None:
    cluster = three_nodes()
    cluster.leader, cluster.term, cluster.stale = "n2", 4, {"n1": ("n1", 3)}
    view = view_of(cluster, "n1")
    assert (view.leader, view.term) == ("n2", 4)


def test_a_cluster_whose_leader_does_not_answer_is_down() -> None:
    cluster = three_nodes()
    cluster.silent = {"n1"}
    view = view_of(cluster, "n2")
    assert view.leader == ""
    assert judge(view).level is Level.DOWN
    assert all(node.lag is None for node in view.nodes)


@pytest.mark.parametrize(("lag", "level"), [(NEW_ENTRIES, Level.OK), (NEW_ENTRIES + 1, Level.DEGRADED)])
def test_a_voter_that_lags_too_far_degrades_the_cluster(lag: int, level: Level) -> None:
    cluster = three_nodes()
    cluster.lags = {"n3": lag}
    assert verdict(cluster).level is level


def test_a_voter_that_has_the_log_is_behind_until_it_has_applied_it() -> None:
    """Regression: `status --check` let a rolling restart continue minutes before the node could have served as the leader."""
    cluster = three_nodes()
    cluster.unapplied = {"n3": NEW_ENTRIES + 1}
    level, problems, *_ = verdict(cluster)
    assert (level, [(problem.kind, problem.subject) for problem in problems]) == (
        Level.DEGRADED,
        [(ProblemKind.NODE_BEHIND, "n3")],
    )


def test_a_silent_learner_does_not_degrade_the_cluster() -> None:
    cluster = FakeCluster.of("n1", learners=("n2",))
    cluster.silent = {"n2"}
    view = view_of(cluster)
    assert [node.name for node in view.nodes] == ["n1", "n2"]
    assert (judge(view).level, judge(view).note_on("n2")) == (Level.OK, "does not answer")


def test_a_caught_up_learner_is_reported_as_needing_promotion() -> None:
    cluster = FakeCluster.of("n1", learners=("n2", "n3"))
    cluster.lags = {"n2": NEW_ENTRIES + 1}
    level, problems, *_ = verdict(cluster)
    assert level is Level.DEGRADED
    assert [(problem.kind, problem.subject, str(problem)) for problem in problems] == [
        (
            ProblemKind.NODE_WITHOUT_VOTE,
            "n3",
            "n3 has caught up but has no vote; make it a voter with `keelfs cluster promote n3`",
        )
    ]


@pytest.mark.parametrize(
    ("status", "error", "message"),
    [
        ({"lag_ms": 3000}, "", ""),
        ({"store": ""}, "", "no backup protects volume v"),
        ({"error": "no credentials"}, "", "do not work: no credentials"),
        ({"lag_ms": 7200_000}, "", "lack the last 2 hours: s3://b is too slow"),
        ({"error": "denied", "has_state": False}, "", "lack a current state: denied"),
        ({"error": "no space", "is_full": True}, "", "no space; enlarge the store, or free space"),
        ({}, "it is full", "volume v gets no earlier backups: it is full"),
        ({"rehearsal_error": "a gap"}, "", "rehearsal of a restore has failed: a gap"),
        ({"since_s": 1}, "", "no restore was rehearsed for"),
        ({"since_s": 1, "rehearsed_s": 10**6 - 86400}, "", ""),
    ],
)
def test_missing_or_failing_backups_degrade_the_cluster(status: dict[str, Any], error: str, message: str) -> None:
    backup_status = admin_pb2.BackupStatus(**{"store": "s3://b", "since_s": 10**6, "has_state": True} | status)
    backups = GroupBackups(backup_status, (admin_pb2.VolumeBackup(volume="v", error=error),), 10**6)
    level, problems, *_ = judge(replace(view_of(three_nodes()), backups=backups))
    assert level is (Level.DEGRADED if message else Level.OK)
    assert message in "".join(map(str, problems))


def test_a_foreign_node_at_the_address_of_a_member_counts_as_not_answering() -> None:
    cluster = three_nodes()
    cluster.clusters = {"n3": "another"}
    view = view_of(cluster)
    assert [node.answers for node in view.nodes] == [True, True, False]
    assert "another" in view.nodes[2].why


def test_the_error_lists_all_addresses_if_no_node_answers() -> None:
    cluster = three_nodes()
    cluster.silent = {"n1", "n2", "n3"}
    with pytest.raises(ClientError, match=r"h:101.*h:201") as raised:
        view_of(cluster, "n1", "n2")
    assert raised.value.exit_code == ExitCode.UNAVAILABLE


HANGS = {"sync_pending_s": 11}


def at_leader(**evidence: Any) -> dict[str, Any]:
    return {"evidence": {"n1": evidence}}


def store(**fields: Any) -> dict[str, Any]:
    return at_leader(stores=[{"volume": "v"} | fields])


def mirror(**fields: Any) -> dict[str, Any]:
    return at_leader(mirror={"is_mirror": True, "store": "s3://own", "data_index": 7} | fields)


@pytest.mark.parametrize(
    ("state", "level", "code", "findings"),
    [
        ({"unseen": {"n2"}}, "unknown", 3, "node-unseen n2"),
        ({"unseen": {"n2"}, "lags": {"n2": NEW_ENTRIES + 1}}, "degraded", 3, "node-silent n2"),
        ({"unseen": {"n1"}}, "unknown", 11, "no-answer n1, node-unseen n1"),
        ({"silent": {"n1"}}, "down", 11, "no-leader, node-silent n1"),
        ({"evidence": {"n2": HANGS}}, "degraded", 3, "disk-failing n2"),
        ({"evidence": {"n2": HANGS, "n3": HANGS}}, "down", 11, "no-majority, disk-failing n2, disk-failing n3"),
        ({"evidence": {"n2": {"disk_full": True}}}, "degraded", 3, "disk-full n2"),
        (at_leader(sync_s=0.4), "degraded", 3, "disk-slow n1"),
        (at_leader(sync_s=0.02, sync_pending_s=1), "ok", 0, ""),
        (at_leader(disk_error="I/O error"), "degraded", 3, "disk-failing n1"),
        (at_leader(changelog_cut_at=9), "ok", 0, "changelog-cut n1"),
        (at_leader(mounts=[{"cause": "mount-blocks", "session": 4}]), "ok", 0, "mount-blocks session 4"),
        (at_leader(lost_changes=[{"session": 4, "directories": [7], "paths": [b""]}]), "degraded", 3, "changes-lost session 4"),
        (store(error="it is full", failing_s=20, worked_before=True), "degraded", 3, "store-failing v"),
        (store(error="503", failing_s=9, worked_before=True), "ok", 0, ""),
        (store(error="no route", failing_s=20), "unknown", 3, "store-unseen v"),
        (store(error="denied", failing_s=20, lacks_access=True), "ok", 0, "store-unchecked v"),
        (at_leader(links={"n2": {"sent": 100, "lost": 9}, "n3": {"sent": 9000, "lost": 9}}), "ok", 0, "network-poor n2"),
        (at_leader(links={"n2": {"round_trip_s": 0.04}, "n3": {"round_trip_s": 0.2}}), "ok", 0, "network-poor n3"),
        (store(mount_requests=1000, mount_errors=10), "ok", 0, ""),
        (store(mount_requests=1000, mount_errors=500), "ok", 0, "store-failing v"),
        (mirror(lag_ms=50_000, data_lag_ms=3000_000), "ok", 0, ""),
        (mirror(data_lag_ms=4000_000), "degraded", 3, "mirror-lacks-data"),
        (mirror(data_index=0), "degraded", 3, "mirror-lacks-data"),
        (mirror(data_trouble=STARTING), "unknown", 3, "unconfirmed"),
        (mirror(data_trouble=STARTING, data_index=0), "degraded", 3, "mirror-lacks-data"),
        (mirror(lost_blocks=1), "degraded", 3, "mirror-lacks-data"),
        (mirror(needs_copy=True), "degraded", 3, "mirror-halted"),
        (at_leader(mirror={"unfinished": "no backups; repeat"}), "degraded", 3, "switchover-unfinished"),
        (at_leader(mirror={"unfinished": "paused; wait", "handing_over": True}), "down", 11, "switchover-unfinished"),
        (mirror(store=""), "ok", 0, "mirror-without-copy"),
    ],
)
def test_status_doctor_dashboard_and_metrics_show_one_verdict(
    state: dict[str, Any], level: str, code: int, findings: str
) -> None:
    view = view_of(replace(three_nodes(), **state), "n3")
    health = judge(view)
    all_findings = (*health.problems, *health.warnings)
    assert (health.level, health.exit_code) == (level, code)
    assert ", ".join(f"{finding.kind} {finding.subject}".strip() for finding in all_findings) == findings
    assert describe_health(view, health)["health"] == advice.health(view).level == level
    levels, kinds, _ = (metric.read(health) for metric in METRICS)
    assert levels[level]
    assert {kind for kind, _ in kinds} == {finding.kind for finding in all_findings}
    doctor = checks.judge([facts.Observation(facts.HealthFacts, "", facts.HealthFacts(view))])
    assert checks.exit_code(doctor) == code
    assert [result.verdict.advice for result in doctor if result.verdict.status in ("problem", "warning")] == [
        finding.advice for finding in all_findings
    ]


def test_source_and_mirror_each_suggest_a_command_when_the_other_is_lost() -> None:
    [at_mirror] = verdict(replace(three_nodes(), **mirror(trouble="no server listens there"))).problems
    assert "`keelfs mirror promote`" in at_mirror.advice
    silent = changelog_pb2.KnownMirror(cluster="836f3879-15ae", own_store=True, silent_ms=90_000)
    [at_source] = mirror_health.at_source([silent])
    assert "`keelfs mirror forget 836f3879`" in at_source.advice


def test_a_starting_mirror_has_unknown_health_at_its_source() -> None:
    [problem] = mirror_health.at_source([changelog_pb2.KnownMirror(own_store=True, has_reported=True, trouble=STARTING)])
    assert problem.level == "unknown"


def test_after_a_restore_the_mirror_says_once_how_to_rebuild_it_and_the_source_refers_to_that() -> None:
    [at_mirror] = verdict(
        replace(three_nodes(), **mirror(needs_copy=True, trouble=f"another history; {rebuild_advice()}"))
    ).problems
    [at_source] = mirror_health.at_source([changelog_pb2.KnownMirror(own_store=True)])
    assert [str(problem).count("--replace") for problem in (at_mirror, at_source)] == [1, 0]  # only the mirror knows its place
    assert "run `keelfs status` there before you rebuild it" in at_source.advice


def test_a_voter_whose_disk_hangs_does_not_count_toward_fault_tolerance() -> None:
    assert verdict(replace(three_nodes(), evidence={"n2": HANGS})).may_lose == 0


REFUSAL = "n1 refuses n3: its reason"


@pytest.mark.parametrize(
    "state",
    [
        {"cut": {"n3"}, "evidence": {"n1": {"refusals": {"n3": REFUSAL}}}},
        {"cut": {"n3"}, "evidence": {"n3": {"refusals": {"n1": REFUSAL}}}},
        {"cut": {"n3"}, "clusters": {"n3": "another"}, "evidence": {"n1": {"refusals": {"n3": REFUSAL}}}},
        {"silent": {"n3"}, "evidence": {"n1": {"refusals": {"n3": REFUSAL}}}},  # its certificate fails here too
        {"leader": "", "evidence": {"n3": {"refusals": {"n1": REFUSAL}}}},
    ],
)
def test_a_refused_node_is_reported_with_the_reason_instead_of_advice_about_the_network(state: dict[str, Any]) -> None:
    health = verdict(replace(three_nodes(), **state))
    [about_n3] = [problem for problem in health.problems if problem.subject == "n3"]
    assert (about_n3.kind, health.note_on("n3")) == (ProblemKind.NODE_REFUSED, "refused")
    assert all(REFUSAL in str(problem) and "network" not in str(problem) for problem in (health.problems[0], about_n3))


@pytest.mark.parametrize("refused", ["n3", "n4"])
def test_a_refusal_is_blamed_on_the_refused_node_and_does_not_hide_that_voters_are_down(refused: str) -> None:
    cluster = FakeCluster.of("n1", "n2", "n3", learners=("n4",), leader="")
    evidence = {"n1": {"refusals": {refused: f"n1 refuses {refused}: its reason"}}}
    health = verdict(replace(cluster, silent={"n2", "n3"}, evidence=evidence))
    assert [health.note_on(name) for name in ("n1", refused)] == ["", "refused"]
    advice = health.problems[0].advice
    assert ("start n2 with" in advice and "refuses" in advice) if refused == "n3" else advice.startswith("start n2 and n3")


@pytest.mark.parametrize(
    ("own_store", "health", "level", "kind"),
    [
        (True, "degraded", Level.DEGRADED, ProblemKind.SITE_AT_RISK),
        (True, "down", Level.DEGRADED, ProblemKind.SITE_AT_RISK),
        (True, "unknown", Level.UNKNOWN, ProblemKind.UNCONFIRMED),
        (False, "degraded", Level.OK, ProblemKind.MIRROR_LATE),
    ],
)
def test_the_verdict_of_a_mirror_is_part_of_that_of_its_source(own_store: bool, health: str, level: Level, kind: str) -> None:
    known = changelog_pb2.KnownMirror(has_reported=True, own_store=own_store, health=health, problem="the disk of m1 is full")
    [finding] = mirror_health.at_source([known])
    assert (finding.level, finding.kind) == (level, kind)
    assert "the disk of m1 is full" in finding.text


def test_the_last_verdict_of_a_mirror_that_has_fallen_silent_no_longer_counts() -> None:
    known = changelog_pb2.KnownMirror(has_reported=True, own_store=True, covers=["*"], health="ok", silent_ms=15_000)
    assert [finding.level for finding in mirror_health.at_source([known])] == [Level.UNKNOWN]


@pytest.mark.parametrize(
    ("state", "reported"),
    [
        (mirror(), ("ok", "")),
        (mirror(trouble="n1 restarts", lag_ms=500, silent_ms=500), ("ok", "")),
        (mirror(data_index=0), ("ok", "")),  # its first copy
        (mirror(data_index=0, data_trouble="no space"), ("degraded", "this mirror's own store lacks data: no space")),
        (
            at_leader(stores=[{"volume": "v", "error": "away", "failing_s": 60, "worked_before": True}]),
            ("ok", ""),
        ),
        (mirror(lag_ms=300_000), ("degraded", "this mirror is 5 minutes behind its source")),
        ({"evidence": {"n2": {"disk_full": True}}}, ("degraded", "the disk of n2 is full")),
    ],
)
def test_a_mirror_reports_its_problems_but_no_short_interruption(state: dict[str, Any], reported: tuple[str, str]) -> None:
    assert own_verdict.for_source(view_of(replace(three_nodes(), **state))) == reported


async def test_a_single_server_is_no_outsider_of_its_own_cluster(tmp_path: Path) -> None:
    async with serving(tmp_path) as site:
        view = await asyncio.to_thread(query_group, [site.admin], admin)
    assert (len(view.nodes), view.outsiders) == (1, {})


def in_pods(**faults: Any) -> FakeCluster:
    """Return a cluster whose nodes report that they run in pods."""
    cluster = replace(three_nodes(), **faults)
    cluster.evidence = {name: cluster.evidence.get(name, {}) | {"in_pod": True} for name in ("n1", "n2", "n3")}
    return cluster


@pytest.mark.parametrize("faults", [{"silent": {"n2"}}, {"silent": {"n2", "n3"}}, {"silent": {"n2", "n3"}, "leader": ""}])
def test_the_advice_during_a_drain_is_for_kubernetes(faults: dict[str, Any]) -> None:
    assert "systemctl" in verdict(replace(three_nodes(), **faults)).problems[0].advice
    for problem in verdict(in_pods(**faults)).problems:
        assert "kubectl get pods" in problem.advice
        assert "systemctl" not in problem.advice
    assert "kubectl get pods" in advice.health(view_of(in_pods(**faults))).advice


def test_a_command_in_a_pod_suggests_no_systemctl_if_no_node_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "10.0.0.1")
    with admin("127.0.0.1:1") as client, pytest.raises(ClientError, match="kubectl get pods") as refused:
        client.status()
    assert "systemctl" not in f"{refused.value} {judge(unreachable_view(['h:1'])).problems[0]}"


def test_a_replaced_cluster_in_pods_is_sent_to_the_guide() -> None:
    replaced = succession.text(succession.Handover(epoch=1, cluster="other", source="m1:7421", index=0, digest="", at=9))
    assert verdict(in_pods(read_only={"n1": replaced})).problems[0].advice.endswith(f"follow {pods.REBUILD_SITE}")


@pytest.mark.parametrize("ending", [rebuild_advice(True), lost_advice(True)])
def test_a_halted_mirror_in_pods_is_sent_to_the_guide(ending: str) -> None:
    status = changelog_pb2.MirrorStatusReply(is_mirror=True, needs_copy=True, trouble=f"a gap; {ending}")
    problem = next(mirror_health.at_mirror(status))
    assert problem.text.endswith("its source: a gap")
    assert problem.advice.endswith(pods.REBUILD_SITE)


@pytest.mark.parametrize(
    ("variables", "in_pod"), [(("KUBERNETES_SERVICE_HOST", "POD"), True), (("KUBERNETES_SERVICE_HOST",), False)]
)
async def test_a_node_reports_whether_it_runs_in_a_pod_of_the_chart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, variables: tuple[str, ...], in_pod: bool
) -> None:
    for name in variables:
        monkeypatch.setenv(name, "set")
    async with serving(tmp_path) as server, server.admin_stub() as stub:
        assert (await stub.Status(admin_pb2.StatusRequest(brief=True))).evidence.in_pod is in_pod
