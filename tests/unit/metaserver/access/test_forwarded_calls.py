"""Admin calls that a mirror forwards to the cluster that owns the data."""

from __future__ import annotations

import asyncio
import time
from contextlib import closing
from unittest.mock import Mock

import grpc
import pytest
from cryptography import x509

from keelfs.core import keys
from keelfs.core.access.grant import Mode, Role
from keelfs.core.cluster import history
from keelfs.core.entry import SetQuota
from keelfs.metaserver.access import tokens
from keelfs.metaserver.admin import forwarding, relay, session_calls
from keelfs.metaserver.admin.call_rules import FORWARDED, RULES
from keelfs.metaserver.mirror import switchover
from keelfs.metaserver.mirror.forwarded_session import SOURCE_CALLS
from keelfs.metaserver.mirror.other_cluster import OtherCluster
from keelfs.protos import admin_pb2, policy_pb2
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.visitor import ADDRESS_KEY, LOGIN_KEY
from keelfs.rpc.admin_client import AdminClient
from tests.kit.servers.mirrored import (
    EAST,
    WEST,
    create_mirror_data,
    equal,
    hand_over,
    pause_calls,
    report_copied,
    sites,
    state_of,
)
from tests.kit.servers.stream_peer import serving
from tests.kit.waiting import until
from tests.unit.metaserver.access.mirror_site import mirrored
from tests.unit.metaserver.access.token_site import LIMIT, signed_token
from tests.unit.metaserver.admin_calls import METHODS, admin_connection, changes, is_denied, token_connection

ROOT = {"volume": "vol"}
SUB = {"volume": "vol", "path": b"own/sub"}
POLICY = "exempt"


async def with_tenant(source, copy, admin, **terms):
    for path in ("own", "own/sub", "other"):
        await admin.ok("Meta.MkDir", volume="vol", path=path)
    await source.grant("bob", path=b"own", quotas=True, snapshots=True, **terms)
    await equal(source, copy)


def stop_following(copy):
    """Return a lock. The mirror applies no records while it is held."""
    return copy.server.leader_state.follower.proposing


def test_only_unary_calls_are_forwarded_and_none_that_changes_grants_or_volumes():
    assert not any(METHODS[method].server_streaming or METHODS[method].client_streaming for method in FORWARDED)
    for_admins = {method for method in FORWARDED if Role.MOUNT not in RULES[method].roles}
    assert for_admins == {"Admin.Restore", "Admin.RestoreRemoved", "Admin.RestoreSnapshot", "Admin.SetJunction"}


def test_a_session_forwards_the_same_calls_as_the_admin_port():
    assert {name for name in session_calls.methods(Mock(), Mock(), Mock()) if f"Admin.{name}" in FORWARDED} == SOURCE_CALLS


async def test_a_tenant_changes_its_directory_through_a_mirror_under_its_own_name_and_reads_each_change(tmp_path):
    async with (
        mirrored(tmp_path) as (source, copy),
        admin_connection(source.admin) as admin,
        admin_connection(copy.client("bob")) as bob,
    ):
        await with_tenant(source, copy, admin, networks=("127.0.0.1/32",))
        cursor = (await admin.ok("Changelog.Stat")).cursor
        await bob.ok("Admin.SetQuota", account=SUB, inodes=7)
        assert (await bob.ok("Admin.GetQuota", **SUB)).limits.inodes == 7
        await bob.ok("Admin.SetPolicy", **SUB, policy=POLICY)
        await bob.ok("Admin.RunPolicies", **SUB)
        assert (await bob.ok("Admin.ListPolicies", **SUB)).policies[0].HasField("last_pass")
        await bob.ok("Admin.RecallFiles", **SUB)
        ino = (await bob.ok("Admin.ReadSnapshots", **SUB)).ino
        create = pb.Request(create_snapshot=pb.CreateSnapshot(ino=ino, name=b"s"))
        await bob.ok("Admin.ChangeSnapshots", **SUB, request=create.SerializeToString())
        await bob.ok("Admin.RemoveTree", **SUB)
        assert "ENOENT" in (await bob("Admin.InodeInfo", **SUB)).text
        logged = await changes(admin, volume="vol", cursor=cursor)
        assert [change.identity for change in logged if change.op != "sweep"] == ["bob"] * 4
        assert is_denied(await bob("Admin.SetQuota", account={"volume": "vol", "path": b"other"}, inodes=1))
        assert is_denied(await bob("Admin.Restore", **ROOT))


async def test_the_reply_waits_until_the_mirror_has_the_change(tmp_path):
    async with sites(tmp_path, "west") as (source, copy), admin_connection(copy) as call:
        async with stop_following(copy):
            before = source.server.store.index_applied
            setting = asyncio.create_task(call.ok("Admin.SetQuota", account=ROOT, inodes=7))
            await until(lambda: source.server.store.index_applied > before)
            assert not (await asyncio.wait([setting], timeout=0.3))[0]
        await setting
        assert (await call.ok("Admin.GetQuota", **ROOT)).limits.inodes == 7


async def test_the_source_applies_a_revocation_that_the_mirror_has_not_seen(tmp_path):
    async with (
        mirrored(tmp_path) as (source, copy),
        admin_connection(source.admin) as admin,
        admin_connection(copy.client("bob")) as bob,
    ):
        await with_tenant(source, copy, admin)
        token = signed_token(source.certs, "admin", limit=LIMIT | {"name": "admin", "path": "own"})
        async with token_connection(copy.admin.admin, source.certs, token) as bearer:
            assert "a token cannot change quotas" in (await bearer("Admin.SetQuota", account=SUB, inodes=1)).text
            async with stop_following(copy):
                await source.grant("bob", path=b"own", quotas=True, networks=("10.0.0.0/8",))
                assert is_denied(await bob("Admin.SetQuota", account=SUB, inodes=1))
                await source.revoke("bob")
                assert is_denied(await bob("Admin.RemoveTree", **SUB))
                await admin.ok("Admin.RevokeToken", token=token)
                assert (await bearer("Admin.SetQuota", account=SUB, inodes=1)).reason == "unauthenticated"


async def test_an_issuer_revokes_its_token_through_a_mirror(tmp_path):
    async with mirrored(tmp_path) as (source, copy), admin_connection(copy.client("team")) as team:
        await source.grant("team")
        await equal(source, copy)
        token = signed_token(source.certs, limit=LIMIT | {"path": ""})
        await team.ok("Admin.RevokeToken", token=token)
        await team.ok("Admin.MissingCopies")
        for site in (copy, source):
            with pytest.raises(Exception, match="was revoked"):
                await site.client("team").peer(token=token)


async def test_a_dashboard_at_a_mirror_acts_in_its_visitors_name(tmp_path):
    async with mirrored(tmp_path) as (source, copy), admin_connection(source.admin) as admin:
        await with_tenant(source, copy, admin)
        copy.client("bob")  # creates its certificate
        chain = x509.load_pem_x509_certificates((source.certs / "bob.crt").read_bytes())
        key = (source.certs / "bob.key").read_bytes()
        cursor = (await admin.ok("Changelog.Stat")).cursor
        async with admin_connection(copy.admin) as dashboard:
            for actions in (False, True):
                login = tokens.create_login(time.time(), 600, chain, key, actions=actions)
                dashboard.metadata = ((ADDRESS_KEY, "10.0.0.1"), (LOGIN_KEY, login))
                assert is_denied(await dashboard("Admin.SetQuota", account=SUB, inodes=7)) != actions
            assert is_denied(await dashboard("Admin.SetQuota", account=ROOT, inodes=7))
        assert [change.identity for change in await changes(admin, volume="vol", cursor=cursor)] == ["bob/dashboard"]


async def test_a_read_only_mirror_forwards_nothing_and_still_lists_policies(tmp_path):
    async with mirrored(tmp_path, Mode.READ_ONLY) as (_, copy), admin_connection(copy.admin) as call:
        for method in FORWARDED - {"Admin.ListPolicies"}:
            failure = await call(method)
            assert is_denied(failure)
            assert "forwards no changes" in failure.text
        await call.ok("Admin.ListPolicies", **ROOT)


async def test_only_a_mirror_may_name_a_client_and_only_in_forwarded_calls(tmp_path):
    async with mirrored(tmp_path) as (source, _):
        await source.grant("eve")
        await source.grant("far", Role.MIRROR)
        async with admin_connection(source.client("eve")) as eve, admin_connection(source.client("far")) as far:
            eve.metadata = far.metadata = ((relay.CLIENT_KEY, "127.0.0.1 admin"),)
            assert is_denied(await eve("Admin.SetQuota", account=ROOT, inodes=1))
            for method in METHODS.keys() - FORWARDED:
                assert is_denied(await far(method)), method
            await far.ok("Admin.SetQuota", account=ROOT, inodes=100)
            unknown = history.encode(history.Position(1, 1)).hex()
            for position, reason in {"zz": "bad-request", "00": "bad-request", unknown: "mirror-diverged"}.items():
                far.metadata = (far.metadata[0], (relay.POSITION_KEY, position))
                assert (await far("Admin.SetQuota", account=ROOT, inodes=1)).reason == reason


async def test_a_mount_at_a_mirror_recalls_files_and_sees_the_last_pass_of_a_policy(tmp_path):
    async with sites(tmp_path, "west") as (source, copy), admin_connection(source) as admin:
        await admin.ok("Admin.SetPolicy", **ROOT, policy=POLICY)
        await admin.ok("Admin.RunPolicies", **ROOT)
        peer = await copy.peer()
        for method in ("RecallFiles", "GetQuota", "ListPolicies"):
            response = await peer.read(admin_call=pb.AdminCall(method=method))
            assert not response.errno, response
            assert (await peer.read(admin_call=pb.AdminCall())).eof
        assert policy_pb2.PolicyPage.FromString(response.data).policies[0].HasField("last_pass")


@pytest.mark.parametrize("fault", ["refuses", "hangs"])
async def test_a_call_fails_in_bounded_time_while_the_source_is_away(tmp_path, fault):
    writers = []
    async with (
        serving(tmp_path / "home") as source,
        await asyncio.start_server(lambda _, w: writers.append(w), "127.0.0.1") as mute,
    ):
        create_mirror_data(source, tmp_path / "west", address=f"127.0.0.1:{mute.sockets[0].getsockname()[1]}")
        if fault == "refuses":
            mute.close()
        async with serving(tmp_path / "west", volume=False, wait_max_s=1.0) as copy, admin_connection(copy) as call:
            failure = await call("Admin.SetQuota", account=ROOT, inodes=1)
            await call.ok("Admin.ListPolicies", **ROOT)
        for writer in writers:
            writer.close()
    assert failure[:2] == (grpc.StatusCode.UNAVAILABLE, "source-away")
    assert "keelfs mirror status" in failure.text


async def test_a_call_whose_reply_is_lost_is_not_sent_again(tmp_path, monkeypatch):
    sent, send = [], OtherCluster.call_serialized

    async def lose_reply(*arguments):
        sent.append(await send(*arguments))
        nothing = grpc.aio.Metadata()
        raise forwarding.CallFailed(grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, nothing, nothing, "Socket closed"))

    monkeypatch.setattr(OtherCluster, "call_serialized", lose_reply)
    async with sites(tmp_path, "west") as (source, copy):
        await (await source.peer()).create(b"file")
        with closing(AdminClient(copy.admin)) as client, pytest.raises(Exception, match="may have taken effect"):
            await asyncio.to_thread(client.remove_tree, "vol", b"file", skip_trash=False, as_root=True)
    assert len(sent) == 1


async def test_a_mirror_of_a_mirror_forwards_to_the_owner(tmp_path):
    async with sites(tmp_path, "west") as (source, copy):
        create_mirror_data(copy, tmp_path / "far")
        async with serving(tmp_path / "far", volume=False) as far, admin_connection(far) as call:
            await call.ok("Admin.SetQuota", account=ROOT, inodes=7)
            assert (await call.ok("Admin.GetQuota", **ROOT)).limits.inodes == 7
            await equal(source, far)


@pytest.mark.usefixtures("short_grace")
async def test_calls_at_every_site_wait_for_a_switchover_and_apply_once(tmp_path, monkeypatch):
    async with sites(tmp_path, "west", "third") as (east, west, third):
        peer, names = await east.peer(), {b"a": east, b"b": west, b"c": third}
        for name in names:
            await peer.create(name)
        await report_copied(west, WEST)
        resume = pause_calls(monkeypatch, switchover, "take_over")
        await hand_over(east, west, EAST, mirrors=2)

        def remove(name, site):
            with closing(AdminClient(site.admin)) as client:
                client.remove_tree("vol", name, skip_trash=False, as_root=True)

        removals = [asyncio.create_task(asyncio.to_thread(remove, *item)) for item in names.items()]
        assert not (await asyncio.wait(removals, timeout=0.5))[0]
        resume.set()
        await asyncio.gather(*removals)
        await equal(west, east)
        await equal(west, third)


async def test_a_call_that_the_fence_of_a_switchover_overtakes_is_repeated(tmp_path, monkeypatch):
    async with sites(tmp_path, "west") as (east, west):
        await report_copied(west)
        leadership, writes = east.server._leadership, east.server.leader_state.writes
        resume = pause_calls(monkeypatch, leadership, "_renew_when_answered")
        log = writes.call

        async def log_after_the_fence(op, **options):
            if not isinstance(op, SetQuota):
                return await log(op, **options)
            monkeypatch.setattr(writes, "call", log)
            await hand_over(east, west)
            try:
                return await log(op, **options)
            finally:
                resume.set()

        monkeypatch.setattr(writes, "call", log_after_the_fence)
        with closing(AdminClient(east.admin)) as client:
            request = admin_pb2.SetQuotaRequest(account=admin_pb2.QuotaAccount(volume="vol"), inodes=7)
            assert (await asyncio.to_thread(client.set_quota, request)).limits.inodes == 7


async def test_calls_that_a_mirror_refuses_name_the_owner_and_no_mount(tmp_path):
    async with sites(tmp_path, "west") as (source, copy), admin_connection(copy) as call:
        await until(lambda: any(key.startswith(keys.MIRRORED_BY) for key in state_of(source)), "the record of the mirror")
        before = state_of(source)
        for method in ("CreateVolume", "SetVolume", "DestroyVolume"):
            fields = {"name": "new", "settings_json": f'{{"store": "{WEST}"}}'} if method == "CreateVolume" else {"name": "vol"}
            failure = await call(f"Admin.{method}", **fields)
            assert failure.code is grpc.StatusCode.FAILED_PRECONDITION
            assert source.admin in failure.text
            assert "mount" not in failure.text
        assert state_of(source) == before
