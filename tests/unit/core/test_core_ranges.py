"""The core against a naive model of file contents: fallocate, copy_range, commit, truncate, link and reap in any order.

A model file is a dict from position to (slice, offset in the slice), or to ZERO where space is allocated but unwritten. Slice
owners, freed slices and the volume's usage are recomputed from these dicts. Positions are multiples of UNIT near the first
chunk boundaries, so a file has only a few hundred units, and a shift moves whole units.
"""

from __future__ import annotations

import errno
from unittest import mock

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from keelfs.core import codec, invariants, keys, machine, reads
from keelfs.core import entry as e
from keelfs.core.data import extents, ranges
from keelfs.core.entry import ROOT
from keelfs.core.inode import usage
from keelfs.core.model import CHUNK_BYTES, FILE_SIZE_MAX, ZEROS, Extent, Ino
from keelfs.core.ops import compact_chunk
from keelfs.core.ops.fallocate import COLLAPSE_RANGE, INSERT_RANGE, KEEP_SIZE, PUNCH_HOLE, ZERO_RANGE
from keelfs.core.tree import inode_removal
from keelfs.metaserver.replica import tree_dump
from tests.kit.budget import Budget
from tests.kit.core.core_world import DictTxn, World
from tests.kit.core.soundness import require_sound
from tests.unit.core.dump_and_load import check_reload

UNIT = 2 << 20
PER_CHUNK = CHUNK_BYTES // UNIT
ZERO = (ZEROS, 0)
#: Units near the start and around the ends of the first two chunks.
UNITS = st.one_of(
    st.integers(0, 6), st.integers(PER_CHUNK - 3, PER_CHUNK + 3), st.integers(2 * PER_CHUNK - 3, 2 * PER_CHUNK + 3)
)
LENGTHS = st.one_of(
    st.integers(1, 5), st.integers(PER_CHUNK - 2, PER_CHUNK + 2), st.sampled_from([2, 3, 4]).map(lambda n: n * PER_CHUNK)
)
WHICH = st.integers(0, 2)


class File:
    """The model of a file. `units` maps each unit's number to its contents."""

    def __init__(self, ino: Ino) -> None:
        self.ino = ino
        self.units: dict[int, tuple[int, int]] = {}
        self.size = 0  # in units
        self.named = True


class Files(RuleBasedStateMachine):
    @initialize()
    def start(self) -> None:
        self.world = World()
        self.next_slice = self.world.do(e.AllocateIds(e.SLICE_IDS, 100_000)).first
        self.files: list[File] = []
        self.written: set[int] = set()
        for number in range(3):
            self.files.append(self.create_file(number))

    def create_file(self, number: int) -> File:
        op = e.Create(self.world.root, b"f%d" % number, 0o644, 0, True, ROOT)
        inode = self.world.inode_of(op)
        return File(inode.ino)

    # --- what the model does ------------------------------------------------------------------------------------------

    def expect(self, op: e.Op, number: int = 0) -> e.Result:
        result = self.world.do(op)
        assert result.errno == number, f"{op}: {errno.errorcode.get(result.errno)} {result.detail}"
        return result

    @rule(which=WHICH, at=UNITS, length=LENGTHS)
    def write(self, which: int, at: int, length: int) -> None:
        file = self.files[which]
        length = min(length, PER_CHUNK - at % PER_CHUNK)
        number, self.next_slice = self.next_slice, self.next_slice + 1
        chunk, pos = divmod(at, PER_CHUNK)
        size = length * UNIT
        new = e.NewSlice(chunk, pos * UNIT, number, size, 0, size)
        self.expect(e.CommitSlices(file.ino, (new,), 0, False))
        self.written.add(number)
        file.units |= {at + n: (number, n) for n in range(length)}
        file.size = max(file.size, at + length)

    @rule(which=WHICH, size=UNITS)
    def truncate(self, which: int, size: int) -> None:
        file = self.files[which]
        self.expect(e.SetAttr(file.ino, e.SetAttrValid.SIZE, 0, 0, 0, size * UNIT, 0, 0, 0, ROOT))
        if size <= file.size:
            file.units = {at: content for at, content in file.units.items() if at < size}
        file.size = size

    @rule(which=WHICH, at=UNITS, length=LENGTHS, keep=st.booleans())
    def allocate(self, which: int, at: int, length: int, keep: bool) -> None:
        file = self.files[which]
        self.expect(e.Fallocate(file.ino, KEEP_SIZE if keep else 0, at * UNIT, length * UNIT))
        for unit in range(at, at + length):
            file.units.setdefault(unit, ZERO)
        file.size = file.size if keep else max(file.size, at + length)

    @rule(which=WHICH, at=UNITS, length=LENGTHS, keep=st.booleans())
    def zero(self, which: int, at: int, length: int, keep: bool) -> None:
        file = self.files[which]
        self.expect(e.Fallocate(file.ino, ZERO_RANGE | (KEEP_SIZE if keep else 0), at * UNIT, length * UNIT))
        file.units |= dict.fromkeys(range(at, at + length), ZERO)
        file.size = file.size if keep else max(file.size, at + length)

    @rule(which=WHICH, at=UNITS, length=LENGTHS)
    def punch(self, which: int, at: int, length: int) -> None:
        file = self.files[which]
        self.expect(e.Fallocate(file.ino, PUNCH_HOLE | KEEP_SIZE, at * UNIT, length * UNIT))
        file.units = {unit: content for unit, content in file.units.items() if not at <= unit < at + length}

    @rule(which=WHICH, at=UNITS, length=LENGTHS)
    def collapse(self, which: int, at: int, length: int) -> None:
        file = self.files[which]
        op = e.Fallocate(file.ino, COLLAPSE_RANGE, at * UNIT, length * UNIT)
        if at + length >= file.size:
            self.expect(op, errno.EINVAL)
            return
        self.expect(op)
        moved = {unit - length: content for unit, content in file.units.items() if unit >= at + length}
        file.units = {unit: content for unit, content in file.units.items() if unit < at} | moved
        file.size -= length

    @rule(which=WHICH, at=UNITS, length=LENGTHS)
    def insert(self, which: int, at: int, length: int) -> None:
        file = self.files[which]
        op = e.Fallocate(file.ino, INSERT_RANGE, at * UNIT, length * UNIT)
        if at >= file.size:
            self.expect(op, errno.EINVAL)
            return
        self.expect(op)
        file.units = {unit if unit < at else unit + length: content for unit, content in file.units.items()}
        file.size += length

    @rule(which=WHICH, at=UNITS, to=WHICH, at2=UNITS, length=LENGTHS)
    def copy(self, which: int, at: int, to: int, at2: int, length: int) -> None:
        source, target = self.files[which], self.files[to]
        op = e.CopyRange(source.ino, at * UNIT, target.ino, at2 * UNIT, length * UNIT)
        length = max(min(length, source.size - at), 0)
        if source is target and length and abs(at - at2) < length:
            self.expect(op, errno.EINVAL)
            return
        assert self.expect(op).count == length * UNIT
        if not length:
            return
        copied = {at2 + n: source.units[at + n] for n in range(length) if at + n in source.units}
        target.units = {unit: content for unit, content in target.units.items() if not at2 <= unit < at2 + length} | copied
        target.size = max(target.size, at2 + length)

    @rule(which=WHICH, chunk=st.integers(0, 2), chosen=st.integers(1, 255), late=st.booleans())
    def compact(self, which: int, chunk: int, chosen: int, late: bool) -> None:
        """Compact the data extents that the bits of `chosen` select. If `late`, a racing write makes this fail."""
        file = self.files[which]
        row = reads.read_slices(self.world.txn, file.ino, chunk, 1).chunks.get(chunk, [])
        selected = [extent for at, extent in enumerate(row) if extent.slice != ZEROS and chosen >> at % 8 & 1]
        if not selected:
            return
        places: list[tuple[int, int]] = []
        for extent in selected:
            if places and sum(places[-1]) == extent.pos:
                places[-1] = (places[-1][0], places[-1][1] + extent.length)
            else:
                places.append((extent.pos, extent.length))
        old_extents = [extent for extent in row if selected[0].pos <= extent.pos <= selected[-1].pos]
        number, self.next_slice = self.next_slice, self.next_slice + 1
        op = e.CompactChunk(file.ino, chunk, number, tuple(places), compact_chunk.digest(old_extents))
        if late:
            self.write(which, chunk * PER_CHUNK + selected[-1].pos // UNIT, 1)
            self.expect(op, errno.EAGAIN)
            return
        self.expect(op)
        self.written.add(number)
        n = 0
        for pos, length in places:
            for unit in range(pos // UNIT, (pos + length) // UNIT):
                file.units[chunk * PER_CHUNK + unit] = (number, n)
                n += 1

    @rule(which=WHICH)
    def replace(self, which: int) -> None:
        """Unlink and reap a file, and create a new one in its place."""
        self.expect(e.Unlink(self.world.root, b"f%d" % which, ROOT))
        while self.world.serve(e.Reap((self.files[which].ino,), 1)).first:
            pass
        self.files[which] = self.create_file(which)

    # --- what must hold -----------------------------------------------------------------------------------------------

    @invariant()
    def agree(self) -> None:
        if not hasattr(self, "world"):
            return
        txn = self.world.txn
        require_sound(txn)
        owners: dict[int, set[tuple[int, int]]] = {}
        charged = 0
        for file in self.files:
            inode = reads.getattr(txn, file.ino)
            assert (inode.size, inode.allocated) == (file.size * UNIT, len(file.units) * UNIT)
            charged += usage.charged(inode.allocated)
            assert units_of(txn, file.ino) == file.units
            chunks = reads.read_slices(txn, file.ino, 0, file.size // PER_CHUNK + 20).chunks  # also beyond the end
            assert sum(extent.length for row in chunks.values() for extent in row) // UNIT == len(
                [unit for unit in file.units if unit < -(-file.size // PER_CHUNK) * PER_CHUNK]
            )
            for unit, (number, _) in file.units.items():
                owners.setdefault(number, set()).add((file.ino, unit // PER_CHUNK))
        assert reads.statfs(txn, self.world.volume).usage.bytes == charged
        owners.pop(ZEROS, None)
        extra_owners = {keys.number_at(key): codec.decode_counter(value) for key, value in txn.scan(keys.SLICE_REFS)}
        assert extra_owners == {
            number: len(owning_chunks) - 1 for number, owning_chunks in owners.items() if len(owning_chunks) > 1
        }
        pending = {deletion.slice for deletion in reads.pending_deletions(txn)}
        assert pending == self.written - owners.keys()

    def teardown(self) -> None:
        """Check that replaying the log gives an identical state, and that the volume survives a dump and load."""
        if hasattr(self, "world"):
            replayed = DictTxn()
            for entry in self.world.log:
                machine.apply(replayed, entry)
            assert replayed.data == self.world.txn.data
            with mock.patch.object(tree_dump, "BATCH_BYTES", 200):
                check_reload(self.world.txn)


def units_of(txn: DictTxn, ino: int) -> dict[int, tuple[int, int]]:
    """Return the contents of every unit of a file, including units beyond its end."""
    units = {}
    for key, value in txn.scan(keys.chunks(ino)):
        base = keys.short_at(key, 9) * PER_CHUNK
        if run := extents.run_before(value):
            units |= dict.fromkeys(range(base - run * PER_CHUNK, base + PER_CHUNK), ZERO)
            continue
        for extent in extents.decode(value):
            assert not (extent.pos | extent.length | extent.off) % UNIT
            for n in range(extent.length // UNIT):
                number = extent.off // UNIT + n if extent.slice != ZEROS else 0
                units[base + extent.pos // UNIT + n] = (extent.slice, number)
    return units


def test_random_range_operations_match_the_model(budget: Budget) -> None:
    budget.run_machine(Files, steps=60, examples=8)


# --- single rules -----------------------------------------------------------------------------------------------------


def world_with_files(settings_json: str = "{}", files: int = 2) -> tuple[World, list[Ino], int]:
    """A world with files f0, f1, ..., and the first of a thousand slice numbers."""
    world = World(settings_json)
    first = world.do(e.AllocateIds(e.SLICE_IDS, 1000)).first
    inodes = [world.do(e.Create(world.root, b"f%d" % n, 0o644, 0, True, ROOT)).inode for n in range(files)]
    return world, [inode.ino for inode in inodes if inode is not None], first


def extents_of(world: World, ino: int) -> dict[int, list[Extent]]:
    return reads.read_slices(world.txn, ino, 0, 4).chunks


def write(world: World, ino: int, at: int, length: int, number: int, data: bytes = b"") -> e.Result:
    chunk, pos = divmod(at, CHUNK_BYTES)
    return world.do(e.CommitSlices(ino, (e.NewSlice(chunk, pos, number, length, 0, length, data),), 0, False))


@pytest.mark.parametrize(
    ("mode", "offset", "length", "number"),
    [
        (0, 0, 0, errno.EINVAL),
        (0, FILE_SIZE_MAX, 1, errno.EFBIG),
        (0, 2**64 - 1, 2**64 - 1, errno.EFBIG),
        (PUNCH_HOLE, 0, 1, errno.EOPNOTSUPP),
        (64, 0, 1, errno.EOPNOTSUPP),  # UNSHARE_RANGE
        (4, 0, 1, errno.EOPNOTSUPP),  # NO_HIDE_STALE
        (KEEP_SIZE | COLLAPSE_RANGE, 0, 4096, errno.EOPNOTSUPP),
        (COLLAPSE_RANGE, 1, 4096, errno.EINVAL),
        (COLLAPSE_RANGE, 0, 4095, errno.EINVAL),
        (COLLAPSE_RANGE, 0, 8192, errno.EINVAL),  # up to the end
        (INSERT_RANGE, 1, 4096, errno.EINVAL),
        (INSERT_RANGE, 8192, 4096, errno.EINVAL),  # at the end
        (INSERT_RANGE, 0, FILE_SIZE_MAX, errno.EFBIG),
    ],
)
def test_fallocate_refuses_invalid_modes_and_ranges(mode: int, offset: int, length: int, number: int) -> None:
    world, (ino, _), first = world_with_files()
    assert write(world, ino, 0, 8192, first).errno == 0
    assert world.do(e.Fallocate(ino, mode, offset, length)).errno == number
    assert invariants.check(world.txn) == []


PEBIBYTE = 1 << 50


@pytest.mark.full
@pytest.mark.parametrize("mode", [0, KEEP_SIZE, ZERO_RANGE, ZERO_RANGE | KEEP_SIZE])
@pytest.mark.parametrize("size", [2 << 40, PEBIBYTE, FILE_SIZE_MAX - 5])
def test_a_range_of_any_size_is_allocated_by_a_few_records(mode: int, size: int) -> None:
    world, (ino, _), first = world_with_files()
    assert write(world, ino, 3 * CHUNK_BYTES, 4096, first).errno == 0
    result = world.do(e.Fallocate(ino, mode, 5, size))
    assert (result.errno, result.count) == (0, size)
    assert result.inode is not None
    tail = extents.EXTENT_CHARGE - 5 if size % CHUNK_BYTES == 0 else 0  # a last chunk of 5 bytes is charged for its record
    assert result.inode.allocated == size + tail
    assert len(list(world.txn.scan(keys.chunks(ino)))) <= 5
    assert write(world, ino, size // 2 // 4096 * 4096, 4096, first + 1).errno == 0
    assert invariants.check(world.txn) == []
    punched = world.inode_of(e.Fallocate(ino, PUNCH_HOLE | KEEP_SIZE, size // 4, size // 2))
    edge = extents.EXTENT_CHARGE - 5 if size % CHUNK_BYTES else 0  # a chunk keeps 5 bytes
    assert punched.allocated == size - size // 2 + tail + edge
    truncated = world.inode_of(e.SetAttr(ino, e.SetAttrValid.SIZE, 0, 0, 0, 3 * CHUNK_BYTES + 100, 0, 0, 0, ROOT))
    assert truncated.allocated == 3 * CHUNK_BYTES + 95
    assert invariants.check(world.txn) == []


def test_punching_a_hole_across_many_chunks_proceeds_in_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    world, (ino, _), first = world_with_files()
    for chunk in range(7):
        assert write(world, ino, chunk * CHUNK_BYTES, 4096, first + chunk).errno == 0
    monkeypatch.setattr(ranges, "STEP_RECORDS", 3)
    offset, remaining, steps = 100, 20 * CHUNK_BYTES, 0
    while remaining:
        punched = world.do(e.Fallocate(ino, PUNCH_HOLE | KEEP_SIZE, offset, remaining)).count
        assert punched
        offset, remaining, steps = offset + punched, remaining - punched, steps + 1
    assert steps == 3
    assert extents.decode(world.txn.data[keys.chunk(ino, 0)])[0].length == 100
    assert len(list(world.txn.scan(keys.chunks(ino)))) == 1


@pytest.mark.parametrize("stride", [1, 5, 1000])
def test_a_long_file_is_truncated_in_steps_from_its_end(stride: int, monkeypatch: pytest.MonkeyPatch) -> None:
    world, (ino, _), first = world_with_files()
    for n in range(10):
        assert write(world, ino, n * stride * CHUNK_BYTES, 4096, first + n).errno == 0
    monkeypatch.setattr(ranges, "STEP_RECORDS", 3)
    sizes, unfinished = [world.do(e.SetAttr(ino, 0, 0, 0, 0, 0, 0, 0, 0, ROOT)).inode.size], 1  # type: ignore[union-attr]
    while unfinished:
        records = len(list(world.txn.scan(keys.chunks(ino))))
        result = world.do(e.SetAttr(ino, e.SetAttrValid.SIZE, 0, 0, 0, 100, 0, 0, 0, ROOT))
        assert result.inode is not None
        unfinished = result.count
        sizes.append(result.inode.size)
        assert records - len(list(world.txn.scan(keys.chunks(ino)))) <= 3
        assert invariants.check(world.txn) == []
    assert sizes == sorted(set(sizes), reverse=True)
    assert sizes[-1] == result.inode.allocated == 100


def test_a_search_for_data_skips_allocated_ranges() -> None:
    world, (ino, _), first = world_with_files()
    assert world.do(e.Fallocate(ino, 0, 0, PEBIBYTE)).errno == 0
    assert write(world, ino, PEBIBYTE // 2, 4096, first).errno == 0
    queries = 0
    chunk = 1
    while not any(
        extent.slice != ZEROS for row in reads.read_slices(world.txn, ino, chunk, 1).chunks.values() for extent in row
    ):
        chunk += reads.read_slices(world.txn, ino, chunk, 1).covered
        queries += 1
    assert (chunk, queries) == (PEBIBYTE // 2 // CHUNK_BYTES, 1)


def test_fallocate_and_copy_range_require_regular_files() -> None:
    world, (ino, _), _ = world_with_files()
    fifo = world.inode_of(e.MkNod(world.root, b"p", 0o010644, 0, 0, ROOT))
    assert world.do(e.Fallocate(world.root, 0, 0, 1)).errno == errno.EISDIR
    assert world.do(e.Fallocate(fifo.ino, 0, 0, 1)).errno == errno.ENODEV
    assert world.do(e.CopyRange(world.root, 0, ino, 0, 1)).errno == errno.EISDIR
    assert world.do(e.CopyRange(ino, 0, fifo.ino, 0, 1)).errno == errno.EINVAL
    assert world.do(e.CopyRange(99, 0, ino, 0, 1)).errno == errno.ENOENT


def test_a_file_that_is_allocated_bit_by_bit_stays_one_extent() -> None:
    world, (ino, _), _ = world_with_files()
    for n in range(50):
        assert world.do(e.Fallocate(ino, 0, 100 * n, 150)).errno == 0
    assert extents_of(world, ino) == {0: [Extent(0, 5050, ZEROS, 0, 0, False)]}
    assert world.do(e.Fallocate(ino, ZERO_RANGE, 0, 6000)).errno == 0
    assert extents_of(world, ino) == {0: [Extent(0, 6000, ZEROS, 0, 0, False)]}


def test_preallocated_and_shared_space_are_charged_in_full() -> None:
    world, (ino, other), first = world_with_files('{"capacity_bytes": 65536}')
    assert world.do(e.Fallocate(ino, 0, 0, 65537)).errno == errno.ENOSPC
    assert world.do(e.Fallocate(ino, 0, 0, 32768)).errno == 0
    assert write(world, ino, 0, 32768, first).errno == 0
    assert world.do(e.CopyRange(ino, 0, other, 0, 32768)).count == 32768
    assert world.do(e.CopyRange(ino, 0, other, 32768, 1)).errno == errno.ENOSPC
    assert reads.statfs(world.txn, world.volume).usage.bytes == 65536


def test_inline_data_is_shared_at_any_offset_and_deleted_with_its_last_owner() -> None:
    world, (ino, other), first = world_with_files()
    assert write(world, ino, 0, 100, first, b"i" * 100).errno == 0
    assert world.do(e.CopyRange(ino, 0, other, 2 * CHUNK_BYTES - 50, 100)).count == 100
    contents = reads.read_slices(world.txn, other, 1, 2)
    assert contents.inline == {first: b"i" * 100}
    assert world.do(e.Fallocate(ino, PUNCH_HOLE | KEEP_SIZE, 0, 100)).errno == 0
    assert world.do(e.Fallocate(other, ZERO_RANGE, 2 * CHUNK_BYTES, 50)).errno == 0
    assert world.txn.get(keys.inline(first)) is not None
    assert world.do(e.Fallocate(other, ZERO_RANGE, CHUNK_BYTES, CHUNK_BYTES)).errno == 0
    assert world.txn.get(keys.inline(first)) is None
    assert invariants.check(world.txn) == []


def test_copy_range_respects_the_inline_limit_of_a_chunk() -> None:
    """A chunk's inline data must fit in one reply. Beyond the limit, the caller has to copy the bytes itself."""
    world, (ino, other), first = world_with_files('{"inline_bytes": 65536}')
    for n in range(17):
        assert write(world, ino, 0, 65536, first + n, bytes(65536)).errno == 0
        result = world.do(e.CopyRange(ino, 0, other, n * 65536, 65536))
        assert result.errno == (errno.EOPNOTSUPP if n == 16 else 0)
    contents = reads.read_slices(world.txn, other, 0, 1)
    assert sum(map(len, contents.inline.values())) == ranges.INLINE_CHUNK_MAX


def test_a_shared_slice_cannot_be_committed() -> None:
    """The slice already has owners, so a forged commit would add an owner that its reference count does not include."""
    world, (ino, other), first = world_with_files()
    assert write(world, ino, 0, 100, first).errno == 0
    assert world.do(e.CopyRange(ino, 0, other, 0, 100)).count == 100
    third = world.inode_of(e.Create(world.root, b"g", 0o644, 0, True, ROOT))
    assert write(world, third.ino, 0, 100, first).errno == errno.EINVAL
    assert write(world, third.ino, 0, 100, ZEROS).errno == errno.EINVAL


def test_copy_range_stops_at_the_end_of_the_source_and_at_the_step_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    world, (ino, other), first = world_with_files()
    for n in range(6):
        assert write(world, ino, 20 * n, 10, first + n).errno == 0
    assert world.do(e.CopyRange(ino, 100, other, 0, 1000)).count == 10
    assert world.do(e.CopyRange(ino, 110, other, 500, 1000)).count == 0
    assert reads.getattr(world.txn, other).size == 10
    monkeypatch.setattr(ranges, "STEP_EXTENTS", 2)
    assert world.do(e.CopyRange(ino, 5, other, 0, 1000)).count == 35
    assert world.do(e.CopyRange(ino, 0, other, FILE_SIZE_MAX - 5, 100)).count == 5
    assert world.do(e.CopyRange(ino, 0, other, FILE_SIZE_MAX, 100)).errno == errno.EFBIG
    assert invariants.check(world.txn) == []


def test_insert_range_refuses_to_shift_too_many_extents(monkeypatch: pytest.MonkeyPatch) -> None:
    world, (ino, _), first = world_with_files()
    for n in range(4):
        assert write(world, ino, 8192 * n, 4096, first + n).errno == 0
    monkeypatch.setattr(ranges, "SHIFTED_EXTENTS_MAX", 3)
    assert world.do(e.Fallocate(ino, INSERT_RANGE, 0, 4096)).errno == errno.EFBIG
    monkeypatch.setattr(ranges, "SHIFTED_EXTENTS_MAX", 4)
    assert world.do(e.Fallocate(ino, INSERT_RANGE, 0, 4096)).errno == 0


def test_fallocate_and_copy_range_clear_setuid_and_setgid() -> None:
    world, (ino, other), _ = world_with_files()
    for op in (e.Fallocate(ino, 0, 0, 10, True), e.CopyRange(other, 0, ino, 0, 10, True)):
        world.do(e.SetAttr(ino, e.SetAttrValid.MODE, 0o6755, 0, 0, 0, 0, 0, 0, ROOT))
        if isinstance(op, e.CopyRange):
            write(world, other, 0, 10, 1)
        changed = world.inode_of(op)
        assert changed.mode & 0o7777 == 0o755
        assert changed.data_version == changed.version == world.index
        assert changed.mtime_ns == changed.ctime_ns == world.now_ns


# --- files without a name ---------------------------------------------------------------------------------------------


def unnamed(world: World, cred: e.Cred = ROOT) -> e.Result:
    return world.do(e.TmpFile(world.root, 0o666, 0o022, cred))


def test_a_tmpfile_can_be_linked() -> None:
    world, _, first = world_with_files()
    before = reads.getattr(world.txn, world.root)
    inode = unnamed(world).inode
    assert inode is not None
    assert (inode.nlink, inode.parent, inode.mode) == (0, 0, 0o100644)
    assert list(reads.orphans(world.txn)) == [inode.ino]
    assert reads.getattr(world.txn, world.root) == before
    assert write(world, inode.ino, 0, 10, first).errno == 0
    assert invariants.check(world.txn) == []
    linked = world.inode_of(e.Link(inode.ino, world.root, b"name", ROOT))
    assert (linked.nlink, linked.parent, linked.size) == (1, world.root, 10)
    assert not list(reads.orphans(world.txn))
    assert world.do(e.Link(inode.ino, world.root, b"name2", ROOT)).errno == 0
    assert invariants.check(world.txn) == []


def test_an_unlinked_file_cannot_be_linked_again() -> None:
    """Only an orphan that never had a name can be linked, so a link that arrives after the last unlink fails."""
    world, (ino, _), _ = world_with_files()
    assert world.do(e.Unlink(world.root, b"f0", ROOT)).errno == 0
    assert world.do(e.Link(ino, world.root, b"name", ROOT)).errno == errno.ENOENT
    inode = unnamed(world).inode
    assert inode is not None
    assert world.do(e.Link(inode.ino, world.root, b"name", ROOT)).errno == 0
    assert world.do(e.Unlink(world.root, b"name", ROOT)).errno == 0
    assert world.do(e.Link(inode.ino, world.root, b"name", ROOT)).errno == errno.ENOENT


def test_a_partially_reaped_tmpfile_cannot_be_linked() -> None:
    world, _, first = world_with_files()
    inode = unnamed(world).inode
    assert inode is not None
    for n in range(3):
        assert write(world, inode.ino, n * CHUNK_BYTES, 10, first + n).errno == 0
    assert world.serve(e.Reap((inode.ino,), 1)).first == 1
    assert world.do(e.Link(inode.ino, world.root, b"name", ROOT)).errno == errno.ENOENT
    while world.serve(e.Reap((inode.ino,), 1)).first:
        pass
    assert invariants.check(world.txn) == []
    assert {deletion.slice for deletion in reads.pending_deletions(world.txn)} == {first, first + 1, first + 2}


def test_a_tmpfile_needs_a_writable_directory_and_a_free_inode() -> None:
    world, (ino, _), _ = world_with_files('{"capacity_inodes": 4}')
    assert world.do(e.SetAttr(world.root, e.SetAttrValid.MODE, 0o755, 0, 0, 0, 0, 0, 0, ROOT)).errno == 0
    assert unnamed(world, e.Cred(1000, 1000)).errno == errno.EACCES
    assert world.do(e.TmpFile(ino, 0o644, 0, ROOT)).errno == errno.ENOTDIR
    assert world.do(e.TmpFile(99, 0o644, 0, ROOT)).errno == errno.ENOENT
    assert unnamed(world).errno == 0
    assert unnamed(world).errno == errno.ENOSPC


def test_one_operation_handles_a_limited_number_of_extents(monkeypatch: pytest.MonkeyPatch) -> None:
    world, (ino, sparse), first = world_with_files()
    size = 4 * CHUNK_BYTES
    for n in range(12):  # three in each chunk
        assert write(world, ino, n // 3 * CHUNK_BYTES + n % 3 * 20, 10, first + n).errno == 0
    assert write(world, sparse, size, 1, first + 12).errno == 0
    monkeypatch.setattr(ranges, "STEP_EXTENTS", 2)
    with mock.patch.object(extents, "within", wraps=extents.within) as decoded:
        assert world.do(e.CopyRange(ino, 0, sparse, size, size)).count == 40
    assert decoded.call_count == 1
    assert world.do(e.CopyRange(sparse, 0, ino, 0, size)).count == 40, "the target counts too"
    assert world.do(e.Fallocate(ino, PUNCH_HOLE | KEEP_SIZE, 0, size)).count == CHUNK_BYTES, "a crowded chunk comes first"
    assert world.do(e.Fallocate(ino, PUNCH_HOLE | KEEP_SIZE, CHUNK_BYTES, size)).count == 40
    assert ranges.shrink_to(world.txn, reads.getattr(world.txn, ino), 0) == 3 * CHUNK_BYTES
    for name in [codec.decode_listing(value)[2] for _, value in world.txn.scan(keys.listings(world.root))]:
        world.do(e.Unlink(world.root, name, ROOT))
    monkeypatch.setattr(inode_removal, "STEP_WORK", 5)
    assert [world.serve(e.Reap((ino,), 64)).count for _ in range(3)] == [0, 0, 1]
    assert invariants.check(world.txn) == []
