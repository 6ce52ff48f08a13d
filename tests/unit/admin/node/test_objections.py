"""Which findings speak against a planned operation, and which of them it is the remedy for."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from keelfs.admin.node import objections
from keelfs.admin.node.cluster_view import ClusterView, query_group
from keelfs.admin.node.protection import of_status
from keelfs.base.errors import ClientError
from keelfs.protos.admin_pb2 import BackupStatus, StatusReply, VolumeBackup
from keelfs.rpc.admin_client import AdminClient
from tests.kit.servers.fake_admin import NEW_ENTRIES, FakeCluster, admin_of

FULL, SLOW, HANGS = {"disk_full": True}, {"sync_s": 0.5}, {"sync_pending_s": 60}
LOST = {"lost_changes": [{"session": 4}]}
FAILING_STORE = {"stores": [{"volume": "v", "error": "it is away", "failing_s": 60, "worked_before": True}]}


def view(**state: Any) -> ClusterView:
    """Return the view of three voters, of which n1 leads, and the learner n4. A keyword with a node's name is its evidence."""
    evidence = {name: state.pop(name) for name in ("n1", "n2", "n3", "n4") if name in state}
    cluster = replace(FakeCluster.of("n1", "n2", "n3", learners=("n4",)), evidence=evidence, **state)
    return query_group([admin_of("n1")], cluster.connect)


def against(rule: Any, cluster: ClusterView) -> str:
    return ", ".join(f"{problem.kind} {problem.subject}".strip() for problem in rule(cluster))


@pytest.mark.parametrize(
    ("state", "expected"),
    [
        ({}, ""),
        ({"n1": FULL}, "disk-full n1"),
        ({"n2": HANGS}, "disk-failing n2"),
        ({"silent": {"n3"}}, "node-silent n3"),
        ({"n4": FULL}, ""),
        ({"unseen": {"n3"}}, ""),
        ({"n1": FAILING_STORE}, ""),  # the source's store, which the switchover gives up
    ],
)
def test_a_mirror_with_faults_does_not_become_the_owner(state: dict[str, Any], expected: str) -> None:
    assert against(objections.to_new_owner, view(**state)) == expected


@pytest.mark.parametrize(
    ("state", "name", "expected"),
    [
        ({"n2": FULL}, "n2", "disk-full n2"),
        ({"unapplied": {"n2": NEW_ENTRIES + 1}}, "n2", "node-behind n2"),
        ({"n2": FULL}, "n3", ""),
        ({"n2": FULL}, "", ""),
        ({"n2": FULL, "n3": SLOW}, "", "disk-full n2, disk-slow n3"),
        ({"n1": FULL}, "n2", ""),
        ({"unseen": {"n2", "n3"}}, "n2", ""),
        ({"n1": SLOW, "n2": SLOW}, "n2", ""),
        ({"silent": {"n3"}}, "n2", ""),
    ],
)
def test_leadership_moves_away_from_a_fault_but_not_to_one(state: dict[str, Any], name: str, expected: str) -> None:
    assert against(partial(objections.to_leader, group=1, name=name), view(**state)) == expected


def test_a_transfer_without_a_name_chooses_a_healthy_voter() -> None:
    assert [objections.choose_leader(view(**state), 1) for state in ({}, {"n2": SLOW}, {"n3": FULL})] == ["", "n3", "n2"]


def test_a_leader_with_a_fault_prefers_a_successor_without_that_fault() -> None:
    assert objections.choose_leader(view(n1=FULL, n2=FULL), 1) == "n3"


@pytest.mark.parametrize(
    ("state", "name", "expected"),
    [({"n4": FULL}, "n4", "disk-full n4"), ({"silent": {"n3"}, "n4": SLOW}, "n4", ""), ({"n2": FULL}, "n2", "")],
)
def test_only_its_own_faults_keep_a_learner_from_voting(state: dict[str, Any], name: str, expected: str) -> None:
    assert against(partial(objections.to_voter, name=name), view(**state)) == expected


@pytest.mark.parametrize(
    ("state", "name", "expected"),
    [
        ({"n3": HANGS}, "n2", "disk-failing n3"),
        ({"n3": HANGS, "n2": SLOW}, "n2", "disk-failing n3"),
        ({"n3": HANGS, "n2": FULL}, "n2", "disk-failing n3"),  # n1 and n2 are the working majority
        ({"n3": FULL, "n2": FULL}, "n2", ""),
        ({"n3": HANGS}, "n3", ""),
        ({"n3": HANGS}, "n4", ""),
        ({"n2": FULL, "silent": {"n3"}}, "n3", ""),
    ],
)
def test_a_working_voter_is_not_removed_while_another_has_faults(state: dict[str, Any], name: str, expected: str) -> None:
    assert against(partial(objections.to_removal, name=name), view(**state)) == expected


def test_a_raft_group_is_not_placed_on_a_node_with_a_full_disk() -> None:
    found = [against(partial(objections.to_placement, nodes=nodes), view(n3=FULL)) for nodes in ([], ["n3"], ["n1", "n2"])]
    assert found == ["disk-full n3", "disk-full n3", ""]


def test_an_upgrade_is_not_made_final_while_something_fails() -> None:
    final = view(n1=FAILING_STORE)
    upgraded = replace(final, nodes=tuple(replace(node, format=9, format_newest=10) for node in final.nodes))
    assert [against(objections.to_finalizing, cluster) for cluster in (upgraded, final)] == ["store-failing v", ""]


@pytest.mark.parametrize(
    ("origin", "target", "expected"),
    [
        ({}, {"silent": {"n3"}}, "node-silent n3"),
        ({"n1": FULL, "silent": {"n3"}}, {}, ""),
        ({"silent": {"n3"}}, {"silent": {"n3"}}, ""),
        ({"n2": FULL}, {"n2": FULL}, "disk-full n2"),
        ({}, {"n1": LOST}, ""),
    ],
)
def test_a_volume_moves_away_from_faults_but_not_to_them(origin: dict[str, Any], target: dict[str, Any], expected: str) -> None:
    cluster = replace(view(**origin), group=1, others=(replace(view(**target), group=2),))
    assert against(partial(objections.to_volume_move, origin=1, target=2), cluster) == expected


def test_data_moves_away_from_a_failing_store_but_not_while_its_volume_is_damaged() -> None:
    rule, cluster = partial(objections.to_store_move, group=0, volume="v"), view(n1=FAILING_STORE)
    assert [against(rule, replace(cluster, damaged=(name,))) for name in ("w", "v")] == ["", "volume-damaged v"]


def with_backups(**status: Any) -> ClusterView:
    fields: dict[str, Any] = {"store": "s3://b", "since_s": 10**9, "has_state": True} | status
    reply = StatusReply(backup=BackupStatus(**fields), backups=[VolumeBackup(volume="v")], time_ns=10**18)
    return replace(view(), backups=of_status(reply))


@pytest.mark.parametrize(("status", "expected"), [({"store": ""}, ""), ({"error": "it is away"}, "backup-missing")])
def test_backups_that_never_worked_keep_an_upgrade_from_becoming_final(status: dict[str, Any], expected: str) -> None:
    cluster = with_backups(has_state=False, **status)
    upgraded = replace(cluster, nodes=tuple(replace(node, format=9, format_newest=10) for node in cluster.nodes))
    assert against(objections.to_finalizing, upgraded) == expected


@pytest.mark.parametrize(("status", "expected"), [({"since_s": 1}, ""), ({"rehearsal_error": "damage"}, "rehearsal-failed")])
def test_a_failed_rehearsal_speaks_against_a_move_but_an_overdue_one_does_not(status: dict[str, Any], expected: str) -> None:
    cluster = replace(with_backups(), group=1, others=(replace(with_backups(**status), group=2),))
    assert against(partial(objections.to_volume_move, origin=1, target=2), cluster) == expected


def test_lost_changes_do_not_keep_an_upgrade_from_becoming_final() -> None:
    cluster = view(n1=LOST)
    upgraded = replace(cluster, nodes=tuple(replace(node, format=9, format_newest=10) for node in cluster.nodes))
    assert against(objections.to_finalizing, upgraded) == ""


def test_a_refusal_says_what_else_force_does(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(objections, "view_of", lambda _: view(n1=FULL))
    with pytest.raises(ClientError, match=r"use --force, which also loses data$"):
        objections.require(AdminClient("nowhere:1"), objections.to_new_owner, force_also="loses data")
