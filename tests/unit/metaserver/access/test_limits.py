"""Limits per identity, and fair shares of the leader. Time is counted in clock readings or set by the test."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import itertools
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from keelfs.core import invariants
from keelfs.core.lock.locks import F_WRLCK
from keelfs.metaserver.port.listener import PortLimits
from keelfs.metaserver.replica.read_barrier import NoQuorum
from keelfs.metaserver.serving import attachments
from keelfs.metaserver.serving.changes import RESULTS_MAX
from keelfs.metaserver.serving.renewals import Renewals
from keelfs.metaserver.session import budgets, lock_counts, open_files, sessions, turns
from keelfs.metaserver.session.endings import OVERFULL, SLOW, UNACKNOWLEDGED
from keelfs.metaserver.session.outbox import BACKLOG_PAUSE_BYTES, Outbox
from keelfs.metaserver.session.streams import Stream
from keelfs.metaserver.session.turns import SHARED, Lane, Share
from keelfs.protocol import wire
from keelfs.protocol.client_stream import Disconnected
from keelfs.protos import meta_pb2 as pb
from tests.kit.servers.granted import Site, secured
from tests.kit.servers.samples import mkdir
from tests.kit.servers.stream_peer import Peer, channel, ino_of
from tests.unit.metaserver.access.token_site import live_session, survey


@pytest.fixture
async def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    monkeypatch.setattr(budgets, "SURVEY_S", 1000)  # the tests run the survey themselves
    async with secured(tmp_path, sessions_max=8) as new_site:
        await new_site.admin.make_volume()
        yield new_site


async def until(condition: Callable[[], Any]) -> None:
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0)


def deliver(site: Site, peer: Peer, requests: list[pb.Request], **fields: Any) -> Stream:
    """Hand a frame to the leader within this step of the event loop."""
    session, frame = (
        live_session(site, peer),
        pb.ClientFrame(requests=[request.SerializeToString() for request in requests], **fields),
    )
    site.server.leader_state.stream_handler.take(session, session.stream, frame.SerializeToString())
    return session.stream


async def attach_many(site: Site, name: str, count: int) -> list[Peer]:
    outcomes = await asyncio.gather(*[site.client(name).peer() for _ in range(count)], return_exceptions=True)
    assert all(isinstance(outcome, Peer) or outcome.end.reason == "too-many-sessions" for outcome in outcomes)
    return [outcome for outcome in outcomes if isinstance(outcome, Peer)]


async def test_identities_get_equal_time_and_a_recalled_mount_goes_first() -> None:
    completed: list[tuple[Lane, float]] = []
    many_lanes_share, single_lane_share = (Share(lambda: sum(cost_s for _, cost_s in completed), SHARED) for _ in range(2))
    lanes = [Lane(share, Outbox(), 1, pytest.fail) for share in [many_lanes_share] * 20 + [single_lane_share]]
    lanes[7].stream.recalls = 1
    for lane in lanes:
        for _ in range(2 if lane.share is many_lanes_share else 100):
            lane.enqueue(partial(completed.append, (lane, 0.01 if lane.share is many_lanes_share else 0.001)))
    await until(lambda: not single_lane_share.has_work)
    served = [lane for lane, _ in completed if lane.share is many_lanes_share]
    assert 9 <= len(served) <= 13
    assert served[:4] == [lanes[7], lanes[7], lanes[0], lanes[1]]
    await until(lambda: len(completed) == 140)


@pytest.mark.full
async def test_a_request_flood_is_throttled_but_lease_renewals_are_not(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    flooder, victim = await site.mounted("flooder"), await site.mounted("victim")
    ticks = itertools.count()
    session = live_session(site, flooder)
    stream = session.stream
    stream.lane.share.clock = lambda: session.last_contact_s + next(ticks) * SHARED.turn_s / 4
    stream.barrier = live_session(site, victim).stream.barrier = None  # so that reads wait only for their turns
    renewing: list[Stream] = []
    monkeypatch.setattr(Renewals, "ask", renewing.append)
    flood = [pb.Request(id=number, getattr=pb.GetAttr(ino=flooder.root)) for number in range(2000)]
    deliver(site, flooder, flood[:1000])
    deliver(site, flooder, flood[1000:], renew=True)
    assert len(stream.frame.responses) <= 4 * turns.BURST + 1
    assert renewing == [stream]
    monkeypatch.setattr(turns, "LANE_BYTES_MAX", 1000)
    assert site.server.leader_state.stream_handler.busy(stream)
    lane = deliver(site, victim, [pb.Request(getattr=pb.GetAttr(ino=victim.root))]).lane
    await until(lambda: not lane.share.has_work)
    assert stream.lane.share.has_work
    await flooder.until(lambda: len(flooder.order) == len(flood))
    assert flooder.order == [f"r{request.id}" for request in flood]
    assert stream.lane.share.held_bytes == 0


@pytest.mark.parametrize("first_is", ["queued", "a clone", "given up"])
async def test_a_retry_gets_the_original_outcome_even_if_the_grant_would_refuse_the_retry(site: Site, first_is: str) -> None:
    """Regression: the mount got the refusal, although the change had taken effect."""
    admin = await site.admin.peer()
    home = ino_of(await admin.change(mkdir=pb.MkDir(parent=admin.root, name=b"home", mode=0o777)))
    source = ino_of(await admin.create(b"source", home))
    await site.grant("eve", path=b"home")
    eve, state = await site.client("eve").peer(subdir=b"home"), site.server.leader_state
    change = {"clone": {"ino": source}} if first_is == "a clone" else {"mkdir": {"mode": 0o755}}
    [fields] = change.values()
    fields.update(parent=home, name=b"new")
    first = pb.Request(id=1, seq=1, **change)
    fields["parent"] = admin.root  # outside the grant
    share = live_session(site, eve).stream.lane.share
    await until(lambda: not share.is_due)
    share.clock = lambda: live_session(site, eve).last_contact_s  # one turn is enough for the frame
    stream = deliver(site, eve, [first, *(pb.Request(id=number, seq=1, **change) for number in (2, 3))])
    assert (stream.in_flight, list(stream.frame.responses)) == (3, [])
    if first_is == "given up":
        state.writes.give_up(NoQuorum("no majority"))
        assert (await eve.ending())[1] == "no-quorum"
    else:
        await eve.until(lambda: len(eve.order) == 3)
        new_ino = ino_of(await admin.lookup(b"new", home))
        assert [ino_of(answer) for answer in eve._answers.values()] == [new_ino] * 3
    assert (await admin.lookup(b"new")).errno == errno.ENOENT
    assert (stream.in_flight, share.writes) == (0, 0)


@pytest.mark.full
async def test_one_frame_cannot_fill_the_write_queue_or_the_reply_buffer(site: Site) -> None:
    flooder, _ = await site.mounted("flooder"), await site.mounted("victim")
    share = live_session(site, flooder).stream.lane.share
    assert share.allowance == SHARED
    share.allowance = SHARED._replace(turn_s=1000)
    live_session(site, flooder).stream.lane.throttle.changes_max = 1000  # as after its slow start
    await until(lambda: not share.is_due)
    journal = [
        pb.Request(seq=number, at_ns=1, mkdir=pb.MkDir(parent=flooder.root, name=b"%d" % number)) for number in range(1, 301)
    ]
    assert deliver(site, flooder, journal).in_flight == SHARED.writes
    attribute = {
        "ino": ino_of(await flooder.change(seq=301, create=pb.Create(parent=flooder.root, name=b"f"))),
        "name": b"user.a",
    }
    assert not (await flooder.lookup(b"300")).errno
    assert not (await flooder.change(seq=302, setxattr=pb.SetXattr(value=bytes(60_000), **attribute))).errno
    await until(lambda: not share.is_due)
    live_session(site, flooder).stream.barrier = None  # so that the reads are answered within `deliver`
    stream = deliver(site, flooder, [pb.Request(getxattr=pb.GetXattr(**attribute))] * 200)
    assert BACKLOG_PAUSE_BYTES <= stream.backlog_bytes < 2 * BACKLOG_PAUSE_BYTES
    assert not (await flooder.lookup(b"f")).errno
    assert share.writes == 0


@pytest.mark.full
async def test_a_grants_session_limit_is_enforced_across_a_restart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "IDLE_S", 1000)
    async with secured(tmp_path) as site:
        await site.admin.make_volume()
        await site.grant("two", sessions=2)
        first, second = await attach_many(site, "two", 5)
        await first.create(b"open")
    async with secured(tmp_path) as site:  # like a new leader
        assert not await attach_many(site, "two", 1)
        await site.client("two").peer(session=second.attached.session, secret=second.attached.secret)
        monkeypatch.setattr(sessions, "IDLE_S", 0)
        with pytest.raises(Disconnected, match="limit of 2"):
            await site.client("two").peer(diagnostic=True)
        assert live_session(site, first) is not None
        assert await attach_many(site, "two", 1)
        assert live_session(site, first) is None
        assert not await attach_many(site, "two", 1)


@pytest.mark.full
async def test_sessions_of_another_grant_do_not_count_toward_the_session_limit(site: Site) -> None:
    await mkdir(await site.admin.peer(), b"team")
    await site.mounted("a", path=b"team")
    await site.mounted("a", sessions=1)


async def test_a_recalled_mount_may_log_more_changes_at_once() -> None:
    lane = Lane(Share(float, SHARED), Outbox(), 1, pytest.fail)
    lane.share.writes = SHARED.writes
    assert not lane.may_write
    lane.stream.recalls = 1
    assert lane.may_write


async def test_memory_freed_by_a_closed_stream_wakes_waiting_streams() -> None:
    share = Share(float, SHARED)
    ended, other = (Lane(share, Outbox(), 1, pytest.fail) for _ in range(2))
    ended.hold(turns.SHARE_BYTES_MAX)
    other.hold(2 * turns.LANE_BYTES_MIN)
    ended.stream.end(SLOW)
    asyncio.get_running_loop().call_soon(ended.resume, pytest.fail, turns.SHARE_BYTES_MAX)
    async with asyncio.timeout(60):
        await other.wait_for_capacity()


@pytest.mark.full
async def test_an_identity_is_limited_to_half_of_the_sessions_and_few_reconnects(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(attachments, "SPARE_STREAMS", 0)
    monkeypatch.setattr(budgets, "LEASE_S", 0)
    await site.grant("greedy")
    peer, *others = await attach_many(site, "greedy", 6)
    assert len(others) == 3
    resume = partial(site.client("greedy").peer, session=peer.attached.session, secret=peer.attached.secret)
    for _ in range(4):
        await resume()
    with pytest.raises(Disconnected, match="too often"):
        await resume()
    await site.mounted("other")
    await survey(site)
    await resume()


async def test_open_file_and_lock_limits_span_all_sessions_of_an_identity(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    for module, name in ((budgets, "OPEN_MAX"), (budgets, "LOCKS_MAX")):
        monkeypatch.setattr(module, name, 4)
    for module in (open_files, lock_counts):
        monkeypatch.setattr(module, "RESTRICTED_MAX", 2)
    first, second, other = await site.mounted("a"), await site.client("a").peer(), await site.mounted("b")
    numbers = itertools.count()

    async def lock(peer: Peer, ino: int) -> int:
        offset = 2 * next(numbers)
        return (await peer.change(set_lock=pb.SetLock(ino=ino, type=F_WRLCK, first=offset, last=offset))).errno

    for peer in (first, second, other) * 2:
        ino = ino_of(await peer.create(b"%d" % next(numbers)))
        assert not await lock(peer, ino)
    await survey(site)
    assert [(await peer.create(b"more")).errno for peer in (first, other)] == [errno.ENFILE, 0]
    assert [await lock(peer, ino) for peer in (first, other)] == [errno.ENOLCK, 0]
    assert not (await first.change(at_ns=1, create=pb.Create(parent=first.root, name=b"journal"))).errno
    monkeypatch.setattr(budgets, "OPEN_FENCED", 4)
    await survey(site)
    await until(lambda: live_session(site, first) is None)
    await survey(site)
    assert not (await second.create(b"again")).errno


async def test_only_the_largest_streams_are_cut_back_when_an_identity_exceeds_a_limit(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    watching, backlogged, modest = await site.mounted("a"), await site.client("a").peer(), await site.client("a").peer()
    await watching.change(mkdir=pb.MkDir(parent=watching.root, name=b"d"))
    await modest.lookup(b"none")
    monkeypatch.setattr(budgets, "WATCHES_MAX", 2)
    live_session(site, backlogged).stream.lane.buffer(2 * turns.MEMORY_MAX)
    await survey(site)
    assert (await backlogged.ending())[2] == OVERFULL.detail
    await watching.until(lambda: any(note.HasField("watch_ended") for note in watching.notes))
    assert not (await modest.lookup(b"d")).errno
    assert not modest.notes


async def test_id_allocations_and_unacknowledged_results_are_limited(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("keelfs.metaserver.session.streams.NUMBERS_PER_S", 1)
    first, second, other = await site.mounted("a"), await site.client("a").peer(), await site.mounted("b")
    allocation = pb.AllocateIds(kind=2, count=wire.ALLOCATION_MAX)
    assert [(await peer.change(allocate_ids=allocation)).errno for peer in (first, second, other)] == [0, errno.EAGAIN, 0]
    await first.send_requests(pb.Request(seq=RESULTS_MAX + 1, allocate_ids=allocation))
    assert (await first.ending())[2] == UNACKNOWLEDGED.detail


async def test_an_old_seq_with_another_operation_has_no_effect(site: Site) -> None:
    other = await site.admin.peer()
    await other.change(mkdir=pb.MkDir(parent=other.root, name=b"in", mode=0o777))
    plain, confined = await site.mounted("plain"), await site.mounted("confined", path=b"in")
    ino = ino_of(await confined.create(b"f"))
    await confined.ask([pb.Request(getattr=pb.GetAttr(ino=ino))], released=[ino])
    await plain.change(rename=pb.Rename(parent=confined.root, name=b"f", parent2=plain.root, name2=b"f"))
    await plain.change(allocate_ids=pb.AllocateIds(kind=2, count=1))
    await plain.change(setattr=pb.SetAttr(ino=ino, valid=1, mode=0o666))
    await other.lookup(b"f")
    other.notes.clear()
    await plain.ask([pb.Request(seq=seq, **{kind: {}}) for seq in (1, 2, 3) for kind in wire.CHANGES])
    await confined.change(seq=1, create=pb.Create(parent=confined.root, name=b"g"))
    assert (await confined.read(getattr=pb.GetAttr(ino=ino))).errno == errno.ENOENT
    assert ino_of(await other.lookup(b"f")) == ino
    assert not other.notes
    assert not invariants.check(site.server.leader_state.leasing.lessor.txn)


async def test_an_identity_is_limited_to_half_of_the_admin_connections(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("keelfs.metaserver.port.descriptors._ADMIN", PortLimits(settled=4))
    async with secured(tmp_path) as site, contextlib.AsyncExitStack() as stack:
        await site.grant("greedy")

        async def connects(name: str) -> bool:
            new_channel = channel(site.admin.admin, site.client(name).credentials, [("grpc.use_local_subchannel_pool", 1)])
            call = health_pb2_grpc.HealthStub(await stack.enter_async_context(new_channel)).Check(
                health_pb2.HealthCheckRequest()
            )
            return await call.code() != grpc.StatusCode.UNAVAILABLE

        assert [await connects(name) for name in ("greedy", "greedy", "greedy", "admin")] == [True, True, False, True]


async def test_a_diagnostic_attach_evicts_no_session_from_a_full_server(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sessions, "IDLE_S", 0)
    async with secured(tmp_path, sessions_max=1) as site:
        await site.admin.make_volume()
        cut_off = await site.admin.peer()
        await site.admin.close_peers()
        await until(lambda: live_session(site, cut_off).stream is None)
        with pytest.raises(Disconnected, match="which is the limit"):
            await site.admin.peer(diagnostic=True)
        await site.admin.peer()
        assert live_session(site, cut_off) is None
