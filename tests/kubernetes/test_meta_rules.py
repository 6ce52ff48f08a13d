"""The rules behind the chart's metadata cluster, without Kubernetes: certificates, and what a pod does with its disk."""

from __future__ import annotations

import errno
import json
import socket
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest

from keelfs.admin.node import node_directory
from keelfs.admin.node.node_settings import NodeSettings
from keelfs.base import patience
from keelfs.base.errors import ClientError
from keelfs.csi.meta import backups, issuing, membership, setup
from keelfs.csi.meta.issuing import Secrets, WantedSecrets, issue
from keelfs.csi.meta.sites import MirrorValues, SiteValues
from keelfs.csi.secret import Secret
from keelfs.metaserver.pace import Pace
from keelfs.metaserver.port.health import can_vote
from keelfs.raft.api import ReplicatorStatus
from keelfs.tls import certificates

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
    setup.first_volume(Mock(volumes=lambda: volumes, finalize=finalize), "main", {})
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


EAST_HOSTS, WEST_HOSTS = ["e0.example.org", "192.0.2.1", "2001:db8::1"], ["w0.example.org", "w1.example.org", "w2.example.org"]
EAST = replace(WANTED, site=SiteValues(EAST_HOSTS, mirrors={"west": MirrorValues(WEST_HOSTS, "far", ["vision"])}))
WEST = replace(WANTED, namespace="far", site=SiteValues(WEST_HOSTS, "west"))
SITE_SECRET = "keelfs-site-west"


def described(pem: str, tmp_path: Path) -> certificates.Description:
    (tmp_path / "described.crt").write_text(pem)
    return certificates.describe(tmp_path / "described.crt")


def site_secret(spec: WantedSecrets = EAST) -> Secrets:
    return {SITE_SECRET: issue(spec, {}, NOW_S)[SITE_SECRET]}


def test_a_mirror_gets_all_its_certificates_from_one_secret_without_the_key_of_the_ca(tmp_path: Path) -> None:
    east = issue(EAST, {}, NOW_S)
    assert list(east) == EAST.secrets
    assert issue(EAST, east, NOW_S) == east
    keys_of_east = {text for name in east if name != SITE_SECRET for key, text in east[name].items() if key.endswith(".key")}
    assert not keys_of_east & set(east[SITE_SECRET].values())
    assert east[SITE_SECRET]["sites"] == ",".join(EAST_HOSTS) + "\n"

    west = issue(WEST, {SITE_SECRET: east[SITE_SECRET]}, NOW_S)
    assert set(west) == LEAVES
    node = described(west["keelfs-meta"]["keelfs-meta-1.crt"], tmp_path)
    assert node.name == "west-1"
    assert {"w1.example.org", "keelfs-meta-1.far.svc", "keelfs-meta.far.svc", "localhost"} <= set(node.hosts)
    names = {secret: described(west[secret]["tls.crt"], tmp_path).name for secret in WEST.identities}
    assert names == {"keelfs-admin": "west-admin", "keelfs-csi": "west-csi", "keelfs-client-vision": "vision"}
    assert Secret.parse(west["keelfs-csi"]).servers[0].host == "keelfs-meta-0.far.svc"


def test_the_certificates_of_a_mirror_last_for_years_and_a_new_copy_replaces_them() -> None:
    east = issue(EAST, {}, NOW_S)
    assert issue(EAST, east, NOW_S + 1000 * DAY_S)[SITE_SECRET] == east[SITE_SECRET]
    west = issue(WEST, {SITE_SECRET: east[SITE_SECRET]}, NOW_S)
    west["keelfs-csi"]["volume.key"] = "added by hand"
    renewed = issue(WEST, west | {SITE_SECRET: issue(EAST, east, NOW_S + 1300 * DAY_S)[SITE_SECRET]}, NOW_S)
    assert changed(west, renewed) == LEAVES
    assert renewed["keelfs-csi"]["volume.key"] == "added by hand"


def test_a_certificate_with_a_new_host_still_names_the_one_that_its_node_gives_out(tmp_path: Path) -> None:
    before = issue(EAST, issue(WANTED, {}, NOW_S), NOW_S)
    moved = replace(EAST, site=replace(EAST.site, hosts=["new.example.org", *EAST_HOSTS[1:]]))
    after = issue(moved, before, NOW_S)
    assert changed(before, after) == {"keelfs-meta", SITE_SECRET}
    assert {"new.example.org", "e0.example.org"} <= set(described(after["keelfs-meta"]["keelfs-meta-0.crt"], tmp_path).hosts)


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        (replace(WEST, namespace="keelfs"), "is not for keelfs-meta-0.keelfs.svc"),
        (replace(WEST, site=SiteValues(WEST_HOSTS[::-1], "west")), "is not for w2.example.org"),
        (replace(WEST, replicas=5), "lacks keelfs-meta-3.crt"),
        (replace(WEST, clients=["dashboard"]), "lacks keelfs-client-dashboard.crt"),
        (replace(WEST, site=SiteValues(WEST_HOSTS, "north")), "keelfs-site-north is missing"),
        (replace(WEST, site=replace(WEST.site, mirrors={"north": MirrorValues(["n"])})), "needs the Secret keelfs-ca"),
    ],
)
def test_the_values_of_a_mirror_must_fit_its_secret(spec: WantedSecrets, message: str) -> None:
    with pytest.raises(ClientError, match=message):
        issue(spec, site_secret(), NOW_S)


@pytest.mark.parametrize("client", ["west-admin", "west-csi"])
def test_a_client_cannot_have_the_name_of_a_mirrors_administrator_or_driver(client: str) -> None:
    """The Job would give that client their grants."""
    mirrors = {**EAST.site.mirrors, "north": MirrorValues(["n"], clients=[client])}
    for spec in (replace(EAST, clients=[client]), replace(EAST, site=replace(EAST.site, mirrors=mirrors))):
        with pytest.raises(ClientError, match=f"rename the client {client}"):
            issue(spec, {}, NOW_S)


def test_a_mirror_whose_secret_does_not_fit_gives_the_entry_that_the_first_site_needs() -> None:
    west = replace(WEST, namespace="elsewhere", clients=["dashboard"])
    with pytest.raises(ClientError) as refusal:
        issue(west, site_secret(), NOW_S)
    entry = json.loads(str(refusal.value).split("`")[1].removeprefix("site.mirrors.west: "))
    east = issue(replace(EAST, site=replace(EAST.site, mirrors={"west": MirrorValues(**entry)})), {}, NOW_S)
    assert "keelfs-client-dashboard" in issue(west, {SITE_SECRET: east[SITE_SECRET]}, NOW_S)


def test_a_site_cannot_change_the_names_of_its_nodes() -> None:
    with pytest.raises(ClientError, match=r'set site\.mirrorName to ""'):
        issue(WEST, issue(WANTED, {}, NOW_S) | site_secret(), NOW_S)
    with pytest.raises(ClientError, match=r'set site\.mirrorName to "west"'):
        issue(replace(WEST, site=SiteValues(WEST_HOSTS)), issue(WEST, site_secret(), NOW_S), NOW_S)


def test_a_mirror_issues_its_own_certificates_only_with_the_ca_of_the_first_site(tmp_path: Path) -> None:
    east = issue(EAST, {}, NOW_S)
    west = {SITE_SECRET: east[SITE_SECRET]}
    west |= issue(WEST, west, NOW_S)
    with pytest.raises(ClientError, match="is not the first site's CA"):
        issue(WEST, west | {issuing.CA: issue(WANTED, {}, NOW_S)[issuing.CA]}, NOW_S)
    renewed = issue(WEST, west | {issuing.CA: east[issuing.CA]}, NOW_S + 1800 * DAY_S)
    assert changed(west, renewed) == LEAVES | {issuing.CA}
    assert described(renewed["keelfs-meta"]["keelfs-meta-0.crt"], tmp_path).name == "west-0"


def test_a_pod_gives_out_a_host_only_if_its_certificate_names_it(tmp_path: Path) -> None:
    for name, text in issue(EAST, {}, NOW_S)["keelfs-meta"].items():
        (tmp_path / name).write_text(text)
    node = membership.settings_of("keelfs-meta-2", "storage", tmp_path, "2001:db8::1")
    assert (node.client_address, node.peer_address) == ("[2001:db8::1]:7420", "keelfs-meta-2.storage.svc:7422")
    with pytest.raises(ClientError, match=r"does not name other\.example\.org yet"):
        membership.settings_of("keelfs-meta-2", "storage", tmp_path, "other.example.org")


@pytest.mark.parametrize("host", ["2001:DB8::1", "2001:db8:0:0:0:0:0:1", "2001:0db8::0001"])
def test_an_address_matches_the_certificate_in_any_spelling(tmp_path: Path, host: str) -> None:
    """The spellings are from RFC 5952, section 2. A certificate has only the bytes of an address."""
    files = issue(EAST, {}, NOW_S)["keelfs-meta"]
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    assert not issuing.missing_hosts(files["keelfs-meta-2.crt"], [host])
    assert membership.settings_of("keelfs-meta-2", "storage", tmp_path, host).client_address == f"[{host}]:7420"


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
        yield lambda may_found: membership.prepare(tmp_path / "node", node, others, None, first("" if may_found else "earlier"))


def test_a_pod_with_an_empty_disk_does_not_create_a_second_cluster(
    prepare_alone: Callable[[bool], str], tmp_path: Path
) -> None:
    with pytest.raises(ClientError, match="starts no new cluster, because the ConfigMap"):
        prepare_alone(False)
    assert not (tmp_path / "node").exists()


def test_a_pod_that_waits_for_the_first_one_points_to_its_log(tmp_path: Path) -> None:
    with socket.socket() as unreachable:
        unreachable.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{unreachable.getsockname()[1]}"
        node = NodeSettings("keelfs-meta-1", address, address, address)
        with pytest.raises(ClientError, match=f"{address}. If no pod has data, .* keelfs-meta-0") as refusal:
            membership.prepare(tmp_path / "node", node, address, None, None)
    assert "--admin" not in str(refusal.value)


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
        ("follower", "a", 0, True),
        ("follower", "a", 1, False),
        ("follower", None, 0, False),
        ("learner", "a", 0, False),
    ],
)
def test_a_pod_is_ready_when_it_counts_for_the_majority(role: str, leader: str | None, behind: int, ready: bool) -> None:
    status, pace = ReplicatorStatus(role, 1, leader, behind, behind, 0, 0, 0), Pace()
    pace.sample(status, 0.0)
    assert can_vote(status, pace) is ready
