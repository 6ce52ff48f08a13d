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


def test_one_install_gives_three_voters_and_a_volume_with_a_grant(release: Release) -> None:
    wait_until_healthy(release)
    assert "csi" in release.keelfs("grant", "list").stdout
    volume = release.keelfs("volume", "show", "keel://localhost/main", "--json").stdout
    assert '"presigned"' in volume


def test_one_install_gives_backups_that_restore(release: Release) -> None:
    assert "recovery.key" in values(release.namespace.get("secret", "keelfs-recovery"))
    assert "a restore works" in release.keelfs("backup", "verify").stderr


def test_prometheus_finds_the_metrics(release: Release) -> None:
    pod = release.namespace.get("pod", PODS[1])
    with release.cluster.site.network():
        scrape = scrape_at(f"{pod['status']['podIP']}:{pod['metadata']['annotations']['prometheus.io/port']}")
    assert scrape("keelfs_node_read_only") == 0


@pytest.mark.full
def test_a_rolling_restart_replaces_one_pod_at_a_time_and_programs_get_no_error(release: Release, namespace: Namespace) -> None:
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
def test_all_pods_come_back_at_once_with_new_addresses(release: Release, namespace: Namespace) -> None:
    with writing(namespace, "all pods deleted"):
        release.namespace.kubectl("delete", "pods", *PODS)
        release.namespace.wait_ready(*PODS)
        wait_until_healthy(release)


@pytest.mark.full
def test_a_drain_may_evict_only_one_pod(release: Release) -> None:
    def evict(pod: str) -> None:
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
        release.cluster.api.call("POST", f"{release.cluster.api.path('pod', 'keelfs', pod)}/eviction", eviction)

    release.namespace.wait("pdb", "keelfs-meta", lambda budget: budget["status"]["disruptionsAllowed"])
    evict(PODS[2])
    with pytest.raises(Refused, match="disruption budget"):
        evict(PODS[1])
    release.namespace.wait_ready(*PODS)


@pytest.mark.full
def test_a_pod_waits_on_a_copied_disk_until_the_operator_runs_the_command_in_its_log(
    release: Release, namespace: Namespace
) -> None:
    own, pod = release.namespace, PODS[1]

    def log() -> str:
        return own.kubectl("logs", pod, "-c", "join", check=False).stdout

    with writing(namespace, "a copied disk"):
        # The server is running, so we copy only the file by which it recognizes a copy.
        own.sh(pod, "cd /data/node && cp -p copy-guard copy && mv copy copy-guard")
        own.delete("pod", pod)
        eventually(lambda: "is a copy of a data directory" in log(), "the refusal")
        own.kubectl(*shlex.split(log().partition("then run: kubectl ")[2]))  # fails unless the init container still waits
        own.wait_ready(pod)
    assert "has its data" in log()
    wait_until_healthy(release)
    release.keelfs("cluster", "verify")


@pytest.mark.full
def test_a_first_pod_that_loses_its_disk_while_the_others_are_down_waits_for_them(
    release: Release, namespace: Namespace
) -> None:
    own, before = release.namespace, cluster_id(release, PODS[0])
    with writing(namespace, "a disk lost during an outage"):
        own.patch("statefulset", "keelfs-meta", {"spec": {"replicas": 1}})
        eventually(lambda: not any(own.get("pod", pod) for pod in PODS[1:]), "the end of the other pods")
        lose_disk(release, PODS[0])
        eventually(lambda: "waits until" in own.kubectl("logs", PODS[0], "-c", "join", check=False).stdout, "the refusal")
        own.patch("statefulset", "keelfs-meta", {"spec": {"replicas": 3}})
        own.wait_ready(*PODS)
    assert "in place of the member that lost its disk" in own.logs(PODS[0], "join")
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
def test_a_new_install_on_the_store_of_a_lost_cluster_waits_and_then_restores_it(own_kubernetes: Kubernetes) -> None:
    release, work = Release(own_kubernetes), own_kubernetes.new_namespace()
    meta = {"groups": 2, "resources": {"requests": {"cpu": "100m"}}}  # all three disks may end up on one node
    own, given = release.namespace, {"backup": {"store": STORE.replace("keelfs?", "safe?")}, "meta": meta}

    def run(pod: str, script: str) -> None:
        work.pod(pod, "data", script=script)
        ended = work.wait("pod", pod, lambda found: found["status"]["phase"] in ("Succeeded", "Failed"))
        assert ended["status"]["phase"] == "Succeeded", work.logs(pod)
        eventually(lambda: not own.list("pod", "keelfs.io/mount"), "the end of the mount")

    def said() -> str:
        return own.kubectl("logs", PODS[0], "-c", "join", check=False).stdout

    release.install(given)
    work.claim("data")
    run("before", "seq 100000 > /data/numbers && sync /data/numbers")
    release.keelfs("backup", "run")
    key = values(own.get("secret", "keelfs-recovery"))

    own_kubernetes.site.run("helm", "uninstall", "keelfs", "--namespace", own.name, "--wait", "--cascade=foreground")
    assert values(own.get("secret", "keelfs-recovery")) == key
    own.kubectl("delete", "pvc", "-l", "app.kubernetes.io/component=meta")
    own.kubectl("delete", "secret", "keelfs-recovery", "keelfs-ca", "keelfs-meta", "keelfs-admin", "keelfs-csi")
    own.delete("configmap", "keelfs-cluster")
    release.install(given, wait=False)
    eventually(lambda: "put your copy into the Secret" in said(), "the refusal to start a new cluster")
    own.apply({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "keelfs-recovery"}, "stringData": key})
    eventually(lambda: "backup.restore=" in said(), "the value that restores", 300)
    given["backup"]["restore"] = said().partition("backup.restore=")[2].split()[0]
    release.install(given, wait=False)
    eventually(lambda: "has restored the cluster" in said(), "the restore", 300)
    wait_until_healthy(release, groups=2)
    run("after", "seq 100000 | cmp - /data/numbers && echo more > /data/more")
    release.keelfs("backup", "verify")

    # The value stays, and the first pod loses its disk while the others are down.
    restored = cluster_id(release, PODS[0])
    own.patch("statefulset", "keelfs-meta", {"spec": {"replicas": 1}})
    eventually(lambda: not any(own.get("pod", pod) for pod in PODS[1:]), "the end of the other pods")
    lose_disk(release, PODS[0])
    eventually(lambda: "has been used" in said(), "the refusal of a second restore")
    own.patch("statefulset", "keelfs-meta", {"spec": {"replicas": 3}})
    wait_until_healthy(release, groups=2)
    assert cluster_id(release, PODS[0]) == restored


@pytest.mark.full
def test_the_plain_manifests_give_working_claims(own_kubernetes: Kubernetes) -> None:
    own = own_kubernetes.new_namespace("keelfs")
    own.apply({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "bucket"}, "stringData": S3_KEYS})
    text = MANIFESTS.read_text().replace("s3://my-bucket", STORE)
    own_kubernetes.site.run("kubectl", "apply", "-f", "-", stdin=text)
    # They ask for three nodes. On two, the third pod must wait.
    with writing(own_kubernetes.new_namespace(), "plain manifests"):
        eventually(lambda: any("anti-affinity" in event for event in own.events()), "the scheduler's refusal")
