"""Quotas and summaries on the admin port, and how they appear to clients on the client port."""

from __future__ import annotations

import asyncio
import errno
import os
from itertools import pairwise

import grpc
import pytest

from keelfs.admin.node import cluster_view
from keelfs.admin.node.health import judge
from keelfs.cli.commands.quota import describe
from keelfs.core import entry as ops
from keelfs.core import reads
from keelfs.core.access.grant import Mode
from keelfs.core.model import Limits
from keelfs.core.space.accounts import DEFAULT_ID
from keelfs.metaserver.activity import claims
from keelfs.metaserver.admin.call_rules import RULES
from keelfs.metaserver.background import limit_survey
from keelfs.metaserver.replica.directory_paths import DirectoryPaths
from keelfs.protos import admin_pb2, admin_pb2_grpc, changelog_pb2, changelog_pb2_grpc, meta_pb2, text_names
from keelfs.rpc.admin_client import AdminClient, admin
from keelfs.rpc.changes import BEGINNING, Changes
from tests.kit.servers.granted import secured
from tests.kit.servers.stream_peer import channel, ino_of, serving
from tests.unit.metaserver.admin_calls import refused

pytestmark = pytest.mark.asyncio(loop_scope="session")
Code = grpc.StatusCode
DAY = 24 * 3600


def quota_account(**fields):
    return admin_pb2.QuotaAccount(volume="vol", **fields)


async def mkdir(peer, name, parent=0):
    return ino_of(await peer.change(mkdir=meta_pb2.MkDir(parent=parent or peer.root, name=name, mode=0o755)))


async def write(peer, name, size, parent=0):
    ino = ino_of(await peer.create(name, parent=parent))
    number = (await peer.change(allocate_ids=meta_pb2.AllocateIds(kind=2, count=1))).first_id
    piece = meta_pb2.NewSlice(chunk=0, pos=0, slice=number, size=size, len=size)
    return await peer.change(commit_slices=meta_pb2.CommitSlices(ino=ino, slices=[piece]))


async def test_set_quota_changes_only_the_given_limits(tmp_path):
    async with serving(tmp_path) as harness, harness.admin_stub() as stub:
        peer = await harness.peer()
        inner = await mkdir(peer, b"in ner", await mkdir(peer, b"d"))
        await write(peer, b"f", 5000, inner)
        quota = await stub.SetQuota(admin_pb2.SetQuotaRequest(account=quota_account(path="d/in ner"), bytes=1 << 20))
        assert (quota.path, quota.number, quota.bytes_used, quota.files, quota.dirs) == ("/d/in ner", inner, 8192, 1, 0)
        assert (quota.limits.bytes, quota.limits.inodes, quota.limits.grace_s) == (1 << 20, 0, 7 * DAY)
        quota = await stub.SetQuota(admin_pb2.SetQuotaRequest(account=quota_account(number=inner), inodes=7, grace_s=60))
        assert (quota.limits.bytes, quota.limits.inodes, quota.limits.grace_s) == (1 << 20, 7, 60)
        quota = await stub.SetQuota(admin_pb2.SetQuotaRequest(account=quota_account(number=inner), bytes=0))
        assert (quota.limits.bytes, quota.limits.inodes) == (0, 7)
        quota = await stub.SetQuota(admin_pb2.SetQuotaRequest(account=quota_account(number=inner), unset=True))
        assert not quota.HasField("limits")
        assert quota == await stub.GetQuota(quota_account(path="/d/in ner/"))


async def test_a_quota_path_that_is_not_utf8_is_preserved(tmp_path):
    async with serving(tmp_path) as harness, harness.admin_stub() as stub:
        peer = await harness.peer()
        await mkdir(peer, b"sub", await mkdir(peer, b"\xff"))
        await mkdir(peer, b"sub", await mkdir(peer, "\ufffd".encode()))
        account = quota_account(raw_path=b"/\xff")
        quota = await stub.SetQuota(admin_pb2.SetQuotaRequest(account=account, inodes=9))
        assert (quota.path, quota.raw_path) == ("/\ufffd", b"/\xff")
        assert os.fsencode(describe(await stub.GetQuota(account))["path"]) == b"/\xff"
        status = admin_pb2.StatusReply(soft_exceeded=[quota])
        RULES["Admin.Status"].hide(status)
        assert text_names.read(status.soft_exceeded[0], "path") == b""

        def watched_paths():
            with Changes(
                AdminClient(harness.admin, insecure=True), volume="vol", path=b"/\xff", after=BEGINNING, once=True
            ) as changes:
                return [change.path for change in changes]

        assert await asyncio.to_thread(watched_paths) == [b"/\xff", b"/\xff/sub", b"/\xff"]


async def test_invalid_quota_requests_are_refused_with_a_reason(tmp_path):
    async with serving(tmp_path) as harness, harness.admin_stub() as stub:
        peer = await harness.peer()
        file = ino_of(await peer.create(b"f"))
        await harness.make_volume("second")
        for request, expected in (
            (quota_account(number=file), (Code.INVALID_ARGUMENT, "not-a-directory", errno.ENOTDIR)),
            (quota_account(path="none"), (Code.NOT_FOUND, "refused", errno.ENOENT)),
            (quota_account(kind=1, number=1 << 32), (Code.INVALID_ARGUMENT, "bad-owner", errno.EINVAL)),
            (quota_account(path="a", raw_path=b"b"), (Code.INVALID_ARGUMENT, "bad-path", errno.EINVAL)),
            (quota_account(kind=3), (Code.INVALID_ARGUMENT, "bad-owner", errno.EINVAL)),
            (admin_pb2.QuotaAccount(volume="second", number=peer.root), (Code.NOT_FOUND, "other-volume", errno.ENOENT)),
        ):
            assert await refused(stub.GetQuota(request)) == expected, request
        soft_above_hard = admin_pb2.SetQuotaRequest(account=quota_account(), bytes=5, soft_bytes=6)
        assert await refused(stub.SetQuota(soft_above_hard)) == (Code.INVALID_ARGUMENT, "refused", errno.EINVAL)


async def test_list_quotas_returns_all_limited_accounts_in_pages(tmp_path, monkeypatch):
    monkeypatch.setattr("keelfs.metaserver.replica.quota_accounts.PAGE", 3)
    monkeypatch.setattr("keelfs.metaserver.replica.directory_paths.PAGE", 2)
    async with serving(tmp_path) as harness, harness.admin_stub() as stub:
        peer = await harness.peer()
        folders = [await mkdir(peer, b"d%d" % at) for at in range(8)]
        inner = await mkdir(peer, b"x", folders[5])
        for number in (*folders[:7], inner, peer.root):
            await stub.SetQuota(admin_pb2.SetQuotaRequest(account=quota_account(number=number), inodes=100))
        for number in (5, 6, 2**32 - 1):
            await stub.SetQuota(admin_pb2.SetQuotaRequest(account=quota_account(kind=1, number=number), bytes=1 << 30))

        async def listed(everybody):
            pages = stub.ListQuotas(admin_pb2.ListQuotasRequest(volume="vol", all=everybody))
            return [quota async for page in pages for quota in page.quotas]

        limited = await listed(everybody=False)
        assert {quota.path for quota in limited if not quota.kind} == {"/", "/d5/x", *(f"/d{at}" for at in range(7))}
        assert [quota.number for quota in limited if quota.kind] == [5, 6, 2**32 - 1]
        everybody = await listed(everybody=True)
        assert [(quota.kind, quota.number) for quota in everybody if quota.kind] == [
            (1, 0),
            (1, 5),
            (1, 6),
            (1, 2**32 - 1),
            (2, 0),
        ]


async def test_a_tree_that_is_being_removed_has_no_path(tmp_path):
    async with serving(tmp_path) as harness:
        peer = await harness.peer()
        inner = await mkdir(peer, b"inner", await mkdir(peer, b"outer"))
        store = harness.server.store
        assert await DirectoryPaths(store).of([inner, peer.root]) == {inner: b"/outer/inner", peer.root: b"/"}
        removed = await mkdir(peer, b"removed")
        await peer.change(rmdir=meta_pb2.RmDir(parent=peer.root, name=b"removed"))
        assert await DirectoryPaths(store).of([removed, 999]) == {removed: b"", 999: b""}


async def test_a_summary_shows_the_largest_entries_and_totals_the_rest(tmp_path, monkeypatch):
    monkeypatch.setattr("keelfs.metaserver.admin.summaries.PAGE", 3)
    async with serving(tmp_path) as harness, harness.admin_stub() as stub:
        peer = await harness.peer()
        big = await mkdir(peer, b"big")
        for at in range(6):
            await write(peer, b"f%d" % at, 4096 * (at + 1), big)
        await write(peer, b"small", 1)
        await mkdir(peer, b"empty")

        async def summary(**fields):
            reply = await stub.Summary(admin_pb2.SummaryRequest(volume="vol", **fields))
            return [(node.parent, node.name, node.type, node.bytes // 4096, node.files, node.dirs) for node in reply.nodes]

        assert await summary() == [(0, b"", 4, 22, 7, 2)]
        assert await summary(depth=2, entries=2) == [
            (0, b"", 4, 22, 7, 2),
            (0, b"big", 4, 21, 6, 0),
            (0, b"small", 8, 1, 1, 0),
            (0, b"", 0, 0, 0, 1),  # `empty` itself
            (1, b"f5", 8, 6, 1, 0),
            (1, b"f4", 8, 5, 1, 0),
            (1, b"", 0, 10, 4, 0),
        ]
        assert await summary(path=b"small", depth=3, entries=3) == [(0, b"", 8, 1, 1, 0)]
        too_much = stub.Summary(admin_pb2.SummaryRequest(volume="vol", depth=17))
        assert await refused(too_much) == (Code.INVALID_ARGUMENT, "too-much", errno.EINVAL)


async def test_a_summary_of_the_root_leaves_out_the_trash(tmp_path):
    async with serving(tmp_path, volume=False) as harness, harness.admin_stub() as stub:
        await harness.make_volume(trash_days=1)
        peer = await harness.peer()
        await write(peer, b"f", 5000)

        async def names():
            reply = await stub.Summary(admin_pb2.SummaryRequest(volume="vol", depth=1, entries=5))
            assert reply.nodes[0].bytes == sum(node.bytes for node in reply.nodes[1:])
            return [(node.name, node.bytes) for node in reply.nodes[1:]]

        assert await names() == [(b"f", 8192)]
        await peer.change(unlink=meta_pb2.Unlink(parent=peer.root, name=b"f"))
        assert await names() == []


async def test_statfs_reports_the_tightest_quota(tmp_path):
    async with serving(tmp_path) as harness, harness.admin_stub() as stub:
        peer = await harness.peer()
        outer = await mkdir(peer, b"outer")
        inner = await mkdir(peer, b"inner", outer)
        await write(peer, b"f", 4096, inner)
        await write(peer, b"g", 40960, outer)
        file = ino_of(await peer.lookup(b"f", inner))
        await stub.SetQuota(admin_pb2.SetQuotaRequest(account=quota_account(number=outer), bytes=65536, inodes=100))
        await stub.SetQuota(admin_pb2.SetQuotaRequest(account=quota_account(number=inner), bytes=1 << 20, inodes=5))

        async def statfs(ino):
            stats = (await peer.read(statfs=meta_pb2.StatFs(ino=ino))).statfs
            return stats.bytes_total, stats.bytes_used, stats.inodes_total, stats.inodes_used

        assert await statfs(peer.root) == (0, 45056, 0, 5)
        assert await statfs(outer) == (65536, 45056, 100, 3)
        assert await statfs(inner) == await statfs(file) == (65536, 45056, 5, 1)  # the outer quota has fewer bytes free
        removed = await mkdir(peer, b"removed", inner)
        await peer.read(open=meta_pb2.Open(ino=removed))
        assert not (await peer.change(rmdir=meta_pb2.RmDir(parent=inner, name=b"removed"))).errno
        assert await statfs(removed) == (0, 45056, 0, 6)  # a removed working directory is below no quota


async def test_virtual_xattrs_report_a_directorys_usage_and_quota(tmp_path):
    async with serving(tmp_path) as harness, harness.admin_stub() as stub:
        peer = await harness.peer()
        folder = await mkdir(peer, b"d")
        await mkdir(peer, b"e", folder)
        await write(peer, b"f", 5000, folder)

        async def get(name, ino=folder, **cred):
            request = meta_pb2.GetXattr(ino=ino, name=name, cred=meta_pb2.Cred(**cred))
            response = await peer.read(getxattr=request)
            return response.data or response.errno

        assert [await get(b"keel." + name) for name in (b"rsize", b"rfiles", b"rdirs")] == [b"8192", b"1", b"1"]
        assert await get(b"keel.quota") == errno.ENODATA
        await stub.SetQuota(admin_pb2.SetQuotaRequest(account=quota_account(number=folder), soft_inodes=9, grace_s=60))
        assert await get(b"keel.quota") == b"soft_inodes=9 grace_s=60"
        assert await get(b"keel.other") == errno.EOPNOTSUPP
        assert await get(b"keel.rsize", ino_of(await peer.lookup(b"f", folder))) == errno.ENODATA
        await peer.change(setattr=meta_pb2.SetAttr(ino=folder, valid=1, mode=0o700))
        assert await get(b"keel.rsize", uid=5, gid=5) == errno.EACCES
        assert not (await peer.read(listxattr=meta_pb2.ListXattr(ino=folder))).data


async def test_status_lists_the_accounts_above_a_soft_limit(tmp_path, monkeypatch):
    async with serving(tmp_path) as harness, harness.admin_stub() as stub:
        peer = await harness.peer()
        folder = await mkdir(peer, b"d")
        await stub.SetQuota(admin_pb2.SetQuotaRequest(account=quota_account(number=folder), soft_bytes=4096, grace_s=1000))
        await write(peer, b"f", 4096, folder)
        leader_state = harness.server.leader_state
        survey = leader_state.limit_survey
        await survey.run_once()
        assert not (await stub.Status(admin_pb2.StatusRequest())).soft_exceeded
        await write(peer, b"g", 1, folder)
        await survey.run_once()
        (exceeded,) = (await stub.Status(admin_pb2.StatusRequest())).soft_exceeded
        assert (exceeded.volume, exceeded.path, exceeded.bytes_used) == ("vol", "/d", 8192)
        assert 900 < exceeded.grace_left_s <= 1000
        monkeypatch.setattr(harness.server.resources.time, "shift_s", lambda: 86_400)  # the cluster was down for a day
        (shifted,) = (await stub.Status(admin_pb2.StatusRequest())).soft_exceeded
        assert shifted.soft_exceeded_since_ns == (await stub.GetQuota(quota_account(number=folder))).soft_exceeded_since_ns
        await peer.send(meta_pb2.ClientFrame(released=[ino_of(await peer.lookup(b"g", folder))]))
        await peer.unlink(b"g", folder)  # takes effect without another survey
        assert not (await stub.Status(admin_pb2.StatusRequest())).soft_exceeded


async def test_a_session_is_notified_of_limits_and_loses_its_reservation_on_resume(tmp_path):
    async with serving(tmp_path) as harness, harness.admin_stub() as stub:
        peer, other = await harness.peer(), await harness.peer()
        assert not peer.attached.limited
        await stub.SetVolume(admin_pb2.SetVolumeRequest(name="vol", settings_json='{"capacity_bytes":40960}'))
        await peer.until(lambda: any(note.HasField("limits_changed") for note in peer.notes))
        assert peer.notes[-1].limits_changed.limited
        assert (await harness.peer()).attached.limited
        ino = ino_of(await peer.create(b"f"))

        async def reserve(client, needed):
            response = await client.read(reserve_quota=meta_pb2.ReserveQuota(ino=ino, needed=needed, wanted=needed))
            return response.errno or response.granted_bytes

        assert await reserve(peer, 32768) == 32768
        assert await reserve(other, 32768) == errno.EAGAIN
        await peer.until(lambda: any(note.HasField("quota_wanted") for note in peer.notes))
        resumed = await harness.peer(session=peer.attached.session, secret=peer.attached.secret)
        assert resumed.attached.limited
        assert await reserve(other, 32768) == 32768


async def test_a_commit_that_is_refused_before_it_is_logged_keeps_its_quota_reservation(tmp_path):
    async with serving(tmp_path, volume=False) as harness:
        await harness.make_volume(capacity_bytes=1 << 20)
        peer = await harness.peer()
        leader_state = harness.server.leader_state
        ino = ino_of(await peer.create(b"f"))
        pool = (await peer.read(reserve_quota=meta_pb2.ReserveQuota(ino=ino, needed=4096, wanted=4096))).pool
        piece = meta_pb2.NewSlice(chunk=0, pos=0, slice=1, size=4096, len=4096)
        commit = meta_pb2.CommitSlices(ino=ino, slices=[piece], pool=pool, reserved_bytes=4096)
        leader_state.writes.set_space_short("the test says so")
        assert (await peer.change(commit_slices=commit)).errno == errno.ENOSPC
        assert not (await peer.change(seq=peer.seq, setattr=meta_pb2.SetAttr(ino=ino, valid=1, mode=0o600))).errno
        assert leader_state.tables.reservations.held == 4096


async def test_clients_are_notified_when_the_last_byte_limit_is_removed(tmp_path):
    async with serving(tmp_path) as harness, harness.admin_stub() as stub:
        peer = await harness.peer()
        survey = harness.server.leader_state.limit_survey
        for more, limited in (({"inodes": 7}, None), ({"bytes": 1 << 20}, True), ({"bytes": 0}, False)):
            peer.notes.clear()
            await stub.SetQuota(admin_pb2.SetQuotaRequest(account=quota_account(kind=1, number=5), **more))
            await survey.run_once()
            await peer.create(b"f")  # its answer follows any pending notifications
            announced = [note.limits_changed.limited for note in peer.notes if note.HasField("limits_changed")]
            assert (announced[-1] if announced else None) is limited
            assert (await harness.peer()).attached.limited is bool(limited)


async def test_path_lookup_in_a_deep_tree_is_bounded_and_does_not_block_the_loop(tmp_path, monkeypatch):
    monkeypatch.setattr("keelfs.metaserver.replica.directory_paths._LIMITED_DEPTH_MAX", 3)
    async with serving(tmp_path) as harness:
        peer, store, name = await harness.peer(), harness.server.store, b"n" * 255
        chain = [peer.root]
        for _ in range(17):
            chain.append(await mkdir(peer, name, chain[-1]))
        for depth, limits in ((16, {}), (3, {"entries_max": 100})):
            paths = [await DirectoryPaths(store, **limits).of([ino]) for ino in chain[depth : depth + 2]]
            assert paths == [{chain[depth]: (b"/" + name) * depth}, {chain[depth + 1]: b""}]
        monkeypatch.setattr("keelfs.base.paced.STEP_S", -1)
        search, turns = asyncio.create_task(DirectoryPaths(store).of(chain[-1:])), 0
        while not search.done():
            turns += 1
            await asyncio.sleep(0)
        assert turns > len(chain)


@pytest.mark.full
async def test_statfs_shows_a_users_quota_only_if_the_grant_can_write_as_that_user(tmp_path):
    async with secured(tmp_path) as site:
        await site.admin.make_volume()
        async with site.admin.admin_stub() as stub:
            for uid in (1, 2):
                await stub.SetQuota(admin_pb2.SetQuotaRequest(account=quota_account(kind=1, number=uid), inodes=10 * uid))

        async def limits(name, **terms):
            peer = await site.mounted(name, **terms)
            return [(await peer.read(statfs=meta_pb2.StatFs(ino=peer.root, uid=uid))).statfs.inodes_total for uid in (1, 2)]

        assert await limits("listed", users=(1,), groups=(1,)) == [10, 0]
        assert await limits("squashed", users=(1,), groups=(1,), squash=True) == [10, 10]
        assert await limits("reader", mode=Mode.READ_ONLY) == [0, 0]


@pytest.mark.full
@pytest.mark.parametrize("method", ["Admin.ListQuotas", "Changelog.Watch"])
async def test_long_paths_that_are_not_utf8_fit_the_default_message_size_of_grpc(tmp_path, method):
    async with serving(tmp_path) as harness, channel(harness.admin, None) as opened:
        peer, deep, count = await harness.peer(), 0, 300
        for _ in range(15):
            deep = await mkdir(peer, b"\xff" * 255, deep)
        inodes = [await mkdir(peer, b"%d" % number, deep) for number in range(count)]
        store, writes = harness.server.store, harness.server.leader_state.writes
        after, volume = store.index_applied, reads.volume_by_name(store, "vol").id
        await asyncio.gather(*[writes.call(ops.SetQuota(volume, ops.QUOTA_DIRECTORY, ino, Limits(inodes=9))) for ino in inodes])
        if method == "Admin.ListQuotas":
            pages = admin_pb2_grpc.AdminStub(opened).ListQuotas(admin_pb2.ListQuotasRequest(volume="vol"))
            assert sorted([quota.number async for page in pages for quota in page.quotas]) == sorted(inodes)
            return
        request = changelog_pb2.WatchRequest(after=after, until=2**62, once=True, effective_only=True)
        pages = [page async for page in changelog_pb2_grpc.ChangelogStub(opened).Watch(request)]
        assert [change.inode for page in pages for change in page.changes] == inodes
        assert any(change.index > page.index for page in pages for change in page.changes), "no entry was split"
        assert all(change.index > page.index for page, later in pairwise(pages) for change in later.changes)


async def full_quotas(harness) -> list[str]:
    verdict = judge(await asyncio.to_thread(cluster_view.query_group, [harness.admin], admin))
    assert "quota-full" not in [problem.kind for problem in verdict.problems]
    return [str(warning) for warning in verdict.warnings if warning.kind == "quota-full"]


async def test_every_kind_of_full_quota_is_named(tmp_path):
    async with serving(tmp_path) as harness, harness.admin_stub() as stub:
        peer = await harness.peer()
        await harness.server.leader_state.limit_survey.run_once()
        limits = {b"bytes": {"bytes": 5000}, b"inodes": {"inodes": 1}, b"claim": {"bytes": 4096}, b"roomy": {"bytes": 8192}}
        limits |= {b"soft": {"soft_bytes": 1, "grace_s": 0}, b"in grace": {"soft_bytes": 1, "grace_s": 1000}}
        for name, limit in limits.items():
            folder = await mkdir(peer, name)
            await write(peer, b"f", 4096, folder)
            await stub.SetQuota(admin_pb2.SetQuotaRequest(account=quota_account(number=folder), **limit))
            for mark, value in ((claims.MARK, b"pvc-1"), (claims.CLAIM_NAME, b"team/data")) * (name == b"claim"):
                root = meta_pb2.Cred(skip_checks=True)
                ino_of(await peer.change(setxattr=meta_pb2.SetXattr(ino=folder, name=mark, value=value, cred=root)))
        await peer.change(mkdir=meta_pb2.MkDir(parent=peer.root, name=b"u", cred=meta_pb2.Cred(uid=7, gid=8, skip_checks=True)))
        group = quota_account(kind=admin_pb2.QUOTA_KIND_GROUP, number=8)
        await stub.SetQuota(admin_pb2.SetQuotaRequest(account=group, inodes=1))
        default = quota_account(kind=admin_pb2.QUOTA_KIND_USER, number=DEFAULT_ID)
        await stub.SetQuota(admin_pb2.SetQuotaRequest(account=default, inodes=1))
        await peer.change(mkdir=meta_pb2.MkDir(parent=peer.root, name=b"v", cred=meta_pb2.Cred(uid=9, gid=9, skip_checks=True)))
        await stub.SetVolume(admin_pb2.SetVolumeRequest(name="vol", settings_json='{"capacity_bytes": 8192}'))
        texts = await full_quotas(harness)
        for expected in (
            "volume vol is full: it uses 24",
            "directory '/bytes' in volume vol is full",
            "directory '/inodes' in volume vol is full: it uses 1 of 1 inodes",
            "a soft limit whose grace period is over",
            "expand it with `kubectl -n team edit pvc data`",
            "group 8 in volume vol is full",
            "user 9 in volume vol is full: it uses 1 of 1 inodes, a default quota",
        ):
            assert sum(expected in text for text in texts) == 1, (expected, texts)
        assert not [text for text in texts if "roomy" in text or "in grace" in text or str(DEFAULT_ID) in text]


async def test_further_full_quotas_are_counted_and_many_accounts_are_left_to_the_survey(tmp_path, monkeypatch):
    monkeypatch.setattr(limit_survey, "FULL_NAMED_MAX", 2)
    monkeypatch.setattr(limit_survey, "LIVE_ACCOUNTS_MAX", 3)
    async with serving(tmp_path) as harness, harness.admin_stub() as stub:
        peer, survey = await harness.peer(), harness.server.leader_state.limit_survey
        for count in (5, 1):
            for number in range(count):
                folder = await mkdir(peer, b"%d-%d" % (count, number))
                await stub.SetQuota(admin_pb2.SetQuotaRequest(account=quota_account(number=folder), bytes=1))
            if count == 5:
                await survey.run_once()
            assert (await full_quotas(harness))[2:] == ["3 more quotas are full; see them with `keelfs quota list`"]
        await survey.run_once()
        assert (await full_quotas(harness))[2].startswith("4 more")
