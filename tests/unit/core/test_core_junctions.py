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
    """A world with the directories `up` and `empty`, and a junction to the volume `other` at `up/j`."""
    new_world = World()
    for name in (b"up", b"empty"):
        new_world.do(e.MkDir(new_world.root, name, 0o777, 0, ROOT))
    assert not new_world.serve(e.SetJunction(new_world.resolve("up"), b"j", "other")).errno
    return new_world


def junction_targets(world: World, volume: str = "vol") -> list[str]:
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
    assert junction_targets(world) == ["other"]
    assert not world.serve(e.SetJunction(up, b"j", "")).errno
    assert not world.do(e.RmDir(up, b"j", ROOT)).errno
    assert junction_targets(world) == []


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
def test_repeated_or_invalid_junction_attaches_change_nothing(world: World, path: str, target: str, number: int) -> None:
    above, _, name = path.rpartition("/")
    assert world.serve(e.SetJunction(world.resolve(above), name.encode(), target)).errno == number
    assert junction_targets(world) == ["other"]


def test_a_junction_is_an_empty_directory_in_snapshots_and_clones(world: World) -> None:
    assert not world.do(e.CreateSnapshot(world.root, b"s", ROOT)).errno
    view = WithSnapshots(world.txn)
    old = reads.at_path(view, world.root, b".snapshots/s/up/j")
    assert reads.listxattr(view, old.ino) == []
    with pytest.raises(FsError, match="ENODATA"):
        reads.getxattr(view, old.ino, junctions.TARGET)
    with pytest.raises(junctions.AtJunction):
        reads.at_path(view, world.root, b"up/j/below")

    assert not StagedClone(world, world.resolve("up"), world.root, b"copy").run().errno
    copy = reads.at_path(world.txn, world.root, b"copy/j")
    assert (copy.flags, copy.xattr_list, junction_targets(world)) == (0, 0, ["other"])


def test_junctions_survive_a_dump_and_are_removed_with_their_volume(world: World) -> None:
    Loader(world.txn, dumped(world.txn), "loaded").load()
    assert junction_targets(world, "loaded") == ["other"]
    world.index = 2000
    while world.serve(e.DestroyVolume(world.volume, 100)).count:
        pass
    assert len(list(world.txn.scan(keys.JUNCTION))) == len(junction_targets(world, "loaded")) == 1


@pytest.mark.parametrize(("lost", "remaining"), [("listing", ["other"]), ("target", []), ("inode", ["other"])])
def test_fsck_repairs_junctions(world: World, lost: str, remaining: list[str]) -> None:
    if lost == "inode":
        junctions.enlist(world.txn, world.volume, Ino(999), "third")
    else:
        target = keys.xattr(world.resolve("up/j"), junctions.TARGET)
        world.txn.delete(target if lost == "target" else keys.junction(world.volume, "other"))
    planned = plan(world.txn)
    assert 60 in {violation.number for violation in planned.found}
    for change in planned.changes:
        if change.new is None:
            world.txn.delete(change.key)
        else:
            world.txn.put(change.key, change.new)
    assert junction_targets(world) == remaining
