"""Everything that a client can grow inside one inode is limited, charged to quotas, and deleted in bounded steps."""

from __future__ import annotations

import errno

import pytest

from keelfs.core import entry as e
from keelfs.core import invariants, keys, machine, reads
from keelfs.core.data import extents, ranges
from keelfs.core.entry import ROOT, Item
from keelfs.core.lock import locks
from keelfs.core.model import (
    CHUNK_BYTES,
    CHUNK_SLICES_MAX,
    CLOSING,
    EXTENTS_MAX,
    INODES_FREE,
    XATTR_VALUE_MAX,
    XATTRS_BYTES_MAX,
    XATTRS_MAX,
    Ino,
    Limits,
)
from keelfs.core.ops.fallocate import KEEP_SIZE
from keelfs.core.space import quotas
from keelfs.core.tree import clone_walk
from keelfs.metaserver.limits.work import WORK_MAX, Work
from tests.kit.core.core_world import World
from tests.unit.core.dump_and_load import check_reload
from tests.unit.core.staged_clone import StagedClone

MIB = 1 << 20


def create(world: World, name: bytes, parent: int = 0) -> Ino:
    return world.inode_of(e.Create(Ino(parent or world.root), name, 0o644, 0, True, ROOT)).ino


def used(world: World) -> int:
    return reads.statfs(world.txn, world.volume).usage.bytes


@pytest.mark.full
def test_an_inode_at_the_xattr_limit_can_be_cloned_and_dumped() -> None:
    world = World()
    ino = create(world, b"f")
    count = XATTRS_BYTES_MAX // XATTR_VALUE_MAX
    errors = [world.do(e.SetXattr(ino, b"user.%d" % n, bytes(XATTR_VALUE_MAX), 0, ROOT)).errno for n in range(count)]
    assert errors == [0] * (count - 1) + [errno.ENOSPC]
    assert not world.do(e.SetXattr(ino, b"user.0", b"x" * XATTR_VALUE_MAX, 0, ROOT)).errno
    errors = [world.do(e.SetXattr(ino, b"user.%d" % n, b"", 0, ROOT)).errno for n in range(count - 1, XATTRS_MAX + 1)]
    assert errors == [0] * (len(errors) - 1) + [errno.ENOSPC]
    assert not StagedClone(world, ino, world.root, b"copy").run().errno
    check_reload(world.txn)


def test_a_trashed_file_with_a_full_xattr_list_survives_dump_and_load() -> None:
    world, name = World('{"trash_days": 1}'), b"n" * 255
    ino = create(world, name)
    for n in range(256):
        assert not world.do(e.SetXattr(ino, b"user.%0250d" % n, b"", 0, ROOT)).errno
    assert not world.do(e.Unlink(world.root, name, ROOT)).errno
    check_reload(world.txn)


def test_long_targets_of_symbolic_links_are_charged() -> None:
    world = World('{"capacity_bytes": 8192}')
    assert not world.do(e.SymLink(world.root, b"short", b"x" * 512, ROOT)).errno
    errors = [world.do(e.SymLink(world.root, b"%d" % n, b"x" * 513, ROOT)).errno for n in range(3)]
    assert (errors, used(world)) == ([0, 0, errno.ENOSPC], 8192)
    check_reload(world.txn)


@pytest.mark.full
def test_a_byte_limit_implies_an_inode_limit() -> None:
    world = World('{"capacity_bytes": 40960}')
    top = world.inode_of(e.MkDir(world.root, b"d", 0o755, 0, ROOT))
    assert not world.serve(e.SetQuota(world.volume, e.QUOTA_DIRECTORY, top.ino, Limits(bytes=4096))).errno
    assert quotas.gauges(world.txn, top)[1].total == INODES_FREE + 1
    for parent, capacity, refusal in ((top.ino, INODES_FREE + 1, errno.EDQUOT), (world.root, 7, errno.ENOSPC)):
        items = [Item(world.session, 0, 0, e.Create(parent, b"%d" % n, 0o644, 0, True, ROOT)) for n in range(capacity + 1)]
        assert [result.errno for result in world.apply(*items)] == [0] * capacity + [refusal]
    assert invariants.check(world.txn) == []


def scatter(world: World, ino: Ino, count: int, *, chunk: int = 0, start: int = 0, each: int = 1) -> int:
    """Write `count` single bytes with holes between them. Return the highest errno, or 0.

    `each` is the number of bytes that share one slice.
    """
    first = world.do(e.AllocateIds(e.SLICE_IDS, count)).first
    pieces = [e.NewSlice(chunk, 2 * (start + n), first + n // each, each, n % each, 1) for n in range(count)]
    errors = [world.do(e.CommitSlices(ino, tuple(pieces[at : at + 1024]), 0, False)).errno for at in range(0, count, 1024)]
    return max(errors)


def truncate(ino: Ino, size: int) -> e.SetAttr:
    return e.SetAttr(ino, e.SetAttrValid.SIZE, 0, 0, 0, size, 0, 0, 0, ROOT)


def test_inline_data_kept_after_a_truncation_is_charged() -> None:
    world = World('{"capacity_bytes": 1048576}')
    first = world.do(e.AllocateIds(e.SLICE_IDS, 20)).first
    for n in range(20):
        ino = create(world, b"%d" % n)
        world.do(
            e.CommitSlices(ino, (e.NewSlice(0, 0, first + n, MIB // 2, 0, MIB // 2, bytes(MIB // 2)),), 0, False, spills=True)
        )
        assert not world.do(truncate(ino, 1)).errno
    assert 0 < sum(len(value) for _, value in world.txn.scan(keys.INLINE)) <= 4 * MIB
    assert invariants.check(world.txn) == []


@pytest.mark.full
def test_tiny_extents_are_charged() -> None:
    world = World('{"capacity_bytes": 65536}')
    ino = create(world, b"f")
    assert scatter(world, ino, 1024) == 0
    assert used(world) == 1024 * extents.EXTENT_CHARGE - 4096
    assert scatter(world, ino, 1024, start=1024) == errno.ENOSPC
    assert not StagedClone(world, create(world, b"g"), world.root, b"copy").run().errno
    check_reload(world.txn)


@pytest.mark.parametrize(("count", "each"), [(EXTENTS_MAX, 512), (CHUNK_SLICES_MAX, 1)])
def test_a_chunk_has_a_limit_of_extents_and_of_slices(count: int, each: int) -> None:
    world = World()
    ino = create(world, b"f")
    assert scatter(world, ino, count, each=each) == 0
    assert scatter(world, ino, 1, start=count) == errno.EFBIG
    assert world.do(e.CopyRange(ino, 0, ino, CHUNK_BYTES, CHUNK_BYTES)).count == 2 * ranges.STEP_EXTENTS


def test_a_commit_to_several_heavily_fragmented_chunks_fails_with_e2big() -> None:
    world = World()
    ino = create(world, b"f")
    for chunk in range(2):
        assert scatter(world, ino, CHUNK_SLICES_MAX, chunk=chunk) == 0
    holes = tuple(e.NewSlice(chunk, 0, 0, 0, 0, CHUNK_BYTES) for chunk in range(1024))
    assert [world.do(e.CommitSlices(ino, holes[:count], 0, False)).errno for count in (1024, 2, 1)] == [
        errno.E2BIG,
        errno.E2BIG,
        0,
    ]


@pytest.mark.full
@pytest.mark.parametrize("operation", ["reap", "sweep", "destroy"])
def test_a_deletion_step_is_bounded_even_with_many_large_files(operation: str) -> None:
    world = World()
    top = world.inode_of(e.MkDir(world.root, b"d", 0o755, 0, ROOT)).ino
    files = tuple(create(world, b"%d" % n, top) for n in range(6))
    for ino in files:
        assert scatter(world, ino, 700) == 0
    if operation == "sweep":
        world.serve(e.RemoveTree(world.root, b"d", True, ROOT))
    else:
        world.apply(*[Item(world.session, 0, 0, e.Unlink(top, b"%d" % n, ROOT)) for n in range(6)])
    step = {"reap": e.Reap(files, 256), "sweep": e.Sweep(world.volume, 400, (), 1 << 62), "destroy": e.DestroyVolume(1, 400)}[
        operation
    ]
    for steps in range(1, 4):
        assert not world.serve(step).errno
        assert len(list(world.txn.scan(keys.DELETE_QUEUE))) == 1400 * steps
    assert invariants.check(world.txn) == []


def test_space_beyond_the_end_of_a_file_is_truncated_in_steps() -> None:
    world = World()
    ino = create(world, b"f")
    for chunk in range(3 * ranges.STEP_RECORDS):
        assert not world.do(e.Fallocate(ino, KEEP_SIZE, (1 + chunk) * CHUNK_BYTES, 1)).errno
    assert [world.do(truncate(ino, 0)).count for _ in range(3)] == [1, 1, 0]
    assert used(world) == 0


def test_a_clone_splits_a_fragmented_file_into_small_pieces() -> None:
    world = World()
    ino = create(world, b"f")
    for chunk in range(4):
        assert scatter(world, ino, 500, chunk=chunk) == 0
    pieces = clone_walk.pieces(world.txn, reads.getattr(world.txn, ino), ROOT)
    assert [len(piece.chunks) for piece in pieces] == [1] * 4


def lock(ino: Ino, owner: int, first: int, last: int, *, wait: bool = False) -> e.SetLock:
    return e.SetLock(ino, owner, e.LOCK_RECORD, locks.F_WRLCK, first, last, 0, wait)


def add_locks_and_results(world: World, files: int, results: int) -> None:
    created = world.apply(
        *[Item(world.session, 0, 0, e.Create(world.root, b"%d" % n, 0o644, 0, True, ROOT)) for n in range(files)]
    )
    world.apply(*[Item(world.session, 0, 0, lock(result.inode.ino, 1, 0, 0)) for result in created if result.inode])
    world.apply(*[Item(world.session, 1 + n, 0, e.FinishDeletes(())) for n in range(results)])


@pytest.mark.full
@pytest.mark.parametrize("keep", [False, True])
def test_a_session_with_very_many_locks_and_results_closes_in_steps(keep: bool) -> None:
    world = World()
    add_locks_and_results(world, 500, 3000)
    world.serve(e.CloseSession(world.session, True, keep))
    assert world.do(e.FinishDeletes(())).errno == errno.ESTALE
    assert world.serve(e.OpenSession(world.volume, world.root, b"", "", "", world.session)).errno == errno.EAGAIN
    steps = 1
    while (record := reads.session(world.txn, world.session)) is not None and record.dormant == CLOSING:
        assert invariants.check(world.txn) == []
        world.serve(e.CloseSession(world.session, True, True))
        steps += 1
    assert (steps, reads.results_kept(world.txn, world.session)) == ((3, 3000) if keep else (4, 0))
    assert (list(world.txn.scan(keys.LOCKS)), invariants.check(world.txn)) == ([], [])


def test_a_volume_is_destroyed_after_its_sessions_have_closed_in_steps() -> None:
    world = World()
    add_locks_and_results(world, 500, 0)
    assert world.serve(e.DestroyVolume(world.volume, 1000)).count
    assert list(world.txn.scan(keys.LOCKS))
    while world.serve(e.DestroyVolume(world.volume, 1000)).count:
        assert invariants.check(world.txn) == []
    assert (list(world.txn.scan(keys.SESSION)), invariants.check(world.txn)) == ([], [])


@pytest.mark.full
def test_one_acknowledgement_deletes_a_limited_number_of_results() -> None:
    world, count = World(), machine.FORGET_MAX + 500
    add_locks_and_results(world, 0, count)
    for remaining in (500, 0):
        world.apply(Item(world.session, 0, count, e.FinishDeletes(())))
        assert (reads.results_kept(world.txn, world.session), invariants.check(world.txn)) == (remaining, [])


def test_work_estimates_count_extents_including_those_of_unapplied_operations() -> None:
    world = World()
    full, small, copy = create(world, b"full"), create(world, b"small"), create(world, b"copy")
    assert (scatter(world, full, 2048), scatter(world, small, 1)) == (0, 0)
    work = Work(world.txn)

    def estimate(op: e.Op) -> float:
        return work.add(Item(world.session, 1, 0, op))

    assert max(estimate(truncate(small, 0)), estimate(truncate(copy, 0))) < 8
    assert min(estimate(truncate(full, 0)), estimate(e.CopyRange(full, 0, copy, 0, MIB))) > WORK_MAX // 2
    assert work.units > WORK_MAX
    work = Work(world.txn, [work])
    assert estimate(truncate(copy, 0)) > WORK_MAX // 2
    work = Work(world.txn)
    assert estimate(truncate(copy, 0)) < 8
