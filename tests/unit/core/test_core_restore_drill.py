"""The restore drill: volumes with every combination of settings come back from a dump as they were, whole or one directory of
them, and can be worked with afterwards: files are made, removed into the trash, taken back, and the trash is emptied.

`Loader` checks every invariant after every step. With real mounts and stores: tests/system/volume/test_restore_drill.py.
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
LIST = acl_text.to_bytes("u::rwx,u:1001:rwx,g::r-x,m::rwx,o::---")


def put(world: World, path: str, size: int = 5000, cred: Cred = ROOT) -> int:
    """A file of one slice."""
    above, _, name = path.rpartition("/")
    made = world.inode_of(e.Create(world.resolve(above), name.encode(), 0o640, 0, True, cred))
    number = world.do(e.AllocateIds(e.SLICE_IDS, 1)).first
    data = b"i" * size if size < 100 else b""
    assert not world.do(e.CommitSlices(made.ino, (e.NewSlice(0, 0, number, size, 0, size, data),), 0, False)).errno
    return made.ino


def made(world: World, path: str, mode: int = 0o755, cred: Cred = ROOT) -> int:
    above, _, name = path.rpartition("/")
    inode = world.inode_of(e.MkDir(world.resolve(above), name.encode(), mode, 0, cred))
    return inode.ino


def filled(on: frozenset[str]) -> World:
    """A volume in which each of these settings matters, and /d has some of everything."""
    world = World(f'{{"trash_days":{2 * ("trash" in on)}}}')
    made(world, "before")
    top = made(world, "d", 0o777)
    if "acls" in on:
        for name in acl.NAMES:
            assert not world.do(e.SetXattr(top, name, LIST, 0, ROOT)).errno
    if "quotas" in on:
        for kind, number, limits in (
            (e.QUOTA_DIRECTORY, top, Limits(10 << 20, 40, 4096, 1, 9999999)),
            (e.QUOTA_USER, 1000, Limits(inodes=30)),
            (e.QUOTA_GROUP, 2**32 - 1, Limits(bytes=1 << 30)),
        ):
            assert not world.serve(e.SetQuota(world.volume, kind, number, limits)).errno
    made(world, "d/sub", cred=ALICE)
    made(world, "d/sub/deep", cred=ALICE)
    for number, path in enumerate(("d/sub/a", "d/sub/deep/b", "d/c", "before/e")):
        ino = put(world, path, (5, 5000, 70_000)[number % 3], ALICE)
        world.do(e.SetXattr(ino, b"user.k", b"v" * 600 * number, 0, ROOT))
    for source, target in (("d/c", "before/linked"), ("d/c", "d/sub/linked")):
        above, _, name = target.rpartition("/")
        assert not world.do(e.Link(world.resolve(source), world.resolve(above), name.encode(), ROOT)).errno
    world.do(e.SymLink(top, b"s", b"sub/a", ROOT))
    assert not world.do(e.SetFlags(Ino(put(world, "d/fixed")), IMMUTABLE, ROOT)).errno
    if "clones" in on:
        assert not StagedClone(world, world.resolve("d/sub"), top, b"copy").run(3).errno
    removed(world)
    return world


def removed(world: World) -> None:
    """As `rm -r` does it, as a whole, and from a directory that goes for good."""
    for path in ("before/old", "before/old/er", "d/tree", "gone"):
        made(world, path, cred=ALICE)
    for path in ("top", "before/old/er/f", "before/old/g", "d/tree/h", "gone/i", "d/sub/" + "n" * 240):
        put(world, path, cred=ALICE)
    for path in ("top", "before/old/er/f", "before/old/g", "gone/i", "d/sub/" + "n" * 240):
        above, _, name = path.rpartition("/")
        assert not world.do(e.Unlink(world.resolve(above), name.encode(), ROOT)).errno
    assert not world.do(e.RmDir(world.resolve("before/old"), b"er", ROOT)).errno
    assert not world.do(e.RmDir(world.resolve("before"), b"old", ROOT)).errno
    assert not world.do(e.RemoveTree(world.resolve("d"), b"tree", False, ROOT)).errno
    assert not world.do(e.RemoveTree(world.root, b"gone", True, ROOT)).errno
    while world.serve(e.Sweep(world.volume, 100, (), 1 << 62)).count:
        pass


def in_trash(world: World) -> list[tuple[int, bytes, int, int, bytes]]:
    """Directory there, label, inode, and from where and under which name it was removed."""
    kept = trash.of_volume(world.txn, world.volume)
    found = []
    for hour in reads.readdir(world.txn, kept.ino, 0, 99).entries if kept is not None else ():
        for owner in reads.readdir(world.txn, hour.dentry.ino, 0, 99).entries:
            for one in reads.readdir(world.txn, owner.dentry.ino, 0, 99).entries:
                full = reads.getxattr(world.txn, one.dentry.ino, trash.FULL_NAME) if len(one.name) == 255 else None
                found.append((owner.dentry.ino, one.name, one.dentry.ino, *trash.origin_of(one.name, full)))
    return found


def work_on(world: World, below: str, *, has_trash: bool) -> None:
    """What people do with a volume after it was restored."""
    put(world, below + "new")
    parent = world.resolve(below)
    lost = world.do(e.Unlink(parent, b"new", ROOT))
    assert bool(lost.arrivals) == has_trash
    for directory, label, ino, origin, name in reversed(in_trash(world)):  # what was removed last comes back first
        back = e.Rename(directory, label, origin, name, e.RENAME_NOREPLACE, ROOT)
        if origin & trash.GONE:
            back = e.Rename(directory, label, parent, b"found", 0, ROOT)
        assert not world.serve(back).errno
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
@pytest.mark.parametrize("on", COMBINATIONS, ids=lambda on: "+".join(sorted(on)) or "nothing")
@pytest.mark.parametrize("path", ["", "d"], ids=["volume", "directory"])
def test_a_restored_dump_is_complete_and_writable(path: str, on: frozenset[str]) -> None:
    source = filled(on)
    has_trash = "trash" in on
    assert len(in_trash(source)) == (8 if has_trash else 0)
    file, wanted = dumped(source.txn, path=path.encode()), list(facts(source.txn, "vol", path.encode()))
    for target in (DictTxn(), copy_of(source.txn)):  # after a total loss, and beside the original
        loader = Loader(target, file, "copy", source.index)
        loader.load()
        assert list(facts(target, "copy", has_trash=not path)) == wanted
        copy = World.in_volume(target, "copy", loader.index)
        assert len(in_trash(copy)) == (8 if has_trash and not path else 0)
        work_on(copy, "" if path else "d/", has_trash=has_trash)
