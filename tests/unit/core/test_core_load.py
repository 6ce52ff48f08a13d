"""Loading a dump step by step: an inconsistent batch is refused as a whole, and a repeated batch changes nothing."""

from __future__ import annotations

import errno
import json
import struct

import pytest

from keelfs.core import codec, invariants, keys, reads
from keelfs.core import entry as e
from keelfs.core.cluster.forks import APART
from keelfs.core.data import digests, extents
from keelfs.core.inode.inode_flags import NOATIME, TRASH, TRASHED
from keelfs.core.loaded import LoadedChunk, LoadedNode, LoadedOwner, LoadOrigin
from keelfs.core.model import (
    CHUNK_BYTES,
    FILE_SIZE_MAX,
    ORIGIN_SHIFT,
    ORIGINS_MAX,
    SYMLINK_MAX,
    XATTR_VALUE_MAX,
    ZEROS,
    Inode,
    Limits,
)
from keelfs.core.numbers import counter
from keelfs.core.ops import begin_load, load_nodes
from keelfs.core.repair.plan import plan
from keelfs.core.repair.steps import steps
from keelfs.core.tree import trash
from keelfs.metaserver.replica import log_format
from keelfs.protos.dump_pb2 import Batch, Chunk, Inline, Node, Owner, Xattr
from keelfs.protos.dump_pb2 import Limits as DumpLimits
from tests.kit import acl_text
from tests.kit.core.core_world import World
from tests.unit.core.dump_and_load import check_reload

ROOT = Node(mode=0o40755)
DIR = Node(name=b"d", mode=0o40755)
INLINE = 1 << 31
ACL = acl_text.to_bytes("u::rw-,u:7:r--,g::r--,m::r--,o::r--")


def extent(pos: int = 0, length: int = 5, number: int = 7, off: int = 0, size: int = 5) -> bytes:
    return struct.pack(">IIQII", pos, length, number, off, size)


def run(index: int, before: int) -> Chunk:
    return Chunk(index=index, extents=extents.run(before)[1:])


def file(name: bytes = b"f", size: int = 5, **fields: object) -> Node:
    return Node(name=name, mode=0o100644, size=size, **fields)  # type: ignore[arg-type]


def start_load(nodes_max: int = 10) -> tuple[World, int]:
    world = World()
    result = world.serve(e.BeginLoad("new", "{}", "d1", nodes_max, (LoadOrigin(0, "old", False, 99, "f00d"),)))
    assert not result.errno, result
    return world, result.first


def put(world: World, volume: int, batch: int, *nodes: Node, owners: tuple[Owner, ...] = ()) -> e.Result:
    return world.serve(log_format.load_nodes(volume, batch, Batch(nodes=nodes, owners=owners).SerializeToString()))


BAD = {
    "a file as the root": [Node(mode=0o100644)],
    "no type": [ROOT, Node(name=b"x", mode=0o644)],
    "an unknown type": [ROOT, Node(name=b"x", mode=0o30644)],
    "no name": [ROOT, Node(mode=0o100644)],
    "a slash": [ROOT, file(b"a/b")],
    "dots": [ROOT, file(b"..")],
    "a long name": [ROOT, file(b"x" * 256)],
    "the same name twice": [ROOT, file(), file()],
    "a directory that comes later": [ROOT, file(parent=2), DIR],
    "a file as a directory": [ROOT, file(), file(b"g", parent=1)],
    "itself as its directory": [ROOT, Node(name=b"d", mode=0o40755, parent=1)],
    "another name of what is not there": [ROOT, Node(name=b"x", link=5)],
    "another name of a directory": [ROOT, DIR, Node(name=b"x", link=1)],
    "more of a directory": [ROOT, DIR, Node(continues=1)],
    "too many nodes": [ROOT, *[file(b"%d" % number) for number in range(10)]],
    "a link to nowhere": [ROOT, Node(name=b"l", mode=0o120777)],
    "half an extent": [ROOT, file(chunks=[Chunk(extents=extent()[:-1])])],
    "no extent": [ROOT, file(chunks=[Chunk()])],
    "an empty extent": [ROOT, file(chunks=[Chunk(extents=extent(length=0))])],
    "extents out of order": [ROOT, file(size=20, chunks=[Chunk(extents=extent(pos=9) + extent())])],
    "an extent beyond the end": [ROOT, file(size=4, chunks=[Chunk(extents=extent())])],
    "more than the slice has": [ROOT, file(chunks=[Chunk(extents=extent(off=1))])],
    "slice 0": [ROOT, file(chunks=[Chunk(extents=extent(number=0))])],
    "a slice from nowhere": [ROOT, file(chunks=[Chunk(extents=extent(number=3 << ORIGIN_SHIFT | 1))])],
    "a chunk twice": [ROOT, file(chunks=[Chunk(extents=extent()), Chunk(extents=extent(number=8))])],
    "a run from before the start": [ROOT, file(chunks=[run(1, 2)])],
    "a run over another chunk": [ROOT, file(chunks=[Chunk(extents=extent()), run(2, 2)])],
    "a run over an earlier chunk": [ROOT, file(chunks=[Chunk(extents=extent())]), Node(continues=1, chunks=[run(2, 2)])],
    "inline bytes that are missing": [ROOT, file(chunks=[Chunk(extents=extent(size=5 | INLINE))])],
    "inline bytes of another size": [
        ROOT,
        file(chunks=[Chunk(extents=extent(size=5 | INLINE))], inline=[Inline(slice=7, data=b"1234")]),
    ],
    "bytes that nobody wants": [ROOT, file(inline=[Inline(slice=7, data=b"12345")])],
    "an attribute twice": [ROOT, file(xattrs=[Xattr(name=b"user.a"), Xattr(name=b"user.a")])],
    "an attribute without a namespace": [ROOT, file(xattrs=[Xattr(name=b"a")])],
    "an ACL that is none": [ROOT, file(acl=b"x")],
    "more of a FIFO": [ROOT, Node(name=b"p", mode=0o10644), Node(continues=1)],
    "more of a file after its second name": [ROOT, file(), Node(name=b"x", link=1), Node(continues=1)],
    "another name of the next node": [ROOT, Node(name=b"x", link=1)],
    "a file that is too large": [ROOT, file(size=FILE_SIZE_MAX + 1)],
    "an extent beyond the end of a later chunk": [ROOT, file(size=CHUNK_BYTES + 4, chunks=[Chunk(index=1, extents=extent())])],
    "zeros with a size": [ROOT, file(chunks=[Chunk(extents=extent(number=ZEROS))])],
    "zeros beyond their chunk": [ROOT, file(chunks=[Chunk(extents=extent(pos=CHUNK_BYTES - 1, number=ZEROS, size=0))])],
    "a run that is no whole chunk": [ROOT, file(chunks=[Chunk(index=5, extents=extent(number=ZEROS, off=1, size=0))])],
    "an ACL as an attribute": [ROOT, file(xattrs=[Xattr(name=acl_text.ACCESS.encode(), value=ACL)])],
    "an ACL that contradicts the mode": [ROOT, Node(name=b"f", mode=0o100600, acl=ACL)],
    "an ACL of a symbolic link": [ROOT, Node(name=b"l", mode=0o120644, target=b"f", acl=ACL)],
    "a default ACL of a FIFO": [ROOT, Node(name=b"p", mode=0o10644, default_acl=ACL)],
    "limits that cannot be": [ROOT, Node(name=b"d", mode=0o40755, limits=DumpLimits(bytes=1, soft_bytes=2))],
}


@pytest.mark.parametrize("defect", BAD)
def test_an_invalid_dump_batch_is_refused_without_side_effects(defect: str) -> None:
    world, volume = start_load()
    refused = put(world, volume, 0, *BAD[defect])
    assert refused.errno in errno.errorcode, refused
    assert invariants.check(world.txn) == []
    assert put(world, volume, 0, ROOT, file()).count == 1  # the refused batch has left no trace


def test_a_dump_with_invalid_owner_limits_is_refused() -> None:
    world, volume = start_load()
    assert (
        put(world, volume, 0, ROOT, owners=(Owner(number=1, limits=DumpLimits(inodes=1, soft_inodes=2)),)).errno == errno.EINVAL
    )


def test_a_load_refuses_an_out_of_order_batch_and_ignores_a_repeated_batch() -> None:
    world, volume = start_load()
    assert put(world, volume, 1, ROOT).errno == errno.EINVAL
    assert put(world, volume, 0, ROOT, file()).count == 1
    assert put(world, volume, 0, ROOT, file()).count == 1
    assert put(world, volume, 0, ROOT, file(b"other")).count == 1
    assert [entry.name for entry in reads.readdir(world.txn, reads.volume_by_name(world.txn, "new").root, 0, 9).entries] == [
        b"f"
    ]


def test_a_volume_accepts_no_sessions_until_its_load_is_finished() -> None:
    world, volume = start_load()
    root = reads.volume_by_name(world.txn, "new").root
    put(world, volume, 0, ROOT, file())
    assert world.serve(e.OpenSession(volume, root, b"", "")).errno == errno.ENOENT
    assert world.serve(e.FinishLoad(volume, 1, 3)).errno == errno.EINVAL
    assert world.serve(e.FinishLoad(volume, 2, 2)).errno == errno.EINVAL
    assert not world.serve(e.FinishLoad(volume, 1, 2)).errno
    assert not world.serve(e.FinishLoad(volume, 1, 2)).errno
    assert world.serve(e.OpenSession(volume, root, b"", "")).first
    assert put(world, volume, 1, file(b"late")).errno == errno.ENOENT


def test_a_load_resumes_only_with_the_same_dump() -> None:
    world, volume = start_load()
    put(world, volume, 0, ROOT)
    resumed = world.serve(e.BeginLoad("new", "{}", "d1", 10, ()))
    assert (resumed.first, resumed.count) == (volume, 1)
    assert world.serve(e.BeginLoad("new", "{}", "d2", 10, ())).errno == errno.EEXIST
    assert world.serve(e.BeginLoad("vol", "{}", "d1", 10, ())).errno == errno.EEXIST


@pytest.mark.parametrize("stage", ["begun", "finished", "destroyed"])
def test_a_repair_raises_lost_counters_above_the_numbers_of_a_load(stage: str) -> None:
    world, volume = start_load()
    expected = {key: counter(world.txn, key) for key in (keys.NEXT_INO, keys.NEXT_ORIGIN)}
    expected[keys.NEXT_INO] += APART
    if stage != "begun":
        del expected[keys.NEXT_INO]  # the reservation ends with the load
        assert not put(world, volume, 0, ROOT, file(chunks=[Chunk(extents=extent()), run(1, 0)])).errno
        assert not world.serve(e.FinishLoad(volume, 1, 2)).errno
    while stage == "destroyed" and world.serve(e.DestroyVolume(volume, 2)).count:
        pass
    for key in expected:
        world.txn.delete(key)
    for op in steps(plan(world.txn).changes):
        assert not world.serve(op).errno
    assert {key: counter(world.txn, key) for key in expected} == expected
    assert invariants.check(world.txn) == []


def test_a_partially_loaded_volume_can_be_destroyed() -> None:
    world, volume = start_load()
    shared = Chunk(extents=extent(), shared_slices=[7])
    nodes = (ROOT, DIR, file(parent=1, chunks=[Chunk(extents=extent())]), file(b"g", chunks=[shared]), Node(name=b"h", link=2))
    assert put(world, volume, 0, *nodes).count == 1
    while world.serve(e.DestroyVolume(volume, 2)).count:
        assert invariants.check(world.txn) == []
    assert invariants.check(world.txn) == []
    assert [slice_.slice for slice_ in reads.pending_deletions(world.txn)] == [1 << ORIGIN_SHIFT | 7]
    assert put(world, volume, 1, file(b"late")).errno == errno.ENOENT


def test_quota_limits_and_defaults_survive_dump_and_load() -> None:
    world = World()
    for kind, number, limits in (
        (e.QUOTA_DIRECTORY, world.root, Limits(1 << 20, 9)),
        (e.QUOTA_USER, 5, Limits(inodes=3)),
        (e.QUOTA_GROUP, 2**32 - 1, Limits(inodes=4)),
    ):
        assert not world.serve(e.SetQuota(world.volume, kind, number, limits)).errno
    world.do(e.Create(world.root, b"f", 0o644, 0, False, e.Cred(5, 6, skip_checks=True)))
    check_reload(world.txn)


def test_a_loaded_trash_entry_with_an_unknown_origin_is_marked_as_gone() -> None:
    world, volume = start_load()
    trash_root = Node(name=b".trash", mode=0o40755, flags=1 << 31 | 0x10)
    hour = Node(name=b"2026-12-18-05", mode=0o40755, parent=1, flags=1 << 31 | 0x10)
    owner = Node(name=b"0", mode=0o40700, parent=2, flags=1 << 31)
    assert put(world, volume, 0, ROOT, trash_root, hour, owner, file(b"4711-4712-f", parent=3)).count == 1
    assert invariants.check(world.txn) == []
    assert not world.serve(e.FinishLoad(volume, 1, 5)).errno
    root = reads.volume_by_name(world.txn, "new").root
    (entry,) = reads.readdir(world.txn, reads.resolve(world.txn, root, b".trash/2026-12-18-05/0").ino, 0, 9).entries
    assert trash.origin_of(entry.name, None) == (trash.GONE | 4711, b"f")


def test_loading_a_dump_refuses_an_unsupported_xattr() -> None:
    world, volume = start_load()
    assert put(world, volume, 0, ROOT, file(xattrs=[Xattr(name=b"system.a", value=b"1")])).errno == errno.EOPNOTSUPP


def test_a_missing_or_inconsistent_load_record_violates_an_invariant() -> None:
    world, volume = start_load()
    del world.txn.data[keys.load(volume)]
    assert [violation.number for violation in invariants.check(world.txn)] == [20]
    world, volume = start_load()
    world.txn.data[keys.NEXT_INO] = codec.encode_counter(5)
    assert {violation.number for violation in invariants.check(world.txn)} == {15}


def test_times_beyond_64_bit_nanoseconds_survive_dump_and_load() -> None:
    world = World()
    for name, far_ns in ((b"late", 2**62 * 10**9 + 7), (b"early", -(2**62) * 10**9)):
        inode = world.inode_of(e.Create(world.root, name, 0o644, 0, True, e.Cred(0, 0, skip_checks=True)))
        valid = e.SetAttrValid.ATIME | e.SetAttrValid.MTIME
        changed = world.inode_of(e.SetAttr(inode.ino, valid, 0, 0, 0, 0, far_ns, -far_ns, 0, e.Cred(0, 0, skip_checks=True)))
        assert (changed.atime_ns, changed.mtime_ns) == (far_ns, -far_ns)
    check_reload(world.txn)


def origins(*numbers: int) -> tuple[LoadOrigin, ...]:
    return tuple([LoadOrigin(number, f"p{number}", False, 99, "f00d") for number in numbers])


@pytest.mark.parametrize(
    ("dump", "nodes_max", "numbers"),
    [
        ("", 1, ()),
        ("d" * 65, 1, ()),
        ("\xe9", 1, ()),
        ("d", 0, ()),
        ("d", begin_load.NODES_MAX + 1, ()),
        ("d", 1, (3, 3)),
        ("d", 1, (ORIGINS_MAX + 1,)),
        ("d", 1, range(begin_load.VOLUME_ORIGINS_MAX + 1)),
    ],
)
def test_a_load_does_not_begin_with_an_invalid_header(dump: str, nodes_max: int, numbers: tuple[int, ...]) -> None:
    assert World().serve(e.BeginLoad("new", "{}", dump, nodes_max, origins(*numbers))).errno == errno.EINVAL


def test_loading_a_dump_renumbers_its_data_origins_and_fails_if_numbers_run_out() -> None:
    world = World()
    volume = world.serve(e.BeginLoad("new", "{}", "d", 2, origins(0, 5))).first
    stored = json.loads(reads.volume_by_name(world.txn, "new").settings_json)["origins"]
    assert {number: origin["prefix"] for number, origin in stored.items()} == {"1": "p0", "2": "p5"}
    put(world, volume, 0, ROOT, file(chunks=[Chunk(extents=extent(number=5 << ORIGIN_SHIFT | 1))]))
    assert reads.read_slices(world.txn, loaded(world, b"f").ino, 0, 1).chunks[0][0].slice == 2 << ORIGIN_SHIFT | 1
    world.txn.put(keys.NEXT_ORIGIN, codec.encode_counter(ORIGINS_MAX - 1))
    assert world.serve(e.BeginLoad("last", "{}", "d", 1, origins(0, 1))).errno == errno.ENOSPC
    assert world.serve(e.BeginLoad("last", "{}", "d", 1, origins(0))).errno == 0


def loaded(world: World, path: bytes) -> Inode:
    assert invariants.check(world.txn) == []
    return reads.resolve(world.txn, reads.volume_by_name(world.txn, "new").root, path)


def test_a_file_can_span_two_batches_when_a_dump_is_loaded() -> None:
    world, volume = start_load()
    put(world, volume, 0, ROOT, file(size=2 * CHUNK_BYTES, chunks=[Chunk(extents=extent())]))
    continuation = Node(continues=1, chunks=[Chunk(index=1, extents=extent(length=9000, number=8, size=9000))])
    assert put(world, volume, 1, continuation).count == 2
    assert loaded(world, b"f").allocated == 9005
    assert put(world, volume, 2, continuation).errno == errno.EINVAL


def test_loading_a_dump_restores_devices_and_hard_links_with_their_owners() -> None:
    world, volume = start_load()
    nodes = [Node(name=b"c", mode=0o20600, rdev=259, uid=7), Node(name=b"p", mode=0o10600, rdev=259, uid=8)]
    nodes += [Node(name=name, mode=0o40755, uid=uid) for name, uid in ((b"d", 7), (b"e", 8))]
    nodes += [Node(name=b"c", parent=parent, link=1) for parent in (3, 4)]
    assert put(world, volume, 0, Node(mode=0o40755, uid=9), *nodes).count == 1
    assert (loaded(world, b"e/c").rdev, loaded(world, b"p").rdev) == (259, 0)


def test_loading_a_dump_restores_the_digests_of_slices() -> None:
    world, volume = start_load()
    chunk = LoadedChunk(0, extent(), (), ((7, bytes(32)),))
    nodes = (LoadedNode(0, b"", 0o40755, *[0] * 7), LoadedNode(0, b"f", 0o100644, 0, 0, 5, 0, 0, 0, 0, (chunk,)))
    assert world.serve(e.LoadNodes(volume, 0, b"", nodes)).count == 1
    assert digests.of_slice(world.txn, 1 << ORIGIN_SHIFT | 7) == bytes(32)


@pytest.mark.parametrize("first_batch", [0, 3])
def test_the_depth_of_a_dump_is_bounded_across_batches(first_batch: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(load_nodes, "_DEPTH_MAX", 4)
    world, volume = start_load()
    levels = [Node(name=b"d", mode=0o40755, parent=parent) for parent in range(5)]
    assert put(world, volume, 0, ROOT, *levels[:first_batch]).count == 1
    assert put(world, volume, 1, *levels[first_batch:]).errno == errno.ENAMETOOLONG
    assert put(world, volume, 1, *levels[first_batch:4]).count == 2


def test_a_load_enforces_the_link_limit_of_directories(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(load_nodes, "LINK_MAX", 3)
    world, volume = start_load()
    assert put(world, volume, 0, ROOT, DIR, Node(name=b"e", mode=0o40755)).errno == errno.EMLINK
    assert put(world, volume, 0, ROOT, DIR).count == 1


@pytest.mark.parametrize(("name", "days"), [(b"f", 3), (b".trash", 0)])
def test_a_loaded_volume_gets_a_trash_unless_the_name_is_taken(name: bytes, days: int) -> None:
    world = World()
    volume = world.serve(e.BeginLoad("new", '{"trash_days":3}', "d", 2, ())).first
    put(world, volume, 0, ROOT, file(name))
    assert world.serve(e.FinishLoad(volume, 1, 2)).inode == loaded(world, b"")
    assert loaded(world, b".trash").is_dir == bool(days)
    assert json.loads(reads.volume(world.txn, volume).settings_json)["trash_days"] == days


def test_values_at_their_limits_are_loaded() -> None:
    world, volume = start_load()
    whole = Chunk(extents=extent(length=CHUNK_BYTES, number=1, size=CHUNK_BYTES))
    chunks = [whole, Chunk(index=1, extents=extent(length=1)), run(2, 0)]
    nodes = [file(size=FILE_SIZE_MAX, chunks=chunks, xattrs=[Xattr(name=b"user.a", value=bytes(XATTR_VALUE_MAX))])]
    nodes += [Node(name=b"%d" % size, mode=0o120777, target=b"x" * size) for size in (1, SYMLINK_MAX)]
    assert put(world, volume, 0, ROOT, *nodes).count == 1
    assert loaded(world, b"f").allocated == 2 * CHUNK_BYTES + 64  # the least that an extent is charged (I10)


def test_a_dump_cannot_mark_its_root_as_the_trash_or_a_live_file_as_removed() -> None:
    world, volume = start_load()
    assert put(world, volume, 0, Node(mode=0o40755, flags=TRASH), file(flags=TRASHED | NOATIME)).count == 1
    assert (loaded(world, b"").flags, loaded(world, b"f").flags) == (0, NOATIME)


@pytest.mark.parametrize(("kind", "number"), [(e.QUOTA_DIRECTORY, 1), (e.QUOTA_USER, 1 << 32)])
def test_a_dump_owner_must_be_a_valid_user_or_group(kind: int, number: int) -> None:
    world, volume = start_load()
    assert world.serve(e.LoadNodes(volume, 0, b"", (), (LoadedOwner(kind, number, None),))).errno == errno.EINVAL
