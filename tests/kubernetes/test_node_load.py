"""The requests of the CSI node plugin to the API server, from the audit log. Run with `-s` to see the figures."""

from __future__ import annotations

from collections import Counter
from typing import Final

import pytest

from keelfs.csi.api import Json
from keelfs.csi.names import MOUNT_LABEL
from tests.kit.waiting import let_pass, wait_for
from tests.kubernetes.harness.namespace import Namespace, eventually, is_ready
from tests.kubernetes.harness.release import Release

PODS: Final = 100
CLAIMS: Final = 4
IDLE_S: Final = 120  # long enough for the kubelet to query the usage of each volume
_NODE: Final = "node1"


class Audit:
    """Counts the API requests of one node's CSI node plugin, and the reviews with which its kubelet authorizes callers."""

    def __init__(self, release: Release) -> None:
        self._cluster = release.cluster
        self._events_read = len(self._cluster.audit())

    def since_last(self, label: str) -> Counter[str]:
        events = self._cluster.audit()[self._events_read :]
        self._events_read += len(events)
        counts: Counter[str] = Counter()
        for event in events:
            user, resource = event["user"], event.get("objectRef", {}).get("resource", event["requestURI"])
            node = user.get("extra", {}).get("authentication.kubernetes.io/node-name")
            if user["username"].endswith(":keelfs-node") and node == [_NODE]:
                assert event["verb"] not in ("list", "watch"), event
                counts[f"{event['verb']} {resource}"] += 1
            elif user["username"] == f"system:node:{_NODE}" and resource.endswith("reviews"):
                counts[f"kubelet: {resource}"] += 1
        print(f"{label}: {dict(counts)}")
        return counts


@pytest.mark.full
def test_a_node_with_a_hundred_pods_sends_few_api_requests(release: Release, namespace: Namespace) -> None:
    for number in range(CLAIMS):
        namespace.claim(f"data{number}")
    audit = Audit(release)
    others = len(release.cluster.namespace().list("pod", fields=f"spec.nodeName={_NODE}"))
    assert others + PODS + CLAIMS <= int(namespace.get("node", _NODE)["status"]["capacity"]["pods"])

    # On a busy machine, containerd can run out of time while it starts a container.
    spec: Json = {"automountServiceAccountToken": False, "hostNetwork": True, "restartPolicy": "OnFailure"}
    for number in range(PODS):
        namespace.pod(f"p{number}", f"data{number % CLAIMS}", node=_NODE, **spec)
    wait_for(lambda: all(map(is_ready, namespace.list("pod"))), "all pods", 3600, every_s=3)
    requests = audit.since_last(f"{PODS} pods start with {CLAIMS} claims")
    # On a busy machine, a mount pod can fail to attach in time, and the driver then replaces it.
    assert requests["create pods"] - requests["delete pods"] == CLAIMS
    assert requests.total() < PODS

    let_pass(IDLE_S, "idle pods cause no requests")
    assert not audit.since_last(f"they run for {IDLE_S} s")

    release.restart("daemonset/keelfs-node")
    let_pass(10, "the driver's requests are counted")
    assert audit.since_last("the driver restarts, and runs its hourly jobs").total() <= CLAIMS + 8

    namespace.kubectl("delete", "pods", "--all", "--wait=false")
    eventually(lambda: not release.namespace.list("pod", MOUNT_LABEL, f"spec.nodeName={_NODE}"), "the end of the mounts", 600)
    assert audit.since_last("the pods are deleted")["delete pods"] == CLAIMS
