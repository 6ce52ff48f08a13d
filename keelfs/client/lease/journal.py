"""The journal: the changes that a mount has answered itself and the metadata service has not answered yet.

The service gets all changes of a mount in the order in which the mount made them (invariant L2). The session guarantees that
for the requests that it has: it sends them again after a lost connection, and they are applied exactly once. A commit whose
pack is not stored yet cannot go to the session. It waits in a queue here, and so does every later change.

New files wait in the queue too, and go as a batch (batch.py). The batch is sealed when its files are closed and it is full,
idle or GROW_S old; before that, only by a change that does not fit, a barrier, or after HOLD_S. A file that is open then is
*split*: its data follows its create, so its `close` waits for the service (invariant L8). Its commit seals the next batch and
may split further files. To end that chain, new creates wait until the commit is answered. A split costs a round trip
and an upload. So a mkdir or a rename lets other threads close their files first.

Each change names the unanswered one before it, so the service applies nothing after a change that it has refused. When all
these have come back, replay.py sends them and the queue one by one.

A change is identified by the local version that it made, so an inode's version tells whether the service knows its state.
"""

from __future__ import annotations

import asyncio
import errno
from bisect import insort
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import islice
from operator import itemgetter
from typing import Final, NamedTuple

from keelfs.base.errors import FsError, Refusal
from keelfs.base.log import get_logger
from keelfs.client.files.set_aside import SetAsideFiles
from keelfs.client.lease.batch import Batch
from keelfs.client.lease.link import SessionLink
from keelfs.client.lease.packer import FilePack, Packer
from keelfs.client.lease.replay import Made, Replay
from keelfs.client.session.sender import WRITE_BACK_S
from keelfs.client.session.session import OF_LOCKS
from keelfs.core import footprint
from keelfs.protos import meta_pb2 as pb

_Answer = asyncio.Future[pb.Response]

#: Callers wait when this many changes have no answer. The service applies that many well within a lease period.
CHANGES_MAX: Final = 2048
#: How long a batch waits for its files to be closed.
HOLD_S: Final = 0.5
#: How long a batch grows while files keep coming. The last file still has the rest of HOLD_S.
GROW_S: Final = 0.2
#: After so many inline files in a row, without a pause, a barrier or another change, new files are a *stream*.
STREAM_FILES: Final = 64
ANY: Final = 0  # instead of an inode

_log = get_logger(__name__)


class _Queued(NamedTuple):
    """A local change with its `version`, `attr`, `name` (see Made) and `batch`. Or another change that follows that version,
    with the `answer` that its caller waits for, and the `id` that the caller gave it."""

    request: pb.Request
    version: int
    pack: FilePack | None = None
    attr: bytes = b""
    name: bytes = b""
    batch: Batch | None = None
    answer: _Answer | None = None
    id: int = 0


class Journal:
    """`last`: the newest change. `cost_bytes`: the most that the unanswered changes add to a quota. `lost`: how many replays
    have set changes aside."""

    def __init__(
        self, link: SessionLink, applied: Callable[[pb.Request, pb.Response], None], failed: Callable[[], None]
    ) -> None:
        """`applied` gets each answer of the service. `failed` must end all local changes."""
        self._link = link
        self._sender = link.sender
        self._on_applied = applied
        self._on_failed = failed
        self._loop = asyncio.get_running_loop()
        self._order: deque[int] = deque()  # from the oldest unanswered change on
        self._costs: dict[int, int] = {}  # of the unanswered changes
        self._queue: deque[_Queued] = deque()
        self._flying = 0  # local changes that the session has
        self._last_seq = 0  # of the newest of them
        self._following: dict[_Answer, _Queued] = {}  # other changes that were sent after them
        self._failed: list[_Queued] = []
        self._is_stopped = False  # from a failure until the replay has emptied the queue
        self._replay: Replay | None = None
        self._replaying: asyncio.Task[None] | None = None
        self._pack_ready = asyncio.Event()
        self._ended: tuple[int, FsError | None] = (0, None)  # the changes up to this one belong to a session that is over
        self._given_up: dict[int, FsError] = {}  # changes that must not be sent again, such as one that has stalled a leader
        self._seen = (0, 0)  # the leases covered the changes up to this one until that version of the service
        self._aside_files: SetAsideFiles | None = None
        self._filling: FilePack | None = None  # the newest pack
        self._filling_since = 0  # and its first change
        self._batch: Batch | None = None  # not sealed yet; its changes are the last ones in the queue
        self._batch_timer: asyncio.TimerHandle | None = None
        self._sealed: asyncio.Future[None] | None = None  # creates wait for it, because the batch takes no more files
        self._closed: asyncio.Future[None] | None = None  # other changes of names wait for it: the batch has no open files
        self._waits_again_s = 0.0  # they have waited in vain, and do not wait before this time
        self._new_files: dict[int, int] = {}  # until they are closed: the last commit outside their batch, or 0
        self._in_a_row = 0  # see STREAM_FILES
        self._splitting = 0  # the last commit of a split file that has split others
        self._waiters: list[tuple[int, Callable[[], None]]] = []  # sorted by the change that they wait for
        self._unreported: set[int] = set()  # inodes with lost changes that no fsync has reported; ANY for the mount as a whole
        self._why_lost = ""
        self.on_reported: Callable[[], None] = lambda: None  # an fsync has reported a loss
        self.on_set_aside: Callable[[list[pb.Request]], None] = lambda requests: None  # those of them that are not applied
        self.on_batch: Callable[[list[pb.Request]], None] = lambda requests: None  # the session's next change replaces these
        self.packer: Packer | None = None
        self.last = 0
        self.cost_bytes = 0
        self.lost = 0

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
        """No replay begins before this call."""
        self._aside_files = aside_files
        self._replay_if_due()

    # --- adding ---

    def add(self, made: Made, kind: str, version: int, cost_bytes: int, pack: FilePack | None) -> None:
        """Add a change that was applied locally. `pack` has its data."""
        request, attr, name = made
        batch = self._join(request, kind, attr, version)
        self.last = version
        self._order.append(version)
        self._costs[version] = cost_bytes
        self.cost_bytes += cost_bytes
        change = _Queued(request, version, pack, attr, name, batch)
        if pack is None and batch is None and not self._queue and not self._is_stopped:
            self._ship(request, [change])
            return
        if pack is not None and pack is not self._filling:
            self._filling, self._filling_since = pack, version if batch is None else batch.first
        self._queue.append(change)

    def adopt(self, request: pb.Request, parts: list[Made], answer: _Answer | None) -> None:
        """Add changes that another process has applied locally: one, or those of a batch. With an `answer`, the session has
        their `request` already. Otherwise they wait for a replay."""
        changes = []
        for made in parts:
            self.last += 1
            self._order.append(self.last)
            self._costs[self.last] = 0
            changes.append(_Queued(made.request, self.last, attr=made.attr))
            if answer is None:
                self._fail(changes[-1])
        if answer is not None:
            self._await(request, changes, answer)

    def report_loss(self, why: str) -> None:
        """Changes of another process are lost, and no fsync has reported it."""
        self._unreported.add(ANY)
        self._why_lost = why

    def send(self, request: pb.Request, *, urgent: bool = True) -> _Answer:
        """Send a change that the service decides, after all local ones so far."""
        self._seal()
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
        """The change whose answer callers should wait for, because the journal is too long; 0 if it is not."""
        if len(self._order) >= CHANGES_MAX or self.cost_bytes > footprint.WINDOW_BYTES // 2:
            return self._order[len(self._order) // 4]
        return self._queue[0].version if self._queue and self.packer is not None and self.packer.is_behind else 0

    def abandon(self, error: FsError) -> None:
        """The session has ended. The next one cannot use its numbers, so all unanswered changes are set aside."""
        self._ended = (self.last, error)
        if self.packer is not None:
            self.packer.clear()
        self._refuse_waiting(error, lambda request: True)
        self._pack_ready.set()
        if self._queue and not self._is_stopped:
            self._fail(self._queue.popleft())
            self._replay_if_due()

    def leases_ended(self, seen: int) -> None:
        """The leases held until the log index `seen`, so no other mount had changed their files by then. A replay sends this
        index if it is later than a change's own. Otherwise the change would conflict with earlier ones of this mount."""
        if self._order and self._seen[0] < self._order[0]:
            self._seen = (self.last, seen)

    def fail_locks(self, error: FsError) -> None:
        """The session has lost its locks."""
        self._refuse_waiting(error, lambda request: request.WhichOneof("op") in OF_LOCKS)

    def _refuse_waiting(self, error: FsError, is_meant: Callable[[pb.Request], bool]) -> None:
        for one in (*self._failed, *self._queue):
            if one.answer is not None and is_meant(one.request):
                one.request.Clear()
                if not one.answer.done():
                    one.answer.set_exception(error)

    # --- batches ---

    def before_create(self) -> asyncio.Future[None] | None:
        """What a create has to wait for, so that it neither splits a file nor is split itself. None: nothing."""
        if self._batch is None or (self._sealed is None and not self._batch.is_full):
            return self.reached(self._splitting)
        return asyncio.shield(self._stop_creates(self._batch))

    def before_name_change(self, named: list[int]) -> Awaitable[None] | None:
        """The same for another change of names, which concerns these inodes. Its own thread may have the open files. So it
        waits for WRITE_BACK_S at most, and in vain only once in HOLD_S."""
        batch = self._batch
        if batch is None or not batch.unfinished or not batch.unfinished.isdisjoint(named):
            return None
        if self._loop.time() < self._waits_again_s:
            return None
        self._stop_creates(batch)
        self._closed = self._closed or self._loop.create_future()
        return self._seal_after(self._closed, batch)

    async def _seal_after(self, closed: asyncio.Future[None], batch: Batch) -> None:
        """Seal only when the waiting change goes on, so that no create gets ahead of it."""
        await asyncio.shield(closed)
        if batch is self._batch:
            self._seal()

    def _stop_creates(self, batch: Batch) -> asyncio.Future[None]:
        if self._sealed is None:
            self._sealed = self._loop.create_future()
            self._look_again(batch)
        return self._sealed

    def continues_stream(self, commit: pb.CommitSlices) -> bool:
        """Count a commit before it is added. Returns whether it has the inline data of a new file in a stream."""
        is_new = self._batch is not None and commit.ino in self._batch.unfinished
        is_inline = not commit.spills and len(commit.slices) == 1 and bool(commit.slices[0].data)
        self._in_a_row = self._in_a_row + 1 if is_new and is_inline else 0
        return self._in_a_row > STREAM_FILES

    def closing(self, ino: int) -> asyncio.Future[None] | None:
        """A program closes a file whose data is committed. Completes when a crash would leave a new file whole or absent."""
        commit = self._new_files.get(ino, 0)
        if not commit and self._batch is not None and self._batch.has_data(ino):  # a shell closes `> f` once before it writes
            self.released(ino)
        if commit and self.has_answers(commit):
            self.released(ino)
        return self.reached(commit)

    def released(self, ino: int) -> None:
        """Further changes of the file are those of an existing one."""
        batch = self._batch
        if self._new_files.pop(ino, None) is not None and batch is not None:
            batch.unfinished.discard(ino)
            if not batch.unfinished and self._closed is not None:
                _finish(self._closed)
            elif not batch.unfinished and (batch.is_full or self._loop.time() >= batch.began_s + GROW_S):
                self._seal(self._in_a_row)
                self._sender.flush()

    def _join(self, request: pb.Request, kind: str, attr: bytes, version: int) -> Batch | None:
        """The batch that takes a change. Seals the one that does not."""
        batch = self._batch
        if batch is None or not batch.take(request, kind, attr):
            if kind == "commit_slices" and request.commit_slices.ino in self._new_files:
                self._new_files[request.commit_slices.ino] = version
                if batch is not None and batch.unfinished - {request.commit_slices.ino}:
                    self._splitting = version
            self._seal()
            if kind != "create" or not self._link.attachment.creates_files:
                return None
            batch = Batch(version, self._loop.time())
            if not self._is_stopped and batch.take(request, kind, attr):
                self._batch = batch
                self._look_again(batch)
        if kind == "create":
            self._new_files[request.create.ino] = 0
        return self._batch

    def _look_again(self, batch: Batch) -> None:
        if self._batch_timer is not None:
            self._batch_timer.cancel()
        self._batch_timer = self._loop.call_later(WRITE_BACK_S, self._seal_if_due, batch, batch.changes)

    def _seal_if_due(self, batch: Batch, changes_before: int) -> None:
        is_busy = batch.unfinished or batch.changes > changes_before
        if is_busy and self._sealed is None and self._loop.time() < batch.began_s + HOLD_S - WRITE_BACK_S:
            self._look_again(batch)
        else:
            if batch.unfinished and self._closed is not None:
                self._waits_again_s = self._loop.time() + HOLD_S
            self._seal()
            self._sender.flush()

    def _seal(self, in_a_row: int = 0) -> None:
        if self._batch_timer is None:
            return
        self._batch_timer.cancel()
        for future in filter(None, (self._closed, self._sealed)):
            _finish(future)
        self._batch = self._batch_timer = self._closed = self._sealed = None
        self._in_a_row = in_a_row
        self._ship_queue()

    # --- shipping ---

    def _ship(self, request: pb.Request, changes: list[_Queued]) -> None:
        request.after = self._last_seq if self._flying else 0
        self._await(request, changes, self._sender.write_back(request))

    def _await(self, request: pb.Request, changes: list[_Queued], answer: _Answer) -> None:
        self._flying, self._last_seq = self._flying + 1, request.seq
        answer.add_done_callback(partial(self._answered, request, changes))

    def _ship_together(self, batch: Batch | None, changes: list[_Queued]) -> None:
        request = batch.request() if batch is not None and self._link.attachment.creates_files else None
        if request is None:
            for change in changes:
                self._ship(change.request, [change])
        else:
            # Unlike a create, a batch opens nothing. If the lease is revoked, the service must still keep the open files.
            if opened := [file.ino for file in request.create_files.files if self._link.session.is_open(file.ino)]:
                self._sender.send_frame(pb.ClientFrame(opened=opened))
            self.on_batch([change.request for change in changes])
            self._ship(request, changes)

    def _pass_on(self, change: _Queued, answer: _Answer) -> None:
        request = change.request
        if request.WhichOneof("op") is None:  # refused while it waited
            return
        if self._replay is not None and self._replay.forbids(request):
            if not answer.done():
                answer.set_exception(Refusal(errno.EIO, f"an earlier change was set aside: {self._replay.why}"))
            return
        request.id, request.after = change.id, self._last_seq if self._flying else 0
        if request.after:
            self._following[answer] = change
            answer.add_done_callback(self._followed)
        self._sender.send(request, change=True, answer=answer)

    def _ship_now(self) -> None:
        self._pack_ready.set()
        self._ship_queue()
        self._sender.flush()

    def _ship_queue(self) -> None:
        queue = self._queue
        while queue and not self._is_stopped:
            first, batch = queue[0], queue[0].batch
            changes = list(islice(queue, 1 if batch is None else batch.changes))
            if (batch is not None and batch is self._batch) or any(one.pack and not one.pack.ready for one in changes):
                return
            for _ in changes:
                queue.popleft()
            if first.answer is None:
                self._ship_together(batch, changes)
            else:
                self._pass_on(first, first.answer)
            for change in changes:
                if change.pack is not None and self.packer is not None:
                    self.packer.sent(change.pack)

    def _push(self, last: int) -> None:
        if self._batch is not None and self._batch.first <= last:
            self._seal()
        if self.packer is not None and self._filling_since <= last:
            self.packer.close_pack()
        self._sender.flush()

    def hurry(self) -> None:
        """Another mount waits for all changes so far."""
        self._seal()
        if self.packer is not None:
            self.packer.hurry()
        self._sender.flush()

    def _answered(self, request: pb.Request, changes: list[_Queued], answer: _Answer) -> None:
        self._flying -= 1
        error = answer.exception()
        if error is None:
            self._on_applied(request, answer.result())
            self._remove(changes)
        else:
            for change in changes:
                if isinstance(error, FsError) and not isinstance(error, Refusal):
                    self._given_up[change.version] = error
                self._fail(change)
        if self._is_stopped:
            self._replay_if_due()

    def _followed(self, answer: _Answer) -> None:
        self._following.pop(answer, None)
        self._replay_if_due()

    def cancelled(self, answer: _Answer) -> bool:
        """The service has refused a change because of an earlier one. Returns whether its caller has to go on waiting."""
        change = self._following.pop(answer, None)
        if change is not None:
            self._fail(change)
            self._replay_if_due()
        return change is not None

    # --- after a refusal ---

    def _fail(self, change: _Queued) -> None:
        self._failed.append(change._replace(pack=None))
        if not self._is_stopped:
            self._is_stopped = True
            self._seal()
            self._on_failed()

    def _replay_if_due(self) -> None:
        if self._failed and not (self._flying or self._following or self._replaying) and self._aside_files is not None:
            self._queue.extendleft(sorted(self._failed, key=lambda one: (one.version, one.answer is not None))[::-1])
            self._failed.clear()
            self._replaying = asyncio.create_task(self._run_replay(self._aside_files), name="replay of the journal")

    async def _run_replay(self, aside_files: SetAsideFiles) -> None:
        """Changes count as answered only at the end, so fsync and `keelfs umount` wait for the copies."""
        done: list[_Queued] = []
        replay = self._replay = Replay(aside_files, lambda request: self._send_again(request, done[-1].version))
        while self._queue:
            change = self._queue[0]
            while change.pack is not None and not change.pack.ready:
                self._pack_ready.clear()
                self._push(self.last)
                await self._pack_ready.wait()
            self._queue.popleft()
            if change.answer is not None:
                self._pass_on(change, change.answer)
                continue
            done.append(change)
            await _survive(replay.change(Made(change.request, change.attr, change.name)), replay)
            if change.pack is not None and self.packer is not None:
                self.packer.sent(change.pack)
        self._is_stopped = False
        await _survive(replay.finish(), replay)
        if replay.affected:
            self._unreported |= {ANY, self._link.attachment.root, *replay.affected}
            self._why_lost = replay.why
            self.lost += 1
            self.on_set_aside([change.request for change in done])
            self._link.forget_all()
        self._replay = self._replaying = None
        for change in done:
            self._given_up.pop(change.version, None)
        self._remove(done)
        self._replay_if_due()

    async def _send_again(self, request: pb.Request, version: int) -> None:
        last, error = self._ended
        if (error := self._given_up.get(version, error if version <= last else None)) is not None:
            raise FsError(error.errno, error.detail)
        request.after = 0
        if version <= self._seen[0]:
            request.seen = max(request.seen, self._seen[1])
        answer = self._sender.write_back(request)
        self._sender.flush()
        self._on_applied(request, await answer)

    def _remove(self, changes: list[_Queued]) -> None:
        for change in changes:
            self.cost_bytes -= self._costs.pop(change.version)
        while self._order and self._order[0] not in self._costs:
            self._order.popleft()
        while self._waiters and self.has_answers(self._waiters[0][0]):
            self._waiters.pop(0)[1]()

    # --- barriers ---

    def has_answers(self, last: int) -> bool:
        """Whether the service has answered every change up to this one."""
        return not self._order or self._order[0] > last

    def when_answered(self, last: int, then: Callable[[], None]) -> None:
        """Call `then` when the changes up to `last` are answered. This does not speed them up."""
        if self.has_answers(last):
            then()
        else:
            insort(self._waiters, (last, then), key=itemgetter(0))

    def reached(self, last: int) -> asyncio.Future[None] | None:
        """Send the changes up to `last` now. Completes when they are answered. None: they are."""
        if self.has_answers(last):
            return None
        future = self._loop.create_future()
        self.when_answered(last, partial(_finish, future))
        self._push(last)
        return future

    def after(self, last: int, send: Callable[[], _Answer]) -> _Answer:
        """The answer to a request that is sent when the changes up to `last` are answered."""
        reached = self.reached(last)
        return send() if reached is None else asyncio.ensure_future(_after(reached, send))

    def settled(self, ino: int = ANY) -> asyncio.Future[None] | None:
        """Completes when all changes so far are durable. None: they are. After a loss it raises EIO: for the next caller, and
        once for each inode concerned, so that one program's fsync does not hide the loss from another."""
        if not self._order and self._unreported.isdisjoint((ANY, ino)):
            return None
        future = self._loop.create_future()
        self.when_answered(self.last, partial(self._settle, future, ino, self.lost))
        self._push(self.last)
        return future

    def _settle(self, future: asyncio.Future[None], ino: int, lost_before: int) -> None:
        if future.done():
            return
        if self.lost == lost_before and self._unreported.isdisjoint((ANY, ino)):
            future.set_result(None)
        else:
            self._unreported -= {ANY, ino}
            self.on_reported()
            future.set_exception(FsError(errno.EIO, f"changes were set aside or lost; see the log: {self._why_lost}"))


async def _survive(step: Awaitable[None], replay: Replay) -> None:
    """A bug in one step must not block the mount, nor cost the other files."""
    try:
        await step
    except Exception as error:
        _log.exception("a change is lost: it could neither be applied nor set aside")
        replay.affected.add(ANY)
        replay.why = repr(error)


async def _after(reached: asyncio.Future[None], send: Callable[[], _Answer]) -> pb.Response:
    await reached
    return await send()


def _finish(future: asyncio.Future[None]) -> None:
    if not future.done():  # nobody waits any more
        future.set_result(None)
