"""The use map in the state: the days that it records, and the deletion and repair of its pages."""

from __future__ import annotations

import pytest

from keelfs.core import entry as e
from keelfs.core import invariants, keys
from keelfs.core.cluster import move_keys
from keelfs.core.errors import CorruptState
from keelfs.core.lifecycle.uses import DAY_NS, UseMap
from keelfs.core.repair.plan import plan
from tests.kit.core.aging_world import AgingWorld


@pytest.fixture
def world() -> AgingWorld:
    """Three old files, of which `a` and `b` were just read."""
    aging = AgingWorld()
    aging.make("a", "b", "c")
    aging.wait(40)
    aging.do(e.NoteReads((), 0, (aging.resolve("a"), aging.resolve("b"), 999)))
    return aging


def pages(world: AgingWorld) -> list[bytes]:
    assert not invariants.check(world.txn)
    return [key for key, _ in world.txn.scan(keys.USE_PAGE)]


def test_the_use_map_rounds_a_read_up_to_the_end_of_its_day(world: AgingWorld) -> None:
    assert UseMap(world.txn, world.volume).read_ns(world.resolve("a")) == (world.now_ns // DAY_NS + 1) * DAY_NS
    assert list(world.due("remove unused=30d")) == ["c"]


def test_a_use_map_page_is_deleted_with_its_last_recorded_file(world: AgingWorld) -> None:
    for name in ("a", "b"):
        assert len(pages(world)) == 1
        ino = world.resolve(name)
        world.do(e.Unlink(*world.place(name), e.ROOT))
        world.serve(e.Reap((ino,), 10))
    assert not pages(world)


def test_use_map_pages_are_deleted_with_their_volume(world: AgingWorld) -> None:
    while world.serve(e.DestroyVolume(world.volume, 10)).count:
        pass
    assert not pages(world)


def test_volume_moves_include_use_map_pages(world: AgingWorld) -> None:
    assert pages(world)[0] in move_keys.scan(world.txn, world.volume)


def test_no_file_expires_because_of_a_damaged_or_repaired_use_map_page(world: AgingWorld) -> None:
    world.txn.put(pages(world)[0], b"\x01noise")
    with pytest.raises(CorruptState):
        world.due("remove unused=30d")
    planned = plan(world.txn)
    (change,) = planned.changes
    world.txn.put(change.key, change.new)
    assert (len(planned.losses), len(pages(world)), world.due("remove unused=30d")) == (1, 1, {})
