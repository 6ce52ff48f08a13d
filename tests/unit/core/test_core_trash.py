"""The trash under random operations: nothing is lost early, everything is gone after its time, and all accounts are right.

The model knows what each removed inode was. After each step every invariant is checked, among them the recount of all accounts,
and each inode that must still be there is looked for: where it was removed from, or in the trash.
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


def facts(inode: Inode) -> tuple[object, ...]:
    """What the trash leaves as it is."""
    return (inode.mode, inode.uid, inode.gid, inode.size, inode.allocated, inode.mtime_ns, inode.btime_ns, inode.flags & KNOWN)


class Trash(RuleBasedStateMachine):
    @initialize(limit=st.sampled_from([0, 0, 12]))
    def start(self, limit: int) -> None:
        self.world = World(f'{{"trash_days":{DAYS},"capacity_inodes":{limit and 40}}}')
        self.next_slice = self.world.do(e.AllocateIds(e.SLICE_IDS, 100_000)).first
        if limit:
            self.world.serve(e.SetQuota(self.world.volume, e.QUOTA_USER, 1000, Limits(inodes=limit)))
        self.limited = bool(limit)
        #: inode -> when it was removed, and what it was then
        self.removed: dict[int, tuple[int, tuple[object, ...]]] = {}

    def place(self, path: bytes) -> Ino:
        try:
            return reads.resolve(self.world.txn, self.world.root, path).ino
        except FsError:
            return self.world.root

    def look(self, parent: int, name: bytes) -> Inode | None:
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

    def note(self, inode: Inode | None, result: e.Result) -> None:
        """What lost its last name by an op is in the trash from now on, unless there was no room."""
        if inode is None or result.errno or (not inode.is_dir and inode.nlink > 1):
            return
        assert self.limited or result.arrivals, "it was removed for good"
        if result.arrivals:
            self.removed[inode.ino] = (self.world.now_ns, facts(inode))

    @rule(path=PATHS, name=NAMES, how=st.integers(0, 2))
    def remove(self, path: bytes, name: bytes, how: int) -> None:
        parent = self.place(path)
        inode = self.look(parent, name)
        op = (e.Unlink(parent, name, ROOT), e.RmDir(parent, name, ROOT), e.RemoveTree(parent, name, False, ROOT))[how]
        self.note(inode, self.world.do(op))

    @rule(path=PATHS, name=NAMES, path2=PATHS, name2=NAMES)
    def rename(self, path: bytes, name: bytes, path2: bytes, name2: bytes) -> None:
        parent, parent2 = self.place(path), self.place(path2)
        moved, replaced = self.look(parent, name), self.look(parent2, name2)
        result = self.world.do(e.Rename(parent, name, parent2, name2, 0, ROOT))
        if replaced is not None and (moved is None or moved.ino != replaced.ino):
            self.note(replaced, result)

    @rule(data=st.data(), path=PATHS, name=NAMES)
    def restore(self, data: st.DataObject, path: bytes, name: bytes) -> None:
        """By a plain rename, also over something that is there."""
        if not self.removed:
            return
        ino = data.draw(st.sampled_from(sorted(self.removed)))
        where = self.where(ino)
        if where is None:
            return
        parent = self.place(path)
        replaced = self.look(parent, name)
        result = self.world.do(e.Rename(*where, parent, name, 0, ROOT))
        if not result.errno:
            del self.removed[ino]
            self.note(replaced, result)

    def where(self, ino: int) -> tuple[Ino, bytes] | None:
        paths = reads.paths(self.world.txn, ino)
        if not paths or not paths[0].startswith(b"/.trash/"):
            return None
        above, _, name = paths[0].rpartition(b"/")
        return self.place(above), name

    @rule(hours=st.integers(1, 30), together=st.booleans())
    def wait(self, hours: int, together: bool) -> None:
        self.world.waited_ns += hours * 3600 * SECOND
        sweep = e.Sweep(self.world.volume, 3, (), 1 << 62)
        self.world.apply(*[Item(0, 0, 0, sweep)] * (5 if together else 1))

    @rule()
    def sweep(self) -> None:
        """All that is due goes, and nothing else."""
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
        """To a file in the trash, or in a tree there, or without a name."""
        ino = Ino(data.draw(st.integers(self.world.root, self.world.root + 12)))
        number, self.next_slice = self.next_slice, self.next_slice + 1
        if not self.world.do(e.CommitSlices(ino, (e.NewSlice(0, 0, number, length, 0, length),), 0, False)).errno:
            self.removed.pop(ino, None)

    @rule(is_open=st.booleans())
    def evict(self, is_open: bool) -> None:
        oldest = tuple([Ino(ino) for _, ino in budgets.oldest(self.world.txn, keys.ledger(self.world.volume))][:2])
        if oldest:
            assert self.world.serve(e.Sweep(self.world.volume, 9, oldest * is_open, 1 << 62, victims=oldest)).count
        self.removed = {ino: one for ino, one in self.removed.items() if ino not in oldest}

    @rule()
    def reap(self) -> None:
        self.world.serve(e.Reap(tuple(reads.orphans(self.world.txn)), 10))

    @invariant()
    def nothing_is_lost_before_its_time(self) -> None:
        if not hasattr(self, "world"):
            return
        assert invariants.check(self.world.txn) == []
        for ino, (since_ns, was) in list(self.removed.items()):
            if self.world.now_ns - since_ns > DAYS * DAY:
                del self.removed[ino]
                continue
            now = reads.getattr(self.world.txn, ino)
            assert now.nlink, ino
            # A directory in the trash loses what is taken out of it; a file's contents may still be written.
            assert now.is_dir or facts(now) == was, ino

    def teardown(self) -> None:
        """What came of it can be dumped and loaded: the volume, and a directory."""
        if hasattr(self, "world"):
            check_reload(self.world.txn)
            directory = self.look(self.world.root, b"a")
            if directory is not None and directory.is_dir:
                check_reload(self.world.txn, b"a")


def test_the_trash_during_random_changes(budget: Budget) -> None:
    budget.run_machine(Trash, steps=50)


@settings(deadline=None)
@given(st.integers(0, 2**62))
def test_an_hour_is_called_as_the_calendar_has_it(now_ns: int) -> None:
    moment = datetime.datetime(1970, 1, 1) + datetime.timedelta(seconds=now_ns // SECOND)
    assert trash.hour_name(now_ns).decode() == f"{moment:%Y-%m-%d-%H}"


def test_a_file_in_the_trash_is_told_from_one_with_a_name() -> None:
    one = World('{"trash_days":1}')
    made = one.inode_of(e.Create(one.root, b"f", 0o644, 0, True, ROOT))
    assert not reads.is_removed(one.txn, made)
    lost = one.inode_of(e.Unlink(one.root, b"f", ROOT))
    assert lost.nlink == 1
    assert reads.is_removed(one.txn, lost)
    gone = one.inode_of(e.Unlink(lost.parent, reads.readdir(one.txn, lost.parent, 0, 9, attrs=False).entries[0].name, ROOT))
    assert reads.is_removed(one.txn, gone)
    folder = one.inode_of(e.MkDir(one.root, b"d", 0o755, 0, ROOT))
    inside = one.inode_of(e.Create(folder.ino, b"f", 0o644, 0, True, ROOT))
    assert not reads.is_removed(one.txn, inside)
    assert not one.do(e.RemoveTree(one.root, b"d", False, ROOT)).errno
    assert reads.is_removed(one.txn, inside)


@pytest.mark.parametrize(
    ("number", "which"), [(number, which) for number in (33, 34, 35) for which in range(len(DAMAGE[number]))]
)
def test_a_damaged_trash_is_repaired_and_loses_nothing(number: int, which: int) -> None:
    one = world()
    kept = [one.txn.data[keys.inode(ino)] for ino in (3, 4, 5, 19)]
    DAMAGE[number][which](one.txn.data)
    found = plan(one.txn)
    assert number in {violation.number for violation in found.found}
    assert found.left == []
    for key, _, new in found.changes:
        if new is None:
            del one.txn.data[key]
        else:
            one.txn.data[key] = new
    assert invariants.check(one.txn) == []
    assert [one.txn.data[keys.inode(ino)] for ino in (3, 4, 5, 19)] == kept


def test_a_repair_leaves_a_tree_alone_that_is_being_removed() -> None:
    """It has no name, and does not go to lost+found for that."""
    one = world()
    one.txn.data[keys.inode(2)] = codec.encode_inode(reads.getattr(one.txn, 2)._replace(nlink=9))
    found = plan(one.txn)
    assert found.left == []
    assert not found.remarks
