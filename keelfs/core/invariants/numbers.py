"""Checks counters and allocations, so that no number is assigned twice: I15, I17 and I36."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise

from keelfs.core import codec, keys
from keelfs.core.data import slice_allocations, slice_uses
from keelfs.core.invariants.state import State, Violation


def check(state: State) -> Iterator[Violation]:
    table = state.inodes
    allocations = {keys.number_at(key): codec.decode_ranges(value) for key, value in state.pairs(keys.INODE_ALLOCATION)}
    spans = sorted(span for ranges in allocations.values() for span in ranges)
    loads = [codec.decode_load(value) for _, value in state.pairs(keys.LOAD)]
    highest_reserved = max((load.first_ino + load.nodes_max - 1 for load in loads), default=0)
    highest_reserved = max(highest_reserved, max((keys.number_at(key) for key, _ in state.pairs(keys.HISTORY)), default=0))
    highest = max(table.number[-1] if table else 0, spans[-1][1] if spans else 0, highest_reserved)
    yield from check_counter(state, keys.NEXT_INO, highest)
    yield from check_counter(state, keys.NEXT_SESSION, max(state.sessions, default=0))
    yield from check_counter(state, keys.NEXT_VOLUME, max(state.volumes, default=0))
    yield from check_counter(state, keys.NEXT_ACL, max((keys.number_at(key) for key, _ in state.pairs(keys.ACL)), default=0))
    for key, _ in state.pairs(keys.COUNTER):
        if key not in keys.FIRST_NUMBER:
            yield Violation(15, f"counter {key!r} is not known")
    yield from _inode_allocations(state, allocations, spans)
    yield from _slice_allocations(state)


def check_counter(state: State, key: bytes, highest: int) -> Iterator[Violation]:
    """Check that the counter is above the highest assigned number (0: none)."""
    value = state.get(key)
    next_number = keys.FIRST_NUMBER[key] if value is None else codec.decode_counter(value)
    if highest >= next_number:
        yield Violation(15, f"counter {key!r} would assign {next_number}, but {highest} is in use")


def _inode_allocations(
    state: State, allocations: dict[int, list[tuple[int, int]]], spans: list[tuple[int, int]]
) -> Iterator[Violation]:
    table = state.inodes
    for before, after in pairwise(spans):
        if before[1] >= after[0]:
            yield Violation(17, f"inode numbers {before} and {after} are allocated twice")
    for number, ranges in allocations.items():
        if number and number not in state.sessions:
            yield Violation(17, f"session {number} has an allocation and is not open")
        for first, last in ranges:
            row = table.first_from(first)
            if first > last or (row < len(table) and table.number[row] <= last):
                yield Violation(17, f"inode numbers {first}..{last} are allocated, but the range is empty or in use")


def _slice_allocations(state: State) -> Iterator[Violation]:
    allocations = {keys.number_at(key): codec.decode_ranges(value) for key, value in state.pairs(keys.SLICE_ALLOCATION)}
    spans = sorted(span for ranges in allocations.values() for span in ranges)
    yield from check_counter(state, keys.NEXT_SLICE, spans[-1][1] if spans else 0)
    for before, after in pairwise(spans):
        if before[1] >= after[0]:
            yield Violation(36, f"slice numbers {before} and {after} are allocated twice")
    for number, ranges in allocations.items():
        if (number and number not in state.sessions) or not ranges:
            yield Violation(36, f"session {number} has the slice allocation {ranges}, but is not open, or the list is empty")
        if ranges != sorted(ranges) or any(first > last for first, last in ranges):
            yield Violation(36, f"the slice numbers of session {number} are not in order: {ranges}")
    for key, page in state.pairs(keys.SLICE_USES):
        number, last = slice_uses.session_of(page), keys.number_at(key)
        if not slice_allocations.has_page(allocations.get(number, ()), last):
            yield Violation(36, f"session {number} has a page of used slice numbers up to {last}, and no allocation for it")
