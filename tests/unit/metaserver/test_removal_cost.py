"""The cost of removing small files that a backup's snapshot keeps."""

from __future__ import annotations

from unittest.mock import Mock

from keelfs.core import entry as ops
from keelfs.core import invariants
from keelfs.core.snapshots.catalog import Scope
from tests.unit.metaserver.instant_log import Bench

FILES = 150


async def test_a_run_of_unlinks_shares_its_scans_and_is_reaped_in_one_step(monkeypatch):
    bench = Bench()
    await bench.make_volume()
    root, session = bench.volume.root, await bench.open_session()
    first = (await bench.change(session, ops.AllocateIds(ops.SLICE_IDS, FILES))).first
    contents = {b"%d" % number: ops.NewSlice(0, 0, first + number, 8192, 0, 8192) for number in range(FILES)}
    creates = [ops.CreateFile(root, name, 0o644, 0, ops.ROOT, 0, 1, 1, 1, data) for name, data in contents.items()]
    await bench.change(session, ops.Run(tuple(creates), (0,) * FILES))
    assert not (await bench.writes.call(ops.CreateSnapshot(root, b"backup", ops.ROOT, scope=Scope.BACKUP))).errno

    monkeypatch.setattr(bench.store, "scan", scan := Mock(wraps=bench.store.scan))
    removed = await bench.change(session, ops.Run(tuple(ops.Unlink(root, name, ops.ROOT) for name in contents), (0,) * FILES))
    assert 0 < scan.call_count < 10
    reaped = await bench.writes.call(ops.Reap(tuple(part.inode.ino for part in removed.parts), 256))
    assert reaped.count == FILES
    assert scan.call_count < FILES + 20
    assert not list(invariants.check(bench.store))
