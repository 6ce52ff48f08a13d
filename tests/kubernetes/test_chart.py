"""The Helm chart, without a cluster."""

from __future__ import annotations

import functools
import json
import re
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from keelfs import __version__
from keelfs.cli.commands.csi.meta import _values
from keelfs.csi.meta.backups import Values
from keelfs.csi.node.settings import PluginSettings
from keelfs.csi.pod_options import ContainerOptions
from keelfs.metaserver.groups.addresses import shifted
from tests.kubernetes.harness.chart import CHART, EXAMPLE, MANIFESTS, helm, manifests, rendered
from tests.kubernetes.harness.containers import KEELFS
from tests.kubernetes.harness.site import ROOT

pytestmark = pytest.mark.usefixtures("tools")


_MANAGED = {
    "pods": {
        "podLabels": {"team": "storage"},
        "env": [{"name": "LEVEL", "value": "all"}],
        "caBundle": "authorities",
        "proxy": {"url": "http://proxy:3128"},
        "hostNetwork": True,
        "nodeSelector": {"pool": "system"},
        "affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": []}},
    },
    "meta": {"env": [{"name": "LEVEL", "value": "own"}], "hostNetwork": False},
    "mount": {
        "env": [{"name": "TOKEN", "valueFrom": {"secretKeyRef": {"name": "token", "key": "token"}}}],
        "hostNetwork": False,
        "metrics": True,
    },
    "webhook": {"enabled": True},
    "dashboard": {"enabled": True, "httpsSecret": "https"},
    "gateway": {"protocols": ["s3", "webdav"], "clients": ["analytics"], "httpsSecret": "https"},
    "podMonitor": {"enabled": True},
    "networkPolicy": {"enabled": True, "clients": [{"ipBlock": {"cidr": "10.0.0.0/16"}}]},
}
_Objects = dict[tuple[str, str], dict[str, Any]]


def _parsed(text: str) -> _Objects:
    return {(one["kind"], one["metadata"]["name"]): one for one in yaml.load_all(text, yaml.CSafeLoader) if one}


def objects(*settings: str) -> _Objects:
    return _parsed(rendered(*settings))


@functools.cache
def managed() -> _Objects:
    """With every part, and most options."""
    done = helm("template", "keelfs", str(CHART), *EXAMPLE, *(f"--set-json={k}={json.dumps(v)}" for k, v in _MANAGED.items()))
    assert done.returncode == 0, done.stderr
    return _parsed(done.stdout)


def pods() -> dict[str, dict[str, Any]]:
    """The pod templates of `managed`, by component. The placeholder runs nothing, and has only the node plugin's place."""
    found = [one["spec"]["template"] for one in managed().values() if "template" in one.get("spec", {})]
    by_part = {pod["metadata"]["labels"]["app.kubernetes.io/component"]: pod for pod in found}
    return {part: pod for part, pod in by_part.items() if part != "placeholder"}


@pytest.mark.full
def test_helm_finds_no_fault() -> None:
    done = helm("lint", "--strict", str(CHART), *EXAMPLE)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.full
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


@pytest.mark.full
def test_a_workload_identity_of_azure_labels_the_pods_that_use_the_store() -> None:
    identity = '--set-json=meta.serviceAccountAnnotations={"azure.workload.identity/client-id": "id"}'
    done = helm("template", "keelfs", str(CHART), *EXAMPLE, "--set=store.url=az://box?account=name", identity)
    pods = [one["spec"]["template"] for one in yaml.safe_load_all(done.stdout) if one and "template" in one.get("spec", {})]
    labelled = [pod for pod in pods if pod["metadata"]["labels"].get("azure.workload.identity/use") == "true"]
    assert {pod["spec"]["serviceAccountName"] for pod in labelled} == {"keelfs-meta", "keelfs-setup"}


@pytest.mark.full
@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("store.url=", "set store.url"),
        ("store.url=s3://key:secret@bucket", "/store/url"),
        ("backup.store=s3://key:secret@bucket", "/backup/store"),
        ("backup.restore=true", "/backup/restore"),
        ("meta.replicas=2", "/meta/replicas"),
        ("meta.replica=3", "replica"),
        ("mount.nodeSelector.pool=gpu", "/mount/nodeSelector"),
        ("mount.metrics=true,pods.hostNetwork=true", "the same port for metrics"),
        ("networkPolicy.enabled=true,node.hostNetwork=true", "add the nodes' addresses"),
        ("pods.volumes[0].name=share,pods.volumes[0].nfs.path=/", "a volume of the type nfs"),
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


@pytest.mark.full
def test_a_single_metadata_pod_does_not_block_a_drain() -> None:
    assert ("PodDisruptionBudget", "keelfs-meta") in objects()
    assert ("PodDisruptionBudget", "keelfs-meta") not in objects("meta.replicas=1")


@pytest.mark.full
def test_each_raft_group_has_its_ports_resources_and_metrics() -> None:
    made = objects("meta.groups=3", "podMonitor.enabled=true", "networkPolicy.enabled=true", "meta.resources.limits.cpu=2")
    (server,) = made["StatefulSet", "keelfs-meta"]["spec"]["template"]["spec"]["containers"]
    ports = {one["name"]: one["containerPort"] for one in server["ports"]}
    assert len(set(ports.values())) == len(ports) == 12
    for name in ("client", "admin", "peer", "metrics"):
        assert [f":{ports[f'{name}-{n}']}" for n in (2, 3)] == [shifted(f":{ports[name]}", 1, n) for n in (2, 3)]
    assert f"--metrics=[$(POD_IP)]:{ports['metrics']}" in server["args"]
    assert server["resources"] == {"requests": {"cpu": "750m", "memory": "4608Mi"}, "limits": {"cpu": "6"}}
    served = {one["name"]: one["port"] for one in made["Service", "keelfs-meta-2"]["spec"]["ports"]}
    assert served == {name: port for name, port in ports.items() if "metrics" not in name}
    rules = [{one["port"] for one in rule["ports"]} for rule in made["NetworkPolicy", "keelfs"]["spec"]["ingress"]]
    assert ports.keys() <= set().union(*rules)
    assert {"peer", "peer-2", "peer-3"} in rules
    endpoints = made["PodMonitor", "keelfs"]["spec"]["podMetricsEndpoints"]
    labels = {
        one["port"]: rule["replacement"] for one in endpoints for rule in one["relabelings"] if rule["targetLabel"] == "group"
    }
    assert labels == {"metrics": "1", "metrics-2": "2", "metrics-3": "3"}
    (job,) = [one for (kind, name), one in made.items() if kind == "Job" and name.startswith("keelfs-setup")]
    assert "--groups=3" in job["spec"]["template"]["spec"]["containers"][0]["args"]
    assert any("statefulsets" in rule["resources"] for rule in made["Role", "keelfs-setup"]["rules"])


@pytest.mark.full
def test_more_replicas_restart_no_metadata_pod() -> None:
    three, five = (objects(f"meta.replicas={count}")["StatefulSet", "keelfs-meta"]["spec"] for count in (3, 5))
    assert three["template"] == five["template"]


def test_the_values_for_backups_reach_the_job_and_a_waiting_pod_and_restart_none(tmp_path: Path) -> None:
    store, restore = "s3://safe?region=a&endpoint=https://b", "0123456789abcdef-2@1970-01-01T00:00:01"
    usual, given = objects(), objects(f"backup.store={store}", f"backup.restore={restore}")
    assert usual["StatefulSet", "keelfs-meta"] == given["StatefulSet", "keelfs-meta"]
    (file := tmp_path / "values.json").write_text(given["ConfigMap", "keelfs-backup"]["data"]["values.json"])
    assert _values(file) == Values([store, "s3://my-bucket"], "0123456789abcdef-2", 10**9)
    for made, wanted in ((usual, "--backup-store=s3://my-bucket"), (given, f"--backup-store={store}")):
        (job,) = [one for (kind, name), one in made.items() if kind == "Job" and name.startswith("keelfs-setup")]
        assert wanted in job["spec"]["template"]["spec"]["containers"][0]["args"]


@pytest.mark.full
def test_only_the_first_step_of_a_metadata_pod_mounts_the_recovery_key() -> None:
    assert [key for key, one in managed().items() if "keelfs-recovery" in json.dumps(one)] == [("StatefulSet", "keelfs-meta")]
    (join,), (server,) = (pods()["meta"]["spec"][kind] for kind in ("initContainers", "containers"))
    assert ["recovery" in json.dumps(one["volumeMounts"]) for one in (join, server)] == [True, False]
    assert join["envFrom"] == server["envFrom"] == [{"secretRef": {"name": "bucket"}}]


def test_every_service_selects_a_label_that_a_node_cannot_give_to_a_mount_pod() -> None:
    found = objects("webhook.enabled=true", "dashboard.enabled=true")
    selectors = [one["spec"]["selector"] for (kind, _), one in found.items() if kind == "Service"]
    assert len(selectors) >= 5
    assert [one for one in selectors if "app.kubernetes.io/component" not in one] == []


def test_critical_pods_get_the_quota_that_gke_asks_for() -> None:
    [scope] = managed()["ResourceQuota", "keelfs-node"]["spec"]["scopeSelector"]["matchExpressions"]
    assert pods()["node"]["spec"]["priorityClassName"] in scope["values"]


def test_no_template_depends_on_the_cluster_the_time_or_chance() -> None:
    """Argo CD and `helm template` would then give other objects than `helm install`."""
    impure = r"\b(lookup|now|rand[A-Z]\w*|uuidv4|gen[A-Z]\w*|Capabilities|IsInstall|IsUpgrade|Revision)\b"
    actions = [one for path in CHART.glob("templates/*") for one in re.findall(r"\{\{(?!-? ?/\*).*?\}\}", path.read_text())]
    assert len(actions) > 100
    assert [one for one in actions if re.search(impure, re.sub('"[^"]*"', "", one))] == []


def test_every_pod_gets_the_options_and_only_containers_of_keelfs_get_the_proxy() -> None:
    assert pods().keys() >= {"meta", "setup", "controller", "node", "webhook", "dashboard", "s3", "webdav", "check"}
    for part, pod in pods().items():
        assert pod["metadata"]["labels"]["team"] == "storage", part
        assert {"name": "keelfs-ca-bundle", "configMap": {"name": "authorities"}} in pod["spec"]["volumes"], part
        for container in (*pod["spec"].get("initContainers", ()), *pod["spec"]["containers"]):
            names = [one["name"] for one in container.get("env", ())]
            assert names.count("HTTPS_PROXY") == names.count("LEVEL") == (container["image"] == KEELFS), part


def test_the_options_of_a_part_win() -> None:
    specs = {part: pod["spec"] for part, pod in pods().items()}
    assert {"name": "LEVEL", "value": "own"} in specs["meta"]["containers"][0]["env"]
    assert (specs["meta"].get("hostNetwork"), specs["controller"]["hostNetwork"]) == (None, True)
    assert specs["meta"]["affinity"].keys() == {"nodeAffinity", "podAntiAffinity"}
    assert (specs["meta"]["priorityClassName"], specs["setup"]["priorityClassName"]) == ("keelfs-meta", "")


def test_the_placement_of_all_pods_keeps_the_node_plugin_from_no_node() -> None:
    node, controller = (pods()[part]["spec"] for part in ("node", "controller"))
    assert (controller["nodeSelector"], "affinity" in controller) == ({"pool": "system"}, True)
    assert (node["nodeSelector"], "affinity" in node) == ({"kubernetes.io/os": "linux"}, False)


def test_every_part_has_probes_and_no_two_parts_share_a_port() -> None:
    servers = [pods()[part]["spec"]["containers"][0] for part in pods().keys() - {"setup", "check"}]
    assert all(one.keys() >= {"startupProbe", "readinessProbe", "livenessProbe"} for one in servers)
    ports = [port for one in servers for port in one["ports"]]
    assert len({port["containerPort"] for port in ports}) == len(ports)
    opened = {port["port"] for rule in managed()["NetworkPolicy", "keelfs"]["spec"]["ingress"] for port in rule["ports"]}
    assert {port["name"] for port in ports} == opened


def test_the_node_plugin_and_the_webhook_understand_the_options_and_the_policy_admits_them() -> None:
    options = PluginSettings.parse(managed()["ConfigMap", "keelfs-node"]["data"]["settings.json"].encode(), {}).pod_options
    assert (options.pod_labels, options.metrics_port) == ({"team": "storage"}, 7424)
    assert {one["name"] for one in options.env} >= {"HTTPS_PROXY", "LEVEL", "TOKEN"}
    variables = managed()["ValidatingAdmissionPolicy", "keelfs-node"]["spec"]["variables"]
    assert {"name": "secrets", "expression": '["keelfs-csi","token"]'} in variables
    [given] = [one for one in pods()["webhook"]["spec"]["containers"][0]["args"] if one.startswith("--additions=")]
    names = {one["name"] for one in ContainerOptions.model_validate_json(given.partition("=")[2]).env}
    assert names == {"REQUESTS_CA_BUNDLE", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"}


def test_the_check_of_the_kubelets_directory_says_what_is_wrong(tmp_path: Path) -> None:
    *shell, script = pods()["check"]["spec"]["containers"][0]["command"]
    assert pods()["node"]["spec"]["initContainers"] == pods()["check"]["spec"]["containers"]
    (tmp_path / "pods/ours").mkdir(parents=True)
    (tmp_path / "mountinfo").write_text("7 6 8:1 /var/lib/k0s/kubelet/pods/other/etc-hosts /etc/hosts rw - ext4 /dev/sda1 rw\n")
    script = script.replace('"/kubelet', f'"{tmp_path}').replace("/proc/self", str(tmp_path))
    right, wrong = (
        subprocess.run([*shell, script], env={"POD_UID": uid}, capture_output=True, text=True, check=False)
        for uid in ("ours", "other")
    )
    assert (right.returncode, right.stdout, wrong.returncode) == (0, "", 1)
    assert "node.kubeletDir" in wrong.stdout
    assert "seems to be /var/lib/k0s/kubelet," in wrong.stdout
