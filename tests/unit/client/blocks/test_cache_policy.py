"""A simulation of the disk cache's eviction policy, with typical patterns of reading data sets."""

from __future__ import annotations

import random
from collections.abc import Iterable

import pytest

from keelfs.client.blocks.disk import policy
from keelfs.client.blocks.disk.policy import SECOND_NS, BlockUse, Candidate, OfferReason, PastReads

BLOCKS = 400


class Simulation:
    """A cache of BLOCKS that sees only eight random samples for each decision. An access takes `pace_s`."""

    def __init__(self, pace_s: float) -> None:
        self.files: dict[str, BlockUse] = {}
        self.now_ns = 10**18
        self._pace_ns = round(pace_s * SECOND_NS)
        self._history: dict[str, PastReads] = {}
        self._pool = policy.EvictionPool()
        self._rng = random.Random(0)

    def hits(self, names: Iterable[str], demand: OfferReason = OfferReason.READ) -> float:
        outcomes = [self._access(name, demand) for name in names]
        return sum(outcomes) / len(outcomes)

    def _access(self, name: str, demand: OfferReason) -> bool:
        self.now_ns += self._pace_ns
        if (use := self.files.get(name)) is not None:
            self.files[name] = policy.after_read(use, self.now_ns, SECOND_NS) or use
            return True
        past = PastReads()
        if len(self.files) == BLOCKS:
            for sample in filter(None, map(self._look_up, self._rng.sample(list(self.files), 8))):
                self._pool.offer(sample)
            past = self._history.get(name, past)
            if (victim := policy.victim(self._pool.oldest(self._look_up), demand, past, self.now_ns, SECOND_NS)) is None:
                if demand is OfferReason.READ:
                    self._history[name] = past.after_miss(self.now_ns, SECOND_NS)
                return False
            self._history[victim.path] = PastReads(self.files.pop(victim.path).at_ns)
        self.files[name] = BlockUse.of(policy.first_use(demand, past, self.now_ns).mtime_ns)
        return False

    def _look_up(self, name: str) -> Candidate | None:
        return Candidate(self.files[name], name, 1) if name in self.files else None


def data_set(name: str, share: float) -> list[str]:
    return [f"{name}{number}" for number in range(round(share * BLOCKS))]


@pytest.mark.full
@pytest.mark.parametrize(("pace_s", "passes"), [(0.05, 1), (0.05, 2), (5, 2)])
@pytest.mark.parametrize("demand", [OfferReason.READ, OfferReason.PREFETCHED, OfferReason.WRITTEN])
def test_a_scan_or_checkpoint_does_not_evict_the_working_set(pace_s: float, passes: int, demand: OfferReason) -> None:
    cache, working = Simulation(pace_s), data_set("working", 0.8)
    cache.hits(working * passes)
    cache.hits(data_set("scan", 5), demand)
    assert cache.hits(working) == 1


def test_prefetching_and_then_reading_a_block_counts_as_one_use() -> None:
    cache, working, scan = Simulation(1), data_set("working", 0.5), data_set("scan", 5)
    cache.hits(working * 2)
    for start in range(0, len(scan), 20):
        cache.hits(scan[start : start + 20], OfferReason.PREFETCHED)
        cache.hits(scan[start : start + 20])
    assert cache.hits(working) == 1
    assert sum(use.reads == policy.REUSED for use in cache.files.values()) == len(working)


@pytest.mark.parametrize("pace_s", [0.05, 5])
@pytest.mark.parametrize(("old_passes", "new_passes"), [(1, 2), (3, 3)])
def test_a_new_working_set_replaces_the_old_one_in_the_cache(pace_s: float, old_passes: int, new_passes: int) -> None:
    cache, new = Simulation(pace_s), data_set("new", 0.8)
    cache.hits(data_set("old", 1) * old_passes)
    cache.hits(new * new_passes)
    assert cache.hits(new) > 0.95


def test_blocks_read_once_replace_expired_blocks() -> None:
    cache, new = Simulation(0.05), data_set("new", 0.8)
    cache.hits(data_set("old", 1) * 3)
    cache.now_ns += max(policy.KEPT_NS)
    cache.hits(new)
    assert cache.hits(new) > 0.95


def epochs(pace_s: float, share: float, *, is_shuffled: bool) -> list[float]:
    """The hit ratios from the second epoch on. At most 1 / share is possible."""
    cache, names, rng = Simulation(pace_s), data_set("sample", share), random.Random(1)
    return [cache.hits(rng.sample(names, len(names)) if is_shuffled else names) for _ in range(6)][1:]


@pytest.mark.parametrize("pace_s", [0.05, 5, 100])  # an epoch ends before any block expires, or after all have
def test_a_data_set_slightly_larger_than_the_cache_mostly_hits_in_each_epoch(pace_s: float) -> None:
    """LRU eviction would give no hits at all if each epoch reads in the same order."""
    assert min(epochs(pace_s, 1.1, is_shuffled=False)) >= 0.89
    assert min(epochs(pace_s, 1.1, is_shuffled=True)) >= 0.8


@pytest.mark.full
@pytest.mark.parametrize("pace_s", [0.05, 5])
@pytest.mark.parametrize("is_shuffled", [False, True])
def test_a_data_set_of_twice_the_cache_size_hits_half_of_the_time(pace_s: float, is_shuffled: bool) -> None:
    assert min(epochs(pace_s, 2, is_shuffled=is_shuffled)[2:]) >= 0.48


def test_warmed_blocks_are_admitted_immediately() -> None:
    cache, model = Simulation(0.05), data_set("model", 0.7)
    cache.hits(data_set("old", 1) * 2)
    cache.hits(model, OfferReason.WARMED)
    assert cache.hits(model) == 1
