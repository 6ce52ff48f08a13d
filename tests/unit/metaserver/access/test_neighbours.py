"""A hostile tenant tries to cost other mounts their journals, leases or time."""

from __future__ import annotations

import asyncio
import errno
import time
from pathlib import Path

import pytest

from keelfs.core import entry as ops
from keelfs.core import machine, reads
from keelfs.core.footprint import CHANGE_BYTES, GROUP, WINDOW_BYTES
from keelfs.core.model import Limits
from keelfs.core.tree import trash
from keelfs.metaserver.lease.headroom import OWNERS_MAX
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.recalls import EVERYTHING, reply
from tests.kit.servers.granted import secured
from tests.kit.servers.stream_peer import ino_of
from tests.unit.metaserver.access.intruder import intrude
from tests.unit.metaserver.access.neighbourhood import LEASES, MIB, Scene, Street, journal, lease, recalls
from tests.unit.metaserver.admin_calls import line

HOUR_NS = 3600 * 10**9


# --- quota ---


@pytest.mark.full
async def test_a_journal_needs_a_lease_and_a_kind_that_mounts_journal(street: Street) -> None:
    assert (await journal(street.hostile, pb.Fallocate(ino=street.own.file, length=1))).errno == errno.EINVAL
    await lease(street.bob)
    assert (await journal(street.bob, pb.TmpFile(parent=street.other.top))).errno == errno.EINVAL


@pytest.mark.full
@pytest.mark.parametrize("step", [500 * MIB, 20 * MIB])
async def test_a_journal_cannot_take_the_quota_of_another(street: Street, step: int) -> None:
    await street.limit(street.admin.root, 501 * MIB)
    await lease(street.bob, street.hostile)
    at = 0
    while not (await journal(street.hostile, pb.Fallocate(ino=street.own.file, offset=at, length=step))).errno:
        at += step
    await street.assert_bob_can_write()


async def test_a_journal_adds_at_most_its_window_to_a_quota_that_snapshots_exceed(street: Street) -> None:
    own = street.own
    await street.limit(own.top, 1000 * MIB)
    first = (await street.hostile.ask(pb.AllocateIds(kind=ops.SLICE_IDS, count=40))).first_id

    def write(number: int, size: int) -> pb.CommitSlices:
        row = [pb.NewSlice(chunk=at, slice=first + 10 * number + at, size=size, len=size) for at in range(10)]
        return pb.CommitSlices(ino=own.file, slices=row)

    ino_of(await street.hostile.ask(write(0, 64 * MIB)))
    await lease(street.hostile)
    for number in (1, 2, 3):  # ten bytes make each snapshot keep 640 MiB
        await street.site.apply(ops.CreateSnapshot(own.top, b"%d" % number, ops.ROOT))
        ino_of(await journal(street.hostile, write(number, 1)))
    added = 0
    while not (await journal(street.hostile, pb.Fallocate(ino=own.file, offset=(1 << 30) + added, length=20 * MIB))).errno:
        added += 20 * MIB
    assert 0 < added <= WINDOW_BYTES


@pytest.mark.full
@pytest.mark.parametrize("way", ["unreserved", "beyond the window", "chown"])
async def test_a_journal_cannot_take_the_quota_that_another_has_reserved_for_a_user(street: Street, way: str) -> None:
    eve, own = street.hostile, street.own
    ino_of(await street.admin.change(fallocate=pb.Fallocate(ino=own.file, length=450 * MIB)))
    await street.site.apply(ops.SetQuota(street.admin.attached.volume_id, ops.QUOTA_USER, 7, Limits(bytes=500 * MIB)))
    await lease(street.bob, eve)
    was = reads.getattr(street.site.server.store, own.file)
    for one in (street.bob, eve)[: 1 if way == "unreserved" else 2]:
        owners = [7, GROUP + 7, was.uid, GROUP + was.gid]
        assert not (await one.ask(pb.ReserveHeadroom(owners=owners))).errno
    made = await journal(eve, pb.Create(parent=own.top, name=b"new", mode=0o644, cred=pb.Cred(uid=7, gid=7, skip_checks=True)))
    if way == "unreserved":
        assert made.errno == errno.EDQUOT
    elif way == "chown":
        assert (await journal(eve, pb.SetAttr(ino=own.file, valid=ops.SetAttrValid.UID, uid=7))).errno == errno.ENOSPC
    else:
        assert (await journal(eve, pb.Fallocate(ino=ino_of(made), length=450 * MIB))).errno == errno.ENOSPC


@pytest.mark.full
async def test_a_journal_survives_the_first_quota_of_a_user(street: Street) -> None:
    """The lease was granted after the admin call had given up, so the mount knew of no owners to reserve."""
    await lease(street.bob)
    await street.site.apply(ops.SetQuota(street.admin.attached.volume_id, ops.QUOTA_USER, 7, Limits(bytes=500 * MIB)))
    await street.assert_bob_can_write()


@pytest.mark.full
async def test_a_session_reserves_a_bounded_number_of_owners(street: Street) -> None:
    eve = street.hostile
    assert (await eve.ask(pb.ReserveHeadroom(owners=[1]))).errno == errno.EAGAIN  # it has no lease
    await lease(eve)
    for owners in (range(5), [2 * GROUP]):
        assert (await eve.ask(pb.ReserveHeadroom(owners=owners))).errno == errno.EINVAL
    answers = [await eve.ask(pb.ReserveHeadroom(owners=range(at, at + 4))) for at in range(0, OWNERS_MAX + 4, 4)]
    assert [one.errno for one in answers[-2:]] == [0, errno.EAGAIN]
    assert await recalls(eve) == [EVERYTHING]


@pytest.mark.full
async def test_a_recalled_holder_may_use_its_whole_window_and_send_it_again(street: Street) -> None:
    await street.limit(street.admin.root, 200 * MIB)
    await lease(street.bob, street.hostile)
    await street.assert_bob_can_write()
    half = WINDOW_BYTES // 2 - CHANGE_BYTES
    changes = {90 + at: pb.Fallocate(ino=street.own.file, offset=at * half, length=half) for at in range(2)}
    ino_of(await journal(street.hostile, changes[90], seq=90))
    assert await recalls(street.hostile) == [EVERYTHING]
    async with street.eve(**LEASES, **street.hostile.proof) as back:
        for seq, change in changes.items():
            ino_of(await journal(back, change, seq=seq))


@pytest.mark.full
async def test_a_journal_survives_a_restart(tmp_path: Path) -> None:
    async with secured(tmp_path) as site:
        scene = await Scene().build(site)
        async with scene.eve(**LEASES) as first:
            await lease(first)
            seen = site.server.store.index_applied
    async with secured(tmp_path) as scene.site, scene.eve(**LEASES, **first.proof) as back:
        ino_of(await journal(back, pb.Fallocate(ino=scene.own.file, length=10 * WINDOW_BYTES), seen=seen))


async def test_leases_end_before_a_volume_without_limits_is_full(street: Street) -> None:
    await lease(street.bob)
    eve = street.hostile
    files = [ino_of(await eve.ask(pb.TmpFile(parent=street.own.top))) for _ in range(64)]
    flood = [
        pb.Request(seq=1000 + at, fallocate=pb.Fallocate(ino=ino, length=(1 << 57) - 8192)) for at, ino in enumerate(files)
    ]
    eve.send(requests=[one.SerializeToString() for one in flood])
    await eve.ask(pb.TmpFile(parent=street.own.top))
    await street.assert_bob_can_write()
    while not any(one.recall.scope == pb.Recall.EVERYTHING for one in street.bob.notes):
        await street.bob.receive()


async def test_the_quota_bounds_a_removed_file(street: Street) -> None:
    await street.limit(street.own.top, MIB)
    eve, top = street.hostile, street.own.top
    files = [ino_of(await eve.ask(make)) for make in (pb.TmpFile(parent=top), pb.Create(parent=top, name=b"new"))]
    ino_of(await eve.ask(pb.Unlink(parent=top, name=b"new")))
    for ino in files:
        assert (await eve.ask(pb.Fallocate(ino=ino, length=2 * MIB))).errno == errno.EDQUOT
        answers = [await eve.ask(pb.Fallocate(ino=ino, offset=at * MIB, length=MIB)) for at in range(3)]
        assert [one.errno for one in answers[::2]] == [0, errno.EDQUOT]  # the second depends on the directory's other files
        ino_of(await eve.ask(pb.Fallocate(ino=ino, mode=3, length=9 * MIB)))  # punches a hole


# --- time ---


@pytest.mark.full
async def test_the_trash_and_the_delete_queue_use_the_time_of_the_entry(street: Street) -> None:
    eve, store, now_ns = street.hostile, street.site.server.store, time.time_ns()
    steady_ns = machine.last_time(store)
    number = (await eve.ask(pb.AllocateIds(kind=2, count=1))).first_id
    ino_of(await eve.ask(pb.CommitSlices(ino=street.own.file, slices=[pb.NewSlice(slice=number, size=9, len=9)])))
    await lease(eve)
    for change in (
        pb.SetAttr(ino=street.own.file, valid=ops.SetAttrValid.SIZE),
        pb.Unlink(parent=street.own.top, name=b"file"),
    ):
        ino_of(await eve.ask(change, at_ns=now_ns - 23 * HOUR_NS))
    assert [len(trash.due(store, eve.attached.volume_id, steady_ns + hours * HOUR_NS, 9)) for hours in (23, 26)] == [0, 1]
    assert [one.queued_ns >= steady_ns for one in reads.pending_deletions(store)] == [True]


# --- recalls and reports ---


@pytest.mark.full
@pytest.mark.parametrize("inside", [False, True])
async def test_a_tenants_calls_recall_only_holders_in_its_directory(street: Street, inside: bool) -> None:
    await street.site.grant("eve", path=b"home", quotas=True)
    await lease(street.bob)
    place = {"volume": "vol", "path": b"home/dir"}
    async with intrude(street.site, "admin", **LEASES) as holder, line(street.site.client("eve")) as eve:
        for method, fields in (("Admin.SetQuota", {"account": place, "bytes": 1 << 40}), ("Admin.RemoveTree", place)):
            parent = street.own.dir if inside else street.admin.root
            assert (await holder.ask(pb.MkDir(parent=parent, name=method.encode()))).lease.ino
            call, asked = asyncio.create_task(eve.ok(method, **fields)), set()
            while not call.done():
                holder.write(reply(wanted := await recalls(holder)).SerializeToString())
                asked.update(wanted)
            await call
            assert (EVERYTHING in asked) == inside
    assert not await recalls(street.bob)


async def test_a_tenants_requests_ask_no_other_tenant(street: Street) -> None:
    eve, own = street.hostile, street.own
    await street.limit(own.dir, 1 << 40)
    await lease(street.bob)
    await eve.ask(pb.GetXattr(ino=own.top, name=b"keel.rbytes"))
    eve.send(returned=[ino_of(await eve.ask(pb.MkDir(parent=own.top, name=b"new")))])
    ino_of(await eve.ask(pb.Rename(parent=own.top, name=b"new", parent2=own.dir, name2=b"new")))
    assert not await recalls(street.bob)


@pytest.mark.full
async def test_a_holder_delays_neither_other_volumes_nor_its_revocation(street: Street) -> None:
    await street.site.admin.make_volume("other")
    await lease(street.hostile)
    async with line(street.site.admin) as admin:
        await admin.ok("Admin.Summary", volume="other")
        await admin.ok("Admin.RevokeGrant", name="eve")
    assert (await street.hostile.ended()).reason == "denied"
    assert not [one for one in street.hostile.notes if one.HasField("recall")]


@pytest.mark.full
@pytest.mark.parametrize(("granted", "named"), [("vol", "vol"), ("*", "")])
async def test_a_tenant_without_a_directory_cannot_make_its_neighbours_report(street: Street, granted: str, named: str) -> None:
    """No directories meant the whole volume, as they do for an administrator."""
    root = street.admin.root
    await street.admin.change(mkdir=pb.MkDir(parent=root, name=b"gone", mode=0o755))
    await street.site.grant("mal", volume=granted, path=b"gone")
    await street.admin.change(rename=pb.Rename(parent=root, name=b"gone", parent2=root, name2=b"elsewhere"))
    await lease(street.bob)
    async with line(street.site.client("mal")) as call:
        for refusal in (await call("Changelog.Sync", volume=named), await call("Admin.Summary", volume=named, path=b"gone")):
            assert "directory does not exist" in refusal.text
    assert not await recalls(street.bob)
