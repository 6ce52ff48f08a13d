"""File timestamps use the wall clock of their entry, which may be wrong. Expiry depends only on the steady time."""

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
WRONG_CLOCKS = pytest.mark.parametrize("wrong_ns", [25 * HOUR, -25 * HOUR, 3650 * DAY, -3650 * DAY])


class Clocked(World):
    """A world whose leader's wall clock is off by `wrong_ns`."""

    wrong_ns = 0

    def __init__(self) -> None:
        super().__init__('{"trash_days":1}')
        self.waited_ns = 20_000 * DAY

    def apply(self, *items: Item) -> list[Result]:
        self.index += 1
        return machine.apply(self.txn, Entry(self.index, self.now_ns, items, wall_ns=self.now_ns + self.wrong_ns))

    def file(self, name: bytes) -> Inode:
        inode = self.do(e.Create(self.root, name, 0o644, 0, True, ROOT)).inode
        assert inode is not None
        return inode

    def remove(self, name: bytes) -> None:
        self.file(name)
        assert not self.do(e.Unlink(self.root, name, ROOT)).errno

    def trashed(self) -> int:
        """Sweep the trash, and return how many files are left in it."""
        while self.serve(e.Sweep(self.volume, 100, (), self.index)).count:
            pass
        volume_trash = trash.of_volume(self.txn, self.volume)
        assert volume_trash is not None
        return len(list(trash.origins(self.txn, volume_trash.ino)))


@WRONG_CLOCKS
def test_trash_retention_does_not_depend_on_the_wall_clock(wrong_ns: int) -> None:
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


def test_files_trashed_in_a_repeated_wall_clock_hour_do_not_expire_early() -> None:
    world = Clocked()
    world.remove(b"first")
    world.waited_ns, world.wrong_ns = world.waited_ns + 20 * HOUR, -20 * HOUR
    world.remove(b"second")
    world.waited_ns += DAY - HOUR
    assert world.trashed() == 2


@WRONG_CLOCKS
def test_timestamps_are_correct_right_after_the_clock_is_fixed(wrong_ns: int) -> None:
    world = Clocked()
    world.wrong_ns = wrong_ns
    during = world.file(b"during")
    world.wrong_ns = 0
    assert world.file(b"after").ctime_ns == world.now_ns
    world.do(e.NoteReads((during.ino,), world.now_ns + SECOND))
    assert reads.getattr(world.txn, during.ino).atime_ns == world.now_ns


@WRONG_CLOCKS
def test_a_soft_quota_grace_period_does_not_depend_on_the_wall_clock(wrong_ns: int) -> None:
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


def test_a_commit_clamps_a_future_mtime_to_its_ctime() -> None:
    world = Clocked()
    ino, number = world.file(b"f").ino, world.do(e.AllocateIds(e.SLICE_IDS, 1)).first
    written = world.do(e.CommitSlices(ino, (e.NewSlice(0, 0, number, 9, 0, 9),), world.now_ns + DAY, False)).inode
    assert written is not None
    assert written.mtime_ns == written.ctime_ns == world.now_ns


@pytest.mark.parametrize("explicit_ns", [None, -HOUR, HOUR])
def test_a_journaled_file_gets_no_future_times_unless_a_program_has_set_them(explicit_ns: int | None) -> None:
    """The mount has written the file while the leader's clock was a day ahead."""
    world = Clocked()
    created_ns = world.now_ns + DAY
    times = (created_ns, created_ns + 1) if explicit_ns is None else (created_ns + explicit_ns,) * 2
    step = e.CreateFile(world.root, b"f", 0o644, 0, ROOT, 0, *times, created_ns + 2)
    (result,) = world.apply(Item(world.session, 10**6, 0, e.Run((step,), (created_ns,)), step.ctime_ns))
    assert result.inode is not None
    assert result.inode.ctime_ns == world.now_ns
    assert (result.inode.atime_ns, result.inode.mtime_ns) == ((world.now_ns,) * 2 if explicit_ns is None else times)


def test_a_sweep_keeps_a_possibly_open_new_file_even_if_the_clock_is_behind() -> None:
    """The file was created after the sweep's list of open files was taken."""
    world = Clocked()
    top = world.do(e.MkDir(world.root, b"d", 0o755, 0, ROOT)).inode
    assert top is not None
    since, world.wrong_ns = world.index, -DAY
    inode = world.do(e.Create(top.ino, b"open", 0o644, 0, True, ROOT)).inode
    assert inode is not None
    world.serve(e.RemoveTree(world.root, b"d", True, ROOT))
    world.serve(e.Sweep(world.volume, 100, (), since))
    assert reads.getattr(world.txn, inode.ino).nlink == 0


@WRONG_CLOCKS
def test_mirror_positions_use_the_steady_time(wrong_ns: int) -> None:
    world = Clocked()
    world.wrong_ns = wrong_ns
    mirrored_ns = world.now_ns
    world.serve(e.NoteMirror("mirror", "host:1", world.index, mirrored_ns))
    assert [(position.now_ns, position.reported_ns) for position in positions.all_positions(world.txn)] == [
        (mirrored_ns, machine.last_time(world.txn))
    ]
