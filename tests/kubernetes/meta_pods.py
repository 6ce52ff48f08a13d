"""Breaks the metadata pods under a writing pod, and waits for their recovery."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator

from tests.kubernetes.harness.namespace import Namespace, eventually
from tests.kubernetes.harness.release import Release

PODS = [f"keelfs-meta-{number}" for number in range(3)]
#: Keeps the pod running after an error. That also keeps its mount pod, whose log the failure report needs.
_LINGER = "touch /tmp/failed; until test -e /tmp/stop; do sleep 1; done; exit 1"
#: Syncs a new file ten times a second until /tmp/stop appears, reads them all, and prints their number and the longest pause.
_WRITER = """
import os, time
count, longest = 0, 0.0
while not os.path.exists("/tmp/stop"):
    began = time.monotonic()
    with open(f"/data/{count}", "w") as file:
        file.write(str(count) * 5000)
        file.flush()
        os.fsync(file.fileno())
    count, longest = count + 1, max(longest, time.monotonic() - began)
    time.sleep(0.1)
assert all(open(f"/data/{number}").read() == str(number) * 5000 for number in range(count))
print(f"{count} files, longest pause {longest:.1f} s")
"""


@contextlib.contextmanager
def writing(namespace: Namespace, label: str) -> Iterator[None]:
    """Run a pod that writes to a claim during this context, and assert that it gets no error."""
    namespace.claim("data")
    namespace.pod("writer", "data", script=f"python3 - <<'END' || {{ {_LINGER}; }}{_WRITER}END")
    namespace.wait_ready("writer")
    eventually(lambda: namespace.sh("writer", "ls /data"), "the first file")
    yield
    assert "failed" not in namespace.sh("writer", "ls /tmp"), namespace.logs("writer")
    namespace.exec("writer", "touch", "/tmp/stop", check=False)
    ended = namespace.wait("pod", "writer", lambda pod: pod["status"]["phase"] != "Running")
    assert ended["status"]["phase"] == "Succeeded", namespace.logs("writer")
    print(f"{label}: {namespace.logs('writer')}")


def wait_until_healthy(release: Release, voters: int = 3, groups: int = 1) -> None:
    def is_healthy() -> bool:
        status = json.loads(release.keelfs("status", "--json", check=False).stdout or "{}")
        reachability = [
            [node["reachable"] for node in group.get("nodes", ()) if node["voter"]]
            for group in status.get("groups", [status])
            if group.get("leader")
        ]
        return reachability == [[True] * voters] * groups

    release.wait()
    eventually(is_healthy, f"{voters} working voters in each of {groups} Raft groups")


def lose_disk(release: Release, pod: str) -> None:
    release.namespace.delete("pvc", f"data-{pod}", wait=False)
    release.namespace.delete("pod", pod)
