"""How `keelfs status` and the dashboard report the data that a volume would lose in a disaster."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from keelfs.admin.node import protection
from keelfs.admin.node.cluster_view import ClusterView, query_group
from keelfs.admin.node.health import judge
from keelfs.dashboard import advice
from keelfs.metaserver.mirror.site_loss import LACKS_BLOCKS
from keelfs.protos.admin_pb2 import BackupStatus, StatusReply, VolumeBackup
from keelfs.protos.changelog_pb2 import KnownMirror
from tests.kit.servers.fake_admin import FakeCluster, admin_of

NOW = 1_800_000_000
NO_BACKUPS = {"store": "", "has_state": False}


def mirror(**fields: Any) -> KnownMirror:
    return KnownMirror(**{"cluster": "far", "has_reported": True, "own_store": True, "covers": ["*"]} | fields)


def view_with(*mirrors: KnownMirror, **status: Any) -> ClusterView:
    backup_status = BackupStatus(**{"store": "s3://b", "since_s": NOW, "has_state": True} | status)
    reply = StatusReply(backup=backup_status, backups=[VolumeBackup(volume="v")], time_ns=NOW * 10**9)
    backups = protection.of_status(reply)
    assert backups is not None
    view = query_group([admin_of("n1")], FakeCluster.of("n1", "n2", "n3", leader="n1").connect)
    return replace(view, backups=backups, mirrors=mirrors)


@pytest.mark.parametrize(
    ("mirrors", "lost", "note"),
    [
        ((), "everything, if the store is at the site", ""),
        ((mirror(own_store=False, covers=[]), mirror(covers=["w"])), "everything, if the store is at the site", ""),
        ((mirror(announced=True),), "everything, if the store is at the site", ""),
        ((mirror(lag_ms=5000),), "the last 5 s", ""),
        ((mirror(silent_ms=7200_000),), "the last 2 hours", "the mirror has been silent for 2 hours"),
        ((mirror(lag_ms=7200_000),), "the last 2 hours", "the mirror is 2 hours behind"),
        ((mirror(silent_ms=7200_000), mirror(lag_ms=5000)), "the last 5 s", ""),
        ((mirror(lacks={"v": "lacks blocks"}),), "what the mirror lacks", "the mirror lacks blocks"),
        ((mirror(lacks={"v": "lacks blocks"}), mirror(lag_ms=5000, lacks={"w": "lacks blocks"})), "the last 5 s", ""),
        (
            (mirror(has_reported=False, lag_ms=7200_000),),
            "the last 2 hours",
            "the mirror has not reported to this leader yet, and may be 2 hours behind",
        ),
    ],
)
def test_the_data_at_risk_from_a_site_loss_is_reported_for_the_best_mirror(
    mirrors: tuple[KnownMirror, ...], lost: str, note: str
) -> None:
    view = view_with(*mirrors)
    assert [(backup.site_loss_text, backup.note) for backup in view.every_backup] == [(lost, note)]
    assert len(judge(view).problems) == sum(
        7200_000 in (known_mirror.silent_ms, known_mirror.lag_ms) for known_mirror in mirrors
    )


@pytest.mark.parametrize(
    ("fields", "level", "kind"),
    [
        ({"trouble": "no keys"}, "degraded", "site-at-risk"),
        ({"lacks": {"v": LACKS_BLOCKS}}, "degraded", "site-at-risk"),
        ({"lapsed": True}, "degraded", "mirror-lapsed"),
        ({"has_reported": False}, "unknown", "unconfirmed"),
        ({"own_store": False, "covers": []}, "ok", "mirror-without-copy"),
        ({"own_store": False, "covers": [], "silent_ms": 61_000}, "ok", "mirror-late"),
    ],
)
def test_the_health_of_the_source_reflects_the_problems_of_its_mirrors(fields: dict[str, Any], level: str, kind: str) -> None:
    verdict = judge(view_with(mirror(**fields)))
    assert (verdict.level, [finding.kind for finding in (*verdict.problems, *verdict.warnings)]) == (level, [kind])


def test_without_backups_the_estimated_data_loss_is_total_unless_a_mirror_exists() -> None:
    [alone], [mirrored] = view_with(**NO_BACKUPS).every_backup, view_with(mirror(lag_ms=5000), **NO_BACKUPS).every_backup
    assert (alone.server_loss_text, alone.site_loss_text) == ("everything", "everything")
    assert (mirrored.server_loss_text, mirrored.site_loss_text) == ("what the mirror lacks", "the last 5 s")


@pytest.mark.parametrize(
    "status",
    [
        NO_BACKUPS,
        {"error": "no keys"},
        {"lag_ms": 61_000},
        {"rehearsal_error": "a gap"},
        {"since_s": 1},
        {"intended_store": "s3://own"},
    ],
)
def test_any_backup_problem_degrades_the_health(status: dict[str, Any]) -> None:
    view = view_with(**status)
    assert view.every_backup[0].error
    assert advice.health(view).level == "degraded"


def test_a_rehearsal_with_unchecked_backups_is_shown_as_partial_and_only_warns() -> None:
    complete, partial = (view_with(rehearsed_s=NOW - 5, unchecked_backups=count) for count in (0, 2))
    assert [view.every_backup[0].rehearsed_text for view in (complete, partial)] == ["5 s ago", "5 s ago, in part"]
    [warning] = judge(partial).warnings
    assert "did not check the file data of 2 earlier backups" in warning.text
    assert judge(partial).level == "ok"


def test_the_dashboard_reports_unknown_health_until_a_backup_is_complete() -> None:
    assert advice.health(view_with()).advice == "Nothing to do."
    assert advice.health(view_with(has_state=False)).level == "unknown"
