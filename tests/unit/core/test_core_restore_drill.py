"""Restore a volume, or one of its directories, from a dump, with every combination of settings.

The copy must equal the original and be usable: the test creates files, moves them to the trash, restores them and empties the
trash.

`Loader` checks every invariant after every step. tests/system/volume/test_restore_drill.py does the same with real mounts and
stores.
"""

from __future__ import annotations

import itertools

import pytest

from keelfs.core import entry as e
from keelfs.core import invariants, reads
from keelfs.core.entry import ROOT, Cred
from keelfs.core.inode import acl
from keelfs.core.inode.inode_flags import IMMUTABLE
from keelfs.core.model import Ino, Limits
from keelfs.core.tree import trash
from tests.kit import acl_text
from tests.kit.core.core_world import SECOND, DictTxn, World
from tests.unit.core.dump_and_load import Loader, copy_of, dumped, facts
from tests.unit.core.staged_clone import StagedClone

ALICE = Cred(1000, 1000, skip_checks=True)
SETTINGS = ("trash", "quotas", "acls", "clones")
COMBINATIONS = [frozenset(itertools.compress(SETTINGS, bits)) for bits in itertools.product((0, 1), repeat=4)]
ACL = acl_text.to_bytes("u::rwx,u:1001:rwx,g::r-x,m::rwx,o::---")


def put(world: World, path: str, size: int = 5000, cred: Cred = ROOT) -> int:
    """Create a file with one slice, and return its inode number."""
    parent_path, _, name = path.rpartition("/")
    inode = world.inode_of(e.Create(world.resolve(parent_path), name.encode(), 0o640, 0, True, cred))
    number = world.do(e.AllocateIds(e.SLICE_IDS, 1)).first
    data = b"i" * size if size < 100 else b""
    assert not world.do(e.CommitSlices(inode.ino, (e.NewSlice(0, 0, number, size, 0, size, data),), 0, False)).errno
    return inode.ino


def mkdir(world: World, path: str, mode: int = 0o755, cred: Cred = ROOT) -> int:
    parent_path, _, name = path.rpartition("/")
    inode = world.inode_of(e.MkDir(world.resolve(parent_path), name.encode(), mode, 0, cred))
    return inode.ino


def populated_world(enabled: frozenset[str]) -> World:
    """Return a volume that exercises each enabled setting, with every kind of content below /d."""
    world = World(f'{{"trash_days":{2 * ("trash" in enabled)}}}')
    mkdir(world, "before")
    top = mkdir(world, "d", 0o777)
    if "acls" in enabled:
        for name in acl.NAMES:
            assert not world.do(e.SetXattr(top, name, ACL, 0, ROOT)).errno
    if "quotas" in enabled:
        for kind, number, limits in (
            (e.QUOTA_DIRECTORY, top, Limits(10 << 20, 40, 4096, 1, 9999999)),
            (e.QUOTA_USER, 1000, Limits(inodes=30)),
            (e.QUOTA_GROUP, 2**32 - 1, Limits(bytes=1 << 30)),
        ):
            assert not world.serve(e.SetQuota(world.volume, kind, number, limits)).errno
    mkdir(world, "d/sub", cred=ALICE)
    mkdir(world, "d/sub/deep", cred=ALICE)
    for number, path in enumerate(("d/sub/a", "d/sub/deep/b", "d/c", "before/e")):
        ino = put(world, path, (5, 5000, 70_000)[number % 3], ALICE)
        world.do(e.SetXattr(ino, b"user.k", b"v" * 600 * number, 0, ROOT))
    for source, target in (("d/c", "before/linked"), ("d/c", "d/sub/linked")):
        parent_path, _, name = target.rpartition("/")
        assert not world.do(e.Link(world.resolve(source), world.resolve(parent_path), name.encode(), ROOT)).errno
    world.do(e.SymLink(top, b"s", b"sub/a", ROOT))
    assert not world.do(e.SetFlags(Ino(put(world, "d/fixed")), IMMUTABLE, ROOT)).errno
    if "clones" in enabled:
        assert not StagedClone(world, world.resolve("d/sub"), top, b"copy").run(3).errno
    create_and_remove(world)
    return world


def create_and_remove(world: World) -> None:
    """Create files, and remove them in three ways.

    They are removed one by one as by `rm -r`, as a whole tree, and from a directory that then bypasses the trash.
    """
    for path in ("before/old", "before/old/er", "d/tree", "gone"):
        mkdir(world, path, cred=ALICE)
    for path in ("top", "before/old/er/f", "before/old/g", "d/tree/h", "gone/i", "d/sub/" + "n" * 240):
        put(world, path, cred=ALICE)
    for path in ("top", "before/old/er/f", "before/old/g", "gone/i", "d/sub/" + "n" * 240):
        parent_path, _, name = path.rpartition("/")
        assert not world.do(e.Unlink(world.resolve(parent_path), name.encode(), ROOT)).errno
    assert not world.do(e.RmDir(world.resolve("before/old"), b"er", ROOT)).errno
    assert not world.do(e.RmDir(world.resolve("before"), b"old", ROOT)).errno
    assert not world.do(e.RemoveTree(world.resolve("d"), b"tree", False, ROOT)).errno
    assert not world.do(e.RemoveTree(world.root, b"gone", True, ROOT)).errno
    while world.serve(e.Sweep(world.volume, 100, (), 1 << 62)).count:
        pass


def in_trash(world: World) -> list[tuple[int, bytes, int, int, bytes]]:
    """Return (directory in the trash, label, inode, original parent, original name) for each entry of the trash."""
    trash_root = trash.of_volume(world.txn, world.volume)
    entries = []
    for hour in reads.readdir(world.txn, trash_root.ino, 0, 99).entries if trash_root is not None else ():
        for owner in reads.readdir(world.txn, hour.dentry.ino, 0, 99).entries:
            for entry in reads.readdir(world.txn, owner.dentry.ino, 0, 99).entries:
                full_name = reads.getxattr(world.txn, entry.dentry.ino, trash.FULL_NAME) if len(entry.name) == 255 else None
                entries.append((owner.dentry.ino, entry.name, entry.dentry.ino, *trash.origin_of(entry.name, full_name)))
    return entries


def work_on(world: World, below: str, *, has_trash: bool) -> None:
    """Use a restored volume: create and remove a file, restore from the trash, empty the trash and destroy the volume."""
    put(world, below + "new")
    parent = world.resolve(below)
    unlinked = world.do(e.Unlink(parent, b"new", ROOT))
    assert bool(unlinked.arrivals) == has_trash
    for directory, label, ino, origin, name in reversed(in_trash(world)):  # restore in the reverse order of removal
        restore = e.Rename(directory, label, origin, name, e.RENAME_NOREPLACE, ROOT)
        if origin & trash.GONE:
            restore = e.Rename(directory, label, parent, b"found", 0, ROOT)
        assert not world.serve(restore).errno
        assert reads.getattr(world.txn, ino).nlink
        assert invariants.check(world.txn) == []
    if has_trash:
        assert world.resolve(below + "new")
        assert not world.do(e.Unlink(parent, b"new", ROOT)).errno
    world.waited_ns += 4 * 86400 * SECOND
    while world.serve(e.Sweep(world.volume, 100, (), 1 << 62)).count:
        assert invariants.check(world.txn) == []
    assert in_trash(world) == []
    while world.serve(e.DestroyVolume(world.volume, 10)).count:
        assert invariants.check(world.txn) == []


@pytest.mark.full
@pytest.mark.parametrize("enabled", COMBINATIONS, ids=lambda on: "+".join(sorted(on)) or "nothing")
@pytest.mark.parametrize("path", ["", "d"], ids=["volume", "directory"])
def test_a_restored_dump_is_complete_and_writable(path: str, enabled: frozenset[str]) -> None:
    source = populated_world(enabled)
    has_trash = "trash" in enabled
    assert len(in_trash(source)) == (8 if has_trash else 0)
    file, expected = dumped(source.txn, path=path.encode()), list(facts(source.txn, "vol", path.encode()))
    for target in (DictTxn(), copy_of(source.txn)):  # after a total loss, and beside the original
        loader = Loader(target, file, "copy", source.index)
        loader.load()
        assert list(facts(target, "copy", has_trash=not path)) == expected
        copy = World.in_volume(target, "copy", loader.index)
        assert len(in_trash(copy)) == (8 if has_trash and not path else 0)
        work_on(copy, "" if path else "d/", has_trash=has_trash)
