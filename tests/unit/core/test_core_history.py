"""The position in history (invariants H1 and H2)."""

from __future__ import annotations

import random

import pytest

from keelfs.core import entry as e
from keelfs.core import invariants, keys, machine
from keelfs.core.cluster import history
from keelfs.core.cluster.history import START, Position, Standing
from tests.kit.core.core_world import DictTxn, World


class Led(World):
    """A world whose entries have an epoch."""

    epoch = 0

    def commit(self, op: e.Op, volume: int = 0) -> Position:
        self.index += 1
        machine.apply(self.txn, e.Entry(self.index, self.now_ns, (e.Item(0, 0, 0, op),), volume, epoch=self.epoch))
        return history.position(self.txn)

    def work(self, epoch: int, volume: int = 0) -> Position:
        self.epoch = epoch
        return self.commit(e.SkipNumbers(1), volume)


@pytest.mark.parametrize("seed", range(20))
def test_a_state_has_exactly_the_positions_of_its_own_past(seed: int) -> None:
    """States fork at random, as with old disks. Lists of positions are the model."""
    chance, txn = random.Random(seed), World().txn
    states = [(txn, [START])]
    for _ in range(12):
        original, past = chance.choice(states)
        txn, past, epoch = DictTxn(), list(past), chance.getrandbits(64) | 1
        txn.data = original.data
        for _ in range(chance.randint(1, 4)):
            history.advance(txn, epoch, 1)
            past.append(history.position(txn))
            snapshot = DictTxn()
            snapshot.data = txn.data
            states.append((snapshot, list(past)))
    for txn, past in states:
        assert past == sorted(past) == sorted(past, key=history.encode)
        for _, other in states:
            for volume in (0, 1):
                standing = history.compare(txn, other[-1], volume)
                assert (standing is Standing.KNOWN) == (other[-1] in past)
                if other[: len(past)] == past:
                    assert standing is not Standing.LOST, "a node that lags must not disown its future"


def test_a_volume_keeps_its_position_while_other_volumes_change() -> None:
    world = Led()
    seen = world.work(7, world.volume)
    world.work(7)
    assert world.work(8) == Position(3, 8)
    assert history.position(world.txn, world.volume) == seen
    assert history.end_of(world.txn, 7) == Position(2, 7)


def test_an_entry_without_an_epoch_has_no_position() -> None:
    assert Led().work(0) == START


def test_a_fenced_cluster_stays_where_its_successor_begins() -> None:
    world = Led()
    last = world.work(7, world.volume)
    world.epoch = 0
    world.commit(e.Fence(1, "successor", "host:1", 0, b""))
    assert world.work(7, world.volume) == last


def test_a_destroyed_volume_leaves_no_position() -> None:
    world = Led()
    for epoch in (7, 8):
        world.work(epoch, world.volume)
    world.commit(e.CloseSession(world.session, False), world.volume)
    while world.txn.get(keys.volume(world.volume)) is not None:
        assert world.commit(e.DestroyVolume(world.volume, 10), world.volume).count < 100
    world.work(9, world.volume)
    assert not list(world.txn.scan(keys.position(world.volume)))


@pytest.mark.parametrize("damage", [b"", b"rot", b"\xff" * 16])
def test_a_damaged_position_stops_no_entry_and_is_reported(damage: bytes) -> None:
    world = Led()
    seen = world.work(7, world.volume)
    world.txn.put(keys.position(0), damage)
    assert [violation.number for violation in invariants.check(world.txn)] == [1]
    assert world.work(8, world.volume) > seen
    assert history.compare(world.txn, seen, world.volume) is Standing.KNOWN
