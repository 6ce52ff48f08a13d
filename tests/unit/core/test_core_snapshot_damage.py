"""fsck finds every lost or unreadable snapshot key. A repair keeps each snapshot intact, or deletes it and reports the loss."""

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
@pytest.mark.parametrize("kind", [keys.VERSION, *[pytest.param(bytes([prefix]), marks=pytest.mark.full) for prefix in OTHERS]])
def test_a_repair_leaves_only_intact_snapshots(kind: bytes, value: bytes | None) -> None:
    run = Run(2)
    world = run.world
    while not any(world.txn.scan(keys.VERSION)):
        for _ in range(80):
            run.step()
        run.sweep()
    key = next(key for key, _ in world.txn.scan(kind))
    if value is None:
        world.txn.delete(key)
    else:
        world.txn.put(key, value)
    planned = plan.plan(world.txn)
    assert planned.found
    assert not planned.left
    for op in steps.steps(planned.changes):
        assert not world.serve(op).errno
    surviving = {number: copy for number, copy in run.copies.items() if catalog.by_number(world.txn, world.volume, number)}
    assert len(run.copies) - len(surviving) == len(planned.losses)
    assert bool(planned.losses) == (kind not in DERIVED)
    run.copies = surviving
    run.sweep()
    run.compare()
    assert invariants.check(world.txn) == []


def test_a_repair_does_not_leak_changes_of_its_entry_into_snapshot_usage() -> None:
    run = Run(0)
    run.apply(e.CreateSnapshot(run.world.root, b"empty", e.ROOT))
    raised = KeyChange(keys.NEXT_SLICE, b"", codec.encode_counter(1 << 20))
    results = run.apply(e.MkDir(run.world.root, b"later", 0o755, 0, e.ROOT), e.Repair((raised,)))
    assert [result.errno for result in results] == [0, 0]
    run.compare()


def test_slices_in_use_include_slices_that_only_snapshots_keep() -> None:
    run = Run(2)
    txn, only_saved = run.world.txn, set[int]()
    for _ in range(2000):
        run.step()
        saved = [chunk for pair in txn.scan(keys.VERSION) if (chunk := history.chunk_of(*pair))]
        live = {ref.slice for _, chunk in txn.scan(keys.CHUNK) for ref in extents.slices(chunk)}
        if only_saved := {ref.slice for chunk in saved for ref in extents.slices(chunk) if not ref.inline} - live:
            break
    (piece,) = slices_in_use.pieces(txn, 1, copies=True)
    assert only_saved
    assert {(number, run.world.volume) for number in only_saved} <= {*zip(piece.used, piece.volumes, strict=True)}
