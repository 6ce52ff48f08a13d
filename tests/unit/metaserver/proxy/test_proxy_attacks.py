"""Hostile mounts at proxies, and proxies that are behind or cut off."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import fcntl
import gc
import itertools
import json
import weakref
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from keelfs.metaserver.proxy import downlink, link, proxied_session, proxied_sessions, uplink
from keelfs.metaserver.proxy.reattach_queue import ReattachQueue
from keelfs.metaserver.serving import queries
from keelfs.metaserver.session import budgets, open_files
from keelfs.metaserver.session.endings import EXPIRED
from keelfs.protocol.client_stream import Disconnected
from keelfs.protos import admin_pb2
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.framing import CLIENT_FRAME_BYTES_MAX
from keelfs.tls.certificates import make_client
from keelfs.tls.contexts import TlsFiles, contexts_of
from tests.kit.servers.bare_stream import bare_stream
from tests.kit.servers.stream_peer import ino_of
from tests.kit.waiting import until
from tests.unit.metaserver.proxy_site import Mount, Site, nodes, record_leader_items, site
from tests.unit.metaserver.raft_nodes import Node, grown_cluster

__all__ = ["nodes", "site"]  # fixtures

pytestmark = pytest.mark.asyncio(loop_scope="session")


@pytest.fixture
def cluster(site: Site) -> Site:
    return site


def state_of(proxy: Node) -> Any:
    return proxy.server._leadership.proxy_state


def uplink_of(proxy: Node) -> Any:
    return state_of(proxy)._proxied._link.get()


@contextlib.contextmanager
def lagging(proxy: Node) -> Iterator[list[uplink.Uplink]]:
    """Make the proxy's state appear stalled to its links, as with a full disk.

    Yields a list that receives the link of each undelivered frame.
    """
    store, deliver, stuck = state_of(proxy)._resources.store, uplink.Uplink._deliver, []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(uplink.Uplink, "_deliver", lambda self: stuck.append(self) if self._store is store else deliver(self))
        yield stuck
    for stuck_link in stuck:
        stuck_link._deliver()


async def snapshot(cluster: Site, files: int = 1) -> list[int]:
    """Create the directory `d` with `files` files, and its snapshot `d@s`. Return the files' inode numbers."""
    author = await cluster.mount(cluster.leader)
    directory = await author.mkdir(b"d")
    inos = [ino_of(await author.create(b"f%d" % number, directory)) for number in range(files)]
    assert not (await author.change(create_snapshot=pb.CreateSnapshot(ino=directory, name=b"s"))).errno
    return inos


@contextlib.asynccontextmanager
async def tenant(cluster: Site, proxy: Node, path: str, subdir: bytes) -> Any:
    certs, name = proxy.data.parent / "certs", cluster.volume
    make_client(certs, name)
    grant = {"name": name, "role": "mount", "volume": cluster.volume, "path": path, "mode": "read-only"}
    async with cluster.leader.harness.admin_stub() as stub:
        await stub.AddGrant(admin_pb2.AddGrantRequest(grant_json=json.dumps(grant)))
    await cluster.mount(proxy)  # the proxy has the grant now
    mount = Mount(proxy.listen, contexts_of(TlsFiles.of(certs, name)).client())
    try:
        yield await mount.attach(cluster.volume, subdir=subdir, acknowledges=True, any_node=True)
    finally:
        await mount.close()


# The tests with tenants come first: after a link has closed, a new grant waits for the end of its lease.


@pytest.mark.full
async def test_a_revocation_returns_when_the_proxies_have_applied_it(cluster: Site) -> None:
    proxy = cluster.followers[0]
    async with tenant(cluster, proxy, "", b"") as mount, cluster.leader.harness.admin_stub() as stub:
        with lagging(proxy):
            revoking = asyncio.ensure_future(stub.RevokeGrant(admin_pb2.RevokeGrantRequest(name=cluster.volume)))
            await until(lambda: revoking.done() or cluster.unfinished, "the revocation")
            assert not revoking.done()
        await revoking
        assert (await mount.ending())[1] == "denied"


async def test_a_move_out_of_a_grant_waits_until_the_proxies_have_applied_it(cluster: Site) -> None:
    """The proxy has leases only on the directories that its mounts read, and not on those above."""
    author, proxy = await cluster.mount(cluster.leader), cluster.followers[0]
    inside, outside = await author.mkdir(b"inside"), await author.mkdir(b"outside")
    above = await author.mkdir(b"above", inside)
    root = await author.mkdir(b"root", await author.mkdir(b"moved", above))
    async with tenant(cluster, proxy, "inside", b"inside/above/moved/root") as mount:
        ino_of(await mount.read(getattr=pb.GetAttr(ino=root)))
        with lagging(proxy):
            moving = asyncio.create_task(
                author.change(rename=pb.Rename(parent=above, name=b"moved", parent2=outside, name2=b"moved"))
            )
            await until(lambda: moving.done() or cluster.unfinished, "the move")
            assert not moving.done()
        ino_of(await moving)
        assert (await mount.read(getattr=pb.GetAttr(ino=root))).errno == errno.ENOENT


@pytest.mark.full
async def test_files_opened_in_snapshots_count_toward_a_tenants_limit(cluster: Site, monkeypatch) -> None:
    await snapshot(cluster, files=3)
    proxy = cluster.followers[0]
    monkeypatch.setattr(budgets, "OPEN_MAX", 1)
    monkeypatch.setattr(open_files, "RESTRICTED_MAX", 2)
    async with tenant(cluster, proxy, "", b"d@s") as mount:
        opens = [pb.Open(ino=ino_of(await mount.lookup(b"f%d" % number))) for number in range(3)]
        ino_of(await mount.read(open=opens[0])), ino_of(await mount.read(open=opens[1]))
        await until(lambda: state_of(proxy).tables.open_files.is_full(mount.attached.session), "a survey")
        assert (await mount.read(open=opens[2])).errno == errno.ENFILE


@pytest.mark.full
@pytest.mark.parametrize("how", ["open", "attach"])
async def test_a_tenant_may_report_a_cached_open_of_a_file_that_is_being_moved_out_of_its_grant(
    cluster: Site, how: str
) -> None:
    """Checks invariant L6. The file is already outside the tenant's grant when the open is reported."""
    author, proxy = await cluster.mount(cluster.leader), cluster.followers[0]
    inside = await author.mkdir(b"inside")
    file = ino_of(await author.create(b"f", inside))
    async with tenant(cluster, proxy, "inside", b"inside") as mount:
        await mount.lookup(b"f")
        mount.frozen = True
        moving = asyncio.create_task(author.change(rename=pb.Rename(parent=inside, name=b"f", parent2=author.root, name2=b"f")))
        await mount.until(lambda: mount.notifications("inval_inode"))
        if how == "open":
            await mount.read(open=pb.Open(ino=file), at_once=True)
        else:
            resumed, proof = (
                Mount(proxy.listen, mount._tls),
                {"session": mount.attached.session, "secret": mount.attached.secret},
            )
            await resumed.attach(
                cluster.volume, subdir=b"inside", acknowledges=True, any_node=True, open_inodes=[file], **proof
            )
            await resumed.close()
        moving.cancel()
        assert cluster.leader.server.leader_state.tables.open_files.is_open(mount.attached.session, file)


async def test_a_lagging_proxy_delays_no_change_and_serves_no_snapshot(cluster: Site) -> None:
    """A lagging proxy keeps opening new links."""
    await snapshot(cluster)
    proxy = cluster.followers[0]
    mount, first = await cluster.mount(proxy, subdir=b"d@s"), uplink_of(proxy)
    with lagging(proxy) as stuck:
        first.link.close()
        await until(lambda: stuck, "the answer on the next link")
        assert all(
            watches.ranges is not None
            for watches in cluster.leader.server.leader_state.tables.interest._proxies.get(
                mount.attached.volume_id, {}
            ).values()
        )
        await until(lambda: state_of(proxy)._proxied._is_behind, "the proxy notices")
        stuck[0].link.close()
        assert (await mount.ending())[1] == "no-quorum"
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(proxied_sessions, "_LINK_S", 0.0)
            with pytest.raises(Disconnected, match="not-leader"):
                await proxy.harness.stranger().attach(cluster.volume, subdir=b"d@s", acknowledges=True, any_node=True)
    await cluster.mount(proxy, subdir=b"d@s")


@contextlib.asynccontextmanager
async def cut_off(proxy: Node) -> Any:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(state_of(proxy)._proxied, "_leader", lambda: None)
        uplink_of(proxy).link.close()
        yield
    await until(lambda: uplink_of(proxy), "a link")


@pytest.mark.full
async def test_a_proxy_that_is_cut_off_serves_snapshots_for_a_limited_time(cluster: Site) -> None:
    await snapshot(cluster)
    proxy = cluster.followers[0]
    old_mount = await cluster.mount(proxy, subdir=b"d@s")
    async with cut_off(proxy):
        new_mount = await cluster.mount(proxy, subdir=b"d@s")
        state_of(proxy)._proxied._linked_s -= proxied_sessions.ALONE_S
        for mount in (old_mount, new_mount):
            assert (await mount.ending())[1] == "no-quorum"
            for resume_args in ({}, {"session": mount.attached.session, "secret": mount.attached.secret}):
                with pytest.raises(Disconnected, match="not-leader"):
                    await proxy.harness.stranger().attach(
                        cluster.volume, subdir=b"d@s", acknowledges=True, any_node=True, **resume_args
                    )


@pytest.mark.full
async def test_a_brief_link_to_the_leader_resets_how_long_a_proxy_may_serve_snapshots(cluster: Site) -> None:
    proxy = cluster.followers[0]
    await cluster.mount(proxy)  # the proxy has a link now
    proxied, outdated = state_of(proxy)._proxied, list[bool]()
    async with cut_off(proxy):
        proxied._linked_s -= proxied_sessions.ALONE_S
        proxied._link.wait(lambda: outdated.append(proxied._is_outdated))
    assert outdated == [False]


async def test_reads_waiting_for_a_link_are_freed_when_their_stream_ends(cluster: Site) -> None:
    [file] = await snapshot(cluster)
    proxy = cluster.followers[0]
    mount = await cluster.mount(proxy, subdir=b"d@s")
    [lane] = [session.stream.lane for session in state_of(proxy).tables.all_sessions() if session.id == mount.attached.session]
    async with cut_off(proxy):
        await mount.send_requests(pb.Request(id=1, getattr=pb.GetAttr(ino=file)))
        await until(lambda: lane.stream.in_flight, "the read waits")
        await mount.close()
        await until(lambda: not lane.held_bytes, "its memory is free")


@pytest.mark.full
async def test_a_large_report_does_not_close_the_link(cluster: Site, monkeypatch) -> None:
    """The proxy keeps a report for a later frame, which may be large itself."""
    monkeypatch.setattr(proxied_session, "_REPORTS_PER_S", 1e-9)
    proxy = cluster.followers[0]
    mount, before = await cluster.mount(proxy), uplink_of(proxy)
    await mount.send(pb.ClientFrame(report=b"x"))
    await mount.send(pb.ClientFrame(report=bytes(CLIENT_FRAME_BYTES_MAX - 6)))
    large = pb.Request(id=1, seq=1, unlink=pb.Unlink(parent=mount.root, name=bytes(CLIENT_FRAME_BYTES_MAX - 30)))
    while pb.ClientFrame(requests=[large.SerializeToString()], detach=True).ByteSize() > CLIENT_FRAME_BYTES_MAX:
        large.unlink.name = large.unlink.name[1:]
    await mount.send_requests(large, detach=True)
    assert (await mount.ending())[0] == pb.End.OK
    assert uplink_of(proxy) is before


@pytest.mark.full
@pytest.mark.parametrize("towards", ["leader", "proxy"])
async def test_a_mount_that_floods_a_slow_link_is_throttled_and_loses_nothing(cluster: Site, monkeypatch, towards: str) -> None:
    monkeypatch.setattr(link, "UNSENT_BYTES_MAX", 4 << 20)
    proxy, value, count = cluster.followers[0], bytes(60_000), 400
    mount, proxy_end = await cluster.mount(proxy), uplink_of(proxy).link
    [leader_end] = [
        candidate
        for candidate in cluster.leader.server.leader_state.downlinks.links
        if candidate._transport.get_extra_info("peername") == proxy_end._transport.get_extra_info("sockname")
    ]
    request = pb.Request(statfs=pb.StatFs(ino=mount.root))
    if towards == "leader":
        sender, receiver, node = proxy_end, leader_end, state_of(proxy)
        request = pb.Request(getxattr=pb.GetXattr(ino=mount.root, name=b"keel." + value))
    else:
        sender, receiver, node = leader_end, proxy_end, cluster.leader.server.leader_state

        def answer(query: Any, session: Any, stream: Any, query_request: pb.Request) -> None:
            stream.frame.responses.add(id=query_request.id, data=value)
            stream.account(len(value))

        monkeypatch.setitem(queries.QUERIES, "statfs", answer)
    [stream] = [session.stream for session in node.tables.all_sessions() if session.id == mount.attached.session]
    receiver._transport.pause_reading()
    responses = asyncio.gather(*[mount.ask([pb.Request.FromString(request.SerializeToString())]) for _ in range(count)])
    await until(
        lambda: stream.lane.held_bytes > count * len(value) * (1.2 if towards == "leader" else 0.2) or not sender.is_open,
        "the flood",
    )
    assert sender.is_open
    receiver._transport.resume_reading()
    await responses
    await until(lambda: not stream.lane.held_bytes, "its memory is free")


async def test_a_mount_that_does_not_read_cannot_block_others_from_reattaching() -> None:
    """The mount's stream has ended, but stays registered until its connection closes."""
    streams = [bare_stream(session=number) for number in range(2)]
    returning = {stream.session: SimpleNamespace(stream=stream) for stream in streams}
    sessions = SimpleNamespace(_reattaches=ReattachQueue(Mock()), _returning=returning, _local=())
    for _ in streams:
        await proxied_sessions.ProxiedSessions._reattach_idle(sessions, 1)
    assert all(stream.ending for stream in streams)


async def test_a_mount_that_waits_for_a_lock_attaches_at_once_after_a_failover(cluster: Site, monkeypatch) -> None:
    """A leader sends lock grants only to attached sessions."""
    monkeypatch.setattr(proxied_sessions, "_REATTACHES_PER_S", 0)
    proxy = cluster.followers[0]
    holder, waiter = await cluster.mount(cluster.leader), await cluster.mount(proxy)
    lock = pb.SetLock(ino=ino_of(await holder.create(b"f")), owner=1, type=fcntl.F_WRLCK, last=9, wait=True)
    for mount in (holder, waiter):
        assert not (await mount.change(set_lock=lock)).errno
    await waiter.renew()
    state_of(proxy)._proxied._term = 0  # the next link is to another leader
    uplink_of(proxy).link.close()
    with pytest.raises(Disconnected, match="attach-again"):
        await waiter.until(lambda: False)


@pytest.mark.full
async def test_a_seq_too_large_for_the_link_is_refused(cluster: Site) -> None:
    """Forwarding such a seq to a proxy would crash the leader."""
    reader, author = await cluster.mount(cluster.followers[0]), await cluster.mount(cluster.leader)
    await reader.lookup(b"f")
    create = pb.Request(seq=1 << 63, create=pb.Create(parent=author.root, name=b"f", mode=0o644))
    assert (await author.ask([create], acked_seq=(1 << 63) - 1))[0].errno == errno.EINVAL


async def test_the_leader_presumes_a_cached_open_again_at_an_unlink_after_a_rename(cluster: Site) -> None:
    """Checks invariant L6. The open that the leader presumed at the rename has expired by the time of the unlink."""
    author, reader = await cluster.mount(cluster.leader), await cluster.mount(cluster.followers[0])
    file, open_table = ino_of(await author.create(b"f")), cluster.leader.server.leader_state.tables.open_files
    await reader.lookup(b"f")
    reader.holds_follow = True
    with pytest.MonkeyPatch.context() as patch:
        presume = open_table.presume
        patch.setattr(open_table, "presume", lambda ino, sessions: presume(0, sessions))
        await author.change(rename=pb.Rename(parent=author.root, name=b"f", parent2=author.root, name2=b"g"))
    await author.ask([pb.Request(seq=9, unlink=pb.Unlink(parent=author.root, name=b"g"))], released=[file])
    assert open_table.may_be_open(reader.attached.session, file)


async def test_a_snapshot_session_opened_without_a_leader_reads_only_its_snapshot(cluster: Site) -> None:
    [file] = await snapshot(cluster)
    proxy = cluster.followers[0]
    await cluster.mount(proxy, subdir=b"d@s")
    async with cut_off(proxy):
        mount = await cluster.mount(proxy, subdir=b"d@s")
        await mount.send_requests(
            pb.Request(id=101, open=pb.Open(ino=file)),
            pb.Request(id=102, resolve=pb.ResolvePath(start=mount.root, path=b"../../f0")),
            pb.Request(id=103, check_blocks=pb.CheckBlocks(ino=file)),
            pb.Request(id=104, list_removed=pb.ListRemoved()),
        )
        for _ in range(2):
            ino_of(await mount.read(resolve=pb.ResolvePath(start=mount.root, path=b"f0")))
        assert not mount._answers
    await mount.ending()
    assert not mount._answers


async def test_a_path_that_leaves_a_snapshot_is_resolved_by_the_leader(cluster: Site, monkeypatch) -> None:
    [file] = await snapshot(cluster)
    mount = await cluster.mount(cluster.followers[0], subdir=b"d@s")
    kinds = record_leader_items(cluster, monkeypatch)
    assert ino_of(await mount.read(resolve=pb.ResolvePath(start=mount.root, path=b"../../f0"))) == file
    assert "frame" in kinds


@pytest.mark.full
@pytest.mark.parametrize("consistency", [{}, {"consistency": pb.LOCAL}], ids=["default", "local"])
async def test_without_a_leader_a_live_directory_named_snapshots_is_not_served(cluster: Site, consistency: Any) -> None:
    proxy = cluster.followers[0]
    await (await cluster.mount(proxy)).mkdir(b".snapshots")
    async with cut_off(proxy):
        attach = {"subdir": b".snapshots", "acknowledges": True, "any_node": True, **consistency}
        with pytest.raises(Disconnected, match="not-leader"):
            await proxy.harness.stranger().attach(cluster.volume, **attach)
        [leftover] = [session for session in state_of(proxy).sessions if session.root < 1 << 48 and not session.closing][-1:]
        with pytest.raises(Disconnected, match="no-session"):
            await proxy.harness.stranger().attach(cluster.volume, session=leftover.id, secret=leftover.secret, **attach)


async def refuses_snapshots(node: Node, volume: str) -> bool:
    try:
        await node.harness.stranger().attach(volume, subdir=b"d@s", acknowledges=True, any_node=True)
    except Disconnected as refused:
        return refused.end is not None and refused.end.reason == "not-leader"
    return False


@pytest.mark.full
async def test_removed_restarted_and_long_isolated_nodes_serve_no_snapshots(tmp_path) -> None:
    async with grown_cluster(tmp_path, ("n1", "n2", "n3", "n4")) as all_nodes:
        cluster = Site(all_nodes, "other")
        await cluster.leader.harness.make_volume("other")
        await snapshot(cluster)
        leader, (removed, restarted, unused) = cluster.leader, cluster.followers
        mount, _ = await cluster.mount(removed, subdir=b"d@s"), await cluster.mount(restarted, subdir=b"d@s")
        async with leader.harness.admin_stub() as stub:
            await stub.RemoveMember(admin_pb2.MemberRequest(name=removed.name))
        assert (await mount.ending())[1] == "no-quorum"
        assert await refuses_snapshots(removed, "other")

        await restarted.stop(), await leader.stop()
        await until(lambda: unused.server.resources.replicator.alone_s() > 2, "the node is alone")
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(proxied_sessions, "ALONE_S", 2)
            assert await refuses_snapshots(unused, "other")
        assert not await refuses_snapshots(unused, "other")

        await unused.stop()
        await restarted.start()
        assert await refuses_snapshots(restarted, "other")


@pytest.mark.full
async def test_an_attach_waits_for_its_turn_on_a_congested_link(cluster: Site) -> None:
    """An attach can be as large as 8 MiB. The link's own items must not queue behind hundreds of attaches."""
    proxy = cluster.followers[0]
    await cluster.mount(proxy)
    proxy_uplink, sessions = uplink_of(proxy), cluster.leader.server.leader_state.sessions
    channels, before = set(proxy_uplink._channels), {session.id for session in sessions}
    proxy_uplink.link.pause_writing()
    try:
        attaching = asyncio.create_task(cluster.mount(proxy))
        await until(lambda: proxy_uplink._channels.keys() - channels, "the attach")
        for _ in range(2):
            confirmed = asyncio.get_running_loop().create_future()
            proxy_uplink.confirm(confirmed.set_result)
            assert await confirmed
        assert {session.id for session in sessions} <= before
    finally:
        proxy_uplink.link.resume_writing()
    await attaching


async def test_a_proxied_mount_learns_why_its_stream_ended_even_if_queued_frames_are_dropped(cluster: Site) -> None:
    mount, leader = await cluster.mount(cluster.followers[0]), cluster.leader.server.leader_state
    session, links = leader.sessions.get(mount.attached.session), tuple(leader.downlinks.links)
    stream = session.stream
    for leader_end in links:
        leader_end.pause_writing()
    stream.end(EXPIRED)
    await until(lambda: session.stream is None, "the last frame waits")
    stream.lane.shed()
    for leader_end in links:
        leader_end.resume_writing()
    assert (await mount.ending())[1] == EXPIRED.reason


async def test_an_attach_that_times_out_waiting_for_a_link_leaks_no_waiter(monkeypatch) -> None:
    monkeypatch.setattr(proxied_sessions, "_LINK_S", 0.0)
    current = uplink.CurrentLink()
    assert await proxied_sessions.ProxiedSessions._linked(Mock(_link=current, _sessions={})) is None
    assert not current._waiting


@pytest.mark.full
async def test_a_proxy_backs_off_and_warns_once_if_its_link_is_refused(cluster: Site, monkeypatch) -> None:
    proxy, attempts_s, log, ticks = cluster.followers[0], [], Mock(), itertools.count()
    await cluster.mount(proxy)
    proxied = state_of(proxy)._proxied
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(downlink.Downlinks, "admits", lambda self, caller: False)
        reason = await proxied._follow(cluster.leader.member)
    assert "refuses" in reason

    async def refused(leader: Any) -> str:
        attempts_s.append(next(ticks) / 20)
        return reason

    monkeypatch.setattr(proxied_sessions, "_POLL_S", 0)
    monkeypatch.setattr(proxied_sessions, "_log", log)
    sessions = Mock(_follow=refused, _is_outdated=False, _resources=Mock(clock=lambda: next(ticks) / 20))
    running = asyncio.create_task(proxied_sessions.ProxiedSessions.run(sessions))
    await until(lambda: len(attempts_s) > 25, "the attempts")
    running.cancel()
    assert (attempts_s[25] - attempts_s[24] >= 1, log.warning.call_count) == (True, 1)


async def test_mounts_reattach_at_the_configured_rate_after_a_failover(monkeypatch) -> None:
    """The rate is 1.5 mounts per poll here, so fractions must carry over."""
    monkeypatch.setattr(proxied_sessions, "_POLL_S", 0)
    monkeypatch.setattr(proxied_sessions, "_REATTACHES_PER_S", 1.5)
    proxy_uplink = Mock(is_trusted=Mock(side_effect=[True] * 10 + [False]))
    sessions = Mock(_sessions={}, _leader=lambda: None, _reattach_idle=AsyncMock())
    sessions._link.get, sessions._resources.clock = lambda: proxy_uplink, lambda: proxy_uplink.is_trusted.call_count
    await proxied_sessions.ProxiedSessions._maintain_link(sessions, proxy_uplink, Mock())
    assert sum(call.args[0] for call in sessions._reattach_idle.call_args_list) in (14, 15)


@pytest.mark.parametrize(("mounts", "first_s"), [(1, 3), (3000, 6), (30_000, 8)])
async def test_a_proxy_with_more_idle_mounts_waits_longer_before_reattaching_them(
    monkeypatch, mounts: int, first_s: int
) -> None:
    """Regression: early reattaches competed for the CPU while all programs waited. The link here is usable after 2 s."""
    monkeypatch.setattr(proxied_sessions, "_POLL_S", 0)
    proxy_uplink, returns = Mock(is_trusted=Mock(side_effect=[True] * 10 + [False])), []
    sessions = Mock(_sessions=range(mounts), _leader=lambda: None)
    sessions._resources.clock = clock = lambda: proxy_uplink.is_trusted.call_count
    sessions._link.get = lambda: proxy_uplink if clock() > 2 else None
    sessions._reattach_idle = AsyncMock(side_effect=lambda count: returns.append((clock(), count)))
    await proxied_sessions.ProxiedSessions._maintain_link(sessions, proxy_uplink, Mock())
    assert returns[0][0] == first_s
    # The delay is not made up for by a burst.
    assert max(count for _, count in returns) == proxied_sessions._REATTACHES_PER_S


@pytest.mark.full
async def test_an_ended_stream_is_freed_without_garbage_collection(site: Site, monkeypatch) -> None:
    monkeypatch.setattr("keelfs.metaserver.session.budgets.LEASE_S", 0)
    mount = await site.mount(proxy := site.followers[0])
    sessions = [*state_of(proxy).tables.all_sessions(), *site.leader.server.leader_state.sessions]
    streams = [weakref.ref(session.stream) for session in sessions if session.id == mount.attached.session]
    assert len(streams) == 2
    gc.disable()
    try:
        await mount.close()
        await until(lambda: not any(reference() for reference in streams), "the end of both streams")
    finally:
        gc.enable()


async def test_a_long_frame_is_forwarded_in_parts_and_in_order(cluster: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    mount, parts, pass_on = await cluster.mount(cluster.followers[0]), list[int](), proxied_session.ProxiedSession.forward
    monkeypatch.setattr(
        proxied_session.ProxiedSession, "forward", lambda *args: (parts.append(len(args[2])), pass_on(*args))[1]
    )
    ino = ino_of(await mount.create(b"long"))
    changes = [pb.SetXattr(ino=ino, name=b"user.a", value=bytes([number]) * 30_000) for number in range(5)]
    answers = await mount.ask(
        [pb.Request(seq=mount.seq + 1 + number, setxattr=change) for number, change in enumerate(changes)]
    )
    assert [count for count in parts if count][-3:] == [2, 2, 1]
    assert not any(answer.errno for answer in answers)
    assert (await mount.read(getxattr=pb.GetXattr(ino=ino, name=b"user.a"))).data == changes[-1].value
