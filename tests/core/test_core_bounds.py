"""What a client can make large inside one inode has a limit, is charged, and is taken apart in steps."""

from __future__ import annotations

import errno

from core_world import World
from dump_and_load import check_reload
from staged_clone import StagedClone

from metaserver.core import entry as e
from metaserver.core import invariants, reads
from metaserver.core.entry import ROOT, Item
from metaserver.core.model import INODES_FREE, XATTR_VALUE_MAX, XATTRS_BYTES_MAX, XATTRS_MAX, Ino, Limits
from metaserver.core.space import quotas

MIB = 1 << 20


def create(world: World, name: bytes, parent: int = 0) -> Ino:
    return world.inode_of(e.Create(Ino(parent or world.root), name, 0o644, 0, True, ROOT)).ino


def used(world: World) -> int:
    return reads.statfs(world.txn, world.volume).usage.bytes


def test_the_attributes_of_an_inode_have_a_limit_that_dumps_and_clones_can_carry() -> None:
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


def test_a_file_with_a_full_list_of_attributes_can_be_loaded_from_the_trash() -> None:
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


def test_a_limit_of_bytes_implies_one_of_inodes() -> None:
    world = World('{"capacity_bytes": 40960}')
    top = world.inode_of(e.MkDir(world.root, b"d", 0o755, 0, ROOT))
    assert not world.serve(e.SetQuota(world.volume, e.QUOTA_DIRECTORY, top.ino, Limits(bytes=4096))).errno
    assert quotas.gauges(world.txn, top)[1].total == INODES_FREE + 1
    for parent, room, refusal in ((top.ino, INODES_FREE + 1, errno.EDQUOT), (world.root, 7, errno.ENOSPC)):
        items = [Item(world.session, 0, 0, e.Create(parent, b"%d" % n, 0o644, 0, True, ROOT)) for n in range(room + 1)]
        assert [one.errno for one in world.apply(*items)] == [0] * room + [refusal]
    assert invariants.check(world.txn) == []
