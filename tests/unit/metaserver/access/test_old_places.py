"""An entry of the trash exists for its owner only if the owner can reach its old place, whichever way it is asked for."""

from __future__ import annotations

import asyncio
import errno
import os
import random
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from keelfs.client.attr import Attr
from keelfs.core import codec, former_barriers, keys, reads
from keelfs.core import entry as ops
from keelfs.core.access.grant import Grant, Role
from keelfs.core.cluster import formats, moves
from keelfs.core.entry import ROOT, Cred
from keelfs.core.inode import acl, gates, permission
from keelfs.core.inode.inode_flags import BARRED
from keelfs.core.model import Inode
from keelfs.core.ops import record_ways
from keelfs.core.snapshots import catalog, namespace
from keelfs.core.space import budgets
from keelfs.core.tree import trash
from keelfs.core.tree.old_places import OldPlaces
from keelfs.metaserver.access.subtree import Subtree
from keelfs.metaserver.access.trash_rights import TrashRights
from keelfs.metaserver.background.old_trash import OldTrash
from keelfs.protocol.listing_cursor import ListingCursor
from keelfs.protos import admin_pb2
from keelfs.protos import meta_pb2 as pb
from tests.kit.core.core_world import World
from tests.kit.servers.granted import secured
from tests.kit.servers.stream_peer import ino_of
from tests.kit.waiting import until
from tests.unit.core.core_script import Script
from tests.unit.metaserver.access.intruder import intrude
from tests.unit.metaserver.access.neighbourhood import Scene

OWNER, TEAM = 1000, 50
ALONE, MEMBER = Cred(OWNER, 100), Cred(OWNER, 100, (TEAM,))


def test_a_gate_decides_as_the_permission_check_does() -> None:
    world, chance = World('{"acl": true}'), random.Random(1)
    ino = world.inode_of(ops.MkDir(world.root, b"d", 0o755, 0, ROOT)).ino
    outcomes = set()
    for _ in range(300):
        tags = [(acl.USER_OBJ, ()), *[(acl.USER, (uid,)) for uid in (1, 2) if chance.random() < 0.2], (acl.GROUP_OBJ, ())]
        tags += [(acl.GROUP, (gid,)) for gid in (1, 2, 3) if chance.random() < 0.4]
        tags += [(acl.MASK, ())] * (len(tags) > 2) + [(acl.OTHER, ())]
        entries = tuple(acl.AclEntry(tag, chance.randrange(8), *number) for tag, number in tags)
        world.inode_of(ops.SetXattr(ino, acl.ACCESS, acl.encode(entries), 0, ROOT))
        directory = reads.getattr(world.txn, ino)._replace(uid=chance.randrange(5), gid=2)
        cred = Cred(1, 9, tuple(chance.sample((1, 2, 3), chance.randrange(3))), barring=(chance.randrange(6),))
        gate = gates.of_directory(world.txn, directory, cred.uid)
        passes = gate is None or gates.decode(gates.encode([gate]))[0].passes(cred)
        assert passes == permission.allowed(world.txn, directory, permission.EXEC, cred)
        outcomes.add((gate is None, passes))
    assert len(outcomes) == 3


def test_damaged_gates_admit_nobody() -> None:
    assert gates.decode(gates.encode([gates.Gate((TEAM,), depth=1)])[:-1]) == [gates.CLOSED]


def _team(state_format: int) -> Script:
    """Return a state with /team, which only the group TEAM may enter, and a file of OWNER further down."""
    script = Script('{"trash_days": 1}')
    script.world.txn.put(keys.FORMAT, codec.encode_counter(state_format))
    for line in ("mkdir /team 700", "chmod /team 770", f"chown /team 0 {TEAM}", "mkdir /team/d 755", "create /team/d/f 644"):
        assert not script.run(line).startswith("E"), line
    script.run(f"chown /team/d/f {OWNER} 100")
    return script


def _remove(script: Script) -> Inode:
    ino = script.ino("/team/d/f")
    assert "!!" not in script.run("unlink /team/d/f")
    return reads.getattr(script.world.txn, ino)


def _admitted(script: Script, entry: Inode, top: str = "/") -> list[bool]:
    return [OldPlaces(script.world.txn, script.ino(top), OWNER, cred).admits(entry) for cred in (None, ALONE, MEMBER)]


def test_an_entry_of_format_10_is_protected_before_and_after_the_format_is_raised() -> None:
    script = _team(10)
    snapshot = script.world.do(ops.CreateSnapshot(script.ino("/team/d"), b"s", ROOT)).first
    entry, world = _remove(script), script.world
    assert (entry.xattr_list, reads.getattr(world.txn, entry.parent).mode & 0o7777) == (0, 0o700)
    assert b"barriers" not in catalog.encode(catalog.load_known(world.txn, world.volume, snapshot))
    assert _admitted(script, entry) == [False, False, True]
    world.serve(ops.RaiseFormat(formats.NEWEST))
    assert _admitted(script, entry) == [False, False, True]
    script.run("chmod /team 700")
    assert _admitted(script, entry) == [False, False, False]
    script.run("chmod /team 770")
    assert not world.serve(ops.RemoveTree(world.root, b"team", True, ROOT)).errno
    assert _admitted(script, entry) == [False, False, False]  # nothing tells who could reach it


@pytest.mark.parametrize("is_recorded", [True, False])
def test_opening_a_directory_reveals_no_entry_of_format_10_once_the_format_is_raised(
    monkeypatch: pytest.MonkeyPatch, is_recorded: bool
) -> None:
    script = _team(10)
    older, world = _remove(script), script.world
    if not is_recorded:
        monkeypatch.setattr(moves, "may_change", lambda *_: False)
    world.serve(ops.RaiseFormat(formats.NEWEST))
    assert _admitted(script, older) == [False, False, is_recorded]
    script.run("create /team/d/f 644")
    script.run(f"chown /team/d/f {OWNER} 100")
    newer = _remove(script)
    assert newer.parent == older.parent
    script.run("chmod /team 777")
    assert (_admitted(script, older), _admitted(script, newer)) == ([False, False, False], [False, False, True])
    rights = TrashRights(world.txn, reads.getattr(world.txn, world.root))
    assert rights.shows(older)  # to root


def test_the_owner_reaches_a_large_trash_of_format_10_during_and_after_its_recording(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(record_ways, "STEP", 5)
    script, entries = _team(10), []
    for _ in range(9):
        entries.append(_remove(script))
        script.run("create /team/d/f 644")
        script.run(f"chown /team/d/f {OWNER} 100")
    world, steps = script.world, 0
    world.serve(ops.RaiseFormat(formats.NEWEST))
    newer = _remove(script)
    origin = budgets.find(world.txn, newer.ino).origin
    while keys.UNRECORDED in world.txn.data:
        assert [_admitted(script, entry) for entry in entries] == 9 * [[False, False, True]]
        assert not world.serve(ops.RecordWays()).errno
        steps += 1
    assert steps > 1
    assert [_admitted(script, entry) for entry in entries] == 9 * [[False, False, True]]
    assert budgets.find(world.txn, newer.ino).origin == origin
    script.run("chmod /team 777")
    assert [_admitted(script, entry) for entry in entries] == 9 * [[False, False, False]]


async def _old_trash(site) -> list[int]:
    await site.apply(ops.RaiseFormat(formats.OLDEST))
    await site.admin.make_volume(trash_days=1)
    peer, files, cred = await site.admin.peer(), [], pb.Cred(uid=OWNER, gid=100, skip_checks=True)
    for _ in range(5):
        files.append(ino_of(await peer.change(create=pb.Create(parent=peer.root, name=b"f", mode=0o644, cred=cred))))
        ino_of(await peer.change(unlink=pb.Unlink(parent=peer.root, name=b"f", cred=cred)))
    return files


async def test_finalize_returns_only_when_all_ways_are_recorded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(record_ways, "STEP", 1)
    monkeypatch.setattr(OldTrash, "run", lambda _: asyncio.Event().wait())
    async with secured(tmp_path) as site:
        files = await _old_trash(site)
        async with site.admin.admin_stub() as stub:
            await stub.Finalize(admin_pb2.FinalizeRequest())
        assert all(budgets.find(site.server.store, ino).origin for ino in files)


@pytest.mark.parametrize("is_interrupted", [False, True])
async def test_the_leader_records_all_ways(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_interrupted: bool) -> None:
    monkeypatch.setattr(record_ways, "STEP", 1)
    async with secured(tmp_path) as site:
        files, store = await _old_trash(site), site.server.store
        with monkeypatch.context() as stalled:
            if is_interrupted:
                stalled.setattr(OldTrash, "_step", lambda _: stall.set() or asyncio.Event().wait())
            stall = asyncio.Event()
            await site.apply(ops.RaiseFormat(formats.NEWEST))
            if is_interrupted:
                await stall.wait()
        if is_interrupted:
            assert budgets.find(store, files[-1]).origin is None
            site.admin.fail_over()
        await until(lambda: store.get(keys.UNRECORDED) is None)
        assert [budgets.find(store, ino).origin.remover for ino in files] == 5 * [budgets.UNKNOWN]


def test_opening_a_directory_reveals_no_snapshot_of_format_10_once_the_format_is_raised() -> None:
    script = _team(10)
    world, directory = script.world, script.ino("/team/d")
    number = world.do(ops.CreateSnapshot(directory, b"s", ROOT)).first
    seen, root = namespace.WithSnapshots(world.txn), namespace.root_of(catalog.load_known(world.txn, world.volume, number))
    assert not reads.getattr(seen, root).flags & BARRED
    world.serve(ops.RaiseFormat(formats.NEWEST))
    script.run("chmod /team 777")
    snapshot = catalog.load_known(world.txn, world.volume, number)
    assert [former_barriers.admit(world.txn, snapshot, directory, cred) for cred in (ALONE, MEMBER)] == [False, True]
    assert reads.getattr(seen, root).flags & BARRED


def test_the_directories_above_a_mount_do_not_count_while_they_are_closed() -> None:
    script = _team(formats.NEWEST)
    entry = _remove(script)
    assert _admitted(script, entry, "/team/d") == [True, True, True]
    script.run("chmod /team 777")
    assert _admitted(script, entry, "/team/d") == _admitted(script, entry) == [False, False, True]


def test_the_owners_own_removal_stores_nothing() -> None:
    script = _team(formats.NEWEST)
    script.run("chmod /team/d 777")
    script.run(f"as {OWNER}:100,{TEAM}")
    assert _remove(script).xattr_list == 0


class Removed(NamedTuple):
    """Three entries of OWNER, of which only `shown` was in a directory that the owner could reach."""

    scene: Scene
    hidden: pb.RemovedEntry
    shown: pb.RemovedEntry
    directory: int


@pytest.fixture
async def removed(tmp_path: Path) -> AsyncIterator[Removed]:
    async with secured(tmp_path) as site:
        scene = await Scene().build(site)
        admin, root = scene.admin, pb.Cred(skip_checks=True)
        closed = ino_of(await admin.change(mkdir=pb.MkDir(parent=admin.root, name=b"closed", mode=0o700, cred=root)))
        for parent, name in ((closed, b"secret"), (closed, b"other"), (admin.root, b"public")):
            create = pb.Create(parent=parent, name=name, mode=0o644, cred=pb.Cred(uid=OWNER, gid=100, skip_checks=True))
            ino_of(await admin.change(create=create))
            ino_of(await admin.change(unlink=pb.Unlink(parent=parent, name=name, cred=root)))
        for ino in (closed, admin.root):
            await scene.chmod(ino, 0o777)
        hidden, _, shown = (await admin.read(list_removed=pb.ListRemoved())).removed_entries[-3:]
        yield Removed(scene, hidden, shown, Attr(shown.attr).fields.parent)


async def _names(removed: Removed, **fields: Any) -> list[bytes]:
    names, cursor = [], ListingCursor()
    while not cursor.is_done:
        page = await removed.scene.admin.read(readdir=pb.ReadDir(ino=removed.directory, after=cursor.after, limit=1, **fields))
        names += [entry.name for entry in cursor.take(page)]
    return names


async def test_a_mount_that_sends_no_groups_gets_only_what_the_owner_can_surely_reach(removed: Removed) -> None:
    """Mounts of 0.5.0 send these requests, and show the cached answers to every user."""
    admin, directory, name = removed.scene.admin, removed.directory, removed.hidden.entry
    assert await _names(removed) == await _names(removed, cred=pb.Cred(uid=OWNER)) == [removed.shown.entry]
    assert len(await _names(removed, cred=pb.Cred(uid=0))) == 3
    page = await admin.read(readdir=pb.ReadDir(ino=directory, from_name=b"0", limit=2))
    assert b"secret" not in page.SerializeToString()
    for uid in (0, OWNER):
        cred = pb.Cred(uid=uid, skip_checks=True)
        assert (await admin.read(lookup=pb.Lookup(parent=directory, name=name, cred=cred))).errno == errno.ENOENT
        assert (await admin.change(create=pb.Create(parent=directory, name=name, cred=cred))).errno == errno.EPERM


async def test_a_grant_for_the_owner_cannot_claim_or_guess_its_way_to_a_hidden_entry(removed: Removed) -> None:
    scene, hidden, shown, directory = removed
    await scene.site.grant("mallory", users=(OWNER,), groups=(100,))
    cred, root = pb.Cred(uid=OWNER, gid=100), scene.admin.root
    async with intrude(scene.site, "mallory") as mallory:
        for listing in (pb.ReadDir(ino=directory, cred=pb.Cred(uid=0)), pb.ListRemoved()):
            answer = (await mallory.ask(listing)).SerializeToString()
            assert (b"secret" in answer, b"public" in answer) == (False, True)
        for entry, expected in ((hidden, errno.ENOENT), (shown, 0)):
            for request in (
                pb.Lookup(parent=directory, name=entry.entry, cred=pb.Cred(uid=0)),
                pb.Open(ino=Attr(entry.attr).ino, flags=os.O_RDONLY),
                pb.Rename(parent=directory, name=entry.entry, parent2=root, name2=b"back", cred=cred),
            ):
                assert (await mallory.ask(request)).errno == expected, request
        assert (await mallory.ask(pb.Unlink(parent=directory, name=hidden.entry, cred=cred))).errno == errno.ENOENT
    assert trash.GATES in (await scene.admin.read(listxattr=pb.ListXattr(ino=Attr(hidden.attr).ino))).data


def test_an_entry_without_an_origin_predates_a_grant_by_its_ctime() -> None:
    """The entries of a volume that was loaded from a dump have none, and its grants still apply."""
    script = _team(10)
    entry, txn = _remove(script), script.world.txn
    for since_ns, is_earlier in ((entry.ctime_ns, False), (entry.ctime_ns + 1, True)):
        grant = Grant("team", Role.MOUNT, "vol", b"team", since_ns=since_ns)
        assert Subtree(txn, grant, reads.getattr(txn, script.ino("/team"))).is_earlier_removal(entry) == is_earlier
