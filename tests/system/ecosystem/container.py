"""A cluster set up for one team, and the container in which the team's programs run.

The cluster has three nodes with TLS and an S3 store. The team has a certificate and a grant for one directory. Its container
has its own root, mounts and processes, and no /dev/fuse. Programs run there as an ordinary user without capabilities.
"""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Final

from keelfs.tls.certificates import make_client
from tests.kit.examples.blocks import Block
from tests.kit.examples.reader import follow
from tests.kit.real.cluster import SUITE_SETTINGS, Cluster
from tests.kit.stores.object_servers import CREDENTIALS, Bucket, Processes, start_moto
from tests.system.ecosystem.programs import VALUES, summary

ROOT: Final = Path(__file__).resolve().parents[3]
GUIDE: Final = "docs/concepts/fsspec.md"
_GUIDE_PLACE: Final = "meta1/ml/vision"
UID: Final = 4242
#: The interpreter with the large libraries; `make ecosystem` sets it.
PYTHON: Final = os.environ.get("KEELFS_TEST_ECOSYSTEM", sys.executable)
_SYSTEM: Final = ("/usr", "/etc", "/bin", "/sbin", "/lib", "/lib64", "/sys")
_CODE: Final = ("keelfs", "fuseclient", "metaserver", "protos", "raft", "docs", "tests")
_UNSHARE: Final = ("unshare", "--mount", "--propagation", "private", "--pid", "--ipc", "--fork", "--kill-child")
_ENTER: Final = """
mount -t tmpfs -o mode=755 none "$root" && cd "$root"
umask 022
mkdir -p proc dev/shm tmp && chmod 1777 dev/shm tmp
for path in {shared}; do
  if [ -d "$path" ]; then mkdir -p ".$path" && mount --rbind "$path" ".$path"; fi
done
for device in null zero random urandom; do touch dev/$device && mount --bind /dev/$device dev/$device; done
mount -t proc none proc
exec chroot . setpriv --reuid {uid} --regid {uid} --clear-groups --bounding-set -all --no-new-privs env -C "$HOME" "$@"
"""


class Team:
    """A team with a grant for one directory.

    `url` is the directory's URL, and `mounted` is its path on an administrator's mount.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.url = f"{cluster.url}/teams/vision"
        self.mounted = cluster.mountpoint / "teams/vision"
        self.home = cluster.home / "user"
        self.mounted.mkdir(parents=True)
        self.home.mkdir()
        (cluster.home / "root").mkdir()
        cluster.keelfs("grant", "add", "vision", self.url, "--users", UID, "--groups", UID)
        make_client(cluster.plan.certs, "vision")
        for name in ("ca.crt", "vision.crt", "vision.key"):
            shutil.copy(cluster.plan.certs / name, self.home)
        for path in (self.mounted, self.home, *self.home.iterdir()):
            os.chown(path, UID, UID)

    def in_container(self, *arguments: object) -> str:
        """Run Python in the container, and return its output."""
        python = Path(PYTHON)
        shared = (*_SYSTEM, python.resolve().parents[1], python.parents[1], *(ROOT / name for name in _CODE), self.home)
        script = _ENTER.format(shared=shlex.join(map(str, dict.fromkeys(map(Path, shared)))), uid=UID)
        tls = {"KEELFS_TLS_CA": "ca.crt", "KEELFS_TLS_CERT": "vision.crt", "KEELFS_TLS_KEY": "vision.key"}
        env = {name: str(self.home / file) for name, file in tls.items()}
        env |= {**CREDENTIALS, "HOME": str(self.home), "USER": "vision", "root": str(self.cluster.home / "root")}
        return _run([*_UNSHARE, "sh", "-ec", script, "sh", PYTHON, *arguments], env)

    def on_host(self, *arguments: object) -> str:
        """Run Python on the host as root, with access to the mount but without credentials. Return its output."""
        return _run([PYTHON, *arguments], {"HOME": str(self.cluster.home)})

    def exchange(self, *libraries: str) -> None:
        """Assert that the host and the container each read the values that the other has just written."""
        program = ("-m", "tests.system.ecosystem.programs", ",".join(libraries))
        expected = [summary(VALUES)] * len(libraries)
        self.on_host(*program, f"write={self.mounted}/a")
        assert self.in_container(*program, f"read={self.url}/a", f"write={self.url}/b").splitlines() == expected
        assert self.on_host(*program, f"read={self.mounted}/b").splitlines() == expected

    def follow_guide(self, blocks: list[Block]) -> None:
        """Run Python blocks of the guide as one program."""
        place = re.sub("keel://|,[^/]*", "", self.url)  # only one node's address, as in the guide
        follow(blocks, partial(self.in_container, "-c"), {_GUIDE_PLACE: place})


def _run(command: list[object], env: dict[str, str]) -> str:
    env = {**SUITE_SETTINGS, **env, "PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "PYTHONPATH": str(ROOT), "LANG": "C.UTF-8"}
    process = subprocess.run(list(map(str, command)), env=env, capture_output=True, text=True, check=False, umask=0o022)
    assert process.returncode == 0, process.stdout + process.stderr
    assert "Traceback" not in process.stderr, process.stderr
    return process.stdout


@contextlib.contextmanager
def running(home: Path) -> Iterator[Team]:
    with (
        Processes(home) as servers,
        contextlib.closing(Bucket(start_moto(servers))) as bucket,
        Cluster(home, 3, store=bucket.url, env=bucket.env) as cluster,
    ):
        cluster.start_mounted()
        yield Team(cluster)
