"""Grants and tokens at a mirror and its source, both with TLS."""

from __future__ import annotations

import errno

import pytest

from keelfs.core.access import grant_table
from keelfs.core.access.grant import Mode, Role
from keelfs.core.cluster import succession
from keelfs.core.entry import SetAttrValid
from keelfs.metaserver.mirror import promotion
from keelfs.protos import meta_pb2 as pb
from tests.kit.servers.mirrored import equal
from tests.kit.servers.stream_peer import ino_of
from tests.kit.waiting import until
from tests.unit.metaserver.access.mirror_site import mirrored
from tests.unit.metaserver.access.token_site import LIMIT, signed_token
from tests.unit.metaserver.admin_calls import Failure, admin_connection, changes, is_denied, outcome_of, token_connection

pytestmark = pytest.mark.full


async def test_a_mount_at_a_mirror_is_confined_and_is_closed_when_its_grant_is_revoked(tmp_path):
    async with (
        mirrored(tmp_path) as (source, copy),
        admin_connection(source.admin) as at_source,
        admin_connection(copy.admin) as at_mirror,
    ):
        root = await source.admin.peer()
        await root.change(mkdir=pb.MkDir(parent=root.root, name=b"own", mode=0o755))
        await source.grant("bob", path=b"own")
        await equal(source, copy)
        bob = await copy.client("bob").peer(subdir=b"own")
        assert not (await bob.create(b"inside")).errno
        assert (await bob.create(b"outside", root.root)).errno == errno.ENOENT
        assert (await bob.lookup(b"own", root.root)).errno == errno.ENOENT
        assert len((await at_source.ok("Admin.ListGrants", name="bob")).sessions) == 1
        assert source.admin.admin in (await at_mirror("Admin.RevokeGrant", name="bob")).text
        await at_source.ok("Admin.RevokeGrant", name="bob")
        await bob.ending()
        await until(lambda: all(session.identity != "bob" for session in source.server.leader_state.sessions))
        await equal(source, copy)
        with pytest.raises(Exception, match="bob has no grant"):
            await copy.client("bob").peer(subdir=b"own")
        assert (await at_mirror.ok("Mirror.Promote")).complete


async def test_a_token_works_for_public_calls_at_a_mirror_until_it_is_revoked_at_the_source(tmp_path):
    async with mirrored(tmp_path) as (source, copy), admin_connection(source.admin) as admin:
        await admin.ok("Meta.MkDir", volume="vol", path="team")
        outside = (await admin.ok("Meta.MkDir", volume="vol", path="other")).attributes.inode
        await equal(source, copy)
        await until(lambda: not copy.server.leader_state.follower.source_report.trouble)
        token = signed_token(source.certs, "admin", limit=LIMIT | {"name": "admin"})
        async with token_connection(copy.admin.admin, source.certs, token) as call:
            await call.ok("Meta.MkDir", volume="vol", path="team/new", request_id="1")
            await call.ok("Meta.GetAttr", volume="vol", path="team/new")
            await call.ok("Admin.GetQuota", volume="vol", path=b"team")
            watch = call.start("Changelog.Watch", volume="vol", path=b"team", from_now=True)
            cursor = (await watch.read()).cursor
            for path in ("other/secret", "team/file"):
                await admin.ok("Meta.Create", volume="vol", path=path)
            while not (seen := (await watch.read()).changes):
                pass
            assert [change.path for change in seen] == ["/team/file"]
            assert await changes(call, volume="vol", path=b"team", cursor=cursor) == list(seen)
            for method in ("Meta.RmDir", "Admin.GetQuota", "Changelog.Watch"):
                assert is_denied(await call(method, volume="vol", path=b"other"))
            assert "ENOENT" in (await call("Meta.MkDir", volume="vol", inode=outside, path="new")).text
            await admin.ok("Admin.RevokeToken", token=token)
            assert isinstance(await call("Meta.RmDir", volume="vol", path="team/new"), Failure)
            await equal(source, copy)
            assert (await call("Meta.GetAttr", volume="vol", path="team")).reason == "unauthenticated"
            assert (await outcome_of(watch)).reason == "unauthenticated"


async def test_a_read_only_mirror_cannot_fence_its_source(tmp_path):
    async with mirrored(tmp_path, Mode.READ_ONLY) as (source, copy), admin_connection(copy.admin) as at_mirror:
        failure = await at_mirror("Mirror.Promote")
        assert isinstance(failure, Failure)
        assert "read-only" in failure.text
        await at_mirror.ok("Mirror.Promote", force=True)
        resources = source.server.resources
        await promotion.fence_if_replaced(resources)  # as after a restart
        assert succession.fence(source.server.store) is None
        await source.grant("node:m1", Role.MIRROR)
        await until(lambda: promotion.successor(resources))


@pytest.mark.parametrize("read_only", ["node:m1", "node:server"])
async def test_a_switchover_needs_read_write_grants_for_the_nodes_of_both_sites(tmp_path, read_only):
    async with mirrored(tmp_path) as (source, copy), admin_connection(source.admin) as at_source:
        await source.grant(read_only, Role.MIRROR, mode=Mode.READ_ONLY)
        assert [grant.mode for grant in grant_table.of_name(source.server.store, read_only)] == [Mode.READ_ONLY]
        failure = await at_source("Mirror.HandOver", cluster=copy.server.cluster_id, store="file:///tmp/east")
        assert f"{read_only} needs a read-write grant" in failure.text


async def test_revoking_a_token_closes_its_sessions_at_a_mirror(tmp_path):
    async with mirrored(tmp_path) as (source, copy), admin_connection(source.admin) as at_source:
        await source.grant("team")
        await equal(source, copy)
        team = copy.client("team")
        token = signed_token(source.certs, limit=LIMIT | {"path": ""})
        peer = await team.peer(token=token)
        await at_source.ok("Admin.RevokeToken", token=token)
        await peer.ending()
        await until(lambda: all(session.identity != "team/job" for session in source.server.leader_state.sessions))
        await equal(source, copy)
        with pytest.raises(Exception, match="was revoked"):
            await team.peer(token=token)


async def test_a_read_that_the_source_answers_is_watched_at_the_mirror(tmp_path):
    """Invariant L11. Only the source knows that a file outside the grant's subtree is still open, so it answers."""
    async with mirrored(tmp_path) as (source, copy):
        root = await source.admin.peer()
        await root.change(mkdir=pb.MkDir(parent=root.root, name=b"own", mode=0o755))
        await source.grant("bob", path=b"own")
        await equal(source, copy)
        bob = await copy.client("bob").peer(subdir=b"own")
        ino = ino_of(await bob.create(b"log"))
        assert not (await root.change(rename=pb.Rename(parent=bob.root, name=b"log", parent2=root.root, name2=b"log"))).errno
        await equal(source, copy)
        for size in (1, 2, 3):
            assert not (await bob.read(getattr=pb.GetAttr(ino=ino))).errno
            bob.notes.clear()
            assert not (await root.change(setattr=pb.SetAttr(ino=ino, valid=SetAttrValid.SIZE, size=size))).errno
            await bob.until(lambda: any(ino in (note.inval_inode.ino, note.watch_ended.ino) for note in bob.notes))


async def test_a_lookup_that_a_mirror_forwards_to_its_source_is_not_cached(tmp_path):
    async with mirrored(tmp_path) as (source, copy):
        root = await source.admin.peer()
        await root.change(mkdir=pb.MkDir(parent=root.root, name=b"own", mode=0o755))
        await source.grant("bob", path=b"own")
        await equal(source, copy)
        bob = await copy.client("bob").peer(subdir=b"own")
        assert (await bob.lookup(b"own", root.root)).errno == errno.ENOENT
        assert pb.Notification(watch_ended=pb.WatchEnded(ino=root.root, entries=True)) in bob.notes
