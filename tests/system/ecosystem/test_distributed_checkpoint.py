"""`make ecosystem`: PyTorch's distributed checkpoint on eight mounts, which the leader and both followers serve."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from tests.kit.real.cluster import Cluster
from tests.kit.waiting import wait_for
from tests.system.ecosystem.container import PYTHON

RANKS = 8


@pytest.mark.needs("fuse")
def test_a_distributed_checkpoint_loads_on_other_mounts_than_it_was_saved_on(home: Path) -> None:
    with Cluster(home, 3) as cluster:
        cluster.start()
        nodes = cluster.plan.nodes
        mounts = [cluster.mount(f"node{rank}", "--prefer-node", nodes[rank % len(nodes)].listen) for rank in range(RANKS)]
        wait_for(lambda: len({cluster.proxy_of(mount.name) for mount in mounts} - {None}) == len(nodes), "mounts at all nodes")

        command = [PYTHON, Path(__file__).with_name("checkpoint_job.py"), home / "rendezvous", *mounts]
        environment = {**os.environ, "GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
        process = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)

        assert process.returncode == 0, process.stderr
        assert sorted(process.stdout.splitlines()) == [f"rank {rank} agrees" for rank in range(RANKS)]
        assert [len(list(mount.glob("checkpoint/*.distcp"))) for mount in mounts] == [RANKS] * RANKS
