"""Packs (one slice with the data of several files) and spills (large inline slices) in the state machine."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from dataclasses import replace

import pytest

from keelfs.core import entry as e
from keelfs.core import invariants, keys, reads
from keelfs.core.data import digests, extents
from keelfs.core.data.slices import further_owners
from keelfs.core.entry import ROOT
from keelfs.core.model import CHUNK_BYTES, SPILL_CHUNK_MAX, SPILL_MAX, CopiedRange, Ino
from keelfs.core.repair.plan import plan
from keelfs.core.repair.steps import steps
from tests.kit.core.core_world import World

PACK_BYTES = 1000


class Scene:
    """Three empty files and the number of a pack."""

    def __init__(self, settings: str = "{}") -> None:
        self.world = World(settings)
        self.a, self.b, self.c = (
            self.world.inode_of(e.Create(self.world.root, name, 0o644, 0, True, ROOT)).ino for name in (b"a", b"b", b"c")
        )
        self.pack = self.last = self.world.do(e.AllocateIds(e.SLICE_IDS, 64)).first

    def number(self) -> int:
        self.last += 1
        return self.last

    def part(self, off: int, pos: int = 0, *, joins: bool = True) -> e.NewSlice:
        return e.NewSlice(0, pos, self.pack, PACK_BYTES, off, 100, joins=joins)

    def inline(self, pos: int, size: int) -> e.NewSlice:
        return e.NewSlice(0, pos, self.number(), size, 0, size, b"x" * size)

    def commit(self, ino: Ino, *slices: e.NewSlice, append: bool = False, spills: bool = False) -> int:
        return self.world.send(e.CommitSlices(ino, slices, 0, False, append, spills)).errno

    def fill(self) -> None:
        for index, ino in enumerate((self.a, self.b, self.c)):
            assert self.commit(ino, self.part(100 * index, joins=index > 0)) == 0

    def resize(self, ino: Ino, size: int) -> None:
        self.world.do(e.SetAttr(ino, e.SetAttrValid.SIZE, 0, 0, 0, size, 0, 0, 0, ROOT))

    def queued(self) -> list[int]:
        return [deletion.slice for deletion in reads.pending_deletions(self.world.txn)]


@pytest.fixture
def s() -> Iterator[Scene]:
    scene = Scene()
    yield scene
    assert invariants.check(scene.world.txn) == []


def test_a_pack_is_deleted_with_its_last_file(s: Scene) -> None:
    s.fill()
    for ino in (s.a, s.c, s.b):
        assert (s.queued(), invariants.check(s.world.txn)) == ([], [])
        s.resize(ino, 0)
    assert s.queued() == [s.pack]


@pytest.mark.parametrize("pos", [0, 50, 100])
def test_a_chunk_with_several_parts_of_a_pack_counts_as_one_owner(s: Scene, pos: int) -> None:
    s.fill()
    assert s.commit(s.b, s.part(300, pos), s.part(400, 500)) == 0
    assert further_owners(s.world.txn, s.pack) == 2


def test_a_file_does_not_own_a_pack_if_the_same_commit_overwrites_its_packed_data(s: Scene) -> None:
    s.commit(s.a, s.part(0, joins=False))
    assert s.commit(s.b, s.part(100), s.inline(0, 100)) == 0
    assert (further_owners(s.world.txn, s.pack), s.queued()) == (0, [])


@pytest.mark.parametrize("joins", [False, True])
@pytest.mark.parametrize(("size", "chunks"), [(0, 1), (7, 1), (CHUNK_BYTES - 50, 2), (CHUNK_BYTES - 100, 2), (CHUNK_BYTES, 1)])
def test_appended_parts_of_a_pack_add_one_owner_per_chunk(s: Scene, joins: bool, size: int, chunks: int) -> None:
    if joins:
        s.commit(s.a, s.part(0, joins=False))
    s.resize(s.b, size)
    assert s.commit(s.b, s.part(100, joins=joins), s.part(300, 100, joins=joins), append=True) == 0
    assert 1 + further_owners(s.world.txn, s.pack) == joins + chunks


def test_invalid_pack_joins_fail_with_einval(s: Scene) -> None:
    s.commit(s.a, s.part(0, joins=False), inline := s.inline(100, PACK_BYTES))
    assert s.commit(s.b, replace(s.part(0), slice=inline.slice)) == errno.EINVAL
    assert s.commit(s.b, replace(s.part(0), slice=s.pack + 1000)) == errno.EINVAL
    assert s.commit(s.b, replace(s.inline(0, 10), joins=True)) == errno.EINVAL
    assert s.commit(s.b, s.part(100), s.part(200, 100, joins=False)) == errno.EINVAL
    assert s.commit(s.a, replace(s.part(100), size=PACK_BYTES + 1)) == errno.EINVAL
    s.resize(s.a, 0)
    assert s.commit(s.b, s.part(100)) == errno.EINVAL


def test_a_slice_number_cannot_be_committed_as_new_twice(s: Scene) -> None:
    first, inline = s.part(0, joins=False), s.inline(100, 10)
    assert s.commit(s.a, first, inline) == 0
    assert s.commit(s.b, first) == errno.EINVAL
    assert s.commit(s.b, replace(inline, data=b"y" * 10)) == errno.EINVAL
    assert s.commit(s.b, s.part(100)) == 0
    s.last = inline.slice - 1
    assert repack(s, s.b).errno == errno.EINVAL
    assert repack(s, s.b).errno == 0
    assert s.commit(s.c, replace(first, slice=s.last)) == errno.EINVAL


def test_a_repeated_commit_adds_only_its_new_slices(s: Scene) -> None:
    first, second = s.inline(0, 10), s.inline(10, 5)
    assert s.commit(s.a, first) == s.commit(s.a, replace(first, data=b"y" * 10), second) == 0
    assert reads.read_slices(s.world.txn, s.a, 0, 1).inline == {first.slice: first.data, second.slice: second.data}


def test_joining_a_pack_requires_a_live_pack_its_right_size_and_unused_bytes(s: Scene) -> None:
    assert s.commit(s.b, s.part(100)) == errno.EINVAL
    assert s.commit(s.a, s.part(100, joins=False), s.part(0, 100, joins=False)) == 0
    assert s.commit(s.b, replace(s.part(200), size=PACK_BYTES + 1)) == errno.EINVAL
    assert s.commit(s.b, s.part(199), s.part(500, 100)) == errno.EINVAL
    s.resize(s.a, 0)
    assert s.world.do(e.FinishDeletes((s.pack,))).count == 1
    assert s.commit(s.b, s.part(200)) == s.commit(s.b, s.part(200, joins=False)) == errno.EINVAL


@pytest.mark.parametrize("returns", [False, True])
def test_records_of_used_slice_numbers_are_deleted_with_their_allocation(s: Scene, returns: bool) -> None:
    s.fill()
    (page,) = s.world.txn.scan(keys.SLICE_USES)
    for _ in range(2):
        s.world.do(e.AllocateIds(e.SLICE_IDS, 1, (s.pack,)) if returns else e.AllocateIds(e.SLICE_IDS, 1 << 20))
    assert not list(s.world.txn.scan(keys.SLICE_USES))
    s.world.txn.put(*page)
    assert len(invariants.check(s.world.txn)) == 1
    for op in steps(plan(s.world.txn).changes):
        s.world.serve(op)


def test_spills_are_limited_per_commit_and_per_chunk(s: Scene) -> None:
    assert s.commit(s.a, s.inline(0, SPILL_MAX)) == errno.EINVAL
    assert s.commit(s.a, s.inline(1, SPILL_MAX), spills=True) == errno.EINVAL
    assert s.commit(s.a, s.inline(0, SPILL_MAX), s.inline(0, 1), spills=True) == errno.EINVAL
    count = SPILL_CHUNK_MAX // SPILL_MAX
    for pos in range(count):  # each spill leaves one byte of the previous spill visible
        assert s.commit(s.a, s.inline(pos, SPILL_MAX - pos), spills=True) == 0
    assert s.commit(s.a, s.inline(count, 1000), spills=True) == errno.EOPNOTSUPP
    assert len(reads.read_slices(s.world.txn, s.a, 0, 1).inline) == count


def test_ordinary_commits_keep_the_inline_limit_of_a_chunk() -> None:
    s, count = Scene('{"inline_bytes": 65536}'), SPILL_CHUNK_MAX // 65536
    s.last = s.world.do(e.AllocateIds(e.SLICE_IDS, 2 * count)).first
    assert [s.commit(s.a, s.inline(pos, 65536)) for pos in range(count + 1)] == [0] * count + [errno.EOPNOTSUPP]


def repack(s: Scene, *files: Ino) -> e.Result:
    """Move bytes 100 to 350 of the pack to a new slice."""
    return s.world.send(e.Repack(s.number(), 250, (CopiedRange(s.pack, 100, 250, 0),), tuple((ino, 0) for ino in files)))


def test_repacking_replaces_fully_copied_extents_without_changing_inodes(s: Scene) -> None:
    s.fill()
    assert s.commit(s.a, s.part(300, 100)) == 0  # only partly copied
    s.resize(s.c, 40)
    before = [reads.getattr(s.world.txn, ino) for ino in (s.a, s.b, s.c)]
    assert repack(s, s.a, s.b, s.c, s.b, s.world.root, Ino(999)).count == 2
    assert [reads.getattr(s.world.txn, ino) for ino in (s.a, s.b, s.c)] == before
    assert reads.read_slices(s.world.txn, s.c, 0, 1).chunks == {0: [(0, 40, s.last, 100, 250, False)]}
    s.resize(s.a, 0)
    assert s.queued() == [s.pack]


def test_invalid_repacks_are_refused(s: Scene) -> None:
    s.fill()
    assert repack(s, s.a).errno == errno.ENOENT
    copies, chunks = (CopiedRange(s.pack, 100, 100, 0),), ((s.b, 0),)
    for number, size in ((s.number(), 99), (s.number(), CHUNK_BYTES + 1), (s.pack, 100), (s.pack + 1000, 100)):
        assert s.world.send(e.Repack(number, size, copies, chunks)).errno == errno.EINVAL


def test_a_volume_without_inline_data_refuses_spills() -> None:
    s = Scene('{"inline_bytes": 0}')
    assert s.commit(s.a, s.inline(0, 10), spills=True) == errno.EINVAL


def test_read_slices_returns_all_spilled_data_of_the_returned_chunks(s: Scene) -> None:
    for chunk, count in enumerate((4, 1, 4, 4)):
        s.resize(s.a, chunk * CHUNK_BYTES)
        for _ in range(count):
            assert s.commit(s.a, s.inline(0, SPILL_MAX), append=True, spills=True) == 0
    contents = reads.read_slices(s.world.txn, s.a, 0, 4)
    assert contents.inline.keys() == {extent.slice for row in contents.chunks.values() for extent in row}


@pytest.mark.parametrize("size", [50, 5000])
def test_a_repair_does_not_spread_one_wrong_size_over_a_pack(s: Scene, size: int) -> None:
    s.fill()
    key, intact = keys.chunk(s.a, 0), dict(s.world.txn.scan(keys.CHUNK))
    s.world.txn.put(key, extents.encode([extent._replace(size=size) for extent in extents.decode(intact[key])]))
    for op in steps(plan(s.world.txn).changes):
        s.world.serve(op)
    assert dict(s.world.txn.scan(keys.CHUNK)) == intact


def test_a_repack_skips_a_file_that_is_gone_and_keeps_the_digests(s: Scene) -> None:
    s.fill()
    new = s.number()
    op = e.Repack(new, 300, (CopiedRange(s.pack, 0, 300, 0),), ((Ino(999), 0), (s.a, 0), (s.b, 0), (s.c, 0)), bytes(32))
    assert s.world.do(op).count == 3
    assert (digests.of_slice(s.world.txn, new), s.queued()) == (bytes(32), [s.pack])
    assert s.world.do(op).errno == errno.EINVAL, "the new slice is in use"


def test_a_repack_of_several_chunks_is_bounded_by_their_extents(s: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    s.fill()

    def repacked(limit: int, *files: Ino) -> int:
        monkeypatch.setattr("keelfs.core.ops.repack.EXTENTS_MAX", limit)
        chunks = tuple([(ino, 0) for ino in files])
        return s.world.do(e.Repack(s.number(), 300, (CopiedRange(s.pack, 0, 300, 0),), chunks)).errno

    assert (repacked(1, s.a, s.b), repacked(2, s.a, s.b), repacked(0, s.c)) == (errno.E2BIG, 0, 0)


def test_a_repack_of_inline_slices_lowers_the_charge(s: Scene) -> None:
    slices = [s.inline(at, 4096) for at in range(8)]  # each keeps 4,096 bytes in the state, of which few are visible
    assert s.commit(s.a, *slices) == 0
    before = reads.getattr(s.world.txn, s.a)
    copies = tuple([CopiedRange(new_slice.slice, 0, 4096, 4096 * at) for at, new_slice in enumerate(slices)])
    assert s.world.do(e.Repack(s.number(), 8 * 4096, copies, ((s.a, 0),))).count == 1
    assert reads.getattr(s.world.txn, s.a).allocated == before.size < before.allocated
