"""The memory cache for fetched data: lookups, and the order of eviction."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keelfs.client.blocks.memory import BlockMemory, BlockRef, Fragment, WriteBudget

DATA = memoryview(bytes(range(100)))


def add(memory: BlockMemory, number: int, *, ahead: bool, start: int = 0, end: int = 100) -> Fragment:
    return memory.add(BlockRef(1, number, 100), start, DATA[start:end], for_stream=ahead)


def cached_blocks(memory: BlockMemory) -> list[int]:
    return [number for number in range(40) if memory.find(BlockRef(1, number, 100), 0)]


def test_a_fragment_serves_its_range_until_a_longer_fragment_replaces_it() -> None:
    memory = BlockMemory(1200)
    fragment = add(memory, 0, ahead=False, start=10, end=20)
    assert [memory.find(fragment.ref, offset) for offset in (9, 10, 19, 20)] == [None, fragment, fragment, None]
    whole = add(memory, 0, ahead=False)
    assert (memory.find(fragment.ref, 10), memory.used) == (whole, 100)
    assert memory.take(fragment, 15, 50) == DATA[15:20], "a reader may still hold it"


@pytest.mark.full
@given(st.lists(st.tuples(st.integers(0, 20), st.integers(1, 10)), max_size=12))
def test_every_byte_of_overlapping_fragments_is_found(spans: list[tuple[int, int]]) -> None:
    memory = BlockMemory(12_000)
    for start, length in spans:
        fragment = add(memory, 0, ahead=False, start=start, end=start + length)
        assert memory.take(fragment, start, start + length) == DATA[start : start + length]
    by_offset = {
        offset: fragment.data[offset - fragment.start]
        for offset in range(40)
        if (fragment := memory.find(BlockRef(1, 0, 100), offset))
    }
    assert by_offset == {offset: offset for start, length in spans for offset in range(start, start + length)}


def test_data_fetched_on_demand_gets_a_third_of_the_memory_with_lru_eviction() -> None:
    memory = BlockMemory(1200)
    fragments = [add(memory, number, ahead=False) for number in range(4)]
    memory.take(fragments[0], 0, 1)
    add(memory, 4, ahead=False)
    assert cached_blocks(memory) == [0, 2, 3, 4]


def test_writers_evict_consumed_data_before_read_ahead_data() -> None:
    memory = BlockMemory(1200)
    fragments = [add(memory, number, ahead=True) for number in range(12)]
    memory.take(fragments[5], 0, 100)
    memory.take(fragments[6], 0, 99)
    WriteBudget(800, memory).take(100)
    assert cached_blocks(memory) == [number for number in range(12) if number != 5]


def test_unused_read_ahead_blocks_are_evicted_to_make_room_for_other_reads() -> None:
    memory = BlockMemory(3200)
    for number in range(32):
        add(memory, number, ahead=True)
    add(memory, 32, ahead=False)
    assert cached_blocks(memory) == list(range(1, 33))


def test_data_consumed_by_streams_gets_a_sixteenth_of_the_memory() -> None:
    memory = BlockMemory(3200)
    add(memory, 0, ahead=False)
    for number in range(1, 9):
        memory.take(add(memory, number, ahead=True), 0, 100)
    assert cached_blocks(memory) == [0, 7, 8]


def test_hanging_requests_leave_a_quarter_of_the_memory_for_cached_data() -> None:
    memory = BlockMemory(1200)
    memory.reserve(10_000)
    for number in range(5):
        add(memory, number, ahead=True)
    assert cached_blocks(memory) == [2, 3, 4]


@pytest.mark.full
@given(st.lists(st.tuples(st.integers(0, 39), st.booleans(), st.integers(0, 100), st.integers(0, 900)), max_size=80))
def test_memory_usage_is_counted_exactly_and_stays_within_the_limit(steps: list[tuple[int, bool, int, int]]) -> None:
    memory = BlockMemory(1200)
    for number, ahead, read, reserved in steps:
        memory.reserve(reserved)
        memory.take(add(memory, number, ahead=ahead), 0, read)
        assert memory.used == 100 * len(cached_blocks(memory)) <= 1200 - reserved
        memory.reserve(-reserved)
