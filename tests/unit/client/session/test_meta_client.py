"""The metadata client over a real connection to a scripted service: disconnects, ordering, expiry, refusals and detaching."""

from __future__ import annotations

import asyncio
import errno
import random
import socket
from collections.abc import AsyncIterator
from typing import Any

import pytest

from keelfs.base.errors import ClientError, FsError, Refusal
from keelfs.base.retry import Backoff, RetryPolicy
from keelfs.client.session.id_ranges import IdRanges
from keelfs.client.session.meta_client import MetaClient
from keelfs.client.session.redial import AFTER_LOSS
from keelfs.client.session.sender import HOLD_BACK_S
from keelfs.client.session.session import FrameLimits
from keelfs.client.session.slice_service import MetaSliceService
from keelfs.client.session.timeouts import Timeouts
from keelfs.client.volume_url import Address, VolumeUrl
from keelfs.objects.slices import ChunkMap, SliceExtent, SliceToCommit
from keelfs.protocol.client_stream import ClientStream
from keelfs.protos import meta_pb2 as pb
from tests.kit.client.manual_threads import ManualClock
from tests.kit.waiting import let_pass_async, until
from tests.unit.client.fake_meta_service import ROOT, FakeMeta, Stream, attr, getattr_of, mkdir, silent

QUICK = Timeouts(attach_s=5.0, close_s=0.5)


@pytest.fixture
async def service() -> AsyncIterator[FakeMeta]:
    service = FakeMeta()
    await service.start()
    yield service
    await service.stop()


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture
async def client(service: FakeMeta, clock: ManualClock) -> AsyncIterator[MetaClient]:
    client = await connected(service, clock)
    yield client
    await client.close()


async def connected(
    service: FakeMeta, clock: ManualClock | None = None, *, timeouts: Timeouts = QUICK, limits: FrameLimits | None = None
) -> MetaClient:
    return await MetaClient.connect(
        url_of(service), "test", clock=clock, rng=random.Random(1), timeouts=timeouts, limits=limits
    )


def url_of(service: FakeMeta) -> VolumeUrl:
    return VolumeUrl.parse(f"keel://127.0.0.1:{service.port}/data/sub%20dir")


# --- attach ---


async def test_connect_attaches_and_learns_the_volume(service: FakeMeta, client: MetaClient) -> None:
    attach = service.live.attach
    assert (attach.volume, attach.subdir, attach.client, attach.protocol) == ("data", b"sub dir", "test", 2)
    assert (client.session_id, client.root, client.attachment.volume_id, client.attachment.ttl_s, client.connected) == (
        1,
        ROOT,
        9,
        30.0,
        True,
    )
    assert (client.settings.store_url, client.settings.block_bytes, client.settings.inline_bytes) == (
        "file:///objects",
        1 << 20,
        2048,
    )
    assert client.settings.other == {"color": "red"}


async def test_connect_tries_every_address(service: FakeMeta) -> None:
    url = VolumeUrl((Address("127.0.0.1", 1), Address("127.0.0.1", service.port)), "data")
    client = await MetaClient.connect(url, "test", timeouts=QUICK)
    assert (await client.read(getattr_of(6))).attr == attr(6)
    await client.close()


async def test_connect_fails_with_advice_if_no_server_listens() -> None:
    with pytest.raises(ClientError, match=r"127\.0\.0\.1:1: .*Is the server running") as refused:
        await MetaClient.connect(VolumeUrl.parse("keel://127.0.0.1:1/v"), "test", timeouts=QUICK)
    assert refused.value.exit_code == 11


@pytest.mark.parametrize(
    ("code", "reason", "exit_code", "text"),
    [
        (pb.End.NOT_FOUND, "no-volume", 10, "`keelfs volume list keel://.*` lists"),
        (pb.End.NOT_FOUND, "", 10, "keelfs volume list"),
        (pb.End.INVALID_ARGUMENT, "protocol", 1, "same release"),
        (pb.End.PERMISSION_DENIED, "wrong-secret", 12, "wrong-secret"),
        (pb.End.UNAVAILABLE, "starting", 11, "Is the server running .`keelfs status keel://"),
    ],
)
async def test_a_refused_attach_reports_the_cause_and_the_next_step(
    service: FakeMeta, code: pb.End.Code.ValueType, reason: str, exit_code: int, text: str
) -> None:
    service.refuse_attach = lambda attach: (code, reason)
    with pytest.raises(ClientError, match=text) as refused:
        await connected(service, ManualClock())
    assert refused.value.exit_code == exit_code
    assert "/data/sub%20dir" in str(refused.value)


async def test_connect_times_out_if_the_server_accepts_but_never_replies() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        url = VolumeUrl.parse(f"keel://127.0.0.1:{server.getsockname()[1]}/v")
        with pytest.raises(ClientError, match=r"no answer within 0\.2 s"):
            await MetaClient.connect(url, "test", timeouts=Timeouts(attach_s=0.2))


# --- requests ---


async def test_requests_of_one_loop_iteration_share_a_frame(service: FakeMeta, client: MetaClient) -> None:
    answers = await asyncio.gather(*(client.read(getattr_of(n)) for n in range(50)), client.change(mkdir()))
    assert [answer.attr for answer in answers[:50]] == [attr(n) for n in range(50)]
    assert [len(frame.requests) for frame in service.live.frames] == [51]


async def test_out_of_order_replies_are_matched_to_their_requests(service: FakeMeta, client: MetaClient) -> None:
    service.answer = silent
    futures = [client.read(getattr_of(n)) for n in range(20)]
    await until(lambda: len(service.live.requests) == 20)
    order = list(service.live.requests)
    random.Random(3).shuffle(order)
    for request in order:
        service.live.send(pb.Response(id=request.id, attr=attr(request.getattr.ino)))
    assert [response.attr for response in await asyncio.gather(*futures)] == [attr(n) for n in range(20)]


async def test_requests_beyond_the_in_flight_limit_are_queued(service: FakeMeta) -> None:
    client = await connected(service, limits=FrameLimits(in_flight_requests=4))
    service.answer = silent
    futures = [client.read(getattr_of(n)) for n in range(9)]
    await until(lambda: len(service.live.requests) == 4)
    service.answer = service.apply
    service.live.send(*(service.apply(service.live, request) for request in service.live.requests))
    assert [response.attr for response in await asyncio.gather(*futures)] == [attr(n) for n in range(9)]
    await client.close()


async def test_queued_requests_are_sent_even_if_earlier_replies_are_slow(service: FakeMeta) -> None:
    """After HOLD_BACK_S the client tries to send them, which the limit forbids. The next answer must make it try again."""
    client = await connected(service, limits=FrameLimits(in_flight_requests=4))
    service.answer = silent
    futures = [client.read(getattr_of(n)) for n in range(9)]
    await until(lambda: len(service.live.requests) == 4)
    await let_pass_async(2 * HOLD_BACK_S, "the timer fires")
    service.answer = service.apply
    service.live.send(*(service.apply(service.live, request) for request in service.live.requests))
    assert len(await asyncio.gather(*futures)) == 9
    await client.close()


async def test_a_read_timeout_fails_only_that_request(service: FakeMeta, clock: ManualClock) -> None:
    client = await connected(service, clock, timeouts=Timeouts(read_s=4.0))
    service.answer = silent
    read, change = client.read(getattr_of()), client.change(mkdir())
    await until(lambda: len(service.live.requests) == 2)
    clock.advance(3.9)
    assert not read.done()
    clock.advance(1.0)
    with pytest.raises(FsError, match="ETIMEDOUT"):
        await read
    service.live.send(*(service.apply(service.live, request) for request in service.live.requests))
    await change
    await client.close()


async def test_heartbeats_are_sent_only_when_idle_and_carry_the_acked_seq(service: FakeMeta, clock: ManualClock) -> None:
    service.ttl_ms = 8000
    client = await connected(service, clock)
    await client.change(mkdir())
    assert len(service.live.frames) == 1
    clock.advance(2.0)  # a quarter of the ttl; a frame was sent in it
    clock.advance(2.0)
    await until(lambda: len(service.live.frames) == 2)
    heartbeat = service.live.frames[1]
    assert (len(heartbeat.requests), heartbeat.acked_seq) == (0, 1)
    await client.close()


async def test_a_file_release_is_sent_after_a_short_delay_if_no_request_follows(
    service: FakeMeta, client: MetaClient, clock: ManualClock
) -> None:
    client.hold(7)
    client.hold(8)
    client.release(7)
    client.release(8)
    client.hold(8)
    clock.advance(0.11)
    await until(lambda: service.live.frames)
    assert service.live.released == [7]


async def test_continuous_opens_do_not_starve_releases(service: FakeMeta, client: MetaClient, clock: ManualClock) -> None:
    """An open is always in flight, so a release would wait forever unless new opens were held back for it."""
    service.answer = silent

    def open_another() -> None:
        client.read(pb.Request(open=pb.Open(ino=100)))

    async def answer_oldest(at: int) -> None:
        await until(lambda: len(service.live.requests) > at, f"request {at}")
        service.live.send(pb.Response(id=service.live.requests[at].id, attr=attr(100)))

    client.hold(7)
    for sent in (1, 2):
        open_another()
        await until(lambda sent=sent: len(service.live.requests) == sent)
    client.release(7)
    for at in range(14):
        open_another()
        if at < 12:  # the next open is in flight before the oldest is answered
            await until(lambda at=at: len(service.live.requests) == at + 3)
        elif at == 12:
            assert service.live.released == []
            clock.advance(2.0)
        await answer_oldest(at)
    await until(lambda: service.live.released == [7])


# --- notifications ---


async def test_notifications_are_delivered_before_the_answers_of_their_frame(service: FakeMeta, client: MetaClient) -> None:
    events: list[str] = []
    client.events.notification.subscribe(lambda n: events.append(f"{n.WhichOneof('what')} {future.done()}"))
    client.events.deletes_waiting.subscribe(lambda: events.append(f"deletes_waiting {future.done()}"))
    service.answer = silent
    future = client.read(getattr_of())
    await until(lambda: service.live.requests)
    service.live.send(
        pb.Response(id=service.live.requests[0].id),
        notifications=[
            pb.Notification(inval_inode=pb.InvalInode(ino=5)),
            pb.Notification(inval_entry=pb.InvalEntry(parent=1, name=b"x")),
            pb.Notification(deletes_waiting=pb.DeletesWaiting(slices=3)),
        ],
    )
    await future
    assert events == ["inval_inode False", "inval_entry False", "deletes_waiting False"]


# --- lost connections ---


async def test_unanswered_changes_are_resent_in_order_with_their_seq_after_a_reconnect(
    service: FakeMeta, client: MetaClient
) -> None:
    resets: list[str] = []
    client.events.reset.subscribe(resets.append)
    await asyncio.gather(*(client.change(mkdir(b"before%d" % n)) for n in range(3)))
    client.hold(77)

    def apply_without_answer(stream: Stream, request: pb.Request) -> None:
        if request.seq in (4, 6):  # these happened, but their answers are lost
            service.apply(stream, request)

    service.answer = apply_without_answer
    futures = [client.change(mkdir(b"%d" % n)) for n in range(4)]
    read = client.read(getattr_of(8))
    await until(lambda: len(service.live.requests) == 8)
    first = service.live
    service.answer = service.apply
    first.end()
    await asyncio.gather(*futures, read)

    second = service.live
    assert second is not first
    assert (second.attach.session, second.attach.secret, list(second.attach.open_inodes)) == (1, b"secret-1", [77])
    assert [(r.seq, r.mkdir.name) for r in second.requests] == [(4, b"0"), (5, b"1"), (6, b"2"), (7, b"3"), (0, b"")]
    assert sorted(seq for _, seq, _ in service.applied) == [1, 2, 3, 4, 5, 6, 7]
    assert second.frames[0].acked_seq == 3
    assert resets == ["lost", "reconnected"]
    assert (client.session_id, client.connector.reconnects) == (1, 1)


async def test_the_reset_event_fires_before_the_first_reply_on_a_new_stream(service: FakeMeta, client: MetaClient) -> None:
    events: list[str] = []
    client.events.reset.subscribe(events.append)
    service.answer = silent
    future = client.read(getattr_of())
    future.add_done_callback(lambda _: events.append("answer"))
    await until(lambda: service.live.requests)
    service.answer = service.apply
    service.live.end()
    await future
    assert events == ["lost", "reconnected", "answer"]


async def test_the_client_reconnects_with_backoff_during_a_server_restart(
    service: FakeMeta, client: MetaClient, clock: ManualClock
) -> None:
    await client.change(mkdir(b"a"))
    await service.stop()
    future = client.change(mkdir(b"b"))
    await until(lambda: len(clock.slept) >= 9)
    assert not future.done()
    await service.start()
    await future
    assert [name for _, _, name in service.applied] == [b"a", b"b"]
    backoff = Backoff(AFTER_LOSS, rng=random.Random(1))
    assert clock.slept == [backoff.next() for _ in clock.slept]


async def test_every_change_is_applied_once_despite_frequent_disconnects(service: FakeMeta) -> None:
    client = await connected(service, ManualClock())
    rng = random.Random(5)

    def unreliable(stream: Stream, request: pb.Request) -> pb.Response | None:
        if stream.over:
            return None
        fate = rng.random()
        if fate < 0.01:
            stream.end()
        response = service.apply(stream, request) if fate > 0.005 else None
        return None if stream.over else response

    service.answer = unreliable

    async def work(worker: int) -> None:
        for n in range(40):
            await client.change(mkdir(b"%d-%d" % (worker, n)))

    await asyncio.gather(*(work(n) for n in range(16)))
    names = [name for _, _, name in service.applied]
    assert len(names) == len(set(names)) == 640
    assert len(service.streams) > 3
    assert client.session.unanswered == 0
    await client.close()


async def test_pings_detect_an_unresponsive_server(service: FakeMeta, clock: ManualClock) -> None:
    service.ttl_ms = 3_600_000  # heartbeats are no help here
    client = await connected(service, clock)
    await until(lambda: client.connected)
    for pings in (1, 2, 3):  # pings keep an idle connection alive
        clock.advance(5.5)
        await until(lambda pings=pings: service.live.pings == pings, f"ping {pings}")
        await until(lambda pings=pings: client.receiver._stream.received == 1 + pings, f"the answer to ping {pings}")
    assert client.connector.reconnects == 0
    service.frozen = True
    clock.advance(9.5)
    assert client.connected
    clock.advance(1.0)
    await until(lambda: not client.connected)
    service.wake()
    await until(lambda: client.connector.reconnects == 1)
    assert client.session_id == 1
    await client.close()


def test_backoff_is_immediate_first_then_grows_to_its_cap() -> None:
    backoff = Backoff(RetryPolicy(0.1, 1.0, jitter=0.5, immediate=1), rng=random.Random(0))
    waits = [backoff.next() for _ in range(8)]
    assert waits[0] == 0.0
    assert all(0.5 * top <= wait <= top for wait, top in zip(waits[1:], (0.1, 0.2, 0.4, 0.8, 1.0, 1.0, 1.0), strict=True))
    backoff.reset()
    assert backoff.next() == 0.0
    assert Backoff(RetryPolicy(0.1, 1.0, jitter=0.5)).next() > 0


# --- the end of a session ---


@pytest.mark.parametrize("reported_by", ["notification", "status", "attach"])
async def test_a_session_that_cannot_be_woken_fails_pending_requests_and_is_replaced(
    service: FakeMeta, client: MetaClient, reported_by: str
) -> None:
    resets: list[str] = []
    client.events.reset.subscribe(resets.append)
    client.hold(7)
    service.answer = silent
    future = client.change(mkdir(b"lost"))
    await until(lambda: service.live.requests)
    service.answer = service.apply
    service.refuse_attach = lambda attach: (pb.End.NOT_FOUND, "no-session") if attach.session else None
    if reported_by == "notification":
        note = pb.Notification(session_expired=pb.SessionExpired(reason="silent"))
        service.live.send(notifications=[note])
    elif reported_by == "status":
        service.live.end(pb.End.ABORTED, "session-expired")
    else:
        service.live.end()
    with pytest.raises(FsError, match=r"EIO.*session"):
        await future
    await client.change(mkdir(b"after"))
    assert client.session_id == 2
    assert client.session.held() == {}
    assert service.applied == [(2, 1, b"after")]
    assert (service.live.attach.secret, list(service.live.attach.open_inodes)) == (b"", [])
    assert [r for r in resets if r != "lost"] == ["dormant", "expired", "reconnected"]


async def test_a_reconnect_rejects_a_different_volume_with_the_same_name(service: FakeMeta, client: MetaClient) -> None:
    service.answer = silent
    future = client.change(mkdir())
    await until(lambda: service.live.requests)
    service.volume_id = 10
    service.live.end()
    for attempt in (future, client.read(getattr_of())):
        with pytest.raises(FsError, match=r"EIO.*another volume than the mounted one"):
            await attempt
    with pytest.raises(FsError, match="EIO"):
        await client.read(getattr_of())


async def test_a_reconnect_rejects_a_volume_with_the_same_id_but_another_uuid(
    service: FakeMeta, client: MetaClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the mount's caches would return the old volume's data for the new volume's slice numbers."""
    service.answer = silent
    future = client.change(mkdir())
    await until(lambda: service.live.requests)
    monkeypatch.setattr("tests.unit.client.fake_meta_service.SETTINGS", '{"store": "file:///objects", "uuid": "new"}')
    service.live.end()
    with pytest.raises(FsError, match="another volume than the mounted one"):
        await future


async def test_a_client_does_not_reconnect_after_its_session_is_taken_over(service: FakeMeta, client: MetaClient) -> None:
    service.live.end(pb.End.ABORTED, "taken-over")
    await until(lambda: not client.connected)
    with pytest.raises(FsError, match=r"EIO.*taken over this session"):
        await client.read(getattr_of())
    assert len(service.streams) == 1


async def test_close_waits_for_replies_and_then_detaches(service: FakeMeta, clock: ManualClock) -> None:
    client = await connected(service, clock)
    service.answer = silent
    future = client.change(mkdir())
    await until(lambda: service.live.requests)
    closing = asyncio.create_task(client.close())
    await asyncio.sleep(0)
    with pytest.raises(FsError, match=r"EIO.*closed"):
        await client.read(getattr_of())
    service.live.send(service.apply(service.live, service.live.requests[0]))
    await closing
    assert future.done()
    assert future.exception() is None
    last = service.live.frames[-1]
    assert (last.detach, last.acked_seq, len(last.requests)) == (True, 1, 0)
    assert [frame.detach for frame in service.live.frames].count(True) == 1


async def test_a_notice_that_arrives_after_detach_is_not_acknowledged(
    service: FakeMeta, clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: the server refused the frame after `detach`, and the session stayed until it expired."""
    client, notices = await connected(service, clock), []
    client.events.in_effect.subscribe(notices.append)
    end = service.live.end
    monkeypatch.setattr(service.live, "end", lambda code: service.live.write(pb.ServerFrame(notice=1)))
    closing = asyncio.create_task(client.close())
    await until(lambda: notices)
    end(pb.End.OK)
    await closing
    assert service.live.frames[-1].detach


async def test_a_client_that_closes_right_after_connecting_detaches(service: FakeMeta, clock: ManualClock) -> None:
    await (await connected(service, clock)).close()
    assert [frame.detach for frame in service.live.frames].count(True) == 1


async def test_close_times_out_when_the_server_is_down(service: FakeMeta) -> None:
    client = await connected(service, ManualClock(), timeouts=Timeouts(close_s=0.05))
    await service.stop()
    future = client.change(mkdir())
    await client.close()
    with pytest.raises(FsError, match="EIO"):
        await future


async def test_a_detach_is_repeated_when_the_server_is_back(service: FakeMeta) -> None:
    client = await connected(service, timeouts=Timeouts(close_s=10))
    await client.change(pb.Request(set_lock=pb.SetLock(ino=5)))
    session = client.session_id
    service.follow()
    service.live.cut()
    await until(lambda: not client.connected)
    closing, attaches = asyncio.create_task(client.close()), len(service.attaches)
    await until(lambda: closing.done() or len(service.attaches) > attaches + 1)
    service.lead()
    await closing
    assert (service.live.attach.session, [frame.detach for frame in service.live.frames]) == (session, [True])


# --- numbers and slices ---


async def test_ids_are_allocated_ahead_and_handed_out_once(service: FakeMeta, client: MetaClient) -> None:
    allocations: list[pb.Request] = []

    def allocate(stream: Stream, request: pb.Request) -> pb.Response:
        allocations.append(request)
        return pb.Response(id=request.id, first_id=1000 * len(allocations), id_count=request.allocate_ids.count)

    service.answer = allocate
    ranges = IdRanges(client, 2, count=10, low_water=4)
    taken = await asyncio.gather(*(ranges.next() for _ in range(12)))
    assert sorted(taken) == [*range(1000, 1010), 2000, 2001]
    assert [ranges.take() for _ in range(4)] == [2002, 2003, 2004, 2005]
    count_before = len(allocations)
    assert ranges.take() == 2006
    await until(lambda: len(allocations) == count_before + 1)
    assert (allocations[0].allocate_ids.kind, allocations[0].allocate_ids.count, allocations[0].seq) == (2, 10, 1)
    ranges.clear()
    assert ranges.take() is None


async def test_a_slice_range_is_returned_when_all_its_ids_are_settled(service: FakeMeta, client: MetaClient) -> None:
    allocations: list[pb.AllocateIds] = []

    def allocate(stream: Stream, request: pb.Request) -> pb.Response:
        allocations.append(request.allocate_ids)
        return pb.Response(id=request.id, first_id=1000 * len(allocations), id_count=10)

    service.answer = allocate
    ranges = IdRanges(client, 2, count=10, low_water=0)
    first = [await ranges.next() for _ in range(10)]
    second = [await ranges.next() for _ in range(10)]
    for number in (*first[1:], *second):
        ranges.settled(number)
    third = [await ranges.next() for _ in range(10)]
    ranges.settled(first[0])
    await ranges.next()
    assert [list(allocation.returned) for allocation in allocations] == [[], [], [2000], [1000]]
    ranges.clear()
    ranges.settled(third[0])  # belongs to the previous session
    await ranges.next()
    assert not allocations[-1].returned


@pytest.mark.parametrize(("number", "certain"), [(errno.EDQUOT, True), (errno.ESTALE, False)])
async def test_edquot_is_a_definite_refusal_but_estale_is_not(
    service: FakeMeta, client: MetaClient, number: int, certain: bool
) -> None:
    """A change that is resent after its session has ended gets ESTALE, although it may have been applied before."""
    service.answer = lambda stream, request: pb.Response(id=request.id, errno=number)
    with pytest.raises(FsError) as caught:
        await client.change(pb.Request(unlink=pb.Unlink(parent=1, name=b"f")))
    assert isinstance(caught.value, Refusal) is certain


async def test_a_refused_id_allocation_fails_all_waiters(service: FakeMeta, client: MetaClient) -> None:
    service.answer = lambda stream, request: pb.Response(id=request.id, errno=errno.ENOSPC)
    waiting = [asyncio.ensure_future(client.slice_ids.next()) for _ in range(2)]
    for waiter in waiting:
        with pytest.raises(FsError, match="ENOSPC"):
            await waiter
    service.answer = lambda stream, request: pb.Response(id=request.id, first_id=5, id_count=2)
    assert await MetaSliceService(client).new_slice_id() == 5


async def test_slices_are_committed_in_order_and_in_bounded_requests(service: FakeMeta, client: MetaClient) -> None:
    slices = [SliceToCommit(1, n, n + 1, 1, 0, 1, b"x") for n in range(1500)]
    inode_attr = await MetaSliceService(client).commit(3, slices, 99, kill_priv=True)
    assert inode_attr.ino == 2  # from the reply to the second request
    commits = [request.commit_slices for request in service.live.requests]
    assert [len(commit.slices) for commit in commits] == [1024, 476]
    assert [new_slice.slice for commit in commits for new_slice in commit.slices] == list(range(1, 1501))
    assert all((commit.ino, commit.mtime_ns, commit.kill_priv) == (3, 99, True) for commit in commits)
    first = commits[0].slices[0]
    assert (first.chunk, first.pos, first.size, first.off, first.len, first.data) == (1, 0, 1, 0, 1, b"x")


async def test_slices_are_read_by_chunk_with_their_inline_contents(service: FakeMeta, client: MetaClient) -> None:
    service.answer = lambda stream, request: pb.Response(
        id=request.id,
        attr=attr(3),
        extents=[
            pb.Extent(chunk=0, pos=0, len=4, slice=8, off=0, size=4, inline=True),
            pb.Extent(chunk=2, pos=10, len=5, slice=9, off=1, size=6),
            pb.Extent(chunk=2, pos=20, len=5, slice=9, off=0, size=6),
        ],
        inline_data=[pb.InlineData(slice=8, data=b"abcd")],
    )
    inode_attr, chunks = await MetaSliceService(client).read(3, 0, 3)
    assert inode_attr.ino == 3
    assert chunks[0] == ChunkMap((SliceExtent(0, 4, 8, 0, 4, True),), {8: b"abcd"}, {})
    assert chunks[2] == ChunkMap((SliceExtent(10, 5, 9, 1, 6, False), SliceExtent(20, 5, 9, 0, 6, False)), {}, {})
    assert set(chunks) == {0, 2}


# --- batching ---


async def test_requests_are_batched_while_a_frame_is_unanswered(
    service: FakeMeta, client: MetaClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """New requests are held back briefly to share the next frame, which is sent even if no reply arrives."""
    monkeypatch.setattr("keelfs.client.session.sender.HOLD_BACK_S", 0.5)  # a busy machine pauses for more than 2 ms
    service.answer = silent
    client.read(getattr_of())
    await until(lambda: len(service.live.requests) == 1)
    frames = len(service.live.frames)
    for _ in range(5):
        client.read(getattr_of())
        await asyncio.sleep(0)
    await until(lambda: len(service.live.requests) == 6)
    assert len(service.live.frames) == frames + 1


async def test_a_stream_can_be_closed_again_after_a_cancelled_close() -> None:
    failures: list[dict[str, Any]] = []
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(lambda _, context: failures.append(context))
    server = await loop.create_server(asyncio.Protocol, "127.0.0.1", 0)
    async with server:
        stream = await ClientStream.connect("127.0.0.1", server.sockets[0].getsockname()[1], None)
        first = asyncio.create_task(stream.close())
        await asyncio.sleep(0)
        first.cancel()
        await asyncio.wait_for(stream.close(), 30)
        await asyncio.wait([first])
    assert first.cancelled()
    assert not failures
