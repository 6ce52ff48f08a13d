"""The lifecycle of a claim, with real pods."""

from __future__ import annotations

from tests.kubernetes.claims import from_snapshot, is_ready_to_use, path_of, quotas, snapshot, snapshots, volume_of
from tests.kubernetes.harness.containers import WORKLOAD
from tests.kubernetes.harness.namespace import Namespace, eventually
from tests.kubernetes.harness.release import Release


def test_a_claim_can_be_expanded_snapshotted_restored_cloned_and_deleted(release: Release, namespace: Namespace) -> None:
    namespace.claim("data", "2Mi")
    namespace.pod("writer", "data", securityContext={"runAsUser": 1000})
    namespace.wait_ready("writer")
    fill = "head -c 3145728 /dev/urandom > /data/big || true; stat -c %s /data/big"
    assert namespace.sh("writer", fill) == str(2 << 20)

    namespace.patch("pvc", "data", {"spec": {"resources": {"requests": {"storage": "4Mi"}}}})
    namespace.wait("pvc", "data", lambda item: item["status"]["capacity"] == {"storage": "4Mi"})
    size, digest = namespace.sh("writer", f"{fill}; echo old > /data/note; sync /data/*; md5sum < /data/big").splitlines()
    assert size == str(3 << 20)

    namespace.apply(snapshot("before", "data"))
    content = namespace.wait("volumesnapshot", "before", is_ready_to_use)["status"]["boundVolumeSnapshotContentName"]
    namespace.sh("writer", "echo new > /data/note; sync /data/note")
    namespace.claim("restored", "4Mi", dataSource=from_snapshot("before"))
    namespace.claim("cloned", "4Mi", dataSource={"kind": "PersistentVolumeClaim", "name": "data"})
    copies = ("restored", "cloned")
    script = "for copy in restored cloned; do cat /$copy/note; md5sum < /$copy/big; done"
    mounts = [{"name": name, "mountPath": f"/{name}"} for name in copies]
    namespace.pod(
        "reader",
        containers=[{"name": "main", "image": WORKLOAD, "command": ["sh", "-ec", script], "volumeMounts": mounts}],
        volumes=[{"name": name, "persistentVolumeClaim": {"claimName": name}} for name in copies],
    )
    namespace.wait("pod", "reader", lambda item: item["status"]["phase"] in ("Succeeded", "Failed"))
    assert namespace.logs("reader").splitlines() == ["old", digest, "new", digest]

    volumes = [volume_of(namespace, claim) for claim in ("data", *copies)]
    for kind, names in {"pod": ("writer", "reader"), "pvc": ("data", *copies), "volumesnapshot": ("before",)}.items():
        for name in names:
            namespace.delete(kind, name, wait=False)
    eventually(lambda: not any(namespace.get("pv", volume["metadata"]["name"]) for volume in volumes), "the end of the volumes")
    eventually(lambda: not namespace.get("volumesnapshotcontent", content), "the end of the snapshot")
    assert not quotas(release).keys() & set(map(path_of, volumes))


def test_a_read_only_claim_outlives_its_volumesnapshot_and_source_claim(release: Release, namespace: Namespace) -> None:
    namespace.claim("data")
    namespace.pod("writer", "data")
    namespace.wait_ready("writer")
    namespace.sh("writer", "echo old > /data/note; echo unread > /data/other; sync /data/*")
    namespace.apply(snapshot("v1", "data"))
    content = namespace.wait("volumesnapshot", "v1", is_ready_to_use)["status"]["boundVolumeSnapshotContentName"]
    assert namespace.sh("writer", "echo new > /data/note; cat /data/.snapshots/*/note") == "old"
    namespace.claim("v1", accessModes=["ReadOnlyMany"], dataSource=from_snapshot("v1"))
    namespace.pod("early", "v1", node="node1")
    namespace.wait_ready("early")
    source, reader = volume_of(namespace, "data"), volume_of(namespace, "v1")
    directory, _, name = path_of(reader).partition("/.snapshots/")
    assert directory == path_of(source)

    for kind, object_name in (("pod", "writer"), ("volumesnapshot", "v1"), ("pvc", "data")):
        namespace.delete(kind, object_name)
    eventually(lambda: not namespace.get("pv", source["metadata"]["name"]), "the end of the source")
    eventually(lambda: not namespace.get("volumesnapshotcontent", content), "the end of the VolumeSnapshot")
    namespace.pod("late", "v1", node="node2")
    namespace.wait_ready("late")
    for pod in ("early", "late"):
        assert namespace.sh(pod, "cat /data/*; touch /data/new || echo refused").split() == ["old", "unread", "refused"]
    assert [row["holds"] for row in snapshots(release) if row["name"] == name] == [["kubernetes"]]

    for kind, object_name in (("pod", "early"), ("pod", "late"), ("pvc", "v1")):
        namespace.delete(kind, object_name, wait=False)
    eventually(lambda: not namespace.get("pv", reader["metadata"]["name"]), "the end of the read-only claim")
    assert name not in [row["name"] for row in snapshots(release)]


def test_a_claim_binds_while_another_namespace_churns_through_claims(release: Release, namespace: Namespace) -> None:
    """This checks only that the claim binds. bench/pods.py measures how long that takes."""

    def bind(name: str) -> None:
        namespace.claim(name)
        volume_of(namespace, name)

    bind("first")  # waits until a provisioner is the leader
    busy = release.cluster.new_namespace()
    for number in range(40):
        busy.claim(f"old-{number}", "1Mi")
    bind("during-creations")
    paths = {path_of(volume_of(busy, f"old-{number}")) for number in range(40)}
    for number in range(40):
        busy.delete("pvc", f"old-{number}", wait=False)
        busy.claim(f"new-{number}", "1Mi")
    bind("during-both")
    paths |= {path_of(volume_of(busy, f"new-{number}")) for number in range(40)}
    busy.delete("namespace", busy.name)
    eventually(
        lambda: busy.name not in str([volume["spec"].get("claimRef") for volume in busy.list("pv")]), "the end of the volumes"
    )
    assert not paths & quotas(release).keys()
