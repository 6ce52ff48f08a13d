"""A diff equals the comparison of full copies, lists only what it must, and tells a tenant nothing of hidden directories."""

from __future__ import annotations

import stat
from dataclasses import dataclass, field
from typing import Any, cast

import pytest

from keelfs.client.snapshot_diff import DiffEntry, diff
from keelfs.core import entry as e
from keelfs.core import keys, reads
from keelfs.core.access.grant import Grant, Role
from keelfs.core.entry import ROOT
from keelfs.core.inode.inode_flags import TRASH
from keelfs.core.model import Ino
from keelfs.core.snapshots import catalog, namespace
from keelfs.core.snapshots.catalog import Scope
from keelfs.core.snapshots.namespace import WithSnapshots
from keelfs.metaserver.access.guard import Guard
from keelfs.metaserver.access.subtree import Subtree
from keelfs.metaserver.serving import snapshot_changes
from keelfs.protocol import wire
from keelfs.protos import meta_pb2 as pb
from tests.kit.budget import Budget
from tests.kit.core.core_world import World
from tests.unit.core.snapshot_run import Copy, Run, copy_of


@dataclass
class Direct:
    """Stands for Snapshots and its session. A snapshot's name is its number. Each page of changes is followed by a Sweep."""

    world: World
    ino: int
    cred: pb.Cred = field(default_factory=pb.Cred)
    listed: int = 0

    @property
    def meta(self) -> Direct:
        return self

    async def find(self, name: bytes) -> pb.SnapshotInfo:
        one = catalog.known(self.world.txn, self.world.volume, int(name))
        return pb.SnapshotInfo(number=one.number, root=namespace.root_of(one))

    async def read(self, request: pb.Request) -> pb.Response:
        txn, response = WithSnapshots(self.world.txn), pb.Response()
        if request.HasField("list_changed"):
            snapshot_changes.page(txn, None, request.list_changed, response)
            self.world.serve(e.Sweep(self.world.volume, 1, (), 0))
        elif request.HasField("getattr"):
            response.attr = wire.encode_attr(reads.getattr(txn, request.getattr.ino))
        else:
            self.listed += not request.readdir.after
            _, entries, response.eof = reads.readdir(txn, request.readdir.ino, request.readdir.after, 3)
            for one in entries:
                response.entries.add(name=one.name, cookie=one.cookie, ino=reads.lookup(txn, request.readdir.ino, one.name).ino)
        return response

    async def diff(self, old: int, new: int = 0) -> list[DiffEntry]:
        return await diff(cast("Any", self), b"%d" % old, b"%d" % new if new else None)


def compared(old: Copy, new: Copy) -> list[tuple[str, str, bool]]:
    found = []
    for path in old.keys() | new.keys():
        name, sides = path[1:].decode() or ".", {"removed": old.get(path), "added": new.get(path)}
        there = {change: one[0] for change, one in sides.items() if one}
        if len(there) == 1 or len({stat.S_IFMT(one.mode) for one in there.values()}) == 2:
            found += [(name, change, one.is_dir) for change, one in there.items()]
        elif len({(one.ino, one.version) for one in there.values()}) == 2:
            found.append((name, "modified", there["added"].is_dir))
    return sorted(found)


async def require_exact(seed: int, steps: int) -> int:
    """Returns how many changes the diffs have found."""
    run, count = Run(seed), 0
    world = run.world
    for step in range(1, steps + 1):
        run.step()
        if step % 25 == 0:
            op = e.CreateSnapshot(world.root, b"root%d" % step, ROOT)
            run.follow(op, world.do(op))
        if step % 50:
            continue
        known = [catalog.known(world.txn, world.volume, number) for number, copy in run.copies.items() if copy]
        shown = [one for one in known if one.scope is Scope.USER]
        if len(shown) > 2:  # its notes move while the pages are read
            delete = e.DeleteSnapshot(world.volume, shown.pop(run.random.randrange(1, len(shown))).number, ROOT)
            run.follow(delete, world.do(delete))
        for one in shown:
            other = run.random.choice([two for two in shown if two.directory == one.directory])
            found = await Direct(world, 0).diff(one.number, other.number)
            assert sorted(found) == compared(run.copies[one.number], run.copies[other.number]), (seed, step, one, other)
            if world.txn.get(keys.tree(one.directory)) is not None:
                live = await Direct(world, one.directory).diff(one.number)
                # A Sweep of the diff may have removed `.trash`, or the directory itself.
                now = {} if world.txn.get(keys.tree(one.directory)) is None else copy_of(world.txn, one.directory, TRASH)
                assert sorted(live) == compared(run.copies[one.number], now), (seed, step, one)
            count += len(found)
    return count


@pytest.mark.full
@pytest.mark.budget(full_s=15)
@pytest.mark.parametrize("is_vague", [False, True])
async def test_a_diff_equals_a_comparison_of_copies(budget: Budget, is_vague: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if is_vague:
        monkeypatch.setattr("keelfs.core.snapshots.history.SPANS_MAX", 1)
    for seed in budget.seeds():
        monkeypatch.setattr(snapshot_changes, "WORK", 1 + (seed + is_vague) % 2 * 5)
        assert await require_exact(seed, 500 if seed % 3 == 2 else 250)


def mkdir(world: World, parent: int, name: bytes, mode: int = 0o755) -> Ino:
    world.do(e.MkDir(Ino(parent), name, mode, 0, ROOT))
    return reads.lookup(world.txn, parent, name).ino


async def test_only_the_ways_to_changes_are_listed_and_a_tenant_learns_only_its_own() -> None:
    world = World('{"trash_days": 0}')
    public, secret = mkdir(world, world.root, b"public"), mkdir(world, world.root, b"secret", 0o700)
    mkdir(world, mkdir(world, world.root, b"quiet"), b"below")
    world.do(e.Create(public, b"f", 0o644, 0, True, ROOT))
    file = reads.lookup(world.txn, public, b"f").ino
    world.do(e.Link(file, secret, b"g", ROOT))
    first, second = [world.do(e.CreateSnapshot(world.root, name, ROOT)).first for name in (b"1", b"2")]
    world.do(e.SetXattr(file, b"user.a", b"1", 0, ROOT))
    world.do(e.DeleteSnapshot(world.volume, second, ROOT))  # it still has the only notes

    grant, page = Grant("eve", Role.MOUNT, users=(7,), groups=(7,)), pb.Response()
    shown = WithSnapshots(world.txn)
    guard = Guard(shown, grant, Subtree(shown, grant, reads.getattr(shown, world.root)), 1, lambda *_: False, b"")
    snapshot_changes.page(shown, guard, pb.ListChanged(ino=namespace.number_in(catalog.slot_of(first), world.root)), page)
    assert (set(page.changed), page.eof) == ({world.root, public}, True)

    direct = Direct(world, world.root)
    assert [one.path for one in await direct.diff(first)] == ["public/f", "secret/g"]
    assert direct.listed == 2 * 3
