"""The chart's dashboard names real faults."""

from __future__ import annotations

import contextlib
import re
import subprocess

import pytest

from tests.dashboard.served import Visitor
from tests.kubernetes.harness.namespace import eventually
from tests.kubernetes.mount_pods import storage_class

pytestmark = pytest.mark.soak

DASHBOARD = "deployment/keelfs-dashboard"


@contextlib.contextmanager
def visitor(kubernetes, release):
    """Returns the text of a page, for an administrator."""
    site, token = kubernetes.site, release.keelfs("token", "login").stdout
    command = ["kubectl", "--namespace=keelfs", "port-forward", DASHBOARD, ":7430"]
    with site.network():
        forward = subprocess.Popen(command, env=site.environment, stdout=subprocess.PIPE, text=True)
    with forward:
        try:
            admin = Visitor("http://" + re.findall(r"127\.0\.0\.1:\d+", forward.stdout.readline())[0])

            def text(path):
                with site.network():
                    if not admin.cookie:
                        admin.log_in(token)
                    return admin.get(path).text

            eventually(lambda: "Traceback" not in (log := logs(release)) and "the dashboard is at" in log, "the dashboard")
            yield text
        finally:
            forward.terminate()


def logs(release):
    return release.namespace.kubectl("logs", DASHBOARD).stdout


def test_each_fault_gets_its_cause(kubernetes, release, namespace):
    secret = "csi.storage.k8s.io/{}-secret-name".format
    faults = {
        "secret": ({secret("provisioner"): "missing"}, "The Secret is missing or wrong"),
        "stage": ({secret("node-stage"): "missing"}, "The Secret is missing or wrong"),
        "grant": ({secret("node-stage"): "keelfs-client-stranger"}, "KeelFS refuses the grant"),
        "volume": ({"volume": "mian"}, "KeelFS refuses the grant"),
        "typo": ({"colour": "red"}, "A setting of the StorageClass or the PersistentVolume is wrong"),
        "image": ({"mountImage": "localhost/missing:1"}, "The mount's image cannot be pulled"),
        "memory": ({"mountMemoryLimit": "24Mi", "mountMemoryRequest": "24Mi"}, "The mount ran out of memory"),
        "full": ({}, "The claim is full"),
    }
    release.install({"dashboard": {"enabled": True}, "certificates": {"clients": ["stranger"]}})
    try:
        for name, (changes, _) in faults.items():
            storage_class(release, f"{namespace.name}-{name}", **changes)
            namespace.claim(name, "1Mi", storageClassName=f"{namespace.name}-{name}")
            namespace.pod(f"{name}-pod", name, script="fallocate -l 1048576 /data/f; sync /data; sleep 999")
        with visitor(kubernetes, release) as text:
            for name, (_, cause) in faults.items():
                row = re.compile(rf"{name}-pod {namespace.name} [\w ]+? {re.escape(cause)}")
                eventually(lambda: row.search(text(f"/kubernetes?namespace={namespace.name}")), cause)  # noqa: B023
            assert re.search(r"shared by claim Running main:/ claims/ \S+ node\d 1 0", text("/kubernetes?table=mounts"))
        assert "login?code" not in logs(release)
        asked = [one for one in kubernetes.audit() if one.get("userAgent", "").startswith("keelfs-dashboard")]
        assert len({one["auditID"] for one in asked if one["verb"] == "list"}) == 7
    finally:
        for name in faults:
            namespace.delete("pod", f"{name}-pod", wait=False)
            namespace.delete("storageclass", f"{namespace.name}-{name}")
        release.install()
