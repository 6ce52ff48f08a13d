"""The Helm chart, without a cluster."""

from __future__ import annotations

import re
from typing import Any

import pytest
import yaml

from keelfs import __version__
from tests.kubernetes.harness.chart import CHART, EXAMPLE, MANIFESTS, helm, manifests, rendered
from tests.kubernetes.harness.containers import KEELFS
from tests.kubernetes.harness.site import ROOT

pytestmark = pytest.mark.usefixtures("tools")


def objects(*settings: str) -> dict[tuple[str, str], dict[str, Any]]:
    return {(one["kind"], one["metadata"]["name"]): one for one in yaml.safe_load_all(rendered(*settings)) if one}


def test_helm_finds_no_fault() -> None:
    done = helm("lint", "--strict", str(CHART), *EXAMPLE)
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_plain_manifests_are_what_the_chart_gives() -> None:
    assert MANIFESTS.read_text() == manifests(), "run `make manifests`"


def test_chart_image_and_program_have_one_version() -> None:
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert chart["version"] == chart["appVersion"] == __version__
    assert f"image: {KEELFS}\n" in MANIFESTS.read_text()


def test_the_reference_names_every_value() -> None:
    documented = set(re.findall(r"`([\w.]+)`", (ROOT / "docs/reference/kubernetes.md").read_text()))
    missing = []
    for top, below in yaml.safe_load((CHART / "values.yaml").read_text()).items():
        names = [f"{top}.{key}" for key in below] if isinstance(below, dict) and below else [top]
        missing += [name for name in names if not any(f"{one}.".startswith(f"{name}.") for one in documented)]
    assert not missing


def test_a_workload_identity_of_azure_labels_the_pods_that_use_the_store() -> None:
    identity = '--set-json=meta.serviceAccountAnnotations={"azure.workload.identity/client-id": "id"}'
    done = helm("template", "keelfs", str(CHART), *EXAMPLE, "--set=store.url=az://box?account=name", identity)
    pods = [one["spec"]["template"] for one in yaml.safe_load_all(done.stdout) if one and "template" in one.get("spec", {})]
    labelled = [pod for pod in pods if pod["metadata"]["labels"].get("azure.workload.identity/use") == "true"]
    assert {pod["spec"]["serviceAccountName"] for pod in labelled} == {"keelfs-meta", "keelfs-setup"}


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("store.url=", "set store.url"),
        ("store.url=s3://key:secret@bucket", "/store/url"),
        ("meta.replicas=2", "/meta/replicas"),
        ("meta.replica=3", "replica"),
        ("certificates.clients={admin}", "/certificates/clients"),
        ("storageClass.isDefault=true", "cannot keep its metadata on KeelFS"),
        ("meta.storage.className=keelfs", "cannot keep its metadata on KeelFS"),
    ],
)
def test_a_wrong_value_is_refused(setting: str, message: str) -> None:
    done = helm("template", "keelfs", str(CHART), *EXAMPLE, f"--set={setting}")
    assert done.returncode != 0
    assert message in done.stderr


def test_the_driver_can_be_installed_without_a_metadata_cluster() -> None:
    alone = objects("meta.enabled=false", "store.url=", "storageClass.isDefault=true")
    assert ("StorageClass", "keelfs") in alone
    assert not [name for _, name in alone if name.startswith(("keelfs-meta", "keelfs-setup", "keelfs-renew"))]


def test_a_single_metadata_pod_does_not_block_a_drain() -> None:
    assert ("PodDisruptionBudget", "keelfs-meta") in objects()
    assert ("PodDisruptionBudget", "keelfs-meta") not in objects("meta.replicas=1")


def test_more_replicas_restart_no_metadata_pod() -> None:
    three, five = (objects(f"meta.replicas={count}")["StatefulSet", "keelfs-meta"]["spec"] for count in (3, 5))
    assert three["template"] == five["template"]


def test_every_service_selects_a_label_that_a_node_cannot_give_to_a_mount_pod() -> None:
    found = objects("webhook.enabled=true", "dashboard.enabled=true")
    selectors = [one["spec"]["selector"] for (kind, _), one in found.items() if kind == "Service"]
    assert len(selectors) >= 5
    assert [one for one in selectors if "app.kubernetes.io/component" not in one] == []


@pytest.mark.parametrize(("version", "is_needed"), [("v1.34.1-gke.100", True), ("v1.34.1", False)])
def test_critical_pods_get_the_quota_that_gke_asks_for(version: str, is_needed: bool) -> None:
    done = helm("template", "keelfs", str(CHART), *EXAMPLE, f"--kube-version={version}")
    assert (done.returncode, "kind: ResourceQuota" in done.stdout) == (0, is_needed), done.stderr
