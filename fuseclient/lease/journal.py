"""The journal: the changes that a mount has answered itself and the metadata service has not answered yet.

The service gets all changes of a mount in the order in which the mount made them (invariant L2). The session guarantees that
for the requests that it has: it sends them again after a lost connection, and they are applied exactly once. A commit whose
pack is not stored yet cannot go to the session. It waits in a queue here, and so does every later change.

A change is identified by the local version that it made, so an inode's version tells whether the service knows its state.
"""

from __future__ import annotations

import asyncio
import errno
from bisect import insort
from collections import deque
from functools import partial
from operator import itemgetter
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from fuseclient.errors import FsError
from metaserver.lease import footprint

if TYPE_CHECKING:
    from collections.abc import Callable

    from fuseclient.lease.packer import FilePack, Packer
    from protos import meta_pb2 as pb

    _Answer = asyncio.Future[pb.Response]

#: Callers wait when this many changes have no answer. The service applies that many well within a lease period.
CHANGES_MAX: Final = 2048
ANY: Final = 0  # instead of an inode


class Sending(Protocol):
    """The session, as the journal uses it."""

    root: int

    def send(self, request: pb.Request, *, change: bool, answer: _Answer | None = None) -> _Answer:
        """Send a request now, after all earlier ones. `answer`: the future to complete, instead of a new one."""

    def change_behind(self, request: pb.Request) -> _Answer:
        """Send a change with the next batch, after all earlier ones."""

    def push(self) -> None:
        """Send at once what `change_behind` has put off."""


class _Queued(NamedTuple):
    """A local change with its `version`, or another change with the `answer` that its caller waits for."""

    request: pb.Request
    version: int = 0
    pack: FilePack | None = None
    answer: _Answer | None = None


class Journal:
    """`last`: the newest change. `cost_bytes`: the most that the unanswered changes add to a quota. `lost`: a count."""

    def __init__(
        self, sending: Sending, applied: Callable[[pb.Request, pb.Response], None], lost: Callable[[BaseException], None]
    ) -> None:
        """`applied` gets each answer of the service, `lost` each failure."""
        self._sending = sending
        self._on_applied = applied
        self._on_lost = lost
        self._loop = asyncio.get_running_loop()
        self._order: deque[int] = deque()  # from the oldest unanswered change on
        self._costs: dict[int, int] = {}  # of the unanswered changes
        self._queue: deque[_Queued] = deque()
        self._filling: FilePack | None = None  # the newest pack
        self._filling_since = 0  # and its first change
        self._waiters: list[tuple[int, Callable[[], None]]] = []  # sorted by the change that they wait for
        self._unreported: set[int] = set()  # inodes with lost changes that no fsync has reported; ANY for the mount as a whole
        self._why_lost = ""
        self.on_reported: Callable[[], None] = lambda: None  # an fsync has reported a loss
        self.packer: Packer | None = None
        self.last = 0
        self.cost_bytes = 0
        self.lost = 0

    def __len__(self) -> int:
        return len(self._costs)

    @property
    def is_queueing(self) -> bool:
        """Whether changes wait for a pack."""
        return bool(self._queue)

    def use(self, packer: Packer) -> None:
        self.packer = packer
        packer.on_ready = self._ship_queue

    # --- adding ---

    def add(self, request: pb.Request, version: int, cost_bytes: int, pack: FilePack | None) -> None:
        """Add a change that was applied locally. `pack` has its data."""
        self.last = version
        self._order.append(version)
        self._costs[version] = cost_bytes
        self.cost_bytes += cost_bytes
        if pack is None and not self._queue:
            self._ship(request, version)
            return
        if pack is not None and pack is not self._filling:
            self._filling, self._filling_since = pack, version
        self._queue.append(_Queued(request, version, pack))

    def adopt(self, request: pb.Request, answer: _Answer) -> None:
        """Add a change that another process has applied locally, and that the session has already."""
        self.last += 1
        self._order.append(self.last)
        self._costs[self.last] = 0
        answer.add_done_callback(partial(self._answered, request, self.last))

    def report_loss(self, why: str) -> None:
        """Changes of another process are lost, and no fsync has reported it."""
        self._unreported.add(ANY)
        self._why_lost = why

    def send(self, request: pb.Request, *, urgent: bool = True) -> _Answer:
        """Send a change that the service decides, after all local ones so far."""
        if not self._queue:
            return self._sending.send(request, change=True)
        answer: _Answer = self._loop.create_future()
        self._queue.append(_Queued(request, answer=answer))
        if urgent:
            self._push(self.last)
        return answer

    def overload(self) -> int:
        """The change whose answer callers should wait for, because the journal is too long; 0 if it is not."""
        if len(self._order) >= CHANGES_MAX or self.cost_bytes > footprint.WINDOW_BYTES // 2:
            return self._order[len(self._order) // 4]
        return self._queue[0].version if self._queue and self.packer is not None and self.packer.is_behind else 0

    def abandon(self, error: FsError) -> None:
        """The session has ended. The queued changes build on lost ones, so the next session must not send them."""
        queue, self._queue = self._queue, deque()
        if self.packer is not None:
            self.packer.clear()
        for one in queue:
            if one.answer is None:
                self._fail(one.request, error)
                self._remove(one.version)
            elif not one.answer.done():
                one.answer.set_exception(error)

    # --- shipping ---

    def _ship(self, request: pb.Request, version: int) -> None:
        self._sending.change_behind(request).add_done_callback(partial(self._answered, request, version))

    def _ship_queue(self) -> None:
        queue = self._queue
        while queue and (queue[0].pack is None or queue[0].pack.ready):
            request, version, pack, answer = queue.popleft()
            if answer is None:
                self._ship(request, version)
            else:
                self._sending.send(request, change=True, answer=answer)
            if pack is not None and self.packer is not None:
                self.packer.sent(pack)
        self._sending.push()

    def _push(self, last: int) -> None:
        if self.packer is not None and self._filling_since <= last:
            self.packer.seal()
        self._sending.push()

    def hurry(self) -> None:
        """Another mount waits for all changes so far."""
        if self.packer is not None:
            self.packer.hurry()
        self._sending.push()

    def _answered(self, request: pb.Request, version: int, answer: _Answer) -> None:
        error = answer.exception()
        if error is None:
            self._on_applied(request, answer.result())
        else:
            self._fail(request, error)
        self._remove(version)

    def _fail(self, request: pb.Request, error: BaseException) -> None:
        kind = request.WhichOneof("op") or ""
        message = getattr(request, kind)
        made = getattr(message, "ino", ANY)
        self._unreported.update(
            (ANY, self._sending.root, made), footprint.inodes(kind, message), footprint.parents(kind, message)
        )
        self._why_lost = str(error)
        self.lost += 1
        self._on_lost(error)

    def _remove(self, version: int) -> None:
        self.cost_bytes -= self._costs.pop(version)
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
            future.set_exception(FsError(errno.EIO, f"changes in leased directories are lost: {self._why_lost}"))


async def _after(reached: asyncio.Future[None], send: Callable[[], _Answer]) -> pb.Response:
    await reached
    return await send()


def _finish(future: asyncio.Future[None]) -> None:
    if not future.done():  # nobody waits any more
        future.set_result(None)
