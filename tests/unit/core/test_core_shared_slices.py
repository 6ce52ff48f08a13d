"""Small writes share a slice: one object backs several extents of one chunk, and is freed with the last extent."""

from __future__ import annotations

import errno
import random

import pytest

from keelfs.core import entry as e
from keelfs.core import invariants, keys, reads
from keelfs.core.entry import ROOT
from keelfs.core.model import CHUNK_BYTES, EXTENTS_MAX, Extent
from tests.kit.budget import Budget
from tests.kit.core.core_world import World


def world_with_file(settings: str = "{}") -> tuple[World, int, int]:
    """Return a world, the inode number of a file in it, and the first of 1,000 allocated slice numbers."""
    world = World(settings)
    first = world.do(e.AllocateIds(e.SLICE_IDS, 1000)).first
    inode = world.inode_of(e.Create(world.root, b"f", 0o644, 0, False, ROOT))
    return world, inode.ino, first


def commit(world: World, ino: int, *slices: e.NewSlice) -> int:
    return world.do(e.CommitSlices(ino, slices, 0, False)).errno


def pending_deletions(world: World) -> set[int]:
    return {deletion.slice for deletion in reads.pending_deletions(world.txn)}


def test_one_slice_can_back_several_extents() -> None:
    world, ino, pack = world_with_file()
    pieces = [e.NewSlice(0, 1000 * n, pack, 30, 10 * n, 10) for n in range(3)]
    assert commit(world, ino, *pieces) == 0
    assert reads.read_slices(world.txn, ino, 0, 1).chunks[0] == [
        Extent(1000 * n, 10, pack, 10 * n, 30, False) for n in range(3)
    ]
    assert invariants.check(world.txn) == []


def test_a_shared_slice_is_freed_with_its_last_extent() -> None:
    world, ino, pack = world_with_file()
    assert commit(world, ino, e.NewSlice(0, 0, pack, 20, 0, 10), e.NewSlice(0, 5000, pack, 20, 10, 10)) == 0
    assert commit(world, ino, e.NewSlice(0, 5000, pack + 1, 10, 0, 10)) == 0
    assert pending_deletions(world) == set()
    assert commit(world, ino, e.NewSlice(0, 0, pack + 2, 10, 0, 10)) == 0
    assert pending_deletions(world) == {pack}
    assert invariants.check(world.txn) == []


def test_a_slice_overwritten_and_reused_in_one_commit_is_not_freed() -> None:
    """The second write overwrites the pack's only extent before the third write refers to the pack again."""
    world, ino, pack = world_with_file()
    first, cover, again = (
        e.NewSlice(0, 0, pack, 20, 0, 10),
        e.NewSlice(0, 0, pack + 1, 10, 0, 10),
        e.NewSlice(0, 50, pack, 20, 10, 10),
    )
    assert commit(world, ino, first, cover, again) == 0
    assert pending_deletions(world) == set()
    assert world.txn.get(keys.pending_deletion(pack)) is None
    assert invariants.check(world.txn) == []


def test_a_shared_slice_cannot_span_chunks_differ_in_size_or_be_inline() -> None:
    world, ino, pack = world_with_file()
    base = e.NewSlice(0, 0, pack, 20, 0, 10)
    for other in (
        e.NewSlice(1, 0, pack, 20, 10, 10),
        e.NewSlice(0, 50, pack, 30, 10, 10),
        e.NewSlice(0, 50, pack, 20, 0, 20, b"x" * 20),
    ):
        assert commit(world, ino, base, other) == errno.EINVAL
    assert reads.read_slices(world.txn, ino, 0, 2).chunks == {}


def test_inline_data_has_a_lower_limit_beyond_the_start_of_a_file(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("keelfs.core.ops.commit_slices.INLINE_CHUNK_MAX", 100)
    world, ino, first = world_with_file('{"inline_bytes": 100}')
    places = enumerate([(0, 0), (0, 1500), (0, 1501), (1, 0), (1, 100)], first)
    errors = [commit(world, ino, e.NewSlice(*place, number, 100, 0, 100, b"i" * 100)) for number, place in places]
    assert errors == [0, 0, errno.EOPNOTSUPP, 0, errno.EOPNOTSUPP]


@pytest.mark.full
@pytest.mark.budget(quick_s=0.2, full_s=1)
def test_random_shared_slices_match_a_byte_level_model(budget: Budget) -> None:
    """Write random packs over a small range. Every byte must come from its last write. Freed slices must be unreferenced."""
    for seed in budget.seeds():
        rng = random.Random(seed)
        world, ino, next_slice = world_with_file()
        expected: dict[int, tuple[int, int]] = {}
        for _ in range(40):
            slices = []
            for _ in range(rng.randint(1, 3)):
                size = rng.randint(4, 40)
                at = 0
                while at < size:
                    length = rng.randint(1, size - at)
                    slices.append(e.NewSlice(0, rng.randint(0, 200), next_slice, size, at, length))
                    at += length
                next_slice += 1
            rng.shuffle(slices)
            assert commit(world, ino, *slices) == 0, f"seed {seed}"
            for write in slices:
                expected |= {write.pos + n: (write.slice, write.off + n) for n in range(write.length)}
            chunk = reads.read_slices(world.txn, ino, 0, 1).chunks[0]
            actual = {extent.pos + n: (extent.slice, extent.off + n) for extent in chunk for n in range(extent.length)}
            assert actual == expected, f"seed {seed}"
            assert pending_deletions(world) & {extent.slice for extent in chunk} == set(), f"seed {seed}"
            assert invariants.check(world.txn) == [], f"seed {seed}"


def test_the_number_of_extents_in_a_chunk_is_limited() -> None:
    """The limit bounds the size of the stored chunk, and of the reply that contains it."""
    from keelfs.core.data import extents

    world, ino, first = world_with_file()
    full = extents.encode([Extent(4 * n, 1, first, 0, 1, False) for n in range(EXTENTS_MAX)])
    assert 4 * EXTENTS_MAX < CHUNK_BYTES
    world.txn.put(keys.chunk(ino, 0), full)
    assert commit(world, ino, e.NewSlice(0, 4 * EXTENTS_MAX + 10, first + 1, 1, 0, 1)) == errno.EFBIG
    assert commit(world, ino, e.NewSlice(0, 0, first + 1, 1, 0, 1)) == 0
