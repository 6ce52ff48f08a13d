"""What a message costs once it is decoded is bounded before it is decoded, on every port (protos/decoding.py)."""

from __future__ import annotations

import asyncio
import ctypes
import errno
import importlib
import json
import re
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import grpc
import pytest
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import DecodeError
from google.protobuf.message_factory import GetMessageClass
from hypothesis import given
from hypothesis import strategies as st

from keelfs.base.proto_fields import is_repeated
from keelfs.core.access.grant import Mode
from keelfs.core.entry import STEPS_MAX
from keelfs.core.ops import repack, repair
from keelfs.csi import serving as csi_serving
from keelfs.csi.sidecar import webhook
from keelfs.metaserver.admin import trash_admin
from keelfs.metaserver.proxy import link
from keelfs.metaserver.serving.changes import UNIT_BYTES
from keelfs.protocol import wire
from keelfs.protos import admin_pb2, decoding, link_pb2, peer_pb2, raft_pb2
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.framing import MAGIC, framed
from keelfs.raft.peer import peer_wire
from tests.kit.servers.granted import Site, secured
from tests.kit.servers.stream_peer import channel
from tests.unit.metaserver.access.intruder import intrude
from tests.unit.metaserver.admin_calls import line

ROOT = Path(__file__).parents[4]
MANY = decoding.FIELDS_MAX + 1
UNKNOWN = b"\xf8\x7f\x00"  # field 2047, a varint
LARGEST = 2**64 - 1


def varint(number: int) -> bytes:
    return bytes([number]) if number < 0x80 else bytes([number & 0x7F | 0x80]) + varint(number >> 7)


def field(number: int, contents: bytes) -> bytes:
    return varint(number << 3 | 2) + varint(len(contents)) + contents


def commit(slices: int, number: int = 1) -> bytes:
    """A request with so many empty slices."""
    head = pb.Request(id=number, seq=number).SerializeToString()
    return head + field(pb.Request.COMMIT_SLICES_FIELD_NUMBER, field(2, b"") * slices)


class _Heap(ctypes.Structure):
    _fields_ = [(f"_{at}", ctypes.c_size_t) for at in range(10)]


def allocated() -> int:
    """The bytes that malloc has handed out, by mallinfo2(3). tracemalloc does not see those of protobuf."""
    mallinfo = ctypes.CDLL(None).mallinfo2
    mallinfo.restype = _Heap
    heap = mallinfo()
    return int(heap._4 + heap._7)  # noqa: SLF001


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Site]:
    async with secured(tmp_path) as site:
        await site.admin.make_volume()
        await site.grant("eve", mode=Mode.READ_ONLY)
        yield site


# --- the count ----------------------------------------------------------------------------------------------------------

HOSTILE = {
    "empty messages": commit(MANY),
    "empty messages with a padded tag": field(pb.Request.COMMIT_SLICES_FIELD_NUMBER, b"\x92\x80\x00\x00" * MANY),
    "packed varints": field(pb.Request.CREATE_FIELD_NUMBER, field(6, field(3, bytes(16 * MANY)))),
    "unpacked varints": field(pb.Request.CREATE_FIELD_NUMBER, field(6, b"\x18\x00" * MANY)),
    "unknown fields": (b"\x08\x00" + UNKNOWN) * MANY,
    "one message many times": field(pb.Request.CREATE_FIELD_NUMBER, field(6, b"") * MANY),
    "operations in turn": (field(10, b"") + field(11, b"")) * MANY,
}


@pytest.mark.full
@pytest.mark.parametrize("shape", HOSTILE)
def test_a_request_with_too_many_fields_is_refused(shape: str) -> None:
    pb.Request.FromString(HOSTILE[shape])
    with pytest.raises(wire.FrameError, match="more than 32768 fields"):
        wire.decode_request(HOSTILE[shape])


@pytest.mark.parametrize("raw", [b"\x0b" * MANY + b"\x0c" * MANY, b"\x08" + b"\x80" * (1 << 20), commit(1)[:-1], b"\x08"])
def test_groups_and_broken_fields_are_refused(raw: bytes) -> None:
    with pytest.raises(DecodeError):
        decoding.check(pb.Request, raw)


def test_the_count_stops_at_the_limit() -> None:
    class Watched(bytes):
        def __getitem__(self, at: Any) -> Any:
            assert at < 3 * MANY
            return super().__getitem__(at)

    with pytest.raises(decoding.TooManyFields):
        decoding.check(pb.Request, Watched(commit(4_000_000)))


@pytest.mark.full
@given(st.binary(max_size=60))
def test_any_bytes_are_counted_or_refused(raw: bytes) -> None:
    wire.identify(raw)
    try:
        assert decoding.check(pb.Request, raw) <= len(raw) // 2  # which is why short messages skip the count
    except DecodeError:
        return


def message_types() -> Iterator[Any]:
    for path in sorted((ROOT / "protos").glob("*.proto")):
        waiting = list(importlib.import_module(f"keelfs.protos.{path.stem}_pb2").DESCRIPTOR.message_types_by_name.values())
        for one in waiting:
            waiting += [nested for nested in one.nested_types if not nested.GetOptions().map_entry]
            yield one


def costly(one: Any, count: int) -> bytes:
    """A field many times, so that each occurrence needs new memory."""
    if one.message_type is not None and one.message_type.GetOptions().map_entry:
        is_text = one.message_type.fields[0].type == FieldDescriptor.TYPE_STRING
        return b"".join(field(one.number, field(1, b"%d" % at) if is_text else b"\x08" + varint(at)) for at in range(count))
    if one.message_type is not None:
        others = [other for other in one.containing_oneof.fields if other is not one] if one.containing_oneof else []
        rival = next((field(other.number, b"") for other in others if other.message_type), b"")
        return (field(one.number, b"") + rival) * count
    if one.type in (FieldDescriptor.TYPE_BYTES, FieldDescriptor.TYPE_STRING):
        return (field(one.number, b"x") + UNKNOWN) * count
    return field(one.number, bytes(16 * count)) if is_repeated(one) else b""


@pytest.mark.full
def test_no_field_of_any_message_costs_more_than_is_assumed() -> None:
    tried = 0
    for kind in map(GetMessageClass, message_types()):
        for one in kind.DESCRIPTOR.fields:
            if raw := costly(one, 1025) if is_repeated(one) or one.containing_oneof else b"":
                before, message = allocated(), kind.FromString(raw)
                spent, fields = allocated() - before, decoding.check(kind, raw)
                assert spent <= fields * decoding.FIELD_BYTES + 2 * len(raw) + (64 << 10), one.full_name
                tried += spent > len(raw)
                del message
    assert tried > 200


def full(kind: Any, **fields: Any) -> Any:
    """A message in which every single number and string is set."""
    values = {FieldDescriptor.CPPTYPE_BOOL: True, FieldDescriptor.CPPTYPE_STRING: b"x" * 100}
    plain = [one for one in kind.DESCRIPTOR.fields if one.message_type is None and not is_repeated(one)]
    return kind(**{one.name: values.get(one.cpp_type, 2**31 - 1) for one in plain} | fields)


@pytest.mark.full
def test_the_largest_legal_messages_pass() -> None:
    groups, places = [2**32 - 1] * wire.GROUPS_MAX, [2**32 - 1] * wire.PLACES_MAX
    cred, piece, many = full(pb.Cred, groups=groups), full(pb.NewSlice), [LARGEST] * wire.OPEN_INODES_MAX
    file = full(pb.CreateFile, data=piece, cred=full(pb.Cred, groups=groups[:50]))
    copies = [full(pb.CopiedRange)] * repack.EXTENTS_MAX
    operations = {
        "create_file": full(pb.CreateFile, data=piece, cred=cred),
        "run": full(pb.Run, steps=[full(pb.Request, create_file=file)] * STEPS_MAX),
        "commit_slices": full(pb.CommitSlices, slices=[piece] * wire.SLICES_MAX),
        "compact_chunk": full(pb.CompactChunk, pos=places, len=places),
        "repack": full(pb.Repack, copies=copies, inodes=many[: repack.CHUNKS_MAX], chunks=places[: repack.CHUNKS_MAX]),
        "allocate_ids": full(pb.AllocateIds, returned=many[: wire.RETURNED_MAX]),
    }
    requests = [full(pb.Request, expected_inodes=many, **{kind: one}) for kind, one in operations.items()]
    for message in (
        *requests,
        full(pb.ClientFrame, requests=[b"x"] * wire.REQUESTS_MAX, released=many, attach=full(pb.Attach, open_inodes=many)),
        full(admin_pb2.RemoveTreeRequest, groups=groups),
        full(admin_pb2.RestoreRequest, moves=[full(admin_pb2.RestoreMove)] * trash_admin.MOVES_MAX),
        raft_pb2.Repair(changes=[full(raft_pb2.KeyChange)] * repair.CHANGES_MAX),
    ):
        decoding.check(type(message), message.SerializeToString())
    assert [wire.identify(one.SerializeToString()) for one in requests] == [(2**31 - 1, kind) for kind in operations]


# --- the ports ----------------------------------------------------------------------------------------------------------

#: Those that decode without the count, and how often. Only bytes that no client or tenant has chosen may be added here.
UNCOUNTED = {
    # the own log and changelog, whose entries were checked before they got there
    "keelfs/protocol/wire.py": 1,
    "metaserver/admin/change_descriptions.py": 2,
    "metaserver/changelog/log.py": 1,
    "metaserver/changelog/segments.py": 1,
    "metaserver/mirror/chained_feed.py": 1,
    "metaserver/replica/log_format.py": 2,
    # what the process itself or its child has encoded
    "metaserver/serving/held_answers.py": 1,
    "metaserver/admin/dumps.py": 1,
    "metaserver/admin/scan_admin.py": 1,
    "metaserver/meta_api/sessions.py": 2,
    "metaserver/scans/__main__.py": 1,
    "metaserver/serving/listing_pages.py": 1,
    # answers of the leader, or of the cluster that a mirror follows
    "keelfs/dashboard/snapshots.py": 2,
    "keelfs/protocol/client_stream.py": 1,
    "metaserver/mirror/follower.py": 1,
    "metaserver/mirror/new_source.py": 1,
    "metaserver/proxy/uplink.py": 1,
    "protos/packed_entries.py": 1,
    # authenticated with the recovery key
    "metaserver/backup/archive.py": 1,
    # after the count
    "protos/decoding.py": 1,
}
#: Everything that listens on a port for protobuf messages, or could.
SERVERS = ("metaserver", "raft", "protos", "keelfs/protocol", "keelfs/csi", "keelfs/gateway", "keelfs/dashboard")


def test_no_server_decodes_without_the_count() -> None:
    found: Counter[str] = Counter()
    for path in (path for folder in SERVERS for path in (ROOT / folder).rglob("*.py") if "_pb2" not in path.name):
        text = path.read_text()
        found[str(path.relative_to(ROOT))] = len(re.findall(r"\.(?:Parse|Merge)?FromString\b", text))
        assert not re.search(r"grpc(\.aio)?\.server\(", text) or "decoding.NO_COMPRESSION" in text, path
        assert "request_deserializer" not in text or path.name == "decoding.py" or "decoding.deserializer(" in text, path
    assert +found == UNCOUNTED


@pytest.mark.full
@pytest.mark.parametrize("where", ["request", "frame"])
async def test_four_million_empty_fields_end_the_stream(site: Site, where: str) -> None:
    async with intrude(site, "eve") as eve:
        eve.write(field(2, commit(4_000_000)) if where == "request" else field(2, b"") * 4_000_000)
        assert "more than 32768 fields" in (await eve.ended()).detail


@pytest.mark.full
async def test_the_requests_of_a_frame_are_not_in_memory_together(site: Site) -> None:
    async with intrude(site, "eve") as eve:
        before, peak, answers = allocated(), 0, list[int]()
        eve.send(requests=[commit(16_000, number) for number in range(1, 101)])  # 140 MiB when they are decoded
        while len(answers) < 100:
            answers += [one.errno for one in (await eve.receive()).responses]
            peak = max(peak, allocated() - before)
    assert set(answers) == {errno.EROFS}
    assert peak < 48 << 20


@pytest.mark.full
async def test_a_request_whose_decoding_takes_a_whole_turn_is_answered(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader put it back each time, and decoded it again for ever."""
    peer, decode, decoded = await site.mounted("writer"), wire.decode_request, list[bytes]()
    lane = site.server.leader_state.sessions.get(peer.attached.session).stream.lane

    def slowly(raw: bytes) -> pb.Request:
        decoded.append(raw)
        if len(decoded) < 100:
            lane.ends_s = 0.0
        return decode(raw)

    monkeypatch.setattr(wire, "decode_request", slowly)
    assert not (await peer.create(b"f")).errno
    assert len(decoded) < 100


@pytest.mark.full
@pytest.mark.parametrize("in_run", [False, True])
async def test_the_groups_of_a_change_count_towards_its_weight(
    site: Site, monkeypatch: pytest.MonkeyPatch, in_run: bool
) -> None:
    peer, leader, weights = await site.mounted("writer"), site.server.leader_state, list[int]()
    share, submit = leader.sessions.get(peer.attached.session).stream.lane.share, leader.writes.submit
    monkeypatch.setattr(
        leader.writes, "submit", lambda *given, **options: (weights.append(share.writes), submit(*given, **options))
    )
    cred = pb.Cred(groups=[1000] * wire.GROUPS_MAX)
    change = {"mkdir": pb.MkDir(parent=peer.root, name=b"d", cred=cred)}
    await peer.change(**({"run": pb.Run(steps=[pb.Request(**change)])} if in_run else change))
    assert max(weights) * UNIT_BYTES > 32 * wire.GROUPS_MAX


@pytest.mark.full
async def test_the_admin_port_counts_fields_and_inflates_nothing(site: Site) -> None:
    eve = site.client("eve")
    async with channel(eve.admin, eve.credentials) as opened:
        call: Any = opened.unary_unary("/keelfs.admin.v1.Admin/OwnGrants")
        await call(UNKNOWN * decoding.FIELDS_MAX)
        with pytest.raises(grpc.aio.AioRpcError, match="more than 32768 fields"):
            await call(UNKNOWN * MANY)
        with pytest.raises(grpc.aio.AioRpcError, match=r"(?i)compression"):
            await call(field(2047, bytes(1 << 20)), compression=grpc.Compression.Gzip)
    async with line(site.admin) as admin:
        await admin.ok("Admin.Status")


async def test_the_csi_socket_counts_fields(tmp_path_factory: pytest.TempPathFactory) -> None:
    path = tmp_path_factory.mktemp("s") / "s"
    async with csi_serving.serving(path, lambda server: None), grpc.aio.insecure_channel(f"unix:{path}") as opened:
        call: Any = opened.unary_unary("/csi.v1.Identity/GetPluginInfo")
        await call(UNKNOWN)
        with pytest.raises(grpc.aio.AioRpcError, match="more than 32768 fields"):
            await call(UNKNOWN * MANY)


def test_the_peer_port_counts_fields() -> None:
    ping = peer_pb2.Frame(ping=peer_pb2.Ping(id=1)).SerializeToString()
    peer_wire.decode(ping * 2)
    with pytest.raises(peer_wire.WireError):
        peer_wire.decode(ping * MANY)


@pytest.mark.full
async def test_a_link_counts_fields_and_its_sender_stays_below_the_limit() -> None:
    transport, own = (
        Mock(**{"is_closing.return_value": False, "get_write_buffer_size.return_value": 0}),
        link.ProxyLink(pytest.fail),
    )
    own.connection_made(transport)
    for _ in range(10_000):
        own.send(confirm=link_pb2.Empty())
    await asyncio.sleep(0)
    frames = [call.args[0][4:] for call in transport.write.call_args_list[1:]]
    assert [len(link_pb2.LinkFrame.FromString(raw).items) for raw in frames] == [4096, 4096, 1808]
    largest = link_pb2.LinkItem(id=1, open=full(link_pb2.Open, certificate=full(link_pb2.Certificate, roots=[b"a", b"b"])))
    assert 4096 * decoding.check(link_pb2.LinkItem, largest.SerializeToString()) + (3 << 20) // 16 <= link.FIELDS_MAX
    own.data_received(MAGIC + framed(frames[0]))
    assert own.is_open
    own.data_received(framed(frames[0] * 33))
    assert not own.is_open


def test_the_webhook_counts_values_but_not_the_text_of_strings() -> None:
    long = ['\\"[{,' * 100_000, "\\"]
    assert webhook._parsed(json.dumps(long).encode()) == long  # noqa: SLF001
    for many in (["\\", *[[]] * 100_000], [""] * 200_000):
        with pytest.raises(ValueError, match="too many"):
            webhook._parsed(json.dumps(many).encode())  # noqa: SLF001
