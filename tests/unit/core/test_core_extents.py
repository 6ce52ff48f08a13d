"""Splicing of extents, compared with a model that tracks every byte."""

from __future__ import annotations

import struct
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keelfs.core.data import extents
from keelfs.core.data.extents import SliceRef
from keelfs.core.errors import CorruptState
from keelfs.core.model import CHUNK_BYTES, Extent

AREA = 120
CHANGES = st.lists(
    st.tuples(
        st.sampled_from(["lay", "lay", "lay", "hole", "truncate"]),
        st.integers(0, AREA - 1),
        st.integers(1, 40),
        st.integers(0, 5),
        st.booleans(),
    ),
    max_size=30,
)


@pytest.mark.full
@given(CHANGES)
def test_splice_and_truncate_match_a_per_byte_model(changes: list[tuple[str, int, int, int, bool]]) -> None:
    value = extents.EMPTY
    model: dict[int, tuple[int, int]] = {}
    sizes: dict[int, SliceRef] = {}
    for number, (action, pos, length, off, inline) in enumerate(changes, start=1):
        before = {slice_id for slice_id, _ in model.values()}
        if action == "truncate":
            after = extents.truncate(value, pos)
            model = {at: source for at, source in model.items() if at < pos}
        elif action == "hole":
            after = extents.splice(value, Extent(pos, length, 0, 0, 0, False))
            model = {at: source for at, source in model.items() if not pos <= at < pos + length}
        else:
            sizes[number] = SliceRef(number, off + length + 3, inline)
            after = extents.splice(value, Extent(pos, length, number, off, off + length + 3, inline))
            model |= {pos + at: (number, off + at) for at in range(length)}
        value = after.value
        decoded = extents.decode(value)
        assert {extent.pos + at: (extent.slice, extent.off + at) for extent in decoded for at in range(extent.length)} == model
        assert all(extent.pos + extent.length <= following.pos for extent, following in pairwise(decoded))
        assert all((extent.slice, extent.size, extent.inline) == sizes[extent.slice] for extent in decoded)
        assert extents.allocated(0, value) == len(model)
        freed_ids = before - {slice_id for slice_id, _ in model.values()}
        assert sorted(after.freed) == sorted(sizes[slice_id] for slice_id in freed_ids)
        assert extents.encode(decoded) == value
        assert set(extents.slices(value)) == {sizes[slice_id] for slice_id, _ in model.values()}


def test_rewriting_one_page_does_not_grow_a_chunk() -> None:
    value = extents.splice(extents.EMPTY, Extent(0, CHUNK_BYTES, 1, 0, CHUNK_BYTES, False)).value
    for number in range(2, 2000):
        spliced = extents.splice(value, Extent(8192, 4096, number, 0, 4096, False))
        value = spliced.value
        assert extents.allocated(0, value) == CHUNK_BYTES
        assert spliced.freed == ([SliceRef(number - 1, 4096, False)] if number > 2 else [])
    assert len(value) == 1 + 3 * extents.RECORD_BYTES


def test_splicing_extents_does_not_mistake_other_fields_for_a_slice_number() -> None:
    """Slices still in use are found by a byte search, which must ignore matches outside the slice number field."""
    number = 5 << 32 | 5
    value = extents.splice(extents.EMPTY, Extent(0, 100, number, 0, 100, False)).value
    value = extents.splice(value, Extent(0, 5, 7, 0, 5, False)).value
    value = extents.splice(value, Extent(5, 5, 8, 0, 5, False)).value
    assert struct.pack(">Q", number) in value[1 + extents.RECORD_BYTES :]
    spliced = extents.splice(value, Extent(10, 90, 9, 0, 90, False))
    assert spliced.freed == [SliceRef(number, 100, False)]


@pytest.mark.parametrize("value", [b"", b"\x02", b"\x01" + b"x" * 23, b"\x00" + b"x" * 24])
def test_a_malformed_chunk_value_raises_corrupt_state(value: bytes) -> None:
    for call in (extents.check, extents.decode, lambda chunk: extents.truncate(chunk, 0)):
        with pytest.raises(CorruptState):
            call(value)


@pytest.mark.parametrize("inline", [False, True])
@pytest.mark.parametrize("length", [1, 39_000])
def test_the_small_file_fast_path_matches_the_general_encoding_and_charge(length: int, inline: bool) -> None:
    value = extents.encode([Extent(0, length, 7, 5, 40_000, inline)])
    assert extents.of_small_file(length, 7, 5, 40_000, inline) == (value, extents.allocated(0, value))
