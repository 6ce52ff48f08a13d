"""The metadata cluster of the Helm chart, with real servers and a fake Kubernetes API."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest

from keelfs.admin.node import joining, node_directory
from keelfs.admin.node.free_ports import free_ports
from keelfs.admin.node.node_settings import NodeSettings
from keelfs.base.errors import ClientError
from keelfs.client.session.tls import ClientTlsFiles
from keelfs.csi import api as kubernetes
from keelfs.csi import secret
from keelfs.csi.meta import addresses, backups, issuing, membership, setup
from keelfs.csi.meta.sites import SiteValues
from keelfs.rpc.admin_client import AdminClient
from tests.kit.csi.stored_api import StoredApi
from tests.kit.real.cluster import Process, keelfs
from tests.kit.waiting import DEADLINE_S


class Chart:
    """Simulates the kubelet. The disk of pod N is home/N, and a Secret is mounted at home/NAME."""

    def __init__(self, home: Path, api: StoredApi, replicas: int = 1, groups: int = 1) -> None:
        self.home, self.api, self.replicas, self.groups = home, api, replicas, groups
        self.store = f"file://{home}/objects"
        self.values = backups.BackupValues([self.store])
        self.ports = free_ports(replicas, 3 * groups)
        self.any_admin = f"127.0.0.1:{self.ports[0] + 1}"
        self.tls = ClientTlsFiles(*(home / issuing.ADMIN / name for name in ("ca.crt", "tls.crt", "tls.key")))
        self.site = SiteValues()
        self.other_sites: list[list[str]] = []
        self.servers: list[Process] = []
        (home / "objects").mkdir()
        rollout = {"spec": {"replicas": replicas}, "status": {"observedGeneration": 1, "updatedReplicas": replicas}}
        api.put({"kind": "StatefulSet", "metadata": {"name": addresses.NAME, "namespace": "keelfs", "generation": 1}} | rollout)

    @contextlib.contextmanager
    def _in_pod(self) -> Iterator[None]:
        tls = {"KEELFS_TLS_CA": self.tls.ca, "KEELFS_TLS_CERT": self.tls.cert, "KEELFS_TLS_KEY": self.tls.key}
        variables = {name: str(path) for name, path in (tls | {"KUBECONFIG": self.api.kubeconfig}).items()}
        with mock.patch.dict(os.environ, variables), mock.patch.object(addresses, "any_admin", return_value=self.any_admin):
            yield

    def write_secrets(self) -> None:
        """Take the first step of the Job, for which the pods wait."""

        async def write() -> None:
            api = kubernetes.Api.connect("setup")
            try:
                await setup.write_secrets(api, issuing.WantedSecrets("keelfs", self.replicas, (), 365, self.site))
            finally:
                await api.close()

        with self._in_pod():
            asyncio.run(write())

    def put_secret(self, name: str, values: dict[str, str]) -> None:
        self.api.put({"kind": "Secret", "metadata": {"name": name, "namespace": "keelfs"}, "stringData": values})

    def recovery_secret(self) -> dict[str, str]:
        return secret.values(self.api.objects["secrets", "keelfs", backups.SECRET])

    def node(self, number: int) -> NodeSettings:
        endpoints = [f"127.0.0.1:{self.ports[number] + offset}" for offset in range(3)]
        names = ("listen", "admin", "peer", "advertise_client", "advertise_admin", "advertise_peer")
        settings = membership.settings_of(addresses.pod(number), "keelfs", self.home / addresses.NAME, self.site.host(number))
        local = replace(settings, **dict(zip(names, endpoints * 2, strict=True)))
        if not self.site.hosts:
            return local
        client, admin = settings.advertise_client, settings.advertise_admin
        return replace(
            local, listen=_everywhere(client), admin=_everywhere(admin), advertise_client=client, advertise_admin=admin
        )

    def join(self, number: int = 0) -> str:
        """Mount the Secrets, run the init step of pod `number` once, and return its message."""
        self.write_secrets()
        shutil.rmtree(self.home / backups.SECRET, ignore_errors=True)
        for manifest in self.api.all("secrets"):
            (directory := self.home / manifest["metadata"]["name"]).mkdir(exist_ok=True)
            for name, text in secret.values(manifest).items():
                if not (directory / name).exists() or (directory / name).read_text() != text:
                    (directory / name).unlink(missing_ok=True)
                    (directory / name).write_text(text)
                    (directory / name).chmod(0o440)
        (self.home / str(number)).mkdir(exist_ok=True)
        record = "".join(config_map["data"]["id"] for config_map in self.api.all("configmaps"))
        key_file = self.home / backups.SECRET / backups.KEY
        first = None if number else membership.FirstPodOptions(record, self.values, key_file, self.site, self.other_sites)
        with self._in_pod():
            return membership.prepare(self.data(number), self.node(number), self.any_admin, self.tls, first)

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
                joining.promote(client, self.node(number).name, DEADLINE_S)
        self.job()
        return messages[0]

    def job(self) -> None:
        settings = {"store": self.store, "backup_interval_s": 3600, "backup_count": 24}
        with self._in_pod():
            asyncio.run(setup.set_up(self.replicas, (), 365, "main", settings, self.values, "", self.groups, self.site))

    def keelfs(self, *words: str) -> str:
        """Run a command in the first pod, and return its output."""
        with self._in_pod():
            return keelfs(*words, "--admin", self.any_admin).stdout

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


def _everywhere(address: str) -> str:
    return f"0.0.0.0:{address.rpartition(':')[2]}"
