"""The peer wire format: golden bytes, a round trip of every message, and WireError as the only error for invalid input."""

from __future__ import annotations

import dataclasses
import struct
from typing import Any, get_args

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keelfs.protos import peer_pb2 as pb
from keelfs.raft.consensus import messages as m
from keelfs.raft.log.record import PAYLOAD_MAX, LogEntry
from keelfs.raft.peer import peer_wire as wire
from keelfs.raft.peer.peer_wire import WireError, decode, encode

UUID = "0b7b2a54-5a2b-4a10-8f6c-6f2a0d3a7a11"
UUID_HEX = UUID.encode().hex()
HELLO = wire.Hello(UUID, "n1", UUID, 3, b"0123456789abcdef", 7, 99, 6, 12)
GOLDEN = {
    m.PreVote(7, 99, 6): "08075a0408631006",
    m.PreVoteReply(7, True): "080762020801",
    m.Vote(7, 99, 6, True): "08076a06086310061801",
    m.VoteReply(7, False): "08077200",
    m.TimeoutNow(7): "08077a00",
    m.ReadIndex(7, 4): "08074a020804",
    m.ReadIndexReply(7, 4, 99): "0807520408041063",
    m.ImageOffer(7, 90, 6, 1000, b"\xff"): "080782010a085a100618e8072201ff",
    m.ImagePull(7, 90, 6, 512): "08078a0107085a1006188004",
    m.ImagePiece(7, 90, 6, 512, b"xyz"): "080792010c085a1006188004220378797a",
    m.DivergenceNotice(7, 99): "08079a01020863",
    m.Probe(7, 1, 2): "08073a0408011002",
    m.ProbeReply(7, 1): "080742020801",
    m.StateReport(7, 99, b"\x01\x02"): "0807a20106086312020102",
    HELLO: f"126e08041224{UUID_HEX}1a026e312224{UUID_HEX}2803321030313233343536373839616263646566380740634806500c",
    wire.Welcome(2): "22020802",
    wire.PeerRefusal("protocol", "no"): "1a0e0a0870726f746f636f6c12026e6f",
    wire.Ping(1): "2a020801",
    wire.Pong(1): "32020801",
}
HEAD = "01 0000000000000007 0000000000000062 0000000000000006 0000000000000061 0000000000000005"
FIXED = [
    (m.Append(7, 98, 6, 97, 5), f"{HEAD} 00000000"),
    (
        m.Append(7, 98, 6, 97, 5, (LogEntry(99, 6, b"ab"), LogEntry(100, 7, b"", 2))),
        f"{HEAD} 00000002 0000000000000006 01 00000002 6162 0000000000000007 02 00000000",
    ),
    (
        m.AppendReply(7, True, 99, 5, 64, b"\x01\x02"),
        "02 0000000000000007 01 0000000000000063 0000000000000005 0000000000000040 0102",
    ),
]

number = st.integers(0, wire.NUMBER_MAX)
positive = st.integers(1, wire.NUMBER_MAX)
small = st.binary(max_size=wire.DIGEST_MAX)


@st.composite
def appends(draw: st.DrawFn) -> m.Append:
    prev_index = draw(st.integers(0, 1 << 62))
    prev_term = draw(st.integers(0, 1 << 40))
    terms = sorted(draw(st.lists(st.integers(max(prev_term, 1), 1 << 41), max_size=20)))
    entries = [
        LogEntry(prev_index + i, term, draw(st.binary(max_size=40)), draw(st.integers(1, 4))) for i, term in enumerate(terms, 1)
    ]
    return m.Append(draw(st.integers(1 << 41, 1 << 50)), prev_index, prev_term, draw(number), draw(number), tuple(entries))


MESSAGES: st.SearchStrategy[Any] = st.one_of(
    st.builds(m.PreVote, positive, number, number),
    st.builds(m.PreVoteReply, number, st.booleans()),
    st.builds(m.Vote, positive, number, number, st.booleans()),
    st.builds(m.VoteReply, number, st.booleans()),
    appends(),
    st.builds(m.AppendReply, number, st.booleans(), number, number, number, small),
    st.builds(m.TimeoutNow, positive),
    st.builds(m.ReadIndex, number, number),
    st.builds(m.ReadIndexReply, number, number, number),
    st.builds(m.ImageOffer, positive, positive, number, positive, st.binary(min_size=1, max_size=64)),
    st.builds(m.ImagePull, number, positive, number, number),
    st.builds(m.ImagePiece, number, positive, number, number, st.binary(max_size=100)),
    st.builds(m.DivergenceNotice, positive, positive),
    st.builds(m.Probe, positive, positive, positive),
    st.builds(m.ProbeReply, positive, positive),
    st.builds(m.StateReport, positive, positive, st.binary(min_size=1, max_size=64)),
    st.builds(wire.Welcome, positive),
    st.builds(wire.PeerRefusal, st.text(min_size=1, max_size=32), st.text(min_size=1, max_size=100)),
    st.builds(wire.Ping, number),
    st.builds(wire.Pong, number),
)


@pytest.mark.parametrize(("value", "golden"), [*GOLDEN.items(), *FIXED], ids=lambda value: type(value).__name__)
def test_every_message_matches_its_golden_bytes(value: Any, golden: str) -> None:
    assert encode(value) == bytes.fromhex(golden)
    assert decode(bytes.fromhex(golden)) == value


def test_the_wire_table_lists_every_message_and_its_fields_in_order() -> None:
    rows = {row.value: row for row in wire._ROWS}
    assert {*rows, m.Append, m.AppendReply} == {*get_args(m.Message), *get_args(wire.Control)}
    for value, row in rows.items():
        names = [field.name for field in dataclasses.fields(value)]
        assert names == [*(["term"] if row.term else []), *row.fields]
    assert {row.kind for row in wire._ROWS} == {field.name for field in pb.Frame.DESCRIPTOR.oneofs[0].fields}


@pytest.mark.full
@given(MESSAGES)
def test_every_message_round_trips(value: Any) -> None:
    assert decode(encode(value)) == value


def test_the_largest_hello_fits_the_pre_handshake_frame_limit() -> None:
    widest = dataclasses.replace(
        HELLO, name="n" * 32, start=wire.NUMBER_MAX, term=wire.NUMBER_MAX, last_index=wire.NUMBER_MAX, last_term=wire.NUMBER_MAX
    )
    assert decode(encode(widest)) == widest
    assert len(encode(widest)) < wire.STRANGER_BYTES_MAX
    # The largest refusal would not fit, which is why its detail is truncated.
    assert len(encode(wire.PeerRefusal("x" * 32, "\U0001f512" * wire.DETAIL_MAX))) > wire.STRANGER_BYTES_MAX


@given(st.binary(max_size=300))
def test_random_bytes_either_decode_or_raise_wire_error(data: bytes) -> None:
    try:
        value = decode(data)
    except WireError:
        return
    assert decode(encode(value)) == value


@pytest.mark.full
@settings(max_examples=300)
@given(MESSAGES, st.data())
def test_damaged_frames_either_decode_or_raise_wire_error(value: Any, data: st.DataObject) -> None:
    encoded = bytearray(encode(value))
    for _ in range(data.draw(st.integers(1, 4))):
        offset = data.draw(st.integers(0, len(encoded) - 1))
        encoded[offset] = data.draw(st.integers(0, 255))
    truncated = bytes(encoded[: data.draw(st.integers(0, len(encoded)))])
    for damaged in (bytes(encoded), truncated):
        try:
            decoded = decode(damaged)
        except WireError:
            continue
        assert decode(encode(decoded)) == decoded


def frame(term: int = 7, **kind: Any) -> bytes:
    return pb.Frame(term=term, **kind).SerializeToString()


def append(*terms: int, term: int = 7, prev: int = 0, prev_term: int = 0, kind: int = 1, size: int = 1, more: int = 0) -> bytes:
    """Encode an `Append` with one entry for each of `terms`. Its header announces `more` entries too many."""
    head = struct.pack(">BQQQQQI", 1, term, prev, prev_term, 0, 0, len(terms) + more)
    return head + b"".join(struct.pack(">QBI", entry_term, kind, size) + bytes(size) for entry_term in terms)


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"", "kind"),
        (frame(), "kind"),
        (b"\xfa\x01\x00", "kind"),  # field 31, as from a later version
        (b"\x0a", "invalid frame"),
        (frame(1 << 63, pre_vote=pb.PreVote()), "term"),
        (frame(0, pre_vote=pb.PreVote()), "term"),
        (append(term=0), "term"),
        (frame(7, ping=pb.Ping()), "term"),
        (frame(pre_vote=pb.PreVote(last_index=1 << 63)), "last_index"),
        (b"\x02" + bytes(33 + 65), "digest"),
        (b"\x02\x80" + bytes(32), "number"),
        (b"\x02" + bytes(32), "invalid frame"),
        (frame(image_offer=pb.ImageOffer(index=1, size=1)), "checksum"),
        (frame(image_offer=pb.ImageOffer(index=1, checksum=b"x")), "size"),
        (frame(image_pull=pb.ImagePull()), "index"),
        (frame(diverged=pb.Diverged()), "index"),
        (frame(state_report=pb.StateReport(index=1)), "digest"),
        (frame(state_report=pb.StateReport(digest=b"1")), "index"),
        (frame(0, hello=pb.Hello(protocol=1, cluster_id=UUID, name="N1", incarnation=UUID)), "name"),
        (frame(0, hello=pb.Hello(protocol=1, cluster_id=UUID, name="n1", incarnation="x" * 37)), "incarnation"),
        (frame(0, hello=pb.Hello(protocol=1, cluster_id=UUID, name="n1", incarnation=UUID, start=1)), "start_nonce"),
        (frame(0, refusal=pb.Refusal(reason="protocol")), "detail"),
        (append(7, more=-1), "cover"),
        (append(7)[:-1], "cover"),
        (append(7, more=1), "invalid frame"),
        (append()[:-1], "invalid frame"),
        (append(7, 6), "term"),
        (append(8), "term"),
        (append(0), "term"),
        (append(5, prev_term=6), "term"),
        (append(prev_term=1 << 63), "term"),
        (append(7, kind=9), "kind"),
        (append(7, prev=wire.NUMBER_MAX), "index"),
        (append(7, size=PAYLOAD_MAX + 1), "entry of more"),
        (frame(image_piece=pb.ImagePiece(index=1, data=bytes(PAYLOAD_MAX + 1))), "data"),
        (bytes(wire.FRAME_BYTES_MAX + 1), "limit"),
    ],
    ids=lambda value: value[:20],
)
def test_decode_refuses_invalid_frames(data: bytes, message: str) -> None:
    with pytest.raises(WireError, match=message):
        decode(data)


def test_an_excessive_entry_count_is_refused_before_entries_are_decoded() -> None:
    count = wire.ENTRIES_MAX + 1
    with pytest.raises(WireError, match="limit"):
        decode(append(more=count))


@pytest.mark.parametrize(
    "value",
    [
        m.PreVote(-1, 0, 0),
        m.PreVote(1 << 64, 0, 0),
        m.Append(7, 5, 6, 0, 0, (LogEntry(7, 7, b""),)),
        m.Append(7, 5, 6, 0, 0, (LogEntry(6, 7, b""), LogEntry(8, 7, b""))),
        m.Append(7, 5, 6, 0, 0, (LogEntry(6, 8, b""),)),
        m.Append(7, 5, 6, 0, 0, (LogEntry(6, 7, b"", 5),)),
        m.Append(7, 5, 6, 0, 0, (LogEntry(6, 7, bytes(PAYLOAD_MAX + 1)),)),
        m.Append(7, 5, 6, 0, 0, (LogEntry(6, 7, bytes(PAYLOAD_MAX)), LogEntry(7, 7, bytes(PAYLOAD_MAX)))),
        m.Append(7, 5, 6, 0, 0, (LogEntry(6, 7, "text"),)),  # type: ignore[arg-type]
        m.PreVoteReply(7, 1),  # type: ignore[arg-type]
        wire.PeerRefusal("\udcff", "x"),
        "not a message",
    ],
    ids=lambda value: type(value).__name__,
)
def test_encode_refuses_invalid_messages(value: Any) -> None:
    with pytest.raises(WireError):
        encode(value)


def test_the_largest_entry_round_trips() -> None:
    append = m.Append(7, 5, 6, 0, 0, (LogEntry(6, 7, bytes(PAYLOAD_MAX)),))
    assert decode(encode(append)) == append


@pytest.mark.full
@given(st.lists(st.binary(max_size=50), max_size=20), st.data())
def test_frames_are_reassembled_however_the_stream_is_split(frames: list[bytes], data: st.DataObject) -> None:
    stream = b"".join(map(wire.framed, frames))
    splitter, received, offset = wire.FrameSplitter(), [], 0
    while offset < len(stream):
        size = data.draw(st.integers(1, 40))
        splitter.feed(stream[offset : offset + size])
        offset += size
        while (payload := splitter.take()) is not None:
            received.append(payload)
    assert received == frames


def test_an_oversized_frame_is_refused_from_its_length_prefix_alone() -> None:
    splitter = wire.FrameSplitter()
    splitter.feed(struct.pack(">I", 1 << 30) + b"x")
    with pytest.raises(WireError, match="1073741824 bytes"):
        splitter.take()
    assert len(splitter._buffer) < 100


def test_a_changed_frame_limit_applies_to_the_next_frame() -> None:
    splitter = wire.FrameSplitter(limit=2)
    splitter.feed(wire.framed(b"ab") + wire.framed(b"abc"))
    assert splitter.take() == b"ab"
    splitter.limit = 3
    assert splitter.take() == b"abc"
    assert splitter.take() is None
