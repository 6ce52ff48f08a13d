"""The journal: the changes that a mount has applied itself, and that the metadata service has not logged yet.

The service gets all changes of a mount in the order in which the mount made them (invariant L2). Once a request is submitted to
the session, the session keeps that order: it resends the request after a lost connection, and the service applies it exactly
once. But a commit cannot be submitted before its pack is stored. It waits in a queue here, and so does every later change.

Changes of names wait in the queue too, until batcher.py seals their batch. They then go as one request.

Each change refers to its unanswered predecessor, so after refusing one change, the service refuses the later ones too. When all
these refusals have arrived, a *replay* (replay.py) sends the refused changes and then the queued ones, one by one.

The leader also has each change in memory (early_replies.py), and logs it by itself if the journal is slow. The journal's own
request is then refused, and the replay skips the change. A change that is neither logged nor confirmed by then is *withdrawn*:
no program has seen it succeed, so the service decides it like any change without a lease.

Each change creates a new local version, which is also its number. So an inode's version shows whether the service has the
inode's last change.

Invariants
 - `_order` has the versions of the oldest unanswered change and of all later changes, ascending. `_costs` has only the
   unanswered changes.
 - Each unanswered change is in one place: with the session, in `_queue`, in `_failed`, or with the replay.
 - The changes of a batch are next to each other in `_queue`.
"""

from __future__ import annotations

import asyncio
import errno
from bisect import insort
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from itertools import islice
from operator import itemgetter
from typing import Final, NamedTuple

from keelfs.base.errors import FsError, Refusal
from keelfs.base.log import get_logger
from keelfs.client.files.set_aside import SetAsideFiles
from keelfs.client.lease.batch import Batch
from keelfs.client.lease.batcher import Batcher
from keelfs.client.lease.early_replies import EarlyReplies
from keelfs.client.lease.link import SessionLink
from keelfs.client.lease.packer import FilePack, Packer
from keelfs.client.lease.replay import JournalReplay, LocalChange
from keelfs.client.session.session import OF_LOCKS
from keelfs.core import footprint
from keelfs.protos import meta_pb2 as pb

_Answer = asyncio.Future[pb.Response]

#: Callers wait when this many changes have no answer. The service applies that many well within a lease period.
CHANGES_MAX: Final = 2048
ANY: Final = 0  # used in place of an inode number: matches any inode

_log = get_logger(__name__)


class _Queued(NamedTuple):
    """A change in the journal's queue: either a local change or a *follower*.

    A local change was applied by the mount, and `version` identifies it. `attr` and `name` describe the affected inode after
    the change. `was_sent` is set once the service has refused it.

    A follower is a change that the service decides, but that must not overtake the journal. Here `version` identifies the local
    change that it follows. Only a follower has the `answer` that its caller waits for, and the caller's request `id`.
    """

    request: pb.Request
    version: int
    pack: FilePack | None = None
    attr: bytes = b""
    name: bytes = b""
    batch: Batch | None = None
    answer: _Answer | None = None
    id: int = 0
    was_sent: bool = False


class Losses:
    """Makes fsync report changes that were set aside or lost.

    A loss fails the next fsync of any inode. It also fails the first fsync of each affected inode, so that one program's fsync
    does not hide the loss from another.
    """

    def __init__(self) -> None:
        self.replays = 0  # the number of replays that have set changes aside
        self.on_reported: Callable[[], None] = lambda: None
        self._unreported: set[int] = set()  # inodes, and ANY
        self._reason = ""

    def add(self, reason: str, inodes: Iterable[int] = ()) -> None:
        self._unreported |= {ANY, *inodes}
        self._reason = reason

    def add_replay(self, reason: str, inodes: Iterable[int]) -> None:
        """Record a replay that has set changes aside. Every fsync that is waiting now will fail."""
        self.add(reason, inodes)
        self.replays += 1

    def affects(self, ino: int) -> bool:
        """Whether an fsync of this inode has a loss to report."""
        return not self._unreported.isdisjoint((ANY, ino))

    def report(self, fsync: asyncio.Future[None], ino: int, replays_before: int) -> None:
        """Complete an fsync, with EIO if it has a loss to report.

        A loss that occurred while the fsync was waiting fails it, even if another fsync has reported that loss.
        """
        if fsync.done():
            return
        if self.replays == replays_before and not self.affects(ino):
            fsync.set_result(None)
        else:
            self._unreported -= {ANY, ino}
            self.on_reported()
            fsync.set_exception(FsError(errno.EIO, f"changes were set aside or lost; see the log: {self._reason}"))


class Journal:
    """The write-back changes that the service has not answered yet.

    `last` is the version of the newest change. `cost_bytes` is an upper bound on the quota that the unanswered changes use.
    """

    def __init__(
        self, link: SessionLink, applied: Callable[[pb.Request, pb.Response], None], failed: Callable[[], None]
    ) -> None:
        """Create an empty journal.

        `applied` is called with each request that the service has applied, and its response. `failed` is called when the
        service refuses a change, and must prevent further local changes.
        """
        self._link = link
        self._sender = link.sender
        self._on_applied = applied
        self._on_failed = failed
        self._loop = asyncio.get_running_loop()
        self._order: deque[int] = deque()  # versions, from the oldest unanswered change on
        self._costs: dict[int, int] = {}  # the cost in bytes of each unanswered change, by version
        self._queue: deque[_Queued] = deque()
        self._in_flight = 0  # the number of unanswered write-back requests in the session
        self._last_seq = 0  # the seq of the newest write-back request
        self._following: dict[_Answer, _Queued] = {}  # followers in flight that depend on a write-back request
        self._failed: list[_Queued] = []
        self._is_stopped = False  # from a failure until the replay has emptied the queue
        self._logged = 0  # the number up to which the changes are known to be in the log, although they may be unanswered
        self._replay: JournalReplay | None = None
        self._replaying: asyncio.Task[None] | None = None
        self._pack_ready = asyncio.Event()
        # The last version that belongs to an ended session, and the error with which that session ended.
        self._ended: tuple[int, FsError | None] = (0, None)
        self._given_up: dict[int, FsError] = {}  # changes that must not be sent again, such as one that has stalled a leader
        self._aside_files: SetAsideFiles | None = None
        self._filling: FilePack | None = None  # the newest pack
        self._filling_since = 0  # the version of the first change that waits for that pack
        self._waiters: list[tuple[int, Callable[[], None]]] = []  # sorted by the change that they wait for
        # Called with the requests of a replay, if some of them were set aside instead of applied.
        self.on_set_aside: Callable[[list[pb.Request]], None] = lambda requests: None
        # Called with the requests of a batch, just before the run that replaces them is submitted to the session.
        self.on_batch: Callable[[list[pb.Request]], None] = lambda requests: None
        # Called with a change that the replay does not send. Its outcome is as in early_replies.Outcome.
        self.on_skipped: Callable[[pb.Request, FsError | None], None] = lambda request, outcome: None
        self.early = EarlyReplies(link.sender)
        self.batcher = Batcher(link, self._reached_once_confirmed, self._ship_queue)
        self.packer: Packer | None = None
        self.losses = Losses()
        self.last = 0
        self.cost_bytes = 0

    def __len__(self) -> int:
        return len(self._costs)

    @property
    def is_queueing(self) -> bool:
        """Whether changes wait for a batch, a pack or a replay."""
        return bool(self._queue) or self._is_stopped

    @property
    def has_failed(self) -> bool:
        """Whether the service has refused a change, and the replay is not over."""
        return self._is_stopped or self._replaying is not None

    def use(self, packer: Packer) -> None:
        self.packer = packer
        packer.on_ready = self._ship_now

    def set_aside_in(self, aside_files: SetAsideFiles) -> None:
        """Set where refused changes are set aside. No replay begins before this call."""
        self._aside_files = aside_files
        self._replay_if_due()

    # --- adding ---

    def add(
        self, local_change: LocalChange, kind: str, version: int, cost_bytes: int, pack: FilePack | None, acl_bytes: int
    ) -> None:
        """Add a change that was applied locally. `pack` is the pack with its data, if any. For `acl_bytes`, see Batch.take."""
        request = local_change.request
        assert self.last < version == request.last_change, "L2"
        # Encode the change first, because its pack will replace its data, and the session will give it another `after`.
        request.after = self.last if self._order else 0
        encoded, request.after = request.SerializeToString(), 0
        self._enqueue(local_change, kind, version, cost_bytes, pack, acl_bytes)
        self.early.send(version, encoded)  # last, because the takeover records must have the change (invariant T2)

    def _enqueue(
        self, local_change: LocalChange, kind: str, version: int, cost_bytes: int, pack: FilePack | None, acl_bytes: int
    ) -> None:
        request, attr, name = local_change
        batch = self.batcher.add(request, kind, attr, version, not self._is_stopped, acl_bytes)
        self.last = version
        self._order.append(version)
        self._costs[version] = cost_bytes
        self.cost_bytes += cost_bytes
        change = _Queued(request, version, pack, attr, name, batch)
        # A change may bypass the queue only if nothing is waiting. Otherwise it would overtake earlier changes (invariant L2).
        if pack is None and batch is None and not self._queue and not self._is_stopped:
            self._ship(request, [change])
            return
        if pack is not None and pack is not self._filling:
            # A batch is sent as a whole, so the pack also holds back the batch's earlier changes. `_push` must close the pack
            # for those too.
            self._filling, self._filling_since = pack, version if batch is None else batch.first
        self._queue.append(change)
        if batch is not None:
            self.batcher.seal_if_grown()

    def adopt(self, request: pb.Request, parts: list[LocalChange], answer: _Answer | None) -> None:
        """Take over a change, or a batch of changes, that the previous worker process has applied locally.

        If `answer` is given, their `request` is in the session already. Otherwise they wait for a replay.
        """
        changes = []
        for part in parts:
            self.last = max(self.last + 1, part.request.last_change)
            self._order.append(self.last)
            self._costs[self.last] = 0
            changes.append(_Queued(part.request, self.last, attr=part.attr))
            if answer is None:
                self._fail(changes[-1])
        if answer is not None:
            self._track(request, changes, answer)

    def send(self, request: pb.Request, *, urgent: bool = True) -> _Answer:
        """Send a change that the service decides, after all local changes so far.

        If `urgent` is set, a pack that holds the change back is uploaded immediately.
        """
        # If the batch stayed open, later local changes could join it and overtake this change.
        self.batcher.seal()
        if not self._order and not self.is_queueing:
            return self._sender.send(request, change=True)
        answer: _Answer = self._loop.create_future()
        change = _Queued(request, self.last, answer=answer, id=request.id)
        if not self.is_queueing:
            self._pass_on(change, answer)
            return answer
        self._queue.append(change)
        if urgent:
            self._push(self.last)
        return answer

    def overload(self) -> int:
        """If the journal is too long, return the version up to which callers should wait for answers. Otherwise return 0.

        Without this backpressure, the journal could grow too long to be written back within a lease period.
        """
        if len(self._order) >= CHANGES_MAX or self.cost_bytes > footprint.WINDOW_BYTES // 2:
            return self._order[len(self._order) // 4]
        return self._queue[0].version if self._queue and self.packer is not None and self.packer.is_behind else 0

    def abandon(self, error: FsError) -> None:
        """Set all unanswered changes aside, because their session has ended.

        A new session cannot use the old session's inode and slice numbers, nor tell which changes were applied.
        """
        self._ended = (self.last, error)
        if self.packer is not None:
            self.packer.clear()
        self._refuse_waiting(error, lambda request: True)
        # A running replay may be waiting for one of the packs that were just abandoned.
        self._pack_ready.set()
        # Start the replay that sets the queued changes aside. Normally a failed request starts it, but none may be in flight.
        if self._queue and not self._is_stopped:
            self._fail(self._queue.popleft())
            self._replay_if_due()

    def fail_locks(self, error: FsError) -> None:
        """Fail the queued lock requests, because the session has lost its locks."""
        self._refuse_waiting(error, lambda request: request.WhichOneof("op") in OF_LOCKS)

    def _refuse_waiting(self, error: FsError, matches: Callable[[pb.Request], bool]) -> None:
        for change in (*self._failed, *self._queue):
            if change.answer is not None and matches(change.request):
                # The follower stays in the queue. Clearing it keeps `_pass_on` from sending a change whose caller got an error.
                change.request.Clear()
                if not change.answer.done():
                    change.answer.set_exception(error)

    # --- shipping ---

    def _ship(self, request: pb.Request, changes: list[_Queued]) -> None:
        """Submit the request that carries these local changes to the session."""
        # Chain the request to its predecessor. Otherwise the service could refuse a write, and still apply the rename that
        # publishes the file.
        request.after = self._last_seq if self._in_flight else 0
        self._track(request, changes, self._sender.write_back(request))

    def _track(self, request: pb.Request, changes: list[_Queued], answer: _Answer) -> None:
        self._in_flight, self._last_seq = self._in_flight + 1, request.seq
        answer.add_done_callback(partial(self._on_answer, request, changes))

    def _ship_together(self, batch: Batch | None, changes: list[_Queued]) -> None:
        """Send changes as one run if possible, and otherwise individually.

        A run is not possible if the grant has changed and no longer allows it, or if too much data has spilled.
        """
        request = batch.request() if batch is not None and self._link.attachment.terms.read_write else None
        if batch is None or request is None:
            for change in changes:
                self._ship(change.request, [change])
        else:
            # Unlike a create, a run opens no files at the service. Report the open files, so that the service keeps them even
            # if the lease is revoked and another mount removes them.
            if opened := list(filter(self._link.session.is_open, batch.files)):
                self._sender.send_frame(pb.ClientFrame(opened=opened))
            request.first_change, request.last_change = changes[0].version, changes[-1].version
            self.on_batch([change.request for change in changes])
            self._ship(request, changes)

    def _pass_on(self, change: _Queued, answer: _Answer) -> None:
        """Submit a follower to the session, or fail it if it depends on a change that was set aside."""
        request = change.request
        if request.WhichOneof("op") is None:  # cleared by `_refuse_waiting`
            return
        if self._replay is not None and self._replay.forbids(request):
            if not answer.done():
                answer.set_exception(Refusal(errno.EIO, f"an earlier change was set aside: {self._replay.reason}"))
            return
        # Restore the caller's request id, which the takeover records need. If this is a retry, the session has overwritten it.
        request.id = change.id
        request.after = self._last_seq if self._in_flight else 0
        if request.after:
            # If its predecessor is refused, the follower gets ECANCELED. Keep it, so that `cancelled` can queue it again.
            self._following[answer] = change
            answer.add_done_callback(self._on_follower_done)
        self._sender.send(request, change=True, answer=answer)

    def _ship_now(self) -> None:
        self._pack_ready.set()
        self._ship_queue()
        self._sender.flush()

    def _ship_queue(self) -> None:
        """Send changes from the front of the queue, up to the first whose batch is not sealed or whose pack is not ready."""
        queue = self._queue
        while queue and not self._is_stopped:
            first, batch = queue[0], queue[0].batch
            changes = list(islice(queue, 1 if batch is None else batch.changes))
            # Later changes wait too, even if they are ready. Otherwise a rename could publish a file without its data
            # (invariant L2).
            if (batch is not None and batch is self.batcher.batch) or any(
                change.pack and not change.pack.ready for change in changes
            ):
                return
            for _ in changes:
                assert queue[0].batch is batch
                queue.popleft()
            if first.answer is None:
                self._ship_together(batch, changes)
            else:
                self._pass_on(first, first.answer)
            for change in changes:
                if change.pack is not None and self.packer is not None:
                    self.packer.sent(change.pack)

    def _push(self, last: int) -> None:
        """Seal the batch and close the pack, if they hold back a change up to `last`."""
        if self.batcher.batch is not None and self.batcher.batch.first <= last:
            self.batcher.seal()
        if self.packer is not None and self._filling_since <= last:
            self.packer.close_pack()
        self._sender.flush()

    def hurry(self) -> None:
        """Send all changes so far at once, because another mount waits for them."""
        self.batcher.seal()
        if self.packer is not None:
            self.packer.hurry()
        self._sender.flush()

    def heard(self, frame: pb.ServerFrame) -> None:
        """Take what a frame says about the changes that the leader holds."""
        self.early.replied(frame.held)
        if frame.logged:
            self._logged = max(self._logged, frame.logged)
            unsent = [change for change in self._queue if change.answer is None and change.version <= frame.logged]
            awaited = next((change.pack for change in unsent if change.pack and not change.pack.ready), None)
            if frame.overdue and awaited is not None and self.packer is not None:
                self.packer.overdue(awaited)
            if unsent:  # do not wait for the store, nor send data that the service would refuse
                self._stop()
                self._replay_if_due()
        if frame.declined:
            self._push(self.last)

    def _on_answer(self, request: pb.Request, changes: list[_Queued], answer: _Answer) -> None:
        self._in_flight -= 1
        error = answer.exception()
        if error is None:
            self._on_applied(request, answer.result())
            self._remove(changes)
        else:
            for change in changes:
                # Only a Refusal proves that the change was not applied. After any other error, resending it under a new seq
                # could apply it twice.
                if isinstance(error, FsError) and not isinstance(error, Refusal):
                    self._given_up[change.version] = error
                self._fail(change)
        if self._is_stopped:
            self._replay_if_due()

    def _on_follower_done(self, answer: _Answer) -> None:
        self._following.pop(answer, None)
        self._replay_if_due()

    def cancelled(self, answer: _Answer) -> bool:
        """Queue a follower for replay after it got ECANCELED, because an earlier change was refused.

        Return True if the follower will be sent again, so that its caller must keep waiting.
        """
        change = self._following.pop(answer, None)
        if change is not None:
            self._fail(change)
            self._replay_if_due()
        return change is not None

    # --- after a refusal ---

    def _fail(self, change: _Queued) -> None:
        self._failed.append(change._replace(was_sent=True))
        self._stop()

    def _stop(self) -> None:
        if not self._is_stopped:
            # Stop before sealing, which would otherwise send the queue ahead of the failed change. The local state now shows a
            # change that the service lacks, so `_on_failed` must prevent new changes from building on it.
            self._is_stopped = True
            self.batcher.seal()
            self._on_failed()

    def _replay_if_due(self) -> None:
        """Start a replay if a change has failed and nothing is in flight any more.

        An earlier start would miss the changes whose refusals are still to come, and replay them out of order.
        """
        if self._is_stopped and not (self._in_flight or self._following or self._replaying) and self._aside_files is not None:
            # Restore the original order. A follower has the version of the local change before it, and sorts after that change.
            failed = sorted(self._failed, key=lambda change: (change.version, change.answer is not None))
            self._queue.extendleft(reversed(failed))
            self._failed.clear()
            self._replaying = asyncio.create_task(self._run_replay(self._aside_files), name="replay of the journal")

    async def _run_replay(self, aside_files: SetAsideFiles) -> None:
        """Replay the queued changes.

        They count as answered only at the end, so that fsync and umount wait until refused files have been set aside.
        """
        replayed: list[_Queued] = []
        await self._learn_logged()
        replay = self._replay = JournalReplay(aside_files, lambda request: self._send_again(request, replayed[-1].version))
        unused_packs: set[FilePack] = set()  # those that the leader's spills may have made needless
        while self._queue:
            change = self._queue[0]
            if (pack := change.pack) is not None and self.packer is not None and self._is_logged(change.request):
                self.packer.spilled_by_leader(pack)
                unused_packs.update(() if self._error_of(change.version) else (pack,))
            while pack is not None and not pack.ready:
                self._pack_ready.clear()
                self._push(self.last)
                await self._pack_ready.wait()
            if change.answer is not None:
                await _run_replay_step(replay.locate(change.request), replay)
            self._queue.popleft()
            if change.answer is not None:
                self._pass_on(change, change.answer)
                continue
            replayed.append(change)
            await self._replay_change(change, replay)
            if pack is not None and self.packer is not None and not change.was_sent:
                self.packer.sent(pack)
        # The queue is empty, and this loop will not read it again. Followers that arrive during `finish` must be sent directly,
        # or they would wait forever. `has_failed` stays true, so no new lease is accepted yet.
        self._is_stopped = False
        await _run_replay_step(replay.finish(), replay)
        if replay.affected:
            # Record the loss before `_remove` wakes the waiting fsyncs, which would otherwise succeed.
            self.losses.add_replay(replay.reason, (self._link.attachment.root, *replay.affected))
            self.on_set_aside([change.request for change in replayed])
            # The caches still show the changes that were set aside.
            self._link.forget_all()
        elif self.packer is not None:
            for pack in unused_packs:
                if replay.is_ownerless(pack.slice):
                    self.packer.discard(pack)
        self._replay = self._replaying = None
        for change in replayed:
            self._given_up.pop(change.version, None)
        self._remove(replayed)
        self._replay_if_due()

    async def _learn_logged(self) -> None:
        """Make the leader log what it holds, and learn how far that is. From then on, only the replay applies changes."""
        numbered = [
            change.version for change in self._queue if change.request.last_change and not self._error_of(change.version)
        ]
        self.early.flush()
        while numbered:
            try:
                response = await self._sender.send(pb.Request(log_held=pb.LogHeld()), change=False)
            except FsError as error:
                if error.errno == errno.ETIMEDOUT:
                    continue
                self._given_up.update(dict.fromkeys(numbered, FsError(errno.EIO, error.detail)))
            else:
                self._logged = max(self._logged, response.last_change)
            return

    def _is_logged(self, request: pb.Request) -> bool:
        return 0 < request.last_change <= self._logged

    def _error_of(self, version: int) -> FsError | None:
        """Return why the outcome of a change is unknown, so that it must not be sent again, or None."""
        ended_until, session_error = self._ended
        return self._given_up.get(version, session_error if version <= ended_until else None)

    async def _replay_change(self, change: _Queued, replay: JournalReplay) -> None:
        request = change.request
        is_logged = self._is_logged(request)
        # A commit is never withdrawn, because the writes of its data have returned.
        if is_logged or request.last_change <= self.early.confirmed or request.HasField("commit_slices"):
            await _run_replay_step(replay.change(LocalChange(request, change.attr, change.name), is_logged=is_logged), replay)
            return
        unknown = self._error_of(change.version)
        outcome = Refusal(errno.EAGAIN, "the lease has ended") if unknown is None else FsError(errno.EIO, unknown.detail)
        self.on_skipped(request, outcome)
        self.early.tell(change.version, outcome)

    async def _send_again(self, request: pb.Request, version: int) -> None:
        """Send one change of a replay, and wait for its answer. Raises FsError if it is refused or must not be sent again."""
        if self._is_logged(request):
            self.on_skipped(request, None)
            if request.HasField("create"):  # the leader counts the file as open, perhaps since after its release
                self._link.session.hold(request.create.ino)
                self._sender.release(request.create.ino)
            return
        if (error := self._error_of(version)) is not None:
            raise FsError(error.errno, error.detail)
        # With its number, the change would make earlier ones that were set aside look as if they had been logged.
        request.first_change = request.last_change = 0
        # The old predecessor may have been refused, which would cancel this change again. A replay sends one change at a time,
        # so it needs no chain.
        request.after = 0
        answer = self._sender.write_back(request)
        self._sender.flush()
        self._on_applied(request, await answer)

    def _remove(self, changes: list[_Queued]) -> None:
        """Mark these changes as answered, and run the callbacks that have waited for them."""
        for change in changes:
            self.cost_bytes -= self._costs.pop(change.version)
        # Answers can arrive out of order. Advance only over the answered prefix, so that no barrier passes an unanswered
        # change.
        while self._order and self._order[0] not in self._costs:
            self._order.popleft()
        self.early.confirm(self._order[0] - 1 if self._order else self.last)
        while self._waiters and self.has_answers(self._waiters[0][0]):
            self._waiters.pop(0)[1]()

    # --- barriers ---

    def has_answers(self, last: int) -> bool:
        """Return whether the service has answered every change up to the version `last`."""
        return not self._order or self._order[0] > last

    def when_answered(self, last: int, then: Callable[[], None]) -> None:
        """Call `then` when the changes up to `last` are answered. This does not speed them up."""
        if self.has_answers(last):
            then()
        else:
            insort(self._waiters, (last, then), key=itemgetter(0))

    def is_confirmed(self, last: int) -> bool:
        """Return whether every change up to the version `last` would survive this mount."""
        return min(last, self.last) <= self.early.confirmed

    def confirmed(self, last: int) -> asyncio.Future[None] | None:
        """Return a future that completes when `is_confirmed` is true, or None if it already is."""
        if self.is_confirmed(last):
            return None
        future = self._loop.create_future()
        self.early.when_confirmed(min(last, self.last), partial(_finish, future))
        return future

    def reached(self, last: int) -> asyncio.Future[None] | None:
        """Send the changes up to `last` now.

        Return a future that completes when they are answered, or None if they already are.
        """
        if self.has_answers(last):
            return None
        future = self._loop.create_future()
        self.when_answered(last, partial(_finish, future))
        self._push(last)
        return future

    def _reached_once_confirmed(self, last: int) -> asyncio.Future[None] | None:
        """Like `reached`, but send the changes only after their early replies.

        The batcher counts on other threads to close their new files while the log works. They cannot before they get the files.
        """
        if self.is_confirmed(last):
            return self.reached(last)
        future = self._loop.create_future()
        self.when_answered(last, partial(_finish, future))
        self.early.when_confirmed(last, partial(self._loop.call_soon, self._push, last))
        return future

    def after(self, last: int, send: Callable[[], _Answer]) -> _Answer:
        """Call `send` once the changes up to `last` are answered, and return a future for its answer."""
        reached = self.reached(last)
        return send() if reached is None else asyncio.ensure_future(_send_after(reached, send))

    @property
    def is_settled(self) -> bool:
        """Whether all changes are durable, and an fsync of the root has reported any loss."""
        return not self._order and not self.has_loss

    @property
    def has_loss(self) -> bool:
        """Whether changes were set aside or lost, and no fsync of the root has reported that."""
        return self.losses.affects(self._link.attachment.root)

    def settled(self, ino: int = ANY) -> asyncio.Future[None] | None:
        """Send all changes so far, and return a future that completes when they are durable.

        The future raises EIO if an fsync of `ino` has a loss to report. Return None if there is nothing to wait for or to
        report.
        """
        if not self._order and not self.losses.affects(ino):
            return None
        future = self._loop.create_future()
        self.when_answered(self.last, partial(self.losses.report, future, ino, self.losses.replays))
        if (others_written := self.batcher.before_sync()) is None:
            self._push(self.last)
        else:
            last = self.last
            others_written.add_done_callback(lambda _: self._push(last))
        return future


async def _run_replay_step(step: Awaitable[None], replay: JournalReplay) -> None:
    """Run one step of a replay, and report any exception as a loss, so that a bug cannot hang the mount or lose other files."""
    try:
        await step
    except Exception as error:
        _log.exception("a change is lost: it could neither be applied nor set aside")
        replay.affected.add(ANY)
        replay.reason = repr(error)


async def _send_after(reached: asyncio.Future[None], send: Callable[[], _Answer]) -> pb.Response:
    await reached
    return await send()


def _finish(future: asyncio.Future[None]) -> None:
    if not future.done():  # the waiter may have been cancelled
        future.set_result(None)
