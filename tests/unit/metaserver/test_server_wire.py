"""Wire encoding: valid messages round-trip, and invalid ones raise only the expected errors."""

from __future__ import annotations

import errno

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keelfs.core import entry as ops
from keelfs.core import machine
from keelfs.core.cluster import formats
from keelfs.core.cluster.catalog import PlaceAction
from keelfs.core.declaration import operation
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.loaded import LoadOrigin
from keelfs.core.model import ClonePiece, CopiedRange, Ino, Inode
from keelfs.core.operations import OPERATIONS
from keelfs.core.ops.leave_volume import Leave
from keelfs.core.ops.receive_volume import Receive
from keelfs.core.snapshots.catalog import Scope
from keelfs.metaserver.replica import log_format
from keelfs.metaserver.serving.queries import QUERIES
from keelfs.metaserver.session import cache_interest
from keelfs.protocol import wire
from keelfs.protos import link_pb2, meta_pb2, raft_pb2
from keelfs.protos.attr_layout import ATTR, NO_XATTRS

ENUM = st.integers(-(2**31), 2**31 - 1)
U32 = st.integers(0, 2**32 - 1)
U64 = st.integers(0, 2**64 - 1)
I64 = st.integers(-(2**63), 2**63 - 1)
NAME = st.binary(max_size=300)
CRED = st.builds(ops.Cred, U32, U32, st.just(()), st.just(True)) | st.builds(
    ops.Cred, U32, U32, st.lists(U32, max_size=5).map(tuple), st.just(False)
)

CHECKED = st.builds(ops.OwnerCheck, st.none() | U32, st.none() | U32, st.booleans())
#: One strategy per op and the fields of its message, in the order of the dataclass.
OPS = {
    "create": (
        ops.Create,
        {"parent": U64, "name": NAME, "mode": U32, "umask": U32, "exclusive": st.booleans(), "cred": CRED, "ino": U64},
    ),
    "mkdir": (ops.MkDir, {"parent": U64, "name": NAME, "mode": U32, "umask": U32, "cred": CRED, "ino": U64}),
    "mknod": (ops.MkNod, {"parent": U64, "name": NAME, "mode": U32, "umask": U32, "rdev": U32, "cred": CRED, "ino": U64}),
    "symlink": (ops.SymLink, {"parent": U64, "name": NAME, "target": NAME, "cred": CRED, "ino": U64}),
    "link": (ops.Link, {"ino": U64, "parent": U64, "name": NAME, "cred": CRED}),
    "unlink": (ops.Unlink, {"parent": U64, "name": NAME, "cred": CRED}),
    "rmdir": (ops.RmDir, {"parent": U64, "name": NAME, "cred": CRED}),
    "rename": (ops.Rename, {"parent": U64, "name": NAME, "parent2": U64, "name2": NAME, "flags": U32, "cred": CRED}),
    "setattr": (
        ops.SetAttr,
        {"ino": U64, "valid": U32, "mode": U32, "uid": U32, "gid": U32, "size": U64}
        | {"atime_ns": I64, "mtime_ns": I64, "ctime_ns": I64, "cred": CRED, "checked": CHECKED},
    ),
    "setxattr": (ops.SetXattr, {"ino": U64, "name": NAME, "value": NAME, "flags": U32, "cred": CRED, "checked": CHECKED}),
    "removexattr": (ops.RemoveXattr, {"ino": U64, "name": NAME, "cred": CRED, "checked": CHECKED}),
    "allocate_ids": (ops.AllocateIds, {"kind": ENUM, "count": U32, "returned": st.lists(U64, max_size=5).map(tuple)}),
    "finish_deletes": (ops.FinishDeletes, {"slices": st.lists(U64, max_size=5).map(tuple)}),
    "set_lock": (
        ops.SetLock,
        {"ino": U64, "owner": U64, "kind": ENUM, "type": U32, "first": U64, "last": U64, "pid": U32, "wait": st.booleans()},
    ),
    "settle": (ops.Settle, {"ticket": NAME, "errno": U32, "detail": st.text(max_size=20)}),
    "cancel_lock": (ops.CancelLock, {"seq": U64}),
    "fallocate": (ops.Fallocate, {"ino": U64, "mode": U32, "offset": U64, "length": U64, "kill_priv": st.booleans()}),
    "copy_range": (
        ops.CopyRange,
        {"ino": U64, "offset": U64, "ino2": U64, "offset2": U64, "length": U64, "kill_priv": st.booleans()},
    ),
    "tmpfile": (ops.TmpFile, {"parent": U64, "mode": U32, "umask": U32, "cred": CRED, "ino": U64}),
    "note_reads": (
        ops.NoteReads,
        {"inodes": st.lists(U64, max_size=5).map(tuple), "atime_ns": I64, "used": st.lists(U64, max_size=5).map(tuple)},
    ),
    "set_flags": (ops.SetFlags, {"ino": U64, "flags": U32, "cred": CRED}),
    "clone": (ops.Clone, {"ino": U64, "parent": U64, "name": NAME, "cred": CRED}),
    "create_snapshot": (ops.CreateSnapshot, {"ino": U64, "name": NAME, "cred": CRED, "path": NAME, "scope": ENUM}),
    "delete_snapshot": (ops.DeleteSnapshot, {"volume": U32, "number": U64, "cred": CRED}),
    "schedule_snapshots": (
        ops.ScheduleSnapshots,
        {"volume": U32, "ino": U64, "hourly": U32, "daily": U32, "weekly": U32, "cred": CRED},
    ),
    "hold_snapshot": (
        ops.HoldSnapshot,
        {"volume": U32, "number": U64, "hold": st.text(max_size=9), "release": st.booleans(), "cred": CRED},
    ),
}
PLACES = st.lists(st.tuples(U32, U32), max_size=5).map(tuple)
COMPACT = st.builds(ops.CompactChunk, U64, U32, U64, PLACES, st.binary(max_size=32))
SLICE = st.builds(ops.NewSlice, U32, U32, U64, U32, U32, U32, st.binary(max_size=20), st.booleans())
COMMIT = st.builds(ops.CommitSlices, U64, st.lists(SLICE, max_size=4).map(tuple), I64, *[st.booleans()] * 3)
COPIES = st.lists(st.builds(CopiedRange, U64, U32, U32, U32), max_size=3).map(tuple)
REPACK = st.builds(ops.Repack, U64, U32, COPIES, st.lists(st.tuples(U64, U32), max_size=3).map(tuple))


@st.composite
def client_ops(draw):
    if draw(st.booleans()):
        op = draw(COMMIT)
        request = meta_pb2.Request(id=1)
        commit = request.commit_slices
        commit.ino, commit.mtime_ns, commit.kill_priv, commit.append = op.ino, op.mtime_ns, op.kill_priv, op.append
        commit.spills = op.spills
        commit.SetInParent()
        for s in op.slices:
            commit.slices.add(
                chunk=s.chunk, pos=s.pos, slice=s.slice, size=s.size, off=s.off, len=s.length, data=s.data, joins=s.joins
            )
        return "commit_slices", request, op
    if draw(st.booleans()):
        op = draw(COMPACT)
        body = meta_pb2.CompactChunk(ino=op.ino, chunk=op.chunk, slice=op.slice, digest=op.digest)
        body.pos.extend(pos for pos, _ in op.ranges)
        body.len.extend(length for _, length in op.ranges)
        return "compact_chunk", meta_pb2.Request(id=1, compact_chunk=body), op
    if not draw(st.integers(0, 7)):
        op = draw(REPACK)
        body = meta_pb2.Repack(slice=op.slice, size=op.size)
        body.copies.extend(meta_pb2.CopiedRange(slice=c.slice, off=c.off, len=c.length, to=c.to) for c in op.copies)
        body.inodes.extend(ino for ino, _ in op.chunks)
        body.chunks.extend(index for _, index in op.chunks)
        return "repack", meta_pb2.Request(id=1, repack=body), op
    kind = draw(st.sampled_from(sorted(OPS)))
    cls, fields = OPS[kind]
    values = {name: draw(strategy) for name, strategy in fields.items()}
    message_fields = dict(values)
    if "cred" in message_fields:
        cred = message_fields["cred"]
        message_fields["cred"] = meta_pb2.Cred(uid=cred.uid, gid=cred.gid, groups=cred.groups, skip_checks=cred.skip_checks)
    if check := message_fields.get("checked"):
        message_fields["checked"] = meta_pb2.OwnerCheck(uid=check.uid, gid=check.gid, clears_setgid=check.clears_setgid)
    body = type(getattr(meta_pb2.Request(), kind))(**message_fields)
    return kind, meta_pb2.Request(id=1, **{kind: body}), cls(**values)


INODE = st.builds(
    lambda mode, uid, size, atime_ns, flags: Inode(
        Ino(0), mode, uid, 5, 1, size, 1, 0, 0, 0, 0, atime_ns, 0, 0, 0, 0, 0, flags=flags
    ),
    st.sampled_from([0o040755, 0o100644, 0o120777, 0o010600]),
    *(U32, U64, I64, U32),
)
PAIRS = st.lists(st.tuples(U32, st.binary(max_size=9)), max_size=3).map(tuple)
PIECE = st.builds(
    ClonePiece,
    *(U64, U64, NAME, st.none() | INODE, NAME, NAME, NAME),
    st.lists(st.tuples(NAME, NAME), max_size=3).map(tuple),
    PAIRS,
)
SERVICE_OPS = st.one_of(
    st.builds(ops.GrowClone, U64, U64, U32, U64, U64, st.lists(PIECE, max_size=3).map(tuple)),
    st.just(ops.ChangeClasses(1, "Cool", (2,), (3,), (b"C",), (4,), ("Hot",), (5,))),
    st.builds(ops.DropClone, U64, U64),
    st.builds(ops.ExpireReceipts, U32, U32),
    st.builds(ops.SetClaims, U64, st.tuples(U64), st.tuples(U64, U64)),
    st.builds(ops.NoteSession, U64, U32, U32),
    st.builds(ops.NoteLostChanges, U32, U64, st.text(max_size=8), st.tuples(U64, U64)),
    st.builds(ops.TrimLostChanges, U32, U64, st.booleans()),
    st.builds(ops.Recharge, U64),
    st.builds(ops.CountRemoved, U64, st.booleans()),
    st.builds(ops.NoteTenant, U64),
    st.just(ops.RecordWays()),
    st.just(ops.SkipNumbers(1 << 40, is_fork=True)),
    st.just(ops.RaiseFormat(formats.NEWEST)),
    st.just(ops.LeaveVolume(1, 5, 2, 1 << 60, 3, (b"I1", b"I2"), "why")),
    st.just(ops.ReceiveVolume(1, 2, "vol", 2, 3, 1 << 60, 4, (b"I1",), (b"",), (b"I2",), "one", "other")),
    st.just(ops.RaiseNumbers((1, 2, 1 << 50), 7)),
    st.just(ops.SetGroup(2, ("n1", "n2"), "founder", True)),
    st.just(ops.SetPolicy(Ino(5), "exempt")),
    st.just(ops.Expire(Ino(5), b"f", "remove keep=1", (3, 4), (1, 5), b"digest", 2, (7,))),
    st.just(ops.SetPlace("vol", 2, 3, 1, 4)),
    st.just(ops.SetJunction(Ino(5), b"j", "other")),
    st.just(ops.JoinCatalog(2, (5, 1 << 50))),
    st.builds(ops.AddGrant, st.text(max_size=20)),
    st.builds(ops.RevokeToken, st.text(max_size=65), st.integers(0, 2**63), st.integers(0, 2**36)),
    st.builds(ops.RevokeGrant, st.text(max_size=20), st.text(max_size=9), st.text(max_size=9), NAME),
    st.builds(ops.OpenSession, U64, U64, st.binary(max_size=40), st.text(max_size=20)),
    st.builds(ops.CloseSession, U64, st.booleans()),
    st.builds(ops.CreateVolume, st.text(max_size=20), st.text(max_size=20), U32, U32, U32),
    st.builds(ops.DestroyVolume, U64, U32),
    st.builds(ops.SetVolume, U64, st.text(max_size=20)),
    st.builds(ops.Reap, st.lists(U64, max_size=5).map(tuple), U32),
    st.builds(
        ops.EndMirror,
        *(st.text(max_size=20), st.text(max_size=20), U64, st.binary(max_size=16), st.text(max_size=20), st.booleans()),
        st.lists(st.text(max_size=9), max_size=3).map(tuple),
    ),
    st.builds(ops.NoteMirror, st.text(max_size=20), st.text(max_size=20), U64, st.integers(0, 2**62)),
    st.builds(ops.SetBackups, st.text(max_size=20), st.text(max_size=20), st.binary(max_size=32), I64),
    st.builds(ops.NoteLag, st.text(max_size=20), st.integers(0, 2**62), st.booleans()),
    st.builds(ops.ReleaseDeletions, U32),
    st.builds(ops.NoteRehearsal, *[st.text(max_size=20)] * 3, U32),
    st.builds(ops.ForgetMirror, st.text(max_size=20)),
    st.builds(ops.Fence, U64, st.text(max_size=20), st.text(max_size=20), U64, st.binary(max_size=16), st.text(max_size=20)),
    st.builds(
        lambda cluster, index, digest: ops.TurnMirror(cluster, "h:1", digest, b"", ops.Entry(index, 0, ())),
        *(st.text(max_size=20), U64, st.binary(max_size=16)),
    ),
    st.builds(ops.MirrorSource, st.text(max_size=20), st.text(max_size=20), st.text(max_size=20)),
    st.builds(ops.MirrorStore, st.text(max_size=20), U64, I64, st.lists(st.text(max_size=9), max_size=3).map(tuple)),
    st.builds(ops.FinishDeletes, st.lists(U64, max_size=5).map(tuple)),
    st.builds(
        ops.BeginLoad,
        *(st.text(max_size=20), st.text(max_size=20), st.text(max_size=20), U64),
        st.lists(st.builds(LoadOrigin, U32, st.text(max_size=20), st.booleans(), U64, st.text(max_size=20)), max_size=3).map(
            tuple
        ),
    ),
    st.builds(ops.FinishLoad, U64, U64, U64),
)


def test_a_decoder_requires_the_same_fields_in_message_and_operation():
    with pytest.raises(TypeError, match="different fields"):
        wire.copying_decoder(ops.Unlink, meta_pb2.RmDir.DESCRIPTOR)


def test_an_operation_declaration_requires_every_fact():
    facts = ops.Unlink.declared._asdict() | {"kind": "other"}
    for missing in facts.keys() - {"fallback"}:
        with pytest.raises(TypeError, match=missing):
            operation(**{name: fact for name, fact in facts.items() if name != missing})


@pytest.mark.parametrize("checked", [ops.UNCHECKED, ops.OwnerCheck(0, None), ops.OwnerCheck(None, 7, True)])
def test_the_log_keeps_the_credentials_and_the_owner_check_of_a_service_operation(checked):
    op, item = ops.RemoveXattr(Ino(5), b"user.a", ops.Cred(1, 2, (3, 4)), checked), raft_pb2.Item()
    log_format.encode_service_op(item, op)
    assert wire.decode_change(item.client)[0] == op


def test_every_message_has_an_operation():
    change_kinds = {field.name for field in meta_pb2.Request.DESCRIPTOR.oneofs_by_name["op"].fields} - {
        *QUERIES,
        "await_acknowledged",
    }
    assert change_kinds == set(wire.CHANGES) == set(OPS) | {"commit_slices", "create_file", "run", "compact_chunk", "repack"}
    assert {field.name for field in raft_pb2.Item.DESCRIPTOR.oneofs_by_name["op"].fields} == {"client", *log_format.READERS}
    client_types = {type(row.decode(getattr(meta_pb2.Request(), kind))) for kind, row in wire.CHANGES.items()}
    service_types = {OPERATIONS[kind] for kind in log_format.READERS}
    assert set(machine.OPS) == client_types | service_types
    assert client_types <= set(cache_interest.INVALIDATIONS)


@pytest.mark.full
@given(client_ops())
def test_a_request_decodes_to_its_op(sample):
    kind, request, op = sample
    parsed_request = meta_pb2.Request.FromString(request.SerializeToString())
    assert parsed_request.WhichOneof("op") == kind
    assert wire.CHANGES[kind].decode(getattr(parsed_request, kind)) == op


@pytest.mark.full
@settings(max_examples=50)
@given(st.lists(st.tuples(U64, U64, U64, client_ops() | SERVICE_OPS), max_size=5), I64)
def test_a_log_entry_replays_as_it_was_proposed(samples, now_ns):
    batch = []
    for session, seq, acked, sample in samples:
        _, request, op = sample if isinstance(sample, tuple) else (None, None, sample)
        batch.append((ops.Item(session, seq, acked, op), request and request.SerializeToString(), None))
    entry = log_format.decode_entry(9, log_format.encode_payload(now_ns, batch))
    assert entry == ops.Entry(9, now_ns, tuple(item for item, _, _ in batch))


@given(st.binary(max_size=200))
def test_arbitrary_bytes_decode_as_a_frame_or_raise_frame_error(raw):
    try:
        requests = list(map(wire.decode_request, wire.decode_frame(raw).requests))
    except wire.FrameError:
        return
    for request in requests:
        kind = request.WhichOneof("op")
        if kind in wire.CHANGES:
            wire.CHANGES[kind].decode(getattr(request, kind))


@given(st.binary(max_size=100))
def test_arbitrary_bytes_decode_as_an_entry_or_raise_corrupt_state(raw):
    try:
        log_format.decode_entry(1, raw)
    except CorruptState:
        return


def inode(**fields) -> Inode:
    numbers = dict.fromkeys(Inode._fields, 0)
    return Inode(**(numbers | {"ino": Ino(7), "mode": 0o100644, "nlink": 1} | fields))


@given(atime=I64, allocated=st.integers(0, 2**57), ino=U64, xattr_list=st.integers(0, 65536))
def test_encoded_attributes_keep_their_values(atime, allocated, ino, xattr_list):
    raw = wire.encode_attr(inode(ino=ino, atime_ns=atime, allocated=allocated, size=12345, xattr_list=xattr_list))
    fields = ATTR.unpack_from(raw)
    assert fields[0] == ino
    assert fields[1] == 12345
    assert fields[2] == -(-allocated // 4096) * 8
    assert 0 <= fields[6] < 10**9
    assert fields[3] * 10**9 + fields[6] == atime
    assert (fields[20] & NO_XATTRS == 0) == (xattr_list > 0)


def test_encode_result_sets_only_the_fields_that_the_result_has():
    frame = meta_pb2.ServerFrame()
    a, b = inode(ino=3), inode(ino=4)
    wire.encode_result(frame, 1, "create", ops.Result(inode=a, parent=b, existed=True))
    wire.encode_result(frame, 2, "rename", ops.Result(inode=a, parent=b, parent2=b, other=a))
    wire.encode_result(frame, 3, "allocate_ids", ops.Result(first=10, count=5))
    wire.encode_result(frame, 4, "mkdir", ops.Result(errno=errno.EEXIST, detail="caf\udce9"))
    create, rename, allocate, mkdir = frame.responses
    assert (create.attr, create.parent_attr, create.existed) == (wire.encode_attr(a), wire.encode_attr(b), True)
    assert (rename.parent2_attr, rename.other_attr, rename.existed) == (wire.encode_attr(b), wire.encode_attr(a), False)
    assert (allocate.first_id, allocate.id_count, allocate.attr) == (10, 5, b"")
    assert (mkdir.id, mkdir.errno, mkdir.detail) == (4, errno.EEXIST, "caf\\udce9")


@pytest.mark.parametrize(
    ("kind", "body", "expected"),
    [
        ("create", meta_pb2.Create(name=b"x" * 4097), errno.ENAMETOOLONG),
        ("rename", meta_pb2.Rename(name=b"x", name2=b"x" * 4097), errno.ENAMETOOLONG),
        ("setxattr", meta_pb2.SetXattr(name=b"user.x", value=bytes(65537)), errno.E2BIG),
        ("setxattr", meta_pb2.SetXattr(name=b"x" * 256), errno.ERANGE),
        ("removexattr", meta_pb2.RemoveXattr(name=b"x" * 256), errno.ERANGE),
        ("create_snapshot", meta_pb2.CreateSnapshot(period="x" * 33), errno.EINVAL),
        ("create_snapshot", meta_pb2.CreateSnapshot(path=b"/" * 4096, period="x"), errno.ENAMETOOLONG),
        ("compact_chunk", meta_pb2.CompactChunk(proof=bytes(33)), errno.EINVAL),
        ("unlink", meta_pb2.Unlink(name=b"x", cred=meta_pb2.Cred(groups=[1] * 65537)), errno.EINVAL),
        (
            "commit_slices",
            meta_pb2.CommitSlices(slices=[meta_pb2.NewSlice(len=(64 << 10) + 1, data=bytes((64 << 10) + 1))]),
            errno.EINVAL,
        ),
    ],
)
def test_operations_that_are_too_large_do_not_enter_the_log(kind, body, expected):
    with pytest.raises(FsError) as refused:
        wire.accept(meta_pb2.Request(**{kind: body}), kind)
    assert refused.value.errno == expected


def test_requests_exactly_at_the_size_limits_are_accepted():
    wire.accept(meta_pb2.Request(create=meta_pb2.Create(name=b"x" * 4096)), "create")
    wire.accept(meta_pb2.Request(setxattr=meta_pb2.SetXattr(name=b"a" * 255, value=bytes(65536))), "setxattr")


def test_protobuf_enums_match_the_values_in_the_core() -> None:
    for core_enum, proto_enum in (
        (PlaceAction, raft_pb2.SetPlace.Action),
        (Leave, raft_pb2.LeaveVolume.Step),
        (Receive, raft_pb2.ReceiveVolume.Step),
    ):
        assert all(proto_enum.Value(member.name) == member for member in core_enum)
    assert all(meta_pb2.SnapshotScope.Value(f"SNAPSHOT_SCOPE_{scope.name}") == scope for scope in Scope)
    assert all(getattr(ops, f"QUOTA_{name}") == number for name, number in raft_pb2.SetQuota.Kind.items())
    assert (meta_pb2.ID_KIND_INODE, meta_pb2.ID_KIND_SLICE) == (ops.INODE_IDS, ops.SLICE_IDS)
    assert (meta_pb2.LOCK_KIND_RECORD, meta_pb2.LOCK_KIND_FLOCK) == (ops.LOCK_RECORD, ops.LOCK_FLOCK)


def test_a_link_refusal_decodes_as_an_empty_link_frame() -> None:
    assert meta_pb2.ServerFrame.END_FIELD_NUMBER not in link_pb2.LinkFrame.DESCRIPTOR.fields_by_number
