"""Metadata clients that record their changes in the takeover journal, and resume the session of an earlier worker.

To the servers, a takeover is a lost connection: the session comes back, names its open files, and repeats its changes.
"""

from __future__ import annotations

import asyncio
import random
from typing import TYPE_CHECKING, Final, Self

from keelfs.base.clock import LoopClock
from keelfs.base.errors import ClientError, FsError
from keelfs.base.exit_codes import ExitCode
from keelfs.client.attr import Attr
from keelfs.client.lease.leasing_client import LeasingClient
from keelfs.client.operations import FATTR_CTIME
from keelfs.client.session.meta_client import MetaClient, Timeouts
from keelfs.client.session.meta_stream import StreamEnd
from keelfs.client.session.session import NEVER, Limits, Session
from keelfs.fuseclient.takeover.changes import SavedSession
from keelfs.fuseclient.takeover.requests import CURRENT
from keelfs.protos import meta_pb2 as pb

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from keelfs.client.session.dialer import Found, NotFound
    from keelfs.client.session.tls import Access
    from keelfs.client.volume_url import VolumeUrl
    from keelfs.fuseclient.takeover.journal import Journal

    _Answer = asyncio.Future[pb.Response]

_OPENING: Final = ("create", "tmpfile")
#: Changes that a request of the kernel must make only once. Commits have writes.py; locking again changes nothing.
_ONCE: Final = frozenset(
    (
        *(*_OPENING, "mkdir", "mknod", "symlink", "link", "unlink", "rmdir", "rename"),
        *("setattr", "setxattr", "removexattr", "set_flags", "fallocate", "copy_range"),
    )
)
#: How long files that an earlier worker has created stay open for the requests that the kernel sends again.
_CREATED_S: Final = 10.0


class RecordedSession(Session):
    """Until a change is submitted, its `id` is the number of the kernel's request, or 0."""

    def __init__(self, limits: Limits, journal: Journal) -> None:
        super().__init__(limits)
        self._journal = journal
        self._changes = journal.changes

    def restore(self, saved: SavedSession) -> list[tuple[pb.Request, _Answer]]:
        """Continue a session of an earlier worker. Returns its unanswered changes, which are queued again."""
        self.id, self.secret = saved.number, saved.secret
        sent, queued = self._changes.sent, []
        for seq, change in sorted(sent.items()):
            self._last_seq = seq - 1
            queued.append((change.request, super().submit(change.request, change=True)))
            self._pending[change.request.id].sent = True
        self._last_seq = saved.last_seq
        self.acked_seq = min(sent, default=saved.last_seq + 1) - 1
        self._answered = set(range(self.acked_seq + 1, saved.last_seq + 1)) - sent.keys()
        unsent = [change.request for change in self._changes.unsent.values()]
        if any(request.seq for request in unsent):  # the service has refused one, so all wait for a replay
            return queued
        for request in unsent:
            request.after = next((one.seq for one, _ in reversed(queued) if one.at_ns), 0)
            queued.append((request, self.submit(request, change=True)))
        return queued

    def note(self, volume_id: int, root: int) -> None:
        """Record a new session."""
        if self._changes.session is None:
            self._changes.note_session(SavedSession(self.id, self._last_seq, volume_id, root, self.secret))

    def submit(
        self,
        request: pb.Request,
        *,
        change: bool,
        deadline_s: float = NEVER,
        answer: _Answer | None = None,
        asked_s: float = 0.0,
    ) -> _Answer:
        unique = request.id
        future = super().submit(request, change=change, deadline_s=deadline_s, answer=answer, asked_s=asked_s)
        if change and request.id in self._pending:
            saved = self._changes.session
            if saved is not None and request.seq > saved.last_seq:
                self._changes.note_session(saved._replace(last_seq=request.seq))
            self._changes.submitted(request, unique)
        return future

    def take(self, responses: Iterable[pb.Response], now_s: float = 0.0) -> None:
        if self._changes.sent:
            for response in responses:
                pending = self._pending.get(response.id)
                if pending is not None and pending.seq:
                    self._changes.answered(pending.seq, response)
        super().take(responses, now_s)

    def give_up(self, id: int, error: FsError) -> None:
        if (pending := self._pending.get(id)) is not None:
            self._changes.answered(pending.seq, pb.Response(errno=error.errno))
        super().give_up(id, error)

    def end(self, error: FsError, *, go_on: bool = False) -> None:
        seqs = {number: pending.seq for number, pending in self._pending.items()}
        uniques = self._journal.end_session()
        super().end(error, go_on=go_on)
        for number, pending in self._pending.items():
            if pending.seq:  # moved on to the next session
                (raw,) = pb.ClientFrame.FromString(pending.raw).requests
                self._changes.submitted(pb.Request.FromString(raw), uniques.get(seqs[number], 0))


class RecordingClient(MetaClient):
    """Create it with `start`. `on_repeated` must drop all caches: the outcome of a repeated change may be out of date."""

    _journal: Journal
    on_repeated: Callable[[], None]
    _session: RecordedSession
    _repeated: list[tuple[_Answer, pb.Response]]
    #: The unanswered changes of earlier workers.
    inherited: list[tuple[pb.Request, _Answer]]
    #: The session in which earlier workers held their files open; 0 = none.
    inherited_session = 0
    #: Whether that session has expired since.
    was_dormant = False
    _needs_session = False

    @classmethod
    async def start(
        cls,
        url: VolumeUrl,
        name: str,
        access: Access,
        consistency: pb.Consistency.ValueType,
        journal: Journal,
        *,
        needs_session: bool,
    ) -> Self:
        """Like `connect`. If the journal has a session, this waits for the servers however long it takes.
        `needs_session`: raise ClientError rather than begin another session."""
        client = cls(url, name, access, LoopClock(), random.Random(), Timeouts(), Limits(), consistency)
        client._journal, client._repeated, client.inherited = journal, [], []
        before, client._session = client._session, RecordedSession(Limits(), journal)
        client._session.on_unheard, client._session.on_cancelled = before.on_unheard, before.on_cancelled
        client._needs_session = needs_session
        saved = journal.changes.session
        if saved is not None:
            client._restore(saved)
        client._follow()
        stream = await (client._attach_first() if saved is None else client._search_again(None))
        client._task = asyncio.create_task(client._run(stream), name=f"meta client of {url}")
        return client

    def _restore(self, saved: SavedSession) -> None:
        journal = self._journal
        self.inherited_session, self.volume_id, self.root = saved.number, saved.volume_id, saved.root
        self.inherited = self._session.restore(saved)
        created = [
            Attr(response.attr).ino
            for outcomes in journal.requests.earlier.values()
            for name, response in outcomes.items()
            if name in _OPENING and response.attr
        ]
        for ino in (*journal.inherited_inodes, *created):
            self.hold(ino)
        self._clock.call_later(_CREATED_S, lambda: self._release_created(created))

    def _release_created(self, created: list[int]) -> None:
        if not self.connected or not all(answer.done() for _, answer in self.inherited) or self._journal.requests.earlier:
            self._clock.call_later(_CREATED_S, lambda: self._release_created(created))
            return
        for request, answer in self.inherited:  # the session holds what they have created; the leases release their own
            if request.WhichOneof("op") in _OPENING and not self._is_followed(request) and answer.exception() is None:
                created.append(Attr(answer.result().attr).ino)
        self.inherited = []
        if self.session_id == self.inherited_session and not self.was_dormant:
            for ino in created:
                self.release(ino)

    def _follow(self) -> None:
        """Connect the leases to the journal."""

    def _is_followed(self, request: pb.Request) -> bool:
        return False

    def report_loss(self) -> None:
        """Let the next fsync report that changes of an earlier worker are lost. Without leases, there were none to lose."""

    def return_leases(self) -> None:
        """The worker is about to leave, and other mounts must not wait for it."""

    def change(self, request: pb.Request) -> _Answer:
        unique, kind, requests = CURRENT.get(), request.WhichOneof("op"), self._journal.requests
        # A change of only the ctime is an idle one, which another request has made (files/idle_changes.py).
        is_own = kind in _ONCE and not (kind == "setattr" and request.setattr.valid == FATTR_CTIME)
        request.id = unique if is_own else 0
        first = requests.repeated(unique, kind or "") if is_own and requests.earlier else None
        if first is None:
            return super().change(request)
        if kind in _OPENING and not first.errno:
            self.hold(Attr(first.attr).ino)
        answer: _Answer = self._loop.create_future()
        if not self._repeated:
            self._loop.call_soon(self._answer_repeated)
        self._repeated.append((answer, first))
        return answer

    def _answer_repeated(self) -> None:
        repeated, self._repeated = self._repeated, []
        self.on_repeated()
        for answer, first in repeated:
            if answer.done():
                continue
            if first.errno:
                answer.set_exception(FsError(first.errno, first.detail))
            else:
                answer.set_result(first)

    def _adopt(self, found: Found) -> None:
        if self.was_dormant and self._may_be_misled:
            self._journal.lose_locks()
        super()._adopt(found)
        self._session.note(self.volume_id, self.root)

    @property
    def _may_be_misled(self) -> bool:
        """A new holder may have been given other servers than the mount's. That they do not know the session costs no lock."""
        return self._task is None and self._needs_session

    def _become_dormant(self, why: str) -> None:
        self.was_dormant = True
        if not self._may_be_misled:
            self._journal.lose_locks()
        super()._become_dormant(why)

    def _expire(self, why: str) -> None:
        if self._may_be_misled:
            raise ClientError(f"cannot resume the session with {self.url}: {why}. Use the mount's servers and identity")
        super()._expire(why)

    def _denial(self, failed: NotFound) -> str:
        is_refused = self._task is None and failed.end in (StreamEnd.DENIED, StreamEnd.INCOMPATIBLE)
        return self._why(failed) if is_refused else super()._denial(failed)

    def _denied(self, why: str) -> None:
        """A successor with wrong credentials must not give up the session: the next one may have the right ones."""
        if self._task is None:
            raise ClientError(f"cannot resume the session with {self.url}: {why}", exit_code=ExitCode.DENIED)
        super()._denied(why)


class RecordingLeasingClient(RecordingClient, LeasingClient):
    def _follow(self) -> None:
        changes, leased = self._journal.changes, self.router.journal
        self.router.on_change = changes.made_here
        leased.on_reported = changes.loss_reported
        leased.on_set_aside = changes.set_aside
        answers = {id(request): answer for request, answer in self.inherited}
        for one in sorted((*changes.sent.values(), *changes.unsent.values()), key=lambda change: change.order):
            if one.request.at_ns:  # the service must have them before it gets the leases back
                leased.adopt(one.request, pb.Response.FromString(one.response).attr, answers.get(id(one.request)))

    def _is_followed(self, request: pb.Request) -> bool:
        return bool(request.at_ns)

    def report_loss(self) -> None:
        self.router.journal.report_loss("the mount's process died, and its session or its journal did not survive")

    def return_leases(self) -> None:
        self.router.held.return_all()
