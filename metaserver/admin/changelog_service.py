"""The Changelog service: streams records and described changes to readers. Every node offers it.

A stream is a generator that gRPC advances when the reader has taken the previous message. So a slow reader costs no memory and
delays nothing else. A live stream collects records for a moment between two messages, because a message costs more than a
record.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import AsyncGenerator
from typing import Final

from keelfs.base.paced import paced
from keelfs.base.shares import leaves_reserve, reserve_of
from keelfs.core import machine, reads
from keelfs.core.cluster import mirror, moves
from keelfs.metaserver.access.policy import Denied
from keelfs.metaserver.admin.base_service import AdminPortService, answering, requested_path, streaming
from keelfs.metaserver.admin.call import Call
from keelfs.metaserver.admin.change_descriptions import ChangeFilter, Describer
from keelfs.metaserver.admin.tenant import Tenant
from keelfs.metaserver.changelog.block import Damaged
from keelfs.metaserver.changelog.log import Changelog, OtherHistory, RecordBatch
from keelfs.metaserver.changelog.paths import PastPaths
from keelfs.metaserver.changelog.segments import Trimmed
from keelfs.metaserver.errors import AdminError
from keelfs.metaserver.leader.leadership import Leadership
from keelfs.metaserver.limits.owners import owner_of
from keelfs.metaserver.mirror.chained_feed import ChainedFeed
from keelfs.metaserver.resources import ServerResources
from keelfs.protocol import wire
from keelfs.protos import changelog_pb2, changelog_pb2_grpc

#: The number of concurrent streams is limited, because each one takes time on the event loop when there are many changes.
READERS_MAX: Final = 64
READERS_RESERVED: Final = 16  # how many of these streams are reserved for mirrors and administrators
HEARTBEAT_S: Final = 1.0
GATHER_S: Final = 0.02
#: A Watch message is normally sent at the end of an entry, once it has reached _MESSAGE_BYTES. At _MESSAGE_BYTES_MAX it is sent
#: even in the middle of an entry: by default, gRPC clients refuse messages above 4 MiB, so a reader could never get past that
#: entry.
_MESSAGE_BYTES: Final = 64 << 10
_MESSAGE_BYTES_MAX: Final = 2 << 20

#: A tenant's name and the directory of its token; None for a mirror or an administrator.
_Reader = tuple[str, bytes] | None


class ChangelogService(AdminPortService, changelog_pb2_grpc.ChangelogServicer):
    """Implements protos/changelog.proto. `changelog` is None if the changelog is disabled."""

    def __init__(self, resources: ServerResources, leadership: Leadership, changelog: Changelog | None) -> None:
        super().__init__(resources, leadership)
        self._changelog = changelog
        self._readers: list[_Reader] = []
        self._closed = False

    def close(self) -> None:
        """End the streams, because the server stops."""
        self._closed = True
        if self._changelog is not None:
            self._changelog.close()

    @answering
    async def Stat(self, request: changelog_pb2.StatRequest, context: object) -> changelog_pb2.StatReply:
        log = self._log()
        return changelog_pb2.StatReply(
            first=log.first,
            last=log.last.index,
            index_applied=self._txn.index_applied,
            bytes=log.size,
            bytes_max=log.bytes_max,
            keep_ms=int(log.keep_s * 1000),
            first_ns=self._resources.time.shown_ns(log.first_ns),
            now_ns=machine.last_time(self._txn),
            readers=len(self._readers),
        )

    @answering
    async def Sync(self, request: changelog_pb2.SyncRequest, call: Call) -> changelog_pb2.SyncReply:
        # Without a volume, `_collect_journals` does not wait for grace periods, so wait for them here.
        if not request.volume and call.tenant is None:
            leases = self._leader_state().leases
            while awaited := leases.any_grace():
                await leases.await_recalls(awaited)
                leases = self._leader_state().leases
        await self._collect_journals(request.volume, call)
        # Check the grant before the lookup, so that a tenant without one does not learn whether the volume exists.
        call.tops(request.volume)
        if request.volume:
            self._find(request.volume)
        return changelog_pb2.SyncReply()

    @streaming
    async def Follow(self, request: changelog_pb2.FollowRequest, context: object) -> AsyncGenerator[changelog_pb2.Batch, None]:
        if request.source_cluster:
            async for batch in self._source_records(request):
                yield batch
            return
        if request.digest and request.after > self._txn.index_applied:
            await self._read_barrier()  # this node may be behind
            if request.after > self._txn.index_applied:
                problem = f"the reader's record {request.after} is beyond the log of this cluster"
                raise AdminError(errno.EBADMSG, "other-history", f"{problem}, which was restored or is a different cluster")
        async for piece in self._pieces(request.after, request.digest):
            batch = changelog_pb2.Batch(index_applied=self._txn.index_applied, now_ns=machine.last_time(self._txn))
            if piece is not None:
                batch.records, batch.deflated, batch.size = piece.records, piece.deflated, piece.size
                batch.first, batch.last = piece.first, piece.last.index
            yield batch

    async def _source_records(self, request: changelog_pb2.FollowRequest) -> AsyncGenerator[changelog_pb2.Batch, None]:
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
            yield batch

    @streaming
    async def Watch(self, request: changelog_pb2.WatchRequest, call: Call) -> AsyncGenerator[changelog_pb2.Changes, None]:
        log = self._log()
        if request.once or request.from_now or requested_path(request):
            # Catch up, so that this node has the changes that the reader's preceding Sync call has collected at the leader.
            await self._read_barrier()
        change_filter = await self._filter_for(request) if call.tenant is None else _tenant_filter(call.tenant, request)
        if change_filter.volume and (position := mirror.find(self._txn)) is not None:
            text = f"a mirror's changelog does not show the changes of a volume; watch its source at {position.source}"
            raise AdminError(errno.EOPNOTSUPP, "mirror", text)
        await self._require_own_position(request, change_filter.volume, log)
        describer = Describer(self._txn, log.history, PastPaths(self._txn, log.history, call.entries_max), change_filter)
        after, digest = (log.last.index, log.last.digest) if request.from_now else (request.after, request.digest)
        yield self._changes([], after, digest)  # tells the reader the position from which it gets every change
        until = min(request.until or log.last.index, log.last.index) if request.once else None
        if until is not None and after >= until:
            return
        reader = None if call.tenant is None else (call.caller.name, owner_of(call.caller).place)
        has_gap = False
        async for piece in self._pieces(after, digest, reader):
            if call.tenant is not None and call.tenant.wider:
                # The caller has a token. This check raises once the token's directory is no longer reachable, which ends the
                # stream, as it would for a mount.
                call.tops(request.volume)
            if piece is None:
                yield self._changes([], after, digest)
                continue
            changes: list[changelog_pb2.Change] = []
            size = 0
            async for record in paced(piece.decode().records):
                if until is not None and record.index > until:
                    yield self._changes(changes, after, digest)
                    return
                async for change in describer.changes(record):
                    if size >= _MESSAGE_BYTES_MAX:
                        yield self._changes(changes, after, digest)
                        changes, size = [], 0
                    changes.append(change)
                    size += change.ByteSize()
                if describer.has_seen_mirror_period and change_filter.volume and not has_gap:
                    yield self._changes(changes, after, digest, has_gap=request.once)
                    changes, size, has_gap = [], 0, True
                    if not request.once:
                        text = f"after position {after} this cluster was a mirror, so its changelog lacks the volume's changes"
                        advice = "compare the tree itself, and watch the site that owns the data now, without a position"
                        raise AdminError(errno.ERANGE, "mirror", f"{text}; {advice}")
                after, digest = record.index, record.digest
                if size >= _MESSAGE_BYTES:
                    yield self._changes(changes, after, digest)
                    changes, size = [], 0
            yield self._changes(changes, after, digest)
            if until is not None and after >= until:
                return

    async def _require_own_position(self, request: changelog_pb2.WatchRequest, volume: int, log: Changelog) -> None:
        """Refuse a changelog position that dates from before the volume moved to this Raft group.

        Such a position is detected only if its index is before the move or beyond this group's changelog.
        """
        since = moves.find(self._txn, volume).since
        if request.from_now or not since:
            return
        await self._read_barrier()
        if request.after > log.last.index or (request.after < since and not request.once):
            problem = f"the volume has moved to this Raft group at position {since}"
            advice = "compare the tree itself, and watch without a position"
            raise AdminError(errno.ERANGE, "moved", f"{problem}, and the other group's positions are not valid; {advice}")

    def _log(self) -> Changelog:
        if self._changelog is None:
            raise AdminError(errno.EOPNOTSUPP, "no-changelog", "this node keeps no changelog (--changelog-size 0)")
        return self._changelog

    def _changes(
        self, changes: list[changelog_pb2.Change], index: int, digest: bytes, *, has_gap: bool = False
    ) -> changelog_pb2.Changes:
        return changelog_pb2.Changes(
            changes=changes, index=index, digest=digest, now_ns=machine.last_time(self._txn), has_gap=has_gap
        )

    async def _filter_for(self, request: changelog_pb2.WatchRequest) -> ChangeFilter:
        """The filter for a request. Raises AdminError, FsError, ReplicationError."""
        if not request.volume:
            if requested_path(request):
                raise AdminError(errno.EINVAL, "no-volume", "a path needs a volume")
            return ChangeFilter(effective_only=request.effective_only)
        try:
            volume = self._find(request.volume)
        except AdminError:
            await self._read_barrier()  # a node that has just started may not have applied the volume's creation yet
            volume = self._find(request.volume)
        path = requested_path(request).strip(b"/")
        if len(path) > wire.PATH_BYTES_MAX:
            raise AdminError(errno.ENAMETOOLONG, "bad-path", f"the path is longer than {wire.PATH_BYTES_MAX} bytes")
        below = reads.at_path(self._txn, volume.root, path).ino if path else 0
        return ChangeFilter(volume.id, below, request.effective_only)

    async def _pieces(self, after: int, digest: bytes, reader: _Reader = None) -> AsyncGenerator[RecordBatch | None, None]:
        """Yield the records after index `after` indefinitely, and None as a heartbeat while idle. Raises AdminError."""
        log = self._log()
        limit, count = READERS_MAX - (READERS_RESERVED if reader else 0), len(self._readers)
        if count >= limit or (reader and not leaves_reserve(self._readers.count(reader), limit - count, reserve_of(limit))):
            raise AdminError(errno.EAGAIN, "too-many-readers", f"{count} readers follow this node; ask another one")
        self._readers.append(reader)
        try:
            while not self._closed:
                piece = await _read(log, after, digest)
                if piece is None:
                    await log.wait_for_record(after, HEARTBEAT_S)
                    if log.last.index <= after:
                        yield None
                    else:
                        await log.gather(after, GATHER_S)
                    continue
                yield piece
                after, digest = piece.last
            raise AdminError(errno.EAGAIN, "stopping", "the server is stopping; continue at another node")
        finally:
            self._readers.remove(reader)


def _tenant_filter(tenant: Tenant, request: changelog_pb2.WatchRequest) -> ChangeFilter:
    """The filter for a caller with mount grants. Raises Denied, FsError."""
    below, scope = tenant.find(request.volume, requested_path(request))
    if scope.limits_users and not (below.is_dir and scope.subtree.owns(below)):
        raise Denied("users may watch only their own directories, because the changelog ignores permissions; name one of yours")
    return ChangeFilter(below.volume, below.ino, request.effective_only, scope)


async def _read(log: Changelog, after: int, digest: bytes) -> RecordBatch | None:
    try:
        return await log.read(after, digest)
    except Trimmed as error:
        raise AdminError(errno.ERANGE, "trimmed", str(error), (("keelfs-first", str(error.first)),)) from error
    except OtherHistory as error:
        raise AdminError(errno.EBADMSG, "other-history", str(error)) from error
    except Damaged as error:
        raise AdminError(errno.EBADMSG, "damaged", f"{error}; another node may have them") from error
