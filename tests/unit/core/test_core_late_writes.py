"""The record of a session's late writes: what it covers, how large it gets, and when it is deleted (invariant L4)."""

from __future__ import annotations

import errno

import pytest

from keelfs.core import entry as e
from keelfs.core import invariants, keys
from keelfs.core.data import late_writes
from keelfs.core.entry import ROOT, Item
from tests.kit.core.core_world import World


def make(world: World, name: bytes = b"f") -> tuple[int, int]:
    """Create a file, and return its inode number and data version."""
    inode = world.inode_of(e.Create(world.root, name, 0o644, 0, True, ROOT))
    return inode.ino, inode.data_version


def write(ino: int) -> e.CommitSlices:
    return e.CommitSlices(ino, (e.NewSlice(0, 0, 0, 0, 0, 9),), 0, False)


def append(world: World, ino: int) -> e.CommitSlices:
    number = world.do(e.AllocateIds(e.SLICE_IDS, 1)).first
    return e.CommitSlices(ino, (e.NewSlice(0, 0, number, 9, 0, 9),), 0, False, append=True)


def late(world: World, op: e.Op, seen_version: int, at_ns: int = 0) -> Item:
    world.seq += 1
    return Item(world.session, world.seq, 0, op, at_ns, is_late=True, seen=seen_version)


def pages(world: World) -> list[bytes]:
    return [value for _, value in world.txn.scan(keys.LATE_WRITES)]


@pytest.mark.parametrize("at_ns", [0, 1])
@pytest.mark.parametrize("other_write", ["none", "before", "in the entry", "after"])
def test_a_late_append_causes_a_conflict_only_if_another_session_also_wrote(other_write: str, at_ns: int) -> None:
    world = World()
    ino, seen_version = make(world)
    late_append, other = late(world, append(world, ino), seen_version, at_ns), Item(world.open_session(), 1, 0, write(ino))
    entries = {
        "none": [[late_append]],
        "before": [[other], [late_append]],
        "in the entry": [[other, late_append]],
        "after": [[late_append], [other]],
    }
    for items in entries[other_write]:
        assert not any(result.errno for result in world.apply(*items))
    assert late_writes.is_rewritten(world.txn, world.session, ino, seen_version) == (other_write != "none")
    assert world.apply(late(world, write(ino), seen_version))[0].errno == (0 if other_write == "none" else errno.EIO)


def test_late_write_records_omit_timely_writes_and_attribute_changes() -> None:
    world = World()
    ino, _ = make(world)
    world.send(write(ino))
    chmod = e.SetAttr(ino, e.SetAttrValid.MODE, 0o600, 0, 0, 0, 0, 0, 0, ROOT)
    for item in (late(world, write(ino), 0, at_ns=1)._replace(is_late=False), late(world, chmod, world.index + 1, at_ns=1)):
        assert not world.apply(item)[0].errno
    assert not pages(world)


def test_a_late_commit_to_a_file_of_another_volume_fails_with_enoent() -> None:
    """A mirror that lacks that volume must get the same result."""
    world = World()
    ino, seen_version = make(world)
    world.do(write(ino))
    world.serve(e.CreateVolume("other", "{}", 0, 0, 0o777))
    other = World.in_volume(world.txn, "other", world.index)
    assert other.apply(late(other, write(ino), seen_version))[0].errno == errno.ENOENT


def test_the_table_of_late_writes_evicts_the_least_recently_written_file_when_full(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(late_writes, "PAGES", 1)
    monkeypatch.setattr(late_writes, "PAGE_FILES", 2)
    world = World()
    files = [make(world, name) for name in (b"a", b"b", b"c")]
    for ino, seen_version in (files[0], files[1], files[0], files[2]):
        assert not world.apply(late(world, write(ino), seen_version))[0].errno
    assert [late_writes.is_rewritten(world.txn, world.session, *file) for file in files] == [False, True, False]


def test_late_write_records_survive_expiry_until_the_session_is_closed() -> None:
    world = World()
    ino, seen_version = make(world)
    world.apply(late(world, write(ino), seen_version))
    for keep in (True, False):
        world.serve(e.CloseSession(world.session, expired=True, keep=keep))
        assert (len(pages(world)), list(invariants.check(world.txn))) == (keep, [])
