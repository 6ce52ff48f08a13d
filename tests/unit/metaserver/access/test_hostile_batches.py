"""A hostile client hides one bad file in a run: on time, from its journal, and late."""

from __future__ import annotations

import errno
import time
from typing import Any

import pytest

from keelfs.core import entry as ops
from keelfs.core import footprint, invariants, reads
from keelfs.core.footprint import CHANGE_INODES, GROUP
from keelfs.core.model import Limits
from keelfs.metaserver.lease import headroom
from keelfs.protos import meta_pb2 as pb
from tests.kit.run_messages import files_of, run_of_files
from tests.kit.servers.samples import state
from tests.kit.servers.stream_peer import ino_of
from tests.unit.metaserver.access.intruder import Intruder
from tests.unit.metaserver.access.neighbourhood import MIB, Street, journal, lease, recalls

pytestmark = pytest.mark.full


async def batch(eve: Intruder, count: int = 2, size: int = 6, **last: Any) -> pb.Run:
    """Sound files of `size` bytes in her directory. `last` replaces fields of the last one."""
    ino, number = [(await eve.ask(pb.AllocateIds(kind=kind, count=count))).first_id for kind in (ops.INODE_IDS, ops.SLICE_IDS)]
    files: list[dict[str, Any]] = [
        {"parent": eve.attached.root, "name": b"%d" % (ino + at), "ino": ino + at, "mode": 0o644} for at in range(count)
    ]
    for at, file in enumerate(files if size else ()):
        file["data"] = {"slice": number + at, "size": size, "len": size}
    return run_of_files([*files[:-1], files[-1] | last])


def make_late(street: Street) -> None:
    """Eve has lost her lease: she comes back after her session has expired."""
    leases, session = street.site.server.leader_state.leases, street.hostile.attached.session
    leases.drop_session(session)
    leases.make_late(session)


@pytest.mark.parametrize("way", ["single", "journal", "late"])
async def test_one_bad_file_refuses_the_batch(street: Street, way: str) -> None:
    eve, admin, store = street.hostile, street.admin, street.site.server.store
    at_ns = 0 if way == "single" else time.time_ns()
    await lease(eve)
    if way == "late":
        make_late(street)
    their_ino, their_slice = [(await admin.change(allocate_ids=pb.AllocateIds(kind=kind, count=1))).first_id for kind in (1, 2)]
    used_slice = reads.read_slices(store, street.other.file, 0, 1).chunks[0][0].slice
    bad: list[tuple[dict[str, Any], int]] = [
        *[({"parent": outside}, errno.ENOENT) for outside in (street.other.top, admin.root)],
        ({"name": b"file"}, errno.EEXIST),
        ({"name": b"../homework/new"}, errno.EINVAL),
        *[({"ino": ino}, errno.EINVAL) for ino in (street.own.file, street.other.file, their_ino)],
        *[
            ({"data": {"slice": number, "size": 6, "len": 6} | more}, errno.EINVAL)
            for number in (their_slice, used_slice)
            for more in ({}, {"joins": True}, {"data": b"stolen"})
        ],
    ]
    for last, code in bad:
        files = await batch(eve, **last)
        before = state(street.site)
        assert (await eve.ask(files, at_ns=at_ns)).errno == code, last
        assert state(street.site) == before, last
    for field, code in (("ino", errno.EINVAL), ("name", errno.EEXIST)):
        twice = await batch(eve)
        setattr(files_of(twice)[1], field, getattr(files_of(twice)[0], field))
        assert (await eve.ask(twice, at_ns=at_ns)).errno == code
    ino_of(await eve.ask(await batch(eve), at_ns=at_ns))
    assert not invariants.check(store)


async def test_a_batch_recalls_no_lease_outside(street: Street) -> None:
    await lease(street.bob, street.hostile)
    for at_ns in (0, time.time_ns()):
        assert (await street.hostile.ask(await batch(street.hostile, parent=street.other.top), at_ns=at_ns)).errno
    assert not await recalls(street.bob)


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize(("count", "size"), [(25, 20 * MIB), (20, MIB)])
async def test_batches_cannot_take_the_headroom_of_another(street: Street, is_late: bool, count: int, size: int) -> None:
    """She never returns a lease. Each file alone fits into a window."""
    await street.limit(street.admin.root, 501 * MIB)
    await lease(street.bob, street.hostile)
    if is_late:
        make_late(street)
    while not (answer := await journal(street.hostile, await batch(street.hostile, count, size))).errno:
        pass
    assert answer.errno == errno.ENOSPC
    await street.assert_bob_can_write()


@pytest.mark.parametrize("way", ["late", "all at once"])
async def test_empty_files_cannot_take_the_inodes_of_another(street: Street, monkeypatch: pytest.MonkeyPatch, way: str) -> None:
    """The leader once counted all unanswered changes of a journal as one."""
    monkeypatch.setattr(footprint, "WINDOW_BYTES", 8 * footprint.CHANGE_BYTES)
    monkeypatch.setattr(headroom, "WINDOW_CHANGES", 8)
    eve, volume, limit = street.hostile, street.admin.attached.volume_id, 150
    await street.site.apply(ops.SetQuota(volume, ops.QUOTA_DIRECTORY, street.admin.root, Limits(inodes=limit)))
    await lease(street.bob, eve)
    if way == "late":
        make_late(street)
    batches = [await batch(eve, 8, 0) for _ in range(17)]
    if way == "all at once":
        flood = [pb.Request(seq=1000 + at, at_ns=time.time_ns(), run=one) for at, one in enumerate(batches[:-1])]
        eve.send(requests=[one.SerializeToString() for one in flood])
        batches = batches[-1:]
    for one in batches:
        assert (await journal(eve, one)).errno in (0, errno.ENOSPC)
    assert not (await eve.ask(pb.AllocateIds(kind=ops.INODE_IDS, count=1))).errno  # it follows her batches in the log
    used = reads.statfs(street.site.server.store, volume).usage.inodes
    assert 30 < used <= limit - headroom.WINDOW_CHANGES * CHANGE_INODES


@pytest.mark.parametrize("way", ["unreserved user", "unreserved group", "beyond the window", "late"])
async def test_a_batch_cannot_give_files_to_an_owner_whose_headroom_another_has(street: Street, way: str) -> None:
    eve, bob = street.hostile, street.bob
    kind, owner = (ops.QUOTA_GROUP, "gid") if way == "unreserved group" else (ops.QUOTA_USER, "uid")
    await street.site.apply(ops.SetQuota(street.admin.attached.volume_id, kind, 7, Limits(bytes=500 * MIB)))
    await lease(bob, eve)
    for one in (bob, eve):
        owners = [0, GROUP] if one is eve and way.startswith("unreserved") else [0, GROUP, 7, GROUP + 7]
        assert not (await one.ask(pb.ReserveHeadroom(owners=owners))).errno
    if way == "late":
        make_late(street)
    files = await batch(eve) if way.startswith("unreserved") else await batch(eve, 10, 50 * MIB)
    for file in files_of(files)[1:]:
        setattr(file, owner, 7)
    assert (await journal(eve, files)).errno == (errno.EDQUOT if way.startswith("unreserved") else errno.ENOSPC)


async def test_renames_of_a_deep_directory_cost_a_watcher_one_walk(street: Street) -> None:
    """After a directory has moved, the leader must find out anew what each confined stream sees."""
    eve, depth = street.hostile, 20
    async with street.eve() as watcher:
        deepest = eve.attached.root
        for _ in range(depth):
            parent, deepest = deepest, ino_of(await watcher.ask(pb.MkDir(parent=deepest, name=b"a", mode=0o755)))
        there, back = (pb.Rename(parent=parent, name=a, parent2=parent, name2=b) for a, b in ((b"a", b"b"), (b"b", b"a")))
        subtree = street.site.server.leader_state.sessions.get(watcher.attached.session).permit.subtree
        before = subtree.work
        ino_of(await eve.ask(pb.Run(steps=[{"rename": there}, {"rename": back}] * 50)))
        assert 0 < subtree.work - before <= 2 * depth
