"""The data path's interface to the metadata service: requests about slices, and nothing else.

A commit too large for one request is sent as several, in order, without waiting in between. The service applies a session's
changes in the order of arrival, so later slices overwrite earlier ones correctly. Each request is applied exactly once. Extents
of one slice are never split between two requests, and neither is a commit of appended data.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Awaitable, Iterator, Sequence
from itertools import groupby
from operator import attrgetter
from typing import Final, Protocol

from keelfs.base.errors import FsError, Refusal
from keelfs.client.attr import Attr
from keelfs.client.session.meta_client import MetaClient
from keelfs.client.session.write_classes import WriteClasses
from keelfs.objects.slices import ZEROS, ChunkMap, SliceExtent, SliceToCommit
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.url_limits import is_checkable

#: The most slices and inline bytes in one commit request. Both are within the servers' limits.
COMMIT_SLICES_MAX: Final = 1024
COMMIT_BYTES_MAX: Final = 64 << 10


class Reservation(Protocol):
    """The part of a mount's quota reservation (files/quota_reservation.py) that commits need."""

    limited: bool

    def charge_commit(self, ino: int, length: int) -> tuple[int, int]: ...
    def sent(self, commit: pb.Request, answer: asyncio.Future[pb.Response]) -> None: ...
    def refund_commit(self, ino: int, length: int, number: int, quota_bytes: int) -> None: ...


class MetaSliceService:
    """Sends the data path's requests about slices. The methods raise FsError.

    `reservation` is the quota that commits draw on if the volume has limits. Without one, as for an import, nobody has decided
    the quota before, so a commit is refused if it does not fit. `now_ns` returns the timestamp for writes.
    `unanswered_appends` has, by inode, the commit of appended data that is waiting for its answer.
    """

    def __init__(self, client: MetaClient, reservation: Reservation | None = None) -> None:
        self.now_ns = client.time.now_ns
        self.write_classes = WriteClasses(client)
        self.unanswered_appends: dict[int, pb.Request] = {}
        self._client = client
        self._reservation = reservation

    async def new_slice_id(self, *, checkable: bool = False) -> int:
        """Return a number never used before. It comes from a range allocated in advance, so this seldom waits."""
        return await self._client.slice_ids.next(checkable=checkable)

    def settled(self, slice_id: int) -> None:
        """Record that a slice is committed, or never will be. Call this once for each number, when that is certain."""
        self._client.slice_ids.settled(slice_id)

    def write_back_bytes(self, ino: int) -> int:
        """Return how many bytes at the start of the file may be committed without being uploaded first.

        Such a commit has `spills` set and carries its data, which is uploaded in the background (lease/packer.py).
        """
        return self._client.write_back_bytes(ino)

    async def drained(self) -> None:
        """Wait until the data of all commits with `spills` is stored."""
        drained = self._client.drained()
        if drained is not None:
            await drained

    async def commit(
        self,
        ino: int,
        slices: Sequence[SliceToCommit],
        mtime_ns: int,
        kill_priv: bool,
        *,
        append: bool = False,
        spills: bool = False,
        dated: bool = False,
        writers: tuple[int, ...] = (),
    ) -> Attr:
        """Add the slices to the file, durably and in this order. Their objects must be durable already.

        With `append`, the first slice is placed at the end of the file, and the others keep their distance from it. With
        `dated`, the mtime may be in the future. `writers` are the users whose data this is.

        After a Refusal no slice is committed; after any other error the outcome is unknown. A Refusal with EOPNOTSUPP means
        that the data cannot be inline.
        """
        parts = [slices] if spills or len(slices) == 1 else list(_parts(slices))
        writers = self._client.attachment.writers_to_name(writers)
        requests = [_commit_request(ino, part, mtime_ns, kill_priv, append, spills, dated, writers) for part in parts]
        if append:
            return await self._commit_append(ino, requests)
        if len(requests) == 1:
            return Attr((await self._send(requests[0])).attr)
        in_flight = [self._send(request) for request in requests]
        answers: list[pb.Response | FsError] = []
        # Await the parts one by one. With gather(), the caller of a later change would get its answer before this caller does.
        for pending in in_flight:
            try:
                answers.append(await pending)
            except FsError as error:
                answers.append(error)
        failures = [answer for answer in answers if isinstance(answer, FsError)]
        if failures:
            first = failures[0]
            # A Refusal promises that nothing was committed, so raise one only if every part was refused.
            if isinstance(first, Refusal) and len(failures) < len(answers):
                raise FsError(first.errno, first.detail)
            raise next((failure for failure in failures if not isinstance(failure, Refusal)), first)
        last = answers[-1]
        assert isinstance(last, pb.Response)
        return Attr(last.attr)

    async def _commit_append(self, ino: int, requests: Sequence[pb.Request]) -> Attr:
        """Send a commit of appended data, and list it in `unanswered_appends` meanwhile."""
        if len(requests) > 1:  # another mount's append could land between the parts
            raise Refusal(errno.EOPNOTSUPP, "the appended data is too much to be inline in one request")
        self.unanswered_appends[ino] = requests[0]
        try:
            return Attr((await self._send(requests[0])).attr)
        finally:
            del self.unanswered_appends[ino]

    async def ask_about(self, append: pb.Request) -> tuple[Attr, bool]:
        """Return a file's attributes, and whether they include this unanswered append, which was applied locally or sent."""
        while True:
            # Under a lease the append has been applied here, and no answer to a read lacks such a change.
            seq = 0 if append.at_ns else append.seq
            query = pb.GetAttr(ino=append.commit_slices.ino, unanswered_seq=seq)
            response = await self._client.read(pb.Request(getattr=query))
            if not seq or response.applied:
                return Attr(response.attr), True
            if seq == append.seq:  # otherwise the journal has sent the append again, under a new seq
                return Attr(response.attr), False

    def commit_here(
        self, ino: int, data: bytes, mtime_ns: int, kill_priv: bool, spills: bool, dated: bool, writers: tuple[int, ...]
    ) -> tuple[Attr, list[SliceToCommit]] | None:
        """Commit the first bytes of a file inline, if a lease allows that without waiting.

        Return the new attributes and the committed slices, or None if nothing was committed.
        """
        number = self._client.slice_ids.take()
        if number is None:
            return None
        slices = [SliceToCommit(0, 0, number, len(data), 0, len(data), data, b"")]
        writers = self._client.attachment.writers_to_name(writers)
        request = _commit_request(ino, slices, mtime_ns, kill_priv, False, spills, dated, writers)
        change, reservation = request.commit_slices, self._reservation
        if reservation is not None and reservation.limited:
            change.pool, change.reserved_bytes = reservation.charge_commit(ino, len(data))
        response = self._client.commit_here(request)
        self.settled(number)
        if response is not None:
            return Attr(response.attr), slices
        if reservation is not None and reservation.limited:
            reservation.refund_commit(ino, len(data), change.pool, change.reserved_bytes)
        return None

    def _send(self, request: pb.Request) -> Awaitable[pb.Response]:
        """Send one part of a commit. The request is queued before this returns, so that the parts keep their order."""
        request.accepted = self._reservation is not None
        if self._reservation is None or not self._reservation.limited:
            return self._client.change(request)
        ino, length = request.commit_slices.ino, committed_bytes(request)
        pool, quota_bytes = self._reservation.charge_commit(ino, length)
        if quota_bytes:
            request.commit_slices.pool, request.commit_slices.reserved_bytes = pool, quota_bytes
        answer = self._client.change(request)
        if quota_bytes:
            self._reservation.sent(request, answer)
        return _refund_on_failure(answer, self._reservation, ino, length, pool, quota_bytes)

    async def read(self, ino: int, first_chunk: int, chunks: int) -> tuple[Attr, dict[int, ChunkMap]]:
        """Return the file's attributes, and the maps of `chunks` (1..64) chunks from `first_chunk` on.

        Chunks without data are omitted.
        """
        maps: dict[int, ChunkMap] = {}
        attr: Attr | None = None
        chunk, end = first_chunk, first_chunk + chunks
        while chunk < end:
            request = pb.Request(read_slices=pb.ReadSlices(ino=ino, first_chunk=chunk, chunks=end - chunk))
            response = await self._client.read(request)
            fresh = Attr(response.attr)
            if attr is not None and fresh.fields.data_version != attr.fields.data_version:
                maps, chunk = {}, first_chunk  # the file has changed, so start over rather than mix two versions
            else:
                maps |= chunk_maps(response)
                chunk += max(response.chunk_count, 1)
            attr = fresh
        assert attr is not None
        return attr, maps

    async def read_with_owners(self, ino: int, chunk: int) -> ChunkMap:
        """Return the map of one chunk, with its slices' storage classes and the reference counts of its shared slices."""
        response = await self._client.read(
            pb.Request(read_slices=pb.ReadSlices(ino=ino, first_chunk=chunk, chunks=1, owners=True))
        )
        chunk_map = chunk_maps(response).get(chunk, ChunkMap((), {}))
        return chunk_map._replace(owners=dict(response.owners), classes=dict(response.classes))

    async def digests(self, ino: int, chunk: int, slice_id: int) -> dict[int, bytes]:
        """Return the digests of a slice and of nearby slices, by slice (see meta.proto's ReadDigests).

        The value is empty for a slice without digests.
        """
        query = pb.ReadDigests(ino=ino, chunk=chunk, slice=slice_id)
        return dict((await self._client.read(pb.Request(read_digests=query))).digests)

    async def repack(
        self, slice_id: int, digests: bytes, sources: Sequence[SliceExtent], chunks: Sequence[tuple[int, int]]
    ) -> int:
        """Point `chunks` (inode, index) at a new, durable slice that concatenates `sources` (see meta.proto's Repack).

        Return the number of changed chunks. Raises a Refusal with ENOENT if no chunk has changed.
        """
        op = pb.Repack(
            slice=slice_id, digests=digests, inodes=[ino for ino, _ in chunks], chunks=[index for _, index in chunks]
        )
        for source in sources:
            op.copies.add(slice=source.slice, off=source.off, len=source.length, to=op.size)
            op.size += source.length
        return (await self._client.change(pb.Request(repack=op))).affected

    async def compact(
        self,
        ino: int,
        chunk: int,
        slice_id: int,
        ranges: Sequence[tuple[int, int]],
        digest: bytes,
        digests: bytes,
        *,
        fills: bool = False,
    ) -> int:
        """Replace ranges of a chunk with a new slice whose objects are durable (see meta.proto's CompactChunk).

        Return the decrease in the number of extents. Raises a Refusal with EAGAIN if the chunk has changed meanwhile.
        """
        op = pb.CompactChunk(ino=ino, chunk=chunk, slice=slice_id, digest=digest, digests=digests, fills=fills)
        op.pos.extend([pos for pos, _ in ranges])
        op.len.extend([length for _, length in ranges])
        if is_checkable(slice_id):
            check = pb.CheckCopy(ino=ino, chunk=chunk, slice=slice_id, pos=op.pos, len=op.len, digest=digest)
            op.proof = (await self._client.read(pb.Request(check_copy=check))).proof
        return (await self._client.change(pb.Request(compact_chunk=op))).affected

    async def next_chunk(self, ino: int, chunk: int) -> int:
        """Return the first chunk from `chunk` on that may hold written data, or a chunk beyond the end of the file."""
        request = pb.Request(read_slices=pb.ReadSlices(ino=ino, first_chunk=chunk, chunks=1))
        response = await self._client.read(request)
        has_bytes = any(extent.slice != ZEROS for extent in response.extents)
        return chunk if has_bytes else chunk + max(response.chunk_count, 1)


def committed_bytes(commit: pb.Request) -> int:
    """Return how many bytes of the file a commit writes."""
    return sum(piece.len for piece in commit.commit_slices.slices)


def _commit_request(
    ino: int,
    part: Sequence[SliceToCommit],
    mtime_ns: int,
    kill_priv: bool,
    append: bool,
    spills: bool,
    dated: bool,
    writers: tuple[int, ...],
) -> pb.Request:
    request = pb.Request(writers=writers)
    change = request.commit_slices  # filled in place: each nested constructor would copy the data again
    change.ino, change.mtime_ns, change.kill_priv, change.append, change.spills = ino, mtime_ns, kill_priv, append, spills
    if dated:
        change.dated = True
    add = change.slices.add
    for piece in part:
        new_slice = add(
            chunk=piece.chunk,
            pos=piece.pos,
            slice=piece.slice,
            size=piece.size,
            off=piece.off,
            len=piece.length,
            data=piece.data,
        )
        if piece.digests:
            new_slice.digests, new_slice.storage_class = piece.digests, piece.storage_class
    return request


async def _refund_on_failure(
    answer: asyncio.Future[pb.Response], reservation: Reservation, ino: int, length: int, pool: int, quota_bytes: int
) -> pb.Response:
    """Wait for the answer to a commit. If it failed, the file gets its quota back."""
    try:
        return await answer
    except FsError:
        reservation.refund_commit(ino, length, pool, quota_bytes)
        raise


def _extent(sent: pb.Extent) -> SliceExtent:
    return SliceExtent(sent.pos, sent.len, sent.slice, sent.off, sent.size, sent.inline, sent.digests, sent.first_block)


def first_map(response: pb.Response) -> ChunkMap:
    """Like `chunk_maps`, for a response about chunk 0 alone."""
    inline = response.inline_data
    return ChunkMap(tuple(map(_extent, response.extents)), {piece.slice: piece.data for piece in inline} if inline else {})


def chunk_maps(response: pb.Response) -> dict[int, ChunkMap]:
    """Extents and inline data from a response to ReadSlices or Open, by chunk."""
    inline = {piece.slice: piece.data for piece in response.inline_data}
    extents: dict[int, list[SliceExtent]] = {}
    contents: dict[int, dict[int, bytes]] = {}
    for extent in response.extents:
        chunk, slice_id = extent.chunk, extent.slice
        extents.setdefault(chunk, []).append(_extent(extent))
        if extent.inline and slice_id in inline:
            contents.setdefault(chunk, {})[slice_id] = inline[slice_id]
    return {chunk: ChunkMap(tuple(chunk_extents), contents.get(chunk, {})) for chunk, chunk_extents in extents.items()}


def _parts(slices: Sequence[SliceToCommit]) -> Iterator[list[SliceToCommit]]:
    """Split slices into one or more parts that each fit into a request. Adjacent pieces of the same slice stay together."""
    part: list[SliceToCommit] = []
    size = 0
    for _, group in groupby(slices, key=attrgetter("slice")):
        pieces = list(group)
        inline_bytes = sum(len(piece.data) for piece in pieces)
        if part and (len(part) + len(pieces) > COMMIT_SLICES_MAX or size + inline_bytes > COMMIT_BYTES_MAX):
            yield part
            part, size = [], 0
        part += pieces
        size += inline_bytes
    yield part
