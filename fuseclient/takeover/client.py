"""Adds a session's changes to the takeover records, and resumes the session of an earlier worker.

To the servers, a takeover is a lost connection: the session comes back, names its open files, and repeats its changes.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Callable, Iterable
from typing import Final, Unpack

from keelfs.base.clock import Alarm
from keelfs.base.errors import ClientError, FsError
from keelfs.client.attr import Attr
from keelfs.client.lease.replay import Made
from keelfs.client.lease.router import Router
from keelfs.client.session.meta_client import ConnectOptions, MetaClient
from keelfs.client.session.session import NEVER, FrameLimits, Session
from keelfs.client.volume_url import VolumeUrl
from keelfs.core.data.late_writes import NOTHING_SEEN
from keelfs.core.declaration import Does, Successor
from keelfs.core.operations import changes_that, changes_with
from keelfs.fuseclient.takeover.changes import BATCH, RecordedChange, SavedSession
from keelfs.fuseclient.takeover.records import VolumeRecords
from keelfs.fuseclient.takeover.requests import CURRENT
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.attr_layout import VERSION_SHIFT

_Answer = asyncio.Future[pb.Response]

_OPENING: Final = sorted(changes_that(Does.OPEN))
#: Changes that a request of the kernel must make only once. Commits have writes.py; locking again changes nothing.
_ONCE: Final = changes_with(Successor.ONCE)
#: How long files that an earlier worker has created stay open for the requests that the kernel sends again.
_CREATED_S: Final = 10.0


class RecordedSession(Session):
    """A session that a successor can resume. Until a change is submitted, its `id` is the number of the kernel's request, or 0.

    `is_on_trial`: a new holder may have been given other servers than the mount's. If those do not know the session, no lock
    may be lost. So until the first attach, an expiry is recorded only as WAKING. `was_dormant`: the session has expired, and no
    earlier worker has dealt with that."""

    def __init__(self, records: VolumeRecords, *, is_on_trial: bool) -> None:
        super().__init__(FrameLimits())
        self.was_dormant = False
        self._is_on_trial = is_on_trial
        self._records = records
        self._changes = records.changes
        self._unrecorded: set[int] = set()  # files with inherited writes, whose conditions wait for the next attach

    def restore(self, saved: SavedSession) -> list[tuple[pb.Request, _Answer]]:
        """Continue a session of an earlier worker. Returns its unanswered changes, which are queued again."""
        self.id, self.secret = saved.number, saved.secret
        self._logged.append(saved.logged_seq)
        sent, queued = self._changes.sent, []
        self._conditions = {ino: seen for ino, (seen, _) in self._records.conditions.items()}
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

    def accepted(self, attached: pb.Attached) -> None:
        if self.was_dormant and self._is_on_trial:
            self._records.lose_locks()
        # Under a lease, writes were recorded before the service gave versions to the changes that came before them.
        self._set_conditions({ino: max(self._conditions.get(ino, 0), attached.leased_until) for ino in self._unrecorded})
        self._unrecorded.clear()
        self._records.end_waking()
        self._is_on_trial = False
        super().accepted(attached)
        if self._changes.session is None:
            self._changes.note_session(SavedSession(self.id, self._last_seq, attached.volume_id, attached.root, 0, self.secret))

    def expire(self, error: FsError) -> None:
        self.was_dormant = True
        self._records.begin_waking()
        if not self._is_on_trial:
            self._records.lose_locks()
        inherited = self._records.writes.inherited
        self._unrecorded = inherited.keys() - self._records.conditions.keys()
        super().make_conditional(
            {ino: max(inherited[ino].version() >> VERSION_SHIFT, NOTHING_SEEN) for ino in self._unrecorded}
        )
        super().expire(error)

    def make_conditional(self, conditions: dict[int, int]) -> None:
        """Record conditions; the stricter of two stays. A successor has read newer versions than the writes were based on."""
        self._set_conditions({ino: min(seen, self._conditions.get(ino, seen)) for ino, seen in conditions.items()})

    def _set_conditions(self, conditions: dict[int, int]) -> None:
        for ino, seen in conditions.items():
            self._records.set_condition(ino, seen)
        super().make_conditional(conditions)

    def make_unconditional(self, ino: int) -> None:
        self._records.drop_condition(ino)
        super().make_unconditional(ino)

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
                if pending is not None and pending.seq and response.errno != errno.EINPROGRESS:
                    if not (response.errno or response.unlogged):
                        self._changes.note_logged(pending.seq)
                    self._changes.answered(pending.seq, response)
        super().take(responses, now_s)

    def give_up(self, id: int, error: FsError) -> None:
        if (pending := self._pending.get(id)) is not None:
            self._changes.answered(pending.seq, pb.Response(errno=error.errno))
        super().give_up(id, error)

    def end(self, error: FsError, *, go_on: bool = False) -> None:
        seqs = {number: pending.seq for number, pending in self._pending.items()}
        uniques = self._records.end_session()
        self._unrecorded.clear()
        super().end(error, go_on=go_on)
        for number, pending in self._pending.items():
            if pending.seq:  # moved on to the next session
                (raw,) = pb.ClientFrame.FromString(pending.raw).requests
                self._changes.submitted(pb.Request.FromString(raw), uniques.get(seqs[number], 0))


class RecordedClient(MetaClient):
    """Answers a change from the records if the kernel repeats a request for which an earlier worker has made it.
    `drop_caches` is called first, because that answer may be out of date."""

    def __init__(
        self, records: VolumeRecords, url: VolumeUrl, name: str, session: Session, **options: Unpack[ConnectOptions]
    ) -> None:
        super().__init__(url, name, session, **options)
        self.drop_caches: Callable[[], None] = lambda: None
        self._records = records
        self._loop = asyncio.get_running_loop()
        self._due: list[tuple[_Answer, pb.Response]] = []

    def change(self, request: pb.Request) -> _Answer:
        """Make a change, unless it is repeated. A new one gets the number of the kernel's request, for RecordedSession."""
        unique, kind, requests = CURRENT.get(), request.WhichOneof("op"), self._records.requests
        is_own = kind in _ONCE
        request.id = unique if is_own else 0
        first = requests.repeated(unique, f"{self._records.changes.prefix}{kind}") if is_own and requests.earlier else None
        if first is None:
            return super().change(request)
        if kind in _OPENING and not first.errno:
            self.session.hold(Attr(first.attr).ino)
        answer: _Answer = self._loop.create_future()
        if not self._due:
            self._loop.call_soon(self._answer)
        self._due.append((answer, first))
        return answer

    def _answer(self) -> None:
        due, self._due = self._due, []
        self.drop_caches()
        for answer, first in due:
            if answer.done():
                continue
            if first.errno:
                answer.set_exception(FsError(first.errno, first.detail))
            else:
                answer.set_result(first)


class WorkerSession:
    """Joins a MetaClient to the records. Call `attach` before using `meta`."""

    def __init__(
        self, records: VolumeRecords, url: VolumeUrl, name: str, *, is_on_trial: bool, **options: Unpack[ConnectOptions]
    ) -> None:
        self.session = RecordedSession(records, is_on_trial=is_on_trial)
        self.meta = RecordedClient(records, url, name, self.session, **options)
        #: The unanswered changes of earlier workers.
        self.inherited: list[tuple[pb.Request, _Answer]] = []
        #: The session in which earlier workers held their files open; 0 = none.
        self.inherited_id = 0
        self._records = records
        self._is_on_trial = is_on_trial
        self._router = self.meta.router if isinstance(self.meta.router, Router) else None
        self._saved = records.changes.session
        self._created = [] if self._saved is None else self._restore(self._saved)
        self._releasing = Alarm(self._release_created)
        self._is_attached = False
        if self._router is not None:
            self._record_leases(self._router)
        self._was_waking = records.waking_slot is not None
        if self._was_waking:  # the session may be open again, without its locks
            self.session.expire(FsError(errno.EIO, "the session with the metadata service has expired"))

    async def attach(self) -> None:
        """Begin a session, or resume the recorded one however long the servers take. Raises ClientError; on trial, also rather
        than begin another session. It may be called again."""
        if self._is_attached:
            return
        if self._saved is None:
            await self.meta.connector.start()
        else:
            try:
                await self.meta.connector.resume(self._saved.volume_id, self._saved.root, needs_session=self._is_on_trial)
            except ClientError:
                if self._is_on_trial and not self._was_waking:  # the servers have refused to wake the session
                    self._records.end_waking()
                raise
            self._releasing.set(_CREATED_S)
        self._is_attached = True

    def report_loss(self) -> None:
        """Let the next fsync report that changes of an earlier worker are lost. Without leases, there were none to lose."""
        if self._router is not None:
            self._router.journal.losses.add("the mount's process died, and its session or its takeover records did not survive")

    def return_leases(self) -> None:
        """Return all leases, so that other mounts need not wait for a worker that is about to leave."""
        if self._router is not None:
            self._router.held.return_all()

    def _restore(self, saved: SavedSession) -> list[int]:
        """Restore the saved session and its holds. Returns the files that unanswered requests of the kernel have created."""
        records = self._records
        opening = [records.changes.prefix + kind for kind in _OPENING]
        self.inherited_id, self.inherited = saved.number, self.session.restore(saved)
        created = [
            Attr(response.attr).ino
            for outcomes in records.requests.earlier.values()
            for name, response in outcomes.items()
            if name in opening and response.attr
        ]
        for ino in (*records.inherited_inodes, *created):
            self.meta.hold(ino)
        return created

    def _release_created(self) -> None:
        if self.meta.sender.error is not None:  # the session is over
            return
        if not self.meta.connected or not all(answer.done() for _, answer in self.inherited) or self._records.requests.earlier:
            self._releasing.set(_CREATED_S)
            return
        for request, answer in self.inherited:  # the session holds what they have created; the leases release their own
            is_leased = self._router is not None and request.at_ns
            if request.WhichOneof("op") in _OPENING and not is_leased and answer.exception() is None:
                self._created.append(Attr(answer.result().attr).ino)
        self.inherited = []
        if self.session.id == self.inherited_id and not self.session.was_dormant:
            for ino in self._created:
                self.meta.release(ino)

    def _record_leases(self, router: Router) -> None:
        """Record the changes under leases from now on, and give the router those of earlier workers."""
        changes, leased = self._records.changes, router.journal
        router.on_change = changes.made_here
        leased.on_batch = changes.join
        leased.losses.on_reported = changes.loss_reported
        leased.on_set_aside = changes.set_aside
        answers = {id(request): answer for request, answer in self.inherited}
        for one in sorted((*changes.sent.values(), *changes.unsent.values()), key=_place):
            if one.request.at_ns:  # the service must have them before it gets the leases back
                parts = [Made(part.request, part.attr) for part in (one.parts if one.kind == BATCH else [one])]
                leased.adopt(one.request, parts, answers.get(id(one.request)))


def _place(change: RecordedChange) -> int:
    """Where a change is in the journal."""
    return change.mark if change.kind == BATCH else change.order
