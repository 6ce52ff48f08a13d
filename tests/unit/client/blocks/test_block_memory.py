"""The memory for fetched data: what it finds, and what it drops first."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keelfs.client.blocks.memory import BlockMemory, BlockRef, Fragment, WriteBudget

DATA = memoryview(bytes(range(100)))


def add(memory: BlockMemory, number: int, *, ahead: bool, start: int = 0, end: int = 100) -> Fragment:
    return memory.add(BlockRef(1, number, 100), start, DATA[start:end], for_stream=ahead)


def kept(memory: BlockMemory) -> list[int]:
    return [number for number in range(40) if memory.find(BlockRef(1, number, 100), 0)]


def test_a_fragment_answers_for_its_bytes_until_a_longer_one_replaces_it() -> None:
    memory = BlockMemory(1200)
    fragment = add(memory, 0, ahead=False, start=10, end=20)
    assert [memory.find(fragment.ref, at) for at in (9, 10, 19, 20)] == [None, fragment, fragment, None]
    whole = add(memory, 0, ahead=False)
    assert (memory.find(fragment.ref, 10), memory.used) == (whole, 100)
    assert memory.take(fragment, 15, 50) == DATA[15:20], "a reader may still hold it"


@pytest.mark.full
@given(st.lists(st.tuples(st.integers(0, 20), st.integers(1, 10)), max_size=12))
def test_every_byte_of_runs_that_overlap_is_found(spans: list[tuple[int, int]]) -> None:
    memory = BlockMemory(12_000)
    for start, length in spans:
        fragment = add(memory, 0, ahead=False, start=start, end=start + length)
        assert memory.take(fragment, start, start + length) == DATA[start : start + length]
    found = {at: fragment.data[at - fragment.start] for at in range(40) if (fragment := memory.find(BlockRef(1, 0, 100), at))}
    assert found == {at: at for start, length in spans for at in range(start, start + length)}


def test_data_that_was_read_takes_a_third_and_the_least_recently_used_goes() -> None:
    memory = BlockMemory(1200)
    fragments = [add(memory, number, ahead=False) for number in range(4)]
    memory.take(fragments[0], 0, 1)
    add(memory, 4, ahead=False)
    assert kept(memory) == [0, 2, 3, 4]


def test_writers_displace_data_that_was_read_before_data_that_will_be() -> None:
    memory = BlockMemory(1200)
    fragments = [add(memory, number, ahead=True) for number in range(12)]
    memory.take(fragments[5], 0, 100)
    memory.take(fragments[6], 0, 99)
    WriteBudget(800, memory).take(100)
    assert kept(memory) == [number for number in range(12) if number != 5]


def test_unread_data_of_ended_streams_leaves_room_for_other_reads() -> None:
    memory = BlockMemory(3200)
    for number in range(32):
        add(memory, number, ahead=True)
    add(memory, 32, ahead=False)
    assert kept(memory) == list(range(1, 33))


def test_what_streams_have_passed_takes_a_sixteenth() -> None:
    memory = BlockMemory(3200)
    add(memory, 0, ahead=False)
    for number in range(1, 9):
        memory.take(add(memory, number, ahead=True), 0, 100)
    assert kept(memory) == [0, 7, 8]


def test_requests_that_hang_leave_a_quarter_to_cached_reads() -> None:
    memory = BlockMemory(1200)
    memory.reserve(10_000)
    for number in range(5):
        add(memory, number, ahead=True)
    assert kept(memory) == [2, 3, 4]


@pytest.mark.full
@given(st.lists(st.tuples(st.integers(0, 39), st.booleans(), st.integers(0, 100), st.integers(0, 900)), max_size=80))
def test_the_limit_holds_and_the_count_is_true(steps: list[tuple[int, bool, int, int]]) -> None:
    memory = BlockMemory(1200)
    for number, ahead, read, reserved in steps:
        memory.reserve(reserved)
        memory.take(add(memory, number, ahead=ahead), 0, read)
        assert memory.used == 100 * len(kept(memory)) <= 1200 - reserved
        memory.reserve(-reserved)
