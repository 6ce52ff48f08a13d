"""The mechanisms that let one leader serve thousands of sessions, at a small scale. `python -m bench.sessions` runs at full
scale.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import select
import socket
import ssl
import stat
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from keelfs.client.session import meta_stream
from keelfs.client.session.dialer import NotFound
from keelfs.client.session.meta_stream import StreamEnd, StreamEnded
from keelfs.client.session.redial import LivenessAction, Pulse
from keelfs.client.volume_url import Address
from keelfs.core import reads
from keelfs.metaserver.config import ServerConfig
from keelfs.metaserver.port import client_port, descriptors, listener
from keelfs.metaserver.port.listener import PortLimits
from keelfs.metaserver.serving import attachments, listing_pages, supervision
from keelfs.metaserver.session import session_limits, sessions
from keelfs.metaserver.session.acknowledgements import Acknowledgements
from keelfs.metaserver.session.cache_interest import CacheInterest
from keelfs.metaserver.session.delete_assignments import Deletes
from keelfs.metaserver.session.endings import STARTING
from keelfs.metaserver.session.open_files import OpenFiles
from keelfs.metaserver.session.outbox import Outbox
from keelfs.metaserver.session.turns import INTAKE_TURNS, SHARED, Lane, Share
from keelfs.protocol.client_stream import Disconnected
from keelfs.protos import meta_pb2 as pb
from keelfs.protos import packed_entries
from keelfs.protos.framing import MAGIC, framed
from tests.kit.logs import capture_logs
from tests.kit.servers.bare_stream import bare_stream
from tests.kit.servers.granted import secured
from tests.kit.servers.lone_node import LoneNode
from tests.kit.servers.stream_peer import Harness, Peer, ino_of, serving
from tests.kit.waiting import until

FILES, PAGE = 100, 40


async def fill(peer: Peer, parent: int) -> list[int]:
    creates = [pb.Create(parent=parent, name=b"%d" % at, mode=0o644) for at in range(FILES)]
    return [ino_of(await peer.change(create=create)) for create in creates]


async def listed(peer: Peer, ino: int, packed_limit: int = 0) -> tuple[list[pb.DirEntry], int]:
    """All entries, and the number of requests."""
    entries: list[pb.DirEntry] = []
    for requests in range(1, FILES):
        after = entries[-1].cookie if entries else 0
        page = await peer.read(readdir=pb.ReadDir(ino=ino, after=after, limit=PAGE, attrs=True, packed_limit=packed_limit))
        packed_entries.unpack(page)
        assert not page.errno
        entries += page.entries
        if page.eof:
            return entries, requests
    raise AssertionError("the listing does not end")


@pytest.fixture(autouse=True)
def _pages_stay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listing_pages, "UNUSED_S", 1000)


@pytest.fixture
async def served(tmp_path: Path) -> AsyncIterator[Harness]:
    async with serving(tmp_path) as harness:
        yield harness


@pytest.mark.full
async def test_cached_listing_pages_are_shared_and_reflect_every_change(
    served: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    writer, reader = await served.peer(), await served.peer()
    root, pages = writer.root, served.server.leader_state.pages
    files = await fill(writer, root)
    changes: list[dict[str, Any]] = [
        {"setattr": pb.SetAttr(ino=files[3], valid=1, mode=0o600)},
        {"note_reads": pb.NoteReads(inodes=[files[50]], atime_ns=2**62)},  # changes no version, and notifies no mount
        {"rename": pb.Rename(parent=root, name=b"5", parent2=root, name2=b"five")},
        {"unlink": pb.Unlink(parent=root, name=b"41")},
        {"link": pb.Link(ino=files[7], parent=root, name=b"again")},
    ]
    for change in changes:
        before = [(await listed(reader, root))[0] for _ in range(2)]
        assert (len(pages), before[0]) == (2, before[1])
        assert await listed(reader, root, 4096) == (before[0], 2)
        assert not (await writer.change(**change)).errno
        after = [(await listed(reader, root, packed))[0] for packed in (4096, 4096, 0)]
        with monkeypatch.context() as patched:
            patched.setattr(listing_pages.ListingPages, "_cached", lambda *_: None)
            assert after == [(await listed(reader, root))[0]] * 3 != [before[0]] * 3
    late = await served.peer()
    await listed(late, root, 4096)
    await writer.change(setattr=pb.SetAttr(ino=files[7], valid=1, mode=0o400))
    await late.until(lambda: any(note.inval_inode.ino == files[7] for note in late.notes))
    for _ in range(2):
        pages.drop_unused()
    assert not len(pages)


@pytest.mark.full
async def test_repeated_listings_get_several_cached_pages_at_once(served: Harness) -> None:
    peer = await served.peer()
    await fill(peer, peer.root)
    counts = []
    for _ in range(3):
        page = await peer.read(readdir=pb.ReadDir(ino=peer.root, limit=PAGE, attrs=True, packed_limit=4096))
        packed_entries.unpack(page)
        counts.append(len(page.entries))
    assert counts == [PAGE, PAGE, 2 * PAGE]


@pytest.mark.full
async def test_a_cached_page_hides_the_attributes_of_a_directory_that_is_leased_later(served: Harness) -> None:
    writer, reader = await served.peer(), await served.peer()
    inner = ino_of(await writer.change(mkdir=pb.MkDir(parent=writer.root, name=b"d", mode=0o755)))
    await fill(writer, writer.root)
    assert all([(await listed(reader, reader.root))[0][0].attr for _ in range(2)])
    holder = await served.peer(leases=True, acknowledges=True)

    async def acquired() -> bool:
        return not (await holder.read(acquire_lease=pb.AcquireLease(ino=inner, entries_max=10))).errno

    await until(acquired, "the lease")
    assert [bool((await listed(peer, peer.root))[0][0].attr) for peer in (reader, holder, reader)] == [False, True, False]


@pytest.mark.full
async def test_a_cached_listing_page_respects_grants(tmp_path: Path) -> None:
    async with secured(tmp_path) as site:
        await site.admin.make_volume()
        admin = await site.admin.peer()
        await admin.change(mkdir=pb.MkDir(parent=admin.root, name=b"own", mode=0o755))
        names_only = ino_of(await admin.change(mkdir=pb.MkDir(parent=admin.root, name=b"d", mode=stat.S_IRWXU | stat.S_IROTH)))
        await fill(admin, names_only)
        confined, user = await site.mounted("a", path=b"own"), await site.mounted("b", users=(7,), groups=(7,))
        for _ in range(2):
            await listed(admin, names_only)
        assert len(site.server.leader_state.pages)
        request = pb.ReadDir(ino=names_only, limit=PAGE, attrs=True, packed_limit=4096)
        assert (await confined.read(readdir=request)).errno == errno.ENOENT
        assert not any(entry.attr for entry in (await listed(user, names_only, 4096))[0])


@pytest.mark.parametrize("part", [b"x", packed_entries.pack(b"\xff"), packed_entries.pack(b"\x58\x01" * (9 << 20))], ids=len)
async def test_damaged_or_huge_packed_entries_are_an_error(part: bytes) -> None:
    response = pb.Response(packed_entries=[part])
    packed_entries.unpack(response)
    assert response.errno == errno.EIO


async def test_a_new_stream_does_not_inherit_the_watches_of_a_closed_one() -> None:
    interest = CacheInterest(100, Acknowledgements(float, pytest.fail), OpenFiles())
    streams = [bare_stream(volume=1, session=at) for at in range(1, 65)]
    for stream in streams:
        interest.join(stream)
        interest.watch_inode(stream, 7)
    inode = reads.Inode._make([7] + [0] * (len(reads.Inode._fields) - 1))._replace(volume=1)
    for at, stream in enumerate(streams[:10]):
        interest.leave(stream)
        interest.join(bare_stream(volume=1, session=100 + at))
        assert interest.watchers(inode) == {watcher.session for watcher in streams[at + 1 :]}


async def test_throttled_writers_keep_their_order_and_do_not_block_readers() -> None:
    share, done = Share(float, SHARED), []
    *writers, reader = (Lane(share, Outbox(), 1, pytest.fail) for _ in range(4))
    share.writes = SHARED.writes
    for lane in writers:
        lane.enqueue(partial(lane.interrupt, partial(done.append, lane), writes=True))
    reader.enqueue(partial(done.append, reader))
    await until(lambda: done == [reader] and not share.is_due)
    assert (share.has_work, list(share.lanes)) == (True, [])
    share.writes = 0
    share.wake()
    await until(lambda: done == [reader, *writers])
    assert not share.has_work


async def test_renewals_are_charged_only_above_the_normal_rate_of_a_mount(served: Harness) -> None:
    peer = await served.peer(acknowledges=True)
    state = served.server.leader_state
    session = state.sessions.get(peer.attached.session)
    share = session.stream.lane.share
    share.clock = lambda: session.last_contact_s + 1
    debts = []
    for _ in range(100):
        before_s = share.debt_s
        state.stream_handler.take(session, session.stream, pb.ClientFrame(renew=True).SerializeToString())
        debts.append(share.debt_s > before_s)
    assert (any(debts[:4]), sum(debts) > 50) == (False, True)


async def test_a_busy_identity_is_still_read_on_the_connections_that_send_little(served: Harness) -> None:
    """Regression: reading paused for all mounts of a large job, so their renewals were late and they disconnected."""
    state = served.server.leader_state
    flooder, ordinary = [state.sessions.get((await served.peer()).attached.session) for _ in range(2)]
    handler, share = state.stream_handler, ordinary.stream.lane.share
    frame = pb.ClientFrame(requests=[pb.Request(getattr=pb.GetAttr(ino=ordinary.root)).SerializeToString()])
    share.wake()  # the frames have to wait for a turn
    for session in [flooder] * 100 + [ordinary] * 16:
        handler.take(session, session.stream, frame.SerializeToString())
    share.intake_s = 2 * share.allowance.turn_s
    assert (handler.busy(flooder.stream), handler.busy(ordinary.stream)) == (True, False)
    share.intake_s = 2 * INTAKE_TURNS * share.allowance.turn_s
    assert handler.busy(ordinary.stream), "many connections that each send little must not block the event loop"
    await handler.wait_for_capacity(flooder.stream)
    assert not share.intake_bytes


async def test_small_frames_on_many_connections_do_not_stall_other_tenants() -> None:
    """Regression: they blocked the event loop for 0.2 s, and the identity's other tokens then waited 800 rounds for a turn."""
    share, frame_s = Share(float, SHARED), 20e-6
    for _ in range(500):
        lane = Lane(share, Outbox(), 1, pytest.fail)
        while not lane.is_full:
            lane.charge_intake(share.clock() - frame_s, 1024)
    assert share.debt_s < 0.02


@pytest.mark.full
async def test_the_batched_recheck_of_grants_covers_all_sessions(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(supervision, "REVIEWS_PER_TURN", 2)
    monkeypatch.setattr(supervision, "REVIEW_S", 0.01)
    async with secured(tmp_path) as site:
        await site.admin.make_volume()
        admin = await site.admin.peer()
        await admin.change(mkdir=pb.MkDir(parent=admin.root, name=b"d", mode=0o755))
        peers = [await site.mounted("a", path=b"d") for _ in range(5)]
        await admin.change(rename=pb.Rename(parent=admin.root, name=b"d", parent2=admin.root, name2=b"e"))
        assert {(await peer.ending())[1] for peer in peers} == {"grant-changed"}


async def test_no_session_expires_while_others_are_still_reconnecting(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with serving(tmp_path) as harness:
        first, second = [(await harness.peer()).attached for _ in range(2)]
    monkeypatch.setattr(sessions, "EXTENSION_S", 1000)
    monkeypatch.setattr(sessions, "RETURNING_S", 1000)
    async with serving(tmp_path, volume=False) as harness:
        table = harness.server.leader_state.sessions
        assert (await harness.peer(session=first.session, secret=first.secret)).attached.sessions == 2
        table.get(second.session).last_contact_s -= 100
        await table.sweep()
        assert len(table) == 2
        monkeypatch.setattr(sessions, "RETURNING_S", 0)
        await table.sweep()
        await until(lambda: table.get(second.session) is None)


@pytest.mark.full
async def test_only_a_small_resume_with_the_right_secret_may_exceed_the_limit_on_attaches(tmp_path: Path, monkeypatch) -> None:
    async with secured(tmp_path) as site:
        await site.admin.make_volume()
        first = (await site.mounted("a")).attached
        monkeypatch.setattr(attachments, "ATTACHING_MAX", 0)
        resume = partial(site.client("a").peer, session=first.session, secret=first.secret)
        assert (await resume()).attached.resumed
        for other in ({"session": 0}, {"secret": b"guessed"}, {"open_inodes": range(1, 5000)}):
            with pytest.raises(Disconnected, match="too often"):
                await resume(**other)


async def test_polls_of_a_long_delete_queue_share_one_scan() -> None:
    scans, now = [], [0.0]

    def pending_deletions(after: int) -> Any:
        scans.append(after)
        return (reads.PendingDeletion._make([at] + [1] * (len(reads.PendingDeletion._fields) - 1)) for at in range(1, 1000))

    deletes = Deletes(
        SimpleNamespace(to_delete=pending_deletions, log_ns=lambda: 1, needed_ns=lambda: None), lambda: now[0], delay_s=30
    )
    assert (any(deletes.assign(session, 1, 0) for session in range(100)), len(scans)) == (False, 1)
    now[0] = 31
    assert deletes.assign(1, 1, 0)


async def test_the_defaults_allow_one_identity_ten_thousand_sessions(tmp_path: Path) -> None:
    async with serving(tmp_path) as harness:
        sessions_max = descriptors.sessions(ServerConfig(tmp_path).sessions_max, 20_000)
        assert 10_000 < session_limits.of_name(harness.server.policy, "class", sessions_max) < sessions_max
    for limit in (descriptors.ENOUGH, 8192, 20_000):
        config = ServerConfig(tmp_path, sessions_max=descriptors.sessions(1 << 20, limit))
        assert descriptors.shares(config, limit) == descriptors.shares(config, 1 << 30), "no port is cut"


@contextlib.asynccontextmanager
async def port_of(current: Any, limits: PortLimits) -> AsyncIterator[Any]:
    """Yields the listener, and a function that connects from a source."""
    port = client_port.FramedListener(LoneNode(current), pytest.fail, None, limits)
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(port.close, 0.0)
        address = await port.start("127.0.0.1", 0)

        async def connect(source: int) -> Any:
            reader, writer = await asyncio.open_connection(*address, local_addr=(f"127.0.1.{source}", 0))
            stack.callback(writer.transport.abort)
            return reader, writer

        yield port, connect


async def test_a_crowd_queues_at_the_client_port_and_loses_no_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_port, "QUEUED_MAX_S", 1000)
    monkeypatch.setattr(listener, "CROWD_TIMEOUT_S", 1000)
    monkeypatch.setattr(listener, "CLIENT_TIMEOUT_S", 1000)
    async with port_of(lambda: STARTING, PortLimits(openings=8, opening_s=1000)) as (port, connect):
        crowd = [await connect(source) for source in range(1, 21)]
        await until(lambda: port.counts()[0] == 8)
        for reader, writer in crowd:
            writer.write(MAGIC + framed(b"x"))
            assert STARTING.detail.encode() in await reader.read()
        silent = [await connect(source) for source in range(1, 10)]
        monkeypatch.setattr(listener, "CROWD_TIMEOUT_S", 0)
        assert await silent[0][0].read() == b""


async def test_silent_connections_from_many_addresses_do_not_count_as_a_crowd(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_port, "QUEUED_MAX_S", 1000)
    monkeypatch.setattr(listener, "CROWD_TIMEOUT_S", 1000)
    async with port_of(lambda: STARTING, PortLimits(openings=8, opening_s=1000)) as (_, connect):
        _silent = [await connect(source) for source in range(1, 9)]
        reader, writer = await connect(9)
        writer.write(MAGIC + framed(b"x"))
        assert STARTING.detail.encode() in await asyncio.wait_for(reader.read(), 60)


async def test_connections_that_were_abandoned_in_the_accept_queue_cost_no_handshake(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: the nodes were busy with such connections until the live ones had timed out too, and never recovered."""
    monkeypatch.setattr(client_port, "QUEUED_MAX_S", 1000)
    tls = mock.Mock(return_value=ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
    port = client_port.FramedListener(LoneNode(lambda: STARTING), pytest.fail, tls)
    address = await port.start("127.0.0.1", 0)
    try:
        for _ in range(100):  # these calls block, so the port cannot accept in between
            socket.create_connection(address).close()
        with socket.create_connection(address) as live:
            live.sendall(b"not a TLS handshake")
            await until(lambda: port.refused["tls"])
    finally:
        await port.close(0.0)
    assert tls.call_count == 1


@pytest.mark.parametrize("has_tls", [False, True])
async def test_a_client_that_waited_too_long_in_the_accept_queue_is_reset_and_keeps_trying(has_tls: bool, monkeypatch) -> None:
    monkeypatch.setattr(client_port, "QUEUED_MAX_S", 0.02)
    monkeypatch.setattr(meta_stream, "_REJECTED_WITHIN_S", 0)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT) if has_tls else None
    access = mock.Mock(refusal=lambda _: None, tls=tls and mock.Mock(current=lambda: tls))
    port = client_port.FramedListener(LoneNode(lambda: STARTING), pytest.fail)
    listen = port._listen
    monkeypatch.setattr(port, "_listen", lambda listening: None)
    address = Address(*await port.start("127.0.0.1", 0))
    (poller := select.poll()).register(*port._sockets)
    try:
        attempt = asyncio.create_task(meta_stream.open_stream(address, pb.Attach(), 60, access))
        await until(lambda: poller.poll(0), "the connection")
        with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as younger:
            await until(lambda: listener.Arrival.of(younger).waited_s > client_port.QUEUED_MAX_S, "an overdue connection")
        listen(*port._sockets)
        with capture_logs() as records, pytest.raises(StreamEnded, match="may be overloaded") as ended:
            await attempt
        assert [record["reason"] for record in records] == ["overloaded"]
    finally:
        await port.close(0.0)
    failure = NotFound([(address, ended.value)])
    assert (failure.is_transient, failure.is_crowded) == (True, True)


async def test_a_slow_network_is_not_mistaken_for_an_overloaded_node(monkeypatch: pytest.MonkeyPatch) -> None:
    stream = mock.Mock(attach=mock.AsyncMock(side_effect=Disconnected()))
    connect = mock.AsyncMock(return_value=stream)
    monkeypatch.setattr(meta_stream, "lease_time", lambda: 5.0 * connect.await_count)
    with pytest.raises(StreamEnded, match="--tls-ca"):
        await meta_stream._open(connect, pb.Attach(), 60, None)


async def test_redirects_by_a_non_leader_are_rate_limited(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_port, "REDIRECTS_PER_S", 0)
    async with secured(tmp_path) as site:
        await site.admin.make_volume()
        await site.admin.peer()
        site.server._leadership.close()
        with pytest.raises(Disconnected) as refused:
            await site.admin.peer()
        assert refused.value.end is None


async def test_a_client_detects_a_crowd_and_waits_longer_before_probing() -> None:
    pulse = Pulse()
    assert [LivenessAction.PROBE in pulse.tick(at, 0, waiting=True, probe_delay_s=1.0) for at in range(1, 5)] == [False] * 3 + [
        True
    ]
    leader, other, lost = Address("a", 1), Address("b", 1), partial(StreamEnded, StreamEnd.LOST, "")
    answers = (lost(verdict=True, hint=leader), lost(reset=True), lost(pending=True), lost())
    assert [NotFound([(leader, lost(pending=True)), (other, answer)]).is_crowded for answer in answers] == [
        True,
        True,
        False,
        False,
    ]
