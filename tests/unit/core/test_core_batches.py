"""Many operations in one entry: values that the core caches between them must not become stale."""

from __future__ import annotations

from keelfs.core import codec, keys
from keelfs.core.entry import LOCK_FLOCK, ROOT, Create, Item, MkDir, Reap, Rename, SetLock, Unlink
from keelfs.core.lock.locks import F_WRLCK
from tests.kit.core.core_world import World


def test_usage_follows_a_directory_that_is_renamed_in_the_middle_of_a_log_entry() -> None:
    world = World()
    old, new = (world.inode_of(MkDir(world.root, name, 0o755, 0, ROOT)).ino for name in (b"old", b"new"))
    moved = world.inode_of(MkDir(old, b"moved", 0o755, 0, ROOT)).ino
    before, after = (Create(moved, name, 0o644, 0, True, ROOT) for name in (b"before", b"after"))
    world.apply(*[Item(world.session, 0, 0, op) for op in (before, Rename(old, b"moved", new, b"moved", 0, ROOT), after)])
    assert [codec.decode_account(world.txn.data[keys.tree(ino)]).files for ino in (old, new)] == [0, 2]


def test_a_large_reap_removes_the_locks_of_its_files() -> None:
    world = World()
    names = [b"%d" % number for number in range(40)]
    inodes = tuple(world.inode_of(Create(world.root, name, 0o644, 0, True, ROOT)).ino for name in names)
    assert not world.send(SetLock(inodes[-1], 1, LOCK_FLOCK, F_WRLCK, 0, (1 << 63) - 1, 1, False)).errno
    world.apply(*[Item(world.session, 0, 0, Unlink(world.root, name, ROOT)) for name in names])
    assert world.serve(Reap(inodes, 10)).count == len(inodes)
    assert not list(world.txn.scan(keys.LOCKS))
