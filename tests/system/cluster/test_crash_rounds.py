"""kill -9 of server and client at random moments under load: acknowledged changes survive, and no change is half done.

The mount has no leases: with them, changes that were not synced may be lost when both die (see jepsen's crash-order).
"""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from tests.kit.budget import Budget
from tests.kit.real.cluster import Cluster
from tests.kit.real.crash_rounds import Rounds
from tests.kit.real.tcp_proxy import Proxy


@pytest.mark.full
@pytest.mark.budget(full_s=40)
def test_acknowledged_changes_survive_kills(home: Path, budget: Budget) -> None:
    with Cluster(home) as cluster, Proxy(int(cluster.address.rpartition(":")[2])) as proxy:
        cluster.start("--block-size", "256KiB")
        rounds = Rounds(cluster, proxy, budget.seed)
        rounds.mount()
        deadline_s = time.monotonic() + budget.seconds
        while rounds.kills < 4 or time.monotonic() < deadline_s:
            rounds.run_round()
        rounds.finish()
