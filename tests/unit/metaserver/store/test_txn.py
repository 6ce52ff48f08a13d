"""The store contract that the core relies on (keelfs/core/txn.py), for the in-memory and the layered store.

Each test runs once for every layer that can hold data. It writes through `World`, which moves data between the layers after
each write, so it also checks that upper layers mask lower ones. For random histories, see test_store_layered.py.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from keelfs.metaserver.store.layered import LayeredStore
from tests.kit.state_in_memory import MemoryStore


def checkpoint(store: LayeredStore) -> None:
    store.freeze()
    store.write_frozen()
    store.checkpointed().dissolve()


class World:
    """A store whose data moves between the layers at each call of `settle`."""

    def __init__(self, store: LayeredStore | MemoryStore, move: Callable[[LayeredStore], None]) -> None:
        self.store = store
        self._move = move

    def settle(self) -> None:
        self.store.mark_applied(self.store.index_applied)
        if isinstance(self.store, LayeredStore):
            self._move(self.store)

    def fill(self, *keys: bytes) -> None:
        for key in keys:
            self.store.put(key, b"v:" + key)
        self.settle()

    def remove(self, *keys: bytes) -> None:
        for key in keys:
            self.store.delete(key)
        self.settle()

    def keys(self, prefix: bytes, after: bytes = b"") -> list[bytes]:
        pairs = list(self.store.scan(prefix, after))
        assert all(value == b"v:" + key for key, value in pairs)
        return [key for key, _ in pairs]


def stay_hot(store: LayeredStore) -> None:
    """Leave all data in the hot layer."""


def freeze_once(store: LayeredStore) -> None:
    """Freeze the first batch of writes, and leave later ones in the hot layer above it."""
    if not store.is_frozen:
        store.freeze()


def to_disk(store: LayeredStore) -> None:
    checkpoint(store)


class DiskThenFrozenThenHot:
    """Each call pushes the earlier writes one layer down."""

    def __call__(self, store: LayeredStore) -> None:
        if store.is_frozen:
            store.write_frozen()
            store.checkpointed()
        store.freeze()


PLACES: dict[str, Callable[[LayeredStore], None]] = {
    "memory": stay_hot,
    "hot": stay_hot,
    "frozen": freeze_once,
    "disk": to_disk,
    "cascade": DiskThenFrozenThenHot(),
}


@pytest.fixture(params=PLACES)
def world(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[World]:
    store = MemoryStore() if request.param == "memory" else LayeredStore.open(tmp_path / "meta")
    yield World(store, PLACES[request.param])
    store.close()


def inode(number: int, tail: bytes = b"") -> bytes:
    return b"I" + number.to_bytes(8, "big") + tail


def test_undone_writes_leave_no_trace(world: World) -> None:
    world.fill(inode(1), inode(2), inode(3))
    world.fill(inode(2))
    before = dict(world.store.full_scan())
    for value in (b"x", b"longer"):
        world.store.put(inode(1), value)
        world.store.put(inode(4), value)
    world.store.delete(inode(2))
    world.store.put(inode(2), b"again")
    world.store.delete(inode(3))
    world.store.delete(inode(5))
    world.store.take_back()
    assert dict(world.store.full_scan()) == before
    assert world.keys(b"I") == [inode(1), inode(2), inode(3)]
    world.store.skip(world.store.index_applied)  # would raise if any write of the entry remained
    world.fill(inode(4))
    assert world.keys(b"I") == [inode(1), inode(2), inode(3), inode(4)]


def test_a_paged_scan_sees_each_stable_key_once_despite_other_writes(world: World) -> None:
    stable = [inode(5, b"s%03d" % n) for n in range(60)]
    world.fill(*stable)
    seen: list[bytes] = []
    after = b""
    for page in range(1000):
        keys = [key for _, (key, _) in zip(range(7), world.store.scan(inode(5), after), strict=False)]
        if not keys:
            break
        seen += keys
        after = keys[-1]
        world.store.put(inode(5, b"r%03d" % page), b"")
        world.store.delete(inode(5, b"r%03d" % (page - 2)))
        world.settle()
    assert [key for key in seen if key in set(stable)] == stable


def test_an_abandoned_scan_does_not_affect_later_writes_or_scans(world: World) -> None:
    world.fill(*(inode(n) for n in range(1, 20)))
    scan = world.store.scan(b"I")
    assert next(scan)[0] == inode(1)
    world.fill(inode(40))
    world.remove(inode(1))
    assert world.keys(b"I", inode(18)) == [inode(19), inode(40)]
    assert next(world.store.scan(b"I"))[0] == inode(2)


def test_open_scans_have_independent_positions(world: World) -> None:
    """A scan that is consumed later still yields the keys that existed when it was created."""
    world.fill(*(inode(n) for n in range(1, 6)))
    first, second = world.store.scan(b"I"), world.store.scan(b"I", inode(3))
    assert [key for key, _ in second] == [inode(4), inode(5)]
    assert [key for key, _ in first] == [inode(n) for n in range(1, 6)]


@pytest.mark.full
@pytest.mark.parametrize("size", [1, 2000, 4096, 64 << 10, 65537, 1 << 20])
def test_values_of_every_size_round_trip(world: World, size: int) -> None:
    value = bytes(range(256)) * (size // 256) + b"t" * (size % 256)
    world.fill(inode(1), inode(3))
    world.store.put(inode(2), value)
    world.settle()
    assert world.store.get(inode(2)) == value
    assert dict(world.store.scan(inode(2))) == {inode(2): value}
    world.store.put(inode(2), value[::-1])
    world.settle()
    assert world.store.get(inode(2)) == value[::-1]


def test_keys_of_minimum_and_maximum_length_are_accepted(world: World) -> None:
    world.fill(b"a", b"a" * 511, b"b" * 510)
    assert world.keys(b"a") == [b"a", b"a" * 511]
    assert world.store.get(b"b" * 510) is not None


@pytest.mark.parametrize("key", [b"", b"a" * 512, b"\0state"], ids=["empty", "too long", "reserved"])
def test_writing_an_invalid_key_is_refused_immediately(world: World, key: bytes) -> None:
    world.fill(b"a" * 20)
    with pytest.raises(ValueError, match="key"):
        world.store.put(key, b"v")
    with pytest.raises(ValueError, match="key"):
        world.store.delete(key)
    world.settle()
    assert world.keys(b"a") == [b"a" * 20]


@pytest.mark.parametrize("key", [b"", b"a" * 512])
def test_looking_up_an_invalid_key_is_refused(world: World, key: bytes) -> None:
    with pytest.raises(ValueError, match="key"):
        world.store.get(key)


@pytest.mark.full
@pytest.mark.parametrize("prefix", [b"", b"\0", b"a" * 512])
def test_scanning_an_invalid_prefix_is_refused(world: World, prefix: bytes) -> None:
    with pytest.raises(ValueError, match="prefix"):
        world.store.scan(prefix)


def test_a_full_scan_is_complete_sorted_and_unaffected_by_later_writes(world: World) -> None:
    world.fill(b"\x01", inode(1), inode(2, b"x"))
    world.fill(b"Z", inode(3), b"\xff" * 20)
    world.remove(inode(1))
    expected = sorted([b"\x01", inode(2, b"x"), b"Z", inode(3), b"\xff" * 20])
    image = world.store.full_scan()
    first = next(image)
    world.remove(inode(3), b"Z")
    world.fill(inode(9))
    assert [first[0], *(key for key, _ in image)] == expected
    assert inode(9) in dict(world.store.full_scan())


def test_the_applied_index_only_rises(world: World) -> None:
    store = world.store
    assert (store.index_applied, store.index_durable) == (0, 0)
    store.mark_applied(5)
    store.mark_applied(5)
    assert store.index_applied == 5
    with pytest.raises(ValueError, match="goes back"):
        store.mark_applied(4)
    world.settle()
    assert store.index_applied == 5
    assert store.index_durable <= 5


def test_the_memory_store_detects_a_write_during_a_scan() -> None:
    store = MemoryStore()
    for n in range(3):
        store.put(inode(n), b"")
    scan = store.scan(b"I")
    store.delete(next(scan)[0])
    with pytest.raises(RuntimeError, match="during a scan"):
        next(scan)
