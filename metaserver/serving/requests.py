"""Carries out the requests of a frame, and queues their answers.

    the identity's turn -> pages on disk -> the guard -> leases in the way -> the log, or the read barrier and queries.py

There is no task per frame or request.
Changes are answered by a callback when their entry is applied. Reads are answered while the frame is processed; in a cluster,
all reads of a frame share one callback, which runs once the state is known to be current. Work beyond an identity's
turn waits in the stream's lane (session/turns.py). Requests are decoded one at a time, and wait encoded, because only then
does their length tell their memory.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Container
from functools import partial
from typing import Final, Protocol, TypeVarTuple

from keelfs.core import machine
from keelfs.core.entry import (
    ROOT,
    Clone,
    CommitSlices,
    CompactChunk,
    CreateFiles,
    Item,
    LeaseIds,
    MkDir,
    Op,
    Repack,
    Result,
    SetLock,
)
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.lock.locks import F_UNLCK
from keelfs.metaserver.access.caller import name_of
from keelfs.metaserver.access.guard import Forbidden
from keelfs.metaserver.access.policy import Policy
from keelfs.metaserver.access.subtree import Subtree
from keelfs.metaserver.limits.walks import seconds_of
from keelfs.metaserver.limits.watchdog import WATCHDOG, Stalled
from keelfs.metaserver.limits.weights import EXTRA, UNIT_BYTES, UNIT_GROUPS, UNIT_S
from keelfs.metaserver.mirror.forwarded_session import SourceAway
from keelfs.metaserver.replica.writes import Done, Writes
from keelfs.metaserver.serving import read_only
from keelfs.metaserver.serving.cold_requests import READS, ColdRequests
from keelfs.metaserver.serving.queries import QUERIES, Queries
from keelfs.metaserver.session.acknowledgements import Acknowledgements
from keelfs.metaserver.session.cache_interest import changes_data
from keelfs.metaserver.session.endings import FROZEN, UNACKNOWLEDGED, Ending
from keelfs.metaserver.session.lock_counts import LockCounts, too_many_locks
from keelfs.metaserver.session.open_files import too_many_open
from keelfs.metaserver.session.sessions import LiveSession
from keelfs.metaserver.session.streams import Stream
from keelfs.protocol import wire
from keelfs.protos import meta_pb2
from keelfs.raft.errors import ReplicationError

Ts = TypeVarTuple("Ts")

#: How far a seq may be ahead of the acknowledged one. The state keeps the results in between.
RESULTS_MAX: Final = 1 << 18
#: The streams of one identity divide this among them. Each keeps RESULTS_MIN, which is twice what a mount has in flight.
IDENTITY_RESULTS_MAX: Final = 1 << 22
RESULTS_MIN: Final = 8192
_ADD_SLICES: Final = frozenset((CommitSlices, CreateFiles, CompactChunk, Repack))
#: Memory of a message that waits, beyond its bytes on the wire.
WAITING_BYTES: Final = 1024


def _results_max(stream: Stream) -> int:
    return min(IDENTITY_RESULTS_MAX // (len(stream.budget.levels[0].streams) or 1), RESULTS_MAX)


def _return_heard(stream: Stream, request_id: int) -> None:
    stream.in_flight -= 1
    stream.frame.responses.add(id=request_id)
    stream.wake()


class StreamControl(Protocol):
    """The part of SessionStreams that ends sessions and streams."""

    def fence(self, number: int, why: str) -> None: ...
    def stalled(self, session: LiveSession, operation: str, seconds: float, request: int) -> None: ...
    def ending_of(self, error: ReplicationError) -> Ending: ...


class Requests:
    """For one leadership."""

    def __init__(
        self,
        queries: Queries,
        cold: ColdRequests,
        writes: Writes,
        locks: LockCounts,
        acknowledgements: Acknowledgements,
        policy: Policy,
        streams: StreamControl,
    ) -> None:
        self._txn = queries.txn
        self._queries = queries
        self._cold = cold
        self._open_files = queries.open_files
        self._reservations = queries.reservations
        self._lessor = queries.lessor
        self._leases = queries.lessor.table
        self._admission = queries.lessor.admission
        self._obstacles = queries.obstacles
        self._writes = writes
        self._locks = locks
        self._acknowledgements = acknowledgements
        self._policy = policy
        self._streams = streams

    def carry_out(
        self, session: LiveSession, stream: Stream, requests: list[bytes], reported: bool = False, warm: Container[int] = ()
    ) -> None:
        """Call this within a turn of the stream's lane. `reported`: see Admission.defers. `warm`: the ids of the requests
        whose pages were prefetched."""
        self._watched(self._carry_out, session, stream, requests, reported, warm)

    def _watched(self, work: Callable[[LiveSession, *Ts], None], session: LiveSession, *arguments: *Ts) -> None:
        """Run work that names each of its requests to the watchdog."""
        try:
            try:
                work(session, *arguments)
            finally:
                WATCHDOG.request = None
        except Stalled as stall:
            WATCHDOG.request = None  # it may have interrupted the line above
            self._streams.stalled(session, stall.request.WhichOneof("op") or "", stall.seconds, stall.request.id)

    def _carry_out(
        self, session: LiveSession, stream: Stream, requests: list[bytes], reported: bool, warm: Container[int]
    ) -> None:
        # This loop runs for every request of every mount, so it looks up what it can only once.
        changes, queries, barrier = wire.CHANGES, self._queries, stream.barrier
        waiting: list[bytes] = []  # reads
        may_wait = self._obstacles.concerns(stream)
        lane, clock, pending = stream.lane, stream.lane.share.clock, iter(requests)
        share, throttle, waiting_bytes, prefetcher = lane.share, lane.throttle, 0, self._cold.prefetcher
        for sent in pending:
            if stream.ending is not None:
                return  # the client asks again on another stream
            if clock() > lane.ends_s:  # before decoding, or a request whose decoding takes a whole turn would never begin
                lane.interrupt(partial(self.carry_out, session, stream, [sent, *pending], reported, warm))
                break
            request = wire.decode_request(sent)
            kind = request.WhichOneof("op") or ""
            is_change = kind in changes
            # `is_tight` is the cheap half of `may_write`. The rest of the frame waits as a whole, to keep its order.
            is_tight = is_change and (share.writes >= share.allowance.writes or throttle.changes >= throttle.changes_max)
            if is_tight and not lane.may_write:
                lane.interrupt(partial(self.carry_out, session, stream, [sent, *pending], reported, warm), writes=True)
                break
            raw, WATCHDOG.request = sent, request
            if prefetcher.is_on and request.id not in warm and self._cold.would_block(stream, request, kind):
                if kind in READS:
                    self._prefetch_read(session, stream, request, sent, reported)
                    continue
                self._prefetch_rest(session, stream, [sent, *pending], reported)
                break
            if stream.guard is not None and kind:
                if self._is_refused(session, stream, request, kind):
                    continue
                raw = request.SerializeToString()  # the guard may have altered it
            if is_change and request.at_ns:  # made under a lease; waiting for a recall would reorder the journal
                self._journaled(session, stream, request, kind, raw)
            elif kind and may_wait and self._defers(session, stream, request, raw, kind, reported):
                continue
            elif is_change and request.seen:
                self._journaled(session, stream, request, kind, raw)
            elif is_change:
                self._change(session, stream, request, kind, raw)
            elif kind == "await_heard":  # it reads no state, so it needs no barrier
                stream.in_flight += 1
                self._acknowledgements.answer(session.id, request.await_heard.seq, partial(_return_heard, stream, request.id))
            elif kind not in QUERIES:
                wire.encode_error(stream.frame, request.id, FsError(errno.ENOSYS, "this server knows no such operation"))
            elif barrier is None:
                queries.answer(session, stream, request, kind)
            else:
                waiting.append(raw)
                waiting_bytes += len(raw)
        if stream.backlog_bytes:  # changes are answered later
            stream.wake()
        if waiting and barrier is not None:
            stream.in_flight += len(waiting)
            lane.hold(waiting_bytes)
            answer = partial(self._answer_reads, session, stream, waiting)
            barrier(lambda error: lane.resume(partial(answer, error), waiting_bytes))

    def _prefetch_read(
        self, session: LiveSession, stream: Stream, request: meta_pb2.Request, raw: bytes, reported: bool
    ) -> None:
        """Put off one read. It begins again from the guard, so it sees the state and the leases of that moment."""
        stream.in_flight += 1
        stream.lane.hold(WAITING_BYTES + len(raw))
        done, warm = self._cold.prefetch_read(stream, request, raw), (request.id,)
        done.add_done_callback(lambda _: self._resume(session, stream, raw, reported, warm))

    def _prefetch_rest(self, session: LiveSession, stream: Stream, rest: list[bytes], reported: bool) -> None:
        """Changes keep their order, so the whole lane waits. Those of one frame wait for the disk together."""
        first = [(wire.decode_request(raw), raw) for raw in rest[: wire.decodable_together(rest)]]
        ordered = [(request.id, raw) for request, raw in first if request.WhichOneof("op") not in READS]
        again = partial(self.carry_out, session, stream, rest, reported, {number for number, _ in ordered})
        stream.lane.interrupt(again, after=self._cold.prefetch(stream, [raw for _, raw in ordered]))

    def _defers(
        self, session: LiveSession, stream: Stream, request: meta_pb2.Request, raw: bytes, kind: str, reported: bool
    ) -> bool:
        """Put off a request if a lease is in its way. `reported`: see Admission.defers."""
        again = partial(self._resume, session, stream, raw)
        deferred = self._obstacles.defers(stream, request, kind, again, reported=reported)
        if deferred:
            stream.in_flight += 1
            stream.lane.hold(WAITING_BYTES + len(raw))
        return deferred

    def _resume(self, session: LiveSession, stream: Stream, raw: bytes, reported: bool, warm: Container[int] = ()) -> None:
        """A request has waited for leases or pages. Other leases may be in its way by now."""
        stream.in_flight -= 1
        stream.lane.resume(partial(self.carry_out, session, stream, [raw], reported, warm), WAITING_BYTES + len(raw))

    def _is_refused(self, session: LiveSession, stream: Stream, request: meta_pb2.Request, kind: str) -> bool:
        """Ask the stream's guard, and answer a request that it refuses."""
        assert stream.guard is not None
        assert session.permit is not None
        try:
            stream.guard.check(request, kind)
        except FsError as error:
            first = machine.find_result(self._txn, session.id, request.seq) if kind in wire.CHANGES else None
            if first is not None:  # sent again: its inodes may be gone by now
                self._admission.end(session.id, request.seq)
                wire.encode_result(stream.frame, request.id, first)
                return True
            if isinstance(error, Forbidden):
                why = "an inode is outside the grant" if error.errno == errno.ENOENT else error.detail
                self._policy.note_refusal(session.permit.caller, kind, why)
            wire.encode_error(stream.frame, request.id, error)
        except CorruptState as damage:
            wire.encode_error(stream.frame, request.id, self._queries.damaged(session, kind, damage))
        else:
            return False
        return True

    def _journaled(self, session: LiveSession, stream: Stream, request: meta_pb2.Request, kind: str, raw: bytes) -> None:
        """Take a change that the mount has made under a lease, or before its session expired."""
        conflict = self._admission.conflict(session.id, request, kind)
        if conflict is not None and not self._writes.is_again(session.id, request.seq):
            wire.encode_error(stream.frame, request.id, conflict)
            return
        if request.at_ns and self._leases.is_late(session.id):
            request.late = True
            raw = request.SerializeToString()
        self._change(session, stream, request, kind, raw)

    def _change(self, session: LiveSession, stream: Stream, request: meta_pb2.Request, kind: str, raw: bytes) -> None:
        seq, acked_seq = request.seq, session.acked_seq
        is_ahead = seq - acked_seq > RESULTS_MIN and seq - acked_seq > _results_max(stream)
        if is_ahead and not self._queries.clones.is_running(session.id, acked_seq + 1):
            stream.end(UNACKNOWLEDGED)
            return
        try:
            if not seq:
                raise FsError(errno.EINVAL, f"{kind} without seq")
            if seq >= 1 << 63:  # a link to a proxy carries it with a sign
                raise FsError(errno.EINVAL, f"{kind} with a seq of more than 63 bits")
            op = wire.accept(request, kind)
            item = Item(session.id, seq, acked_seq, op, request.at_ns, "", request.after, request.late)
            if read_only.may_concern(op) and self._answers_read_only(session, stream, request, op):
                return
            self._require_within_limits(session, stream, item)
            if stream.guard is not None:
                self._begin_growth(session, stream.guard.subtree, request, kind)
        except FsError as error:
            wire.encode_error(stream.frame, request.id, error)
            return
        if not item.at_ns or self._leases.is_late(session.id):
            self._admission.begin(stream, request, kind)
        share, extra = stream.lane.share, EXTRA.get(type(op))
        weight = 1 + len(raw) // UNIT_BYTES + (extra(op) if extra else 0)
        if session.volume in self._writes.long_walks and type(op) is not Clone:
            weight += int(seconds_of(self._txn, op) / UNIT_S)
        if len(raw) > wire.VERBATIM_BYTES_MAX:
            raw = wire.without_padding(request, kind)
            weight += len(getattr(op, "cred", ROOT).groups) // UNIT_GROUPS
        share.writes += weight
        stream.lane.throttle.changes += weight > 0
        share.debt_s += weight * UNIT_S
        done = partial(self._answer_change, stream, request.id, item, weight)
        if type(op) in (CommitSlices, CreateFiles) and (commit := getattr(request, kind)).room:
            self._reservations.leaves_with(session.id, request.seq, commit.pool, commit.room)
            done = partial(self._answer_commit, item, done)
        stream.in_flight += 1
        if type(op) is Clone:
            self._queries.clones.submit(item, raw, session.volume, done, [one.clones for one in stream.budget.levels[::-1]])
        else:
            self._writes.submit(item, raw, done, session.volume)

    def _answers_read_only(self, session: LiveSession, stream: Stream, request: meta_pb2.Request, op: Op) -> bool:
        """Whether the change concerns a snapshot, and has its answer now. Raises FsError. A journal's `.snapshots` is older
        than the snapshots, and hides them."""
        if request.at_ns or self._writes.is_again(session.id, request.seq):
            return False
        try:
            result = read_only.answer(self._txn, session.volume, op)
        except CorruptState as damage:
            raise self._queries.damaged(session, type(op).__name__, damage) from damage
        if result is not None:
            wire.encode_result(stream.frame, request.id, result)
        return result is not None

    def _begin_growth(self, session: LiveSession, subtree: Subtree, request: meta_pb2.Request, kind: str) -> None:
        """Raise FsError if the change takes quota that is reserved for others, unless it was done already."""
        try:
            self._admission.growth.begin(session, subtree, request, kind)
        except FsError:
            if not self._writes.is_again(session.id, request.seq):
                raise

    def _require_within_limits(self, session: LiveSession, stream: Stream, item: Item) -> None:
        """Raise FsError when the session has reached its limit of open files, locks, numbers or undeleted slices, unless the
        operation was done already."""
        op, refusal = item.op, None
        if machine.OPS[type(op)].opens:
            refusal = too_many_open() if self._open_files.is_full(item.session, leased=item.at_ns != 0) else None
        elif type(op) is SetLock and op.type != F_UNLCK:
            refusal = too_many_locks() if self._locks.is_full(item.session) else None
        elif type(op) is LeaseIds:
            refusal = stream.budget.take_numbers(op.count)
        elif type(op) in _ADD_SLICES and not item.at_ns:
            slices = len(op.slices) if type(op) is CommitSlices else len(op.files) if type(op) is CreateFiles else 1
            refusal = self._queries.deletes.refusal(stream.volume, self._queries.txn, name_of(session.identity), slices)
        if refusal is not None and not self._writes.is_again(item.session, item.seq):
            raise refusal

    def _answer_reads(self, session: LiveSession, stream: Stream, waiting: list[bytes], error: ReplicationError | None) -> None:
        """Answer reads once the state is known to be current, or fail them with `error`."""
        self._watched(self._read, session, stream, waiting, error)

    def _read(self, session: LiveSession, stream: Stream, waiting: list[bytes], error: ReplicationError | None) -> None:
        if error is not None and not isinstance(error, SourceAway):
            stream.end(self._streams.ending_of(error))
            return
        if stream.ending is FROZEN:  # the leader has forgotten the leases that these reads may have to wait for
            return
        may_wait = self._leases.others_hold(session.id)  # a lease may have begun while the reads waited
        lane, clock, pending = stream.lane, stream.lane.share.clock, iter(waiting)
        for raw in pending:
            if clock() > lane.ends_s:
                lane.interrupt(partial(self._answer_reads, session, stream, [raw, *pending], error))
                break
            WATCHDOG.request = request = wire.decode_request(raw)
            kind = request.WhichOneof("op") or ""
            stream.in_flight -= 1
            if stream.guard is not None and self._is_refused(session, stream, request, kind):
                continue  # the state has changed while the read waited
            if error is None and may_wait and self._defers(session, stream, request, raw, kind, True):
                continue
            if error is None:
                self._queries.answer(session, stream, request, kind)
            else:
                wire.encode_error(stream.frame, request.id, FsError(errno.ETIMEDOUT, str(error)))
        stream.wake()

    def _answer_commit(self, item: Item, done: Done, outcome: Result | ReplicationError) -> None:
        """Answer a commit that uses a quota reservation. If it was refused before it was logged, the reservation stays."""
        self._reservations.stays(item.session, item.seq)
        done(outcome)

    def _answer_change(
        self, stream: Stream, request_id: int, item: Item, weight: int, outcome: Result | ReplicationError
    ) -> None:
        """Queue the result of a change for the next frame, as soon as no other mount shows the old state. The author of a
        change of contents waits for that by itself."""
        share = stream.lane.share
        share.writes -= weight
        if weight:
            stream.lane.throttle.answered()
        if share.waiting:
            share.wake()
        if stream.guard is not None:
            self._admission.growth.end(item.session, stream.volume, item.seq, answered=isinstance(outcome, Result))
        if not isinstance(outcome, Result):
            stream.in_flight -= 1
            stream.end(self._streams.ending_of(outcome))
            return
        self._admission.end(item.session, item.seq, outcome)
        if outcome.errno == errno.ESTALE and stream.ending is not None:
            stream.in_flight -= 1
            return  # the session has expired first; the client sends the change again when it has woken the session
        if not self._acknowledgements.is_unheard(item.session, item.seq):
            self._return_result(stream, request_id, item, outcome)
        elif changes_data(item.op):
            self._return_result(stream, request_id, item, outcome)
            stream.frame.responses[-1].unheard = True
        else:
            self._acknowledgements.answer(
                item.session, item.seq, partial(self._return_result, stream, request_id, item, outcome)
            )

    def _return_result(self, stream: Stream, request_id: int, item: Item, result: Result) -> None:
        stream.in_flight -= 1
        if stream.ending is not None and type(item.op) is LeaseIds:
            return  # the numbers may need a new data key, so the client must attach and ask again
        if item.at_ns and result.inode is not None:  # the mount has computed the rest itself
            stream.frame.responses.add(id=request_id, attr=wire.encode_attr(result.inode))
        else:
            wire.encode_result(stream.frame, request_id, result)
        if type(item.op) is MkDir and result.inode is not None and not result.again:
            self._lessor.add_to_answer(stream, result.inode)
        stream.wake()
