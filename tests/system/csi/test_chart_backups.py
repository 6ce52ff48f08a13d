"""Backups of the Helm chart's cluster: its setup Job and its pods' init step, with real servers and a fake Kubernetes API."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from keelfs.admin.backup import cluster_restore, source
from keelfs.admin.node.groups import await_nodes
from keelfs.base.errors import ClientError
from keelfs.csi.meta import backups
from keelfs.metaserver.backup.archive import Archive
from keelfs.objects import ownership
from keelfs.objects.stores import open_store
from keelfs.rpc.admin_client import AdminClient
from tests.kit.csi.chart import Chart
from tests.kit.csi.stored_api import stored_api
from tests.kit.waiting import DEADLINE_S

KEY = bytes(range(32))


@pytest.fixture
def chart(home: Path, request: pytest.FixtureRequest) -> Iterator[Chart]:
    with stored_api(home) as api:
        deployment = Chart(home, api, *getattr(request, "param", ()))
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
        chart.keelfs("status", "--check")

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
