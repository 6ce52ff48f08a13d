"""commit_slices, fallocate, copy_range and truncation: their limits, flags and result fields."""

from __future__ import annotations

import errno

import pytest

from keelfs.core import entry as e
from keelfs.core import invariants
from keelfs.core.data import ranges
from keelfs.core.model import CHUNK_BYTES, FILE_SIZE_MAX
from keelfs.core.ops import commit_slices, fallocate
from tests.unit.core.core_script import Script, after


@pytest.fixture
def script() -> Script:
    return after("create /f 0644; create /g 0644; allocate slices 100")


def piece(number: int, at: int, length: int = 10) -> e.NewSlice:
    return e.NewSlice(*divmod(at, CHUNK_BYTES), number, length, 0, length)


def commit(script: Script, *slices: e.NewSlice, mtime_ns: int = 0, **flags: bool) -> int:
    result = script.world.do(e.CommitSlices(script.ino("/f"), slices, mtime_ns, False, **flags))
    assert invariants.check(script.world.txn) == []
    return result.errno


def test_an_extend_only_commit_cannot_overwrite_existing_bytes(script: Script) -> None:
    end = CHUNK_BYTES + 100
    script.run(f"truncate /f {end}")
    assert commit(script, piece(1, end - 1), extends=True) == errno.EPERM
    assert commit(script, piece(1, end), extends=True) == 0


@pytest.mark.parametrize(("mtime_ns", "dated", "is_kept"), [(5, False, True), (1 << 62, False, False), (1 << 62, True, True)])
def test_a_future_mtime_is_kept_only_if_a_program_set_it(script: Script, mtime_ns: int, dated: bool, is_kept: bool) -> None:
    commit(script, piece(1, 0), mtime_ns=mtime_ns, dated=dated)
    assert script.inode("/f").mtime_ns == (mtime_ns if is_kept else script.world.now_ns)


def test_a_committed_hole_cannot_have_inline_data_or_join_a_pack(script: Script) -> None:
    assert commit(script, e.NewSlice(0, 0, 0, 1, 0, 1, b"x")) == errno.EINVAL
    assert commit(script, e.NewSlice(0, 0, 0, 1, 0, 1, joins=True)) == errno.EINVAL


def test_every_slice_of_a_commit_is_checked(script: Script) -> None:
    assert commit(script, piece(0, 0), e.NewSlice(0, 10, 1, 5, 0, 6)) == errno.EINVAL
    assert commit(script, piece(1, 0), e.NewSlice(0, 10, 2, 5, 0, 5, b"x")) == errno.EINVAL


def test_a_slice_may_fill_a_chunk(script: Script) -> None:
    assert commit(script, piece(1, 0, CHUNK_BYTES)) == 0


def test_an_empty_append_succeeds(script: Script) -> None:
    assert commit(script, append=True) == 0


def test_the_work_of_a_commit_counts_chunks_and_extents(script: Script, monkeypatch: pytest.MonkeyPatch) -> None:
    commit(script, piece(1, 0), piece(2, 20), piece(3, CHUNK_BYTES))
    monkeypatch.setattr(commit_slices, "_CHUNK_WORK", 10)
    work = 2 * 10 + 3
    monkeypatch.setattr(commit_slices, "_WORK_MAX", work - 1)
    assert commit(script, piece(4, 0), piece(5, CHUNK_BYTES)) == errno.E2BIG
    monkeypatch.setattr(commit_slices, "_WORK_MAX", work)
    assert commit(script, piece(4, 0), piece(5, CHUNK_BYTES)) == 0
    monkeypatch.setattr(commit_slices, "_WORK_MAX", 0)
    assert commit(script, piece(6, 0)) == 0, "one chunk is never too much"


def test_a_commit_to_several_chunks_frees_a_limited_number_of_slices(script: Script, monkeypatch: pytest.MonkeyPatch) -> None:
    commit(script, piece(1, 0), piece(2, 10), piece(3, 20), piece(4, CHUNK_BYTES))
    monkeypatch.setattr(commit_slices, "CHUNK_SLICES_MAX", 1)
    assert commit(script, piece(5, 0), piece(6, CHUNK_BYTES)) == errno.E2BIG
    assert commit(script, piece(5, 0), piece(6, CHUNK_BYTES + 10)) == 0
    assert commit(script, piece(7, 0, 30)) == 0, "one chunk is never too much"


@pytest.mark.parametrize("size", [0, 5, CHUNK_BYTES])
def test_a_truncation_frees_what_was_allocated_beyond_the_end(script: Script, size: int) -> None:
    script.world.inode_of(e.Fallocate(script.ino("/f"), fallocate.KEEP_SIZE, 0, 3 * CHUNK_BYTES))
    script.world.inode_of(e.Fallocate(script.ino("/f"), 0, 0, CHUNK_BYTES))
    assert "!!" not in script.run(f"truncate /f {size}")
    assert script.inode("/f").allocated == size


def test_an_append_only_file_can_be_allocated_but_not_punched(script: Script) -> None:
    script.run("flags /f a")
    ino = script.ino("/f")
    for mode in (0, fallocate.KEEP_SIZE):
        assert script.world.inode_of(e.Fallocate(ino, mode, 0, 10)) == script.inode("/f")
    assert script.world.do(e.Fallocate(ino, fallocate.PUNCH_HOLE | fallocate.KEEP_SIZE, 0, 10)).errno == errno.EPERM


def test_copy_range_into_an_immutable_file_fails(script: Script) -> None:
    commit(script, piece(1, 0))
    script.run("flags /g i")
    assert script.world.do(e.CopyRange(script.ino("/f"), 0, script.ino("/g"), 0, 10)).errno == errno.EPERM


@pytest.mark.parametrize(("offset", "count", "extents"), [(2, 5, "0:100+5=1@2"), (10, 0, "none")])
def test_copy_range_returns_the_inodes_of_both_files(script: Script, offset: int, count: int, extents: str) -> None:
    commit(script, piece(1, 0))
    result = script.world.do(e.CopyRange(script.ino("/f"), offset, script.ino("/g"), 100, 5))
    assert result == e.Result(inode=script.inode("/g"), other=script.inode("/f"), count=count)
    assert script.run("extents /g") == extents


def test_ranges_of_a_copy_within_one_file_may_touch_but_not_overlap(script: Script) -> None:
    commit(script, piece(1, 0, 100))
    ino = script.ino("/f")
    assert script.world.do(e.CopyRange(ino, 20, ino, 29, 10)).errno == errno.EINVAL
    result = script.world.do(e.CopyRange(ino, 20, ino, 30, 10))
    assert result == e.Result(inode=script.inode("/f"), other=script.inode("/f"), count=10)


def test_fallocate_and_a_copy_remove_file_capabilities(script: Script) -> None:
    commit(script, piece(1, 0))
    ino = script.ino("/g")
    for op in (e.Fallocate(ino, 0, 0, 10, kill_priv=True), e.CopyRange(script.ino("/f"), 0, ino, 0, 10, kill_priv=True)):
        script.run("setxattr /g security.capability c")
        script.world.inode_of(op)
        assert script.run("listxattr /g") == "none"


def test_fallocate_grows_a_file_to_the_end_of_the_range_and_shifts_whole_blocks(script: Script) -> None:
    ino, unit = script.ino("/f"), ranges.UNIT
    assert script.world.inode_of(e.Fallocate(ino, 0, unit, 2 * unit)).size == 3 * unit
    assert script.world.inode_of(e.Fallocate(ino, fallocate.INSERT_RANGE, 0, unit)).size == 4 * unit
    assert script.world.inode_of(e.Fallocate(ino, fallocate.COLLAPSE_RANGE, 0, 2 * unit)).size == 2 * unit
    for offset, length in ((1, unit), (0, 1)):
        assert script.world.do(e.Fallocate(ino, fallocate.INSERT_RANGE, offset, length)).errno == errno.EINVAL
    script.run(f"truncate /f {FILE_SIZE_MAX - unit}")
    insert = e.Fallocate(ino, fallocate.INSERT_RANGE, unit, unit)
    assert [script.world.do(insert).errno for _ in range(2)] == [0, errno.EFBIG]
