"""Servers and mounts do not leak memory while files are created and removed. `python -m bench.churn` runs for longer."""

from __future__ import annotations

from pathlib import Path

import pytest

from bench.churn.census import leaks
from bench.churn.counted import census_of
from bench.churn.site import LIVE_JOBS, run_job
from tests.kit.real.cluster import Cluster

JOBS = 2 * LIVE_JOBS


@pytest.mark.full
def test_an_object_census_under_churn_finds_only_the_planted_leak(home: Path) -> None:
    with Cluster(home) as cluster:
        cluster.server.patch = cluster.mount_patch = "tests.system.cluster.planted_leak"
        cluster.start("--trash-days", 1)
        mounts = [cluster.mount(name) for name in "ab"]
        (mounts[0] / "jobs").mkdir()
        cluster.keelfs("quota", "set", mounts[0] / "jobs", "--bytes", "1GiB", "--trash-inodes", 10)
        censuses = {program: [] for program in (cluster.server, *cluster.mounts.values())}
        expected = [set(), {"entries MetadataCache.planted"}, {"entries MetadataCache.planted"}]
        # A leak grows in every round. A queue may do so a few times by chance.
        for first in range(0, 10 * JOBS, JOBS):
            for number in range(first, first + JOBS):
                run_job(mounts, number)
            for program, samples in censuses.items():
                samples.append(census_of(program))
            grown = [leaks(samples, JOBS // 4) for samples in censuses.values()]
            if list(map(set, grown)) == expected:
                return
        pytest.fail(f"expected only the planted leak, but these grew: {grown}")
