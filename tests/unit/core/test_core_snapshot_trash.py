"""A backup's snapshot excludes the trash and directories with the nodump flag."""

from __future__ import annotations

import pytest

from keelfs.admin.backup.volume_restore import BackupView
from keelfs.core import entry as e
from keelfs.core import reads
from keelfs.core.entry import ROOT
from keelfs.core.inode.inode_flags import NODUMP
from keelfs.core.snapshots import catalog
from keelfs.core.snapshots.view import SnapshotView
from keelfs.metaserver.replica.tree_dump import TreeWalk
from tests.kit.budget import Budget
from tests.kit.core.core_world import SECOND, World
from tests.unit.core.snapshot_run import Run, walk

TRASH_ON = '{"trash_days": 1}'


def backed_up(world: World) -> catalog.Snapshot:
    world.do(e.MkDir(world.inode_of(e.MkDir(world.root, b"d", 0o755, 0, ROOT)).ino, b".trash", 0o755, 0, ROOT))
    created = world.serve(e.CreateSnapshot(world.root, b"backup", ROOT, b"/", catalog.Scope.BACKUP))
    return catalog.load_known(world.txn, world.volume, created.first)


def test_a_backup_snapshot_can_be_dumped_after_the_trash_is_enabled() -> None:
    world = World()
    view = SnapshotView(world.txn, backed_up(world))
    assert not world.serve(e.SetVolume(world.volume, TRASH_ON)).errno
    (batch,) = TreeWalk(view, reads.getattr(view, world.root)).batches()
    assert [node.name for node in batch.nodes] == [b"", b"d", b".trash"]


def test_a_file_moved_out_of_a_nodump_directory_is_backed_up_unless_trashed() -> None:
    world = World(TRASH_ON)
    folder = world.inode_of(e.MkDir(world.root, b"checkpoints", 0o755, 0, ROOT)).ino
    world.do(e.SetFlags(folder, NODUMP, ROOT))
    for name in (b"kept", b"final", b"removed"):
        world.do(e.Create(folder, name, 0o644, 0, True, ROOT))
    world.do(e.Rename(folder, b"final", world.root, b"model", 0, ROOT))
    removed = world.inode_of(e.Unlink(folder, b"removed", ROOT))
    view = SnapshotView(world.txn, backed_up(world))
    world.do(e.Unlink(world.root, b"model", ROOT))
    assert [entry.name for entry in reads.readdir(view, world.root, 0, 9).entries] == [b"model", b"d"]
    assert removed.ino not in [inode.ino for _, inode in walk(view, reads.getattr(view, world.root))]


@pytest.mark.full
@pytest.mark.budget(full_s=15)
def test_a_restore_shows_exactly_what_the_snapshot_keeps_in_random_histories(budget: Budget) -> None:
    for seed in budget.seeds():
        run = Run(seed | 1)  # with a trash
        world = run.world
        for turn in range(15):
            for _ in range(15):
                run.step()
            run.apply(e.RemoveTree(*run.entry(), False, ROOT), e.SetFlags(world.root, NODUMP * (turn % 5 == 3), ROOT))
            (created,) = run.apply(e.CreateSnapshot(world.root, b"backup%d" % turn, ROOT, scope=catalog.Scope.BACKUP))
            batches = TreeWalk(BackupView(world.txn), reads.getattr(world.txn, world.root)).batches()
            restored = [node.name for batch in batches for node in batch.nodes if node.name]
            assert restored == [path.rpartition(b"/")[2] for path in run.copies[created.first] if path]
            assert b".trash" not in restored
        world.waited_ns += 2 * 86_400 * SECOND
        run.sweep()
        run.compare()
        run.require_nothing_else_kept()
        run.require_repair_keeps_all()
