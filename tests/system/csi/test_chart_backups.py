"""Backups of the Helm chart's cluster: its setup Job and its pods' init step, with real servers and a fake Kubernetes API."""

from __future__ import annotations

import asyncio
import contextlib
import json
import shutil
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from keelfs.admin.backup import cluster_restore, source
from keelfs.admin.node import joining, node_directory
from keelfs.admin.node.free_ports import free_ports
from keelfs.admin.node.groups import await_nodes
from keelfs.admin.node.node_settings import NodeSettings
from keelfs.base.errors import ClientError
from keelfs.client.session.tls import ClientTlsFiles
from keelfs.csi import secret
from keelfs.csi.meta import addresses, backups, issuing, membership, setup
from keelfs.metaserver.backup.archive import Archive
from keelfs.objects import ownership
from keelfs.objects.stores import open_store
from keelfs.rpc.admin_client import AdminClient
from tests.kit.csi.stored_api import StoredApi, stored_api
from tests.kit.real.cluster import Process, keelfs
from tests.kit.waiting import DEADLINE_S

KEY = bytes(range(32))


class Chart:
    """Simulates the kubelet. The disk of pod N is home/N, and a Secret is mounted at home/NAME."""

    def __init__(self, home: Path, api: StoredApi, replicas: int = 1, groups: int = 1) -> None:
        self.home, self.api, self.replicas, self.groups = home, api, replicas, groups
        self.store = f"file://{home}/objects"
        self.values = backups.BackupValues([self.store])
        self.ports = free_ports(replicas, 3 * groups)
        self.any_admin = f"127.0.0.1:{self.ports[0] + 1}"
        self.tls = ClientTlsFiles(*(home / issuing.ADMIN / name for name in ("ca.crt", "tls.crt", "tls.key")))
        self.servers: list[Process] = []
        (home / "objects").mkdir()
        for name, values in issuing.issue(issuing.WantedSecrets("keelfs", replicas, (), 365), {}, time.time()).items():
            self.put_secret(name, values)
        rollout = {"spec": {"replicas": replicas}, "status": {"observedGeneration": 1, "updatedReplicas": replicas}}
        api.put({"kind": "StatefulSet", "metadata": {"name": addresses.NAME, "namespace": "keelfs", "generation": 1}} | rollout)

    def put_secret(self, name: str, values: dict[str, str]) -> None:
        self.api.put({"kind": "Secret", "metadata": {"name": name, "namespace": "keelfs"}, "stringData": values})

    def recovery_secret(self) -> dict[str, str]:
        return secret.values(self.api.objects["secrets", "keelfs", backups.SECRET])

    def node(self, number: int) -> NodeSettings:
        endpoints = [f"127.0.0.1:{self.ports[number] + offset}" for offset in range(3)]
        names = ("listen", "admin", "peer", "advertise_client", "advertise_admin", "advertise_peer")
        settings = membership.settings_of(addresses.pod(number), "keelfs", self.home / addresses.NAME)
        return replace(settings, **dict(zip(names, endpoints * 2, strict=True)))

    def join(self, number: int = 0) -> str:
        """Mount the Secrets, run the init step of pod `number` once, and return its message."""
        shutil.rmtree(self.home / backups.SECRET, ignore_errors=True)
        for manifest in self.api.all("secrets"):
            (directory := self.home / manifest["metadata"]["name"]).mkdir(exist_ok=True)
            for name, text in secret.values(manifest).items():
                if not (directory / name).exists():
                    (directory / name).write_text(text)
                    (directory / name).chmod(0o440)
        (self.home / str(number)).mkdir(exist_ok=True)
        first = membership.FirstPodOptions(
            bool(self.api.all("configmaps")), self.values, self.home / backups.SECRET / backups.KEY
        )
        return membership.prepare(self.data(number), self.node(number), self.any_admin, self.tls, None if number else first)

    def data(self, number: int = 0) -> Path:
        return self.home / str(number) / "node"

    def start(self) -> str:
        """Start all pods and then run the Job. Return the message of the first pod's init step."""
        messages = []
        for number in range(self.replicas):
            messages.append(self.join(number))
            self.servers.append(Process(["server", "--data", self.data(number)], self.home / f"{number}.log"))
            self.servers[-1].start()
            with self.admin() as client:
                joining.promote(client, addresses.pod(number), DEADLINE_S)
        self.job()
        return messages[0]

    def job(self) -> None:
        settings = {"store": self.store, "backup_interval_s": 3600, "backup_count": 24}
        asyncio.run(setup.set_up(self.replicas, (), 365, "main", settings, self.values, "", self.groups))

    def admin(self) -> contextlib.closing[AdminClient]:
        return contextlib.closing(AdminClient(self.any_admin, tls=self.tls))

    def stop(self) -> None:
        while self.servers:
            self.servers.pop().stop()

    def lose_disks(self) -> None:
        self.stop()
        for number in range(self.replicas):
            shutil.rmtree(self.home / str(number))

    def refusal(self) -> str:
        with pytest.raises(ClientError) as refused:
            self.join()
        assert not node_directory.is_node(self.data())
        return str(refused.value)

    def take_ticket(self) -> None:
        """Set `backup.restore` to the ticket that the first pod's error message advises."""
        self.values = replace(self.values, ticket=self.refusal().partition("  backup.restore=")[2].split()[0])


@pytest.fixture
def chart(home: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> Iterator[Chart]:
    with stored_api(home) as api:
        deployment = Chart(home, api, *getattr(request, "param", ()))
        monkeypatch.setenv("KUBECONFIG", str(api.kubeconfig))
        for name, path in {"CA": deployment.tls.ca, "CERT": deployment.tls.cert, "KEY": deployment.tls.key}.items():
            monkeypatch.setenv(f"KEELFS_TLS_{name}", str(path))
        monkeypatch.setattr(addresses, "any_admin", lambda _: deployment.any_admin)
        try:
            yield deployment
        finally:
            deployment.stop()


@pytest.mark.full
def test_the_setup_job_stores_the_key_in_a_secret_before_enabling_backups(
    chart: Chart, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = AdminClient.set_backups

    def checked(client: AdminClient, store: str, key: bytes, **options: bool) -> Any:
        assert key.hex() in chart.recovery_secret()[backups.KEY]
        return real(client, store, key, **options)

    monkeypatch.setattr(AdminClient, "set_backups", checked)
    assert "first node of a new cluster" in chart.start()
    with chart.admin() as client, contextlib.closing(open_store(chart.store)) as store:
        first, secret_values = client.backup_settings(), chart.recovery_secret()
        assert (first.store, getattr(ownership.read(store, "main"), "archive", "")) == (chart.store, first.archive)
        keelfs("status", "--check", f"127.0.0.1:{chart.ports[0]}")

        del chart.api.objects["secrets", "keelfs", backups.SECRET]
        chart.job()
        assert (client.backup_settings(), chart.recovery_secret()) == (first, secret_values)

        chart.put_secret(backups.SECRET, {backups.KEY: "a password"})
        with pytest.raises(ClientError, match=r"keelfs-recovery needs recovery\.key"):
            chart.job()
        chart.put_secret(backups.SECRET, {backups.KEY: KEY.hex()})
        chart.values = backups.BackupValues([f"file://{chart.home}/other", chart.store])
        chart.job()
        assert (client.backup_settings().store, client.backup_settings().secret) == (chart.values.stores[0], KEY)

        with source.open_cluster_archive(client.backup_settings()) as current:
            chart.values = replace(chart.values, ticket=backups.ticket_of(current.archive))
    with pytest.raises(ClientError, match="Remove the value"):
        chart.job()


@pytest.mark.parametrize("chart", [(1, 1), pytest.param((3, 2), marks=pytest.mark.full)], indirect=True, ids=str)
def test_a_restore_ticket_restores_the_cluster_only_once(chart: Chart, monkeypatch: pytest.MonkeyPatch) -> None:
    chart.start()
    with chart.admin() as client:
        await_nodes(client, DEADLINE_S, print)
        client.create_volume("more", json.dumps({"store": chart.store}), uid=0, gid=0, mode=0o755, group=chart.groups)
        client.run_backup("more")
        before = client.backup_settings(), client.grants("csi").grants_json
    chart.lose_disks()
    chart.take_ticket()

    recovery_secret = chart.api.objects.pop(("secrets", "keelfs", backups.SECRET))
    assert "put your copy into the Secret keelfs-recovery" in chart.refusal()
    chart.api.put(recovery_secret)
    with monkeypatch.context() as patched:
        patched.setattr(cluster_restore, "_take_ownership", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            chart.join()
    assert "has restored the cluster, with 2 volumes" in chart.start()
    with chart.admin() as client:
        assert (client.backup_settings(), client.grants("csi").grants_json) == before
        assert client.volume("more").name == "more"
        await_nodes(client, DEADLINE_S, print)
        voters = [sum(member.voter for member in group.members().members) for group in client.each_group().values()]
        assert voters == [chart.replicas] * chart.groups
        assert [config_map["data"]["id"] for config_map in chart.api.all("configmaps")] == [client.members().cluster_id]

    chart.stop()
    assert "has its data" in chart.join()
    chart.lose_disks()
    assert "has been used" in chart.refusal()


def test_the_first_pod_creates_a_cluster_only_if_no_backups_can_exist(chart: Chart) -> None:
    broken_store, other = chart.home / "away", f"file://{chart.home}/other"
    broken_store.touch()
    chart.values = backups.BackupValues([f"file://{broken_store}"])
    assert "cannot tell whether" in chart.refusal()

    chart.values = backups.BackupValues([chart.store], "0123456789abcdef-1")
    assert "because backup.restore is set" in chart.refusal()

    with contextlib.closing(open_store(other)) as store:
        Archive(store, "0123456789abcdef", KEY).create()
    for stores in ([other, chart.store], [chart.store, other]):
        chart.values = backups.BackupValues(stores)
        assert f"cluster 0123456789abcdef in {other} needs the recovery key" in chart.refusal()
