"""Adds a session's changes to the takeover records, and resumes the session of an earlier worker.

To the servers, a takeover is a lost connection: the session reconnects, reports its open files, and resends its changes.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Callable, Iterable
from typing import Final, Unpack

from keelfs.base.clock import Alarm
from keelfs.base.errors import ClientError, FsError
from keelfs.client.attr import Attr
from keelfs.client.lease.replay import LocalChange
from keelfs.client.lease.router import Router
from keelfs.client.session.cache_lease import lease_time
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
#: Changes that must not be repeated when the kernel resends their request. Commits are not included because writes.py handles
#: them, and locks because locking is idempotent.
_ONCE: Final = changes_with(Successor.ONCE)
#: How long to keep the files open that an earlier worker has created, in case the kernel resends the requests that created
#: them.
_CREATED_S: Final = 10.0


class RecordedSession(Session):
    """A session that a successor can resume.

    Until a change is submitted, its `id` holds the number of the kernel's request, or 0.

    `is_on_trial` means that a new holder is taking over, and that the previous holder resumes if this worker fails. The new
    holder may have been given the wrong servers, which would report the session as expired. The mount must not lose its locks
    through that mistake. So until the first successful attach, an expiry only adds a WAKING record, and the lock records stay.

    `was_dormant` is true if the session has expired, and no earlier worker has handled that.
    """

    def __init__(self, records: VolumeRecords, *, is_on_trial: bool) -> None:
        super().__init__(FrameLimits())
        self.was_dormant = False
        self._is_on_trial = is_on_trial
        self._records = records
        self._changes = records.changes
        self.position = records.position
        # A time in the future is from the clock of another time namespace. The machine's start is always a safe bound.
        self.served_s = served_s if (served_s := records.slots.served_s()) <= lease_time() else 0.0
        # Files with inherited writes whose commit conditions (see `make_conditional`) will be recorded at the next attach.
        self._unrecorded: set[int] = set()

    def restore(self, saved: SavedSession) -> list[tuple[pb.Request, _Answer]]:
        """Continue a session of an earlier worker. Returns its unanswered changes, which are queued again."""
        self.id, self.secret = saved.number, saved.secret
        sent, queued = self._changes.sent, []
        self._conditions = {ino: index for ino, (index, _) in self._records.conditions.items()}
        # Submit each change with its original seq, so that the service recognizes it and does not apply it twice. It counts as
        # sent, because the earlier worker may have sent it.
        for seq, change in sorted(sent.items()):
            self._last_seq = seq - 1
            queued.append((change.request, super().submit(change.request, change=True)))
            self._pending[change.request.id].sent = True
        # Continue above every seq that the earlier worker may have used. A reused seq would get an older change's result.
        self._last_seq = saved.last_seq
        # Seqs without a record count as answered. Otherwise `acked_seq` could never advance past them.
        self.acked_seq = min(sent, default=saved.last_seq + 1) - 1
        self._answered = set(range(self.acked_seq + 1, saved.last_seq + 1)) - sent.keys()
        unsent = [change.request for change in self._changes.unsent.values()]
        # The service has refused one of these changes, so the journal must replay them all.
        if any(request.seq for request in unsent):
            return queued
        for request in unsent:
            request.after = next((earlier.seq for earlier, _ in reversed(queued) if earlier.at_ns), 0)
            queued.append((request, self.submit(request, change=True)))
        return queued

    def accepted(self, attached: pb.Attached) -> None:
        # These servers have accepted the session, so its expiry was real. Drop the locks that `expire` has kept.
        if self.was_dormant and self._is_on_trial:
            self._records.lose_locks()
        # Under a lease, a write can be recorded before the service has given versions to the changes that preceded it. Raise
        # the conditions past those changes, or the mount's own commits would count as conflicts.
        self._set_conditions({ino: max(self._conditions.get(ino, 0), attached.leased_until) for ino in self._unrecorded})
        self._unrecorded.clear()
        self._records.end_waking()
        self._is_on_trial = False
        super().accepted(attached)
        if self._changes.session is None:
            self._changes.note_session(SavedSession(self.id, self._last_seq, attached.volume_id, attached.root, self.secret))

    def expire(self, error: FsError) -> None:
        self.was_dormant = True
        # Record the expiry before the session is woken. Otherwise a successor could find the session open, and assume that it
        # still has its locks.
        self._records.begin_waking()
        if not self._is_on_trial:
            self._records.lose_locks()
        # Other mounts may have written these files since the expiry. The inherited writes must not overwrite their data.
        inherited = self._records.writes.inherited
        self._unrecorded = inherited.keys() - self._records.conditions.keys()
        super().make_conditional(
            {ino: max(inherited[ino].version() >> VERSION_SHIFT, NOTHING_SEEN) for ino in self._unrecorded}
        )
        super().expire(error)

    def make_conditional(self, conditions: dict[int, int]) -> None:
        """Set and record commit conditions. If a file already has a condition, keep the stricter one.

        A condition is a log index: the file's commits fail if another mount has written the file after that index. A successor
        has read newer versions than the inherited writes were based on, so its own conditions would miss conflicts.
        """
        self._set_conditions({ino: min(index, self._conditions.get(ino, index)) for ino, index in conditions.items()})

    def _set_conditions(self, conditions: dict[int, int]) -> None:
        for ino, index in conditions.items():
            self._records.set_condition(ino, index)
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
        # Save the number of the kernel's request, because `submit` replaces the ID.
        unique = request.id
        future = super().submit(request, change=change, deadline_s=deadline_s, answer=answer, asked_s=asked_s)
        if change and request.id in self._pending:
            saved = self._changes.session
            # Reserve more seqs before this change is sent, or a successor could use its seq again.
            if saved is not None and request.seq > saved.last_seq:
                self._changes.note_session(saved._replace(last_seq=request.seq))
            self._changes.submitted(request, unique)
        return future

    def set_position(self, position: bytes) -> None:
        self._records.set_position(position)
        super().set_position(position)

    def set_served(self, served_s: float) -> None:
        self._records.slots.set_served(served_s)
        super().set_served(served_s)

    def take(self, responses: Iterable[pb.Response], now_s: float = 0.0) -> None:
        # Update the records before `take` lets the session acknowledge these seqs. EINPROGRESS is not a final answer: the
        # change is sent again with the same seq, so its record must stay.
        if self._changes.sent:
            for response in responses:
                pending = self._pending.get(response.id)
                if pending is not None and pending.seq and response.errno != errno.EINPROGRESS:
                    self._changes.answered(pending.seq, response)
        super().take(responses, now_s)

    def give_up(self, id: int, error: FsError) -> None:
        if (pending := self._pending.get(id)) is not None:
            self._changes.answered(pending.seq, pb.Response(errno=error.errno))
        super().give_up(id, error)

    def end(self, error: FsError, *, go_on: bool = False) -> None:
        seqs = {request_id: pending.seq for request_id, pending in self._pending.items()}
        uniques = self._records.end_session()
        self._unrecorded.clear()
        super().end(error, go_on=go_on)
        for request_id, pending in self._pending.items():
            if pending.seq:  # the change was carried over to the next session, so record it with its new seq
                (raw,) = pb.ClientFrame.FromString(pending.raw).requests
                self._changes.submitted(pb.Request.FromString(raw), uniques.get(seqs[request_id], 0))


class RecordedClient(MetaClient):
    """A client that does not repeat the changes of an earlier worker.

    If the kernel resends a request whose change was already made, the recorded outcome is returned. `drop_caches` is called
    first, because that outcome may be out of date.
    """

    def __init__(
        self, records: VolumeRecords, url: VolumeUrl, name: str, session: Session, **options: Unpack[ConnectOptions]
    ) -> None:
        super().__init__(url, name, session, **options)
        self.drop_caches: Callable[[], None] = lambda: None
        self._records = records
        self._loop = asyncio.get_running_loop()
        self._due: list[tuple[_Answer, pb.Response]] = []
        records.held.attach(self.held_inodes, records.written_inodes())

    def change(self, request: pb.Request) -> _Answer:
        """Make a change, or return its recorded outcome if an earlier worker has made it for the same request."""
        unique = CURRENT.get()
        kind = request.WhichOneof("op")
        requests = self._records.requests
        is_once_only = kind in _ONCE
        request.id = unique if is_once_only else 0  # for `RecordedSession.submit`
        outcome = None
        if is_once_only and requests.earlier:
            outcome = requests.take_outcome(unique, f"{self._records.changes.prefix}{kind}")
        if outcome is None:
            return super().change(request)
        # When a change opens a file, the session normally adds a hold, which keeps the file open at the servers. This answer
        # bypasses the session, so add the hold here.
        if kind in _OPENING and not outcome.errno:
            self.session.hold(Attr(outcome.attr).ino)
        answer: _Answer = self._loop.create_future()
        if not self._due:
            self._loop.call_soon(self._deliver_outcomes)
        self._due.append((answer, outcome))
        return answer

    def _deliver_outcomes(self) -> None:
        due, self._due = self._due, []
        self.drop_caches()
        for answer, outcome in due:
            if answer.done():
                continue
            if outcome.errno:
                answer.set_exception(FsError(outcome.errno, outcome.detail))
            else:
                answer.set_result(outcome)


class WorkerSession:
    """Connects a MetaClient to the records. Call `attach` before using `meta`."""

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
        # An earlier worker died while it woke the session. The servers may show it as open, but its locks are lost.
        if self._was_waking:
            self.session.expire(FsError(errno.EIO, "the session with the metadata service has expired"))

    async def attach(self) -> None:
        """Start a session, or resume the recorded one, however long the servers take. It is safe to call this again.

        Raises ClientError. With `is_on_trial`, it also raises if the recorded session cannot be resumed, instead of starting a
        new one.
        """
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
        """Make the next fsync report that write-back changes of an earlier worker are lost.

        This does nothing on a mount without leases, which has no such changes.
        """
        if self._router is not None:
            self._router.journal.losses.add("the mount's process died, and its session or its takeover records did not survive")

    def return_leases(self) -> None:
        """Return all leases, so that other mounts need not wait for a worker that is about to leave."""
        if self._router is not None:
            self._router.held.return_all()

    def _restore(self, saved: SavedSession) -> list[int]:
        """Restore the saved session, and hold its files open.

        Returns the inodes that were created for kernel requests that are still unanswered.
        """
        records = self._records
        opening = [records.changes.prefix + kind for kind in _OPENING]
        self.inherited_id, self.inherited = saved.number, self.session.restore(saved)
        created = [
            Attr(response.attr).ino
            for outcomes in records.requests.earlier.values()
            for name, response in outcomes.items()
            if name in opening and response.attr
        ]
        # Hold these files before attaching, so that they are reported as open. Otherwise the leader could free removed ones.
        for ino in (*records.inherited_inodes, *created):
            self.meta.hold(ino)
        return created

    def _release_created(self) -> None:
        """Release the temporary holds on files that earlier workers have created, once no resent request can need them."""
        if self.meta.sender.error is not None:  # the session is over
            return
        if not self.meta.connected or not all(answer.done() for _, answer in self.inherited) or self._records.requests.earlier:
            self._releasing.set(_CREATED_S)
            return
        # The session also holds the files that inherited changes have created, so release these too. Skip files that were
        # created under a lease, because the lease code releases them.
        for request, answer in self.inherited:
            is_leased = self._router is not None and request.at_ns
            if request.WhichOneof("op") in _OPENING and not is_leased and answer.exception() is None:
                self._created.append(Attr(answer.result().attr).ino)
        self.inherited = []
        if self.session.id == self.inherited_id and not self.session.was_dormant:
            for ino in self._created:
                self.meta.release(ino)

    def _record_leases(self, router: Router) -> None:
        """Record all further changes under leases, and add the leased changes of earlier workers to the router's journal."""
        changes, journal = self._records.changes, router.journal
        router.on_change = changes.applied_locally
        journal.on_batch = changes.join
        journal.losses.on_reported = changes.loss_reported
        journal.on_set_aside = changes.set_aside
        journal.on_skipped = changes.skipped
        journal.early.on_reply = changes.note_confirmed
        journal.early.confirm(changes.confirmed)
        answers = {id(request): answer for request, answer in self.inherited}
        for change in sorted((*changes.sent.values(), *changes.unsent.values()), key=_journal_position):
            if change.request.at_ns:  # made under a lease, which must not be returned before the service has the change
                parts = [LocalChange(part.request, part.attr) for part in (change.parts if change.kind == BATCH else [change])]
                journal.adopt(change.request, parts, answers.get(id(change.request)))


def _journal_position(change: RecordedChange) -> int:
    """Return the key that sorts changes in the order of the journal. A batch sorts with its last part."""
    return change.mark if change.kind == BATCH else change.order
