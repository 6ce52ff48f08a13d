"""The Changelog service: streams records and described changes to readers. Every node offers it.

A stream is a generator that gRPC advances when the reader has taken the previous message. So a slow reader costs no memory and
delays nothing else. A live stream collects records for a moment between two messages, because a message costs more than a
record.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
from collections.abc import AsyncGenerator, Iterator
from typing import Final

from google.protobuf.message import DecodeError

from keelfs.base.shares import leaves_reserve, reserve_of
from keelfs.core import machine
from keelfs.core.access.grant import Role
from keelfs.core.cluster import history, mirror, succession
from keelfs.core.cluster.history import Standing
from keelfs.metaserver.admin import watched
from keelfs.metaserver.admin.base_service import AdminPortService, answering, requested_path, streaming
from keelfs.metaserver.admin.call import Call
from keelfs.metaserver.admin.change_reader import READ_ERRORS, ChangeReader, other_history, other_nodes
from keelfs.metaserver.admin.freshness import Confirmations, Freshness, Verdict
from keelfs.metaserver.admin.watched import Watched
from keelfs.metaserver.changelog.block import Damaged
from keelfs.metaserver.changelog.log import Changelog, OtherHistory, RecordBatch
from keelfs.metaserver.changelog.places import Cursors, entries_of
from keelfs.metaserver.changelog.segments import Trimmed
from keelfs.metaserver.changelog.selection import Selection
from keelfs.metaserver.errors import AdminError
from keelfs.metaserver.leader.leadership import Leadership
from keelfs.metaserver.limits.owners import owner_of
from keelfs.metaserver.mirror.chained_feed import ChainedFeed
from keelfs.metaserver.resources import ServerResources
from keelfs.protocol import cursors
from keelfs.protocol.cursors import NODES_KEY, Cursor, Refusal
from keelfs.protos import changelog_pb2, changelog_pb2_grpc

#: The number of concurrent streams is limited, because each one takes time on the event loop when there are many changes.
#: Mirrors have as many again, which no other reader can take.
READERS_MAX: Final = 64
READERS_RESERVED: Final = 16  # how many of these streams are reserved for administrators
#: The longest time for which a stream waits for more records, to send them together.
GATHER_S: Final = 0.02
#: Watches wait only as long as it takes to keep their time within this share of the server's.
_WATCH_SHARE: Final = 0.1
QUIET_MAX_S: Final = 2.0

#: A tenant's name and the directory of its token, or a mirror's name. None for an administrator.
_Reader = tuple[str, bytes] | None
_Messages = AsyncGenerator[changelog_pb2.Changes]


class ChangelogService(AdminPortService, changelog_pb2_grpc.ChangelogServicer):
    """Implements protos/changelog.proto. `changelog` is None if the changelog is disabled."""

    def __init__(self, resources: ServerResources, leadership: Leadership, changelog: Changelog | None) -> None:
        super().__init__(resources, leadership)
        self._changelog = changelog
        self._freshness = Freshness(resources, leadership, self._wake)
        self._readers: list[_Reader] = []
        self._mirrors: list[_Reader] = []
        self._starting = 0  # the readers that have no starting cursor yet
        self._closed = False
        self._oldest = (-1, 0)  # the changelog's first index, and the time of the record there

    def close(self) -> None:
        """End the streams, because the server stops."""
        self._closed = True
        self._freshness.close()
        self._wake()

    def _wake(self) -> None:
        if self._changelog is not None:
            self._changelog.wake()

    @answering
    async def Stat(self, request: changelog_pb2.StatRequest, context: object) -> changelog_pb2.StatReply:
        first_ns = await self._oldest_time_ns()
        verdict = await self._freshness.with_owner.verdict() if request.confirm else Verdict(False)
        verdict.require_no_error()
        log, source = self._log(), mirror.find(self._txn)
        return changelog_pb2.StatReply(
            first=log.first,
            last=log.last.index,
            index_applied=self._txn.index_applied,
            bytes=log.size,
            bytes_max=log.bytes_max,
            keep_ms=int(log.keep_s * 1000),
            first_ns=first_ns,
            now_ns=machine.last_time(self._txn),
            readers=len(self._readers) + len(self._mirrors) - self._starting,
            cursor=Cursors(self._txn, Cursor()).text(Cursor(log.position, 0, log.last.index, log.last.digest)),
            up_to_date=verdict.is_current,
            owner=self._resources.cluster_id() if source is None else source.cluster,
            owner_index=log.last.index if source is None else source.index,
        )

    async def _oldest_time_ns(self) -> int:
        """Return the time of day of the oldest record, as its changes show it, or 0 if there is none.

        It is read from the record, because the steady time of the blocks stands still while the cluster is down.
        """
        log = self._log()
        if (first := log.first) != self._oldest[0]:
            with contextlib.suppress(Trimmed, Damaged, DecodeError, OSError):
                piece = await log.read(max(first - 1, 0))
                records = () if piece is None else (await asyncio.to_thread(piece.decode)).records
                entries = (logged.entry for record in records for logged in entries_of(record))
                if time_ns := next(filter(None, (entry.wall_ns or entry.now_ns for entry in entries)), 0):
                    self._oldest = first, time_ns
        # Estimate the time if the record cannot be read.
        return self._oldest[1] if self._oldest[0] == first else self._resources.time.shown_ns(log.first_ns)

    @answering
    async def Sync(self, request: changelog_pb2.SyncRequest, call: Call) -> changelog_pb2.SyncReply:
        if not request.volume and call.tenant is None:
            await self._await_grace_periods()
        await self._collect_journals(request.volume, call)
        # Check the grant before the lookup, so that a tenant without one does not learn whether the volume exists.
        call.tops(request.volume)
        if request.volume:
            self._find(request.volume)
        return changelog_pb2.SyncReply()

    @streaming
    async def Follow(self, request: changelog_pb2.FollowRequest, call: Call) -> AsyncGenerator[changelog_pb2.Batch]:
        is_mirror = request.is_mirror or call.role is Role.MIRROR
        reader = (call.caller.name, b"") if call.role is Role.MIRROR else None
        with self._counted(self._mirrors if is_mirror else self._readers, reader):
            batches = self._source_records(request) if request.source_cluster else self._own_records(request)
            async with contextlib.aclosing(batches):
                async for batch in batches:
                    yield batch

    async def _own_records(self, request: changelog_pb2.FollowRequest) -> AsyncGenerator[changelog_pb2.Batch]:
        cursor, own_id = _decode(request.cursor), self._resources.cluster_id()
        # A mirror fences its source by the ID, so it must not follow a cluster that its promotion would not stop.
        is_other_cluster = request.cluster not in ("", own_id)
        other_cluster = f"this is cluster {own_id}, and not the mirror's source {request.cluster[:64]}"
        if is_other_cluster and not self._is_owner():
            advice = "check the source's addresses, and give them to `keelfs mirror follow`"
            raise AdminError(errno.EINVAL, "other-cluster", f"{other_cluster}; {advice}")
        if history.compare(self._txn, cursor.position) is not Standing.KNOWN:
            await self._read_barrier()  # this node may be behind
            standing = history.compare(self._txn, cursor.position)
            if standing is Standing.LOST or (standing is Standing.AHEAD and self._is_owner()):
                raise other_history(self._txn, cursor)
        if request.digest and request.after > self._txn.index_applied:
            await self._read_barrier()  # this node may be behind
            if request.after > self._txn.index_applied:
                problem = f"the reader's record {request.after} is beyond the log of this cluster"
                raise AdminError(errno.EBADMSG, "other-history", f"{problem}, which was restored or is a different cluster")
        if is_other_cluster:
            raise AdminError(errno.EBADMSG, "other-history", f"{other_cluster}, which was restored or recovered")
        async for piece in self._pieces(request.after, request.digest):
            batch = changelog_pb2.Batch(index_applied=self._txn.index_applied, now_ns=machine.last_time(self._txn))
            if piece is not None:
                batch.records, batch.deflated, batch.size = piece.records, piece.deflated, piece.size
                batch.first, batch.last = piece.first, piece.last.index
            yield batch

    async def _source_records(self, request: changelog_pb2.FollowRequest) -> AsyncGenerator[changelog_pb2.Batch]:
        """Yield the records that this mirror received from its source, unchanged. Raises AdminError when it has no more."""
        feed = ChainedFeed(request.source_cluster, request.after, request.digest)
        async for piece in self._pieces(self._log().before(request.after_ns), b""):
            report, batch = self._leadership.source_report(), changelog_pb2.Batch()
            if report is None:
                raise AdminError(errno.EAGAIN, "not-leader", "this node does not lead a mirror")
            if piece is None:
                feed.require_more(mirror.find(self._txn), report.trouble)
            else:
                batch = await asyncio.to_thread(feed.batch, piece)
            batch.index_applied, batch.now_ns, batch.trouble = report.index, report.now_ns, report.trouble
            batch.admins = self._resources.admins()
            yield batch

    @streaming
    async def Watch(self, request: changelog_pb2.WatchRequest, call: Call) -> _Messages:
        reader = None if call.tenant is None else (call.caller.name, owner_of(call.caller).place)
        try:
            with self._counted(self._readers, reader):
                async with contextlib.aclosing(self._watch(request, call)) as messages:
                    self._starting += 1
                    try:
                        first = await anext(messages)
                    finally:
                        self._starting -= 1
                    yield first
                    async for message in messages:
                        yield message
        except AdminError as error:
            if call.tenant is not None and call.tenant.session_top:
                yield changelog_pb2.Changes(trailers={"keelfs-reason": str(error.reason), **dict(error.trailers)})
            raise

    async def _watch(self, request: changelog_pb2.WatchRequest, call: Call) -> _Messages:
        log, cursor = self._log(), _requested_cursor(request)
        # Catch up, so that this node has the changes that the reader's preceding Sync call has collected at the leader.
        await self._read_barrier()
        verdict = Verdict(False) if cursor is None else await self._confirm(cursor, once=request.once)
        is_current = verdict.is_current
        if cursor is not None:
            await self._await_position(cursor)
        try:
            target = watched.find(
                self._txn,
                request.volume,
                requested_path(request),
                cursor or Cursor(),
                call.tenant,
                self._find,
                former_files=request.former_files and request.once,
            )
        except AdminError as error:
            if error.reason == Refusal.REMOVED and not is_current:
                raise self._behind("what the cursor watches") from error
            raise
        # A cursor can name a directory that is younger than its position. So a node that lags cannot tell that it was removed.
        if cursor is not None and not (is_current or request.once) and target.absence():
            raise self._behind("what the cursor watches")
        reader = ChangeReader(
            self._resources,
            log,
            target,
            Selection.of(request),
            effective_only=request.effective_only,
            entries_max=call.entries_max,
        )
        try:
            if cursor is None:
                await reader.start_window(request.after)
                messages = self._window(reader, min(request.until, log.last.index))
            else:
                if request.from_now:
                    reader.start_now()
                else:
                    await reader.start_at(cursor)
                messages = self._history(reader, target, is_current=is_current) if request.once else self._live(reader, target)
            yield reader.message()  # tells the reader the cursor from which it gets every change
            async with contextlib.aclosing(messages):
                async for message in messages:
                    if call.tenant is not None and call.tenant.wider:
                        # The caller has a token. This check raises once the token's directory is no longer reachable, which
                        # ends the stream, as it would for a mount.
                        call.tops(request.volume)
                    yield message
        except READ_ERRORS as error:
            raise await reader.refusal(error, is_halted=verdict.is_halted) from error

    async def _confirm(self, cursor: Cursor, *, once: bool) -> Verdict:
        """Return whether this node is up to date. Raises AdminError if it cannot become so, unless only history is read."""
        if self._is_owner():
            return Verdict(True)
        verdict = await self._freshness.with_owner.verdict()
        if not once or (verdict.is_halted and history.compare(self._txn, cursor.position) is not Standing.KNOWN):
            verdict.require_no_error()
        return verdict

    def _is_owner(self) -> bool:
        return mirror.find(self._txn) is None and succession.fence(self._txn) is None

    async def _await_position(self, cursor: Cursor) -> None:
        """Wait for a cursor's position if it may still arrive here. Raises AdminError if only the owner can judge it."""
        log, loop = self._log(), asyncio.get_running_loop()
        deadline_s = loop.time() + self._resources.config.wait_max_s
        while not self._is_owner() and (standing := history.compare(self._txn, cursor.position)) is not Standing.KNOWN:
            self._freshness.require_unfenced()
            if standing is Standing.LOST:
                return
            if self._closed or loop.time() >= deadline_s:
                raise self._behind("the cursor's position")
            await log.wait_for_record(log.last.index, deadline_s - loop.time())

    def _behind(self, missing: str) -> AdminError:
        message = f"this site is not up to date, and does not have {missing}; continue at the owner of the data, or try again"
        return AdminError(errno.EAGAIN, "behind", message, ((NODES_KEY, other_nodes(self._resources)),))

    async def _window(self, reader: ChangeReader, until: int) -> _Messages:
        """Yield the changes up to an index. A long search for former files sends heartbeats, or the reader would leave."""
        clock = self._resources.clock
        sent_s = clock()
        async for _ in reader.find_former_files():
            if clock() > sent_s + QUIET_MAX_S:
                yield reader.message()
                sent_s = clock()
        async for message in reader.read(until):
            yield message

    async def _history(self, reader: ChangeReader, target: Watched, *, is_current: bool) -> _Messages:
        absence = target.absence() if is_current else ""
        async for message in self._window(reader, self._log().last.index):
            yield message
        reader.require_unmoved()
        if absence:
            raise reader.removed(absence)
        last = reader.message()
        last.up_to_date = is_current
        yield last

    async def _live(self, reader: ChangeReader, target: Watched) -> _Messages:
        log, confirmations = self._log(), self._freshness.with_owner
        used: Verdict | None = None
        clock = self._resources.clock
        sent_s = clock()
        while not self._closed:
            verdict, began_s = confirmations.poll(), clock()
            news = None if verdict is used else verdict
            absence = target.absence() if news is not None else ""
            async for message in reader.read(log.last.index):
                # A reader leaves a silent node, so it also hears from one that searches a backlog or lags.
                if message.changes or clock() > sent_s + QUIET_MAX_S:
                    yield message
                    sent_s = clock()
            reader.require_unmoved()
            if absence:
                raise reader.removed(absence)
            # The reader may have been so slow that the verdict is no longer recent.
            if news is not None and news is confirmations.poll():
                used = news
                news.require_no_error()
                if news.is_current or clock() > sent_s + QUIET_MAX_S:
                    heartbeat = reader.message()
                    heartbeat.up_to_date = news.is_current
                    yield heartbeat
                    sent_s = clock()
            pause_s = min((clock() - began_s) * len(self._readers) / _WATCH_SHARE, GATHER_S)
            await self._await_news(reader.after, confirmations, used, began_s + pause_s)
        raise _stopping()

    async def _await_news(self, after: int, confirmations: Confirmations, used: Verdict | None, due_s: float | None) -> None:
        """Wait for records after an index, or for another verdict than `used`.

        Records are gathered until the time `due_s`, or without one for GATHER_S after the first.
        """
        log, verdict = self._log(), confirmations.poll()
        if log.last.index > after or self._closed or not (verdict is None or verdict is used):
            return
        await log.wait_for_record(after, confirmations.pause_s)
        if log.last.index > after and (wait_s := GATHER_S if due_s is None else due_s - self._resources.clock()) > 0:
            await log.gather(after, wait_s)

    def _log(self) -> Changelog:
        if self._changelog is None:
            message = "this node keeps no changelog (--changelog-size 0); ask another one"
            raise AdminError(errno.EOPNOTSUPP, Refusal.NO_CHANGELOG, message, ((NODES_KEY, other_nodes(self._resources)),))
        return self._changelog

    @contextlib.contextmanager
    def _counted(self, readers: list[_Reader], reader: _Reader) -> Iterator[None]:
        """Count a stream among `readers`. Raises AdminError if they are too many."""
        limit, count = READERS_MAX - (READERS_RESERVED if reader else 0), len(readers)
        if count >= limit or (reader and not leaves_reserve(readers.count(reader), limit - count, reserve_of(limit))):
            limits = f"it serves {READERS_MAX}, and keeps {READERS_RESERVED} of those for administrators"
            message = f"too many readers follow this node ({count}): {limits}; end a `keelfs watch`, or ask another node"
            raise AdminError(errno.EAGAIN, Refusal.TOO_MANY_READERS, message)
        readers.append(reader)
        try:
            yield
        finally:
            readers.remove(reader)

    async def _pieces(self, after: int, digest: bytes) -> AsyncGenerator[RecordBatch | None]:
        """Yield the records after index `after` indefinitely, and None as a heartbeat while idle. Raises AdminError."""
        log, confirmations = self._log(), self._freshness.in_cluster
        used: Verdict | None = None
        while not self._closed:
            verdict = confirmations.poll()
            piece = await _read(log, after, digest)
            if piece is not None:
                yield piece
                after, digest = piece.last
                used = verdict
                continue
            if verdict is not None and verdict is not used:
                used = verdict
                verdict.require_no_error()
                yield None
            await self._await_news(after, confirmations, used, None)
        raise _stopping()


def _stopping() -> AdminError:
    return AdminError(errno.EAGAIN, "stopping", "the server is stopping; continue at another node")


def _requested_cursor(request: changelog_pb2.WatchRequest) -> Cursor | None:
    """Return the cursor of a request, or None if it asks for a range of indexes. Raises AdminError."""
    if request.from_now:
        return Cursor()
    if request.once and request.until and not request.cursor:
        return None
    if request.after and not request.cursor:
        problem = "an index does not say to which history it belongs, so changes could be skipped"
        raise AdminError(errno.EINVAL, Refusal.BAD_CURSOR, f"{problem}; pass the `cursor` of a message or of Stat")
    return _decode(request.cursor)


def _decode(text: str) -> Cursor:
    try:
        return cursors.decode(text or cursors.BEGINNING)
    except ValueError as error:
        raise AdminError(errno.EINVAL, Refusal.BAD_CURSOR, str(error)) from error


async def _read(log: Changelog, after: int, digest: bytes) -> RecordBatch | None:
    try:
        return await log.read(after, digest)
    except Trimmed as error:
        raise AdminError(errno.ERANGE, "trimmed", str(error)) from error
    except OtherHistory as error:
        raise AdminError(errno.EBADMSG, "other-history", str(error)) from error
    except Damaged as error:
        raise AdminError(errno.EBADMSG, "damaged", f"{error}; another node may have them") from error
