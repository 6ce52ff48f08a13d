"""Runs over real streams: invalidations, leases and the changelog treat each step like a single change."""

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
    """Return a run that creates a file `new` in each of `parents`. The files share a pack."""
    ino = (await peer.change(allocate_ids=pb.AllocateIds(kind=ops.INODE_IDS, count=len(parents)))).first_id
    pack = (await peer.change(allocate_ids=pb.AllocateIds(kind=ops.SLICE_IDS, count=1))).first_id
    run = pb.Run()
    for at, parent in enumerate(parents):
        data = pb.NewSlice(slice=pack, size=9, off=3 * at, len=3, joins=at > 0)
        run.steps.add(create_file=pb.CreateFile(parent=parent, name=b"new", ino=ino + at, mode=0o644, data=data, **fields))
    return run


async def journaled(peer: Peer, files: pb.Run) -> pb.Response:
    peer.seq += 1
    (answer,) = await peer.ask([pb.Request(seq=peer.seq, at_ns=time.time_ns(), run=files)])
    return answer


async def test_a_run_invalidates_each_unleased_name_on_other_mounts(tmp_path: Path) -> None:
    async with scene(tmp_path) as site:
        assert (await site.rival.lookup(b"new", site.other)).errno == errno.ENOENT
        files = await batch(site.holder, site.other, site.leased)
        assert ino_of(await journaled(site.holder, files)) == files_of(files)[1].ino
        await site.rival.until(lambda: any(b"new" in note.SerializeToString() for note in site.rival.notes))
        assert ino_of(await site.rival.lookup(b"new", site.other)) == files_of(files)[0].ino


async def test_the_author_of_a_run_is_notified_of_later_changes_in_its_directories(tmp_path: Path) -> None:
    async with scene(tmp_path) as site:
        assert not (await journaled(site.holder, await batch(site.holder, site.other, site.leased))).errno
        assert not (await site.rival.unlink(b"new", site.other)).errno
        assert any(b"new" in note.SerializeToString() for note in site.holder.notes)


async def test_a_run_recalls_the_lease_on_any_of_its_directories(tmp_path: Path) -> None:
    async with scene(tmp_path) as site:
        files = await batch(site.rival, site.other, site.leased, site.rival.root)
        assert (await journaled(site.rival, files)).errno == errno.EAGAIN
        assert ino_of(await site.rival.change(run=files)) == files_of(files)[2].ino
        assert site.holder.recalled == [site.leased]


async def test_the_changelog_gives_each_file_of_a_run_its_path_and_position(tmp_path: Path) -> None:
    async with scene(tmp_path) as site:
        files = await batch(site.holder, site.other, site.leased)
        files_of(files)[1].chmod = 0o600
        assert not (await journaled(site.holder, files)).errno
        assert not (await site.holder.change(seq=site.holder.seq, run=files)).errno
        assert (await journaled(site.holder, files)).errno
        async with channel(site.harness.admin, None) as admin:
            watch = changelog_pb2_grpc.ChangelogStub(admin).Watch(changelog_pb2.WatchRequest(once=True, effective_only=True))
            changes = [change async for page in watch for change in page.changes]
    assert [(change.item, change.op, change.path) for change in changes[-5:]] == [
        (0, "create", "/other/new"),
        (1, "commit_slices", "/other/new"),
        (2, "create", "/leased/new"),
        (3, "commit_slices", "/leased/new"),
        (4, "setattr", "/leased/new"),
    ]


async def test_an_oversized_or_malformed_run_is_refused(tmp_path: Path) -> None:
    async with scene(tmp_path) as site:
        peer = site.rival
        for files in ([pb.CreateFile()] * 257, [pb.CreateFile(name=bytes(2 << 20))]):
            assert (await peer.change(run=run_of_files(files))).errno == errno.E2BIG
        padded = await batch(peer, site.other)
        files_of(padded)[0].data.data = bytes(9)
        assert (await peer.change(run=padded)).errno == errno.EINVAL
        assert not (await peer.change(create_snapshot=pb.CreateSnapshot(ino=site.other, name=b"s"))).errno
        hiding = await batch(peer, site.other)
        files_of(hiding)[0].name = b".snapshots"
        assert (await peer.change(run=hiding)).errno == errno.EEXIST


def run_of_name_changes(parent: int, ino: int) -> pb.Run:
    """Return a run that creates the directory `ino`, creates and removes entries in it, and renames it to `kept`."""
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


async def test_the_changelog_shows_each_step_of_a_journaled_run(tmp_path: Path) -> None:
    async with scene(tmp_path) as site:
        ino = (await site.holder.change(allocate_ids=pb.AllocateIds(kind=ops.INODE_IDS, count=3))).first_id
        assert not (await journaled(site.holder, run_of_name_changes(site.leased, ino))).errno
        leases = site.harness.server.leader_state.leases
        assert [leases.get(ino + n) is not None for n in range(2)] == [True, False]
        async with channel(site.harness.admin, None) as admin:
            watch = changelog_pb2_grpc.ChangelogStub(admin).Watch(changelog_pb2.WatchRequest(once=True))
            changes = [change async for page in watch for change in page.changes if change.inode >= ino][-7:]
    assert [(change.op, change.inode - ino, change.path, change.unchanged) for change in changes] == [
        ("mkdir", 0, "/leased/d", False),
        ("mkdir", 1, "/leased/d/e", False),
        ("symlink", 2, "/leased/d/e/s", False),
        ("rename", 2, "/leased/d/e/s", False),  # it changes nothing, but its file is new in this entry
        ("unlink", 2, "/leased/d/e/s", False),
        ("rmdir", 1, "/leased/d/e", False),
        ("rename", 0, "/leased/d", False),
    ]


async def test_other_mounts_are_notified_of_every_step_of_a_run(tmp_path: Path) -> None:
    async with scene(tmp_path) as site:
        # Each step has its own directory, because many changes in one directory would end the rival's watch on it.
        parents = [(await site.rival.mkdir(b"%d" % number))[0] for number in range(5)]
        await site.rival.create(b"f", parents[2])
        await site.rival.mkdir(b"e", parents[3])
        await site.rival.create(b"old", parents[4])
        ino = (await site.holder.change(allocate_ids=pb.AllocateIds(kind=ops.INODE_IDS, count=2))).first_id
        steps = [
            {"mkdir": pb.MkDir(parent=parents[0], name=b"d", mode=0o755, ino=ino)},
            {"symlink": pb.SymLink(parent=parents[1], name=b"s", target=b"t", ino=ino + 1)},
            {"unlink": pb.Unlink(parent=parents[2], name=b"f")},
            {"rmdir": pb.RmDir(parent=parents[3], name=b"e")},
            {"rename": pb.Rename(parent=parents[4], name=b"old", parent2=parents[4], name2=b"new")},
        ]
        assert not (await site.holder.change(run=pb.Run(steps=steps))).errno
        changed = {*zip(parents, (b"d", b"s", b"f", b"e", b"old"), strict=True), (parents[4], b"new")}
        await site.rival.until(
            lambda: changed <= {(note.inval_entry.parent, note.inval_entry.name) for note in site.rival.notes}
        )


async def test_a_directory_that_a_run_creates_outside_a_lease_is_not_leased(tmp_path: Path) -> None:
    async with scene(tmp_path) as site:
        assert (await site.rival.lookup(b"kept", site.other)).errno == errno.ENOENT
        ino = (await site.holder.change(allocate_ids=pb.AllocateIds(kind=ops.INODE_IDS, count=3))).first_id
        assert ino_of(await site.holder.change(run=run_of_name_changes(site.other, ino))) == ino
        assert site.harness.server.leader_state.leases.get(ino) is None
        await site.rival.until(lambda: any(b"kept" in note.SerializeToString() for note in site.rival.notes))


async def test_a_run_refuses_unsupported_steps_and_renames_across_directories(tmp_path: Path) -> None:
    async with scene(tmp_path) as site:
        for step in (
            {},
            {"getattr": pb.GetAttr(ino=site.other)},
            {"create": pb.Create(parent=site.other, name=b"opened")},
            {"run": await batch(site.rival, site.other)},
            {"rename": pb.Rename(parent=site.rival.root, name=b"other", parent2=site.leased, name2=b"other")},
        ):
            answer = await site.rival.change(run=pb.Run(steps=[step]))
            assert (answer.errno, "cannot be a step" in answer.detail) == (errno.EINVAL, True)


@pytest.mark.full
@pytest.mark.parametrize("variant", ["in one run", "in two requests", "through another directory"])
async def test_a_late_rename_does_not_hide_a_conflict_from_the_removal_after_it(tmp_path: Path, variant: str) -> None:
    """Invariant L4. When the leader checks the removal, the file does not have its new name yet. The rename is refused too."""
    async with scene(tmp_path) as site:
        assert not (await site.rival.change(fallocate=pb.Fallocate(ino=site.below, length=1))).errno
        site.table.make_late(site.holder.attached.session)
        target = site.other if variant == "through another directory" else site.leased
        late = {"at_ns": 1, "expected_inodes": [site.below]}
        requests = [
            pb.Request(seq=100, rename=pb.Rename(parent=site.leased, name=b"a file", parent2=target, name2=b"old"), **late),
            pb.Request(seq=101, after=100, unlink=pb.Unlink(parent=target, name=b"old"), **late),
        ]
        if variant == "in one run":
            requests = [pb.Request(seq=100, at_ns=1, run=pb.Run(steps=requests))]
        assert [answer.errno for answer in await site.holder.ask(requests)] == [errno.EIO, errno.ECANCELED][: len(requests)]


async def test_a_late_removal_reveals_nothing_about_a_file_in_another_directory(tmp_path: Path) -> None:
    async with scene(tmp_path) as site:
        assert not (await site.rival.change(fallocate=pb.Fallocate(ino=site.below, length=1))).errno
        site.table.make_late(site.holder.attached.session)
        unlink = pb.Request(at_ns=1, expected_inodes=[site.below], unlink=pb.Unlink(parent=site.other, name=b"missing"))
        assert (await journaled(site.holder, pb.Run(steps=[unlink]))).errno == errno.ENOENT


async def test_a_late_removal_of_a_renamed_file_waits_for_a_write_in_progress(tmp_path: Path) -> None:
    """Invariant L4. Neither the rename nor the other mount's write is applied when the leader checks the removal."""
    async with scene(tmp_path) as site:
        admission, sessions = site.harness.server.leader_state.leasing.admission, site.harness.server.leader_state.sessions
        holder, rival = (sessions.get(peer.attached.session).stream for peer in (site.holder, site.rival))
        site.table.make_late(holder.session)
        late = {"at_ns": 1, "seen": 1 << 40, "expected_inodes": [site.below]}
        rename = pb.Rename(parent=site.leased, name=b"a file", parent2=site.leased, name2=b"old")
        admission.begin(holder, pb.Request(seq=100, rename=rename, **late), "rename")
        unlink = pb.Request(seq=101, after=100, unlink=pb.Unlink(parent=site.leased, name=b"old"), **late)
        assert admission.conflict(holder.session, unlink, "unlink") is None
        admission.begin(rival, pb.Request(seq=100, fallocate=pb.Fallocate(ino=site.below, length=1)), "fallocate")
        assert admission.conflict(holder.session, unlink, "unlink").errno == errno.EAGAIN
