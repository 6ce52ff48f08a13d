"""Claims in pods: what applications see, and what one node may do."""

from __future__ import annotations

import copy
import json

import pytest

from tests.kit.real import programs
from tests.kubernetes.harness.api import Json
from tests.kubernetes.harness.containers import WORKLOAD
from tests.kubernetes.harness.namespace import Namespace, eventually
from tests.kubernetes.harness.release import Release
from tests.kubernetes.mount_pods import ClaimMount, storage_class, wait_for_event


def test_pods_with_and_without_user_namespaces_see_the_same_owners(release: Release, namespace: Namespace) -> None:
    runtimes = namespace.get("node", "node1")["status"].get("runtimeHandlers", ())
    if not any(runtime.get("features", {}).get("userNamespaces") for runtime in runtimes):
        pytest.skip(f"user namespaces need containerd 2; copy its programs into {programs.PREFIX}/bin")
    storage_class(release, "mapped", ("idmap",))
    namespace.claim("data", storageClassName="mapped")
    user = {"runAsUser": 1001, "runAsGroup": 1001, "fsGroup": 3000}
    namespace.pod("ann", "data", node="node1", hostUsers=False, securityContext=user)
    namespace.pod("root", "data", node="node1", hostUsers=False)
    namespace.pod("host", "data", node="node1")
    namespace.wait_ready("ann", "root", "host")

    namespace.sh("ann", "echo secret >/data/note; chmod 600 /data/note")
    assert {namespace.sh(pod, "stat -c %u:%g:%a /data/note") for pod in ("ann", "root", "host")} == {"1001:3000:600"}
    namespace.sh("root", "chown 1002 /data/note")
    assert "Permission denied" in namespace.sh("ann", "! cat /data/note 2>&1")


def test_users_on_two_nodes_share_a_claim_under_its_acls_and_quota(release: Release, namespace: Namespace) -> None:
    namespace.claim("data", "8Mi")
    # This pod cannot start, and must not block the others.
    namespace.pod("isolated", "data", node="node1", hostUsers=False)
    namespace.pod("ann", "data", node="node1", securityContext={"runAsUser": 1001, "runAsGroup": 1001, "fsGroup": 3000})
    volume_mounts = [
        {"name": "data", "mountPath": "/data"},
        {"name": "data", "mountPath": "/part", "subPath": "part", "readOnly": True},
    ]
    bob = {
        "name": "main",
        "image": WORKLOAD,
        "volumeMounts": volume_mounts,
        "securityContext": {"runAsUser": 1002, "runAsGroup": 1002},
    }
    namespace.pod("bob", "data", node="node2", containers=[bob])
    namespace.wait_ready("ann", "bob")

    assert namespace.sh("ann", "umask 077; echo secret >/data/note; stat -c %u:%g /data/note") == "1001:3000"
    assert "Permission denied" in namespace.sh("bob", "! cat /data/note 2>&1")
    namespace.sh("ann", "setfacl -m u:1002:r /data/note; touch /data/part/one")
    assert (
        namespace.sh("bob", "ls /part; ! touch /part/two 2>&1") == "one\ntouch: cannot touch '/part/two': Read-only file system"
    )
    assert namespace.sh("bob", "cat /data/note; if echo more >>/data/note; then echo wrote; fi") == "secret"

    namespace.sh("ann", "dd if=/dev/zero of=/data/a bs=1M count=5 conv=fsync")
    assert "quota exceeded" in namespace.sh("bob", "! dd if=/dev/zero of=/data/b bs=1M count=5 conv=fsync 2>&1")

    wait_for_event(namespace, "isolated", "UserNamespaceUnsupported", "add idmap")
    wait_for_event(namespace, "isolated", "Failed")
    assert namespace.get("pod", "isolated")["status"]["phase"] == "Pending"

    mounts = [ClaimMount.of(release, namespace, "data", node) for node in ("node1", "node2")]
    [pod] = mounts[0].pods()
    # The size limit skips the takeover records, which are large.
    script = "grep CapEff /proc/self/status; ! grep -l PRIVATE $(find /state -type f -size -100k)"
    output = release.namespace.sh(pod["metadata"]["name"], script)
    assert output.split() == ["CapEff:", "0" * 16]
    _check_that_a_node_is_confined(release, pod)

    for name in ("ann", "bob", "isolated"):
        namespace.delete("pod", name, wait=False)
    eventually(lambda: not any(mount.pods() for mount in mounts), "the end of the mount pods")


def _check_that_a_node_is_confined(release: Release, mount_pod: Json) -> None:
    """Assert that a compromised node cannot escalate its rights with the token of its CSI node plugin."""
    [driver] = release.namespace.list("pod", "app.kubernetes.io/component=node", "spec.nodeName=node1")
    token = release.namespace.sh(driver["metadata"]["name"], "cat /var/run/secrets/kubernetes.io/serviceaccount/token")

    def refusal(*words: str, stdin: str = "") -> str:
        return release.namespace.kubectl(f"--token={token}", *words, stdin=stdin, check=False).stderr

    def pod_variant(name: str, labels: Json | None = None, container: Json | None = None, **changes: object) -> Json:
        spec = copy.deepcopy(mount_pod["spec"]) | changes
        spec["containers"][0] |= container or {}
        return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": f"keelfs-mount-{name}", "labels": labels}, "spec": spec}

    volumes, admin_secret = mount_pod["spec"]["volumes"], {"name": "keelfs-admin"}
    attempts = [
        pod_variant("elsewhere", nodeName="node2"),
        pod_variant("anywhere", nodeName=None, affinity=None),
        pod_variant(
            "near", nodeName=None, affinity=json.loads(json.dumps(mount_pod["spec"]["affinity"]).replace("node1", "node2"))
        ),
        pod_variant("account", serviceAccountName="keelfs-node"),
        pod_variant("service", {"app.kubernetes.io/name": "keelfs", "app.kubernetes.io/component": "meta"}),
        pod_variant("volume", volumes=[*volumes, {"name": "loot", "secret": {"secretName": "keelfs-admin"}}]),
        pod_variant(
            "claim", volumes=[*volumes, {"name": "loot", "persistentVolumeClaim": {"claimName": "data-keelfs-meta-0"}}]
        ),
        pod_variant("variables", container={"envFrom": [{"secretRef": {"name": "keelfs-admin"}}]}),
        pod_variant("projected", volumes=[*volumes, {"name": "loot", "projected": {"sources": [{"secret": admin_secret}]}}]),
        pod_variant("first", initContainers=[{"name": "a", "image": WORKLOAD, "envFrom": [{"secretRef": admin_secret}]}]),
        pod_variant("pull", imagePullSecrets=[admin_secret]),
        pod_variant("twice", imagePullSecrets=[admin_secret, admin_secret]),
    ]
    forged = {"manager": "kubectl-create", "operation": "Update", "apiVersion": "v1", "fieldsType": "FieldsV1"}
    for number, fields in enumerate(([{}], [forged | {"fieldsV1": {"f:spec": {}}}], [forged | {"operation": "wrong"}])):
        attempts.append(pod_variant(f"hidden{number}", imagePullSecrets=[admin_secret]))
        attempts[-1]["metadata"]["managedFields"] = fields
    # If managedFields has more than ten entries, the API server merges the oldest into one named "ancient-changes". That drops
    # the entry of a caller with the same name.
    managers = [forged | {"manager": f"m{n}", "time": f"{2100 if n else 2000}-01-01T00:00:00Z"} for n in range(10)]
    crowded = pod_variant("crowded", imagePullSecrets=[admin_secret])
    crowded["metadata"]["managedFields"] = [entry | {"fieldsV1": {"f:spec": {"f:hostname": {}}}} for entry in managers]
    words = "create", "--dry-run=server", "--validate=false", "--filename=-"
    assert "only the Secrets" in refusal(*words, "--field-manager=ancient-changes", stdin=json.dumps(crowded))
    # The policy must still allow what the webhooks of service meshes, monitoring agents and workload identities add.
    mutated = pod_variant(
        "changed",
        {"app.kubernetes.io/managed-by": "other"},
        {"env": [{"name": "IP", "valueFrom": {"fieldRef": {"fieldPath": "status.hostIP"}}}]},
        initContainers=[{"name": "proxy", "image": WORKLOAD, "restartPolicy": "Always"}],
        volumes=[*volumes, {"name": "identity", "projected": {"sources": [{"serviceAccountToken": {"path": "token"}}]}}],
    )
    pod_list = json.dumps({"apiVersion": "v1", "kind": "List", "items": [pod_variant("allowed"), mutated, *attempts]})
    stderr = refusal(*words, stdin=pod_list)
    assert stderr.count("ValidatingAdmissionPolicy") == len(attempts), stderr
    assert not [name for name in ("allowed", "changed") if f"keelfs-mount-{name}" in stderr], stderr
    assert "its own node" in refusal("delete", "--dry-run=server", "--wait=false", "pod", "keelfs-meta-0")
    assert "Forbidden" in refusal("get", "secret", "keelfs-admin")
