"""A server with very many inodes is back within seconds, after a crash and after a stop."""

from __future__ import annotations

import asyncio
import os
import time
from pathlib import Path

import pytest

from tests.kit.real.cluster import Cluster
from tests.kit.real.many_files import PER_DIRECTORY, make_files
from tests.kit.real.offline import violations

OPENS_WITHIN_S = 10.0


def opening_s(cluster: Cluster) -> float:
    """Seconds until the server answers, the start of Python included."""
    started = time.monotonic()
    cluster.server.start()
    return time.monotonic() - started


def restart(home: Path, count: int) -> None:
    with Cluster(home) as cluster:
        cluster.start()
        asyncio.run(make_files(cluster.url, count))
        cluster.server.kill()
        after_crash_s = opening_s(cluster)
        directories = count // PER_DIRECTORY
        assert cluster.status()["inodes"] == count + directories + 1
        top = cluster.mount("mnt")
        assert sorted(os.listdir(top)) == sorted(f"d{number}" for number in range(directories))
        assert len(os.listdir(top / "d0")) == PER_DIRECTORY
        assert (top / f"d{directories - 1}/f09999").stat().st_size == 0
        (top / "d0/f00000").unlink()
        cluster.unmount("mnt")
        assert cluster.server.stop() == 0
        after_stop_s = opening_s(cluster)
        assert cluster.status()["inodes"] == count + directories
        rss_mib = cluster.status()["rss_bytes"] >> 20
        print(f"{count} inodes: open {after_crash_s:.2f} s after a crash, {after_stop_s:.2f} s after a stop, {rss_mib} MiB")
        assert max(after_crash_s, after_stop_s) < OPENS_WITHIN_S
        assert cluster.server.stop() == 0
    if count <= 100_000:  # the check holds all of it in memory
        assert violations(home / "n1") == []


@pytest.mark.full
def test_twenty_thousand_inodes(home: Path) -> None:
    restart(home, 20_000)


@pytest.mark.full
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("count", [100_000, 1_000_000])
def test_very_many_inodes(home: Path, count: int) -> None:
    restart(home, count)
