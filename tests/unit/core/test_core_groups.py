"""ID allocation and the catalog in a cluster with several Raft groups."""

from __future__ import annotations

import errno
import itertools
import random

import pytest

from keelfs.core import codec, keys, numbers, reads, volumes
from keelfs.core import entry as e
from keelfs.core.cluster import catalog
from keelfs.core.cluster.catalog import Place, PlaceAction
from keelfs.core.errors import FsError
from keelfs.core.loaded import LoadOrigin
from tests.kit.budget import Budget
from tests.kit.core.core_world import DictTxn, World


@pytest.mark.full
@pytest.mark.parametrize("key", keys.FIRST_NUMBER)
@pytest.mark.budget(quick_s=0.2, full_s=1)
def test_raft_groups_never_allocate_the_same_id(key: bytes, budget: Budget) -> None:
    """Invariant G1, also after skips, and after moves, which raise a counter into another group's stripe."""
    for seed in budget.seeds():
        rng, width = random.Random(seed), numbers.STRIPES.get(key, 1)
        states = {group: DictTxn() for group in (1, 2, 3, numbers.GROUPS_MAX)}
        for group, txn in states.items():
            txn.put(keys.OWN_GROUP, codec.encode_counter(group))
        allocated = []
        for _ in range(200):
            txn, other = rng.sample(list(states.values()), 2)
            if rng.random() < 0.2:
                numbers.raise_to(txn, volumes.counters(other))
            count, before = rng.choice((1, width, rng.randint(1, width))), numbers.counter(txn, key)
            first = numbers.next_free(txn, key, count)
            assert before <= first <= before + width * numbers.GROUPS_MAX
            txn.put(key, codec.encode_counter(first + count + rng.choice((0, 0, rng.randrange(100 * width)))))
            allocated.append((first, first + count))
        allocated.sort()
        assert all(end <= following for (_, end), (following, _) in itertools.pairwise(allocated))


@pytest.mark.parametrize("group", [1, 2, numbers.GROUPS_MAX])
def test_a_skip_counts_only_the_raft_groups_own_numbers(group: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise most distances end in another group's stripe, and two copies of a disk continue with the same number."""
    monkeypatch.setitem(numbers.STRIPES, keys.NEXT_INO, 4)
    own_numbers = [number for number in range(2, 2000) if number // 4 % numbers.GROUPS_MAX == group - 1]
    for count, expected in enumerate(own_numbers):
        (txn := DictTxn()).put(keys.OWN_GROUP, codec.encode_counter(group))
        numbers.skip(txn, keys.NEXT_INO, count)
        assert numbers.next_free(txn, keys.NEXT_INO) == expected


def test_an_id_range_wider_than_a_stripe_is_refused_only_with_raft_groups() -> None:
    txn, count = DictTxn(), numbers.STRIPES[keys.NEXT_INO] + 1
    assert numbers.next_free(txn, keys.NEXT_INO, count) == 2
    txn.put(keys.OWN_GROUP, codec.encode_counter(1))
    with pytest.raises(FsError, match="at most"):
        numbers.next_free(txn, keys.NEXT_INO, count)


def test_every_operation_allocates_ids_from_the_stripes_of_its_group() -> None:
    world = World('{"trash_days": 1}')
    world.serve(e.JoinCatalog(5, (1 << 40,) * 3 + (1000, 1000, 1000)))
    world.serve(e.SetPlace("loaded", 5, 0, PlaceAction.COPY))
    origins = tuple([LoadOrigin(number, "p", False, 9, "u") for number in (0, 1)])
    loaded = world.serve(e.BeginLoad("loaded", "{}", "dump", 1 << 30, origins)).first
    load = codec.decode_load(world.txn.data[keys.load(loaded)])
    file = world.inode_of(e.Create(world.root, b"f", 0o644, 0, True, e.Cred(0, 0, skip_checks=True), 0))
    world.do(e.Unlink(world.root, b"f", e.Cred(0, 0, skip_checks=True)))
    allocated = {kind: world.do(e.AllocateIds(kind, 1 << 20)).first for kind in (e.INODE_IDS, e.SLICE_IDS)}
    inodes = [keys.number_at(key) for key, _ in world.txn.scan(keys.INODE, keys.inode(file.ino + 1))]
    assert inodes, "the trash has made directories"
    ids_by_counter = {
        keys.NEXT_VOLUME: [loaded],
        keys.NEXT_ORIGIN: [new for _, new in load.origins],
        keys.NEXT_INO: [load.first_ino, load.first_ino + load.nodes_max - 1, file.ino, *inodes, allocated[e.INODE_IDS]],
        keys.NEXT_SLICE: [allocated[e.SLICE_IDS], allocated[e.SLICE_IDS] + (1 << 20) - 1],
        keys.NEXT_SESSION: [world.open_session()],
    }
    for key, ids in ids_by_counter.items():
        assert {number // numbers.STRIPES.get(key, 1) % numbers.GROUPS_MAX + 1 for number in ids} == {5}, key


def test_the_catalog_reassigns_a_volume_name_to_another_group_only_for_a_newer_move() -> None:
    """Invariant G2."""
    world = World()
    world.serve(e.JoinCatalog(1, ()))
    steps = [
        (e.SetPlace("vol", 2, 0, PlaceAction.RESERVE), errno.EEXIST),  # the first group has it
        (e.SetPlace("vol", 2, 0, PlaceAction.REGISTER), errno.EEXIST),
        (e.SetPlace("vol", 2, 1, PlaceAction.REGISTER), errno.EEXIST),  # an older volume that has moved
        (e.SetPlace("kept", 2, 0, PlaceAction.RESERVE), 0),
        (e.SetPlace("kept", 2, 0, PlaceAction.RESERVE), 0),
        (e.SetPlace("kept", 3, 0, PlaceAction.RESERVE), errno.EEXIST),
        (e.SetPlace("kept", 3, 1, PlaceAction.REGISTER), errno.EEXIST),
        (e.SetPlace("kept", 2, 1, PlaceAction.REGISTER), 0),  # the newer volume was lost in this group's restore
        (e.SetPlace("new", 2, 0, PlaceAction.REGISTER), 0),
        (e.SetPlace("new", 2, 0, PlaceAction.REGISTER), 0),
        (e.SetPlace("new", 3, 0, PlaceAction.REGISTER), errno.EEXIST),
        (e.CreateVolume("new", "{}", 0, 0, 0), errno.EEXIST),
        (e.SetPlace("new", 3, 1, PlaceAction.REGISTER), 0),
        (e.SetPlace("new", 2, 0, PlaceAction.REGISTER), errno.EEXIST),  # a group that was restored from before the move
        (e.SetPlace("new", 2, 0, PlaceAction.RELEASE), errno.EEXIST),
        (e.SetPlace("new", 3, 1, PlaceAction.RELEASE), 0),
        (e.CreateVolume("new", "{}", 0, 0, 0), 0),
        (e.SetPlace("x", 65, 0, PlaceAction.COPY), errno.EINVAL),
        (e.JoinCatalog(2, ()), errno.EEXIST),
    ]
    for op, expected in steps:
        assert world.serve(op).errno == expected, op


def test_the_catalog_overrides_a_stale_local_copy_of_a_moved_volume() -> None:
    world = World()
    assert catalog.home(world.txn, "vol") == catalog.home(world.txn, "unknown") == 1
    moved = Place(2, 1, reads.volume(world.txn, world.volume).created_ns)
    world.serve(moved.op("vol", PlaceAction.REGISTER))
    assert (catalog.home(world.txn, "vol"), catalog.place(world.txn, "vol")) == (2, moved)
