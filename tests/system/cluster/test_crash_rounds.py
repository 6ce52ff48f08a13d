"""kill -9 of server and client at random moments under load: acknowledged changes survive, and no change is half done.

The mount has no leases: with them, changes that were not synced may be lost with the client (jepsen's crash-order judges that).
The seed of a run is in the test's output; KEELFS_CRASH_SEED repeats one.
"""

from __future__ import annotations

import os
import random
from pathlib import Path

import pytest

from tests.kit.real.cluster import Cluster
from tests.kit.real.crash_rounds import Rounds
from tests.kit.real.tcp_proxy import Proxy


def crash(home: Path, kills: int) -> None:
    seed = int(os.environ.get("KEELFS_CRASH_SEED") or random.SystemRandom().randrange(10**6))
    print(f"KEELFS_CRASH_SEED={seed}")
    with Cluster(home) as cluster, Proxy(int(cluster.address.rpartition(":")[2])) as proxy:
        cluster.start("--block-size", "256KiB")
        rounds = Rounds(cluster, proxy, seed)
        rounds.mount()
        while rounds.kills < kills:
            rounds.life()
        rounds.finish()


def test_acknowledged_changes_survive_kills(home: Path) -> None:
    crash(home, kills=4)


@pytest.mark.full
@pytest.mark.timeout(3600)
def test_acknowledged_changes_survive_a_hundred_kills(home: Path) -> None:
    crash(home, kills=100)
