"""fsck finds every lost or unreadable key of snapshots. A repair keeps each snapshot as it was, or deletes it and says so."""

from __future__ import annotations

import pytest

from keelfs.core import codec, invariants, keys
from keelfs.core import entry as e
from keelfs.core.data import extents
from keelfs.core.model import KeyChange
from keelfs.core.repair import plan, steps
from keelfs.core.snapshots import catalog, history
from keelfs.metaserver.replica import slices_in_use
from tests.unit.core.snapshot_run import Run

DERIVED = keys.SNAPSHOT_NAME + keys.SNAPSHOT_AGE + keys.SNAPSHOT_HEAD + keys.SNAPSHOT_SPACE + keys.CHANGED
OTHERS = DERIVED + keys.SNAPSHOT + keys.HISTORY


@pytest.mark.rotating(2)
@pytest.mark.parametrize("value", [None, b"\xff"])
@pytest.mark.parametrize("kind", [keys.VERSION, *[pytest.param(bytes([one]), marks=pytest.mark.full) for one in OTHERS]])
def test_a_repair_leaves_only_whole_snapshots(kind: bytes, value: bytes | None) -> None:
    run = Run(2)
    world = run.world
    while not any(world.txn.scan(keys.VERSION)):
        for _ in range(80):
            run.step()
        run.sweep()
    key = next(key for key, _ in world.txn.scan(kind))
    world.txn.delete(key) if value is None else world.txn.put(key, value)
    planned = plan.plan(world.txn)
    assert planned.found
    assert not planned.left
    for op in steps.steps(planned.changes):
        assert not world.serve(op).errno
    left = {number: copy for number, copy in run.copies.items() if catalog.by_number(world.txn, world.volume, number)}
    assert len(run.copies) - len(left) == len(planned.losses)
    assert bool(planned.losses) == (kind not in DERIVED)
    run.copies = left
    run.sweep()
    run.compare()
    assert invariants.check(world.txn) == []


def test_a_repair_does_not_let_earlier_changes_of_its_entry_into_the_accounts_of_a_snapshot() -> None:
    run = Run(0)
    run.apply(e.CreateSnapshot(run.world.root, b"empty", e.ROOT))
    raised = KeyChange(keys.NEXT_SLICE, b"", codec.encode_counter(1 << 20))
    results = run.apply(e.MkDir(run.world.root, b"later", 0o755, 0, e.ROOT), e.Repair((raised,)))
    assert [one.errno for one in results] == [0, 0]
    run.compare()


def test_gc_and_copies_of_the_store_get_the_slices_that_only_snapshots_keep() -> None:
    run = Run(2)
    txn, only_saved = run.world.txn, set[int]()
    for _ in range(2000):
        run.step()
        saved = [chunk for pair in txn.scan(keys.VERSION) if (chunk := history.chunk_of(*pair))]
        live = {one.slice for _, chunk in txn.scan(keys.CHUNK) for one in extents.slices(chunk)}
        if only_saved := {one.slice for chunk in saved for one in extents.slices(chunk) if not one.inline} - live:
            break
    (piece,) = slices_in_use.pieces(txn, 1, copies=True)
    assert only_saved
    assert {(number, run.world.volume) for number in only_saved} <= {*zip(piece.used, piece.volumes, strict=True)}
