"""Programs run without an error while the mount's worker is killed at random moments, and the leader once."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.kit.budget import Budget
from tests.kit.real.cluster import Cluster
from tests.kit.real.held_mounts import Held, mounted, require_clean
from tests.system.fuseclient.takeover.programs import work_while_killed

pytestmark = [pytest.mark.full, pytest.mark.budget(full_s=10)]


@pytest.mark.parametrize("durability", ["async", "sync"])
def test_programs_run_while_workers_are_killed(cluster: Cluster, durability: str, budget: Budget) -> None:
    with mounted(mount := Held(cluster, f"killed-{durability}"), "-o", durability):
        work_while_killed(mount, budget)
    require_clean(cluster)


def test_programs_run_while_workers_and_the_leader_are_killed(home: Path, budget: Budget) -> None:
    with Cluster(home, 3, ("--session-ttl", "120s")) as cluster:
        cluster.start_mounted()
        with mounted(mount := Held(cluster, "failover")):

            def kill_both() -> None:
                leader = cluster.leader()
                with mount.pause():
                    cluster.kill(leader)

            work_while_killed(mount, budget, kill_both)
        require_clean(cluster)
