"""Mounts served by followers. The tests use real servers, replicators and certificates, and clients that send single frames."""

from __future__ import annotations

import asyncio
import errno
import json
import os
from unittest.mock import AsyncMock

import pytest

from keelfs.core import entry as ops
from keelfs.core import reads
from keelfs.metaserver.proxy import link
from keelfs.protocol.client_stream import Disconnected
from keelfs.protos import admin_pb2
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.framing import PROTOCOL
from keelfs.tls.certificates import make_client
from keelfs.tls.contexts import TlsFiles, contexts_of
from tests.kit.servers.stream_peer import ino_of
from tests.kit.waiting import until
from tests.unit.metaserver.access.token_site import LIMIT, signed_token
from tests.unit.metaserver.proxy_site import Mount, RawConnection, Site, nodes, record_leader_items, site
from tests.unit.metaserver.raft_nodes import grown_cluster

__all__ = ["nodes", "site"]  # fixtures

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def test_a_follower_redirects_clients_that_do_not_accept_a_proxy(site: Site) -> None:
    with pytest.raises(Disconnected) as refused:
        await site.followers[0].harness.stranger().attach(site.volume, acknowledges=True)
    assert (refused.value.end.reason, refused.value.end.leader) == ("not-leader", site.leader.listen)


async def test_a_proxy_sends_no_chunk_map_of_a_log_so_that_its_open_asks_the_leader(site: Site) -> None:
    """Regression: the mount opened the log unasked, and read it through the page cache."""
    writer, reader = await site.mount(site.leader), await site.mount(site.followers[0])
    for name in (b"data", b"log"):
        ino = ino_of(await writer.create(name))
        number = (await writer.change(allocate_ids=pb.AllocateIds(kind=2, count=1))).first_id
        commit = pb.CommitSlices(ino=ino, append=name == b"log", slices=[pb.NewSlice(slice=number, size=1, len=1, data=b"x")])
        assert not (await writer.change(commit_slices=commit)).errno
    found = [await reader.read(lookup=pb.Lookup(parent=reader.root, name=name, first_chunk=True)) for name in (b"data", b"log")]
    listed = await reader.read(readdir=pb.ReadDir(ino=reader.root, attrs=True, first_chunks=True, limit=10))
    assert [bool(each.first_chunk) for each in (*found, *listed.entries)] == 2 * [True, False]


@pytest.mark.full
async def test_reads_and_renewals_at_a_proxy_need_one_shared_lease_per_directory(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = [await site.mount(site.followers[0]) for _ in range(2)]
    assert (first.attached.proxied, first.attached.leader) == (True, site.leader.listen)
    inos = [ino_of(await first.create(b"f%d" % number)) for number in range(5)]
    for mount in (first, second):
        await mount.renew()
    kinds = record_leader_items(site, monkeypatch)
    for mount in (first, second):
        assert [ino_of(await mount.lookup(b"f%d" % number)) for number in range(5)] == inos
        await mount.renew()
    assert [kind for kind in kinds if kind != "close"] == ["share"]


async def test_a_proxy_needs_an_extra_lease_for_a_subdirectory_or_hard_linked_file(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    author, reader = await site.mount(site.leader), await site.mount(site.followers[0])
    await author.create(b"plain")
    await author.change(link=pb.Link(ino=ino_of(await author.create(b"two")), parent=await author.mkdir(b"d"), name=b"two"))
    assert (await reader.lookup(b"n" * 4096)).errno == errno.ENAMETOOLONG
    kinds = record_leader_items(site, monkeypatch)
    for shares, name in enumerate((b"plain", b"two", b"d")):
        ino_of(await reader.lookup(name))
        assert kinds.count("share") == shares


@pytest.mark.full
@pytest.mark.parametrize("where", ["leader", "same proxy", "other proxy"])
async def test_a_change_waits_until_proxied_mounts_acknowledge_the_invalidation(site: Site, where: str) -> None:
    """Checks invariant L9."""
    reader = await site.mount(site.followers[0])
    author = await site.mount({"leader": site.leader, "same proxy": site.followers[0], "other proxy": site.followers[1]}[where])
    assert (await reader.lookup(b"f")).errno
    reader.frozen = True
    creating = asyncio.create_task(author.create(b"f"))
    await reader.until(lambda: reader.notifications("inval_entry"))
    # If the create had been answered, its reply would arrive before this one.
    await author.read(statfs=pb.StatFs(ino=author.root))
    assert not creating.done()
    reader.thaw()
    assert ino_of(await creating) == ino_of(await reader.lookup(b"f"))


@pytest.mark.full
async def test_a_change_waits_for_a_mount_that_has_paused_its_lease_renewals(site: Site) -> None:
    proxy = site.followers[0]
    author, reader = await site.mount(site.leader), await site.mount(proxy)
    await reader.lookup(b"f")
    await reader.send(pb.ClientFrame(renew=True, rests=True))
    await reader.until(lambda: reader.renewals)
    sessions = proxy.server._leadership.proxy_state.tables.all_sessions()
    [stream] = [session.stream for session in sessions if session.id == reader.attached.session]
    stream.lease_ends_s, reader.frozen = 0.0, True
    creating = asyncio.create_task(author.create(b"f"))
    await reader.until(lambda: reader.notifications("inval_entry"))
    # This read reaches the leader after the proxy's acknowledgement, if there is one.
    await reader.read(statfs=pb.StatFs(ino=reader.root))
    assert site.unfinished
    reader.thaw()
    ino_of(await creating)


async def test_a_slow_mount_delays_only_changes_to_directories_it_has_cached(site: Site) -> None:
    author, slow, quick = await site.mount(site.leader), *[await site.mount(site.followers[0]) for _ in range(2)]
    slow_dir, quick_dir = await author.mkdir(b"one"), await author.mkdir(b"other")
    await slow.lookup(b"f", slow_dir), await quick.lookup(b"f", quick_dir)
    slow.frozen = True
    delayed = asyncio.create_task(author.create(b"f", slow_dir))
    await slow.until(lambda: slow.notifications("inval_entry"))
    ino_of(await author.create(b"f", quick_dir))
    assert not delayed.done()
    slow.thaw()
    ino_of(await delayed)


@pytest.mark.parametrize("where", ["leader", "same proxy"])
async def test_a_read_at_a_proxy_recalls_an_exclusive_lease_of_another_mount(site: Site, where: str) -> None:
    reader = await site.mount(site.followers[0])
    holder = await site.mount(site.leader if where == "leader" else site.followers[0], leases=True)
    leased = await holder.mkdir(b"leased")
    assert (await holder.lookup(b"f", leased)).errno
    listing = await reader.read(readdir=pb.ReadDir(ino=reader.root, attrs=True))
    assert [(entry.name, entry.attr) for entry in listing.entries] == [(b"leased", b"")]
    assert not holder.notifications("recall")
    await reader.lookup(b"leased")
    assert [recall.ino for recall in holder.notifications("recall")] == [leased]

    assert (await holder.read(acquire_lease=pb.AcquireLease(ino=leased, entries_max=9))).HasField("lease")
    assert leased in [invalidation.ino for invalidation in reader.notifications("inval_inode")]
    await reader.lookup(b"f", leased)
    assert [recall.ino for recall in holder.notifications("recall")] == [leased, leased]


async def test_a_proxied_mount_renews_at_the_leader_while_it_has_exclusive_leases(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The leader revokes the leases of a session that it has not heard from."""
    holder = await site.mount(site.followers[0], leases=True)
    await holder.renew()
    leased = await holder.mkdir(b"leased")
    kinds = record_leader_items(site, monkeypatch)
    await holder.renew(), await holder.renew()
    assert kinds.count("frame") == 2
    await holder.ask([pb.Request(statfs=pb.StatFs(ino=holder.root))], returned=[leased])
    await holder.renew()
    kinds.clear()
    await holder.renew()
    assert "frame" not in kinds


async def test_a_listing_at_a_proxy_omits_attributes_that_its_lease_does_not_cover(site: Site) -> None:
    author, reader = await site.mount(site.leader), await site.mount(site.followers[0])
    file, _ = ino_of(await author.create(b"linked")), await author.create(b"plain")
    await author.change(link=pb.Link(ino=file, parent=await author.mkdir(b"d"), name=b"again"))
    listing = await reader.read(readdir=pb.ReadDir(ino=reader.root, attrs=True))
    assert [entry.name for entry in listing.entries if entry.attr] == [b"plain"]
    await reader.lookup(b"linked")
    await author.change(setattr=pb.SetAttr(ino=file, valid=1, mode=0o600))
    assert file in [invalidation.ino for invalidation in reader.notifications("inval_inode")]


async def test_a_listing_by_name_at_a_proxy_recalls_the_lease_and_omits_unleased_attributes(site: Site) -> None:
    holder, reader = await site.mount(site.leader, leases=True), await site.mount(site.followers[0])
    leased = await holder.mkdir(b"leased")
    await holder.create(b"a0", leased), await holder.mkdir(b"a", leased), await holder.create(b"a.txt", leased)
    first = await reader.read(readdir=pb.ReadDir(ino=leased, attrs=True, from_name=b"", limit=2))
    assert leased in [recall.ino for recall in holder.notifications("recall")]
    rest = await reader.read(readdir=pb.ReadDir(ino=leased, attrs=True, from_name=first.next_name))
    listed = [(entry.name, bool(entry.attr)) for entry in (*first.entries, *rest.entries)]
    assert (listed, first.eof, rest.eof) == ([(b"a.txt", True), (b"a", False), (b"a0", True)], False, True)


async def test_a_file_opened_through_the_leader_is_watched_at_the_proxy(site: Site) -> None:
    author, reader = await site.mount(site.leader), await site.mount(site.followers[0])
    file = ino_of(await author.create(b"f"))
    ino_of(await reader.read(open=pb.Open(ino=file)))
    await author.change(setattr=pb.SetAttr(ino=file, valid=1, mode=0o600))
    assert [invalidation.ino for invalidation in reader.notifications("inval_inode")] == [file]


async def test_a_removed_file_is_kept_for_a_cached_open_at_a_proxy(site: Site) -> None:
    """Checks invariant L6."""
    author, reader = await site.mount(site.leader), await site.mount(site.followers[0])
    file = ino_of(await author.create(b"f"))
    await reader.lookup(b"f")
    reader.holds_follow = True
    await author.ask([pb.Request(seq=9, unlink=pb.Unlink(parent=author.root, name=b"f"))], released=[file])
    assert site.leader.server.leader_state.tables.open_files.may_be_open(reader.attached.session, file)


async def test_a_policy_skips_a_checkpoint_with_a_cached_open_at_a_proxy(site: Site) -> None:
    author, reader = await site.mount(site.leader), await site.mount(site.followers[0])
    state, root = site.leader.server.leader_state, reads.getattr(site.leader.server.store, author.root)
    file = ino_of(await author.create(b"f", await author.mkdir(b"c1")))
    await author.send(pb.ClientFrame(released=[file]))
    await until(lambda: not state.tables.open_files.held(file))
    await state.writes.call(ops.SetVolume(root.volume, '{"trash_days": 1}'))
    await reader.read(getattr=pb.GetAttr(ino=file))
    reader.holds_follow = True
    await state.writes.call(ops.SetPolicy(root.ino, "remove name=c* keep=0 unmodified=0s"))
    state.background.orphans.end_grace()  # a new leader would wait for earlier sessions
    await state.background.policies.run_now(root.volume, {root.ino})
    assert state.background.policies.last_pass(root.volume, root.ino).skipped == {"open": 1}


async def test_a_proxy_enforces_a_grant_and_its_revocation(site: Site) -> None:
    admin, proxy = await site.mount(site.leader), site.followers[0]
    inside, secret = await admin.mkdir(b"inside"), ino_of(await admin.create(b"secret"))
    certs = proxy.data.parent / "certs"
    make_client(certs, "tenant")
    grant = {"name": "tenant", "role": "mount", "volume": site.volume, "path": "inside", "mode": "read-only"}
    async with site.leader.harness.admin_stub() as stub:
        await stub.AddGrant(admin_pb2.AddGrantRequest(grant_json=json.dumps(grant)))
        await admin.create(b"f", inside), await (await site.mount(proxy)).lookup(b"secret")  # the proxy has the grant now
        tenant = Mount(proxy.listen, contexts_of(TlsFiles.of(certs, "tenant")).client())
        await tenant.attach(site.volume, subdir=b"inside", acknowledges=True, any_node=True)
        ino_of(await tenant.lookup(b"f"))
        assert os.strerror((await tenant.read(getattr=pb.GetAttr(ino=secret))).errno) == "No such file or directory"
        assert os.strerror((await tenant.create(b"g")).errno) == "Read-only file system"
        await stub.RevokeGrant(admin_pb2.RevokeGrantRequest(name="tenant"))
    assert (await tenant.ending())[1] == "denied"
    await tenant.close()


async def test_revoking_a_token_ends_its_stream_at_a_proxy(site: Site) -> None:
    proxy = site.followers[0]
    token = signed_token(
        proxy.data.parent / "certs", "admin", limit=LIMIT | {"name": "admin", "volume": site.volume, "path": ""}
    )
    bearer = await site.mount(proxy, token=token)
    async with site.leader.harness.admin_stub() as stub:
        await stub.RevokeToken(admin_pb2.RevokeTokenRequest(token=token))
    assert (await bearer.ending())[1] == "denied"
    for node, reason in ((proxy, "not-leader"), (site.leader, "was revoked")):  # a proxy leaves refusals to the leader
        with pytest.raises(Disconnected, match=reason):
            await node.harness.stranger().attach(site.volume, token=token, acknowledges=True, any_node=True)


async def test_only_a_node_may_open_a_proxy_link(site: Site) -> None:
    """The proxy's end of a link can claim any identity."""
    stranger = site.leader.harness.stranger()  # an administrator
    await stranger.write(link.REQUEST)
    assert "only from its cluster's nodes" in (await stranger.ending())[2]


@pytest.mark.full
async def test_a_mount_that_leaves_delays_changes_only_while_its_kernel_may_cache(site: Site) -> None:
    proxy = site.followers[0]
    mount = await site.mount(proxy)
    sessions = proxy.server._leadership.proxy_state.tables.all_sessions()
    [session] = [candidate for candidate in sessions if candidate.id == mount.attached.session]
    stream = session.stream
    await mount.send(pb.ClientFrame(leaving=True))
    await mount.ending()
    assert stream.lease_ends_s - session.last_contact_s == pytest.approx(1.0)


@pytest.mark.full
async def test_a_failover_keeps_proxied_connections_and_caches_without_reattaching(tmp_path, monkeypatch) -> None:
    from keelfs.metaserver.proxy import proxied_sessions

    monkeypatch.setattr(proxied_sessions, "_REATTACHES_PER_S", 0)
    async with grown_cluster(tmp_path) as nodes:
        site = Site(nodes, "vol")
        await site.leader.harness.make_volume("other")
        site.volume, (first, second) = "other", site.followers
        idle = await site.mount(first)
        raw, attach = (
            await RawConnection().connect(first),
            pb.Attach(volume="other", protocol=PROTOCOL, acknowledges=True, any_node=True),
        )
        raw.send(attach=attach)
        attached = await raw.next("attached", greeted=False)  # this mount has not renewed yet, so it may have leases
        await idle.renew()
        assert (await idle.lookup(b"f")).errno

        await site.transfer_leadership(second)
        end = await raw.next("end")
        assert (end.reason, end.stays) == ("attach-again", True)
        raw.send(renew=True)  # as if this frame had already been in flight
        attach.session, attach.secret = attached.session, attached.secret
        raw.send(attach=attach)
        assert (await raw.next("attached")).resumed

        state = second.server.leader_state
        await until(lambda: not state.leases.grace(attached.volume_id), "the end of the grace period")
        assert state.sessions.get(idle.attached.session).awaited
        # The proxy vouched for the session, so the leader did not time it out.
        assert not state.leases.is_late(idle.attached.session)
        await idle.renew()
        author, idle.frozen = await site.mount(second), True
        creating = asyncio.create_task(author.create(b"f"))
        await idle.until(lambda: idle.notifications("inval_entry"))
        assert site.unfinished
        idle.thaw()
        assert ino_of(await creating) == ino_of(await idle.lookup(b"f"))

        with pytest.raises(Disconnected, match="attach-again"):
            await idle.create(b"g")
        raw.writer.transport.abort()


async def test_without_a_leader_a_node_serves_only_snapshots(tmp_path, monkeypatch) -> None:
    async with grown_cluster(tmp_path) as nodes:
        site = Site(nodes, "other")
        await site.leader.harness.make_volume("other")
        author, proxy = await site.mount(site.leader), site.followers[0]
        directory = await author.mkdir(b"d")
        await author.create(b"f", directory)
        assert not (await author.change(create_snapshot=pb.CreateSnapshot(ino=directory, name=b"s"))).errno
        before, live = await site.mount(proxy, subdir=b"d@s"), await site.mount(proxy)
        file = ino_of(await before.lookup(b"f"))
        ino_of(await live.lookup(b"d"))

        leader = site.leader
        monkeypatch.setattr(leader.server, "_hand_over", AsyncMock())  # a successor would make the mounts reattach
        await site.followers[1].stop(), await leader.stop()
        waiting = asyncio.create_task(live.lookup(b"d"))
        resumed = {"session": before.attached.session, "secret": before.attached.secret}
        for attach in (None, {}, resumed):
            mount = before if attach is None else await site.mount(proxy, subdir=b"d@s", **attach)
            await mount.renew()
            assert ino_of(await mount.lookup(b"f")) == ino_of(await mount.read(open=pb.Open(ino=file))) == file
        with pytest.raises(Disconnected, match="not-leader"):
            await proxy.harness.stranger().attach("other", acknowledges=True, any_node=True)
        assert not waiting.done() or waiting.exception()
        waiting.cancel()
