"""The data path's interface to the metadata service: requests about slices, and nothing else.

A commit too large for one request is sent as several, in order, without waiting in between. The service applies a session's
changes in the order of arrival, so later slices overwrite earlier ones correctly. Each request is applied exactly once. Extents
of one slice are never split between two requests.
"""

from __future__ import annotations

import asyncio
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

#: Within the servers' limits for one request.
COMMIT_SLICES_MAX: Final = 1024
COMMIT_BYTES_MAX: Final = 64 << 10


class Reservation(Protocol):
    """The quota that a mount has reserved (files/quota_reservation.py), as commits use it."""

    limited: bool

    def leaves(self, ino: int, length: int) -> tuple[int, int]: ...
    def sent(self, commit: pb.Request, answer: asyncio.Future[pb.Response]) -> None: ...
    def came_back(self, ino: int, length: int, number: int, quota_bytes: int) -> None: ...


class MetaSliceService:
    """Errors are FsError. `reservation`: the quota that commits draw on if there are limits. `now_ns` dates writes."""

    def __init__(self, client: MetaClient, reservation: Reservation | None = None) -> None:
        self.now_ns = client.time.now_ns
        self.write_classes = WriteClasses(client)
        self._client = client
        self._reservation = reservation

    async def new_slice_id(self, *, checkable: bool = False) -> int:
        """Return a number never used before. It comes from a range allocated in advance, so this seldom waits."""
        return await self._client.slice_ids.next(checkable=checkable)

    def settled(self, slice_id: int) -> None:
        """Record that a slice is committed, or never will be. Call this once for each number, when that is certain."""
        self._client.slice_ids.settled(slice_id)

    def write_back_bytes(self, ino: int) -> int:
        """The length of the file's beginning whose data may be committed with `spills`, without an upload first."""
        return self._client.write_back_bytes(ino)

    async def drained(self) -> None:
        """Return when the data of all such commits is stored."""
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
    ) -> Attr:
        """Add the slices to the file, durably and in this order. Their objects must be durable already. `append`: the first one
        is placed at the end of the file, and the others keep their distance to it. `dated`: the mtime may be in the future.
        After a Refusal none of them is committed; after any other error the outcome is unknown. Refusal with EOPNOTSUPP: the
        data cannot be inline."""
        if spills or len(slices) == 1:
            return Attr((await self._send(ino, slices, mtime_ns, kill_priv, append, spills, dated)).attr)
        sent = [self._send(ino, part, mtime_ns, kill_priv, append, spills, dated) for part in _parts(slices)]
        answers: list[pb.Response | FsError] = []
        for one in sent:  # in turn: gather() would report the last answer only after the caller of a later change got its own
            try:
                answers.append(await one)
            except FsError as error:
                answers.append(error)
        failures = [answer for answer in answers if isinstance(answer, FsError)]
        if failures:
            first = failures[0]
            if isinstance(first, Refusal) and len(failures) < len(answers):
                raise FsError(first.errno, first.detail)
            raise next((one for one in failures if not isinstance(one, Refusal)), first)
        last = answers[-1]
        assert isinstance(last, pb.Response)
        return Attr(last.attr)

    def commit_here(
        self, ino: int, data: bytes, mtime_ns: int, kill_priv: bool, spills: bool, dated: bool
    ) -> tuple[Attr, list[SliceToCommit]] | None:
        """Commit the first bytes of a file inline, if a lease allows that without waiting. None: nothing has changed."""
        number = self._client.slice_ids.take()
        if number is None:
            return None
        slices = [SliceToCommit(0, 0, number, len(data), 0, len(data), data, b"")]
        request = _commit(ino, slices, mtime_ns, kill_priv, False, spills, dated)
        change, reservation = request.commit_slices, self._reservation
        if reservation is not None and reservation.limited:
            change.pool, change.reserved_bytes = reservation.leaves(ino, len(data))
        response = self._client.commit_here(request)
        self.settled(number)
        if response is not None:
            return Attr(response.attr), slices
        if reservation is not None and reservation.limited:
            reservation.came_back(ino, len(data), change.pool, change.reserved_bytes)
        return None

    def _send(
        self, ino: int, part: Sequence[SliceToCommit], mtime_ns: int, kill_priv: bool, append: bool, spills: bool, dated: bool
    ) -> Awaitable[pb.Response]:
        """Send a part. It is queued before this returns, so that parts keep their order."""
        request = _commit(ino, part, mtime_ns, kill_priv, append, spills, dated)
        if self._reservation is None or not self._reservation.limited:
            return self._client.change(request)
        length = sum(one.length for one in part)
        pool, quota_bytes = self._reservation.leaves(ino, length)
        if quota_bytes:
            request.commit_slices.pool, request.commit_slices.reserved_bytes = pool, quota_bytes
        answer = self._client.change(request)
        if quota_bytes:
            self._reservation.sent(request, answer)
        return _covered(answer, self._reservation, ino, length, pool, quota_bytes)

    async def read(self, ino: int, first_chunk: int, chunks: int) -> tuple[Attr, dict[int, ChunkMap]]:
        """The maps of `chunks` (1..64) chunks from `first_chunk`. A chunk without data is absent."""
        found: dict[int, ChunkMap] = {}
        attr: Attr | None = None
        at, end = first_chunk, first_chunk + chunks
        while at < end:
            request = pb.Request(read_slices=pb.ReadSlices(ino=ino, first_chunk=at, chunks=end - at))
            response = await self._client.read(request)
            fresh = Attr(response.attr)
            if attr is not None and fresh.fields.data_version != attr.fields.data_version:
                found, at = {}, first_chunk  # the file changed between two parts of the answer
            else:
                found |= chunk_maps(response)
                at += max(response.chunk_count, 1)
            attr = fresh
        assert attr is not None
        return attr, found

    async def read_with_owners(self, ino: int, chunk: int) -> ChunkMap:
        """The map of one chunk, with the number of owners of its shared slices, and the classes of its slices."""
        response = await self._client.read(
            pb.Request(read_slices=pb.ReadSlices(ino=ino, first_chunk=chunk, chunks=1, owners=True))
        )
        found = chunk_maps(response).get(chunk, ChunkMap((), {}))
        return found._replace(owners=dict(response.owners), classes=dict(response.classes))

    async def digests(self, ino: int, chunk: int, slice_id: int) -> dict[int, bytes]:
        """The digests of a slice and of others near it, empty for those without; see meta.proto's ReadDigests."""
        wanted = pb.ReadDigests(ino=ino, chunk=chunk, slice=slice_id)
        return dict((await self._client.read(pb.Request(read_digests=wanted))).digests)

    async def repack(
        self, slice_id: int, digests: bytes, sources: Sequence[SliceExtent], chunks: Sequence[tuple[int, int]]
    ) -> int:
        """Point `chunks` (inode, index) at a new, durable slice that holds the bytes of `sources` one after the other; see
        meta.proto's Repack. Returns how many chunks changed. Refusal with ENOENT: none."""
        op = pb.Repack(slice=slice_id, digests=digests, inodes=[ino for ino, _ in chunks], chunks=[at for _, at in chunks])
        for one in sources:
            op.copies.add(slice=one.slice, off=one.off, len=one.length, to=op.size)
            op.size += one.length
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
        """Replace ranges of a chunk with a new slice whose objects are durable; see meta.proto's CompactChunk. Returns by how
        many the extents decreased. Refusal with EAGAIN: the chunk has changed."""
        op = pb.CompactChunk(ino=ino, chunk=chunk, slice=slice_id, digest=digest, digests=digests, fills=fills)
        op.pos.extend([pos for pos, _ in ranges])
        op.len.extend([length for _, length in ranges])
        if is_checkable(slice_id):
            check = pb.CheckCopy(ino=ino, chunk=chunk, slice=slice_id, pos=op.pos, len=op.len, digest=digest)
            op.proof = (await self._client.read(pb.Request(check_copy=check))).proof
        return (await self._client.change(pb.Request(compact_chunk=op))).affected

    async def next_chunk(self, ino: int, chunk: int) -> int:
        """The first chunk from `chunk` on that may hold written data, or one beyond the end of the file."""
        request = pb.Request(read_slices=pb.ReadSlices(ino=ino, first_chunk=chunk, chunks=1))
        response = await self._client.read(request)
        has_bytes = any(one.slice != ZEROS for one in response.extents)
        return chunk if has_bytes else chunk + max(response.chunk_count, 1)


def _commit(
    ino: int, part: Sequence[SliceToCommit], mtime_ns: int, kill_priv: bool, append: bool, spills: bool, dated: bool
) -> pb.Request:
    request = pb.Request()
    change = request.commit_slices  # filled in place: each nested constructor would copy the data again
    change.ino, change.mtime_ns, change.kill_priv, change.append, change.spills = ino, mtime_ns, kill_priv, append, spills
    if dated:
        change.dated = True
    add = change.slices.add
    for one in part:
        new = add(chunk=one.chunk, pos=one.pos, slice=one.slice, size=one.size, off=one.off, len=one.length, data=one.data)
        if one.digests:
            new.digests, new.storage_class = one.digests, one.storage_class
    return request


async def _covered(
    sent: asyncio.Future[pb.Response], cover: Reservation, ino: int, length: int, pool: int, quota_bytes: int
) -> pb.Response:
    """Wait for the answer to a commit. If it failed, the file gets its quota back."""
    try:
        return await sent
    except FsError:
        cover.came_back(ino, length, pool, quota_bytes)
        raise


def first_map(response: pb.Response) -> ChunkMap:
    """Like `chunk_maps`, for a response about chunk 0 alone."""
    extents = [SliceExtent(one.pos, one.len, one.slice, one.off, one.size, one.inline) for one in response.extents]
    inline = response.inline_data
    return ChunkMap(tuple(extents), {one.slice: one.data for one in inline} if inline else {})


def chunk_maps(response: pb.Response) -> dict[int, ChunkMap]:
    """Extents and inline data from a response to ReadSlices or Open, by chunk."""
    inline = {one.slice: one.data for one in response.inline_data}
    extents: dict[int, list[SliceExtent]] = {}
    contents: dict[int, dict[int, bytes]] = {}
    for one in response.extents:
        chunk, slice_id = one.chunk, one.slice
        extents.setdefault(chunk, []).append(SliceExtent(one.pos, one.len, slice_id, one.off, one.size, one.inline))
        if one.inline and slice_id in inline:
            contents.setdefault(chunk, {})[slice_id] = inline[slice_id]
    return {chunk: ChunkMap(tuple(found), contents.get(chunk, {})) for chunk, found in extents.items()}


def _parts(slices: Sequence[SliceToCommit]) -> Iterator[list[SliceToCommit]]:
    """Divide slices into parts within the limits, at least one. Neighbours that share a slice stay together."""
    part: list[SliceToCommit] = []
    size = 0
    for _, group in groupby(slices, key=attrgetter("slice")):
        together = list(group)
        more = sum(len(one.data) for one in together)
        if part and (len(part) + len(together) > COMMIT_SLICES_MAX or size + more > COMMIT_BYTES_MAX):
            yield part
            part, size = [], 0
        part += together
        size += more
    yield part
