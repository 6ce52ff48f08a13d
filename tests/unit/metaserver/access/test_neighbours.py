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
from tests.unit.metaserver.admin_calls import admin_connection

HOUR_NS = 3600 * 10**9


# --- quota ---


@pytest.mark.full
async def test_a_journaled_change_requires_a_lease_and_a_write_back_operation(street: Street) -> None:
    assert (await journal(street.hostile, pb.Fallocate(ino=street.own.file, length=1))).errno == errno.EINVAL
    await lease(street.bob)
    assert (await journal(street.bob, pb.TmpFile(parent=street.other.top))).errno == errno.EINVAL


@pytest.mark.full
@pytest.mark.parametrize("step", [500 * MIB, 20 * MIB])
async def test_a_journal_cannot_use_up_another_tenants_quota(street: Street, step: int) -> None:
    await street.limit(street.admin.root, 501 * MIB)
    await lease(street.bob, street.hostile)
    offset = 0
    while not (await journal(street.hostile, pb.Fallocate(ino=street.own.file, offset=offset, length=step))).errno:
        offset += step
    await street.assert_bob_can_write()


async def test_a_journal_can_add_only_a_bounded_amount_once_snapshots_exceed_the_quota(street: Street) -> None:
    own = street.own
    await street.limit(own.top, 1000 * MIB)
    first = (await street.hostile.ask(pb.AllocateIds(kind=ops.SLICE_IDS, count=40))).first_id

    def write(number: int, size: int) -> pb.CommitSlices:
        slices = [pb.NewSlice(chunk=chunk, slice=first + 10 * number + chunk, size=size, len=size) for chunk in range(10)]
        return pb.CommitSlices(ino=own.file, slices=slices)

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
@pytest.mark.parametrize("attack", ["unreserved", "beyond the window", "chown"])
async def test_a_journal_cannot_use_the_user_quota_that_another_tenant_reserved(street: Street, attack: str) -> None:
    eve, own = street.hostile, street.own
    ino_of(await street.admin.change(fallocate=pb.Fallocate(ino=own.file, length=450 * MIB)))
    await street.site.apply(ops.SetQuota(street.admin.attached.volume_id, ops.QUOTA_USER, 7, Limits(bytes=500 * MIB)))
    await lease(street.bob, eve)
    inode = reads.getattr(street.site.server.store, own.file)
    for tenant in (street.bob, eve)[: 1 if attack == "unreserved" else 2]:
        owners = [7, GROUP + 7, inode.uid, GROUP + inode.gid]
        assert not (await tenant.ask(pb.ReserveHeadroom(owners=owners))).errno
    create_reply = await journal(
        eve, pb.Create(parent=own.top, name=b"new", mode=0o644, cred=pb.Cred(uid=7, gid=7, skip_checks=True))
    )
    if attack == "unreserved":
        assert create_reply.errno == errno.EDQUOT
    elif attack == "chown":
        assert (await journal(eve, pb.SetAttr(ino=own.file, valid=ops.SetAttrValid.UID, uid=7))).errno == errno.ENOSPC
    else:
        assert (await journal(eve, pb.Fallocate(ino=ino_of(create_reply), length=450 * MIB))).errno == errno.ENOSPC


@pytest.mark.full
async def test_a_journal_is_accepted_after_the_first_user_quota_is_set(street: Street) -> None:
    """Regression: the lease was granted after the admin call had given up, so the mount had reserved no per-owner headroom."""
    await lease(street.bob)
    await street.site.apply(ops.SetQuota(street.admin.attached.volume_id, ops.QUOTA_USER, 7, Limits(bytes=500 * MIB)))
    await street.assert_bob_can_write()


@pytest.mark.full
async def test_a_session_reserves_headroom_for_a_limited_number_of_owners(street: Street) -> None:
    eve = street.hostile
    assert (await eve.ask(pb.ReserveHeadroom(owners=[1]))).errno == errno.EAGAIN  # it has no lease
    await lease(eve)
    for owners in (range(5), [2 * GROUP]):
        assert (await eve.ask(pb.ReserveHeadroom(owners=owners))).errno == errno.EINVAL
    answers = [await eve.ask(pb.ReserveHeadroom(owners=range(index, index + 4))) for index in range(0, OWNERS_MAX + 4, 4)]
    assert [answer.errno for answer in answers[-2:]] == [0, errno.EAGAIN]
    assert await recalls(eve) == [EVERYTHING]


@pytest.mark.full
async def test_a_recalled_leaseholder_may_send_and_resend_a_full_journal(street: Street) -> None:
    await street.limit(street.admin.root, 200 * MIB)
    await lease(street.bob, street.hostile)
    await street.assert_bob_can_write()
    half = WINDOW_BYTES // 2 - CHANGE_BYTES
    changes = {90 + index: pb.Fallocate(ino=street.own.file, offset=index * half, length=half) for index in range(2)}
    ino_of(await journal(street.hostile, changes[90], seq=90))
    assert await recalls(street.hostile) == [EVERYTHING]
    async with street.eve(**LEASES, **street.hostile.resume_fields) as reconnected:
        for seq, change in changes.items():
            ino_of(await journal(reconnected, change, seq=seq))


@pytest.mark.full
async def test_a_journal_survives_a_restart(tmp_path: Path) -> None:
    async with secured(tmp_path) as site:
        scene = await Scene().build(site)
        async with scene.eve(**LEASES) as first:
            await lease(first)
            applied_index = site.server.store.index_applied
    async with secured(tmp_path) as scene.site, scene.eve(**LEASES, **first.resume_fields) as reconnected:
        ino_of(await journal(reconnected, pb.Fallocate(ino=scene.own.file, length=10 * WINDOW_BYTES), seen=applied_index))


async def test_leases_are_recalled_before_a_volume_without_limits_is_full(street: Street) -> None:
    await lease(street.bob)
    eve = street.hostile
    files = [ino_of(await eve.ask(pb.TmpFile(parent=street.own.top))) for _ in range(64)]
    flood = [
        pb.Request(seq=1000 + index, fallocate=pb.Fallocate(ino=ino, length=(1 << 57) - 8192))
        for index, ino in enumerate(files)
    ]
    eve.send(requests=[request.SerializeToString() for request in flood])
    await eve.ask(pb.TmpFile(parent=street.own.top))
    await street.assert_bob_can_write()
    while not any(note.recall.scope == pb.Recall.EVERYTHING for note in street.bob.notes):
        await street.bob.receive()


async def test_a_quota_also_limits_unlinked_open_files(street: Street) -> None:
    await street.limit(street.own.top, MIB)
    eve, top = street.hostile, street.own.top
    files = [ino_of(await eve.ask(make)) for make in (pb.TmpFile(parent=top), pb.Create(parent=top, name=b"new"))]
    ino_of(await eve.ask(pb.Unlink(parent=top, name=b"new")))
    for ino in files:
        assert (await eve.ask(pb.Fallocate(ino=ino, length=2 * MIB))).errno == errno.EDQUOT
        answers = [await eve.ask(pb.Fallocate(ino=ino, offset=index * MIB, length=MIB // 2 + 4096)) for index in range(2)]
        assert [answer.errno for answer in answers] == [0, errno.EDQUOT]
        ino_of(await eve.ask(pb.Fallocate(ino=ino, mode=3, length=9 * MIB)))  # punches a hole


# --- time ---


@pytest.mark.full
async def test_a_backdated_change_does_not_shorten_trash_retention_or_the_delete_delay(street: Street) -> None:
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
    assert [len(trash.expired_hours(store, eve.attached.volume_id, steady_ns + hours * HOUR_NS, 9)) for hours in (23, 26)] == [
        0,
        1,
    ]
    assert [deletion.queued_ns >= steady_ns for deletion in reads.pending_deletions(store)] == [True]


# --- recalls and reports ---


@pytest.mark.full
@pytest.mark.parametrize("inside", [False, True])
async def test_a_tenants_admin_calls_recall_only_leases_inside_its_directory(street: Street, inside: bool) -> None:
    await street.site.grant("eve", path=b"home", quotas=True)
    await lease(street.bob)
    place = {"volume": "vol", "path": b"home/dir"}
    async with intrude(street.site, "admin", **LEASES) as holder, admin_connection(street.site.client("eve")) as eve:
        for method, fields in (("Admin.SetQuota", {"account": place, "bytes": 1 << 40}), ("Admin.RemoveTree", place)):
            parent = street.own.dir if inside else street.admin.root
            assert (await holder.ask(pb.MkDir(parent=parent, name=method.encode()))).lease.ino
            call, all_recalled = asyncio.create_task(eve.ok(method, **fields)), set()
            while not call.done():
                holder.write(reply(recalled := await recalls(holder)).SerializeToString())
                all_recalled.update(recalled)
            await call
            assert (EVERYTHING in all_recalled) == inside
    assert not await recalls(street.bob)


async def test_the_requests_of_a_tenant_send_no_recall_to_another_tenant(street: Street) -> None:
    eve, own = street.hostile, street.own
    await street.limit(own.dir, 1 << 40)
    await lease(street.bob)
    await eve.ask(pb.GetXattr(ino=own.top, name=b"keel.rbytes"))
    eve.send(returned=[ino_of(await eve.ask(pb.MkDir(parent=own.top, name=b"new")))])
    ino_of(await eve.ask(pb.Rename(parent=own.top, name=b"new", parent2=own.dir, name2=b"new")))
    assert not await recalls(street.bob)


@pytest.mark.full
async def test_a_leaseholder_delays_neither_other_volumes_nor_its_own_revocation(street: Street) -> None:
    await street.site.admin.make_volume("other")
    await lease(street.hostile)
    async with admin_connection(street.site.admin) as admin:
        await admin.ok("Admin.Summary", volume="other")
        await admin.ok("Admin.RevokeGrant", name="eve")
    assert (await street.hostile.ended()).reason == "denied"
    assert not [note for note in street.hostile.notes if note.HasField("recall")]


@pytest.mark.full
@pytest.mark.parametrize(("granted", "named"), [("vol", "vol"), ("*", "")])
async def test_a_tenant_whose_directory_is_gone_cannot_cause_recalls_for_others(
    street: Street, granted: str, named: str
) -> None:
    """Regression: an empty list of directories meant the whole volume, as it does for an administrator."""
    root = street.admin.root
    await street.admin.change(mkdir=pb.MkDir(parent=root, name=b"gone", mode=0o755))
    await street.site.grant("mal", volume=granted, path=b"gone")
    await street.admin.change(rename=pb.Rename(parent=root, name=b"gone", parent2=root, name2=b"elsewhere"))
    await lease(street.bob)
    async with admin_connection(street.site.client("mal")) as call:
        for refusal in (await call("Changelog.Sync", volume=named), await call("Admin.Summary", volume=named, path=b"gone")):
            assert "directory does not exist" in refusal.text
    assert not await recalls(street.bob)
