"""Files get the time of day of their entry, which may be wrong. Things expire by the steady time alone."""

from __future__ import annotations

import pytest

from keelfs.core import entry as e
from keelfs.core import machine, reads
from keelfs.core.cluster import positions
from keelfs.core.entry import ROOT, Entry, Item, Result
from keelfs.core.model import Inode, Limits
from keelfs.core.tree import trash
from tests.kit.core.core_world import SECOND, World

HOUR = 3600 * SECOND
DAY = 24 * HOUR
WRONG = pytest.mark.parametrize("wrong_ns", [25 * HOUR, -25 * HOUR, 3650 * DAY, -3650 * DAY])


class Clocked(World):
    """The leader's clock is off by `wrong_ns`."""

    wrong_ns = 0

    def __init__(self) -> None:
        super().__init__('{"trash_days":1}')
        self.waited_ns = 20_000 * DAY

    def apply(self, *items: Item) -> list[Result]:
        self.index += 1
        return machine.apply(self.txn, Entry(self.index, self.now_ns, items, wall_ns=self.now_ns + self.wrong_ns))

    def file(self, name: bytes) -> Inode:
        made = self.do(e.Create(self.root, name, 0o644, 0, True, ROOT)).inode
        assert made is not None
        return made

    def remove(self, name: bytes) -> None:
        self.file(name)
        assert not self.do(e.Unlink(self.root, name, ROOT)).errno

    def trashed(self) -> int:
        """How many files are left after a sweep."""
        while self.serve(e.Sweep(self.volume, 100, (), self.index)).count:
            pass
        kept = trash.of_volume(self.txn, self.volume)
        assert kept is not None
        return len(list(trash.origins(self.txn, kept.ino)))


@WRONG
def test_the_trash_keeps_its_days_whatever_the_clock_says(wrong_ns: int) -> None:
    world = Clocked()
    world.remove(b"before")
    world.wrong_ns = wrong_ns
    world.remove(b"during")
    assert world.trashed() == 2
    world.wrong_ns = 0
    world.waited_ns += DAY - HOUR
    assert world.trashed() == 2
    world.waited_ns += 2 * HOUR
    assert world.trashed() == 0


def test_an_hour_that_the_clock_shows_again_keeps_its_new_files() -> None:
    world = Clocked()
    world.remove(b"first")
    world.waited_ns, world.wrong_ns = world.waited_ns + 20 * HOUR, -20 * HOUR
    world.remove(b"second")
    world.waited_ns += DAY - HOUR
    assert world.trashed() == 2


@WRONG
def test_files_get_the_real_time_right_after_a_correction(wrong_ns: int) -> None:
    world = Clocked()
    world.wrong_ns = wrong_ns
    during = world.file(b"during")
    world.wrong_ns = 0
    assert world.file(b"after").ctime_ns == world.now_ns
    world.do(e.NoteReads((during.ino,), world.now_ns + SECOND))
    assert reads.getattr(world.txn, during.ino).atime_ns == world.now_ns


@WRONG
def test_a_grace_period_ends_on_time(wrong_ns: int) -> None:
    world = Clocked()
    world.serve(e.SetQuota(world.volume, e.QUOTA_USER, 7, Limits(soft_inodes=1, grace_s=3600)))

    def is_accepted(name: bytes) -> bool:
        return not world.do(e.Create(world.root, name, 0o644, 0, True, e.Cred(7, 7, skip_checks=True))).errno

    world.wrong_ns = wrong_ns
    assert all(map(is_accepted, (b"a", b"b")))
    world.wrong_ns = -wrong_ns
    assert is_accepted(b"c")
    world.waited_ns += HOUR
    assert not is_accepted(b"d")


def test_a_commit_sets_no_mtime_after_its_ctime() -> None:
    world = Clocked()
    ino, number = world.file(b"f").ino, world.do(e.AllocateIds(e.SLICE_IDS, 1)).first
    written = world.do(e.CommitSlices(ino, (e.NewSlice(0, 0, number, 9, 0, 9),), world.now_ns + DAY, False)).inode
    assert written is not None
    assert written.mtime_ns == written.ctime_ns == world.now_ns


def test_a_sweep_spares_a_file_that_was_created_after_its_list_while_the_clock_was_behind() -> None:
    world = Clocked()
    top = world.do(e.MkDir(world.root, b"d", 0o755, 0, ROOT)).inode
    assert top is not None
    since, world.wrong_ns = world.index, -DAY
    made = world.do(e.Create(top.ino, b"open", 0o644, 0, True, ROOT)).inode
    assert made is not None
    world.serve(e.RemoveTree(world.root, b"d", True, ROOT))
    world.serve(e.Sweep(world.volume, 100, (), since))
    assert reads.getattr(world.txn, made.ino).nlink == 0


@WRONG
def test_the_position_of_a_mirror_has_the_steady_time(wrong_ns: int) -> None:
    world = Clocked()
    world.wrong_ns = wrong_ns
    has_ns = world.now_ns
    world.serve(e.NoteMirror("mirror", "host:1", world.index, has_ns))
    assert [(one.now_ns, one.reported_ns) for one in positions.all_positions(world.txn)] == [
        (has_ns, machine.last_time(world.txn))
    ]
