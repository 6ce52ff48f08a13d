"""Copying blocks between stores, and finding the complete slices from a listing."""

from __future__ import annotations

import random
import threading

import pytest

from keelfs.base.rate import Pace
from keelfs.objects import block
from keelfs.objects.copying import CopyOutcome, copy_block
from keelfs.objects.inventory import Inventory
from keelfs.objects.layout import ObjectNames, block_size, object_key
from keelfs.objects.object_store import ObjectStoreError
from tests.kit.stores.memory_store import MemoryStore

BLOCK = 64 << 10
NAMES = ObjectNames("v", uuid="u")


def put(store: MemoryStore, slice_id: int, size: int, skip: int = -1) -> list[str]:
    keys = []
    for index in range(-(-size // BLOCK)):
        length = block_size(size, index, BLOCK)
        keys.append(object_key("v", slice_id, index, length))
        if index != skip:
            store.put(keys[-1], [block.encode(bytes([slice_id % 251]) * length, NAMES.block(keys[-1]))])
    return keys


def test_copying_a_block_is_skipped_only_if_the_target_already_has_a_complete_copy() -> None:
    source, target = MemoryStore(), MemoryStore()
    [key] = put(source, 1, 1000)
    assert copy_block(source, target, key, NAMES.block(key), Pace(0)) is CopyOutcome.COPIED
    assert source.objects == target.objects
    assert copy_block(source, target, key, NAMES.block(key), Pace(0)) is CopyOutcome.THERE
    assert (len(source.gets), target.puts) == (1, 1)
    target.objects[key] = target.objects[key][:500]  # torn by a crash
    assert copy_block(source, target, key, NAMES.block(key), Pace(0)) is CopyOutcome.COPIED


def test_damaged_and_missing_blocks_are_reported_and_not_copied() -> None:
    source, target = MemoryStore(), MemoryStore()
    [key] = put(source, 1, 1000)
    source.damage(key, 77)
    assert copy_block(source, target, key, NAMES.block(key), Pace(0)) is CopyOutcome.DAMAGED
    absent = object_key("v", 2, 0, 5)
    assert copy_block(source, target, absent, NAMES.block(absent), Pace(0)) is CopyOutcome.MISSING
    source.fail_gets = [ObjectStoreError("away", transient=True)]
    with pytest.raises(ObjectStoreError, match="away"):
        copy_block(source, target, key, NAMES.block(key), Pace(0))
    assert not target.objects


def test_a_misplaced_object_is_not_copied_and_a_deep_copy_replaces_it() -> None:
    source, target = MemoryStore(), MemoryStore()
    [key], [other] = put(source, 1, 1000), put(source, 2, 1000)
    good = source.objects[key]
    source.objects[key] = source.objects[other]
    assert copy_block(source, target, key, NAMES.block(key), Pace(0)) is CopyOutcome.DAMAGED
    target.objects[key], source.objects[key] = source.objects[other], good
    assert copy_block(source, target, key, NAMES.block(key), Pace(0), deep=True) is CopyOutcome.COPIED
    assert target.objects[key] == good


def test_the_rate_limit_is_shared_by_all_threads() -> None:
    slept: list[float] = []
    pace = Pace(1000, clock=lambda: 0.0, sleep=slept.append)
    threads = [threading.Thread(target=pace.take, args=(500,)) for _ in range(5)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sorted(slept) == [0.5, 1.0, 1.5, 2.0]


def test_an_inventory_has_only_complete_slices() -> None:
    rng = random.Random(3)
    store = MemoryStore()
    sizes = {number: rng.choice([1, BLOCK - 1, BLOCK, BLOCK + 1, 3 * BLOCK, 12 * BLOCK]) for number in range(1, 400)}
    incomplete = set()
    for number, size in sizes.items():
        skip = rng.randrange(-(-size // BLOCK)) if rng.random() < 0.3 else -1
        put(store, number, size, skip)
        if skip >= 0:
            incomplete.add(number)
    torn = max(sizes.keys() - incomplete)
    key = next(key for key in store.objects if f"/{torn}_0_" in key)
    store.objects[key] = store.objects[key][:-1]
    inventory = Inventory("v", BLOCK, store.list("v/"))
    for number, size in sizes.items():
        assert inventory.has(number, size) is (number not in incomplete and number != torn), (number, size)
    assert not inventory.has(1000, 5)
