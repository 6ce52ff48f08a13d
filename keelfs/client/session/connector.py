"""Keeps a session attached by opening a new stream whenever one ends, and decides when the session is over.

- A lost stream is not an error: the session is resumed (dialer.py finds the node, redial.py decides when and in which order),
  and unanswered requests are sent again.
- A client *moves* by itself: it switches to another node if that node would serve it better (placement.py).
- A session that has expired is woken, and loses only its locks and the server's record of its open files. If the server no
  longer has the session, the client attaches with a new one. Requests then fail with EIO if they may have taken effect, or if
  they depend on the old session, as commits of data do.
- If the server denies access DENIALS times in a row, the client gives the session up, and all requests fail with EACCES. The
  client keeps retrying slowly. It continues with a new session once the grant, the grant's directory or a valid token is back.

Each of these steps emits `reset`, with a reason from events.py.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import math
import random
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from keelfs.base.clock import Clock
from keelfs.base.errors import ClientError, FsError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.log import get_logger
from keelfs.base.retry import Backoff
from keelfs.base.tasks import BackgroundTasks
from keelfs.client.session.attachment import Attachment
from keelfs.client.session.detach import detach
from keelfs.client.session.dialer import AttachedStream, Dialer, NotFound
from keelfs.client.session.events import DENIED, DORMANT, EXPIRED, LOST, RECONNECTED, SessionEvents
from keelfs.client.session.meta_stream import StreamEnd, StreamEnded
from keelfs.client.session.placement import AUTO, LEADER
from keelfs.client.session.receiver import FrameReceiver
from keelfs.client.session.redial import AFTER_DENIAL, AFTER_LOSS
from keelfs.client.session.refusals import refusal
from keelfs.client.session.sender import RequestSender
from keelfs.client.session.session import Session
from keelfs.client.session.timeouts import Timeouts
from keelfs.client.volume_url import Address, BelowJunction, VolumeUrl
from keelfs.protocol.client_stream import ClientStream
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.lease_times import CACHED_S

COMPLAINT_S: Final = 10.0  # minimum interval between log messages about certificates and similar problems
DENIALS: Final = 3  # this many attempts take about two seconds, so a slightly late token does not end the session
_MOVED: Final = "no node answers; if all have new addresses, write those into this file"

_log = get_logger(__name__)


class Connector:
    """Keeps a session connected. Call `start` or `resume`, and finally `close`."""

    def __init__(
        self,
        url: VolumeUrl,
        session: Session,
        dialer: Dialer,
        sender: RequestSender,
        receiver: FrameReceiver,
        events: SessionEvents,
        clock: Clock,
        rng: random.Random,
        timeouts: Timeouts,
    ) -> None:
        self.reconnects = 0
        self._url = url
        self._session = session
        self._dialer = dialer
        self._sender = sender
        self._receiver = receiver
        self._events = events
        self._clock = clock
        self._rng = rng
        self._timeouts = timeouts
        self._attachment = Attachment()  # from the latest attach
        self._backoff = Backoff(AFTER_LOSS, rng=rng)
        self._denied_backoff = Backoff(AFTER_DENIAL, rng=rng)
        self._denials = 0  # since the last stream
        self._last_logged = ""  # the last message about certificates and similar problems
        self._last_logged_s = float("-inf")
        self._needs_session = False
        # Whether the server has reported "gone-back" since the last stream. A mirror may then offer a read-only session, which
        # does not repeat that.
        self._has_gone_back = False
        self._files = dialer.access.session_files
        self._is_detached = False  # the server has confirmed the detach
        self._task: asyncio.Task[None] | None = None  # None until the first stream has attached

    @property
    def has_stopped(self) -> bool:
        """Whether this client will never attach again, because it was closed or its volume can no longer be used."""
        return self._task is not None and self._task.done()

    async def start(self) -> None:
        """Attach with a new session. Raises ClientError with a complete message for the user."""
        connection = await self._search_first()
        try:
            self._adopt(connection, Attachment.parse(connection.attached))
        except ClientError:
            await connection.stream.close()
            raise
        self._task = asyncio.create_task(self._run(connection.stream), name=f"meta client of {self._url}")

    async def resume(self, volume_id: int, root: int, *, needs_session: bool) -> None:
        """Resume a session that another process has begun, retrying indefinitely.

        Raises ClientError if access is denied. If the servers do not know the session, a new session begins, unless
        `needs_session` is set: then that raises ClientError too.
        """
        self._attachment, self._needs_session = Attachment(volume_id, root), needs_session
        self._session.may_block_others = True  # the other process may have taken locks or leases
        stream = await self._search_again(None)
        self._needs_session = False
        self._task = asyncio.create_task(self._run(stream), name=f"meta client of {self._url}")

    def reconnect(self, reason: str) -> None:
        """End the stream, and resume the session on a new one."""
        if not self._sender.is_detaching:
            self._receiver.stop(StreamEnded(StreamEnd.LOST, reason, hint=self._dialer.current))

    async def close(self, has_written_back: Callable[[], bool] = lambda: False) -> None:
        """Wait for answers, then detach, each for at most `close_s`. Requests still unanswered then fail with EIO.

        A detach that was not confirmed is repeated, if this is a mount or if others may be waiting for the session.
        """
        sender, task, close_s = self._sender, self._task, self._timeouts.close_s
        closed = FsError(errno.EIO, "the metadata client is closed")
        # Refuse new requests first, or they could keep the session from draining.
        sender.error = sender.error or closed
        if task is not None and not task.done():
            await asyncio.sleep(0)  # right after `start`, the task has not taken the stream yet
            if self._session.unanswered:
                await asyncio.wait([sender.all_answered(), task], timeout=close_s, return_when=asyncio.FIRST_COMPLETED)
            # Without this, a new leader would take the session's claims for a sign of lost changes (invariant L13).
            farewell = pb.ClientFrame(returned_all=has_written_back()).SerializeToString()
            if self._receiver.connected:
                sender.final_frame += farewell
                sender.detach()
                await asyncio.wait([task], timeout=close_s)
            task.cancel()
            await asyncio.wait([task])
            await self._repeat_detach(farewell)
        self._end_session(closed)
        sender.close()
        self._receiver.close()

    async def _repeat_detach(self, farewell: bytes) -> None:
        """End the session on a new stream if it may still be open, and report a failure."""
        session, timeouts, files = self._session, self._timeouts, self._files
        if self._is_detached or not session.id or session.is_dormant:
            return
        if files is None and not session.may_block_others:
            return
        # An unmount waits only once for the servers, however many volumes it has.
        limit_s = timeouts.close_s if files is not None and files.has_reported else timeouts.detach_s
        limit_s = min(limit_s, self._attachment.ttl_s)
        _log.info("repeating the detach, which was not confirmed", url=str(self._url), session=session.id)
        reason = await detach(
            self._dialer, limit_s, timeouts.close_s, waits_for_start=session.may_block_others, farewell=farewell
        )
        if not reason:
            return
        volume = replace(self._url, subdir=b"")
        message = (
            f"the servers have not confirmed the end of session {session.id}, so other mounts may wait for its locks and "
            f"directories until it expires. To end it sooner, run: keelfs client evict {volume} {session.id}"
        )
        _log.warning(message, why=reason)
        if files is not None:
            files.leave_open(session.secret, message)

    # from stream to stream

    async def _run(self, stream: ClientStream) -> None:
        """Serve this stream and its successors until `close`."""
        reviewing, review = BackgroundTasks(), None
        try:
            while True:
                if review is None and (self._dialer.placement.preference != LEADER or self._dialer.is_proxied):
                    review = reviewing.start(self._review())
                # Once this client sends a frame on the new stream, other mounts' changes no longer wait for its old lease. So
                # the kernel's stale pages must be dropped first.
                for waiting in filter(None, self._events.before_stream.ask()):
                    # The wait has a timeout, because it may be blocked by a request that itself needs the stream.
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(CACHED_S):  # noqa: TID251  # always runs in a task
                            await waiting
                answered_before = self._receiver.answered
                outcome = await self._receiver.serve(stream)
                if self._sender.is_detaching:
                    self._is_detached = isinstance(outcome, StreamEnded) and outcome.confirms_detach
                    return
                # Reset the backoff only after an answer. A node that accepts streams and then drops them would otherwise be
                # redialed in a tight loop.
                if self._receiver.answered != answered_before:
                    self._backoff.reset()
                if isinstance(outcome, StreamEnded):
                    stream = await self._redial(outcome, stream)
                else:
                    stream = await self._fail_over(outcome, stream)
        except ClientError as error:
            _log.error("the volume can no longer be used", url=str(self._url), why=str(error))
            self._give_up(str(error), errno.EACCES if self._denials else errno.EIO)
        except Exception:
            _log.exception("the metadata client has failed", url=str(self._url))
            # No task will reconnect after this, so requests would hang unless they are failed.
            self._give_up("the metadata client has failed; see the log")
        finally:
            reviewing.cancel()
            self._dialer.standby.close()
            await stream.close()

    async def _review(self) -> None:
        """Periodically check for a better node, and move the session there.

        A node may be better because it is new or has recovered, or because the current node has become the leader.

        The intervals are random, so that clients do not all move at once. Each review also replaces a standby connection that
        was used or lost.
        """
        placement, timeouts, node = self._dialer.placement, self._timeouts, None
        while True:
            if node is not None:
                # Let the move finish before the standby connection is replaced, because the move may use it.
                await self._clock.sleep(timeouts.return_s)
            if self._receiver.connected:
                await self._dialer.stand_by()
            every_s = timeouts.review_s * placement.slowdown if placement.preference in (AUTO, LEADER) else timeouts.return_s
            await self._clock.sleep(every_s * self._rng.uniform(0.5, 1.5))
            node = await self._dialer.better_node() if self._receiver.connected else None
            if node is not None and not self._sender.is_detaching:
                self._receiver.stop(StreamEnded(StreamEnd.MOVING, f"it moves to {node}", hint=node))

    async def _redial(self, ended: StreamEnded, last: ClientStream) -> ClientStream:
        """Open another stream, retrying indefinitely. Raises ClientError if that is impossible. The first matching row applies:

        why the stream has ended                       its connection   the node that is tried first
        the node waits for another attach              is used again    the same
        the client moves                               is left          the better one
        the node has said why, and any node may serve  is closed        the same
        another node is known to serve                 is closed        that one
        anything else                                  is closed        the next one; this one comes last
        """
        dialer = self._dialer
        if last.stays:
            self._stream_ended(ended, is_planned=True)
            return await self._search_again(dialer.current, last)
        if ended.end is StreamEnd.MOVING:
            self._stream_ended(ended, is_planned=True)
            await last.leave()
            return await self._search_again(ended.hint)
        await last.close()
        self._stream_ended(ended, is_planned=False)
        if ended.verdict and dialer.placement.spreads:
            return await self._search_again(dialer.current)
        if ended.hint is not None:
            return await self._search_again(ended.hint)
        dialer.lost()
        return await self._search_again(None)

    def _stream_ended(self, ended: StreamEnded, *, is_planned: bool) -> None:
        """Drop the state that depended on the stream, and notify the listeners.

        Raises ClientError if the session was taken over.
        """
        if ended.end is StreamEnd.TAKEN_OVER:
            raise ClientError("Another process has taken over this session.")
        # A node waits only CACHED_S for a client that has left it. Trust the caches for half of that, to leave time for
        # dropping the kernel's pages.
        self._receiver.drop_lease(CACHED_S / 2 if ended.end is StreamEnd.MOVING else math.inf)
        # If the server names a request that has stalled it, fail that request. Resending it would stall the leader again.
        self._session.give_up(ended.request, FsError(errno.EIO, str(ended)))
        if ended.end is StreamEnd.SESSION_OVER:
            self._become_dormant(str(ended))
            return
        if is_planned:
            _log.info("the session gets a new stream", url=str(self._url), why=str(ended))
            self._backoff.reset()
        else:
            _log.warning("the connection to the metadata service is lost", url=str(self._url), why=str(ended))
        self._events.reset.emit(LOST)

    async def _fail_over(self, connection: AttachedStream, last: ClientStream) -> ClientStream:
        """Switch to a new leader that was found while the current node did not answer."""
        await last.close()
        _log.warning(
            "the metadata server does not answer; switching to the new leader",
            url=str(self._url),
            leader=str(connection.address),
        )
        # Emit this before the check below, because listeners add the files of cached opens to the session's open files.
        self._events.reset.emit(LOST)
        # If a file was opened after the attach was sent, the new leader does not know of it, and could free it. Attach again
        # with the complete list. Likewise, the new leader has not checked a position that arrived after the attach was sent.
        attach = connection.attach
        if not self._session.holds_only(attach.open_inodes) or attach.position != self._session.position:
            return await self._redial(
                StreamEnded(StreamEnd.LOST, "another node leads", hint=connection.address), connection.stream
            )
        return await self._continue_with(connection, self._session.id)

    async def _search_first(self) -> AttachedStream:
        """Find a node for the first attach. A user is waiting, so fail at once on any error that is not transient."""
        started_s = self._clock.time()
        while True:
            try:
                return await self._dialer.search()
            except NotFound as failure:
                is_full, timeouts = failure.end is StreamEnd.FULL, self._timeouts
                if is_full:
                    limit_s = timeouts.full_s
                elif failure.is_crowded:
                    limit_s = timeouts.crowded_s
                else:
                    limit_s = timeouts.election_s
                if not (is_full or failure.is_transient) or self._clock.time() >= started_s + limit_s:
                    raise self._refusal(failure) from None
            await self._clock.sleep(self._backoff.next())

    async def _search_again(self, hint: Address | None, last: ClientStream | None = None) -> ClientStream:
        while True:
            await self._clock.sleep(self._backoff.next())
            session = self._session.id
            try:
                connection = await self._dialer.search(first=hint, last=last)
            except NotFound as failure:
                hint = last = None
                await self._search_failed(failure, had_session=bool(session))
            else:
                return await self._continue_with(connection, session)

    async def _search_failed(self, failure: NotFound, *, had_session: bool) -> None:
        """Prepare the next search. Raises ClientError if none can succeed."""
        verdict = failure.verdict
        if reason := self._denial(failure):
            self._denied(reason)
            await self._clock.sleep(self._denied_backoff.next())
        elif verdict is not None and failure.end is StreamEnd.STALLED:
            self._session.give_up(verdict.request, FsError(errno.EIO, str(verdict)))
            self._log_failure(failure)
            await self._clock.sleep(AFTER_DENIAL.first_s)
        elif verdict is not None and had_session:
            # The service has refused the session. Whatever the reason, first try to wake the session, which preserves its
            # unanswered changes. Begin a new session only if that is refused too.
            self._has_gone_back |= verdict.reason == "gone-back"
            if self._session.is_dormant:
                self._expire(str(verdict))
            else:
                self._become_dormant(str(verdict))
        elif verdict is not None and verdict.end is not StreamEnd.SESSION_OVER:
            raise self._refusal(failure) from None
        else:
            self._log_failure(failure)

    async def _continue_with(self, connection: AttachedStream, session: int) -> ClientStream:
        """Resume the session, or replace it with a new one. Raises ClientError if neither is possible."""
        if session and connection.attached.session != session:
            self._expire("the server no longer knows it")
        try:
            self._reattach(connection)
        except ClientError:
            await connection.stream.close()
            raise
        return connection.stream

    def _reattach(self, connection: AttachedStream) -> None:
        old, new = self._attachment, Attachment.parse(connection.attached)
        # Check that this is still the same volume, or the inode numbers that programs hold would refer to other files. A new
        # cluster reuses volume IDs, so compare the UUID too. After a takeover, this process has no old UUID to compare.
        is_same = new.volume_id == old.volume_id and (new.settings.uuid == old.settings.uuid or not old.settings.store_url)
        if not is_same or new.root != old.root:
            kind = "directory" if is_same else "volume"
            raise ClientError(f"{self._url} is now another {kind} than the mounted one. Unmount it, and mount it again.")
        if old.snapshot and new.snapshot != old.snapshot:
            raise ClientError(f"The snapshot that was mounted from {self._url} has been deleted. Unmount it.")
        if self._denials >= DENIALS:
            self._sender.error = None
            self._events.reset.emit(EXPIRED)  # emitted again, because only now can open files be reopened
        self._denials = 0
        self._denied_backoff.reset()
        self.reconnects += 1
        self._last_logged = ""
        self._adopt(connection, new)
        self._session.resume(connection.attach.open_inodes)
        _log.info("the metadata service is back", url=str(self._url), session=self._session.id)
        self._events.reset.emit(RECONNECTED)

    def _adopt(self, connection: AttachedStream, attachment: Attachment) -> None:
        if connection.attached.gone_back or (self._has_gone_back and not self._session.id):
            _log.error("the servers may have lost changes that were seen here; files must be opened again", url=str(self._url))
            # Without this event, programs would keep writing to files whose earlier data is gone.
            self._events.gone_back.emit()
            self._session.set_position(b"")
        self._attachment, self._has_gone_back = attachment, False
        self._receiver.begin_lease(connection)
        self._sender.follow(attachment)
        self._events.attached.emit(attachment)
        # This comes last, because listeners of `attached` recognize a new session by its ID still being 0.
        self._session.accepted(connection.attached)
        if self._files is not None:
            self._files.add(self._url, self._session.id, self._session.secret)

    # the end of a session

    def _become_dormant(self, reason: str) -> None:
        _log.warning("the session has expired, and its locks with it", url=str(self._url), session=self._session.id, why=reason)
        self._session.expire(FsError(errno.EIO, f"the session with the metadata service has expired: {reason}"))
        self._backoff.reset()
        self._events.reset.emit(DORMANT)

    def _expire(self, reason: str) -> None:
        if self._needs_session:
            raise ClientError(f"cannot resume the session with {self._url}: {reason}. Use the mount's servers and identity")
        _log.error("the session has ended and cannot be woken", url=str(self._url), session=self._session.id, why=reason)
        self._end_session(FsError(errno.EIO, f"the session with the metadata service has ended: {reason}"), go_on=True)
        self._events.reset.emit(EXPIRED)

    def _give_up(self, reason: str, number: int = errno.EIO) -> None:
        """End the session, and fail all further requests."""
        self._receiver.drop_lease()
        self._sender.error = FsError(number, reason)
        self._end_session(self._sender.error)
        self._events.reset.emit(EXPIRED)

    def _end_session(self, error: FsError, *, go_on: bool = False) -> None:
        if self._files is not None:
            self._files.remove(self._session.secret)
        self._session.end(error, go_on=go_on)
        self._events.session_ended.emit(error)

    # denied access, and other problems that an operator has to fix

    def _denial(self, failure: NotFound) -> str:
        """Return why this client is denied access, or "" if the search has failed for another reason."""
        if self._task is None and failure.end in (StreamEnd.DENIED, StreamEnd.INCOMPATIBLE):
            return self._describe(failure)
        if failure.end is StreamEnd.NO_GRANT or (failure.end is StreamEnd.NO_DIRECTORY and self._attachment.terms.confined):
            return str(failure.verdict)
        return self._expired_certificate(failure)

    def _denied(self, reason: str) -> None:
        if self._task is None:  # `resume` must not give up the session: the next process may have the right credentials
            raise ClientError(f"cannot resume the session with {self._url}: {reason}", exit_code=ExitCode.DENIED)
        self._denials += 1
        if self._denials >= DENIALS and reason != self._last_logged:
            self._last_logged = reason
            _log.error(
                "access is denied; locks are lost, unsaved files are set aside, and programs get EACCES",
                url=str(self._url),
                why=reason,
            )
        if self._denials == DENIALS:
            self._give_up(reason, errno.EACCES)
            self._events.reset.emit(DENIED)

    def _log_failure(self, failure: NotFound) -> None:
        """Log the problem that prevents a connection, but only when it changes, and at a limited rate."""
        if failure.end is StreamEnd.LOST:
            _log.debug("no node accepts the session", url=str(self._url), why=str(failure))
            if (note := self._dialer.access.note) and note.path and not failure.is_transient and self._last_logged != _MOVED:
                self._last_logged = _MOVED
                _log.info(_MOVED, file=str(note.path))
            return
        reason, now_s = self._describe(failure), self._clock.time()
        if reason != self._last_logged and now_s - self._last_logged_s >= COMPLAINT_S:
            self._last_logged, self._last_logged_s = reason, now_s
            _log.error("cannot reach the metadata servers; this needs to be fixed", url=str(self._url), why=reason)

    def _refusal(self, failure: NotFound) -> ClientError:
        if failure.verdict is not None and failure.verdict.junction:
            return BelowJunction(f"Cannot attach to {self._url}: {failure.verdict}.", failure.verdict.junction)
        return refusal(self._url, failure.end, self._describe(failure), has_credentials=self._dialer.access.tls is not None)

    def _describe(self, failure: NotFound) -> str:
        """Describe the nodes' errors, and any expired certificate of this client.

        The errors are sorted, so that the same problem gives the same text on every attempt and is logged only once. A verdict
        stands alone, because the errors on the way to it would hide it.
        """
        failures = failure.failures if failure.verdict is None else failure.failures[-1:]
        errors = "; ".join(sorted({f"{address}: {ended}" for address, ended in failures}))
        expired = self._expired_certificate(failure)
        return f"{errors}. {expired}" if expired else errors

    def _expired_certificate(self, failure: NotFound) -> str:
        tls = self._dialer.access.tls
        return tls.files.expired() if tls is not None and failure.end is StreamEnd.DENIED else ""
