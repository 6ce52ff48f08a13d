"""The standard CSI sidecars in the chart, and what the node plugin tells them. No cluster is needed."""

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
    """Of the driver's containers, by name."""
    pods = [one for one in yaml.safe_load_all(manifests) if one and one["kind"] in ("Deployment", "DaemonSet")]
    return {each["name"]: each.get("args", []) for one in pods for each in one["spec"]["template"]["spec"]["containers"]}


@pytest.mark.full
def test_each_sidecar_gets_only_flags_that_it_has() -> None:
    found = arguments(MANIFESTS.read_text())
    given = {role: flags.parse(role, found[role]) for role in ("provisioner", "resizer", "snapshotter", "registrar")}
    assert all(given[role].leader_election for role in ("provisioner", "resizer", "snapshotter"))
    assert given["provisioner"].extra_create_metadata
    with pytest.raises(SystemExit):
        flags.parse("resizer", found["provisioner"])


def test_on_a_busy_node_the_controller_gets_as_much_cpu_as_a_metadata_pod() -> None:
    """With a fifth of that, the provisioner lost its lease in a burst of claims."""
    millicores = {
        one["metadata"]["name"]: sum(
            quantity(each["resources"]["requests"]["cpu"], 1000) for each in one["spec"]["template"]["spec"]["containers"]
        )
        for one in yaml.load_all(MANIFESTS.read_text(), yaml.CSafeLoader)
        if one and one["kind"] in ("Deployment", "StatefulSet")
    }
    assert millicores["keelfs-controller"] >= millicores["keelfs-meta"]


def test_the_defaults_need_no_snapshot_crds() -> None:
    assert "apiVersion: snapshot." not in MANIFESTS.read_text()


@pytest.mark.full
@pytest.mark.usefixtures("tools")
def test_switching_snapshots_on_restarts_the_provisioner_and_names_the_secret_for_imports() -> None:
    off, on = (
        {(one["kind"], one["metadata"]["name"]): one for one in yaml.load_all(text, yaml.CSafeLoader) if one}
        for text in (MANIFESTS.read_text(), rendered("snapshotClass.enabled=true"))
    )
    controller = "Deployment", "keelfs-controller"
    assert off[controller]["spec"]["template"] != on[controller]["spec"]["template"]
    parameters = on["VolumeSnapshotClass", "keelfs"]["parameters"]
    assert secret_in(parameters, f"{CSI_PREFIX}snapshotter-list-secret-") == {"name": "keelfs-csi", "namespace": "keelfs"}


@pytest.mark.full
@pytest.mark.usefixtures("tools")
def test_both_plugins_advertise_topology_or_neither() -> None:
    without, found = arguments(MANIFESTS.read_text()), arguments(rendered("topologyKeys={zone}"))
    assert "topology" not in str(without["controller"] + without["node"])
    assert "--topology" in found["controller"]
    assert "--topology-key=zone" in found["node"]


@pytest.mark.parametrize(
    ("keys", "segments"), [([], {}), (["zone", "rack"], {"zone": "north"}), (["rack"], {"keelfs.io/topology": "none"})]
)
async def test_a_node_registers_and_returns_a_topology_if_it_advertises_one(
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
        grpc.aio.insecure_channel(f"unix:{home}/csi.keelfs.io-reg.sock", [("grpc.initial_reconnect_backoff_ms", 100)]) as offer,
        asyncio.TaskGroup() as tasks,
    ):
        registering = tasks.create_task(registrar.run(flags.parse("registrar", words)))
        told = await offer.unary_unary("/pluginregistration.Registration/GetInfo")(b"", wait_for_ready=True, timeout=60)
        offered = await csi_pb2_grpc.IdentityStub(plugin).GetPluginCapabilities(request)
        info = await csi_pb2_grpc.NodeStub(plugin).NodeGetInfo(csi.NodeGetInfoRequest())
        registering.cancel()
    assert told == b'\n\tCSIPlugin\x12\rcsi.keelfs.io\x1a\x02/p"\x051.0.0'
    assert not (home / "csi.keelfs.io-reg.sock").exists()
    assert offered == await IdentityService(topology=bool(segments)).GetPluginCapabilities(request, None)
    assert dict(info.accessible_topology.segments) == segments
