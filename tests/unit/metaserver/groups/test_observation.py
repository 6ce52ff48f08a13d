"""Commands, the dashboard, metrics and the CSI controller in a cluster of several Raft groups, also while one is down."""

from __future__ import annotations

import asyncio
import json
import os
import re
import socket
import subprocess
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path
from typing import Any

import grpc
import pytest

from keelfs.admin.node import all_groups, cluster_view
from keelfs.admin.node.health import judge
from keelfs.admin.node.problems import ProblemKind
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.core.access import grant as grants
from keelfs.core.access.grant import Grant, Role
from keelfs.core.entry import Reap
from keelfs.csi.controller.service import Controller
from keelfs.csi.meta import setup
from keelfs.csi.serving import serving
from keelfs.protos import csi_pb2_grpc
from keelfs.protos import meta_pb2 as pb
from keelfs.rpc.admin_client import AdminClient
from tests.kit.csi.controller_scene import OWN_VOLUME, Scene
from tests.kit.real.cluster import keelfs
from tests.kit.real.served_dashboard import Visitor, dashboard, options_of, token_of
from tests.kit.servers.raft_groups import Groups, groups
from tests.kit.servers.scraping import scrape
from tests.kit.servers.stream_peer import Peer
from tests.kit.waiting import let_pass_async, until

BEHIND = "keelfs_catalog_behind_seconds"


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Groups]:
    """Volume `one` is in group 1, and `two` in group 2. Each has a mount of `admin` and a directory."""
    async with groups(tmp_path, 2, spare=2) as new_cluster:
        readers = []
        for number, name in enumerate(("one", "two"), 1):
            await new_cluster.create(name, number, store=f"file://{tmp_path}", backup_interval_s=0)
            peer = await new_cluster.sites[number].admin.peer(volume=name)
            assert not (await peer.change(mkdir=pb.MkDir(parent=peer.root, name=b"in-" + name.encode(), mode=0o755))).errno
            readers.append(asyncio.create_task(keep_reading(peer)))
        yield new_cluster
        for reader in readers:
            reader.cancel()
        await asyncio.gather(*readers, return_exceptions=True)  # the reader of a stopped group has failed


async def keep_reading(peer: Peer) -> None:
    """Keep the mount active. A leader forgets activity after 20 s, and a test can take longer on a busy machine."""
    while True:
        await peer.read(getattr=pb.GetAttr(ino=peer.root))
        await let_pass_async(0.5, "the pace of a quiet mount")


async def run(cluster: Groups, *words: object, name: str = "admin") -> subprocess.CompletedProcess[str]:
    tls = cluster.tls(name)
    env = os.environ | {"KEELFS_TLS_CA": str(tls.ca), "KEELFS_TLS_CERT": str(tls.cert), "KEELFS_TLS_KEY": str(tls.key)}
    return await asyncio.to_thread(keelfs, *words, check=False, env=env)


async def run_json(cluster: Groups, *words: object, code: int = 0, name: str = "admin") -> Any:
    process = await run(cluster, *words, "--json", name=name)
    assert process.returncode == code, process.stderr + process.stdout
    return json.loads(process.stdout)


async def test_commands_cover_all_groups(cluster: Groups, tmp_path: Path) -> None:
    server = cluster.listen()
    await cluster.admin(lambda client: client.set_backups(f"file://{tmp_path}", bytes(32)))
    status = await run_json(cluster, "status", cluster.listen(2))
    assert [(group["group"], group["health"], group["server"]["sessions"][0]["volume"]) for group in status["groups"]] == [
        (1, "ok", "one"),
        (2, "ok", "two"),
    ]
    text = (await run(cluster, "status", server)).stdout
    assert text.startswith("ok: 2 of 2 Raft groups work")
    top = await run_json(cluster, "top", server, "--sort", "host")
    assert (top["sessions"], {mount["volume"] for mount in top["mounts"]}) == (2, {"one", "two"})
    assert [(group["number"], group["volumes"], group["busiest"][0]["name"]) for group in top["groups"]] == [
        (1, 1, "one"),
        (2, 1, "two"),
    ]
    assert "RAFT GROUPS" in (await run(cluster, "top", server, "--once")).stdout
    assert [mount["volume"] for mount in (await run_json(cluster, "top", f"keel://{server}/two"))["mounts"]] == ["two"]
    assert top["at_leader"][0]["p99_s"] > 0
    await cluster.sites[1].apply(Reap((), 1))  # so that the two logs differ in length
    stats = await cluster.admin(lambda client: [client.changelog_stat(name).last for name in ("one", "two")])
    assert stats == [site.server.resources.replicator.status().index_applied for site in cluster.sites.values()]
    assert stats[0] != stats[1]


async def test_a_client_sees_its_sessions_in_all_groups(cluster: Groups) -> None:
    await cluster.admin(lambda client: client.add_grant(grants.encode(Grant("ada", Role.MOUNT, "two"))))
    async with cluster.mounted("two", name="ada"):
        output = await run_json(cluster, "grant", "show", "ada", cluster.listen(), name="ada")
    assert [session["volume"] for session in output["sessions"]] == ["two"]
    await cluster.stop(2)
    assert (await run_json(cluster, "grant", "show", "ada", cluster.listen(), code=ExitCode.PARTIAL))["grants"]


@pytest.mark.parametrize(("dead", "surviving"), [(1, "two"), pytest.param(2, "one", marks=pytest.mark.full)])
async def test_commands_report_a_dead_group_and_still_show_the_others(cluster: Groups, dead: int, surviving: str) -> None:
    server = cluster.listen()
    await cluster.stop(dead)
    health = await run_json(cluster, "status", server, "--check", code=ExitCode.UNAVAILABLE)
    assert health["problems"][0]["text"] == f"Raft group {dead}: no node answers at {cluster.listen(dead, 1)}"
    assert [group["health"] == "unknown" for group in health["groups"]] == [dead == 1, dead == 2]
    assert surviving in (await run(cluster, "status", server)).stdout
    listing = await run(cluster, "volume", "list", server, "--json")
    assert (listing.returncode, [volume["name"] for volume in json.loads(listing.stdout)]) == (ExitCode.PARTIAL, [surviving])
    assert f"the volumes of Raft group {dead} are missing" in listing.stderr
    assert ("its log says why" in listing.stderr) == ("their logs say why" in health["problems"][0]["advice"]) == (dead == 2)
    assert [mount["volume"] for mount in (await run_json(cluster, "top", server))["mounts"]] == [surviving]
    findings = (await run_json(cluster, "doctor", server, code=ExitCode.UNAVAILABLE))["findings"]
    assert any(finding["check"] == "health" and finding["text"].startswith(f"Raft group {dead}:") for finding in findings)


@pytest.mark.full
async def test_another_cluster_on_adjacent_ports_is_not_mistaken_for_a_group(cluster: Groups) -> None:
    host, _, port = cluster.listen(1, 1).rpartition(":")
    other_groups = await asyncio.to_thread(
        all_groups.find_others, [f"{host}:{int(port) - 3}"], lambda addresses: connected(cluster, addresses)
    )
    assert other_groups is None


def connected(cluster: Groups, addresses: Any) -> closing[AdminClient]:
    return closing(AdminClient(addresses, tls=cluster.tls()))


@pytest.mark.full
async def test_a_lagging_catalog_copy_shows_in_metrics_and_health(cluster: Groups, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("keelfs.admin.node.health.CATALOG_LAG_MAX_MS", 0)
    second = cluster.sites[2].server
    assert (await scrape(second))(BEHIND) == 0
    await cluster.stop(1)
    await until(lambda: second.leader_state.catalog.behind_s > 0.01)
    assert (await scrape(second))(BEHIND) > 0
    view = await asyncio.to_thread(
        cluster_view.query_all_groups, [cluster.listen(1, 1)], lambda addresses: connected(cluster, addresses)
    )
    (problem,) = [candidate for candidate in judge(view).problems if candidate.kind is ProblemKind.CATALOG_BEHIND]
    assert problem.text.startswith("Raft group 2: ")
    await cluster.start(1)
    await until(lambda: not second.leader_state.catalog.behind_s)


def pages_of(cluster: Groups, home: Path, *paths: str) -> list[str]:
    certs = cluster.tls().ca.parent
    with dashboard(home / "dashboard.log", cluster.listen(), *options_of(certs, "admin")) as server:
        visitor = Visitor(server.origin).log_in(token_of(certs, "admin"))
        replies = [visitor.get(path) for path in paths]
    assert [reply.status for reply in replies] == [200] * len(paths), [reply.text for reply in replies]
    return [reply.text for reply in replies]


@pytest.mark.full
async def test_the_dashboard_covers_all_groups(cluster: Groups, tmp_path: Path) -> None:
    await cluster.admin(lambda client: client.set_backups(f"file://{tmp_path}", bytes(32)))
    await until(lambda: all(cluster.sites[number].server.leader_state.archiver.timeline for number in (1, 2)))
    paths = ("/", "/nodes", "/volumes", "/sessions", "/sessions?volume=two", "/changelog?volume=two", "/backups", "/mirrors")
    overview, nodes, volumes, sessions, filtered_sessions, changes, backups, _ = await asyncio.to_thread(
        pages_of, cluster, tmp_path, *paths
    )
    assert "all 2 Raft groups work" in overview
    assert "Busiest volume" in overview
    assert "Raft group 2" in nodes
    assert all(" one " in page and " two " in page for page in (volumes, backups))
    assert ("1 to 2 of 2" in sessions, "1 to 1 of 1" in filtered_sessions) == (True, True)
    assert "in-two" in changes


@pytest.mark.parametrize(("dead", "surviving"), [(1, "two"), pytest.param(2, "one", marks=pytest.mark.full)])
async def test_the_dashboard_shows_the_other_groups_while_one_is_down(
    cluster: Groups, tmp_path: Path, dead: int, surviving: str
) -> None:
    await cluster.stop(dead)
    paths = ("/", "/volumes", "/sessions", "/backups", f"/space?volume={surviving}", f"/changelog?volume={surviving}")
    pages = await asyncio.to_thread(pages_of, cluster, tmp_path, *paths)
    assert "Only 1 of 2 Raft groups work" in pages[0]
    assert all(f"Raft group {dead} does not answer" in page and re.search(rf"\b{surviving}\b", page) for page in pages)
    assert all(f"in-{surviving}" in page for page in pages[-2:])


@pytest.mark.full
async def test_the_dashboard_shows_the_other_groups_while_one_hangs(cluster: Groups, tmp_path: Path) -> None:
    await cluster.stop(2)
    host, _, port = cluster.listen(2, 1).rpartition(":")
    with socket.create_server((host, int(port))):
        overview, volumes = await asyncio.to_thread(pages_of, cluster, tmp_path, "/", "/volumes")
    assert "Only 1 of 2 Raft groups work" in overview
    assert "Raft group 2 does not answer" in volumes
    assert " one " in volumes


@pytest.mark.full
async def test_csi_claims_with_their_own_volumes_spread_over_the_groups(cluster: Groups, tmp_path: Path) -> None:
    service, store, path = Controller(), tmp_path / "claims", tmp_path / "csi.sock"
    store.mkdir()
    async with (
        serving(path, lambda server: csi_pb2_grpc.add_ControllerServicer_to_server(service, server)),
        grpc.aio.insecure_channel(f"unix:{path}") as channel,
    ):
        scene = Scene(cluster.sites[1], channel, None, tmp_path)
        secrets = scene.secret("admin")
        claims = [await scene.create(f"pvc-{n}", OWN_VOLUME | {"store": f"file://{store}"}, secrets=secrets) for n in "ab"]
        volumes = [volume for volume in await cluster.admin(AdminClient.volumes) if volume.name.startswith("csi-")]
        assert {volume.group for volume in volumes} == {1, 2}
        for claim in claims:
            larger = {"required_bytes": 2 << 20}
            await scene.call("ControllerExpandVolume", volume_id=claim.volume_id, capacity_range=larger, secrets=secrets)
            await scene.call("DeleteVolume", volume_id=claim.volume_id, secrets=secrets)
        await service.close()
    assert [volume.name for volume in await cluster.admin(AdminClient.volumes)] == ["one", "two"]
    assert not [entry for entry in store.rglob("*") if entry.is_file()]


class Rollout:
    """A fake Kubernetes API whose StatefulSet still has an old pod at the first query."""

    namespace = "keelfs"

    def __init__(self, cluster: Groups) -> None:
        self.groups_seen: list[int] = []
        self._cluster = cluster

    async def get(self, *_: object) -> dict[str, Any]:
        self.groups_seen.append(len(await self._cluster.admin(AdminClient.groups)))
        status = {"observedGeneration": 2, "updatedReplicas": 1 + len(self.groups_seen)}
        return {"metadata": {"generation": 2}, "spec": {"replicas": 3}, "status": status}


async def test_the_helm_setup_job_adds_groups_only_after_the_rollout(cluster: Groups) -> None:
    kubernetes = Rollout(cluster)
    with connected(cluster, cluster.listen(1, 1)) as client:
        for _ in range(2):
            await setup.add_groups(kubernetes, client, 4)
        assert (kubernetes.groups_seen, len(await cluster.admin(AdminClient.groups))) == ([2, 2], 4)
        with pytest.raises(ClientError, match=r"set meta\.groups=4"):
            await setup.add_groups(kubernetes, client, 3)
