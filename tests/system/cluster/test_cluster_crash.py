"""kill -9 of leaders, and of all nodes at once, under load on a mount: programs notice nothing, nothing acknowledged is lost or
done twice, all nodes have the same state. The seed is in the output; KEELFS_CRASH_SEED repeats a run."""

from __future__ import annotations

import os
import random
import statistics
import time
from pathlib import Path

import pytest

from tests.kit.real.cluster import Cluster
from tests.kit.real.crash_model import Seen, look
from tests.kit.real.crash_rounds import Load
from tests.kit.real.offline import state_violations
from tests.kit.waiting import let_pass
from tests.system.cluster.steady_writer import SteadyWriter


class Rounds:
    """Loads one after the other on one mount, and kills under each of them."""

    def __init__(self, cluster: Cluster, seed: int) -> None:
        self._cluster = cluster
        self._rng = random.Random(seed)
        self._seed = seed
        self._lives = 0
        self._looks: dict[Path, dict[str, Seen]] = {}
        self.leader_kills = 0
        self.all_kills = 0

    def life(self, leader_kills: int, all_kills: int) -> None:
        """One load that must not notice so many kills."""
        self._lives += 1
        load = Load(self._cluster.home / "mnt", self._cluster.home, f"{self._seed}/{self._lives}")
        steps = [self._kill_leader] * leader_kills + [self._kill_all] * all_kills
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
        self.leader_kills += 1
        leader = self._cluster.leader()
        self._cluster.kill(leader)
        if self._rng.random() < 0.5:  # the others go on without it for a while
            load.wait_for_calls(self._rng.choice((20, 100)))
        self._cluster.nodes[leader].start()
        self._cluster.healthy()  # two of three dead at once is the other step

    def _kill_all(self, load: Load) -> None:
        self.all_kills += 1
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


def crash(home: Path, leader_kills: int, all_kills: int, lives: int) -> None:
    seed = int(os.environ.get("KEELFS_CRASH_SEED") or random.SystemRandom().randrange(10**6))
    print(f"KEELFS_CRASH_SEED={seed}")
    with Cluster(home, 3) as cluster:
        cluster.start()
        cluster.mount("mnt")
        rounds = Rounds(cluster, seed)
        for _ in range(lives):
            rounds.life(leader_kills // lives, all_kills // lives)
        assert (rounds.leader_kills, rounds.all_kills) == (leader_kills, all_kills)
        rounds.finish()


@pytest.mark.timeout(900)
def test_acknowledged_changes_survive_kills_of_leaders_and_of_all_nodes(home: Path) -> None:
    crash(home, leader_kills=2, all_kills=2, lives=2)


@pytest.mark.full
@pytest.mark.parametrize("tenth", range(10))
def test_acknowledged_changes_survive_two_hundred_kills_of_each_kind(home: Path, tenth: int) -> None:
    crash(home, leader_kills=20, all_kills=20, lives=2)


def gaps(home: Path, kills: int) -> list[float]:
    """Seconds from each kill of a leader to the next change that was acknowledged, seen by a program on the mount."""
    found = []
    with Cluster(home, 3) as cluster:
        cluster.start()
        with SteadyWriter(cluster.mount("mnt", "-o", "dirsync") / "work") as writer:
            for _ in range(kills):
                leader = cluster.leader()
                cluster.kill(leader)
                killed_at = time.monotonic()
                writer.more(2)  # the first may have been answered before the kill
                found.append(writer.longest_gap(killed_at))
                cluster.nodes[leader].start()
                cluster.healthy()
    return found


def test_writes_go_on_soon_after_the_death_of_a_leader(home: Path) -> None:
    """The bounds of the promise: worst 5 s, median 1.5 s. The median is one of a machine that does nothing else."""
    found = gaps(home, 3)
    print("seconds to the next acknowledged change:", [round(gap, 2) for gap in found])
    assert max(found) <= 5


@pytest.mark.full
def test_writes_go_on_within_the_median_of_the_promise(home: Path) -> None:
    found = gaps(home, 20)
    assert statistics.median(found) <= 1.5, found
    assert max(found) <= 5, found
