"""Junctions in the state. tests/system/fuse/test_fuse_junctions.py crosses them."""

from __future__ import annotations

import errno

import pytest

from keelfs.core import entry as e
from keelfs.core import invariants, keys, reads
from keelfs.core.entry import ROOT
from keelfs.core.errors import FsError
from keelfs.core.inode import junctions
from keelfs.core.inode.inode_flags import JUNCTION
from keelfs.core.model import Ino
from keelfs.core.repair.plan import plan
from keelfs.core.snapshots.namespace import WithSnapshots
from tests.kit.core.core_world import World
from tests.unit.core.dump_and_load import Loader, dumped
from tests.unit.core.staged_clone import StagedClone


@pytest.fixture
def world() -> World:
    """With the directories `up` and `empty`, and the volume `other` at `up/j`."""
    made = World()
    for name in (b"up", b"empty"):
        made.do(e.MkDir(made.root, name, 0o777, 0, ROOT))
    assert not made.serve(e.SetJunction(made.resolve("up"), b"j", "other")).errno
    return made


def listed(world: World, volume: str = "vol") -> list[str]:
    assert invariants.check(world.txn) == []
    return [name for name, _ in junctions.of_volume(world.txn, reads.volume_by_name(world.txn, volume).id)]


def test_nothing_but_a_detach_changes_a_junction(world: World) -> None:
    root, up, junction = world.root, world.resolve("up"), world.resolve("up/j")
    refused: list[tuple[e.Op, int]] = [
        (e.RmDir(up, b"j", ROOT), errno.EBUSY),
        (e.RemoveTree(up, b"j", True, ROOT), errno.EBUSY),
        (e.Rename(up, b"j", up, b"k", 0, ROOT), errno.EBUSY),
        (e.Rename(root, b"empty", up, b"j", 0, ROOT), errno.EBUSY),
        (e.Rename(root, b"empty", up, b"j", e.RENAME_EXCHANGE, ROOT), errno.EBUSY),
        (e.SetFlags(junction, 0, ROOT), errno.EBUSY),
        (e.MkDir(junction, b"d", 0o777, 0, ROOT), errno.EPERM),
        (e.RemoveXattr(junction, junctions.TARGET, ROOT), errno.EOPNOTSUPP),
        (e.SetXattr(world.resolve("empty"), junctions.TARGET, b"other", 0, ROOT), errno.EOPNOTSUPP),
        (e.SetFlags(world.resolve("empty"), JUNCTION, ROOT), errno.EOPNOTSUPP),
    ]
    assert [(op, world.do(op).errno) for op, _ in refused] == refused
    assert listed(world) == ["other"]
    assert not world.serve(e.SetJunction(up, b"j", "")).errno
    assert not world.do(e.RmDir(up, b"j", ROOT)).errno
    assert listed(world) == []


@pytest.mark.parametrize(
    ("path", "target", "number"),
    [
        ("up/j", "other", 0),
        ("up/j", "third", errno.EBUSY),
        ("/empty", "other", errno.EEXIST),
        ("/empty", "vol", errno.ELOOP),
        ("/empty", "no/name", errno.EINVAL),
        ("/empty", "", errno.EINVAL),
        ("/up", "third", errno.ENOTEMPTY),
        ("up/j/new", "third", errno.EPERM),
    ],
)
def test_attaches_that_change_nothing(world: World, path: str, target: str, number: int) -> None:
    above, _, name = path.rpartition("/")
    assert world.serve(e.SetJunction(world.resolve(above), name.encode(), target)).errno == number
    assert listed(world) == ["other"]


def test_a_junction_is_an_empty_directory_in_snapshots_and_clones(world: World) -> None:
    assert not world.do(e.CreateSnapshot(world.root, b"s", ROOT)).errno
    shown = WithSnapshots(world.txn)
    old = reads.at_path(shown, world.root, b".snapshots/s/up/j")
    assert reads.listxattr(shown, old.ino) == []
    with pytest.raises(FsError, match="ENODATA"):
        reads.getxattr(shown, old.ino, junctions.TARGET)
    with pytest.raises(junctions.AtJunction):
        reads.at_path(shown, world.root, b"up/j/below")

    assert not StagedClone(world, world.resolve("up"), world.root, b"copy").run().errno
    copy = reads.at_path(world.txn, world.root, b"copy/j")
    assert (copy.flags, copy.xattr_list, listed(world)) == (0, 0, ["other"])


def test_a_dump_keeps_junctions_and_a_destroyed_volume_none(world: World) -> None:
    Loader(world.txn, dumped(world.txn), "loaded").load()
    assert listed(world, "loaded") == ["other"]
    world.index = 2000
    while world.serve(e.DestroyVolume(world.volume, 100)).count:
        pass
    assert len(list(world.txn.scan(keys.JUNCTION))) == len(listed(world, "loaded")) == 1


@pytest.mark.parametrize(("lost", "left"), [("listing", ["other"]), ("target", []), ("inode", ["other"])])
def test_fsck_repairs_junctions(world: World, lost: str, left: list[str]) -> None:
    if lost == "inode":
        junctions.enlist(world.txn, world.volume, Ino(999), "third")
    else:
        target = keys.xattr(world.resolve("up/j"), junctions.TARGET)
        world.txn.delete(target if lost == "target" else keys.junction(world.volume, "other"))
    planned = plan(world.txn)
    assert 60 in {one.number for one in planned.found}
    for change in planned.changes:
        world.txn.delete(change.key) if change.new is None else world.txn.put(change.key, change.new)
    assert listed(world) == left
