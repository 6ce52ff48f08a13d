"""metaserver/lease behind real streams: who gets a lease, which requests of others recall it, and how it ends."""

from __future__ import annotations

import asyncio
import errno
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from keelfs.base.errors import ClientError
from keelfs.client.operations import FATTR_UID
from keelfs.core import entry as ops
from keelfs.core import footprint, reads
from keelfs.core.data.late_writes import NOTHING_SEEN
from keelfs.core.tree import directory
from keelfs.metaserver.lease import lessor
from keelfs.metaserver.lease.table import EVERYTHING, REPORT
from keelfs.protocol import wire
from keelfs.protos import admin_pb2, changelog_pb2, changelog_pb2_grpc
from keelfs.protos import meta_pb2 as pb
from tests.kit import acl_text
from tests.kit.servers.stream_peer import Harness, channel, ino_of, serving
from tests.kit.waiting import until
from tests.unit.metaserver import archived
from tests.unit.metaserver.leased_scene import Mount, Scene, mount, scene

USER = pb.Cred(uid=0, gid=0)


# --- granting ---------------------------------------------------------------------------------------------------------------


async def test_only_a_client_that_asks_for_leases_gets_one(tmp_path: Path) -> None:
    async with serving(tmp_path) as harness:
        for attach, expected in [
            ({}, True),
            ({"leases": False}, False),
            ({"acknowledges": False}, False),
            ({"machine": 0}, False),
        ]:
            peer = await mount(harness, **attach)
            _, leased = await peer.mkdir(b"d%d" % peer.attached.session)
            assert leased == expected, attach


async def test_a_directory_created_under_a_lease_is_leased_implicitly(tmp_path: Path) -> None:
    async with scene(tmp_path) as site:
        request = pb.Request(seq=50, at_ns=1, mkdir=pb.MkDir(parent=site.leased, name=b"below", mode=0o755))
        (created,) = await site.holder.ask([request])
        assert not created.errno
        assert not created.HasField("lease")
        assert site.table.holds(site.holder.attached.session, ino_of(created))


async def test_a_directory_with_an_inherited_acl_is_leased(tmp_path: Path) -> None:
    async with scene(tmp_path) as site:
        value = acl_text.to_bytes("u::rwx,u:1001:rwx,g::r-x,m::rwx,o::---")
        request = pb.SetXattr(ino=site.other, name=acl_text.DEFAULT.encode(), value=value)
        assert not (await site.rival.change(setxattr=request)).errno
        assert (await site.holder.mkdir(b"heir", site.other))[1] is True


async def test_a_user_quota_recalls_leases_and_a_small_volume_limit_prevents_them(tmp_path: Path) -> None:
    async with scene(tmp_path) as site:
        async with site.harness.admin_stub() as stub:
            account = admin_pb2.QuotaAccount(volume="vol", kind=ops.QUOTA_USER, number=1000)
            await stub.SetQuota(admin_pb2.SetQuotaRequest(account=account, inodes=100))
        assert EVERYTHING in site.holder.recalled
        await site.harness.make_volume("small", capacity_inodes=1000)
        limited = await mount(site.harness, volume="small")
        assert (await limited.mkdir(b"d"))[1] is False


async def test_a_nearly_full_disk_grants_no_leases(tmp_path: Path) -> None:
    async with scene(tmp_path) as site:
        writes = site.harness.server.leader_state.writes
        request = pb.MkDir(parent=site.holder.root, name=b"d", mode=0o755, claims=True)
        writes.set_space_short("a test says so")
        assert (await site.holder.change(mkdir=request)).errno == errno.ENOSPC
        writes.set_space_short(None)
        assert (await site.holder.mkdir(b"d"))[1] is True


async def test_a_nearly_full_disk_recalls_leases_and_still_accepts_their_journals(tmp_path: Path) -> None:
    async with scene(tmp_path) as site:
        leader_state = site.harness.server.leader_state
        site.holder.frozen = True
        leader_state.space_short("a test says so")
        await site.holder.until(lambda: site.holder.recalled == [EVERYTHING])
        late = pb.Create(parent=site.leased, name=b"late", mode=0o644)
        assert not (await site.holder.change(create=late, at_ns=1)).errno
        assert (await site.holder.create(b"new", site.leased)).errno == errno.ENOSPC


async def test_mounting_a_leased_subdirectory_recalls_its_lease(tmp_path: Path) -> None:
    async with scene(tmp_path) as site:
        inside = await mount(site.harness, subdir=b"leased")
        assert inside.root == site.leased
        assert site.holder.recalled == [site.leased]


async def test_the_periodic_check_of_limits_does_not_lift_a_lease_suspension(tmp_path: Path) -> None:
    async with scene(tmp_path) as site:
        leader_state, volume = site.harness.server.leader_state, site.holder.attached.volume_id
        async with leader_state.leasing.suspended(volume):
            await leader_state.limit_survey.run_once()
            assert (await site.holder.mkdir(b"meanwhile"))[1] is False
        assert (await site.holder.mkdir(b"later"))[1] is True


async def test_a_resent_mkdir_does_not_lease_a_directory_that_others_have_seen(tmp_path: Path) -> None:
    async with scene(tmp_path) as site:
        again = {"seq": site.holder.seq - 1}
        await site.rival.lookup(b"leased")
        assert (await site.holder.mkdir(b"leased", **again)) == (site.leased, False)
        assert not len(site.table)


async def test_a_new_directory_is_not_leased_if_another_mount_uses_it_first(tmp_path: Path) -> None:
    async with scene(tmp_path) as site:
        site.rival.frozen = True  # has the root in its cache, so the answer waits for it
        await site.rival.read(readdir=pb.ReadDir(ino=site.rival.root, attrs=True))
        third = await mount(site.harness)
        site.holder.frozen = True
        creating = asyncio.create_task(site.holder.mkdir(b"new"))
        await until(lambda: len(site.table) == 2)
        lookup = await third.lookup(b"new")
        await site.rival.send(pb.ClientFrame(acknowledged=1000))
        assert await creating == (ino_of(lookup), False)
        assert not site.holder.recalled


# --- recalling --------------------------------------------------------------------------------------------------------------

MUST_RECALL: dict[str, Callable[[Scene], dict[str, Any]]] = {
    "lookup": lambda s: {"lookup": pb.Lookup(parent=s.rival.root, name=b"leased")},
    "lookup in it": lambda s: {"lookup": pb.Lookup(parent=s.leased, name=b"x")},
    "getattr": lambda s: {"getattr": pb.GetAttr(ino=s.leased)},
    "getattr below it": lambda s: {"getattr": pb.GetAttr(ino=s.below)},
    "commit below it": lambda s: {"commit_slices": pb.CommitSlices(ino=s.below)},
    "access": lambda s: {"access": pb.Access(ino=s.leased, mask=1)},
    "readdir": lambda s: {"readdir": pb.ReadDir(ino=s.leased)},
    "listxattr": lambda s: {"listxattr": pb.ListXattr(ino=s.leased)},
    "getxattr": lambda s: {"getxattr": pb.GetXattr(ino=s.leased, name=b"user.x")},
    "open": lambda s: {"open": pb.Open(ino=s.leased)},
    "resolve": lambda s: {"resolve": pb.ResolvePath(start=s.rival.root, path=b"leased")},
    "create": lambda s: {"create": pb.Create(parent=s.leased, name=b"x", mode=0o644)},
    "mkdir": lambda s: {"mkdir": pb.MkDir(parent=s.leased, name=b"x", mode=0o755)},
    "tmpfile": lambda s: {"tmpfile": pb.TmpFile(parent=s.leased, mode=0o644)},
    "unlink": lambda s: {"unlink": pb.Unlink(parent=s.leased, name=b"x")},
    "rmdir": lambda s: {"rmdir": pb.RmDir(parent=s.rival.root, name=b"leased")},
    "link": lambda s: {"link": pb.Link(ino=s.other, parent=s.leased, name=b"x")},
    "rename": lambda s: {"rename": pb.Rename(parent=s.rival.root, name=b"leased", parent2=s.other, name2=b"x")},
    "rename onto it": lambda s: {
        "rename": pb.Rename(parent=s.holder.root, name=b"other", parent2=s.holder.root, name2=b"leased")
    },
    "rename into it": lambda s: {"rename": pb.Rename(parent=s.rival.root, name=b"other", parent2=s.leased, name2=b"x")},
    "setattr": lambda s: {"setattr": pb.SetAttr(ino=s.leased, valid=1, mode=0o700)},
    "setxattr": lambda s: {"setxattr": pb.SetXattr(ino=s.leased, name=b"user.x", value=b"x")},
    "repack": lambda s: {"repack": pb.Repack(inodes=[s.other, s.below], chunks=[0, 0])},
    "set_flags": lambda s: {"set_flags": pb.SetFlags(ino=s.leased, flags=0x40)},
    "clone": lambda s: {"clone": pb.Clone(ino=s.leased, parent=s.rival.root, name=b"copy", cred=USER)},
}
MUST_NOT_RECALL: dict[str, Callable[[Scene], dict[str, Any]]] = {
    "getattr of the parent": lambda s: {"getattr": pb.GetAttr(ino=s.rival.root)},
    "lookup of another": lambda s: {"lookup": pb.Lookup(parent=s.rival.root, name=b"other")},
    "lookup of nothing": lambda s: {"lookup": pb.Lookup(parent=s.rival.root, name=b"nothing")},
    "create": lambda s: {"create": pb.Create(parent=s.rival.root, name=b"new", mode=0o644)},
    "mkdir of the name": lambda s: {"mkdir": pb.MkDir(parent=s.rival.root, name=b"leased", mode=0o755)},
    "rename beside it": lambda s: {"rename": pb.Rename(parent=s.rival.root, name=b"file", parent2=s.other, name2=b"f")},
    "setattr of the parent": lambda s: {"setattr": pb.SetAttr(ino=s.rival.root, valid=1, mode=0o700)},
}


@pytest.fixture
async def held(tmp_path: Path) -> AsyncIterator[Scene]:
    async with scene(tmp_path) as prepared:
        yield prepared


async def ask(peer: Mount, operation: dict[str, Any]) -> pb.Response:
    (kind,) = operation
    is_read = kind not in wire.CHANGES
    return await (peer.read(**operation) if is_read else peer.change(**operation))


@pytest.mark.full
@pytest.mark.parametrize("case", MUST_RECALL)
async def test_a_request_for_a_leased_directory_waits_until_the_lease_is_returned(held: Scene, case: str) -> None:
    held.holder.frozen = True
    pending = asyncio.create_task(ask(held.rival, MUST_RECALL[case](held)))
    await held.holder.until(lambda: held.holder.recalled == [held.leased])
    await held.rival.read(getattr=pb.GetAttr(ino=held.other))  # overtakes the waiting request
    assert not pending.done()
    await held.holder.send(pb.ClientFrame(acknowledged=1000, returned=[held.leased]))
    held.holder.frozen = False
    await pending
    assert not len(held.table)


@pytest.mark.full
@pytest.mark.parametrize("case", MUST_NOT_RECALL)
async def test_a_request_outside_a_leased_directory_recalls_nothing(held: Scene, case: str) -> None:
    await ask(held.rival, MUST_NOT_RECALL[case](held))
    assert len(held.table) == 1
    assert not held.holder.recalled


async def test_a_listing_omits_the_attributes_of_directories_leased_to_others(held: Scene) -> None:
    for peer, has_attr in ((held.rival, False), (held.holder, True)):
        listed = await peer.read(readdir=pb.ReadDir(ino=peer.root, attrs=True))
        assert {entry.name: bool(entry.attr) for entry in listed.entries} == {
            b"other": True,
            b"file": True,
            b"leased": has_attr,
        }
    assert not held.holder.recalled


async def test_a_session_of_another_volume_recalls_nothing(held: Scene) -> None:
    await held.harness.make_volume("foreign")
    stranger = await mount(held.harness, volume="foreign")
    assert (await stranger.read(getattr=pb.GetAttr(ino=held.leased))).errno == errno.ENOENT
    assert not held.holder.recalled


async def test_a_planned_failover_waits_for_the_changes_of_leaseholders(held: Scene) -> None:
    held.holder.frozen = True
    owner = changelog_pb2.StandingReply(epoch=1, cluster="the mirror", admins="mirror:7421")
    async with channel(held.harness.admin, None) as opened:
        request = changelog_pb2.ReplaceRequest(cluster=held.holder.attached.cluster, owner=owner)
        replacing = changelog_pb2_grpc.MirrorStub(opened).Replace(request)
        await held.holder.until(lambda: EVERYTHING in held.holder.recalled)
        assert not (await held.holder.change(at_ns=1, create=pb.Create(parent=held.leased, name=b"last", mode=0o644))).errno
        await held.holder.send(pb.ClientFrame(returned_all=True))
        await replacing
    assert (await held.holder.create(b"later")).errno == errno.EROFS


async def test_requests_from_the_leaseholder_recall_nothing(held: Scene) -> None:
    for make_request in MUST_RECALL.values():
        if "clone" not in (operation := make_request(held)):
            await ask(held.holder, operation)
    assert not held.holder.recalled


# --- ends -------------------------------------------------------------------------------------------------------------------


def freeze_holder(held: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the holder ignore recalls while its stream stays open, and shorten the wait for it."""
    held.holder.frozen = True
    monkeypatch.setattr("keelfs.metaserver.lease.table.LEASE_S", 0.2)


async def test_an_unresponsive_leaseholder_loses_its_lease_on_the_directory(
    held: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    freeze_holder(held, monkeypatch)
    assert ino_of(await held.rival.lookup(b"leased")) == held.leased
    assert not len(held.table)


async def test_a_holder_that_does_not_answer_delays_others_once(held: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    await held.holder.mkdir(b"second")
    freeze_holder(held, monkeypatch)
    await held.rival.lookup(b"leased")
    assert not len(held.table)


async def late_changes(held: Scene, meanwhile: dict[str, Any]) -> tuple[Mount, list[pb.Request]]:
    """Expire the holder's session, apply another mount's request `meanwhile`, and wake the session.

    Return the holder's new stream, and its two late changes, which are not sent yet: a chmod of its file and a create.
    """
    attached, at_ns = held.holder.attached, time.time_ns()
    await held.holder.close()
    sessions = held.harness.server.leader_state.sessions
    await sessions.close(sessions.get(attached.session), expired=True)
    assert not (await ask(held.rival, meanwhile)).errno
    resumed = held.harness.stranger(Mount)
    resumed.frozen = True
    await resumed.attach(wakes=True, session=attached.session, secret=attached.secret, leases=True, acknowledges=True)
    chmod = pb.Request(seq=100, at_ns=at_ns, setattr=pb.SetAttr(ino=held.below, valid=1, mode=0o600))
    chmod.expected_values = b"%x" % 0o100644
    return resumed, [
        chmod,
        pb.Request(seq=101, after=100, at_ns=at_ns, create=pb.Create(parent=held.leased, name=b"after", mode=0o644)),
    ]


@pytest.mark.parametrize("case", ["getattr below it", "create"])
async def test_late_changes_are_applied_if_they_overwrite_nothing(short_lease: None, held: Scene, case: str) -> None:
    resumed, late = await late_changes(held, MUST_RECALL[case](held))
    await resumed.send_requests(*late)
    await until(lambda: directory.find(held.harness.server.store, held.leased, b"after"))


@pytest.mark.parametrize("case", ["chmod", "unlink"])
async def test_a_late_change_that_would_overwrite_another_is_refused(short_lease: None, held: Scene, case: str) -> None:
    """Invariant L4. The change after it is not applied either."""
    chmod, unlink = pb.SetAttr(ino=held.below, valid=1, mode=0o640), pb.Unlink(parent=held.leased, name=b"a file")
    await held.rival.read(open=pb.Open(ino=held.below))  # so that the removed file is not freed
    resumed, late = await late_changes(held, {"setattr": chmod} if case == "chmod" else {"unlink": unlink})
    assert [answer.errno for answer in await resumed.ask(late)] == [errno.EIO, errno.ECANCELED]
    assert (await held.rival.lookup(b"after", held.leased)).errno == errno.ENOENT


@pytest.mark.parametrize(("new_owner", "code", "mode"), [(0, 0, 0o600), (7, errno.EPERM, 0o644)])
async def test_a_late_chmod_is_refused_if_the_owner_has_changed(
    short_lease: None, held: Scene, new_owner: int, code: int, mode: int
) -> None:
    """Otherwise a former owner could make a file world-accessible after its chown."""
    resumed, (chmod, _) = await late_changes(held, {"setattr": pb.SetAttr(ino=held.below, valid=FATTR_UID, uid=new_owner)})
    chmod.setattr.checked.uid = 0
    assert [answer.errno for answer in await resumed.ask([chmod])] == [code]
    assert reads.getattr(held.harness.server.store, held.below).mode & 0o777 == mode


async def test_nothing_is_applied_after_a_journaled_change_that_fails(held: Scene) -> None:
    """`ln f x && rm f` in one log entry: without the link, the unlink would remove the file's only name."""
    await held.holder.create(b"x", held.leased)
    link = pb.Request(seq=100, at_ns=1, link=pb.Link(ino=held.below, parent=held.leased, name=b"x"))
    unlink = pb.Request(seq=101, after=100, at_ns=1, unlink=pb.Unlink(parent=held.leased, name=b"a file"))
    assert [answer.errno for answer in await held.holder.ask([link, unlink])] == [errno.EEXIST, errno.ECANCELED]
    assert ino_of(await held.rival.lookup(b"a file", held.leased)) == held.below


async def test_a_late_change_does_not_hide_a_conflict_from_the_next_one(short_lease: None, held: Scene) -> None:
    resumed, (chmod, create) = await late_changes(held, MUST_RECALL["setattr"](held))
    create.after = 0
    await resumed.send_requests(create)
    await until(lambda: directory.find(held.harness.server.store, held.leased, b"after"))
    chmod.setattr.ino = held.leased
    chmod.expected_values = b"%x" % 0o40711
    assert (await resumed.ask([chmod]))[0].errno == errno.EIO


def in_one_turn(harness: Harness, *sent: tuple[Mount, pb.Request]) -> None:
    """Deliver these requests to the leader before it applies any of them."""
    leader = harness.server.leader_state
    for peer, request in sent:
        session = leader.sessions.get(peer.attached.session)
        leader.stream_handler.take(
            session, session.stream, pb.ClientFrame(requests=[request.SerializeToString()]).SerializeToString()
        )


async def test_a_late_change_conflicts_with_a_newer_change_that_is_not_applied_yet(short_lease: None, held: Scene) -> None:
    resumed, (chmod, _) = await late_changes(held, MUST_RECALL["getattr"](held))
    newer = pb.Request(seq=100, setattr=pb.SetAttr(ino=held.below, valid=1, mode=0o640))
    in_one_turn(held.harness, (held.rival, newer), (resumed, chmod))
    await until(lambda: reads.getattr(held.harness.server.store, held.below).mode == 0o100640)
    assert (await resumed.ask([chmod]))[0].errno == errno.EIO


def commit(ino: int, seq: int, size: int, seen: int = 0) -> pb.Request:
    """Return a commit that overwrites the first `size` bytes. With `seen`, they were written before the session expired."""
    return pb.Request(seq=seq, seen=seen, commit_slices=pb.CommitSlices(ino=ino, slices=[pb.NewSlice(len=size)]))


async def shared_file(held: Scene) -> tuple[int, int]:
    """A file outside the lease, and its version."""
    ino = ino_of(await held.holder.lookup(b"file"))
    return ino, reads.getattr(held.harness.server.store, ino).data_version


@pytest.mark.parametrize("between", ["nothing", "an ordinary change"])
async def test_a_late_commit_does_not_hide_a_write_that_arrives_right_after_it(held: Scene, between: str) -> None:
    """Invariant L4. In one log entry, both would give the file the same version."""
    ino, seen = await shared_file(held)
    own_requests = [commit(ino, 100, 1, seen)]
    if between != "nothing":
        own_requests.append(pb.Request(seq=101, setattr=pb.SetAttr(ino=ino, valid=1, mode=0o640)))
    in_one_turn(held.harness, *[(held.holder, request) for request in own_requests], (held.rival, commit(ino, 100, 2)))
    await until(lambda: reads.getattr(held.harness.server.store, ino).size == 2)
    assert (await held.holder.ask([commit(ino, 102, 3, seen)]))[0].errno == errno.EIO


async def test_a_commit_whose_lock_was_lost_is_refused_even_after_a_late_commit(held: Scene) -> None:
    ino, seen = await shared_file(held)
    assert not (await held.holder.ask([commit(ino, 100, 1, seen)]))[0].errno
    assert (await held.holder.ask([commit(ino, 101, 2, NOTHING_SEEN)]))[0].errno == errno.EIO


async def test_a_commit_resent_after_a_session_expiry_does_not_conflict_with_the_next(held: Scene) -> None:
    ino, seen = await shared_file(held)
    assert not (await held.holder.ask([commit(ino, 100, 1)]))[0].errno
    assert [answer.errno for answer in await held.holder.ask([commit(ino, 100, 1, seen), commit(ino, 101, 2, seen)])] == [0, 0]


async def test_no_lease_is_granted_while_a_late_change_is_not_applied(tmp_path: Path, short_lease: None) -> None:
    async with scene(tmp_path) as old:
        holder_attached = old.holder.attached
    async with serving(tmp_path, volume=False) as harness:
        other, resumed = await mount(harness), harness.stranger(Mount)
        await other.lookup(b"leased")
        resumed.frozen = True
        await resumed.attach(session=holder_attached.session, secret=holder_attached.secret, leases=True, acknowledges=True)
        late = pb.Request(seq=100, at_ns=time.time_ns(), create=pb.Create(parent=old.leased, name=b"late", mode=0o644))
        in_one_turn(harness, (resumed, late), (other, pb.Request(acquire_lease=pb.AcquireLease(ino=old.leased, entries_max=9))))
        assert not len(harness.server.leader_state.leases)


@pytest.mark.parametrize("lists_it", [False, True])
async def test_a_file_that_an_absent_holder_may_have_open_is_kept_until_it_is_back(
    short_lease: None, held: Scene, lists_it: bool
) -> None:
    open_files, attached = held.harness.server.leader_state.tables.open_files, held.holder.attached
    await held.holder.send(pb.ClientFrame(released=[held.below]))
    await until(lambda: not open_files.held(held.below))
    await held.holder.close()
    assert not (await held.rival.unlink(b"a file", held.leased)).errno
    assert open_files.held(held.below)
    resumed = await mount(held.harness, session=attached.session, secret=attached.secret, open_inodes=[held.below] * lists_it)
    await resumed.lookup(b"file")
    assert open_files.held(held.below) == lists_it
    await resumed.send(pb.ClientFrame(released=[held.below]))
    await until(lambda: not open_files.held(held.below))


async def test_a_file_that_a_claimant_may_have_open_is_kept_until_it_is_back(short_lease: None, held: Scene) -> None:
    open_files, attached = held.harness.server.leader_state.tables.open_files, held.holder.attached
    await held.holder.send(pb.ClientFrame(released=[held.below]))
    await until(lambda: not open_files.held(held.below))
    await held.lose_holder_and_leader()
    open_files = held.harness.server.leader_state.tables.open_files
    removing = asyncio.create_task(held.rival.unlink(b"a file", held.leased))
    await until(lambda: held.table.claims.blocking_s(attached.session))
    resumed = await mount(held.harness, session=attached.session, secret=attached.secret, open_inodes=[held.below])
    assert not (await removing).errno
    assert open_files.held(held.below)
    await resumed.send(pb.ClientFrame(released=[held.below]))
    await until(lambda: not open_files.held(held.below))


async def test_lease_requests_are_limited_to_a_share_of_the_leaders_time(held: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lessor, "SHARE", 1e-9)
    answers = await held.holder.ask([pb.Request(acquire_lease=pb.AcquireLease(ino=held.holder.root)) for _ in range(2)])
    assert ["too many leases" in answer.detail for answer in answers] == [False, True]


async def test_a_directory_with_too_many_entries_is_not_leased_whole(held: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    """Collecting its entries would block the leader for up to 0.3 s."""
    monkeypatch.setattr(footprint, "WHOLE_ENTRIES_MAX", 0)
    [answer] = await held.holder.ask([pb.Request(acquire_lease=pb.AcquireLease(ino=held.holder.root, entries_max=9))])
    assert (answer.errno, answer.detail) == (errno.EAGAIN, "the directory has more than 0 entries")


async def test_a_change_marked_as_journaled_cannot_bypass_the_lease_of_another_mount(held: Scene) -> None:
    late = pb.Request(seq=100, at_ns=1, create=pb.Create(parent=held.leased, name=b"x", mode=0o644))
    assert (await held.rival.ask([late]))[0].errno == errno.EAGAIN
    assert (await held.holder.lookup(b"x", held.leased)).errno == errno.ENOENT


async def test_a_clone_requests_journal_reports_and_recalls_no_unrelated_lease(held: Scene) -> None:
    assert not (await held.rival.change(clone=pb.Clone(ino=held.other, parent=held.rival.root, name=b"c", cred=USER))).errno
    assert held.holder.recalled == [REPORT]


async def test_each_request_for_a_journal_report_waits_for_its_own_reply(held: Scene) -> None:
    """The first report may lack changes that were made before the second request."""
    held.holder.frozen = True
    first, second = [asyncio.create_task(held.table.await_reports()) for _ in range(2)]
    await held.holder.until(lambda: held.holder.recalled == [REPORT])
    await held.holder.send(pb.ClientFrame(reported=True))
    await first
    await held.holder.until(lambda: held.holder.recalled == [REPORT, REPORT])
    assert not second.done()
    await held.holder.send(pb.ClientFrame(reported=True))
    await second


async def test_waits_for_recalls_end_when_the_leadership_ends(held: Scene) -> None:
    held.holder.frozen = True
    waiting = asyncio.create_task(held.table.await_recalls(held.table.full_recalls(held.holder.attached.volume_id)))
    await held.holder.until(lambda: held.holder.recalled)
    held.table.end()
    await waiting


async def test_a_recall_is_resent_to_a_holder_that_reconnects(held: Scene) -> None:
    held.holder.frozen = True
    lookup = asyncio.create_task(held.rival.lookup(b"leased"))
    await held.holder.until(lambda: held.holder.recalled)
    await held.holder.close()
    attached = held.holder.attached
    await mount(held.harness, session=attached.session, secret=attached.secret)
    assert ino_of(await lookup) == held.leased


async def test_the_leases_of_a_session_end_with_it(held: Scene) -> None:
    held.holder.frozen = True
    lookup = asyncio.create_task(held.rival.lookup(b"leased"))
    await held.holder.until(lambda: held.holder.recalled)
    await held.holder.send(pb.ClientFrame(detach=True))
    assert ino_of(await lookup) == held.leased
    assert not len(held.table)


async def test_a_new_leader_delays_reads_until_other_mounts_have_sent_their_journals(tmp_path: Path) -> None:
    async with scene(tmp_path) as old:
        holder_attached, rival_attached = old.holder.attached, old.rival.attached
    async with serving(tmp_path, volume=False) as harness:
        reader = await mount(harness, session=rival_attached.session, secret=rival_attached.secret, leases=False)
        answer = asyncio.create_task(reader.lookup(b"leased"))
        holder = harness.stranger(Mount)
        holder.frozen = True
        await holder.attach(session=holder_attached.session, secret=holder_attached.secret, leases=True, acknowledges=True)
        await holder.until(lambda: EVERYTHING in holder.recalled)
        holder.seq = old.holder.seq  # or the create would get the result of an earlier change
        assert not (await holder.create(b"late", old.leased)).errno
        assert not answer.done()
        await holder.send(pb.ClientFrame(returned_all=True))
        assert ino_of(await answer) == old.leased


async def test_a_command_at_a_new_leader_waits_for_the_journals_of_earlier_leases(tmp_path: Path) -> None:
    """Regression: a dump right after an election lacked files that had been closed before it."""
    async with scene(tmp_path) as old:
        holder_attached, rival_attached = old.holder.attached, old.rival.attached
    async with serving(tmp_path, volume=False) as harness, harness.admin_stub() as stub:
        await mount(harness, session=rival_attached.session, secret=rival_attached.secret, leases=False)
        table = harness.server.leader_state.leases
        with mock.patch.object(table, "await_reports", wraps=table.await_reports) as reported:
            answer = stub.InodeInfo(admin_pb2.InodeInfoRequest(volume="vol", path=b"leased/late"))
            await until(lambda: reported.called)
        holder = harness.stranger(Mount)
        holder.frozen = True
        await holder.attach(session=holder_attached.session, secret=holder_attached.secret, leases=True, acknowledges=True)
        await holder.until(lambda: EVERYTHING in holder.recalled)
        holder.seq = old.holder.seq  # or the create would get the result of an earlier change
        late = await holder.create(b"late", old.leased)
        await holder.send(pb.ClientFrame(returned_all=True))
        assert (await answer).attr == late.attr


async def test_a_sync_of_all_volumes_waits_for_their_grace_periods(tmp_path: Path) -> None:
    async with scene(tmp_path) as old:
        holder_attached, rival_attached = old.holder.attached, old.rival.attached
    async with serving(tmp_path, volume=False) as harness:
        table = harness.server.leader_state.leases
        with mock.patch.object(table, "await_recalls", wraps=table.await_recalls) as answered:
            syncing = asyncio.create_task(archived.ask(harness, lambda client: client.sync_changelog()))
            await until(lambda: answered.called)
        assert answered.call_args_list[0].args[0], "it waits for nobody"
        for attached in (holder_attached, rival_attached):  # their return ends the grace period
            await mount(harness, session=attached.session, secret=attached.secret, leases=False)
        await syncing
        assert not table.grace(holder_attached.volume_id)
        with pytest.raises(ClientError, match="there is no volume 'mistyped'"):
            await archived.ask(harness, lambda client: client.sync_changelog("mistyped"))


async def test_a_new_leader_renews_reservations_before_it_grants_new_ones(tmp_path: Path) -> None:
    """Regression: the first mount to reconnect took the quota for which another had accepted data, so the other's `fsync`
    failed.
    """
    async with scene(tmp_path) as old:
        holder_attached, rival_attached = old.holder.attached, old.rival.attached
        await old.harness.server.leader_state.writes.call(
            ops.SetVolume(holder_attached.volume_id, '{"capacity_bytes": 1048576}')
        )
    async with serving(tmp_path, volume=False) as harness:
        everything = {"ino": old.below, "needed": 1 << 20, "wanted": 1 << 20}
        first, second = harness.stranger(Mount), harness.stranger(Mount)
        for resumed, attached in ((first, rival_attached), (second, holder_attached)):
            resumed.frozen = True
            await resumed.attach(session=attached.session, secret=attached.secret, leases=True, acknowledges=True)
        new = asyncio.create_task(first.read(reserve_quota=pb.ReserveQuota(**everything)))
        assert (await second.read(reserve_quota=pb.ReserveQuota(**everything, renews=True))).granted_bytes > 1 << 19
        await second.send(pb.ClientFrame(returned_all=True))
        assert not (await new).granted_bytes


async def test_mounts_that_report_to_a_new_leader_do_not_wait_for_each_other(tmp_path: Path) -> None:
    """Each mount reports only after its journal has been applied, so journals must not wait for the grace period."""
    async with scene(tmp_path) as old:
        holder_attached = old.holder.attached
    async with serving(tmp_path, volume=False) as harness:
        holder = await mount(harness, session=holder_attached.session, secret=holder_attached.secret)
        late = pb.Create(parent=old.leased, name=b"late", mode=0o644)
        assert not (await holder.change(seq=100, at_ns=1, create=late)).errno
        assert harness.server.leader_state.leases.grace(holder_attached.volume_id, holder_attached.session)


async def test_a_repeated_mkdir_does_not_hide_the_leases_of_others(held: Scene) -> None:
    """Regression: the lease was counted twice, so the leader concluded that no other session had a lease."""
    await held.holder.mkdir(b"leased", seq=1)
    await held.holder.send(pb.ClientFrame(returned=[held.leased]))
    third = await mount(held.harness)
    ino, _ = await third.mkdir(b"third")
    await held.holder.lookup(b"third")
    assert third.recalled == [ino]


async def test_a_new_leader_waits_only_briefly_for_mounts_that_do_not_return(tmp_path: Path, short_lease: None) -> None:
    async with scene(tmp_path) as old:
        rival_attached = old.rival.attached
    async with serving(tmp_path, volume=False) as harness:
        reader = await mount(harness, session=rival_attached.session, secret=rival_attached.secret, leases=False)
        assert ino_of(await reader.lookup(b"leased")) == old.leased


def test_every_request_that_names_an_inode_has_a_footprint() -> None:
    """Otherwise the request would bypass leases. The exceptions reveal nothing that a lease covers, or have their own check."""
    numbers = {"ino", "ino2", "inodes", "parent", "parent2"}
    operations = pb.Request.DESCRIPTOR.oneofs_by_name["op"].fields
    naming = {field.name for field in operations if numbers & set(field.message_type.fields_by_name)}
    # These read a slice, and the inode only proves the right to access it.
    immutable = {"file_urls", "check_blocks", "read_block", "read_digests"}
    snapshots = {"create_snapshot", "list_snapshots", "list_changed"}  # they wait for the reports of leaseholders instead
    snapshots.update(("measure_snapshot", "get_schedule"))
    snapshots.add("compare_entries")  # it follows list_changed and the listings of its directories
    leasing = {"acquire_lease", "load_entries", "rotate_lease"}
    snapshots |= {"schedule_snapshots"}  # the leader waits for those reports when it creates a scheduled snapshot
    assert naming - footprint.FIELDS.keys() == {"statfs", "note_reads", "check_copy", *leasing} | immutable | snapshots
