"""Garbage is identified by key, age and metadata. Nothing else is deleted, and nothing at all after an error."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keelfs.admin.stores.garbage import collect_needed, find
from keelfs.base.errors import ClientError
from keelfs.base.forked import Processes
from keelfs.base.saved_steps import saved_steps
from keelfs.objects import garbage, sharing
from keelfs.objects.garbage import NeededSlices, ObjectKind, SliceSet, slice_of
from keelfs.objects.layout import object_key
from keelfs.objects.local_dir import LocalDir
from keelfs.objects.object_store import ObjectInfo, ObjectStore, ObjectStoreError
from keelfs.protos import admin_pb2
from tests.kit.stores.memory_store import MemoryStore

NOW_S = 10_000.0


def classified(
    store: ObjectStore,
    volume: str,
    metadata: Callable[[], garbage.NeededSlices],
    older_than_s: float,
    now_s: Callable[[], float] = time.time,
) -> garbage.GarbageReport:
    """Classify all objects of the volume. Raises ObjectStoreError, and any error of `metadata`; there is no result then."""
    return garbage.sum_tallies(garbage.survey(store, volume, metadata(), now_s() - older_than_s, garbage.KeyRange()), [])


def metadata() -> NeededSlices:
    return NeededSlices(SliceSet([1, 70_000]), SliceSet([2]), [(10, 19)], 100_000)


def filled_store() -> MemoryStore:
    store = MemoryStore()
    for number in (1, 2, 3, 15, 70_000, 70_001, 100_000):
        store.put(object_key("v", number, 0, 5), [b"12345"])
    for name in ("v/chunks/0/0/3_0", "v/chunks/0/1/3_0_5", "v/notes.txt", "v/chunks/0/0/03_0_5"):
        store.put(name, [b"x"])
    store.put(object_key("w", 3, 0, 5), [b"12345"])
    return store


def removed(store: MemoryStore, report: garbage.GarbageReport) -> list[garbage.ObjectCount]:
    return list(garbage.remove(store, "v", report.leaked, metadata))


def test_only_unused_objects_are_removed() -> None:
    store = filled_store()
    report = classified(store, "v", metadata, 3600, lambda: NOW_S)
    numbers = {kind.value: count.objects for kind, count in report.counts.items()}
    assert numbers == {"live": 2, "queued": 1, "writing": 1, "young": 0, "leaked": 2, "unknown": 5}
    before = set(store.objects)
    assert removed(store, report) == [(2, 10)]
    assert before - set(store.objects) == {object_key("v", 3, 0, 5), object_key("v", 70_001, 0, 5)}


def test_the_owner_record_is_neither_counted_nor_removed() -> None:
    store = MemoryStore()
    store.put(object_key("v", 1, 0, 5), [b"12345"])
    store.put(f"v/{sharing.FOLDER}/{sharing.OWNER}", [b"{}"])
    report = classified(store, "v", metadata, 3600, lambda: NOW_S)
    assert {kind: count.objects for kind, count in report.counts.items() if count.objects} == {ObjectKind.LIVE: 1}
    assert report.leaked == []


def test_young_objects_are_not_garbage() -> None:
    report = classified(filled_store(), "v", metadata, 3600, lambda: 3599.0)
    assert (report.leaked, report.counts[ObjectKind.YOUNG].objects) == ([], 2)


def test_an_interrupted_listing_removes_nothing() -> None:
    class FailingStore(MemoryStore):
        def list(self, prefix: str) -> Iterator[ObjectInfo]:
            yield from super().list(prefix)
            if prefix == "v/":  # only the main listing fails, after it has yielded the leaked objects
                raise ObjectStoreError("the store is unavailable", transient=True)

    store = FailingStore()
    store.objects = filled_store().objects
    with pytest.raises(ObjectStoreError):
        removed(store, classified(store, "v", metadata, 0, lambda: NOW_S))
    assert store.objects == filled_store().objects


def test_gc_rechecks_references_before_deleting() -> None:
    store = filled_store()
    report = classified(store, "v", metadata, 0, lambda: NOW_S)
    newer_metadata = metadata()._replace(used=SliceSet([1, 3, 70_000]))
    list(garbage.remove(store, "v", report.leaked, lambda: newer_metadata))
    assert object_key("v", 3, 0, 5) in store.objects
    assert object_key("v", 70_001, 0, 5) not in store.objects


def test_old_temporary_files_of_interrupted_uploads_are_removed(tmp_path: Path) -> None:
    store = LocalDir(tmp_path)
    store.put(object_key("v", 1, 0, 5), [b"12345"])
    leftover = tmp_path / "v/chunks/0/0/.tmp-0011223344556677"
    leftover.write_bytes(b"123")
    assert not classified(store, "v", metadata, 3600).leaked
    report = classified(store, "v", metadata, -3600)
    assert [info.key for info in report.leaked] == ["v/chunks/0/0/.tmp-0011223344556677"]
    list(garbage.remove(store, "v", report.leaked, metadata))
    assert not leftover.exists()
    assert store.get(object_key("v", 1, 0, 5)) == b"12345"


@pytest.mark.full
@given(st.sets(st.integers(0, 1 << 64) | st.integers(0, 1 << 18)), st.lists(st.integers(0, 1 << 18)))
def test_slice_set_membership_matches_a_python_set(numbers: set[int], others: list[int]) -> None:
    slices = SliceSet(numbers)
    assert all(number in slices for number in numbers)
    assert [number in slices for number in others] == [number in numbers for number in others]


@pytest.mark.full
@given(st.integers(1, 2**48 - 1), st.integers(0, 1023), st.integers(1, 64 << 20))
def test_the_slice_id_is_parsed_from_an_object_key(slice_id: int, index: int, size: int) -> None:
    key = object_key("v", slice_id, index, size)
    assert slice_of("v", key) == slice_id
    assert slice_of("w", key) is None
    assert slice_of("v", key + "0") in (None, slice_id)


def test_an_object_key_with_an_out_of_range_slice_number_is_not_parsed_as_a_slice() -> None:
    assert slice_of("v", "v/chunks/281474976/281474976710/281474976710656_0_1") is None


def test_an_incomplete_list_of_slices_in_use_is_rejected() -> None:
    """A piece that is missing would make live data look like garbage."""
    first = admin_pb2.SlicesInUsePiece(index=7, next_slice=50, used=[1, 2], allocated=[30, 39, 10, 19])
    last = admin_pb2.SlicesInUsePiece(index=7, next_slice=50, pending_deletions=[3], end=True)
    complete = collect_needed([first, last])
    assert (1 in complete.used, 3 in complete.pending_deletions, complete.allocated, complete.next_slice) == (
        True,
        True,
        [(10, 19), (30, 39)],
        50,
    )
    other = admin_pb2.SlicesInUsePiece(index=8, next_slice=50, end=True)
    for pieces in ([], [first], [first, other], [last, first], [last, last]):
        with pytest.raises(ClientError):
            collect_needed(pieces)


def test_data_shared_with_a_loaded_volume_is_not_garbage(tmp_path: Path) -> None:
    store = LocalDir(tmp_path)
    for number in (1, 2, 3):
        store.put(object_key("v", number, 0, 1), [b"x"])
    sharing.declare(store, "v", "ab", 2)
    metadata = lambda: NeededSlices(SliceSet(), SliceSet(), [], 9)  # noqa: E731
    report = classified(store, "v", metadata, 0, lambda: 1e12)
    assert [info.key for info in report.leaked] == [object_key("v", 3, 0, 1)]
    sharing.declare(store, "v", "cd", 3)  # between the scan and the removal
    assert list(garbage.remove(store, "v", report.leaked, metadata)) == []


@pytest.mark.full
@pytest.mark.parametrize("processes", [1, 2])
def test_listing_in_key_ranges_finds_the_same_garbage_as_one_listing(tmp_path: Path, processes: int) -> None:
    store, used = LocalDir(tmp_path / "objects"), [1, 1_100_000, 2_100_000, 10_100_000]
    state = NeededSlices(SliceSet(used), SliceSet(), [], 1 << 40)
    leaked = sorted(object_key("v", number, 0, 1) for number in (2, 1_000_000, 3_000_000, 10_999_999, 11_000_000))
    unknown = ["v/a", "v/chunks/1.x", "v/chunks/1/x", "v/chunks/10x", "v/z"]
    for key in (*leaked, *unknown, *[object_key("v", number, 0, 1) for number in used]):
        store.put(key, [b"x"])
    assert [len(garbage.split_keys("v", state, ranges_max)) for ranges_max in (1, 3, 9)] == [1, 2, 4]
    with open(tmp_path / "leaked", "w+") as file:
        report = find(store.url, "v", state, 1e12, Processes(processes), file)
        assert ([info.key for info in report.leaked], len(report.leaked), report.unknown) == (leaked, 5, unknown)
        assert report.counts == classified(store, "v", lambda: state, 0, lambda: 1e12).counts
        assert list(garbage.remove(store, "v", report.leaked, lambda: state)) == [garbage.ObjectCount(5, 5)]


@pytest.mark.parametrize("processes", [1, 2])
def test_a_listing_that_resumes_keeps_its_ranges_and_skips_the_finished_ones(tmp_path: Path, processes: int) -> None:
    store = LocalDir(tmp_path / "objects")

    def leaked(used: list[int], new: list[int]) -> list[int | None]:
        for number in new:
            store.put(object_key("v", number, 0, 1), [b"x"])
        state = NeededSlices(SliceSet(used), SliceSet(), [], 1 << 40)
        with saved_steps(tmp_path, "gc", print) as steps, open(tmp_path / "leaked", "w+") as file:
            report = find(store.url, "v", state, 1e12, Processes(processes), file, steps)
            return [garbage.slice_of("v", info.key) for info in report.leaked]

    assert leaked([1, 2_100_000], [2, 1_000_002, 2_000_002]) == [2, 1_000_002, 2_000_002]
    next(tmp_path.rglob("listing-0-1")).unlink()
    assert leaked([1, 1_100_000, 2_100_000], [3, 2_000_003]) == [2, 1_000_002, 2_000_002, 2_000_003]
