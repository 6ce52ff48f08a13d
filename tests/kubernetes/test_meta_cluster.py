"""The chart's metadata cluster on a real Kubernetes."""

from __future__ import annotations

import json
import shlex

import pytest

from keelfs.csi.secret import values
from tests.kit.servers.scraping import scrape_at
from tests.kubernetes.harness.api import Refused
from tests.kubernetes.harness.chart import MANIFESTS
from tests.kubernetes.harness.cluster import Kubernetes
from tests.kubernetes.harness.containers import KEELFS_NEXT
from tests.kubernetes.harness.control_plane import S3_KEYS
from tests.kubernetes.harness.namespace import Namespace, eventually, is_ready
from tests.kubernetes.harness.release import STORE, Release
from tests.kubernetes.meta_pods import PODS, lose_disk, wait_until_healthy, writing


def cluster_id(release: Release, pod: str) -> str:
    return str(json.loads(release.namespace.sh(pod, "cat /data/node/identity.json"))["cluster_id"])


def certificates(release: Release) -> dict[str, dict[str, str]]:
    return {name: values(release.namespace.get("secret", name)) for name in ("keelfs-ca", "keelfs-meta", "keelfs-csi")}


def test_installing_the_chart_creates_three_voters_a_volume_and_a_grant(release: Release) -> None:
    wait_until_healthy(release)
    assert "csi" in release.keelfs("grant", "list").stdout
    volume = release.keelfs("volume", "show", "keel://localhost/main", "--json").stdout
    assert '"presigned"' in volume


def test_installing_the_chart_sets_up_restorable_backups(release: Release) -> None:
    assert "recovery.key" in values(release.namespace.get("secret", "keelfs-recovery"))
    assert "a restore works" in release.keelfs("backup", "verify").stderr


def test_a_metadata_pod_serves_metrics_on_its_annotated_port(release: Release) -> None:
    pod = release.namespace.get("pod", PODS[1])
    with release.cluster.site.network():
        scrape = scrape_at(f"{pod['status']['podIP']}:{pod['metadata']['annotations']['prometheus.io/port']}")
    assert scrape("keelfs_node_read_only") == 0


@pytest.mark.full
def test_a_rolling_restart_replaces_one_pod_at_a_time_without_io_errors(release: Release, namespace: Namespace) -> None:
    before = {pod: release.namespace.get("pod", pod) for pod in PODS}

    def all_are_new() -> bool:
        ready = [pod for pod in release.namespace.list("pod", "app.kubernetes.io/component=meta") if is_ready(pod)]
        assert len(ready) >= 2
        return sum(pod["status"]["podIP"] != before[pod["metadata"]["name"]]["status"]["podIP"] for pod in ready) == 3

    with writing(namespace, "rolling restart"):
        release.namespace.kubectl("rollout", "restart", "statefulset/keelfs-meta")
        eventually(all_are_new, "three pods with new addresses", 600)
        wait_until_healthy(release)
    release.keelfs("cluster", "verify")


@pytest.mark.full
def test_the_cluster_recovers_when_all_metadata_pods_are_deleted_at_once(release: Release, namespace: Namespace) -> None:
    with writing(namespace, "all pods deleted"):
        release.namespace.kubectl("delete", "pods", *PODS)
        release.namespace.wait_ready(*PODS)
        wait_until_healthy(release)


@pytest.mark.full
def test_a_drain_may_evict_only_one_metadata_pod(release: Release) -> None:
    def evict(pod: str) -> None:
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
        release.cluster.api.call("POST", f"{release.cluster.api.path('pod', 'keelfs', pod)}/eviction", eviction)

    release.namespace.wait("pdb", "keelfs-meta", lambda budget: budget["status"]["disruptionsAllowed"])
    evict(PODS[2])
    with pytest.raises(Refused, match="disruption budget"):
        evict(PODS[1])
    release.namespace.wait_ready(*PODS)


@pytest.mark.full
def test_a_pod_with_a_copied_disk_waits_for_the_operators_confirmation(release: Release, namespace: Namespace) -> None:
    system, pod = release.namespace, PODS[1]

    def log() -> str:
        return system.kubectl("logs", pod, "-c", "join", check=False).stdout

    with writing(namespace, "a copied disk"):
        # The server is running, so we copy only the file by which it recognizes a copy.
        system.sh(pod, "cd /data/node && cp -p copy-guard copy && mv copy copy-guard")
        system.delete("pod", pod)
        eventually(lambda: "is a copy of a data directory" in log(), "the refusal")
        system.kubectl(*shlex.split(log().partition("then run: kubectl ")[2]))  # fails unless the init container still waits
        system.wait_ready(pod)
    assert "has its data" in log()
    wait_until_healthy(release)
    release.keelfs("cluster", "verify")


@pytest.mark.full
def test_the_first_metadata_pod_waits_for_its_peers_after_losing_its_disk(release: Release, namespace: Namespace) -> None:
    system, before = release.namespace, cluster_id(release, PODS[0])
    with writing(namespace, "a disk lost during an outage"):
        system.patch("statefulset", "keelfs-meta", {"spec": {"replicas": 1}})
        eventually(lambda: not any(system.get("pod", pod) for pod in PODS[1:]), "the end of the other pods")
        lose_disk(release, PODS[0])
        eventually(lambda: "waits until" in system.kubectl("logs", PODS[0], "-c", "join", check=False).stdout, "the refusal")
        system.patch("statefulset", "keelfs-meta", {"spec": {"replicas": 3}})
        system.wait_ready(*PODS)
    assert "in place of the member that lost its disk" in system.logs(PODS[0], "join")
    assert cluster_id(release, PODS[0]) == before
    wait_until_healthy(release)
    release.keelfs("cluster", "verify")


@pytest.mark.full
def test_a_cluster_grows_is_upgraded_and_renews_its_certificates(own_kubernetes: Kubernetes) -> None:
    release = Release(own_kubernetes)
    release.install({"meta": {"replicas": 1}, "certificates": {"days": 30}})
    first = certificates(release)
    with writing(own_kubernetes.new_namespace(), "growth, upgrade and renewal"):
        release.install({"meta": {"replicas": 1}, "certificates": {"days": 31}})
        assert certificates(release) == first

        release.install({"meta": {"replicas": 5}, "certificates": {"days": 31}})
        wait_until_healthy(release, 5)

        # Less than a third of the new lifetime is left.
        release.install({"meta": {"replicas": 5}, "image": {"tag": KEELFS_NEXT.rpartition(":")[2]}})
        renewed = certificates(release)
        assert [name for name in first if first[name].items() & renewed[name].items() == first[name].items()] == ["keelfs-ca"]
        wait_until_healthy(release, 5)
        assert release.namespace.sh(PODS[0], "echo $IMAGE_TAG") == "next"

        release.namespace.delete("secret", "keelfs-csi")
        release.namespace.kubectl("create", "job", "now", "--from=cronjob/keelfs-renew")
        release.wait()
        assert release.namespace.get("secret", "keelfs-csi")


@pytest.mark.full
def test_reinstalling_on_the_store_of_a_lost_cluster_waits_and_then_restores(own_kubernetes: Kubernetes) -> None:
    release, work = Release(own_kubernetes), own_kubernetes.new_namespace()
    meta = {"groups": 2, "resources": {"requests": {"cpu": "100m"}}}  # all three disks may end up on one node
    system, chart_values = release.namespace, {"backup": {"store": STORE.replace("keelfs?", "safe?")}, "meta": meta}

    def run(pod: str, script: str) -> None:
        work.pod(pod, "data", script=script)
        ended = work.wait("pod", pod, lambda resource: resource["status"]["phase"] in ("Succeeded", "Failed"))
        assert ended["status"]["phase"] == "Succeeded", work.logs(pod)
        eventually(lambda: not system.list("pod", "keelfs.io/mount"), "the end of the mount")

    def join_log() -> str:
        return system.kubectl("logs", PODS[0], "-c", "join", check=False).stdout

    release.install(chart_values)
    work.claim("data")
    run("before", "seq 100000 > /data/numbers && sync /data/numbers")
    release.keelfs("backup", "run")
    key = values(system.get("secret", "keelfs-recovery"))

    own_kubernetes.site.run("helm", "uninstall", "keelfs", "--namespace", system.name, "--wait", "--cascade=foreground")
    assert values(system.get("secret", "keelfs-recovery")) == key
    system.kubectl("delete", "pvc", "-l", "app.kubernetes.io/component=meta")
    system.kubectl("delete", "secret", "keelfs-recovery", "keelfs-ca", "keelfs-meta", "keelfs-admin", "keelfs-csi")
    system.delete("configmap", "keelfs-cluster")
    release.install(chart_values, wait=False)
    eventually(lambda: "put your copy into the Secret" in join_log(), "the refusal to start a new cluster")
    system.apply({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "keelfs-recovery"}, "stringData": key})
    eventually(lambda: "backup.restore=" in join_log(), "the value that restores", 300)
    chart_values["backup"]["restore"] = join_log().partition("backup.restore=")[2].split()[0]
    release.install(chart_values, wait=False)
    eventually(lambda: "has restored the cluster" in join_log(), "the restore", 300)
    wait_until_healthy(release, groups=2)
    run("after", "seq 100000 | cmp - /data/numbers && echo more > /data/more")
    release.keelfs("backup", "verify")

    # backup.restore is still set when the first pod loses its disk while the others are down. It must not restore again.
    restored = cluster_id(release, PODS[0])
    system.patch("statefulset", "keelfs-meta", {"spec": {"replicas": 1}})
    eventually(lambda: not any(system.get("pod", pod) for pod in PODS[1:]), "the end of the other pods")
    lose_disk(release, PODS[0])
    eventually(lambda: "has been used" in join_log(), "the refusal of a second restore")
    system.patch("statefulset", "keelfs-meta", {"spec": {"replicas": 3}})
    wait_until_healthy(release, groups=2)
    assert cluster_id(release, PODS[0]) == restored


@pytest.mark.full
def test_claims_work_after_applying_the_plain_manifests(own_kubernetes: Kubernetes) -> None:
    system = own_kubernetes.new_namespace("keelfs")
    system.apply({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "bucket"}, "stringData": S3_KEYS})
    text = MANIFESTS.read_text().replace("s3://my-bucket", STORE)
    own_kubernetes.site.run("kubectl", "apply", "-f", "-", stdin=text)
    # The manifests need three nodes. This cluster has two, so the third metadata pod stays pending.
    with writing(own_kubernetes.new_namespace(), "plain manifests"):
        eventually(lambda: any("anti-affinity" in event for event in system.events()), "the scheduler's refusal")
