"""The record codec: decoding returns exactly what was encoded, and rejects everything else."""

from __future__ import annotations

import struct

import pytest
from crc32c import crc32c
from hypothesis import given
from hypothesis import strategies as st

from keelfs.raft.log.record import (
    ALIGNMENT,
    HEADER_SIZE,
    KINDS,
    MEMBERSHIP,
    LogEntry,
    encode_batch,
    header_at,
    payload_at,
    record_size,
    run_of_records,
)
from keelfs.raft.log.segment import SegmentHeader

TAGS = st.integers(1, 2**32 - 1)
PAYLOADS = st.lists(st.binary(max_size=80), min_size=1, max_size=8)


def decode(buffer: bytes, offset: int, tag: int) -> LogEntry | None:
    header = header_at(buffer, offset, tag)
    payload = None if header is None else payload_at(buffer, offset, tag, header)
    return None if header is None or payload is None else LogEntry(header.index, header.term, payload, header.kind)


@pytest.mark.full
@given(TAGS, PAYLOADS, st.integers(0, 2**63), st.integers(0, 2**64 - 1), st.sampled_from(sorted(KINDS)))
def test_a_batch_of_records_round_trips(tag: int, payloads: list[bytes], durable: int, term: int, kind: int) -> None:
    entries = [LogEntry(durable + 1 + i, term, payload, kind) for i, payload in enumerate(payloads)]
    buffer, offsets = encode_batch(tag, entries, durable)
    assert [decode(buffer, offset, tag) for offset in offsets] == entries
    assert all(offset % ALIGNMENT == 0 for offset in offsets)
    assert len(buffer) == sum(record_size(len(payload)) for payload in payloads)
    for offset in offsets:
        header = header_at(buffer, offset, tag)
        assert header is not None
        assert header.durable == durable


@pytest.mark.full
@given(TAGS, st.binary(max_size=40), st.data())
def test_every_flipped_bit_in_a_record_is_detected(tag: int, payload: bytes, data: st.DataObject) -> None:
    buffer, _ = encode_batch(tag, [LogEntry(7, 3, payload)], 6)
    bit = data.draw(st.integers(0, len(buffer) * 8 - 1))
    damaged = bytearray(buffer)
    damaged[bit // 8] ^= 1 << bit % 8
    assert decode(bytes(damaged), 0, tag) is None


@given(TAGS, st.binary(max_size=40))
def test_a_truncated_record_does_not_decode(tag: int, payload: bytes) -> None:
    buffer, _ = encode_batch(tag, [LogEntry(7, 3, payload)], 6)
    assert [decode(buffer[:size], 0, tag) for size in range(len(buffer))] == [None] * len(buffer)


@pytest.mark.full
@given(TAGS, TAGS, st.binary(max_size=40))
def test_a_record_of_another_segment_does_not_decode(tag: int, other: int, payload: bytes) -> None:
    """This holds even if its tag field is rewritten, because the tag also seeds the checksum."""
    if tag == other:
        return
    buffer, _ = encode_batch(tag, [LogEntry(7, 3, payload)], 6)
    assert decode(buffer, 0, other) is None
    assert decode(other.to_bytes(4, "little") + buffer[4:], 0, other) is None


def test_zeros_do_not_decode_as_a_record() -> None:
    assert header_at(bytes(HEADER_SIZE), 0, 1) is None


def test_a_length_beyond_the_limit_is_refused_before_anything_is_read() -> None:
    buffer, _ = encode_batch(5, [LogEntry(1, 1, b"x")], 0)
    huge = buffer[:8] + (2**32 - 1).to_bytes(4, "little") + buffer[12:]
    assert header_at(huge, 0, 5) is None


def test_segment_tags_are_distinct() -> None:
    headers = [
        SegmentHeader(owner, sequence, base, 0, False)
        for owner in (b"a" * 16, b"b" * 16)
        for sequence in range(1, 60)
        for base in (1, 2, 77, 1 << 40)
    ]
    assert len({header.tag for header in headers}) == len(headers)


def test_the_encoding_of_wal_data_records_is_unchanged_since_the_first_version() -> None:
    """Logs of single nodes were written before records had kinds."""
    payload, tag = b"as ever", 0x12345678
    body = struct.pack("<IIQQ", len(payload), 1 << 24 | 2, 8, 3)
    crc = crc32c(payload, crc32c(body, tag))
    buffer, offsets = encode_batch(tag, [LogEntry(8, 3, payload)], 6)
    assert buffer == struct.pack("<II", tag, crc) + body + payload + b"\0"
    assert offsets == [0]


def test_a_record_of_an_unknown_kind_does_not_decode() -> None:
    tag = 5
    for kind in range(256):
        buffer, _ = encode_batch(tag, [LogEntry(1, 1, b"x", kind)], 0)
        assert (header_at(buffer, 0, tag) is not None) == (kind in KINDS)


BATCHES = st.lists(st.tuples(st.integers(0, 2), st.binary(max_size=40), st.sampled_from(sorted(KINDS))), min_size=1, max_size=8)


@pytest.mark.full
@given(TAGS, BATCHES, st.integers(0, 100), st.data())
def test_a_run_of_records_ends_at_the_first_damaged_record(
    tag: int, batch: list[tuple[int, bytes, int]], durable: int, data: st.DataObject
) -> None:
    """`run_of_records` must agree with `header_at` and `payload_at` on every record."""
    term, entries = 5, []
    for index, (rise, payload, kind) in enumerate(batch, durable + 1):
        term += rise
        entries.append(LogEntry(index, term, payload, kind))
    buffer, offsets = encode_batch(tag, entries, durable)
    damaged = bytearray(buffer)
    if data.draw(st.booleans()):
        damaged[data.draw(st.integers(0, len(buffer) - 1))] ^= 1 << data.draw(st.integers(0, 7))
    del damaged[data.draw(st.integers(0, len(buffer))) :]
    count_max = data.draw(st.integers(1, 9))
    run = run_of_records(bytes(damaged), tag, durable + 1, count_max, 5)
    decoded = [decode(bytes(damaged), offset, tag) for offset in offsets]
    count = min(next((i for i, entry in enumerate(decoded) if entry != entries[i]), len(entries)), count_max)
    intact = entries[:count]
    assert run.offsets == offsets[:count]
    assert run.end == sum(record_size(len(entry.payload)) for entry in intact)
    assert run.last == (header_at(buffer, offsets[count - 1], tag) if count else None)
    assert run.memberships == [entry.index for entry in intact if entry.kind == MEMBERSHIP]
    previous_terms = [5, *(entry.term for entry in intact)]
    assert run.terms == [
        (entry.index, entry.term) for entry, last in zip(intact, previous_terms, strict=False) if entry.term != last
    ]


def test_a_run_of_records_must_begin_at_the_expected_index() -> None:
    buffer, _ = encode_batch(5, [LogEntry(7, 1, b"x"), LogEntry(8, 1, b"y")], 6)
    assert run_of_records(buffer, 5, 6, 9, 1).offsets == run_of_records(buffer, 5, 8, 9, 1).offsets == []
    assert run_of_records(buffer, 5, 7, 9, 1).offsets == [0, 40]
