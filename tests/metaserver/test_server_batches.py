"""CreateFiles behind real streams: everything that follows single changes follows each file of a batch."""

from __future__ import annotations

import errno
import time
from pathlib import Path
from typing import Any

from stream_peer import Peer, channel, ino_of

from keelfs.core import entry as ops
from keelfs.protos import changelog_pb2, changelog_pb2_grpc
from keelfs.protos import meta_pb2 as pb
from tests.metaserver.leased_scene import scene


async def batch(peer: Peer, *parents: int, **fields: Any) -> pb.CreateFiles:
    """A file `new` in each directory. They share a pack."""
    ino = (await peer.change(allocate_ids=pb.AllocateIds(kind=ops.INODE_IDS, count=len(parents)))).first
    pack = (await peer.change(allocate_ids=pb.AllocateIds(kind=ops.SLICE_IDS, count=1))).first
    made = pb.CreateFiles()
    for at, parent in enumerate(parents):
        data = pb.NewSlice(slice=pack, size=9, off=3 * at, len=3, joins=at > 0)
        made.files.add(parent=parent, name=b"new", ino=ino + at, mode=0o644, data=data, **fields)
    return made


async def journaled(peer: Peer, files: pb.CreateFiles) -> pb.Response:
    peer.seq += 1
    (answer,) = await peer.ask([pb.Request(seq=peer.seq, at_ns=time.time_ns(), create_files=files)])
    return answer


async def test_other_mounts_hear_of_each_name_that_no_lease_covers(tmp_path: Path) -> None:
    async with scene(tmp_path) as one:
        assert (await one.theirs.lookup(b"new", one.other)).errno == errno.ENOENT
        files = await batch(one.mine, one.other, one.leased)
        assert ino_of(await journaled(one.mine, files)) == files.files[1].ino
        await one.theirs.until(lambda: any(b"new" in note.SerializeToString() for note in one.theirs.notes))
        assert ino_of(await one.theirs.lookup(b"new", one.other)) == files.files[0].ino


async def test_the_author_hears_of_changes_in_each_directory_of_its_batch(tmp_path: Path) -> None:
    async with scene(tmp_path) as one:
        assert not (await journaled(one.mine, await batch(one.mine, one.other, one.leased))).errno
        assert not (await one.theirs.unlink(b"new", one.other)).errno
        assert any(b"new" in note.SerializeToString() for note in one.mine.notes)


async def test_a_batch_recalls_the_lease_on_any_of_its_directories(tmp_path: Path) -> None:
    async with scene(tmp_path) as one:
        files = await batch(one.theirs, one.other, one.leased, one.theirs.root)
        assert (await journaled(one.theirs, files)).errno == errno.EAGAIN
        assert (await one.theirs.change(create_files=files)).count == 3
        assert one.mine.recalled == [one.leased]


async def test_the_changelog_shows_each_file_with_its_path_and_a_position_of_its_own(tmp_path: Path) -> None:
    async with scene(tmp_path) as one:
        files = await batch(one.mine, one.other, one.leased)
        files.files[1].chmod = 0o600
        assert not (await journaled(one.mine, files)).errno
        assert not (await one.mine.change(seq=one.mine.seq, create_files=files)).errno
        assert (await journaled(one.mine, files)).errno
        async with channel(one.harness.admin, None) as admin:
            watch = changelog_pb2_grpc.ChangelogStub(admin).Watch(changelog_pb2.WatchRequest(once=True, done=True))
            changes = [change async for told in watch for change in told.changes]
    assert [(change.item, change.op, change.path) for change in changes[-5:]] == [
        (0, "create", b"/other/new"),
        (1, "commit_slices", b"/other/new"),
        (2, "create", b"/leased/new"),
        (3, "commit_slices", b"/leased/new"),
        (4, "setattr", b"/leased/new"),
    ]


async def test_a_batch_that_is_too_large_or_names_snapshots_is_refused(tmp_path: Path) -> None:
    async with scene(tmp_path) as one:
        peer = one.theirs
        for files in ([pb.NewFile()] * 257, [pb.NewFile(name=bytes(2 << 20))]):
            assert (await peer.change(create_files=pb.CreateFiles(files=files))).errno == errno.E2BIG
        padded = await batch(peer, one.other)
        padded.files[0].data.data = bytes(9)
        assert (await peer.change(create_files=padded)).errno == errno.EINVAL
        assert not (await peer.change(create_snapshot=pb.CreateSnapshot(ino=one.other, name=b"s"))).errno
        hiding = await batch(peer, one.other)
        hiding.files[0].name = b".snapshots"
        assert (await peer.change(create_files=hiding)).errno == errno.EEXIST
