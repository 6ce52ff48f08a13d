"""Makes clones: the leader's work between a client's Clone and its answer.

A clone is a copy of the state at one index. The leader takes a view of the store, walks through the source in a worker thread,
and logs steps that build the copy in a hidden place. The client's own operation comes last and moves the copy into place. So
the log grows in small steps, in proportion to the number of entries, and the copy appears completely or not at all.

Rules
 - The source may change meanwhile and release slices that the copy needs. From the moment of the view until the clone ends,
   slices that are queued for deletion are not handed out (delete_leases.py).
 - When a clone fails, its partial copy is removed like a removed tree (sweeper.py). A new leader does this before it makes
   clones, so two clones never share a key.
 - A Clone that is sent again, with the same seq, joins the one in progress or gets its result.
 - `CLONES_MAX` run at a time; others wait. A clone fails when its view lives for too long, because a view keeps the store's
   file growing.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple

from keelfs.base.log import get_logger
from keelfs.core import entry as ops
from keelfs.core import keys, machine
from keelfs.core.entry import ClonePiece, Item, Result
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.snapshots.namespace import WithSnapshots
from keelfs.core.tree import clone_admission, clone_walk
from keelfs.core.tree.clone_admission import Admitted
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.replica.writes import Done, Writes
from keelfs.metaserver.session.delete_leases import Deletes
from keelfs.metaserver.session.sessions import LiveSession
from keelfs.metaserver.store.errors import StoreClosed, StoreError
from keelfs.metaserver.store.pacing import rest
from keelfs.metaserver.store.view import View
from keelfs.raft.answers import settle
from keelfs.raft.errors import NotLeader, ReplicationError, Stopped

_log = get_logger(__name__)

CLONES_MAX: Final = 4
#: Limits of one step, which blocks other operations for a few milliseconds.
STEP_PIECES: Final = 32
STEP_BYTES: Final = 256 << 10
#: A step holds whole chunks, so it can be larger. It must fit into a log record, also with what mirrors add.
STEP_BYTES_MAX: Final = 12 << 20
VIEW_LIFE_S: Final = 3600.0
#: Pieces that the walk produces between two pauses, which let the event loop run.
_STRETCH: Final = 8
RETRY_S: Final = 1.0

_Key = tuple[int, int]


class Progress(NamedTuple):
    """How many names are copied, and how many there are in total."""

    done: int
    total: int


class _Clone:
    """One clone request and its waiting callers."""

    def __init__(self, item: Item, request: bytes, volume: int, done: Done, turns: Sequence[asyncio.Semaphore]) -> None:
        self.turns = turns
        self.item = item
        self.request = request
        self.volume = volume
        self.waiting = [done]
        self.progress = Progress(0, 0)
        self.answered = self.unwanted = False
        self.task: asyncio.Task[None] | None = None

    @property
    def key(self) -> _Key:
        return self.item.session, self.item.seq

    def answer(self, outcome: Result | ReplicationError) -> None:
        self.answered = True
        for done in self.waiting:
            done(outcome)
        self.waiting.clear()


class Clones:
    """All clones of one leadership. `view` takes a view of `txn` in its current state."""

    def __init__(
        self,
        txn: ReadTxn,
        view: Callable[[], View],
        writes: Writes,
        deletes: Deletes,
        on_fatal: Callable[[BaseException], None],
        *,
        view_life_s: float = VIEW_LIFE_S,
        work: Callable[..., Awaitable[Any]] = asyncio.to_thread,
    ) -> None:
        """`work(function, *arguments)` runs slow functions."""
        self._txn = txn
        self._view = view
        self._writes = writes
        self._deletes = deletes
        self._on_fatal = on_fatal
        self._view_life_s = view_life_s
        self._work = work
        self._under_way: dict[_Key, _Clone] = {}
        self._turns = asyncio.Semaphore(CLONES_MAX)
        self._cleared = asyncio.Event()

    def submit(self, item: Item, request: bytes, volume: int, done: Done, turns: Sequence[asyncio.Semaphore]) -> None:
        """Carry out a client's Clone. `done` is called as described in Writes.submit. `turns`: those of its budgets."""
        before = self._under_way.get((item.session, item.seq))
        if before is not None and not before.answered:
            before.waiting.append(done)
            return
        clone = _Clone(item, request, volume, done, turns)
        self._under_way[clone.key] = clone
        clone.task = asyncio.create_task(self._guarded(clone, before), name="clone")

    def is_running(self, session: int, seq: int) -> bool:
        return (session, seq) in self._under_way

    def progress(self, session: int, seq: int) -> Progress:
        """The progress of a clone; (0, 0) if there is none."""
        clone = self._under_way.get((session, seq))
        return clone.progress if clone is not None else Progress(0, 0)

    def drop_session(self, session: LiveSession) -> None:
        """Cancel the clones of a session that has ended."""
        for clone in self._under_way.values():
            if clone.item.session == session.id:
                clone.unwanted = True

    async def clear(self) -> None:
        """Remove the unfinished clones of earlier leaderships, at the start of a leadership."""
        left = [(keys.number_at(key), keys.number_at(key, 9)) for key, _ in self._txn.scan(keys.CLONE)]
        for key in left:
            _log.info("an unfinished clone is removed", session=key[0], seq=key[1])
            await self._drop(key)
        self._cleared.set()

    def end(self) -> None:
        """Cancel all clones: the leadership is over."""
        for clone in self._under_way.values():
            if clone.task is not None:
                clone.task.cancel()

    async def stopped(self) -> None:
        """Return when all tasks have ended."""
        tasks = [clone.task for clone in self._under_way.values() if clone.task is not None]
        await asyncio.gather(*tasks, return_exceptions=True)

    # --- one clone ---

    async def _guarded(self, clone: _Clone, before: _Clone | None) -> None:
        try:
            if before is not None and before.task is not None:
                await asyncio.wait([before.task])  # its partial copy is being removed
            await self._run(clone)
        except Exception as error:
            self._on_fatal(error)
        finally:
            if self._under_way.get(clone.key) is clone:
                del self._under_way[clone.key]

    async def _run(self, clone: _Clone) -> None:
        await self._cleared.wait()
        async with contextlib.AsyncExitStack() as taken:
            for turns in (*clone.turns, self._turns):
                await taken.enter_async_context(turns)
            kept = machine.find_result(self._txn, *clone.key)
            if kept is not None:
                clone.answer(kept)
                return
            try:
                op = clone.item.op
                assert isinstance(op, ops.Clone)
                # In one step of the event loop, so that admission and view see the same state, and all slices released later
                # are kept.
                admitted = clone_admission.admit(WithSnapshots(self._txn), clone.volume, op, self._writes.now_ns)
                as_of_ns = machine.last_time(self._txn)
                view = self._view()
            except FsError as refusal:
                clone.answer(Result(refusal.errno, refusal.detail))
                return
            except CorruptState as damage:
                clone.answer(_damaged(damage))
                return
            except StoreError as error:
                clone.answer(Result(errno.EAGAIN, f"the state cannot be read now: {error}"))
                return
            self._deletes.hold(as_of_ns)
            end_of_life = asyncio.get_running_loop().call_later(self._view_life_s, view.close)
            try:
                clone.answer(await self._make(clone, op, admitted, view))
                view.close()
                if self._txn.get(keys.clone(*clone.key)) is not None:
                    await self._drop(clone.key)
            except ReplicationError as error:
                clone.answer(error)
                view.close()
                await self._drop(clone.key)
            finally:
                end_of_life.cancel()
                view.close()
                self._deletes.let_go(as_of_ns)

    async def _make(self, clone: _Clone, op: ops.Clone, admitted: Admitted, view: View) -> Result:
        """Build the copy and move it into place. Raises ReplicationError."""
        top, cost, tight = admitted
        source = WithSnapshots(view)
        clone.progress = Progress(0, cost.files + cost.dirs)
        try:
            if tight:
                walk = clone_walk.pieces(source, top, op.cred)
                size = await self._work(lambda: clone_admission.exact(_rested(walk)))
                clone_admission.require_volume(self._txn, clone.volume, size)
            walk = _rested(clone_walk.pieces(source, top, op.cred))
            used = 0
            while batch := await self._work(_next_step, walk):
                if clone.unwanted:
                    raise FsError(errno.ECANCELED, "the session has ended")
                used = await self._grow(clone, used, batch, view)
                names = sum([1 for piece in batch if piece.name or piece.inode is not None])
                clone.progress = clone.progress._replace(done=clone.progress.done + names)
        except FsError as refusal:
            return Result(refusal.errno, refusal.detail)
        except CorruptState as damage:
            return _damaged(damage)
        except StoreClosed:
            return Result(errno.ETIMEDOUT, "the clone took too long, or the server's state was replaced; clone smaller parts")
        return await self._place(clone)

    async def _grow(self, clone: _Clone, used: int, batch: tuple[ClonePiece, ...], view: View) -> int:
        """Log one step, and return the copy's number of inodes after it. Inline data is sent only if the state no longer has
        it."""
        step = ops.GrowClone(*clone.key, clone.volume, clone.progress.total, used, batch)
        result = await self._writes.call(step)
        if result.errno == errno.ENODATA:
            inline = await self._work(clone_walk.inline_bytes, view, batch)
            if clone_walk.logged_bytes(batch, inline) > STEP_BYTES_MAX:
                raise FsError(errno.EAGAIN, "a file with very much inline data has changed during the clone; try again")
            result = await self._writes.call(ops.GrowClone(*clone.key, clone.volume, clone.progress.total, used, batch, inline))
        if result.errno:
            raise FsError(result.errno, result.detail)
        return result.count

    async def _place(self, clone: _Clone) -> Result:
        landed: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
        self._writes.submit(clone.item, clone.request, partial(settle, landed), clone.volume)
        return await landed

    async def _drop(self, key: _Key) -> None:
        """Remove a partial copy. This is logged even if none is visible: an earlier step with unknown outcome may still be
        applied, but not after this operation."""
        while True:
            try:
                await self._writes.call(ops.DropClone(*key))
                return
            except (NotLeader, Stopped):
                return
            except ReplicationError as error:
                _log.warning("an unfinished clone cannot be removed yet", reason=str(error))
                await asyncio.sleep(RETRY_S)


def _damaged(damage: CorruptState) -> Result:
    return Result(errno.EIO, f"the source is damaged: {damage}; repair it with `keelfs fsck --repair`")


def _rested(walk: Iterator[ClonePiece]) -> Iterator[ClonePiece]:
    while stretch := list(islice(walk, _STRETCH)):
        yield from stretch
        rest()


def _next_step(walk: Iterator[ClonePiece]) -> tuple[ClonePiece, ...]:
    """The next pieces, as many as fit into one step; empty at the end."""
    batch: list[ClonePiece] = []
    size = 0
    for piece in islice(walk, STEP_PIECES):
        batch.append(piece)
        size += clone_walk.weight(piece)
        if size >= STEP_BYTES:
            break
    return tuple(batch)
