"""Copying a large file can resume after the mount's process has died, and uploads little data twice."""

from __future__ import annotations

import hashlib
import os
import random
import signal
import subprocess
from pathlib import Path

import pytest

from tests.kit.real.cluster import Cluster
from tests.kit.waiting import wait_for

pytestmark = pytest.mark.full

MIB = 1 << 20
DATA_MIB, HALF_MIB = 96, 48


@pytest.mark.parametrize("takeover", [False, True], ids=["rsync", "takeover"])
@pytest.mark.rotating(2)
def test_a_copy_resumes_after_the_mount_has_died(home: Path, takeover: bool) -> None:
    data = random.Random(0).randbytes(DATA_MIB * MIB)
    (home / "source").write_bytes(data)
    with Cluster(home) as cluster:
        target = cluster.start_mounted(*["--takeover"] * takeover) / "checkpoint"
        on_other_mount = cluster.mount("other") / "checkpoint"
        fd = os.open(target, os.O_WRONLY | os.O_CREAT)
        os.write(fd, data[: HALF_MIB * MIB])
        wait_for(lambda: on_other_mount.stat().st_size == HALF_MIB * MIB, "a commit without fsync", every_s=0.2)
        os.write(fd, data[HALF_MIB * MIB :][: 9 * MIB])
        if takeover:
            holder = cluster.mounts["mnt"].pid
            os.kill(int(Path(f"/proc/{holder}/task/{holder}/children").read_text().split()[0]), signal.SIGKILL)
            os.write(fd, data[(HALF_MIB + 9) * MIB :])
            os.close(fd)
        else:
            cluster.kill_mount("mnt")
            with pytest.raises(OSError, match="not connected"):
                os.close(fd)
            cluster.mount("mnt")
            subprocess.run(["rsync", "--append-verify", home / "source", target], check=True)
        assert hashlib.sha256(on_other_mount.read_bytes()).digest() == hashlib.sha256(data).digest()
        assert sum(path.stat().st_size for path in cluster.objects("*_*_*")) < (DATA_MIB + 10) * MIB
