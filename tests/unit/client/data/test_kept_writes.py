"""A block keeps long writes from immutable buffers, and behaves as if it had copied them."""

from __future__ import annotations

import random

import pytest

from keelfs.client.data.dirty_extent import DirtyExtent, KeptWrites, Pack
from tests.kit.budget import Budget

BLOCK = 1 << 20
DATA = random.Random(0).randbytes(BLOCK // 4)


def extent_of(data: memoryview) -> DirtyExtent:
    extent = DirtyExtent(0, 0, BLOCK)
    extent.put(0, data)
    return extent


def test_only_immutable_buffers_are_kept_and_only_if_they_waste_little() -> None:
    assert type(extent_of(memoryview(DATA)).blocks[0]) is KeptWrites
    assert type(extent_of(memoryview(bytearray(DATA)).toreadonly()).blocks[0]) is memoryview
    assert type(extent_of(memoryview(8 * DATA)[: len(DATA)]).blocks[0]) is memoryview


def test_kept_writes_can_be_packed() -> None:
    assert Pack([extent_of(memoryview(DATA)), extent_of(memoryview(b"end"))]).blocks == [DATA + b"end"]


@pytest.mark.budget(quick_s=0.2, full_s=1)
def test_contents_and_memory_stay_right_through_overwrites_and_truncations(budget: Budget) -> None:
    for seed in budget.seeds():
        chance, extent, model, held = random.Random(seed), DirtyExtent(0, 0, BLOCK), bytearray(), 0
        for _ in range(40):
            at = len(model) if chance.random() < 0.7 else max(len(model) - chance.randrange(len(DATA)), 0)
            if chance.random() < 0.1:
                held -= extent.shrink(at)
                del model[at:]
            with memoryview(DATA)[chance.choice((0, 0, 77, -5)) :] as data:
                held += extent.put(at, data)
                model[at : at + len(data)] = data
        extent.use = extent.length
        assert extent.contents() == model
        assert extent.unfrozen_bytes == held
