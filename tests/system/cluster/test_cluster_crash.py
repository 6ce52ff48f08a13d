"""kill -9 of leaders, and of all nodes at once, under load on a mount: programs notice nothing, nothing acknowledged is lost or
done twice, all nodes have the same state."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from tests.kit.budget import Budget
from tests.kit.real.cluster import Cluster
from tests.kit.real.crash_model import Seen, look
from tests.kit.real.crash_rounds import Load
from tests.kit.real.offline import state_violations
from tests.kit.waiting import let_pass
from tests.system.cluster.steady_writer import SteadyWriter


class Rounds:
    """Loads one after the other on one mount, and kills under each of them."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._rng = random.Random()
        self._looks: dict[Path, dict[str, Seen]] = {}

    def life(self, seed: int) -> None:
        """Run one load, which must notice neither a kill of the leader nor one of all nodes."""
        self._rng.seed(seed)
        load = Load(self._cluster.home / "mnt", self._cluster.home, str(seed))
        steps = [self._kill_leader, self._kill_all]
        self._rng.shuffle(steps)
        try:
            for step in steps:
                load.wait_for_calls(self._rng.choice((20, 100, 200)))
                let_pass(self._rng.uniform(0, 0.03), "the kill falls anywhere between two calls")
                step(load)
            load.wait_for_calls(50)
            assert load.process.poll() is None, f"the load noticed: {load.failures()}"
            load.stop()
            assert not load.failures()
            load.verify(self._looks, lost=False)
        finally:
            load.abandon()

    def _kill_leader(self, load: Load) -> None:
        leader = self._cluster.leader()
        self._cluster.kill(leader)
        if self._rng.random() < 0.5:  # the others go on without it for a while
            load.wait_for_calls(self._rng.choice((20, 100)))
        self._cluster.nodes[leader].start()
        self._cluster.healthy()  # two of three dead at once is the other step

    def _kill_all(self, load: Load) -> None:
        names = list(self._cluster.nodes)
        self._cluster.kill(*names)
        self._rng.shuffle(names)
        self._cluster.start_nodes(names)
        self._cluster.healthy()

    def finish(self) -> None:
        """Once more, with everything started anew: nothing has changed, all nodes have the same state, and it is sound."""
        cluster = self._cluster
        cluster.same_state()
        cluster.unmount("mnt")
        cluster.stop()
        for name in cluster.nodes:
            assert state_violations(cluster.data(name)) == []
        cluster.start_nodes(cluster.nodes)
        cluster.mount("mnt")
        for folder, before in self._looks.items():
            assert look(folder) == before, folder
        cluster.same_state()


@pytest.mark.timeout(900)
@pytest.mark.budget(full_s=45)
def test_acknowledged_changes_survive_kills_of_leaders_and_of_all_nodes(home: Path, budget: Budget) -> None:
    with Cluster(home, 3) as cluster:
        cluster.start_mounted()
        rounds = Rounds(cluster)
        for seed in budget.seeds():
            rounds.life(seed)
        rounds.finish()


def test_writes_go_on_while_the_old_leader_is_dead(home: Path) -> None:
    """bench/pauses.py measures how long they wait."""
    with Cluster(home, 3) as cluster:
        cluster.start()
        with SteadyWriter(cluster.mount("mnt", "-o", "dirsync") / "work") as writer:
            for _ in range(3):
                cluster.kill(leader := cluster.leader())
                writer.more(2)  # the first may have been answered before the kill
                cluster.nodes[leader].start()
                cluster.healthy()
