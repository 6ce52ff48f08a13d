"""A mount grant confines calls to the admin port, and the changelog records the identity behind each change."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from keelfs.core.access import grant_table
from keelfs.core.access.grant import Mode
from keelfs.metaserver.access.binding import AWAITED
from keelfs.protos import meta_pb2 as pb
from tests.kit.servers.granted import secured
from tests.kit.servers.stream_peer import ino_of
from tests.kit.waiting import until
from tests.unit.metaserver.admin_calls import Failure, admin_connection, changes, is_denied, outcome_of

READS = ("Admin.InodeInfo", "Admin.Summary", "Admin.GetQuota")


@pytest.fixture
async def w(tmp_path):
    """A server on which bob has a grant for /own. /own/link and /secret/file are hard links to one file."""
    async with secured(tmp_path) as site:
        await site.admin.make_volume()
        await site.admin.make_volume("other")
        peer = await site.admin.peer(client="secret-host")
        inos = {b"": peer.root}
        for path in (b"own", b"own/sub", b"own/closed", b"own/closed/inner", b"secret", b"owner"):
            parent_path, _, name = path.rpartition(b"/")
            mode = 0o700 if name == b"closed" else 0o755
            inos[path] = ino_of(await peer.change(mkdir=pb.MkDir(parent=inos[parent_path], name=name, mode=mode)))
        file = ino_of(await peer.create(b"file", inos[b"secret"]))
        assert not (await peer.change(link=pb.Link(ino=file, parent=inos[b"own"], name=b"link"))).errno
        await site.grant("bob", path=b"own", quotas=True)
        async with admin_connection(site.client("bob")) as bob, admin_connection(site.admin) as admin:
            yield SimpleNamespace(site=site, peer=peer, inos=inos, file=file, bob=bob, admin=admin)


@pytest.mark.full
async def test_denials_do_not_reveal_what_exists_outside_the_grant(w):
    store = w.site.server.store
    # The leader binds a new grant to its directory in the background, with an entry of its own.
    await until(lambda: grant_table.of_name(store, "bob")[0].binding != AWAITED)
    before = store.index_applied
    places = [("vol", path) for path in (b"", b"secret", b"missing", b"owner", b"secret/file/x", b"own/..", b"own/../secret")]
    places += [("other", b"own"), ("none", b"own"), ("", b"")]
    for method in (*READS, "Changelog.Watch"):
        [answer] = {await w.bob(method, volume=volume, path=path) for volume, path in places}
        assert is_denied(answer)
    for volume, path in places:
        assert is_denied(await w.bob("Admin.RemoveTree", volume=volume, path=path))
        assert is_denied(await w.bob("Admin.SetQuota", account={"volume": volume, "path": path}, inodes=1))
    for method, field in zip(READS, ("ino", "ino", "number"), strict=True):
        for ino in (w.inos[b""], w.inos[b"secret"], 999_999):
            assert (await w.bob(method, volume="vol", **{field: ino})).text == f"ENOENT: inode {ino} is gone"
        await w.bob.ok(method, volume="vol", **{field: w.inos[b"own/sub"]})
    for volume in ("other", "none"):
        assert is_denied(await w.bob("Admin.ListQuotas", volume=volume))
    assert store.index_applied == before
    assert (await w.bob.ok("Admin.InodeInfo", volume="vol", ino=w.file)).paths == [b"/own/link"]


async def test_a_tenant_sets_quotas_only_below_its_directory_and_with_the_quota_right(w):
    for account in ({"path": b"own"}, {"path": b"own/."}, {"number": w.inos[b"own"]}, {"kind": 1}, {"path": b"secret"}):
        await w.admin.ok("Admin.SetQuota", account={"volume": "vol"} | account, inodes=100)
        assert is_denied(await w.bob("Admin.SetQuota", account={"volume": "vol"} | account, unset=True))
    below = {"volume": "vol", "path": b"own/sub"}
    await w.bob.ok("Admin.SetQuota", account=below, inodes=5)
    pages = await outcome_of(w.bob.start("Admin.ListQuotas", volume="vol", all=True))
    assert [quota.path for page in pages for quota in page.quotas] == ["/own", "/own/sub"]
    assert is_denied(await w.bob("Admin.GetQuota", volume="vol", kind=1))
    for terms in ({}, {"quotas": True, "mode": Mode.READ_ONLY}):
        await w.site.grant("bob", path=b"own", **terms)
        assert is_denied(await w.bob("Admin.SetQuota", account=below, inodes=6))


async def test_remove_tree_respects_the_path_mode_and_users_of_the_grant(w):
    async def remove(path=b"own/sub", **fields):
        return await w.bob("Admin.RemoveTree", volume="vol", path=path, uid=0, **fields)

    assert is_denied(await remove(b"own"))
    assert isinstance(await remove(b"own/."), Failure)
    assert is_denied(await remove(skip_trash=True))
    for terms in ({"mode": Mode.APPEND_ONLY}, {"users": (7,), "groups": (7,)}):
        await w.site.grant("bob", path=b"own", **terms)
        assert is_denied(await remove())
    await w.site.grant("bob", path=b"own", users=(7,), groups=(7,), squash=True)
    assert (await remove()).text.startswith("EACCES")
    await w.site.grant("bob", path=b"own")
    assert (await remove()).directories == 1


async def test_a_grant_for_certain_users_does_not_bypass_permissions(w):
    await w.site.grant("bob", path=b"own", users=(7,), groups=(7,))
    assert not (await w.peer.change(link=pb.Link(ino=w.file, parent=w.inos[b"own/closed"], name=b"hidden"))).errno
    assert (await w.bob.ok("Admin.InodeInfo", volume="vol", ino=w.file)).paths == [b"/own/link"]
    for path in (b"own/closed/inner", b"own/closed/missing"):
        assert is_denied(await w.bob("Admin.InodeInfo", volume="vol", path=path))
    assert "is gone" in (await w.bob("Admin.InodeInfo", volume="vol", ino=w.inos[b"own/closed/inner"])).text
    summary = await w.bob.ok("Admin.Summary", volume="vol", path=b"own", depth=2, entries=5)
    names = {node.name for node in summary.nodes}
    assert b"sub" in names
    assert names.isdisjoint({b"closed", b"inner", b"hidden"})
    assert is_denied(await w.bob("Admin.Summary", volume="vol", path=b"own/closed"))
    assert is_denied(await w.bob("Changelog.Watch", volume="vol", path=b"own/closed"))


async def test_a_comparison_confirms_no_guess_about_an_unreadable_file(w):
    parents = {"parent": w.inos[b"own"], "parent2": w.inos[b"own/sub"]}
    for parent in parents.values():
        for name, mode in ((b"open", 0o644), (b"private", 0o600)):
            ino = ino_of(await w.peer.change(create=pb.Create(parent=parent, name=name, mode=mode)))
            assert not (await w.peer.change(setxattr=pb.SetXattr(ino=ino, name=b"user.pin", value=b"1234"))).errno
    user = await w.site.mounted("eve", path=b"own", users=(7,), groups=(7,))
    request = pb.CompareEntries(**parents, names=[b"open", b"private"])
    assert (await w.peer.read(compare_entries=request)).equal_names == [b"open", b"private"]
    assert (await user.read(compare_entries=request)).equal_names == [b"open"]


async def test_a_tenants_changelog_shows_no_outside_path_and_no_other_client(w):
    own, secret = w.inos[b"own"], w.inos[b"secret"]
    await w.peer.change(rename=pb.Rename(parent=own, name=b"sub", parent2=secret, name2=b"secret-sub"))
    await w.peer.create(b"secret-file", w.inos[b"own/sub"])
    await w.peer.unlink(b"secret-file", w.inos[b"own/sub"])
    await w.peer.change(rename=pb.Rename(parent=secret, name=b"secret-sub", parent2=own, name2=b"back"))
    for path in ("own", "own/back"):
        events = await changes(w.bob, volume="vol", path=path)
        assert [(event.path, event.new_path) for event in events[-2:]] == [("/own/sub", ""), ("", "/own/back")]
        assert "secret" not in str(events)


@pytest.mark.full
async def test_the_changelog_and_the_status_name_the_identity(w):
    peer = await w.site.client("bob").peer(subdir=b"own", client="admin")
    await peer.create(b"mine")
    assert ("bob", "admin") in [(session.identity, session.client) for session in (await w.admin.ok("Admin.Status")).sessions]
    await w.bob.ok("Admin.SetQuota", account={"volume": "vol", "path": "own/sub"}, inodes=5)
    await w.bob.ok("Admin.RemoveTree", volume="vol", path=b"own/sub")
    await w.admin.ok("Admin.SetQuota", account={"volume": "vol", "path": "secret"}, inodes=5)
    events = await changes(w.bob, volume="vol", path="own")
    assert [(event.op, event.path) for event in events[-2:]] == [("set_quota", "/own/sub"), ("remove_tree", "/own/sub")]
    await w.bob.ok("Admin.SetQuota", account={"volume": "vol", "path": "own/closed"}, inodes=5)
    await w.admin.ok("Admin.RevokeGrant", name="bob")
    await peer.ending()
    last = {event.op: event.identity for event in await changes(w.admin)}
    assert {last[op] for op in ("open_session", "create", "set_quota", "remove_tree")} == {"bob"}
    assert {last[op] for op in ("create_volume", "revoke_grant")} == {"admin"}


@pytest.mark.full
@pytest.mark.parametrize("method", ["Admin.RemoveTree", "Admin.SetQuota"])
async def test_a_call_waiting_for_a_leaseholder_fails_when_its_grant_is_revoked(w, method):
    """Regression: a tenant could block its own `RemoveTree` with a lease.

    Revoking its grant closed the blocking session, which let the removal proceed.
    """
    holder = await w.site.client("bob").peer(subdir=b"own", leases=True, acknowledges=True)
    assert (await holder.change(mkdir=pb.MkDir(parent=w.inos[b"own/sub"], name=b"leased"))).lease.ino
    leases, place = w.site.server.leader_state.leases, {"volume": "vol", "path": b"own/sub"}
    if method == "Admin.RemoveTree":
        leases.revoke_incomplete(holder.attached.session)  # as when a held change is refused
        call = asyncio.create_task(w.bob(method, **place))
        await until(lambda: leases.claims.blocking_s(holder.attached.session))
    else:
        call = asyncio.create_task(w.bob(method, account=place, bytes=1))
        await holder.until(lambda: any(note.HasField("recall") for note in holder.notes))
    await w.site.revoke("bob")
    assert isinstance(await call, Failure)
    assert not (await w.peer.create(b"file", ino_of(await w.peer.lookup(b"sub", w.inos[b"own"])))).errno


async def test_errors_name_the_part_of_the_requested_path_that_is_wrong(w):
    errors = {
        b"own/missing": "ENOENT: '/own/missing' does not exist in the volume",
        b"own/\xff\n/below": "ENOENT: '/own/\ufffd\\n' does not exist in the volume",
        b"own/" + b"x" * 255: f"ENOENT: '...{'x' * 255}' does not exist in the volume",
        b"own/link/below": "ENOTDIR: '/own/link' is not a directory",
    }
    for caller in (w.admin, w.bob):
        for path, text in errors.items():
            assert (await caller("Admin.SetQuota", account={"volume": "vol", "raw_path": path}, inodes=1)).text == text
            assert (await caller("Admin.RemoveTree", volume="vol", path=path)).text == text
