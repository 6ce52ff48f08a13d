"""`helm upgrade` from the last release (.ci/last-release) to this code, as docs/reference/kubernetes.md describes it."""

from __future__ import annotations

import json
import shutil
import sysconfig
from pathlib import Path

import pytest

from tests.debian import run
from tests.integration.test_rolling_upgrade import last_release
from tests.kubernetes.harness import containers, snapshots
from tests.kubernetes.harness.api import Json
from tests.kubernetes.harness.chart import CHART
from tests.kubernetes.harness.cluster import Kubernetes
from tests.kubernetes.harness.control_plane import S3_KEYS
from tests.kubernetes.harness.namespace import eventually
from tests.kubernetes.harness.release import STORE, Release
from tests.kubernetes.harness.site import LIMIT_S
from tests.kubernetes.mount_pods import ClaimMount
from tests.kubernetes.test_claims import from_snapshot, is_cut, path_of, quotas, snapshot, volume_of

_OLD = "localhost/keelfs:last"
#: The last release imports them, and this image lacks them.
_LIBRARIES = ("boto3", "s3transfer", "google_crc32c", "google_crc32c.libs")
_STEPS = f"""
USER 0
COPY . /opt/last/
RUN chmod -R a+rX /opt/last && python3 -m compileall -q /opt/last && ln -sf /opt/last/* /usr/local/lib/python3*/dist-packages/
ENV KEELFS_CACHE_FREE=0
USER {containers.USER}:{containers.USER}
"""
#: Appends to one open file until /tmp/stop appears, and reads it back.
_WRITER = """
import os, time
count = 0
with open("/data/log", "w") as file:
    while not os.path.exists("/tmp/stop"):
        print(count, file=file, flush=True)
        os.fsync(file.fileno())
        count += 1
        time.sleep(0.2)
assert open("/data/log").read().split() == [str(number) for number in range(count)]
"""


def load_image(cluster: Kubernetes, old: Path) -> None:
    """Give the nodes this image with the code in `old`. That is much faster than a build with the old libraries."""
    context = old / "image"
    for source in (old / "keelfs", *(Path(sysconfig.get_path("platlib"), name) for name in _LIBRARIES)):
        shutil.copytree(source, context / source.name)
    with containers.keelfs_image() as base:
        built = run("buildah", "build", "--quiet", "--isolation=chroot", "--file=-", context, stdin=f"FROM {base}{_STEPS}")
        image = built.split()[-1]
        run("buildah", "push", "--quiet", image, f"docker-archive:{cluster.images}:{_OLD}")
        run("buildah", "rmi", image)
    cluster.load_images()


def helm(cluster: Kubernetes, verb: str, chart: Path, image: str, **more: Json) -> None:
    """The guide's command. Unlike `Release.install`, it forces no conflicts."""
    values = {"image": {"tag": image.rpartition(":")[2]}, "store": {"url": STORE, "secret": "bucket"}, "meta": {"replicas": 1}}
    words = ("keelfs", chart, "-n", "keelfs", "-f", "-", "--wait", "--wait-for-jobs")
    cluster.site.run("helm", verb, *words, stdin=json.dumps(values | more), limit_s=2 * LIMIT_S)


@pytest.mark.soak
def test_an_upgrade_from_the_last_release_keeps_files_claims_and_snapshots(own_kubernetes: Kubernetes, tmp_path: Path) -> None:
    old, release, work = last_release(tmp_path / "old"), Release(own_kubernetes), own_kubernetes.new_namespace()
    load_image(own_kubernetes, old)
    own = own_kubernetes.new_namespace("keelfs")
    own.apply({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "bucket"}, "stringData": S3_KEYS})
    helm(own_kubernetes, "install", old / "packaging/helm/keelfs", _OLD)
    work.claim("kept")
    work.claim("deleted")
    work.pod("writer", "kept", node="node1", script=f"python3 - <<'END'{_WRITER}END")
    kept, deleted = volume_of(work, "kept"), volume_of(work, "deleted")
    work.wait_ready("writer")
    eventually(lambda: work.sh("writer", "ls /data"), "the open file")
    mount = ClaimMount.of(release, work, "kept", "node1")
    mount.serving(image=_OLD)
    work.sh("writer", "echo old >/data/note; sync /data/note")
    work.apply(snapshot("before", "kept"))
    work.wait("volumesnapshot", "before", is_cut)

    snapshots.install(own_kubernetes)
    helm(own_kubernetes, "upgrade", CHART, containers.KEELFS, snapshotClass={"enabled": True})
    work.patch("volumesnapshot", "before", {"spec": {"volumeSnapshotClassName": "keelfs"}})
    own.kubectl("delete", "lease", "keelfs-controller")

    work.patch("pvc", "kept", {"spec": {"resources": {"requests": {"storage": "2Gi"}}}})
    work.delete("pvc", "deleted", wait=False)
    work.claim("new", dataSource=from_snapshot("before"))
    work.pod("newcomer", "new", script="echo new >>/data/note; sync /data/note; cat /data/note")
    assert mount.serving(image=containers.KEELFS)["spec"]["priorityClassName"] == "keelfs-mount"
    eventually(lambda: len(mount.pods()) == 1, "the end of the old mount pod")
    work.wait("pvc", "kept", lambda claim: claim["status"]["capacity"] == {"storage": "2Gi"})
    eventually(lambda: not work.get("pv", deleted["metadata"]["name"]), "the end of the volume")
    assert quotas(release) == {path_of(kept): 2 << 30, path_of(volume_of(work, "new")): 1 << 30}

    size = work.sh("writer", "stat -c %s /data/log")
    eventually(lambda: work.sh("writer", "stat -c %s /data/log") != size, "a write through the new mount pod")
    work.exec("writer", "touch", "/tmp/stop", check=False)
    for name in ("writer", "newcomer"):
        ended = work.wait("pod", name, lambda pod: pod["status"]["phase"] in ("Succeeded", "Failed"))
        assert ended["status"]["phase"] == "Succeeded", work.logs(name)
    assert work.logs("newcomer") == "old\nnew\n"

    protected = work.wait("volumesnapshot", "before", lambda found: found["metadata"].get("finalizers"))
    content = protected["status"]["boundVolumeSnapshotContentName"]
    assert work.get("volumesnapshotcontent", content)
    work.delete("volumesnapshot", "before")
    assert not work.get("volumesnapshotcontent", content)
