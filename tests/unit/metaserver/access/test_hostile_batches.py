"""A hostile client hides one invalid file in a run, which it sends directly, from its journal, or as a late change."""

from __future__ import annotations

import errno
import time
from typing import Any

import pytest

from keelfs.core import entry as ops
from keelfs.core import footprint, invariants, keys, reads
from keelfs.core.footprint import CHANGE_INODES, GROUP
from keelfs.core.model import Limits
from keelfs.metaserver.lease import headroom
from keelfs.protos import meta_pb2 as pb
from tests.kit.run_messages import files_of, run_of_files
from tests.kit.servers.samples import state
from tests.kit.servers.stream_peer import ino_of
from tests.kit.waiting import until
from tests.unit.metaserver.access.intruder import Intruder
from tests.unit.metaserver.access.neighbourhood import MIB, Street, journal, lease, recalls

pytestmark = pytest.mark.full


async def batch(eve: Intruder, count: int = 2, size: int = 6, **last: Any) -> pb.Run:
    """Build a run that creates `count` valid files of `size` bytes in eve's directory. `last` overrides fields of the last
    file.
    """
    ino, number = [(await eve.ask(pb.AllocateIds(kind=kind, count=count))).first_id for kind in (ops.INODE_IDS, ops.SLICE_IDS)]
    files: list[dict[str, Any]] = [
        {"parent": eve.attached.root, "name": b"%d" % (ino + index), "ino": ino + index, "mode": 0o644}
        for index in range(count)
    ]
    for index, file in enumerate(files if size else ()):
        file["data"] = {"slice": number + index, "size": size, "len": size}
    return run_of_files([*files[:-1], files[-1] | last])


def make_late(street: Street) -> None:
    """Take away eve's lease, as if she had reconnected after her session expired."""
    leases, session = street.site.server.leader_state.leases, street.hostile.attached.session
    leases.drop_session(session)
    leases.make_late(session)


@pytest.mark.parametrize("delivery", ["single", "journal", "late"])
async def test_a_batch_with_one_invalid_file_is_refused_whole(street: Street, delivery: str) -> None:
    eve, admin, store = street.hostile, street.admin, street.site.server.store
    at_ns = 0 if delivery == "single" else time.time_ns()
    await lease(eve)
    if delivery == "late":
        make_late(street)
        # The leader deletes the lease's claim in the background, which would look like an effect of a refused batch.
        await until(lambda: not any(store.scan(keys.CLAIM)))
    their_ino, their_slice = [(await admin.change(allocate_ids=pb.AllocateIds(kind=kind, count=1))).first_id for kind in (1, 2)]
    used_slice = reads.read_slices(store, street.other.file, 0, 1).chunks[0][0].slice
    cases: list[tuple[dict[str, Any], int]] = [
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
    for last, code in cases:
        files = await batch(eve, **last)
        before = state(street.site)
        assert (await eve.ask(files, at_ns=at_ns)).errno == code, last
        assert state(street.site) == before, last
    for field, code in (("ino", errno.EINVAL), ("name", errno.EEXIST)):
        duplicates = await batch(eve)
        setattr(files_of(duplicates)[1], field, getattr(files_of(duplicates)[0], field))
        assert (await eve.ask(duplicates, at_ns=at_ns)).errno == code
    ino_of(await eve.ask(await batch(eve), at_ns=at_ns))
    assert not invariants.check(store)


async def test_a_batch_recalls_no_lease_outside_its_grant(street: Street) -> None:
    await lease(street.bob, street.hostile)
    for at_ns in (0, time.time_ns()):
        assert (await street.hostile.ask(await batch(street.hostile, parent=street.other.top), at_ns=at_ns)).errno
    assert not await recalls(street.bob)


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize(("count", "size"), [(25, 20 * MIB), (20, MIB)])
async def test_batches_cannot_use_up_another_tenants_headroom(street: Street, is_late: bool, count: int, size: int) -> None:
    """Eve never returns her lease. Each file on its own fits into the journal's window."""
    await street.limit(street.admin.root, 501 * MIB)
    await lease(street.bob, street.hostile)
    if is_late:
        make_late(street)
    while not (answer := await journal(street.hostile, await batch(street.hostile, count, size))).errno:
        pass
    assert answer.errno == errno.ENOSPC
    await street.assert_bob_can_write()


@pytest.mark.parametrize("delivery", ["late", "all at once"])
async def test_empty_files_cannot_use_up_another_tenants_inode_headroom(
    street: Street, monkeypatch: pytest.MonkeyPatch, delivery: str
) -> None:
    """Regression: the leader counted all unanswered changes of a journal as one."""
    monkeypatch.setattr(footprint, "WINDOW_BYTES", 8 * footprint.CHANGE_BYTES)
    monkeypatch.setattr(headroom, "WINDOW_CHANGES", 8)
    eve, volume, limit = street.hostile, street.admin.attached.volume_id, 150
    await street.site.apply(ops.SetQuota(volume, ops.QUOTA_DIRECTORY, street.admin.root, Limits(inodes=limit)))
    await lease(street.bob, eve)
    if delivery == "late":
        make_late(street)
    batches = [await batch(eve, 8, 0) for _ in range(17)]
    if delivery == "all at once":
        flood = [pb.Request(seq=1000 + index, at_ns=time.time_ns(), run=run) for index, run in enumerate(batches[:-1])]
        eve.send(requests=[request.SerializeToString() for request in flood])
        batches = batches[-1:]
    for run in batches:
        assert (await journal(eve, run)).errno in (0, errno.ENOSPC)
    assert not (await eve.ask(pb.AllocateIds(kind=ops.INODE_IDS, count=1))).errno  # it follows her batches in the log
    used = reads.statfs(street.site.server.store, volume).usage.inodes
    assert 30 < used <= limit - headroom.WINDOW_CHANGES * CHANGE_INODES


@pytest.mark.parametrize("attack", ["unreserved user", "unreserved group", "beyond the window", "late"])
async def test_a_batch_cannot_use_an_owners_headroom_that_another_tenant_reserved(street: Street, attack: str) -> None:
    eve, bob = street.hostile, street.bob
    kind, owner = (ops.QUOTA_GROUP, "gid") if attack == "unreserved group" else (ops.QUOTA_USER, "uid")
    await street.site.apply(ops.SetQuota(street.admin.attached.volume_id, kind, 7, Limits(bytes=500 * MIB)))
    await lease(bob, eve)
    for tenant in (bob, eve):
        owners = [0, GROUP] if tenant is eve and attack.startswith("unreserved") else [0, GROUP, 7, GROUP + 7]
        assert not (await tenant.ask(pb.ReserveHeadroom(owners=owners))).errno
    if attack == "late":
        make_late(street)
    files = await batch(eve) if attack.startswith("unreserved") else await batch(eve, 10, 50 * MIB)
    for file in files_of(files)[1:]:
        setattr(file, owner, 7)
    assert (await journal(eve, files)).errno == (errno.EDQUOT if attack.startswith("unreserved") else errno.ENOSPC)


async def test_renames_of_a_deep_directory_cost_a_watcher_one_walk(street: Street) -> None:
    """After a directory has moved, the leader must recompute what each confined stream may see."""
    eve, depth = street.hostile, 20
    async with street.eve() as watcher:
        deepest = eve.attached.root
        for _ in range(depth):
            parent, deepest = deepest, ino_of(await watcher.ask(pb.MkDir(parent=deepest, name=b"a", mode=0o755)))
        rename, rename_back = (
            pb.Rename(parent=parent, name=a, parent2=parent, name2=b) for a, b in ((b"a", b"b"), (b"b", b"a"))
        )
        subtree = street.site.server.leader_state.sessions.get(watcher.attached.session).permit.subtree
        before = subtree.work
        ino_of(await eve.ask(pb.Run(steps=[{"rename": rename}, {"rename": rename_back}] * 50)))
        assert 0 < subtree.work - before <= 2 * depth
