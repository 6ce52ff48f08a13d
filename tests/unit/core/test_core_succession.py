"""Ownership of the data: a fenced cluster refuses all changes, and a mirror with the new owner's state can follow it."""

from __future__ import annotations

import errno
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keelfs.core import entry as e
from keelfs.core import invariants, keys, machine, reads
from keelfs.core.cluster import forks, succession
from keelfs.core.entry import ROOT, Entry, Item, MirrorRecord
from tests.kit.core.core_world import World
from tests.unit.core.mirrored_core import NUMBERS, Copy, Source, change

FENCE = e.Fence(1, "new", "there:1", 7, b"d" * 16)


def files(world: World) -> dict[bytes, bytes]:
    """Return the state without the keys of the clock and the sessions."""
    transient = (keys.META, keys.SESSION_ACKED, keys.SESSION, keys.RESULT, keys.COUNTER)
    return {key: value for key, value in world.txn.data.items() if key[:1] not in transient}


def fenced() -> World:
    world = World()
    world.do(e.Create(world.root, b"f", 0o644, 0, False, ROOT))
    assert world.serve(FENCE).count == 1
    return world


@pytest.mark.parametrize(
    "op",
    [
        e.Create(2, b"g", 0o644, 0, False, ROOT),  # type: ignore[arg-type]
        e.Unlink(2, b"f", ROOT),  # type: ignore[arg-type]
        e.Rename(2, b"f", 2, b"g", 0, ROOT),  # type: ignore[arg-type]
        e.SetXattr(3, b"user.a", b"b", 0, ROOT),  # type: ignore[arg-type]
        e.AllocateIds(e.SLICE_IDS, 1),
        e.FinishDeletes((1,)),
        e.NoteReads((3,), 5),  # type: ignore[arg-type]
        e.CreateVolume("two", "{}", 0, 0, 0o755),
        e.SetVolume(1, '{"trash_days":1}'),
        e.DestroyVolume(1, 10),
        e.RemoveTree(2, b"f", True, ROOT),  # type: ignore[arg-type]
    ],
)
def test_a_fenced_cluster_refuses_all_changes(op: Any) -> None:
    world = fenced()
    before = files(world)
    for result in (world.serve(op), world.send(op)):
        assert result.errno == errno.EROFS
        assert "there:1" in result.detail
    assert files(world) == before
    assert invariants.check(world.txn) == []


def test_operations_from_before_the_fence_keep_their_results() -> None:
    world = World()
    created = world.send(e.Create(world.root, b"f", 0o644, 0, False, ROOT))
    item = Item(world.session, world.seq, 0, e.Create(world.root, b"f", 0o644, 0, False, ROOT))
    world.serve(FENCE)
    [retried] = machine.apply(world.txn, Entry(world.index + 1, 0, (item,)))
    assert (retried.errno, retried.inode) == (0, created.inode)


def test_a_fenced_cluster_refuses_a_second_successor() -> None:
    world = fenced()
    handover = succession.fence(world.txn)
    assert handover is not None
    assert world.serve(FENCE) == e.Result(first=handover.at)  # repeating the same fence is harmless
    assert world.serve(e.Fence(2, "other", "elsewhere:1", 7, b"d" * 16)).errno == errno.EEXIST
    assert succession.fence(world.txn) == handover


def test_a_fence_with_a_stale_epoch_is_refused() -> None:
    world = World()
    world.txn.data[keys.EPOCH] = succession.encode(succession.Handover(3, "old", "h:1", 1, "", 1))
    assert world.serve(e.Fence(3, "new", "there:1", 7, b"")).errno == errno.EINVAL
    assert succession.fence(world.txn) is None
    assert world.serve(e.Fence(4, "new", "there:1", 7, b"")).count == 1


def test_a_fenced_cluster_can_be_promoted_again() -> None:
    """The cluster gets a later epoch than its successor's, and inode numbers that neither of them has allocated."""
    world = fenced()
    assert world.serve(e.EndMirror("own")) == e.Result(first=2, count=1)
    inode = world.inode_of(e.Create(world.root, b"g", 0o644, 0, False, ROOT))
    assert inode.ino > 3 * forks.APART
    handover = succession.predecessor(world.txn)
    assert handover is not None
    assert (handover.epoch, handover.cluster, handover.source) == (2, "new", "there:1")
    assert world.serve(FENCE).errno == errno.EINVAL  # the successor's fence is stale now
    assert invariants.check(world.txn) == []
    assert world.serve(e.EndMirror("own")) == e.Result()


def apply_as_owner(copy: Copy, op: Any, previous: int) -> MirrorRecord:
    """Apply `op` on a promoted cluster, and return the record that its mirrors would receive."""
    index = copy.store.index_applied + 1
    entry = Entry(index, index * 1000, (Item(0, 0, 0, op),))
    [result] = machine.apply(copy.store, entry)
    assert not result.errno, result
    copy.store.mark_applied(index)
    return MirrorRecord(previous, copy.store.digest, b"", entry)


@pytest.mark.full
@settings(max_examples=40, deadline=None)
@given(
    changes=st.lists(st.tuples(NUMBERS, NUMBERS, NUMBERS, st.integers(0, 1)), min_size=3, max_size=20),
    ahead=st.integers(-2, 1),
    writes=st.integers(0, 4),
)
def test_a_mirror_can_follow_the_new_owner_only_from_the_same_index(changes: Any, ahead: int, writes: int) -> None:
    source = Source()
    for arguments in changes:
        change(source, *arguments)
    until = len(source.records) - 1
    owner, other = Copy(source, source.records[1]), Copy(source, source.records[0])
    owner.take(*source.records[2:until])
    other.take(*source.records[1 : until + ahead])
    before, at = dict(other.store.full_scan()), other.at
    record = apply_as_owner(owner, e.EndMirror("owner", "host:1", owner.at.index, owner.at.digest), 0)
    [result] = other.take(e.TurnMirror("owner", "new:1", record.digest, b"", record.entry))
    handover = succession.predecessor(owner.store)
    assert handover is not None
    assert (handover.epoch, handover.cluster, handover.index, handover.at) == (
        1,
        "id",
        source.records[until - 1].entry.index,
        record.entry.index,
    )
    if ahead:
        assert result.errno == errno.ESTALE
        assert f"index {at.index}," in result.detail
        assert dict(other.store.full_scan()) == before
        return
    assert not result.errno
    assert other.state() == dict(owner.store.full_scan())
    for number in range(writes):
        record = apply_as_owner(owner, e.CreateVolume(f"v{number}", "{}", 0, 0, 0o755), record.entry.index)
        [result] = other.take(record)
        assert (result.errno, other.at.halted) == (0, "")
        assert other.state() == dict(owner.store.full_scan())


def test_inode_versions_never_decrease_across_promotions() -> None:
    """Each new owner has a shorter log than its source, and lacks the source's last change."""
    source = Source()
    source.do(e.MkDir(2, b"d", 0o755, 0, ROOT), skipped=5000)  # type: ignore[arg-type]
    copy = Copy(source, source.records[-1])
    last_version = source.do(e.MkDir(2, b"lost", 0o755, 0, ROOT)).inode.version  # type: ignore[arg-type, union-attr]
    for name in (b"there", b"back"):
        promotion = apply_as_owner(copy, e.EndMirror(name.decode()), 0)
        handover = succession.predecessor(copy.store)
        assert handover is not None
        assert handover.at == promotion.entry.index
        record = apply_as_owner(copy, e.MkDir(2, name, 0o755, 0, ROOT), 0)  # type: ignore[arg-type]
        assert reads.getattr(copy.store, 2).version > last_version  # type: ignore[arg-type]
        last_version = reads.getattr(copy.store, 2).version  # type: ignore[arg-type]
        source.states[record.entry.index] = copy.state()
        copy = Copy(source, record)


def test_a_fence_returns_its_log_index_and_not_its_version() -> None:
    world = fenced()
    world.serve(e.EndMirror("own"))
    assert world.serve(e.Fence(3, "next", "there:1", 7, b"")).first == world.index


def test_a_promotion_is_refused_if_the_mirror_has_advanced_meanwhile() -> None:
    """The new owner must have exactly the state that was reported to the operator."""
    source = Source()
    change(source, 0, 0, 0, 0)
    copy = Copy(source, source.records[1])
    reported = copy.at
    copy.take(source.records[2])
    assert copy.take(e.EndMirror("m", "host:1", reported.index, reported.digest))[0].errno == errno.ESTALE
    assert copy.take(e.EndMirror("m", "host:1", copy.at.index, copy.at.digest))[0].count == 1


def test_a_mirror_stops_before_the_fence_of_its_source() -> None:
    source = Source()
    copy = Copy(source, source.records[1])
    source.do(FENCE, session=0)
    assert copy.take(source.records[2])[0].errno == errno.EROFS
    assert copy.at.index == source.records[1].entry.index
    assert succession.fence(copy.store) is None


@pytest.mark.parametrize("value", [b"", b"\x02{}", b"\x01", b"\x01{}", b"\x01[]", b'\x01{"epoch": 1}'])
def test_an_undecodable_fence_stops_the_server_instead_of_allowing_writes(value: bytes) -> None:
    world = World()
    world.txn.data[keys.FENCE] = value
    with pytest.raises(succession.CorruptState):
        world.serve(e.AllocateIds(e.INODE_IDS, 1))
