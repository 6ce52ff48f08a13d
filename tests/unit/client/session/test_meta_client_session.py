"""The client's session logic without I/O: frames, `acked_seq`, holds, limits, reconnects and acknowledgments."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Sequence
from unittest.mock import Mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keelfs.base.errors import FsError
from keelfs.client.session.acknowledger import Acknowledger
from keelfs.client.session.events import SessionEvents
from keelfs.client.session.receiver import FrameReceiver
from keelfs.client.session.session import FrameLimits, Session
from keelfs.client.session.slice_service import COMMIT_BYTES_MAX, COMMIT_SLICES_MAX, _parts
from keelfs.objects.slices import SliceToCommit
from keelfs.protos import meta_pb2 as pb
from tests.kit.waiting import until
from tests.unit.client.fake_meta_service import attr, getattr_of, mkdir, requests_of


def create(name: bytes = b"f") -> pb.Request:
    return pb.Request(create=pb.Create(parent=1, name=name))


def frame_of(session: Session, *, due: bool = False) -> pb.ClientFrame | None:
    raw = session.next_frame(due=due)
    return None if raw is None else pb.ClientFrame.FromString(raw)


def ids_sent(session: Session) -> list[int]:
    frame = frame_of(session)
    return [] if frame is None else [request.id for request in requests_of(frame)]


async def test_a_frame_contains_all_queued_requests_in_order() -> None:
    session = Session(FrameLimits())
    big = bytes(range(256)) * 300
    requests = [mkdir(), getattr_of(), pb.Request(setxattr=pb.SetXattr(ino=3, name=b"n", value=big))]
    for request, change in zip(requests, (True, False, True), strict=True):
        session.submit(request, change=change)
    frame = frame_of(session)
    assert frame is not None
    assert [(r.id, r.seq) for r in requests_of(frame)] == [(1, 1), (2, 0), (3, 2)]
    assert requests_of(frame) == requests
    assert frame_of(session) is None


@pytest.mark.parametrize("body", [1, 100, 118, 119, 127, 128, 16383, 16384, 70000])
async def test_requests_of_any_length_are_framed_correctly(body: int) -> None:
    session = Session(FrameLimits())
    session.submit(pb.Request(mkdir=pb.MkDir(name=b"x" * body)), change=True)
    session.submit(mkdir(b"after"), change=True)
    frame = frame_of(session)
    assert frame is not None
    assert [len(r.mkdir.name) for r in requests_of(frame)] == [body, 5]


async def test_acked_seq_stops_at_the_first_unanswered_change() -> None:
    session = Session(FrameLimits())
    for _ in range(4):
        session.submit(mkdir(), change=True)
    session.next_frame()
    acked_seqs = []
    for id in (2, 4, 1, 3):
        session.take([pb.Response(id=id)])
        frame = frame_of(session, due=True)
        assert frame is not None
        acked_seqs.append(frame.acked_seq)
    assert acked_seqs == [0, 0, 2, 4]


@given(st.permutations(range(1, 9)))
@settings(max_examples=50)
def test_acked_seq_is_correct_for_any_order_of_replies(order: list[int]) -> None:
    async def run() -> None:
        session = Session(FrameLimits())
        for _ in order:
            session.submit(mkdir(), change=True)
        session.next_frame()
        for at, id in enumerate(order):
            session.take([pb.Response(id=id)])
            answered = set(order[: at + 1])
            assert session.acked_seq == next(n for n in range(9) if n + 1 not in answered)

    asyncio.run(run())


async def test_an_error_reply_raises_fs_error_and_an_unknown_reply_is_ignored() -> None:
    session = Session(FrameLimits())
    future = session.submit(mkdir(), change=True)
    session.next_frame()
    session.take([pb.Response(id=77), pb.Response(id=1, errno=errno.EEXIST, detail="there")])
    with pytest.raises(FsError, match="EEXIST: there"):
        await future
    assert session.acked_seq == 1


async def test_resume_resends_unanswered_requests_in_order_with_their_seq() -> None:
    session = Session(FrameLimits())
    for n in range(5):
        session.submit(mkdir(b"%d" % n), change=True)
    session.submit(getattr_of(), change=False)
    session.next_frame()
    session.take([pb.Response(id=2), pb.Response(id=4)])
    session.submit(mkdir(b"later"), change=True)
    session.resume(())
    frame = frame_of(session)
    assert frame is not None
    assert [(r.id, r.seq, r.mkdir.name) for r in requests_of(frame)] == [
        (1, 1, b"0"),
        (3, 3, b"2"),
        (5, 5, b"4"),
        (6, 0, b""),
        (7, 6, b"later"),
    ]


async def test_a_cancelled_read_is_dropped_and_a_cancelled_change_is_not() -> None:
    session = Session(FrameLimits())
    read = session.submit(getattr_of(), change=False)
    change = session.submit(mkdir(), change=True)
    read.cancel()
    change.cancel()
    assert ids_sent(session) == [2]
    session.resume(())
    assert ids_sent(session) == [2]
    session.take([pb.Response(id=2)])
    assert session.acked_seq == 1


async def test_requests_are_sent_in_order_within_the_in_flight_count_and_byte_limits() -> None:
    session = Session(FrameLimits(in_flight_requests=3, frame_requests=2))
    for _ in range(5):
        session.submit(mkdir(), change=True)
    assert [ids_sent(session), ids_sent(session), ids_sent(session)] == [[1, 2], [3], []]
    assert not session.next_frame()
    session.take([pb.Response(id=2)])
    assert session.wants_frame
    assert ids_sent(session) == [4]

    session = Session(FrameLimits(in_flight_bytes=250, frame_bytes=150))
    for _ in range(4):
        session.submit(mkdir(b"x" * 80), change=True)
    assert [ids_sent(session), ids_sent(session), ids_sent(session)] == [[1], [2], []]
    session.take([pb.Response(id=1)])
    assert ids_sent(session) == [3]


async def test_an_oversized_request_is_refused_and_consumes_no_sequence_number() -> None:
    session = Session(FrameLimits(request_bytes=100))
    with pytest.raises(FsError, match="E2BIG"):
        await session.submit(mkdir(b"x" * 200), change=True)
    (cancelled := asyncio.get_running_loop().create_future()).cancel()
    session.submit(mkdir(b"x" * 200), change=True, answer=cancelled)
    session.submit(mkdir(), change=True)
    frame = frame_of(session)
    assert frame is not None
    assert [r.seq for r in requests_of(frame)] == [1]


async def test_a_session_tracks_open_files_and_sends_releases_with_the_next_frame() -> None:
    session = Session(FrameLimits())
    session.submit(create(), change=True)
    session.submit(pb.Request(open=pb.Open(ino=8)), change=False)
    session.submit(create(), change=True)
    session.next_frame()
    session.take([pb.Response(id=1, attr=attr(7)), pb.Response(id=2, attr=attr(8)), pb.Response(id=3, errno=errno.EACCES)])
    assert session.held() == {7: 1, 8: 1}
    session.hold(7)
    session.release(7)
    session.release(8)
    session.release(99)
    assert frame_of(session) is None, "a lone release waits for company"
    session.submit(getattr_of(), change=False)
    frame = frame_of(session)
    assert frame is not None
    assert list(frame.released) == [8]
    assert session.held() == {7: 1}
    frame = frame_of(session, due=True)
    assert frame is not None
    assert list(frame.released) == []


async def test_reopening_an_inode_cancels_its_pending_release() -> None:
    session = Session(FrameLimits())
    session.hold(7)
    session.release(7)
    session.hold(7)
    frame = frame_of(session, due=True)
    assert frame is not None
    assert list(frame.released) == []


async def test_a_release_is_not_sent_while_an_open_is_in_flight() -> None:
    """Otherwise the release of an older handle could make the server drop the inode that was just opened again."""
    session = Session(FrameLimits())
    session.hold(7)
    session.submit(pb.Request(open=pb.Open(ino=7)), change=False)
    session.next_frame()
    session.release(7)
    session.submit(getattr_of(), change=False)
    for due in (False, True):
        frame = frame_of(session, due=due)
        assert frame is not None
        assert list(frame.released) == []
    session.take([pb.Response(id=1, attr=attr(7))])
    frame = frame_of(session, due=True)
    assert frame is not None
    assert list(frame.released) == []
    assert session.held() == {7: 1}


async def test_a_forced_release_holds_back_new_opens_until_earlier_opens_are_answered() -> None:
    session = Session(FrameLimits())
    session.hold(9)
    session.submit(create(), change=True)
    session.next_frame()
    session.release(9)
    session.force_releases()
    session.submit(getattr_of(), change=False)
    session.submit(create(), change=True)
    assert ids_sent(session) == [2]
    assert session.next_frame() is None
    session.take([pb.Response(id=1, attr=attr(7))])
    assert session.wants_frame
    frame = frame_of(session)
    assert frame is not None
    assert (list(frame.released), [r.id for r in requests_of(frame)]) == ([9], [3])


async def test_a_cancelled_open_is_released_when_its_reply_arrives() -> None:
    session = Session(FrameLimits())
    session.submit(create(), change=True).cancel()
    session.next_frame()
    session.take([pb.Response(id=1, attr=attr(7))])
    assert session.held() == {}
    frame = frame_of(session, due=True)
    assert frame is not None
    assert list(frame.released) == [7]


async def test_a_reattach_lists_the_open_inodes_and_drops_older_releases() -> None:
    session = Session(FrameLimits())
    session.id, session.secret = 4, b"s"
    session.hold(7)
    session.hold(8)
    session.release(8)
    attach = session.attach("v", b"a/b", "me")
    assert (attach.session, attach.secret, list(attach.open_inodes)) == (4, b"s", [7])
    session.resume(attach.open_inodes)
    frame = frame_of(session, due=True)
    assert frame is not None
    assert list(frame.released) == []


async def test_a_release_during_an_attach_is_sent_afterwards() -> None:
    """The attach in flight lists inode 7 as open, so without the release the service would hold it forever."""
    session = Session(FrameLimits())
    session.id = 4
    session.hold(7)
    attach = session.attach("v", b"", "me")
    assert session.holds_only(attach.open_inodes)
    session.release(7)
    session.resume(attach.open_inodes)
    frame = frame_of(session, due=True)
    assert frame is not None
    assert list(frame.released) == [7]
    session.hold(8)
    assert not session.holds_only(attach.open_inodes)


async def test_ending_a_session_fails_pending_requests_and_resets_its_state() -> None:
    session = Session(FrameLimits())
    session.id = 4
    sent = session.submit(mkdir(), change=True)
    session.next_frame()
    waiting = session.submit(getattr_of(), change=False)
    session.hold(7)
    session.end(FsError(errno.EIO, "over"))
    for future in (sent, waiting):
        with pytest.raises(FsError, match="EIO: over"):
            await future
    session.take([pb.Response(id=1)])
    assert (session.held(), session.acked_seq, session.id, session.unanswered) == ({}, 0, 0, 0)
    session.release(7)
    session.submit(mkdir(), change=True)
    frame = frame_of(session)
    assert frame is not None
    assert [(r.id, r.seq) for r in requests_of(frame)] == [(3, 1)]
    assert list(frame.released) == []


async def test_only_requests_that_are_safe_to_retry_carry_over_to_the_next_session() -> None:
    session = Session(FrameLimits())
    maybe_done = session.submit(mkdir(), change=True)
    allocated = session.submit(pb.Request(allocate_ids=pb.AllocateIds(kind=2, count=10)), change=True)
    read = session.submit(getattr_of(), change=False)
    session.next_frame()
    data = session.submit(pb.Request(commit_slices=pb.CommitSlices(ino=5)), change=True)
    lock = session.submit(pb.Request(set_lock=pb.SetLock(ino=5)), change=True)
    wait = session.submit(pb.Request(lock_wait=pb.LockWait(seq=4)), change=False)
    rename = session.submit(pb.Request(rename=pb.Rename(parent=1, name=b"a", parent2=1, name2=b"b")), change=True)
    session.end(FsError(errno.EIO, "over"), go_on=True)
    for future in (maybe_done, data, lock, wait):
        with pytest.raises(FsError, match="EIO: over"):
            await future
    frame = frame_of(session)
    assert frame is not None
    assert [(r.id, r.seq, r.WhichOneof("op")) for r in requests_of(frame)] == [
        (2, 1, "allocate_ids"),
        (3, 0, "getattr"),
        (7, 2, "rename"),
    ]
    assert requests_of(frame)[2].rename.name2 == b"b"
    session.take([pb.Response(id=7), pb.Response(id=2, id_count=10), pb.Response(id=3)])
    assert [(await future).id for future in (allocated, read, rename)] == [2, 3, 7]
    assert (session.acked_seq, session.unanswered) == (2, 0)


async def test_changes_under_a_lease_do_not_outlive_their_session() -> None:
    """The first rename saves `old` as `copy`, and the second replaces `old`. The first is lost, so the second must
    not be sent.
    """
    session = Session(FrameLimits())
    renames = []
    for name, name2 in ((b"old", b"copy"), (b"new", b"old")):
        request = pb.Request(rename=pb.Rename(parent=1, name=name, parent2=1, name2=name2), at_ns=1)
        renames.append(session.submit(request, change=True))
        if name == b"old":
            session.next_frame()
    session.end(FsError(errno.EIO, "over"), go_on=True)
    for rename in renames:
        with pytest.raises(FsError, match="EIO: over"):
            await rename
    assert session.next_frame() is None


async def test_a_timed_out_change_fails_its_caller_but_is_still_sent() -> None:
    session = Session(FrameLimits())
    with_deadline = session.submit(mkdir(), change=True, deadline_s=10.0)
    without_deadline = session.submit(mkdir(), change=True)
    session.pass_deadlines(9.9)
    assert not with_deadline.done()
    session.pass_deadlines(10.0)
    with pytest.raises(FsError, match="ETIMEDOUT"):
        await with_deadline
    assert not without_deadline.done()
    session.resume(())
    assert ids_sent(session) == [1, 2]
    session.take([pb.Response(id=1), pb.Response(id=2)])
    assert session.acked_seq == 2


async def test_notifications_are_acknowledged_in_order_once_they_take_effect() -> None:
    waits: dict[int, asyncio.Future[None]] = {}
    acknowledged: list[int] = []

    def in_effect(notifications: Sequence[pb.Notification]) -> asyncio.Future[None] | None:
        return waits.get(notifications[0].inval_inode.ino)

    events = SessionEvents()
    events.in_effect.subscribe(in_effect)
    acknowledger = Acknowledger(
        Mock(write=lambda raw: acknowledged.append(pb.ClientFrame.FromString(raw).acknowledged)), events
    )
    waits[2], waits[3] = asyncio.Future(), asyncio.Future()
    for notice in (1, 2, 3, 4):
        acknowledger.take(pb.ServerFrame(notice=notice, notifications=[pb.Notification(inval_inode=pb.InvalInode(ino=notice))]))
    assert acknowledged == [1]
    waits[3].set_result(None)
    for _ in range(5):
        await asyncio.sleep(0)
    assert acknowledged == [1]
    waits[2].set_result(None)
    for _ in range(5):
        await asyncio.sleep(0)
    assert acknowledged == [1, 4]
    acknowledger.close()


@pytest.mark.parametrize("stream_ends", [False, True])
async def test_a_frame_is_acknowledged_after_all_listeners_unless_its_stream_closed(stream_ends: bool) -> None:
    acknowledged: list[bytes] = []
    events, waits = SessionEvents(), [asyncio.Future[None](), asyncio.Future[None]()]
    for wait in (*waits, None):
        events.in_effect.subscribe(lambda notifications, wait=wait: wait)
    acknowledger = Acknowledger(Mock(write=acknowledged.append), events)
    acknowledger.take(pb.ServerFrame(notice=1))
    waits[0].set_result(None)
    for _ in range(5):
        await asyncio.sleep(0)
    assert not acknowledged
    if stream_ends:
        acknowledger.close()
    else:
        waits[1].set_result(None)
    for _ in range(10):
        await asyncio.sleep(0)
    assert len(acknowledged) == (not stream_ends)


def test_the_extents_of_one_slice_are_not_split_across_commits() -> None:
    lone = [SliceToCommit(0, n, n + 1, 1, 0, 1, b"") for n in range(COMMIT_SLICES_MAX - 10)]
    shared = [SliceToCommit(0, 5000 + n, 9999, 20, n, 1, b"") for n in range(20)]
    assert list(_parts([*lone, *shared])) == [lone, shared]
    assert list(_parts([*lone, *shared[:10]])) == [[*lone, *shared[:10]]]


def test_inline_bytes_of_a_request_are_bounded() -> None:
    inline = [SliceToCommit(0, n * 4096, n + 1, 4096, 0, 4096, bytes(4096)) for n in range(20)]
    assert [sum(len(inline_slice.data) for inline_slice in part) for part in _parts(inline)] == [COMMIT_BYTES_MAX, 4 * 4096]
    assert COMMIT_BYTES_MAX == 64 << 10


async def test_closing_a_client_does_not_interrupt_the_cleanup_of_its_leader_search() -> None:
    """Regression: a second cancellation interrupted the search's cleanup, which left the streams of its attempts open."""
    cleaning, go_on, cleaned = asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def search() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            cleaning.set()
            await until(go_on.is_set)
            cleaned.set()

    receiver = FrameReceiver(Mock(), Mock(), Mock(), SessionEvents(), Mock())
    receiver._renew = lambda: None
    serving = asyncio.create_task(receiver.serve(Mock()))
    searching = receiver._probing.start(search())
    await until(lambda: receiver.connected)
    receiver.stop(Mock())
    await until(cleaning.is_set)
    serving.cancel()
    await asyncio.wait([serving])
    go_on.set()
    await asyncio.wait([searching])
    assert cleaned.is_set()
