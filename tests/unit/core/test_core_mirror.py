"""At each source index, a mirror equals the source, even if records are reordered, duplicated or lost on the way."""

from __future__ import annotations

import errno
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keelfs.core import codec, invariants, keys, numbers, reads
from keelfs.core import entry as e
from keelfs.core.cluster import forks, mirror
from keelfs.core.entry import ROOT
from tests.kit.budget import Budget
from tests.kit.state_in_memory import MemoryStore
from tests.unit.core.mirrored_core import NUMBERS, Copy, Source, change


@pytest.mark.full
@pytest.mark.budget(full_s=10)
def test_a_mirror_equals_its_source_at_every_index(budget: Budget) -> None:
    """A delivery repeats up to three earlier records, as happens when a leader dies after proposing them."""

    @settings(max_examples=20)
    @given(
        changes=st.lists(st.tuples(NUMBERS, NUMBERS, NUMBERS, st.integers(0, 1)), min_size=1, max_size=40),
        begin=st.floats(0, 1),
        deliveries=st.lists(st.tuples(st.integers(-3, 0), st.integers(1, 6)), max_size=30),
    )
    def check(changes: Any, begin: float, deliveries: Any) -> None:
        source = Source()
        for arguments in changes:
            change(source, *arguments)
        start = 1 + int(begin * (len(source.records) - 2))
        copy = Copy(source, source.records[start])
        position = start + 1
        for back, count in [*deliveries, (0, len(source.records))]:
            first = max(position + back, 0)
            run = source.records[first : first + count]
            results = copy.take(*run)
            assert [result.errno for result in results] == [0] * len(run)
            assert sum(result.count for result in results) == max(first + len(run) - position, 0)
            position = max(position, first + len(run))
            at = copy.at
            assert (at.index, at.digest, at.halted) == (
                source.records[position - 1].entry.index,
                source.records[position - 1].digest,
                "",
            )
            assert copy.state() == source.states[at.index]
        assert copy.at.index == source.index

    budget.run_property(check)


def test_a_mirror_refuses_a_record_after_a_gap() -> None:
    source = Source()
    for number in range(4):
        change(source, number, number, 0, 0)
    copy = Copy(source, source.records[1])
    before = copy.state()
    assert copy.take(source.records[3])[0].errno == errno.EINVAL
    assert copy.state() == before


def test_a_divergent_mirror_halts_and_reports_the_source_index() -> None:
    source = Source()
    for number in range(4):
        change(source, 0, number, 0, 0)
    copy = Copy(source, source.records[1])
    copy.store.put(keys.inode(2), source.states[source.index][keys.inode(2)])  # as a bad disk would
    copy.store.mark_applied(copy.store.index_applied + 1)
    copy.take(source.records[2])
    assert f"source index {source.records[2].entry.index} " in copy.at.halted
    assert copy.take(source.records[3])[0].errno == errno.EIO


def test_a_promoted_mirror_is_sound_and_allocates_from_a_separate_id_range() -> None:
    source = Source()
    change(source, 0, 0, 0, 0)
    copy = Copy(source, source.records[1])
    copy.take(source.records[2])
    assert list(invariants.check(copy.store)) == []
    assert copy.take(e.EndMirror(), now_ns=10**6)[0].count == 1
    assert mirror.find(copy.store) is None
    assert copy.take(source.records[2])[0].errno == errno.EINVAL
    assert copy.take(e.EndMirror())[0].count == 0
    inode = copy.take(e.Create(2, b"own", 0o644, 0, False, ROOT))[0].inode  # type: ignore[arg-type]
    assert inode is not None
    assert inode.ino > forks.APART
    assert list(invariants.check(copy.store)) == []


@pytest.mark.parametrize(
    ("whole", "only", "covers"), [(False, (), ()), (True, (), ("*",)), (True, ("vol/5", "another"), ("another",))]
)
def test_a_mirror_covers_the_volumes_whose_data_is_all_in_its_store(
    whole: bool, only: tuple[str, ...], covers: tuple[str, ...]
) -> None:
    source = Source()
    at = Copy(source, source.records[1]).at._replace(store=mirror.MirrorStoreRecord("file:///own", 1, 1, whole, only))
    assert mirror.holdings(at).covers == covers
    assert not mirror.holdings(at._replace(store=None)).covers


def test_the_store_of_a_mirror_is_written_into_the_volume_settings_only_at_promotion() -> None:
    source = Source()
    for number in range(4):
        change(source, 0, number, 0, 0)
    copy = Copy(source, source.records[1])
    before = copy.state()
    [source_volume] = reads.volumes(copy.store)
    assert mirror.complete_up_to(copy.store) == (copy.at.index, copy.at.now_ns)
    assert mirror.settings_for_mount(copy.store, source_volume) == source_volume.settings_json
    copy.take(e.MirrorStore("file:///own", only=("another",)))
    assert mirror.settings_for_mount(copy.store, source_volume) == source_volume.settings_json
    assert copy.take(e.MirrorStore("file:///own", only=("vol", "another")))[0].count == 1
    start_index = copy.at.index
    assert '"near_store":"file:///own","store":"file:///x"' in mirror.settings_for_mount(copy.store, source_volume)
    copy.take(source.records[2], source.records[3])
    # Data that was removed meanwhile is not copied at all.
    assert mirror.complete_up_to(copy.store)[0] == copy.at.index > start_index
    assert copy.take(e.MirrorStore("file:///other", copy.at.index, 7))[0].errno == errno.ESTALE
    # The mirror has not reached this index yet.
    assert copy.take(e.MirrorStore("file:///own", copy.at.index + 1, 7))[0].errno == errno.ESTALE
    assert copy.take(e.MirrorStore("file:///own", copy.at.index, 7))[0].count == 1
    assert copy.take(e.MirrorStore("file:///own", copy.at.index - 1, 6))[0].count == 0  # the position never goes back
    assert mirror.complete_up_to(copy.store) == (copy.at.index, 7)
    assert mirror.is_whole(copy.at)
    assert copy.at.store is not None
    assert copy.at.store.only == ("vol", "another")
    assert copy.state() == {**source.states[copy.at.index]}
    assert before.keys() <= copy.state().keys()
    whole = copy.state()
    copy.take(*source.records[4:5])
    assert not mirror.is_whole(copy.at)
    other = Copy(source, source.records[4])  # a second mirror, which will follow this one, must get the same result
    end = mirror.with_own_store(copy.at, e.EndMirror())
    copy.take(end)
    other.take(end)
    assert list(reads.volumes(copy.store)) == list(reads.volumes(other.store))
    [volume] = reads.volumes(copy.store)
    since = numbers.counter(copy.store, keys.NEXT_SLICE)
    assert volume.settings_json == f'{{"far_store":"file:///x","store":"file:///own","store_since":{since}}}'
    assert whole.keys() <= copy.state().keys()
    assert list(invariants.check(copy.store)) == []


@pytest.mark.parametrize(
    "value", [b"", b"\1", bytes(33), b"\1" + bytes(32) + b"{", b"\1" + bytes(32) + b"{}", codec.encode_counter(1)]
)
def test_a_malformed_mirror_record_raises_corrupt_state(value: bytes) -> None:
    store = MemoryStore()
    store.put(keys.MIRROR, value)
    with pytest.raises(mirror.CorruptState):
        mirror.find(store)
