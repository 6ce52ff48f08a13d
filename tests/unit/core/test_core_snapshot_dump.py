"""The dump of a snapshot switches to newer checkpoints while it runs, which must not affect its contents."""

from __future__ import annotations

from pathlib import Path

import pytest

from keelfs.core import entry as e
from keelfs.core import paging, reads
from keelfs.core.snapshots.catalog import Scope
from keelfs.metaserver.replica import dumper, tree_dump
from keelfs.metaserver.store.lmdb_store import LmdbStore
from tests.kit.budget import Budget
from tests.unit.core.snapshot_run import Run


def dump_during_changes(seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run, store, written = Run(seed), LmdbStore.open(tmp_path / "state"), dict[bytes, bytes]()
    world = run.world
    monkeypatch.setattr(tree_dump, "BATCH_NODES", 1)
    monkeypatch.setattr(paging, "_PAGE", 2)

    def checkpoint(steps: int) -> None:
        for _ in range(steps):
            run.step()
        store.write(dict.fromkeys(written) | world.txn.data, world.index, store.digest)
        written.update(world.txn.data)

    checkpoint(100)
    # The steps may have left the volume empty. The dump first switches before its second batch, and the snapshot is deleted
    # before the last three, so five batches are needed: the root and four files.
    for count in range(4):
        world.do(e.Create(world.root, b"dumped %d" % count, 0o644, 0, True, e.ROOT))
    number = world.serve(e.CreateSnapshot(world.root, b"task", e.ROOT, scope=Scope.TASK)).first
    checkpoint(0)
    store.renew()
    arguments = store, reads.volume(world.txn, world.volume).name, b"", "cluster"
    _, *expected, _ = dumper.dump(*arguments)
    pieces = dumper.dump(*arguments, number)
    next(pieces)
    first = store.index
    for count, piece in enumerate(expected, 1):
        if count == len(expected) - 2:  # as the next leader would
            assert not world.serve(e.DeleteSnapshot(world.volume, number, e.ROOT)).errno
            run.sweep()
            last = store.index
        checkpoint(5)
        assert next(pieces)[9:] == piece[9:]  # a frame's checksum includes the header
    assert first < store.index == last
    store.close()


@pytest.mark.budget(full_s=10)
def test_a_snapshot_dump_is_unaffected_by_concurrent_changes(
    budget: Budget, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    for seed in budget.seeds():
        dump_during_changes(seed, tmp_path_factory.mktemp("round"), monkeypatch)
