"""Garbage is found by name, age and metadata; nothing else is touched, and nothing at all after an error."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from itertools import chain
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keelfs.admin.stores.garbage import find, needed
from keelfs.base.errors import ClientError
from keelfs.base.forked import Processes
from keelfs.base.saved_steps import saved_steps
from keelfs.objects import garbage, sharing
from keelfs.objects.garbage import Needed, ObjectKind, SliceSet, slice_of
from keelfs.objects.layout import object_key
from keelfs.objects.local_dir import LocalDir
from keelfs.objects.object_store import ObjectInfo, ObjectStore, ObjectStoreError
from keelfs.protos import admin_pb2
from tests.kit.stores.memory_store import MemoryStore

NOW_S = 10_000.0


def classified(
    store: ObjectStore,
    volume: str,
    metadata: Callable[[], garbage.Needed],
    older_than_s: float,
    now_s: Callable[[], float] = time.time,
) -> garbage.GarbageReport:
    """Classify all objects of the volume. Raises ObjectStoreError, and any error of `metadata`; there is no result then."""
    return garbage.added_up(garbage.survey(store, volume, metadata(), now_s() - older_than_s, garbage.Keys()), [])


def metadata() -> Needed:
    return Needed(SliceSet([1, 70_000]), SliceSet([2]), [(10, 19)], 100_000)


def filled() -> MemoryStore:
    store = MemoryStore()
    for number in (1, 2, 3, 15, 70_000, 70_001, 100_000):
        store.put(object_key("v", number, 0, 5), [b"12345"])
    for name in ("v/chunks/0/0/3_0", "v/chunks/0/1/3_0_5", "v/notes.txt", "v/chunks/0/0/03_0_5"):
        store.put(name, [b"x"])
    store.put(object_key("w", 3, 0, 5), [b"12345"])
    return store


def removed(store: MemoryStore, found: garbage.GarbageReport) -> list[garbage.ObjectCount]:
    return list(garbage.remove(store, "v", found.leaked, metadata))


def test_only_unused_objects_are_removed() -> None:
    store = filled()
    found = classified(store, "v", metadata, 3600, lambda: NOW_S)
    numbers = {kind.value: count.objects for kind, count in found.counts.items()}
    assert numbers == {"live": 2, "queued": 1, "writing": 1, "young": 0, "leaked": 2, "unknown": 5}
    before = set(store.objects)
    assert removed(store, found) == [(2, 10)]
    assert before - set(store.objects) == {object_key("v", 3, 0, 5), object_key("v", 70_001, 0, 5)}


def test_notes_about_the_volume_are_neither_counted_nor_removed() -> None:
    store = MemoryStore()
    store.put(object_key("v", 1, 0, 5), [b"12345"])
    store.put(f"v/{sharing.FOLDER}/{sharing.OWNER}", [b"{}"])
    found = classified(store, "v", metadata, 3600, lambda: NOW_S)
    assert {kind: count.objects for kind, count in found.counts.items() if count.objects} == {ObjectKind.LIVE: 1}
    assert found.leaked == []


def test_what_is_young_stays() -> None:
    found = classified(filled(), "v", metadata, 3600, lambda: 3599.0)
    assert (found.leaked, found.counts[ObjectKind.YOUNG].objects) == ([], 2)


def test_a_listing_that_breaks_off_removes_nothing() -> None:
    class Breaks(MemoryStore):
        def list(self, prefix: str) -> Iterator[ObjectInfo]:
            def broken() -> Iterator[ObjectInfo]:
                raise ObjectStoreError("the store is away", transient=True)

            return chain(super().list(prefix), broken())

    store = Breaks()
    store.objects = filled().objects
    with pytest.raises(ObjectStoreError):
        classified(store, "v", metadata, 0, lambda: NOW_S)


def test_what_the_second_look_needs_stays() -> None:
    store = filled()
    found = classified(store, "v", metadata, 0, lambda: NOW_S)
    again = metadata()._replace(used=SliceSet([1, 3, 70_000]))
    list(garbage.remove(store, "v", found.leaked, lambda: again))
    assert object_key("v", 3, 0, 5) in store.objects
    assert object_key("v", 70_001, 0, 5) not in store.objects


def test_uploads_that_broke_off(tmp_path: Path) -> None:
    store = LocalDir(tmp_path)
    store.put(object_key("v", 1, 0, 5), [b"12345"])
    rest = tmp_path / "v/chunks/0/0/.tmp-0011223344556677"
    rest.write_bytes(b"123")
    assert not classified(store, "v", metadata, 3600).leaked
    found = classified(store, "v", metadata, -3600)
    assert [info.key for info in found.leaked] == ["v/chunks/0/0/.tmp-0011223344556677"]
    list(garbage.remove(store, "v", found.leaked, metadata))
    assert not rest.exists()
    assert store.get(object_key("v", 1, 0, 5)) == b"12345"


@pytest.mark.full
@given(st.sets(st.integers(0, 1 << 64) | st.integers(0, 1 << 18)), st.lists(st.integers(0, 1 << 18)))
def test_a_set_of_slices_is_a_set(numbers: set[int], others: list[int]) -> None:
    made = SliceSet(numbers)
    assert all(number in made for number in numbers)
    assert [number in made for number in others] == [number in numbers for number in others]


@pytest.mark.full
@given(st.integers(1, 2**48 - 1), st.integers(0, 1023), st.integers(1, 64 << 20))
def test_a_name_gives_its_slice(slice_id: int, index: int, size: int) -> None:
    key = object_key("v", slice_id, index, size)
    assert slice_of("v", key) == slice_id
    assert slice_of("w", key) is None
    assert slice_of("v", key + "0") in (None, slice_id)


def test_a_number_that_no_cluster_gives_names_no_slice() -> None:
    assert slice_of("v", "v/chunks/281474976/281474976710/281474976710656_0_1") is None


def test_an_answer_that_is_not_whole_is_none() -> None:
    """A piece that is missing would make live data look like garbage."""
    one = admin_pb2.SlicesInUsePiece(index=7, next_slice=50, used=[1, 2], allocated=[30, 39, 10, 19])
    two = admin_pb2.SlicesInUsePiece(index=7, next_slice=50, pending_deletions=[3], end=True)
    whole = needed([one, two])
    assert (1 in whole.used, 3 in whole.pending_deletions, whole.allocated, whole.next_slice) == (
        True,
        True,
        [(10, 19), (30, 39)],
        50,
    )
    other = admin_pb2.SlicesInUsePiece(index=8, next_slice=50, end=True)
    for pieces in ([], [one], [one, other], [two, one], [two, two]):
        with pytest.raises(ClientError):
            needed(pieces)


def test_shared_data_of_a_loaded_volume_is_no_garbage(tmp_path: Path) -> None:
    store = LocalDir(tmp_path)
    for number in (1, 2, 3):
        store.put(object_key("v", number, 0, 1), [b"x"])
    sharing.declare(store, "v", "ab", 2)
    metadata = lambda: Needed(SliceSet(), SliceSet(), [], 9)  # noqa: E731
    found = classified(store, "v", metadata, 0, lambda: 1e12)
    assert [info.key for info in found.leaked] == [object_key("v", 3, 0, 1)]
    sharing.declare(store, "v", "cd", 3)  # between the look and the removal
    assert list(garbage.remove(store, "v", found.leaked, metadata)) == []


@pytest.mark.full
@pytest.mark.parametrize("processes", [1, 2])
def test_ranges_of_keys_find_what_one_listing_finds(tmp_path: Path, processes: int) -> None:
    store, used = LocalDir(tmp_path / "objects"), [1, 1_100_000, 2_100_000, 10_100_000]
    state = Needed(SliceSet(used), SliceSet(), [], 1 << 40)
    leaked = sorted(object_key("v", number, 0, 1) for number in (2, 1_000_000, 3_000_000, 10_999_999, 11_000_000))
    unknown = ["v/a", "v/chunks/1.x", "v/chunks/1/x", "v/chunks/10x", "v/z"]
    for key in (*leaked, *unknown, *[object_key("v", number, 0, 1) for number in used]):
        store.put(key, [b"x"])
    assert [len(garbage.divided("v", state, most)) for most in (1, 3, 9)] == [1, 2, 4]
    with open(tmp_path / "leaked", "w+") as file:
        found = find(store.url, "v", state, 1e12, Processes(processes), file)
        assert ([info.key for info in found.leaked], len(found.leaked), found.unknown) == (leaked, 5, unknown)
        assert found.counts == classified(store, "v", lambda: state, 0, lambda: 1e12).counts
        assert list(garbage.remove(store, "v", found.leaked, lambda: state)) == [garbage.ObjectCount(5, 5)]


@pytest.mark.parametrize("processes", [1, 2])
def test_a_listing_that_resumes_keeps_its_ranges_and_skips_the_finished_ones(tmp_path: Path, processes: int) -> None:
    store = LocalDir(tmp_path / "objects")

    def leaked(used: list[int], new: list[int]) -> list[int | None]:
        for number in new:
            store.put(object_key("v", number, 0, 1), [b"x"])
        state = Needed(SliceSet(used), SliceSet(), [], 1 << 40)
        with saved_steps(tmp_path, "gc", print) as steps, open(tmp_path / "leaked", "w+") as file:
            found = find(store.url, "v", state, 1e12, Processes(processes), file, steps)
            return [garbage.slice_of("v", info.key) for info in found.leaked]

    assert leaked([1, 2_100_000], [2, 1_000_002, 2_000_002]) == [2, 1_000_002, 2_000_002]
    next(tmp_path.rglob("listing-0-1")).unlink()
    assert leaked([1, 1_100_000, 2_100_000], [3, 2_000_003]) == [2, 1_000_002, 2_000_002, 2_000_003]
