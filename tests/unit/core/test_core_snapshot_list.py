"""Listing snapshots: the space that deleting each would free, pagination, and snapshots whose directory is gone."""

from __future__ import annotations

import pytest

from keelfs.client.snapshots import Snapshots
from keelfs.core import entry as e
from keelfs.core import reads
from keelfs.core.access.grant import Grant, Role
from keelfs.core.entry import ROOT
from keelfs.core.errors import FsError
from keelfs.core.snapshots.namespace import WithSnapshots
from keelfs.metaserver.access.guard import Guard
from keelfs.metaserver.access.subtree import Subtree
from keelfs.metaserver.serving import snapshot_list
from keelfs.protos import meta_pb2 as pb
from tests.kit.core.core_world import World


def listed(world: World, request: pb.ListSnapshots) -> list[tuple[bytes, int, bool]]:
    snapshots, page = list[pb.SnapshotInfo](), pb.Response()
    while not page.eof:
        request.after, page = page.next_after, pb.Response()
        snapshot_list.page(world.txn, None, request, page)
        snapshots += page.snapshots
    return [(snapshot.name, snapshot.frees, bool(snapshot.frees_next)) for snapshot in snapshots]


def test_the_snapshot_list_counts_only_unshared_bytes_as_freeable(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World('{"trash_days": 0}')
    world.do(e.MkDir(world.root, b"d", 0o755, 0, ROOT))
    top = reads.lookup(world.txn, world.root, b"d").ino
    world.do(e.Create(top, b"f", 0o644, 0, True, ROOT))
    file = reads.lookup(world.txn, top, b"f").ino
    first = world.do(e.AllocateIds(e.SLICE_IDS, 10)).first
    # a and b share 100 bytes. Only c has 200 and 300. The file still has the 400 of d.
    steps = [([(0, 100)], b"ab"), ([(0, 200), (1, 300)], b"c"), ([(0, 400), (1, 400)], b"d")]
    for writes, names in steps:
        for chunk, size in writes:
            world.do(e.CommitSlices(file, (e.NewSlice(chunk, 0, first := first + 1, size, 0, size, b""),), 0, False))
        for name in names:
            world.do(e.CreateSnapshot(top, bytes([name]), ROOT, path=b"/d"))
    world.do(e.CommitSlices(file, (e.NewSlice(0, 400, first + 1, 50, 0, 50, b""),), 0, False))
    exact = [(b"d", 0, False), (b"c", 500, False), (b"b", 0, False), (b"a", 0, False)]
    assert listed(world, pb.ListSnapshots(ino=top)) == exact

    displaced = pb.ListSnapshots(ino=world.root, displaced=b"/")
    assert listed(world, displaced) == []
    assert listed(world, pb.ListSnapshots(ino=world.root, displaced=b"/", recursive=True)) == exact
    with pytest.raises(FsError, match="only root"):
        listed(world, pb.ListSnapshots(ino=world.root, displaced=b"/", recursive=True, cred=pb.Cred(uid=7)))
    world.do(e.Rename(world.root, b"d", world.root, b"e", 0, ROOT))
    assert listed(world, displaced) == exact
    assert listed(world, pb.ListSnapshots(ino=world.root, displaced=b"/dd")) == []
    assert listed(world, pb.ListSnapshots(ino=world.root, displaced=b"/", cred=pb.Cred(uid=7))) == []

    monkeypatch.setattr(snapshot_list, "WORK", 5)
    assert listed(world, pb.ListSnapshots(ino=top)) == [exact[0], (b"c", 200, True), (b"b", 0, True), exact[3]]


@pytest.mark.parametrize("recursive", [False, True])
def test_a_tenant_sees_only_displaced_snapshots_from_its_own_directory(recursive: bool) -> None:
    world = World('{"trash_days": 0}')
    for name in (b"a", b"ab"):
        world.do(e.MkDir(world.root, name, 0o755, 0, ROOT))
        top = reads.lookup(world.txn, world.root, name).ino
        world.do(e.MkDir(top, b"d", 0o755, 0, ROOT))
        world.do(e.CreateSnapshot(reads.lookup(world.txn, top, b"d").ino, name, ROOT, path=b"/%s/d" % name))
        if not recursive:
            world.do(e.RmDir(top, b"d", ROOT))
    own = reads.lookup(world.txn, world.root, b"a")

    def visible_to(users: tuple[int, ...]) -> list[bytes]:
        grant, page = Grant("eve", Role.MOUNT, path=b"a", users=users, groups=users), pb.Response()
        guard = Guard(view := WithSnapshots(world.txn), grant, Subtree(view, grant, own), 1, lambda *_: False, b"")
        snapshot_list.page(world.txn, guard, pb.ListSnapshots(ino=own.ino, displaced=b"/", recursive=recursive), page)
        return [snapshot.name for snapshot in page.snapshots]

    assert visible_to(()) == [b"a"]
    assert visible_to((7,)) == []


async def test_freeable_bytes_are_summed_across_pages_including_shared_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World('{"trash_days": 0}')
    first = world.do(e.AllocateIds(e.SLICE_IDS, 10)).first
    for number, name in enumerate((b"alone", b"shared", b"needed")):
        world.do(e.Create(world.root, name, 0o644, 0, True, ROOT))
        file, size = reads.lookup(world.txn, world.root, name).ino, 100 << number
        world.do(e.CommitSlices(file, (e.NewSlice(0, 0, first + number, size, 0, size, b""),), 0, False))
        if number:
            world.do(e.Create(world.root, name + b"2", 0o644, 0, True, ROOT))
            world.do(e.CopyRange(file, 0, reads.lookup(world.txn, world.root, name + b"2").ino, 0, size))
    world.do(e.CreateSnapshot(world.root, b"a", ROOT))
    for name in (b"alone", b"shared", b"shared2", b"needed"):
        world.do(e.SetAttr(reads.lookup(world.txn, world.root, name).ino, e.SetAttrValid.SIZE, 0, 0, 0, 0, 0, 0, 0, ROOT))

    class FakeSession:
        root = world.root

        async def read(self, request: pb.Request) -> pb.Response:
            kind = request.WhichOneof("op")
            snapshot_list.ANSWERS[kind](world.txn, None, getattr(request, kind), page := pb.Response())
            return page

        change = read

    monkeypatch.setattr(snapshot_list, "WORK", 5)
    snapshots = Snapshots(FakeSession(), pb.Cred(skip_checks=True), b"/", world.root)
    assert [(snapshot.frees, snapshot.frees_more) for snapshot in (*await snapshots.all(), *await snapshots.all(1))] == [
        (300, False),
        (100, True),
    ]
