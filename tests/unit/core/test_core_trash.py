"""The trash under random operations: nothing is lost early, everything expires on time, and all accounts are correct.

The model records the attributes of each removed inode. After each step, the test checks all invariants, including a recount of
all accounts, and that each unexpired inode still exists.
"""

from __future__ import annotations

import datetime

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from keelfs.core import codec, invariants, keys, reads
from keelfs.core import entry as e
from keelfs.core.entry import ROOT, Cred, Item
from keelfs.core.errors import FsError
from keelfs.core.inode.inode_flags import KNOWN
from keelfs.core.model import Ino, Inode, Limits
from keelfs.core.repair.plan import plan
from keelfs.core.space import budgets
from keelfs.core.tree import trash
from tests.kit.budget import Budget
from tests.kit.core.core_world import SECOND, World
from tests.unit.core.dump_and_load import check_reload
from tests.unit.core.invariant_damage import DAMAGE, world

NAMES = st.sampled_from([b"a", b"b", b"c"])
PATHS = st.lists(NAMES, max_size=2).map(b"/".join)
OWNERS = st.sampled_from([0, 1000])
DAY = 86400 * SECOND
DAYS = 2


def preserved_attrs(inode: Inode) -> tuple[object, ...]:
    """Return the attributes that moving an inode to the trash must not change."""
    return (inode.mode, inode.uid, inode.gid, inode.size, inode.allocated, inode.mtime_ns, inode.btime_ns, inode.flags & KNOWN)


class Trash(RuleBasedStateMachine):
    @initialize(limit=st.sampled_from([0, 0, 12]))
    def start(self, limit: int) -> None:
        self.world = World(f'{{"trash_days":{DAYS},"capacity_inodes":{limit and 40}}}')
        self.next_slice = self.world.do(e.AllocateIds(e.SLICE_IDS, 100_000)).first
        if limit:
            self.world.serve(e.SetQuota(self.world.volume, e.QUOTA_USER, 1000, Limits(inodes=limit)))
        self.limited = bool(limit)
        #: inode -> (time of removal, attributes at that time)
        self.removed: dict[int, tuple[int, tuple[object, ...]]] = {}

    def place(self, path: bytes) -> Ino:
        try:
            return reads.resolve(self.world.txn, self.world.root, path).ino
        except FsError:
            return self.world.root

    def lookup_or_none(self, parent: int, name: bytes) -> Inode | None:
        try:
            return reads.lookup(self.world.txn, parent, name)
        except FsError:
            return None

    @rule(path=PATHS, name=NAMES, owner=OWNERS, directory=st.booleans())
    def make(self, path: bytes, name: bytes, owner: int, directory: bool) -> None:
        parent, cred = self.place(path), Cred(owner, owner, skip_checks=True)
        self.world.do(e.MkDir(parent, name, 0o755, 0, cred) if directory else e.Create(parent, name, 0o644, 0, False, cred))

    @rule(path=PATHS, length=st.integers(1, 9999))
    def write(self, path: bytes, length: int) -> None:
        number, self.next_slice = self.next_slice, self.next_slice + 1
        self.world.do(e.CommitSlices(self.place(path), (e.NewSlice(0, 0, number, length, 0, length),), 0, False))

    @rule(path=PATHS, path2=PATHS, name=NAMES)
    def link(self, path: bytes, path2: bytes, name: bytes) -> None:
        self.world.do(e.Link(self.place(path), self.place(path2), name, ROOT))

    def record_removal(self, inode: Inode | None, result: e.Result) -> None:
        """Record that an inode went to the trash if it lost its last name. Only a lack of room may prevent that."""
        if inode is None or result.errno or (not inode.is_dir and inode.nlink > 1):
            return
        assert self.limited or result.arrivals, "it was removed for good"
        if result.arrivals:
            self.removed[inode.ino] = (self.world.now_ns, preserved_attrs(inode))

    @rule(path=PATHS, name=NAMES, how=st.integers(0, 2))
    def remove(self, path: bytes, name: bytes, how: int) -> None:
        parent = self.place(path)
        inode = self.lookup_or_none(parent, name)
        op = (e.Unlink(parent, name, ROOT), e.RmDir(parent, name, ROOT), e.RemoveTree(parent, name, False, ROOT))[how]
        self.record_removal(inode, self.world.do(op))

    @rule(path=PATHS, name=NAMES, path2=PATHS, name2=NAMES)
    def rename(self, path: bytes, name: bytes, path2: bytes, name2: bytes) -> None:
        parent, parent2 = self.place(path), self.place(path2)
        moved, replaced = self.lookup_or_none(parent, name), self.lookup_or_none(parent2, name2)
        result = self.world.do(e.Rename(parent, name, parent2, name2, 0, ROOT))
        if replaced is not None and (moved is None or moved.ino != replaced.ino):
            self.record_removal(replaced, result)

    @rule(data=st.data(), path=PATHS, name=NAMES)
    def restore(self, data: st.DataObject, path: bytes, name: bytes) -> None:
        """Restore an inode with a plain rename, possibly over an existing entry."""
        if not self.removed:
            return
        ino = data.draw(st.sampled_from(sorted(self.removed)))
        location = self.location_in_trash(ino)
        if location is None:
            return
        parent = self.place(path)
        replaced = self.lookup_or_none(parent, name)
        result = self.world.do(e.Rename(*location, parent, name, 0, ROOT))
        if not result.errno:
            del self.removed[ino]
            self.record_removal(replaced, result)

    def location_in_trash(self, ino: int) -> tuple[Ino, bytes] | None:
        paths = reads.paths(self.world.txn, ino)
        if not paths or not paths[0].startswith(b"/.trash/"):
            return None
        parent_path, _, name = paths[0].rpartition(b"/")
        return self.place(parent_path), name

    @rule(hours=st.integers(1, 30), together=st.booleans())
    def wait(self, hours: int, together: bool) -> None:
        self.world.waited_ns += hours * 3600 * SECOND
        sweep = e.Sweep(self.world.volume, 3, (), 1 << 62)
        self.world.apply(*[Item(0, 0, 0, sweep)] * (5 if together else 1))

    @rule()
    def sweep(self) -> None:
        """Sweep until there is no more work, and check that no expired hour directory remains."""
        for _ in range(1000):
            if not self.world.serve(e.Sweep(self.world.volume, 7, (), 1 << 62)).count:
                break
        last_ns = self.world.now_ns - DAYS * DAY - 3600 * SECOND
        for hour in reads.readdir(self.world.txn, self.place(b".trash"), 0, 1000).entries:
            assert last_ns < 0 or hour.name > trash.hour_name(last_ns)

    @rule(path=PATHS)
    def limit(self, path: bytes) -> None:
        if self.limited:
            self.world.serve(e.SetQuota(self.world.volume, e.QUOTA_DIRECTORY, self.place(path), Limits(bytes=1 << 15)))

    @rule(data=st.data(), length=st.integers(1, 9999))
    def write_removed(self, data: st.DataObject, length: int) -> None:
        """Write to any inode, which may be in the trash, inside a trashed tree, or an orphan."""
        ino = Ino(data.draw(st.integers(self.world.root, self.world.root + 12)))
        number, self.next_slice = self.next_slice, self.next_slice + 1
        if not self.world.do(e.CommitSlices(ino, (e.NewSlice(0, 0, number, length, 0, length),), 0, False)).errno:
            self.removed.pop(ino, None)

    @rule(is_open=st.booleans())
    def evict(self, is_open: bool) -> None:
        oldest = tuple([Ino(ino) for _, ino in budgets.oldest(self.world.txn, keys.ledger(self.world.volume))][:2])
        if oldest:
            assert self.world.serve(e.Sweep(self.world.volume, 9, oldest * is_open, 1 << 62, victims=oldest)).count
        self.removed = {ino: removal for ino, removal in self.removed.items() if ino not in oldest}

    @rule()
    def reap(self) -> None:
        self.world.serve(e.Reap(tuple(reads.orphans(self.world.txn)), 10))

    @invariant()
    def nothing_is_lost_before_its_time(self) -> None:
        if not hasattr(self, "world"):
            return
        assert invariants.check(self.world.txn) == []
        for ino, (since_ns, attrs) in list(self.removed.items()):
            if self.world.now_ns - since_ns > DAYS * DAY:
                del self.removed[ino]
                continue
            inode = reads.getattr(self.world.txn, ino)
            assert inode.nlink, ino
            # A directory in the trash changes when entries are moved out of it, so only other inodes are compared.
            assert inode.is_dir or preserved_attrs(inode) == attrs, ino

    def teardown(self) -> None:
        """Check that the resulting volume, and one of its directories, can be dumped and loaded."""
        if hasattr(self, "world"):
            check_reload(self.world.txn)
            directory = self.lookup_or_none(self.world.root, b"a")
            if directory is not None and directory.is_dir:
                check_reload(self.world.txn, b"a")


def test_the_trash_loses_nothing_early_during_random_changes(budget: Budget) -> None:
    budget.run_machine(Trash, steps=50)


@settings(deadline=None)
@given(st.integers(0, 2**62))
def test_trash_hour_names_match_the_calendar(now_ns: int) -> None:
    moment = datetime.datetime(1970, 1, 1) + datetime.timedelta(seconds=now_ns // SECOND)
    assert trash.hour_name(now_ns).decode() == f"{moment:%Y-%m-%d-%H}"


def test_trashed_and_deleted_files_count_as_removed_but_live_files_do_not() -> None:
    fs = World('{"trash_days":1}')
    created = fs.inode_of(e.Create(fs.root, b"f", 0o644, 0, True, ROOT))
    assert not reads.is_removed(fs.txn, created)
    trashed = fs.inode_of(e.Unlink(fs.root, b"f", ROOT))
    assert trashed.nlink == 1
    assert reads.is_removed(fs.txn, trashed)
    deleted = fs.inode_of(
        e.Unlink(trashed.parent, reads.readdir(fs.txn, trashed.parent, 0, 9, attrs=False).entries[0].name, ROOT)
    )
    assert reads.is_removed(fs.txn, deleted)
    folder = fs.inode_of(e.MkDir(fs.root, b"d", 0o755, 0, ROOT))
    inside = fs.inode_of(e.Create(folder.ino, b"f", 0o644, 0, True, ROOT))
    assert not reads.is_removed(fs.txn, inside)
    assert not fs.do(e.RemoveTree(fs.root, b"d", False, ROOT)).errno
    assert reads.is_removed(fs.txn, inside)


@pytest.mark.parametrize(
    ("number", "variant"), [(number, variant) for number in (33, 34, 35) for variant in range(len(DAMAGE[number]))]
)
def test_a_damaged_trash_is_repaired_and_loses_nothing(number: int, variant: int) -> None:
    damaged = world()
    inodes_before = [damaged.txn.data[keys.inode(ino)] for ino in (3, 4, 5, 19)]
    DAMAGE[number][variant](damaged.txn.data)
    repair = plan(damaged.txn)
    assert number in {violation.number for violation in repair.found}
    assert repair.left == []
    for key, _, new in repair.changes:
        if new is None:
            del damaged.txn.data[key]
        else:
            damaged.txn.data[key] = new
    assert invariants.check(damaged.txn) == []
    assert [damaged.txn.data[keys.inode(ino)] for ino in (3, 4, 5, 19)] == inodes_before


def test_a_repair_ignores_a_tree_that_is_being_removed() -> None:
    """Such a tree has no name, but must not be moved to lost+found."""
    damaged = world()
    damaged.txn.data[keys.inode(2)] = codec.encode_inode(reads.getattr(damaged.txn, 2)._replace(nlink=9))
    repair = plan(damaged.txn)
    assert repair.left == []
    assert not repair.remarks
