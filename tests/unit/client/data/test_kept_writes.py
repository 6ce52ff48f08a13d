"""A block references long writes in immutable buffers instead of copying them, with no visible difference."""

from __future__ import annotations

import random

import pytest

from keelfs.client.data.dirty_extent import DirtyExtent, Pack, UncopiedWrites
from tests.kit.budget import Budget

BLOCK = 1 << 20
DATA = random.Random(0).randbytes(BLOCK // 4)


def extent_of(data: memoryview) -> DirtyExtent:
    extent = DirtyExtent(0, 0, BLOCK)
    extent.put(0, data)
    return extent


def test_a_write_is_not_copied_if_its_buffer_is_immutable_and_not_oversized() -> None:
    assert type(extent_of(memoryview(DATA)).blocks[0]) is UncopiedWrites
    assert type(extent_of(memoryview(bytearray(DATA)).toreadonly()).blocks[0]) is memoryview
    assert type(extent_of(memoryview(8 * DATA)[: len(DATA)]).blocks[0]) is memoryview


def test_zero_copy_writes_can_be_packed() -> None:
    assert Pack([extent_of(memoryview(DATA)), extent_of(memoryview(b"end"))]).blocks == [DATA + b"end"]


@pytest.mark.budget(quick_s=0.2, full_s=1)
def test_contents_and_memory_stay_right_through_overwrites_and_truncations(budget: Budget) -> None:
    for seed in budget.seeds():
        rng, extent, model, held_bytes = random.Random(seed), DirtyExtent(0, 0, BLOCK), bytearray(), 0
        for _ in range(40):
            offset = len(model) if rng.random() < 0.7 else max(len(model) - rng.randrange(len(DATA)), 0)
            if rng.random() < 0.1:
                held_bytes -= extent.shrink(offset)
                del model[offset:]
            with memoryview(DATA)[rng.choice((0, 0, 77, -5)) :] as data:
                held_bytes += extent.put(offset, data)
                model[offset : offset + len(data)] = data
        extent.use = extent.length
        assert extent.contents() == model
        assert extent.unfrozen_bytes == held_bytes
