"""The rules behind the chart's metadata cluster, without Kubernetes: certificates, and what a pod does with its disk."""

from __future__ import annotations

import errno
import socket
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest

from keelfs.admin.node import node_directory
from keelfs.base import patience
from keelfs.base.errors import ClientError
from keelfs.csi.meta import backups, issuing, membership, setup
from keelfs.csi.meta.issuing import Secrets, WantedSecrets, issue
from keelfs.csi.secret import Secret
from keelfs.metaserver.port.health import LAG_MAX, can_vote
from keelfs.raft.api import ReplicatorStatus

NOW_S = time.time()
DAY_S = 86400
WANTED = WantedSecrets("storage", 3, ["vision"], 90)
LEAVES = {"keelfs-meta", "keelfs-admin", "keelfs-csi", "keelfs-client-vision"}


def changed(old: Secrets, new: Secrets) -> set[str]:
    return {name for name in new if new[name] != old.get(name)}


def test_a_client_secret_lists_the_servers_and_can_sign_tokens() -> None:
    secret = Secret.parse(issue(WANTED, {}, NOW_S)["keelfs-client-vision"])
    assert [server.host for server in secret.servers] == [f"keelfs-meta-{number}.storage.svc" for number in range(3)]
    assert secret.token("main", "claims", "label", NOW_S, 60)


def test_the_error_for_a_broken_store_names_the_chart_values_to_fix(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(ClientError, match=r"object store does not work.*store\.url.*store\.secret"):
        setup.first_volume(
            Mock(volume=Mock(side_effect=ClientError("none", errno=errno.ENOENT))),
            "main",
            {"store": f"file://{tmp_path}/file/objects"},
        )


@pytest.mark.parametrize(("volumes", "attempts"), [([], 2), (["older"], 0)])
def test_setup_finalizes_only_a_new_cluster_and_retries_while_a_pod_starts(
    monkeypatch: pytest.MonkeyPatch, volumes: list[str], attempts: int
) -> None:
    monkeypatch.setattr(setup, "formatting", Mock(find_volume=lambda *_: None))
    monkeypatch.setattr(patience, "time", Mock(monotonic=lambda: 0))
    finalize = Mock(side_effect=[ClientError("a node is not connected", errno=errno.EBUSY), None])
    setup.first_volume(Mock(volumes=lambda: volumes, finalize=finalize, grants=lambda _: Mock(grants_json=[])), "main", {})
    assert finalize.call_count == attempts


def test_only_the_ca_secret_contains_the_ca_key() -> None:
    issued = issue(WANTED, {}, NOW_S)
    assert [name for name, values in issued.items() if issued[issuing.CA]["ca.key"] in values.values()] == [issuing.CA]
    assert list(issued) == WANTED.secrets


def test_certificates_are_renewed_when_a_third_of_their_lifetime_is_left() -> None:
    first = issue(WANTED, {}, NOW_S)
    first["keelfs-csi"]["AWS_ACCESS_KEY_ID"] = "added by hand"
    assert issue(WANTED, first, NOW_S + 59 * DAY_S) == first
    renewed = issue(WANTED, first, NOW_S + 61 * DAY_S)
    assert changed(first, renewed) == LEAVES
    assert renewed["keelfs-csi"]["AWS_ACCESS_KEY_ID"] == "added by hand"


def test_adding_replicas_issues_new_certificates_and_keeps_the_old_ones() -> None:
    three = issue(WANTED, {}, NOW_S)
    five = issue(replace(WANTED, replicas=5), three, NOW_S)
    assert three["keelfs-meta"].items() < five["keelfs-meta"].items()
    assert five["keelfs-csi"] == three["keelfs-csi"] | {"servers": five["keelfs-csi"]["servers"]}
    assert five["keelfs-csi"]["servers"].count(",") == 4


def test_a_new_ca_is_first_trusted_and_then_signs() -> None:
    old, new_ca = issue(WANTED, {}, NOW_S), issue(WANTED, {}, NOW_S)[issuing.CA]
    both = {"ca.crt": old[issuing.CA]["ca.crt"] + new_ca["ca.crt"]}
    trusted = issue(WANTED, old | {issuing.CA: old[issuing.CA] | both}, NOW_S)
    assert trusted["keelfs-csi"] == old["keelfs-csi"] | both
    signed = issue(WANTED, trusted | {issuing.CA: new_ca | both}, NOW_S)
    assert changed(trusted, signed) == LEAVES | {issuing.CA}


def test_supplied_certificates_are_kept_if_the_ca_key_is_missing() -> None:
    supplied = issue(WANTED, {}, NOW_S)
    del supplied[issuing.CA]
    assert issue(WANTED, supplied, NOW_S + 89 * DAY_S) == supplied


@pytest.fixture
def prepare_alone(tmp_path: Path) -> Iterator[Callable[[bool], str]]:
    """A function that prepares tmp_path/node for the first pod, while no other pod answers."""
    for name, text in issue(WANTED, {}, NOW_S)["keelfs-meta"].items():
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o440)
    node = membership.settings_of("keelfs-meta-0", "storage", tmp_path)
    with socket.socket() as unreachable:
        unreachable.bind(("127.0.0.1", 0))
        others = f"127.0.0.1:{unreachable.getsockname()[1]}"
        (tmp_path / "objects").mkdir()
        first = partial(
            membership.FirstPodOptions, values=backups.BackupValues([f"file://{tmp_path}/objects"]), key_file=tmp_path / "key"
        )
        yield lambda may_found: membership.prepare(tmp_path / "node", node, others, None, first(not may_found))


def test_a_pod_with_an_empty_disk_does_not_create_a_second_cluster(
    prepare_alone: Callable[[bool], str], tmp_path: Path
) -> None:
    with pytest.raises(ClientError, match="starts no new cluster, because the ConfigMap"):
        prepare_alone(False)
    assert not (tmp_path / "node").exists()


def test_a_node_keeps_its_data_unless_its_join_was_interrupted(prepare_alone: Callable[[bool], str], tmp_path: Path) -> None:
    assert "first node" in prepare_alone(True)
    cluster = node_directory.cluster_id(tmp_path / "node")
    assert "has its data" in prepare_alone(True)
    assert node_directory.cluster_id(tmp_path / "node") == cluster

    (tmp_path / "node.joining").touch()
    with pytest.raises(ClientError):
        prepare_alone(False)
    assert not list(tmp_path.glob("node*"))


@pytest.mark.parametrize(
    ("role", "leader", "behind", "ready"),
    [
        ("leader", "a", 0, True),
        ("follower", "a", LAG_MAX, True),
        ("follower", "a", LAG_MAX + 1, False),
        ("follower", None, 0, False),
        ("learner", "a", 0, False),
    ],
)
def test_a_pod_is_ready_when_it_counts_for_the_majority(role: str, leader: str | None, behind: int, ready: bool) -> None:
    assert can_vote(ReplicatorStatus(role, 1, leader, behind, behind, 0, 0, 0)) is ready
