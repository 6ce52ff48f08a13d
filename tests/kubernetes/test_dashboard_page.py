"""The chart's dashboard diagnoses faults in a real cluster."""

from __future__ import annotations

import contextlib
import re
import subprocess
import threading
import time
from functools import partial

import pytest

from keelfs.csi.secret import Secret, values
from keelfs.dashboard.logins import sign_login
from tests.kit.real.served_dashboard import Visitor
from tests.kubernetes.harness.containers import WORKLOAD
from tests.kubernetes.harness.namespace import eventually
from tests.kubernetes.mount_pods import storage_class

pytestmark = pytest.mark.full

DASHBOARD = "deployment/keelfs-dashboard"


@contextlib.contextmanager
def forwarded(kubernetes, release):
    """Forward the dashboard's port, and yield a function that returns a page's text for a login token and a path."""
    eventually(lambda: "the dashboard is at" in logs(release), "the dashboard")
    site, command = kubernetes.site, ["kubectl", "--namespace=keelfs", "port-forward", DASHBOARD, ":7430"]
    with site.network():
        forward = subprocess.Popen(command, env=site.environment, stdout=subprocess.PIPE, text=True)

    def text(token, path):
        with site.network():
            return Visitor(origin).log_in(token).get(path).text

    with forward:
        try:
            origin = "http://" + re.findall(r"127\.0\.0\.1:\d+", forward.stdout.readline())[0]
            threading.Thread(target=forward.stdout.read, daemon=True).start()  # it prints a line for each connection
            yield text
        finally:
            forward.terminate()


def admin_login(release):
    with Secret.parse(values(release.namespace.get("secret", "keelfs-admin"))).files() as files:
        return sign_login(files, time.time(), actions=False)


def logs(release):
    return release.namespace.kubectl("logs", DASHBOARD).stdout


def test_the_dashboard_reports_a_container_that_cannot_start_only_if_its_claim_is_the_cause(kubernetes, release, namespace):
    namespace.claim("data")
    namespace.pod("writer", "data", script="ln -s /etc /data/link; touch /data/file; sync /data")
    namespace.wait("pod", "writer", lambda pod: pod["status"]["phase"] == "Succeeded")
    volumes = [{"name": "d", "persistentVolumeClaim": {"claimName": "data"}}, {"name": "host", "hostPath": {"path": "/dev"}}]
    failures = {
        "link": ([{"name": "d", "mountPath": "/data", "subPath": "link"}], "failed to prepare subPath"),
        "file": ([{"name": "d", "mountPath": "/var", "subPath": "file"}], "error mounting"),
        "own": ([{"name": "d", "mountPath": "/data"}, {"name": "host", "mountPath": "/fd", "subPath": "fd"}], "subPath"),
    }
    release.install({"dashboard": {"enabled": True}})
    try:
        for name, (mounts, _) in failures.items():
            main = {"name": "main", "image": WORKLOAD, "volumeMounts": mounts}
            namespace.pod(name, containers=[main], volumes=volumes, restartPolicy="Always")
        for name, (_, error) in failures.items():
            namespace.wait("pod", name, lambda pod, error=error: error in str(pod["status"]))
        with forwarded(kubernetes, release) as text:
            page = partial(text, admin_login(release), f"/kubernetes?namespace={namespace.name}")
            for name in ("link", "file"):
                row = re.compile(rf"{name} {namespace.name} [\w ]+? A container cannot start")
                eventually(lambda row=row: row.search(page()), row.pattern)
                namespace.delete("pod", name)
            eventually(lambda: "No problems" in page(), "the end of the problems")
            assert f"own {namespace.name} Pending" in page()
    finally:
        release.install()


def test_the_dashboard_shows_the_cause_of_each_claim_fault(kubernetes, release, namespace):
    secret = "csi.storage.k8s.io/{}-secret-name".format
    faults = {
        "secret": ({secret("provisioner"): "missing"}, "The Secret is missing or wrong"),
        "stage": ({secret("node-stage"): "missing"}, "The Secret is missing or wrong"),
        "grant": ({secret("node-stage"): "keelfs-client-stranger"}, "KeelFS refuses the grant"),
        "volume": ({"volume": "mian"}, "KeelFS refuses the grant"),
        "typo": ({"colour": "red"}, "A setting of the StorageClass or the PersistentVolume is wrong"),
        "image": ({"mountImage": "localhost/missing:1"}, "The mount's image cannot be pulled"),
        "memory": ({"mountMemoryLimit": "24Mi", "mountMemoryRequest": "24Mi"}, "The mount keeps running out of memory"),
        "capacity": ({"mountCpuRequest": "1000"}, "The node has no room for the mount pod"),
        "full": ({}, "The claim is full"),
        "nearly": ({}, "The claim is nearly full"),
    }
    audit_start = len(kubernetes.audit())
    release.install({"dashboard": {"enabled": True}, "certificates": {"clients": ["stranger"]}})
    try:
        for name, (changes, _) in faults.items():
            storage_class(release, f"{namespace.name}-{name}", **changes)
            namespace.claim(name, "1Mi", storageClassName=f"{namespace.name}-{name}")
            size = 966_656 if name == "nearly" else 1_048_576  # 92%, or all
            namespace.pod(f"{name}-pod", name, script=f"fallocate -l {size} /data/f; sync /data; sleep 999")
        admin, operator = admin_login(release), release.namespace.sh(DASHBOARD, "keelfs token login")
        with forwarded(kubernetes, release) as text:
            problems = partial(text, operator, f"/kubernetes?namespace={namespace.name}")
            for name, (_, cause) in faults.items():
                row = re.compile(rf"{name}-pod {namespace.name} (Pending|Running) {re.escape(cause)}")
                try:
                    eventually(lambda row=row: row.search(problems()), row.pattern)
                except AssertionError as error:
                    error.add_note(f"{problems()}\n{namespace.kubectl('logs', f'{name}-pod', check=False).stdout}")
                    raise
            page = text(operator, "/kubernetes?table=mounts")
            assert re.search(rf"shared by claim Running {namespace.name}/full main node\d 1 0", page), page
            assert "keelfs-placeholder" not in page
            for login in (operator, admin):
                page = eventually(lambda login=login: "could not read" not in (now := text(login, "/")) and now, "all sources")
                assert re.search(r"The servers work, but there are \d+ warnings", page), page
                assert f"kubectl -n {namespace.name} edit pvc nearly" in page
                assert "Operations per second" in page
                assert not re.search("Nothing to do|keelfs quota set(?! --trash-bytes)", page), page
            assert re.search(rf"{namespace.name}/ ?nearly on node\d", page := text(operator, "/sessions")), page
        assert "login?code" not in logs(release)
        requests = [
            event for event in kubernetes.audit()[audit_start:] if event.get("userAgent", "").startswith("keelfs-dashboard")
        ]
        assert len({event["auditID"] for event in requests if event["verb"] == "list"}) == 7
    finally:
        for name in faults:
            namespace.delete("pod", f"{name}-pod", wait=False)
            namespace.delete("storageclass", f"{namespace.name}-{name}")
        release.install()
