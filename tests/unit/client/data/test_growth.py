"""How much a write makes a file grow: exactly the bytes that were holes before, neither stored nor dirty."""

from __future__ import annotations

import asyncio

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keelfs.objects.slices import CHUNK_BYTES
from tests.unit.client.data.writing_mount import BLOCK, World

STEP = BLOCK // 4
START = CHUNK_BYTES - 20 * STEP  # a chunk ends in the middle
RANGES = st.tuples(st.integers(0, 40), st.integers(1, 12))


@pytest.mark.full
@given(st.lists(st.tuples(st.sampled_from(["write", "write", "flush", "cut"]), RANGES), max_size=12), RANGES)
@settings(deadline=None, max_examples=60)
def test_the_growth_estimate_of_a_write_counts_only_bytes_that_fill_holes(
    steps: list[tuple[str, tuple[int, int]]], final_range: tuple[int, int]
) -> None:
    async def run() -> None:
        world = World()
        file = world.open()
        covered: set[int] = set()
        for step, (first, count) in [*steps, ("look", final_range)]:
            offset, length = START + first * STEP, count * STEP
            growth = file.growth(offset, length)
            if growth is None:
                await world.do(file.locate(offset, length))
                growth = file.growth(offset, length)
            assert growth == STEP * len(set(range(first, first + count)) - covered)
            if step == "write":
                file.write(offset, memoryview(bytes(length)), False)
                covered |= set(range(first, first + count))
            elif step == "flush":
                await world.do(file.flush())
            elif step == "cut":
                await world.do(file.truncate(offset))
                file.refresh(world.service.set_size(file.ino, offset))
                covered -= set(range(first, 100))

    asyncio.run(run())
