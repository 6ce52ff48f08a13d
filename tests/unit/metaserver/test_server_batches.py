"""Runs behind real streams: everything that follows single changes follows each step."""

from __future__ import annotations

import errno
import time
from pathlib import Path
from typing import Any

import pytest

from keelfs.core import entry as ops
from keelfs.protos import changelog_pb2, changelog_pb2_grpc
from keelfs.protos import meta_pb2 as pb
from tests.kit.run_messages import files_of, run_of_files
from tests.kit.servers.stream_peer import Peer, channel, ino_of
from tests.unit.metaserver.leased_scene import scene


async def batch(peer: Peer, *parents: int, **fields: Any) -> pb.Run:
    """A file `new` in each directory. They share a pack."""
    ino = (await peer.change(allocate_ids=pb.AllocateIds(kind=ops.INODE_IDS, count=len(parents)))).first_id
    pack = (await peer.change(allocate_ids=pb.AllocateIds(kind=ops.SLICE_IDS, count=1))).first_id
    made = pb.Run()
    for at, parent in enumerate(parents):
        data = pb.NewSlice(slice=pack, size=9, off=3 * at, len=3, joins=at > 0)
        made.steps.add(create_file=pb.CreateFile(parent=parent, name=b"new", ino=ino + at, mode=0o644, data=data, **fields))
    return made


async def journaled(peer: Peer, files: pb.Run) -> pb.Response:
    peer.seq += 1
    (answer,) = await peer.ask([pb.Request(seq=peer.seq, at_ns=time.time_ns(), run=files)])
    return answer


async def test_other_mounts_hear_of_each_name_that_no_lease_covers(tmp_path: Path) -> None:
    async with scene(tmp_path) as one:
        assert (await one.theirs.lookup(b"new", one.other)).errno == errno.ENOENT
        files = await batch(one.mine, one.other, one.leased)
        assert ino_of(await journaled(one.mine, files)) == files_of(files)[1].ino
        await one.theirs.until(lambda: any(b"new" in note.SerializeToString() for note in one.theirs.notes))
        assert ino_of(await one.theirs.lookup(b"new", one.other)) == files_of(files)[0].ino


async def test_the_author_hears_of_changes_in_each_directory_of_its_batch(tmp_path: Path) -> None:
    async with scene(tmp_path) as one:
        assert not (await journaled(one.mine, await batch(one.mine, one.other, one.leased))).errno
        assert not (await one.theirs.unlink(b"new", one.other)).errno
        assert any(b"new" in note.SerializeToString() for note in one.mine.notes)


async def test_a_batch_recalls_the_lease_on_any_of_its_directories(tmp_path: Path) -> None:
    async with scene(tmp_path) as one:
        files = await batch(one.theirs, one.other, one.leased, one.theirs.root)
        assert (await journaled(one.theirs, files)).errno == errno.EAGAIN
        assert ino_of(await one.theirs.change(run=files)) == files_of(files)[2].ino
        assert one.mine.recalled == [one.leased]


async def test_the_changelog_shows_each_file_with_its_path_and_a_position_of_its_own(tmp_path: Path) -> None:
    async with scene(tmp_path) as one:
        files = await batch(one.mine, one.other, one.leased)
        files_of(files)[1].chmod = 0o600
        assert not (await journaled(one.mine, files)).errno
        assert not (await one.mine.change(seq=one.mine.seq, run=files)).errno
        assert (await journaled(one.mine, files)).errno
        async with channel(one.harness.admin, None) as admin:
            watch = changelog_pb2_grpc.ChangelogStub(admin).Watch(changelog_pb2.WatchRequest(once=True, effective_only=True))
            changes = [change async for told in watch for change in told.changes]
    assert [(change.item, change.op, change.path) for change in changes[-5:]] == [
        (0, "create", "/other/new"),
        (1, "commit_slices", "/other/new"),
        (2, "create", "/leased/new"),
        (3, "commit_slices", "/leased/new"),
        (4, "setattr", "/leased/new"),
    ]


async def test_a_batch_that_is_too_large_or_names_snapshots_is_refused(tmp_path: Path) -> None:
    async with scene(tmp_path) as one:
        peer = one.theirs
        for files in ([pb.CreateFile()] * 257, [pb.CreateFile(name=bytes(2 << 20))]):
            assert (await peer.change(run=run_of_files(files))).errno == errno.E2BIG
        padded = await batch(peer, one.other)
        files_of(padded)[0].data.data = bytes(9)
        assert (await peer.change(run=padded)).errno == errno.EINVAL
        assert not (await peer.change(create_snapshot=pb.CreateSnapshot(ino=one.other, name=b"s"))).errno
        hiding = await batch(peer, one.other)
        files_of(hiding)[0].name = b".snapshots"
        assert (await peer.change(run=hiding)).errno == errno.EEXIST


def names(parent: int, ino: int) -> pb.Run:
    """Makes the directory `ino`, renames it, and leaves nothing else."""
    steps = [
        {"mkdir": pb.MkDir(parent=parent, name=b"d", mode=0o755, ino=ino)},
        {"mkdir": pb.MkDir(parent=ino, name=b"e", mode=0o755, ino=ino + 1)},
        {"symlink": pb.SymLink(parent=ino + 1, name=b"s", target=b"t", ino=ino + 2)},
        {"rename": pb.Rename(parent=ino + 1, name=b"s", parent2=ino + 1, name2=b"s")},
        {"unlink": pb.Unlink(parent=ino + 1, name=b"s")},
        {"rmdir": pb.RmDir(parent=ino, name=b"e")},
        {"rename": pb.Rename(parent=parent, name=b"d", parent2=parent, name2=b"kept")},
    ]
    return pb.Run(steps=steps)


async def test_the_changelog_shows_each_step_and_leases_follow_new_directories(tmp_path: Path) -> None:
    async with scene(tmp_path) as one:
        ino = (await one.mine.change(allocate_ids=pb.AllocateIds(kind=ops.INODE_IDS, count=3))).first_id
        assert not (await journaled(one.mine, names(one.leased, ino))).errno
        leases = one.harness.server.leader_state.leases
        assert [leases.get(ino + n) is not None for n in range(2)] == [True, False]
        async with channel(one.harness.admin, None) as admin:
            watch = changelog_pb2_grpc.ChangelogStub(admin).Watch(changelog_pb2.WatchRequest(once=True))
            changes = [change async for told in watch for change in told.changes if change.inode >= ino][-7:]
    assert [(change.op, change.inode - ino, change.path, change.unchanged) for change in changes] == [
        ("mkdir", 0, "/leased/d", False),
        ("mkdir", 1, "/leased/d/e", False),
        ("symlink", 2, "/leased/d/e/s", False),
        ("rename", 2, "/leased/d/e/s", False),  # it changes nothing, but its file is new in this entry
        ("unlink", 2, "/leased/d/e/s", False),
        ("rmdir", 1, "/leased/d/e", False),
        ("rename", 0, "/leased/d", False),
    ]


async def test_other_mounts_hear_of_every_step_before_the_run_is_answered(tmp_path: Path) -> None:
    async with scene(tmp_path) as one:
        assert (await one.theirs.lookup(b"kept", one.other)).errno == errno.ENOENT
        ino = (await one.mine.change(allocate_ids=pb.AllocateIds(kind=ops.INODE_IDS, count=3))).first_id
        assert ino_of(await one.mine.change(run=names(one.other, ino))) == ino
        assert one.harness.server.leader_state.leases.get(ino) is None
        await one.theirs.until(lambda: any(b"kept" in note.SerializeToString() for note in one.theirs.notes))


async def test_only_steps_that_stay_in_one_directory_are_allowed(tmp_path: Path) -> None:
    async with scene(tmp_path) as one:
        for step in (
            {},
            {"getattr": pb.GetAttr(ino=one.other)},
            {"create": pb.Create(parent=one.other, name=b"opened")},
            {"run": await batch(one.theirs, one.other)},
            {"rename": pb.Rename(parent=one.theirs.root, name=b"other", parent2=one.leased, name2=b"other")},
        ):
            answer = await one.theirs.change(run=pb.Run(steps=[step]))
            assert (answer.errno, "cannot be a step" in answer.detail) == (errno.EINVAL, True)


@pytest.mark.full
@pytest.mark.parametrize("way", ["in one run", "in two requests", "through another directory"])
async def test_a_late_rename_does_not_hide_a_conflict_from_the_removal_after_it(tmp_path: Path, way: str) -> None:
    """Invariant L4. When the leader checks the removal, the file does not have its new name. The rename is refused too."""
    async with scene(tmp_path) as one:
        assert not (await one.theirs.change(fallocate=pb.Fallocate(ino=one.below, length=1))).errno
        one.table.make_late(one.mine.attached.session)
        target, late = (
            one.other if way == "through another directory" else one.leased,
            {"at_ns": 1, "expected_inodes": [one.below]},
        )
        requests = [
            pb.Request(seq=100, rename=pb.Rename(parent=one.leased, name=b"a file", parent2=target, name2=b"old"), **late),
            pb.Request(seq=101, after=100, unlink=pb.Unlink(parent=target, name=b"old"), **late),
        ]
        if way == "in one run":
            requests = [pb.Request(seq=100, at_ns=1, run=pb.Run(steps=requests))]
        assert [answer.errno for answer in await one.mine.ask(requests)] == [errno.EIO, errno.ECANCELED][: len(requests)]


async def test_a_late_removal_tells_nothing_about_a_file_elsewhere(tmp_path: Path) -> None:
    async with scene(tmp_path) as one:
        assert not (await one.theirs.change(fallocate=pb.Fallocate(ino=one.below, length=1))).errno
        one.table.make_late(one.mine.attached.session)
        unlink = pb.Request(at_ns=1, expected_inodes=[one.below], unlink=pb.Unlink(parent=one.other, name=b"missing"))
        assert (await journaled(one.mine, pb.Run(steps=[unlink]))).errno == errno.ENOENT


async def test_a_late_removal_of_a_renamed_file_waits_for_a_write_in_progress(tmp_path: Path) -> None:
    """Invariant L4. Neither the rename nor the other mount's write is applied when the leader checks the removal."""
    async with scene(tmp_path) as one:
        admission, sessions = one.harness.server.leader_state.leasing.admission, one.harness.server.leader_state.sessions
        mine, theirs = (sessions.get(peer.attached.session).stream for peer in (one.mine, one.theirs))
        one.table.make_late(mine.session)
        late = {"at_ns": 1, "seen": 1 << 40, "expected_inodes": [one.below]}
        rename = pb.Rename(parent=one.leased, name=b"a file", parent2=one.leased, name2=b"old")
        admission.begin(mine, pb.Request(seq=100, rename=rename, **late), "rename")
        unlink = pb.Request(seq=101, after=100, unlink=pb.Unlink(parent=one.leased, name=b"old"), **late)
        assert admission.conflict(mine.session, unlink, "unlink") is None
        admission.begin(theirs, pb.Request(seq=100, fallocate=pb.Fallocate(ino=one.below, length=1)), "fallocate")
        assert admission.conflict(mine.session, unlink, "unlink").errno == errno.EAGAIN
