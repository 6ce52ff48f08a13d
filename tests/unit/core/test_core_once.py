"""Operations apply exactly once and deterministically: resent items, acknowledgments, replays and batching."""

from __future__ import annotations

import errno
from collections.abc import Callable
from functools import partial
from unittest.mock import Mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keelfs.core import codec, invariants, keys, machine, reads
from keelfs.core import entry as e
from keelfs.core.cluster import formats
from keelfs.core.context import LATE_NS
from keelfs.core.entry import ROOT, Entry, Item
from keelfs.core.errors import CorruptState, FsError
from tests.kit.budget import Budget
from tests.kit.core.core_world import DictTxn, StrictTxn, World

NAMES = st.sampled_from([b"a", b"b", b"c"])


def state_without_time(txn: DictTxn) -> dict[bytes, bytes]:
    """Return the state without the time of the last entry, which every entry updates."""
    return {key: value for key, value in txn.data.items() if key != keys.TIME}


@st.composite
def ops(draw: st.DrawFn) -> e.Op:
    """Ops in the root (inode 2), most of which succeed now and then."""
    name, other = draw(NAMES), draw(NAMES)
    return draw(
        st.sampled_from(
            [
                e.Create(2, name, 0o644, 0, False, ROOT),
                e.MkDir(2, name, 0o755, 0, ROOT),
                e.SymLink(2, name, b"x", ROOT),
                e.Link(3, 2, name, ROOT),
                e.Unlink(2, name, ROOT),
                e.RmDir(2, name, ROOT),
                e.Rename(2, name, 2, other, draw(st.integers(0, 2)), ROOT),
                e.SetAttr(3, 8, 0, 0, 0, 5, 0, 0, 0, ROOT),
                e.CommitSlices(3, (e.NewSlice(0, 3, 0, 0, 0, 9),), 0, False),
                e.SetXattr(3, b"user.a", b"v", 0, ROOT),
                e.AllocateIds(draw(st.integers(1, 2)), 3),
                e.Reap((3, 4, 5), 1),
            ]
        )
    )


@pytest.mark.full
@pytest.mark.budget(full_s=5)
def test_resent_items_change_nothing_and_get_the_first_result(budget: Budget) -> None:
    @given(st.lists(ops(), min_size=1, max_size=25), st.data())
    @settings(max_examples=20)
    def check(wanted: list[e.Op], data: st.DataObject) -> None:
        once = World(txn=DictTxn())
        with_resends = World(txn=DictTxn())
        first = {}
        for seq, op in enumerate(wanted, start=1):
            first[seq] = once.apply(Item(once.session, seq, 0, op))[0]
        stored = {seq: e.Result(result.errno) if result.errno else result for seq, result in first.items()}
        for seq, op in enumerate(wanted, start=1):
            resent = data.draw(st.lists(st.integers(1, seq), max_size=3))
            items = [
                Item(with_resends.session, seq, 0, op),
                *[Item(with_resends.session, old, 0, wanted[old - 1]) for old in resent],
            ]
            results = with_resends.apply(*items)
            assert results == [first[seq], *[stored[old]._replace(again=True, former_parent=0) for old in resent]]
        assert once.txn.data == with_resends.txn.data
        assert invariants.check(once.txn) == []

    budget.run_property(check)


@pytest.mark.full
@pytest.mark.budget(full_s=5)
def test_splitting_items_into_entries_changes_neither_outcomes_nor_replay(budget: Budget) -> None:
    @given(st.lists(ops(), min_size=1, max_size=30), st.integers(1, 30))
    @settings(max_examples=20)
    def check(operations: list[e.Op], entry_size: int) -> None:
        world, unsplit = World(txn=DictTxn()), World(txn=DictTxn())
        items = tuple(Item(world.session, seq, max(0, seq - 5), op) for seq, op in enumerate(operations, start=1))
        results: list[e.Result] = []
        for start in range(0, len(items), entry_size):
            results += world.apply(*items[start : start + entry_size])
        # Times and versions come from the entry, so only errnos and names can be compared.
        assert [result.errno for result in results] == [result.errno for result in unsplit.apply(*items)]
        assert list(world.txn.scan(keys.DENTRY)) == list(unsplit.txn.scan(keys.DENTRY))
        twin = DictTxn()
        for entry in world.log:
            machine.apply(twin, entry)
        assert twin.data == world.txn.data
        assert reads.results_kept(twin, world.session) <= 6

    budget.run_property(check)


def test_acknowledged_results_are_deleted_and_their_seqs_are_refused() -> None:
    world = World()
    for number in range(10):
        assert world.send(e.MkDir(world.root, b"%d" % number, 0o755, 0, ROOT)).errno == 0
    assert reads.results_kept(world.txn, world.session) == 10
    assert machine.find_result(world.txn, world.session, 4) is not None
    assert world.send(e.MkDir(world.root, b"x", 0o755, 0, ROOT), acked=7).errno == 0
    assert [seq for seq in range(1, 12) if machine.find_result(world.txn, world.session, seq)] == [8, 9, 10, 11]
    before = state_without_time(world.txn)
    refused = world.apply(Item(world.session, 7, 0, e.MkDir(world.root, b"6", 0o755, 0, ROOT)))[0]
    assert refused.errno == errno.EINVAL
    assert state_without_time(world.txn) == before


def test_an_acknowledgement_far_ahead_deletes_all_earlier_results() -> None:
    world = World()
    world.send(e.MkDir(world.root, b"a", 0o755, 0, ROOT))
    world.apply(Item(world.session, 2**64 - 1, 2**64 - 2, e.MkDir(world.root, b"b", 0o755, 0, ROOT)))
    assert reads.results_kept(world.txn, world.session) == 1
    record = reads.session(world.txn, world.session)
    assert record is not None
    assert record.acked_seq == 2**64 - 2


def test_an_item_of_an_unknown_session_fails_without_changing_the_state() -> None:
    world = World()
    before = state_without_time(world.txn)
    result = world.apply(Item(99, 1, 5, e.MkDir(world.root, b"a", 0o755, 0, ROOT)))[0]
    assert result.errno == errno.ESTALE
    assert state_without_time(world.txn) == before


def test_closing_a_session_deletes_its_results_and_allocations() -> None:
    world = World()
    world.send(e.AllocateIds(e.INODE_IDS, 5))
    assert world.serve(e.CloseSession(world.session, True)).count == 1
    assert reads.session(world.txn, world.session) is None
    assert not [key for key in world.txn.data if key[:1] in (keys.RESULT, keys.INODE_ALLOCATION, keys.SESSION_ACKED)]


def test_an_allocation_record_stays_small_when_its_ids_are_used_out_of_order() -> None:
    world = World()
    first = world.do(e.AllocateIds(e.INODE_IDS, 1000)).first
    for number in range(1, 400, 2):
        result = world.do(e.Create(world.root, b"%d" % number, 0o644, 0, True, ROOT, first + number))
        assert result.errno == 0
    assert len(world.txn.data[keys.inode_allocation(world.session)]) <= 1 + 16 * 64
    assert invariants.check(world.txn) == []


def test_the_xattr_name_list_is_limited_to_64_kib() -> None:
    world = World()
    for number in range(256):
        assert world.do(e.SetXattr(world.root, b"user.%0250d" % number, b"", 0, ROOT)).errno == 0
    assert world.do(e.SetXattr(world.root, b"user.x", b"", 0, ROOT)).errno == errno.ENOSPC
    assert world.do(e.SetXattr(world.root, b"user.%0250d" % 7, b"again", 0, ROOT)).errno == 0
    assert len(b"".join(name + b"\0" for name in reads.listxattr(world.txn, world.root))) == 65536


def test_inline_bytes_of_one_op_have_a_limit() -> None:
    world = World('{"inline_bytes": 65536}')
    first = world.do(e.AllocateIds(e.SLICE_IDS, 10)).first
    ino = world.inode_of(e.Create(world.root, b"f", 0o644, 0, False, ROOT))
    half = 32768
    slices = [e.NewSlice(0, half * at, first + at, half, 0, half, b"x" * half) for at in range(3)]
    assert world.do(e.CommitSlices(ino.ino, tuple(slices), 0, False)).errno == errno.EINVAL
    assert world.do(e.CommitSlices(ino.ino, tuple(slices[:2]), 0, False)).errno == 0
    assert world.do(e.CommitSlices(ino.ino, (slices[2], slices[2]), 0, False)).errno == errno.EINVAL
    contents = reads.read_slices(world.txn, ino.ino, 0, 1)
    assert contents.inline == {first: b"x" * half, first + 1: b"x" * half}


def test_a_slice_overwritten_within_its_own_commit_is_released() -> None:
    world = World()
    first = world.do(e.AllocateIds(e.SLICE_IDS, 10)).first
    inode = world.inode_of(e.Create(world.root, b"f", 0o644, 0, False, ROOT))
    slices = (
        e.NewSlice(0, 0, first, 10, 0, 10),
        e.NewSlice(0, 0, first + 1, 10, 0, 10, b"i" * 10),
        e.NewSlice(0, 0, first + 2, 10, 0, 10),
    )
    assert world.do(e.CommitSlices(inode.ino, slices, 0, False)).errno == 0
    assert [deletion.slice for deletion in reads.pending_deletions(world.txn)] == [first]
    assert invariants.check(world.txn) == []


def test_a_corrupt_inode_raises_instead_of_returning_an_errno() -> None:
    world = World()
    world.txn.data[keys.inode(world.root)] = b"\x01damage"
    with pytest.raises(CorruptState):
        world.do(e.MkDir(world.root, b"a", 0o755, 0, ROOT))


def test_a_newer_state_format_is_refused() -> None:
    world = World()
    machine.require_format(world.txn)
    machine.require_format(StrictTxn())
    world.txn.data[keys.FORMAT] = codec.encode_counter(formats.NEWEST + 1)
    with pytest.raises(CorruptState, match=f"format {formats.NEWEST + 1}"):
        machine.require_format(world.txn)


@pytest.mark.full
@pytest.mark.parametrize("flags", [e.RENAME_NOREPLACE, 0])
def test_a_large_volume_is_destroyed_in_steps_that_each_leave_a_sound_state(flags: int) -> None:
    world = World()
    parent = world.root
    for depth in range(6):
        for number in range(4):
            directory = world.inode_of(e.MkDir(parent, b"d%d" % number, 0o755, 0, ROOT))
            file = world.inode_of(e.Create(directory.ino, b"f", 0o644, 0, False, ROOT))
            world.do(e.Link(file.ino, parent, b"link%d" % number, ROOT))
        parent = directory.ino
        world.do(e.Rename(world.root, b"link%d" % (depth % 4), parent, b"moved", flags, ROOT))
    steps = 0
    while world.serve(e.DestroyVolume(world.volume, 3)).count:
        steps += 1
        assert invariants.check(world.txn) == []
    assert 20 <= steps <= 60
    assert {key[:1] for key in world.txn.data} == {keys.COUNTER, keys.META}
    with pytest.raises(FsError):
        reads.volume_by_name(world.txn, "vol")
    assert Entry(1, 2, ()).items == ()


def test_time_does_not_run_back_when_a_leader_with_a_slower_clock_takes_over() -> None:
    world = World()
    machine.apply(world.txn, Entry(100, 5_000, (Item(world.session, 1, 0, e.MkDir(world.root, b"a", 0o755, 0, ROOT)),)))
    last_ns = machine.last_time(world.txn)
    assert last_ns > 5_000  # the world's own entries were stamped later
    results = machine.apply(
        world.txn, Entry(101, 6_000, (Item(world.session, 2, 0, e.MkDir(world.root, b"b", 0o755, 0, ROOT)),))
    )
    assert results[0].inode is not None
    assert results[0].inode.mtime_ns == last_ns == machine.last_time(world.txn)


@pytest.mark.parametrize(
    ("ago_ns", "is_kept"),
    [(5, True), (LATE_NS, True), (LATE_NS + 1, False), (-1, False), (1 << 62, False), (0, True)],
)
def test_a_write_back_change_keeps_its_time_unless_it_is_in_the_future_or_too_old(ago_ns: int, is_kept: bool) -> None:
    """The trash groups removed files by this time, so an absurd value would corrupt the state."""
    world = World()
    now_ns = machine.last_time(world.txn) + 2 * LATE_NS
    item = Item(world.session, 1, 0, e.MkDir(world.root, b"a", 0o755, 0, ROOT), now_ns - ago_ns)
    [result] = machine.apply(world.txn, Entry(100, now_ns, (item,)))
    assert result.inode is not None
    assert result.inode.mtime_ns == (now_ns - ago_ns if is_kept else now_ns)
    assert machine.last_time(world.txn) == now_ns


@pytest.mark.parametrize("failure", [partial(FsError, errno.EEXIST), CorruptState], ids=["refusal", "damage"])
def test_rewording_an_error_does_not_change_the_state(
    monkeypatch: pytest.MonkeyPatch, failure: Callable[[str], Exception]
) -> None:
    """Otherwise replicas of two releases would diverge, and a release could not replay the backups of the previous one."""

    def state_after(message: str) -> dict[bytes, bytes]:
        monkeypatch.setitem(machine.OPS, e.MkDir, machine.OPS[e.MkDir]._replace(apply=Mock(side_effect=failure(message))))
        world = World(txn=DictTxn())
        item = Item(world.session, 1, 0, e.MkDir(world.root, b"d", 0o755, 0, ROOT))
        (result,) = machine.contain(world.txn, Entry(100, 0, (item,), volume=world.volume))
        assert message in result.detail
        return world.txn.data

    assert state_after("one wording") == state_after("another wording")
