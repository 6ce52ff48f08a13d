"""Deep trees and files with many names: their limits, their accounts (I14, I27), and the work of one operation."""

from __future__ import annotations

import errno
from bisect import bisect_right, insort
from collections.abc import Iterator

import pytest

from keelfs.core import codec, invariants, keys, reads
from keelfs.core import entry as e
from keelfs.core.entry import ROOT, Item
from keelfs.core.inode import ancestors
from keelfs.core.model import DEPTH_MAX, LEASED_LEVELS, NAMES_MAX, Ino, Limits
from keelfs.core.repair import plan, steps
from keelfs.core.space import quotas
from keelfs.core.tree import directory
from tests.kit.core.core_world import DictTxn, World
from tests.unit.core.dump_and_load import Loader, dumped
from tests.unit.core.staged_clone import StagedClone

#: The most keys that one operation may read: a few for each directory that a walk may reach.
READS_MAX = 4 * (ancestors.REACH + DEPTH_MAX)


class CountingTxn(DictTxn):
    """Counts the keys that are read, and scans without sorting."""

    def __init__(self) -> None:
        super().__init__()
        self.reads = 0
        self._keys: list[bytes] = []

    def get(self, key: bytes, /) -> bytes | None:
        self.reads += 1
        return self.data.get(key)

    def scan(self, prefix: bytes, /, after: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        at = bisect_right(self._keys, max(after, prefix))
        while at < len(self._keys) and (key := self._keys[at]).startswith(prefix):
            self.reads += 1
            yield key, self.data[key]
            at += 1

    def put(self, key: bytes, value: bytes, /) -> None:
        if key not in self.data:
            insort(self._keys, key)
        self.data[key] = value

    def delete(self, key: bytes, /) -> None:
        if self.data.pop(key, None) is not None:
            del self._keys[bisect_right(self._keys, key) - 1]


class Tree(World):
    def __init__(self, settings_json: str = "{}") -> None:
        self.counted = CountingTxn()
        super().__init__(settings_json, self.counted)

    def _checked(self, item: Item) -> e.Result:
        before = self.counted.reads
        result = self.apply(item)[0]
        assert self.counted.reads - before <= READS_MAX, item.op
        return result

    def mkdir(self, parent: int, name: bytes) -> Ino:
        return self.inode_of(e.MkDir(Ino(parent), name, 0o755, 0, ROOT)).ino

    def create(self, parent: int, name: bytes) -> Ino:
        return self.inode_of(e.Create(Ino(parent), name, 0o644, 0, True, ROOT)).ino

    def move(self, parent: int, name: bytes, parent2: int, name2: bytes, flags: int = 0) -> int:
        return self.do(e.Rename(Ino(parent), name, Ino(parent2), name2, flags, ROOT)).errno

    def link(self, ino: Ino, parent: Ino, name: bytes = b"f") -> int:
        return self.do(e.Link(ino, parent, name, ROOT)).errno

    def allocate(self, ino: Ino, size: int) -> int:
        return self.do(e.Fallocate(ino, 0, 0, size)).errno

    def chain(self, name: bytes, levels: int, linked: Ino | None = None) -> list[Ino]:
        """Create `levels` nested directories and return them from the top down. Each gets a hard link to `linked`, if given.

        The tree is built from the bottom up, because adding a level at the top is cheap.
        """
        directories: list[Ino] = []
        for level in range(levels):
            directories.append(self.mkdir(self.root, b"new"))
            assert linked is None or not self.link(linked, directories[-1])
            assert not level or not self.move(self.root, name, directories[-1], b"d")
            assert not self.move(self.root, b"new", self.root, name)
        return directories[::-1]

    def spread(self, count: int) -> tuple[Ino, list[Ino]]:
        """Create `count` directories and a file with a hard link in each. Return the file and the directories."""
        places = [self.mkdir(self.root, b"%d" % number) for number in range(count)]
        file = self.create(places[0], b"f")
        assert not any(self.link(file, place) for place in places[1:])
        return file, places

    def recharge(self, ino: Ino) -> None:
        while self.txn.get(keys.backlog(ino)) is not None:
            assert not self.serve(e.Recharge(ino)).errno

    def usage_bytes(self, ino: int) -> int:
        return quotas.of_directory(self.txn, ino).bytes

    def check(self) -> None:
        assert not invariants.check(self.txn)


@pytest.mark.full
def test_no_operation_makes_a_tree_deeper_than_the_limit() -> None:
    tree = Tree('{"trash_days": 1}')
    levels = tree.chain(b"top", DEPTH_MAX - LEASED_LEVELS)
    other = tree.mkdir(tree.root, b"other")
    assert tree.move(tree.root, b"top", other, b"top") == errno.ENAMETOOLONG
    tree.mkdir(other, b"x")
    assert tree.move(other, b"x", tree.root, b"top", e.RENAME_EXCHANGE) == errno.ENAMETOOLONG
    while len(levels) < DEPTH_MAX:
        levels.append(tree.mkdir(levels[-1], b"d"))
    assert tree.do(e.MkDir(levels[-1], b"d", 0o755, 0, ROOT)).errno == errno.ENAMETOOLONG
    assert tree.move(other, b"x", levels[-1], b"x") == errno.ENAMETOOLONG
    assert StagedClone(tree, other, levels[-2], b"copy").run().errno == errno.ENAMETOOLONG
    assert not tree.move(other, b"x", levels[-2], b"x")
    tree.create(levels[-1], b"file")
    assert not tree.do(e.RemoveTree(tree.root, b"top", False, ROOT)).errno
    tree.check()
    Loader(CountingTxn(), dumped(tree.txn), "loaded").load()
    place = reads.getattr(tree.txn, levels[0]).parent
    label = reads.readdir(tree.txn, place, 0, 1).entries[0].name
    assert tree.move(place, label, other, b"top") == errno.ENAMETOOLONG, "each round through the trash would add levels"
    assert not tree.move(place, label, tree.root, b"top")


@pytest.mark.full
def test_operations_on_a_deep_tree_with_hard_links_read_a_bounded_number_of_keys() -> None:
    tree = Tree()
    file = tree.create(tree.root, b"f")
    levels = tree.chain(b"top", 2048, file)
    assert not tree.allocate(file, 1)
    tree.check()
    tree.recharge(file)
    assert tree.usage_bytes(tree.root) == 4096
    assert not StagedClone(tree, levels[0], tree.root, b"copy").run(256).errno
    tree.recharge(tree.resolve("copy/f"))
    assert tree.usage_bytes(tree.root) == 2 * 4096
    assert not tree.do(e.RemoveTree(tree.root, b"top", True, ROOT)).errno
    while tree.serve(e.Sweep(tree.volume, 500, (), 1 << 62)).count:
        pass
    assert reads.getattr(tree.txn, file).nlink == 1
    tree.check()
    while tree.serve(e.DestroyVolume(tree.volume, 500)).count:
        pass
    tree.check()


@pytest.mark.full
def test_a_stale_height_does_not_prevent_moving_a_tree_deeper() -> None:
    tree = Tree()
    levels = tree.chain(b"top", 1200)
    assert not tree.move(levels[1], b"d", tree.root, b"rest")
    for number in range(1200):
        tree.mkdir(levels[0], b"%d" % number)
    assert not tree.move(tree.root, b"rest", levels[0], b"rest")
    assert not tree.move(levels[0], b"rest", tree.root, b"rest")
    assert quotas.of_directory(tree.txn, levels[0]).height > 1000
    assert not tree.move(tree.root, b"top", levels[-1], b"top")
    assert quotas.of_directory(tree.txn, levels[0]).height == 1
    tree.check()


def test_a_file_has_at_most_65000_names() -> None:
    tree = Tree()
    file = tree.create(tree.root, b"f")
    assert not tree.link(file, tree.root, b"g")
    directory.store(tree.txn, reads.getattr(tree.txn, file)._replace(nlink=NAMES_MAX - 1))
    assert [tree.link(file, tree.root, name) for name in (b"h", b"i")] == [0, errno.EMLINK]


@pytest.mark.parametrize(("capacity", "quota", "error"), [(5, 0, errno.ENOSPC), (0, 1, 0)])
def test_each_hard_link_counts_against_the_capacity_and_not_against_a_quota(capacity: int, quota: int, error: int) -> None:
    tree = Tree(f'{{"capacity_inodes": {capacity}}}')
    place = tree.mkdir(tree.root, b"d")
    assert not tree.serve(e.SetQuota(tree.volume, e.QUOTA_DIRECTORY, place, Limits(inodes=quota) if quota else None)).errno
    file = tree.create(place, b"f")
    assert [tree.link(file, place, name) for name in (b"g", b"h", b"i")] == [0, 0, error]
    assert not tree.do(e.Unlink(place, b"f", ROOT)).errno
    assert not tree.link(file, place, b"j")
    tree.check()


@pytest.mark.full
def test_a_widely_linked_file_is_recharged_in_steps_despite_concurrent_changes() -> None:
    tree = Tree()
    file, places = tree.spread(2600)
    assert not tree.allocate(file, 4096)
    assert [tree.usage_bytes(places[at]) for at in (0, 1000, 1300, -1)] == [4096, 4096, 0, 0]
    assert not tree.serve(e.Recharge(file)).errno
    assert not tree.allocate(file, 8192)
    assert not tree.do(e.Unlink(places[-1], b"f", ROOT)).errno
    assert not tree.move(places[-2], b"f", places[-1], b"f")
    assert not tree.move(places[-3], b"f", places[-4], b"g")
    tree.check()
    tree.recharge(file)
    assert tree.usage_bytes(tree.root) == 8192
    assert not tree.allocate(file, 12288)
    tree.apply(*[Item(tree.session, 0, 0, e.Unlink(place, b"f", ROOT)) for place in places[:-1]])
    assert not tree.do(e.Unlink(places[-4], b"g", ROOT)).errno
    assert tree.usage_bytes(tree.root) == tree.usage_bytes(places[-1]) == 12288
    tree.check()


def test_fsck_repairs_wrong_heights_and_hard_link_charges() -> None:
    tree = Tree()
    file, places = tree.spread(2)
    tree.mkdir(places[0], b"d")
    tree.txn.put(keys.link(file, places[1]), codec.encode_names(1, 4096))
    tree.txn.put(keys.backlog(tree.create(tree.root, b"single")), codec.encode_backlog(0, again=False))
    tree.txn.put(
        keys.tree(tree.root), codec.encode_account(codec.decode_account(tree.txn.get(keys.tree(tree.root)))._replace(height=1))
    )
    planned = plan.plan(tree.txn)
    assert [violation.number for violation in planned.found] == [27, 27, 27]
    for step in steps.steps(planned.changes):
        assert not tree.serve(step).errno
    tree.check()
