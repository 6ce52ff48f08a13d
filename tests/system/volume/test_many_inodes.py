"""A server with many inodes loses none in a crash or a clean stop. bench/large_trees.py measures its startup time."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest

from tests.kit.real.cluster import Cluster
from tests.kit.real.many_files import PER_DIRECTORY, make_files
from tests.kit.real.offline import violations


@pytest.mark.full
def test_twenty_thousand_inodes_survive_a_crash_and_a_restart(home: Path) -> None:
    count = 20_000
    with Cluster(home) as cluster:
        cluster.start()
        asyncio.run(make_files(cluster.url, count))
        cluster.server.kill()
        cluster.server.start()
        directories = count // PER_DIRECTORY
        assert cluster.status()["inodes"] == count + directories + 1
        top = cluster.mount("mnt")
        assert sorted(os.listdir(top)) == sorted(f"d{number}" for number in range(directories))
        assert len(os.listdir(top / "d0")) == PER_DIRECTORY
        assert (top / f"d{directories - 1}/f09999").stat().st_size == 0
        (top / "d0/f00000").unlink()
        cluster.unmount("mnt")
        assert cluster.server.stop() == 0
        cluster.server.start()
        assert cluster.status()["inodes"] == count + directories
        assert cluster.server.stop() == 0
    assert violations(home / "n1") == []
