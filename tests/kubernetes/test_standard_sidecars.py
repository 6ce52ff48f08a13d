"""The standard CSI sidecars in the chart, and what the node plugin reports to them. No cluster is needed."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import grpc
import pytest
import yaml

from keelfs.csi.names import CSI_PREFIX
from keelfs.csi.node.daemon import running
from keelfs.csi.node.host import Host
from keelfs.csi.parameters import quantity
from keelfs.csi.serving import IdentityService
from keelfs.protos import csi_pb2 as csi
from keelfs.protos import csi_pb2_grpc
from tests.kubernetes.harness.chart import MANIFESTS, rendered
from tests.kubernetes.stand_ins import flags, registrar
from tests.kubernetes.stand_ins.objects import secret_in


def arguments(manifests: str) -> dict[str, list[str]]:
    """Return the arguments of the driver's containers, by container name."""
    workloads = [
        manifest for manifest in yaml.safe_load_all(manifests) if manifest and manifest["kind"] in ("Deployment", "DaemonSet")
    ]
    return {
        container["name"]: container.get("args", [])
        for manifest in workloads
        for container in manifest["spec"]["template"]["spec"]["containers"]
    }


@pytest.mark.full
def test_each_csi_sidecar_accepts_the_flags_from_the_chart() -> None:
    container_args = arguments(MANIFESTS.read_text())
    parsed = {role: flags.parse(role, container_args[role]) for role in ("provisioner", "resizer", "snapshotter", "registrar")}
    assert all(parsed[role].leader_election for role in ("provisioner", "resizer", "snapshotter"))
    assert parsed["provisioner"].extra_create_metadata
    with pytest.raises(SystemExit):
        flags.parse("resizer", container_args["provisioner"])


def test_the_controller_requests_at_least_as_much_cpu_as_a_metadata_pod() -> None:
    """Regression: with a fifth of a metadata pod's CPU request, the provisioner lost its lease during a burst of claims."""
    millicores = {
        manifest["metadata"]["name"]: sum(
            quantity(container["resources"]["requests"]["cpu"], 1000)
            for container in manifest["spec"]["template"]["spec"]["containers"]
        )
        for manifest in yaml.load_all(MANIFESTS.read_text(), yaml.CSafeLoader)
        if manifest and manifest["kind"] in ("Deployment", "StatefulSet")
    }
    assert millicores["keelfs-controller"] >= millicores["keelfs-meta"]


def test_the_default_manifests_need_no_snapshot_crds() -> None:
    assert "apiVersion: snapshot." not in MANIFESTS.read_text()


@pytest.mark.full
@pytest.mark.usefixtures("tools")
def test_enabling_snapshots_restarts_the_provisioner_and_sets_the_list_secret() -> None:
    off, on = (
        {
            (manifest["kind"], manifest["metadata"]["name"]): manifest
            for manifest in yaml.load_all(text, yaml.CSafeLoader)
            if manifest
        }
        for text in (MANIFESTS.read_text(), rendered("snapshotClass.enabled=true"))
    )
    controller = "Deployment", "keelfs-controller"
    assert off[controller]["spec"]["template"] != on[controller]["spec"]["template"]
    parameters = on["VolumeSnapshotClass", "keelfs"]["parameters"]
    assert secret_in(parameters, f"{CSI_PREFIX}snapshotter-list-secret-") == {"name": "keelfs-csi", "namespace": "keelfs"}


@pytest.mark.full
@pytest.mark.usefixtures("tools")
def test_both_plugins_advertise_topology_or_neither() -> None:
    defaults, with_topology = arguments(MANIFESTS.read_text()), arguments(rendered("topologyKeys={zone}"))
    assert "topology" not in str(defaults["controller"] + defaults["node"])
    assert "--topology" in with_topology["controller"]
    assert "--topology-key=zone" in with_topology["node"]


@pytest.mark.parametrize(
    ("keys", "segments"), [([], {}), (["zone", "rack"], {"zone": "north"}), (["rack"], {"keelfs.io/topology": "none"})]
)
async def test_a_registered_node_plugin_reports_a_topology_only_if_it_advertises_one(
    home: Path, keys: list[str], segments: dict[str, str]
) -> None:
    (home / "settings.json").write_text("{}")
    cluster: Any = AsyncMock(**{"node.return_value": {"labels": {"zone": "north"}}})
    host, request = Host("node1", home, home / "keys", home / "settings.json", cluster), csi.GetPluginCapabilitiesRequest()
    path = f"{host.plugin_dir}/csi.sock"
    words = [f"--csi-address={path}", "--kubelet-registration-path=/p", f"--plugin-registration-path={home}", "--timeout=1m"]
    async with (
        running(host, keys),
        grpc.aio.insecure_channel(f"unix:{path}") as plugin,
        grpc.aio.insecure_channel(
            f"unix:{home}/csi.keelfs.io-reg.sock", [("grpc.initial_reconnect_backoff_ms", 100)]
        ) as registration,
        asyncio.TaskGroup() as tasks,
    ):
        registering = tasks.create_task(registrar.run(flags.parse("registrar", words)))
        plugin_info = await registration.unary_unary("/pluginregistration.Registration/GetInfo")(
            b"", wait_for_ready=True, timeout=60
        )
        capabilities = await csi_pb2_grpc.IdentityStub(plugin).GetPluginCapabilities(request)
        info = await csi_pb2_grpc.NodeStub(plugin).NodeGetInfo(csi.NodeGetInfoRequest())
        registering.cancel()
    assert plugin_info == b'\n\tCSIPlugin\x12\rcsi.keelfs.io\x1a\x02/p"\x051.0.0'
    assert not (home / "csi.keelfs.io-reg.sock").exists()
    assert capabilities == await IdentityService(topology=bool(segments)).GetPluginCapabilities(request, None)
    assert dict(info.accessible_topology.segments) == segments
