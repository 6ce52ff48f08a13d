"""Answers the requests with which a mount reaches objects without keys.

Rules
 - A request names a byte of a file, or a slice that is allocated to the session. The server derives the object's name.
 - A confined session gets no URL for a block with bytes that it may not read (readable.py). The server reads its part for it.
 - A request may wait for keys or for the store, so each has a task. A session has at most REQUESTS_MAX of them.
 - The threads of a store serve their queue in order. So an identity and its tokens get only RUNNING_MAX places in it.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any, Final
from weakref import WeakValueDictionary

from keelfs.base.tasks import BackgroundTasks
from keelfs.core import footprint, reads
from keelfs.core.cluster import mirror
from keelfs.core.context import gone
from keelfs.core.data import extents, slice_allocations, slices
from keelfs.core.data.slice_uses import SliceUse
from keelfs.core.entry import CompactChunk
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.lifecycle import new_data
from keelfs.core.model import CHUNK_BYTES, ZEROS, Extent, Volume
from keelfs.core.ops import compact_chunk
from keelfs.core.settings import block_bytes_of
from keelfs.core.tree import contents
from keelfs.core.txn import ReadTxn
from keelfs.metaserver import buckets, settings
from keelfs.metaserver.buckets import Block, VolumeObjects
from keelfs.metaserver.data import readable
from keelfs.metaserver.data.copy_check import CopyCheck
from keelfs.metaserver.resources import ServerResources
from keelfs.metaserver.session.endings import broken
from keelfs.metaserver.session.streams import Stream, StreamBudget
from keelfs.protocol import wire
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.url_limits import BLOCKS_MAX, READ_BYTES_MAX, REQUESTS_MAX, is_checkable

#: What a request is charged to its identity's share: about the time to sign a full answer.
_REQUEST_S: Final = 0.0005
#: Requests of one kind for one volume: of an identity, of its tokens for one directory, and of one token.
RUNNING_MAX: Final = (32, 16, 16)
_TASK_BYTES: Final = 2048


class ObjectRequests:
    """Answers the mounts' requests about objects, during one leadership."""

    def __init__(self, resources: ServerResources, txn: ReadTxn) -> None:
        self._resources = resources
        self._txn = txn
        self._tasks = BackgroundTasks()
        self._under_way: Counter[int] = Counter()  # by session
        self._places: WeakValueDictionary[tuple[StreamBudget, int, str], asyncio.Semaphore] = WeakValueDictionary()

    def begin(self, stream: Stream, request: pb.Request, damaged: Callable[[str, CorruptState], FsError]) -> None:
        """Answer a request of ANSWERS soon. Raises FsError."""
        if self._under_way[stream.session] >= REQUESTS_MAX:
            raise FsError(errno.EAGAIN, f"the session has {REQUESTS_MAX} requests for objects under way")
        self._under_way[stream.session] += 1
        raw = request.SerializeToString()  # it waits encoded
        stream.lane.suspend(_TASK_BYTES + len(raw))
        self._tasks.start(self._answer(stream, request.id, request.WhichOneof("op") or "", raw, damaged))

    def end(self) -> None:
        self._tasks.cancel()

    def objects(self, number: int) -> VolumeObjects:
        """The objects of a volume. Raises FsError unless it uses presigned URLs."""
        volume = reads.volume(self._txn, number)
        if not settings.is_presigned(volume.settings_json):
            raise FsError(errno.ENODEV, f"mounts of volume {volume.name} use their own keys: its data access is direct")
        return self._objects_of(volume)

    def _objects_of(self, volume: Volume) -> VolumeObjects:
        cluster = mirror.owner_of(self._txn, volume.id, self._resources.cluster_id())
        stores = buckets.required(self._resources.config.buckets)
        return stores.of_volume(volume.name, mirror.settings_for_mount(self._txn, volume), cluster)

    async def _run(self, stream: Stream, kind: str, raw: bytes) -> pb.Response:
        """Wait for a place and a turn, and make the answer."""
        async with contextlib.AsyncExitStack() as places:
            for budget in reversed(stream.budget.levels):
                new = asyncio.Semaphore(RUNNING_MAX[len(budget.above)])
                await places.enter_async_context(self._places.setdefault((budget, stream.volume, kind), new))
            if stream.ending is not None:
                return pb.Response()
            await stream.lane.share.turn(stream.lane.token)
            stream.lane.share.charge(_REQUEST_S)
            return await ANSWERS[kind](self, stream, getattr(wire.decode_request(raw), kind))

    async def _answer(
        self, stream: Stream, request_id: int, kind: str, raw: bytes, damaged: Callable[[str, CorruptState], FsError]
    ) -> None:
        try:
            response = await self._run(stream, kind, raw)
            if stream.ending is None:  # the grant may have been revoked meanwhile
                response.id = request_id
                stream.frame.responses.append(response)
                stream.account(response.ByteSize())
        except FsError as error:
            wire.encode_error(stream.frame, request_id, error)
        except CorruptState as damage:
            wire.encode_error(stream.frame, request_id, damaged(kind, damage))
        except wire.FrameError as error:  # encoding it again has made it longer
            stream.end(broken(str(error)))
        except Exception as error:
            self._resources.on_fatal(error)
        stream.lane.release(_TASK_BYTES + len(raw))
        self._under_way[stream.session] -= 1
        if not self._under_way[stream.session]:
            del self._under_way[stream.session]
        stream.wake()

    async def probe_store(self, stream: Stream, m: pb.ProbeStore) -> pb.Response:
        relaying = stream.guard is not None and not stream.guard.subtree.is_whole
        return pb.Response(urls=[await self.objects(stream.volume).probe(writing=m.writing, relaying=relaying)])

    async def slice_urls(self, stream: Stream, m: pb.SliceUrls) -> pb.Response:
        if slice_allocations.range_of(slice_allocations.of_session(self._txn, stream.session), m.slice) is None:
            raise FsError(errno.ESTALE, f"slice {m.slice} is not allocated to the session")
        block_bytes = self._block_bytes(stream)
        # A URL is for one length, and compressed blocks differ in length.
        is_compressed = "compression" in settings.encodings_in(reads.volume(self._txn, stream.volume).settings_json)
        count = min(BLOCKS_MAX if m.size == block_bytes and not is_compressed else 1, CHUNK_BYTES // block_bytes - m.block)
        if count < 1 or not 0 < m.size <= block_bytes:
            raise FsError(errno.EINVAL, f"a slice has no block {m.block} of {m.size} bytes")
        if m.storage_class and not new_data.is_allowed(self._txn, stream.volume, m.storage_class):
            raise FsError(errno.EACCES, "no policy of the volume names this storage class for new data")
        blocks = [Block(m.slice, m.block + ahead, m.size) for ahead in range(count)]
        objects, writing = self.objects(stream.volume), self._is_unused(stream, m.slice)
        urls = await objects.sign(blocks, writing=writing, stored_bytes=m.stored_bytes, storage_class=m.storage_class)
        return pb.Response(urls=urls)

    async def file_urls(self, stream: Stream, m: pb.FileUrls) -> pb.Response:
        blocks = await self._readable_blocks(stream, m)
        return pb.Response(urls=await self.objects(stream.volume).sign(blocks, writing=False))

    async def check_blocks(self, stream: Stream, m: pb.CheckBlocks) -> pb.Response:
        return pb.Response(readable_blocks=len(await self._readable_blocks(stream, m)))

    async def _readable_blocks(self, stream: Stream, m: pb.FileUrls | pb.CheckBlocks) -> list[Block]:
        """The consecutive blocks from `m.block` on that the session may read in full."""
        chunk, extent = self._extent(stream, m)
        guard, block_bytes = stream.guard, self._block_bytes(stream)
        used = range(extent.off, extent.off + extent.length)
        if not used.start // block_bytes <= m.block <= used[-1] // block_bytes:
            raise _stale(m)
        blocks: list[Block] = []
        for start in range(m.block * block_bytes, used.stop, block_bytes)[:BLOCKS_MAX]:
            held = range(start, min(start + block_bytes, extent.size))
            is_readable = guard is None or guard.subtree.is_whole or (held[0] in used and held[-1] in used)
            if guard is not None and not is_readable and not blocks:  # one search for a request
                is_readable = await readable.covers(guard, stream.lane.share, m.ino, chunk, m.slice, held)
            if not is_readable:
                break
            blocks.append(Block(m.slice, start // block_bytes, len(held)))
        return blocks

    async def read_block(self, stream: Stream, m: pb.ReadBlock) -> pb.Response:
        _, extent = self._extent(stream, m)
        block_bytes = self._block_bytes(stream)
        if not 0 < m.length <= min(READ_BYTES_MAX, block_bytes - m.start):
            raise FsError(errno.EINVAL, f"read 1 to {READ_BYTES_MAX} bytes of one block")
        base = m.block * block_bytes
        if not extent.off <= base + m.start <= extent.off + extent.length - m.length:
            raise _stale(m)
        block = Block(m.slice, m.block, min(block_bytes, extent.size - base))
        return pb.Response(data=await self.objects(stream.volume).read(block, m.start, m.length))

    async def check_copy(self, stream: Stream, m: pb.CheckCopy) -> pb.Response:
        """Check that a compaction's slice has the bytes that it replaces, and return a proof. Also for direct access."""
        inode, guard = footprint.find(self._txn, m.ino), stream.guard
        if inode is None or inode.volume != stream.volume or (guard is not None and not guard.may_read(inode)):
            raise gone(m.ino)
        contents.require_regular(inode)
        change = pb.CompactChunk(ino=m.ino, chunk=m.chunk, slice=m.slice, pos=m.pos, len=m.len, digest=m.digest)
        op = wire.accept(pb.Request(compact_chunk=change), "compact_chunk")
        assert isinstance(op, CompactChunk)
        slice_allocations.prepare(self._txn, stream.session, [SliceUse(m.slice)])  # or it could guess the bytes of any slice
        chunk = slices.chunk_at(self._txn, inode, m.chunk)
        compact_chunk.require_unchanged(chunk, op, *compact_chunk.require_ranges(op))  # before any use of the store
        volume = reads.volume(self._txn, stream.volume)
        # The session must have had no URL for this slice in a second store, where it could put other bytes.
        if not is_checkable(m.slice):
            raise FsError(errno.EPERM, f"slice {m.slice} has no number for a checked copy")
        if m.slice < settings.store_since(volume.settings_json):
            raise FsError(errno.EAGAIN, f"slice {m.slice} was allocated before the volume moved to another store; copy again")
        objects, lane = self._objects_of(volume), stream.lane
        check = CopyCheck(self._txn, objects, self._block_bytes(stream), lane.share, lane.token)
        await check.require_same(chunk, op)
        return pb.Response(proof=b"" if guard is None else guard.proof(change))

    def _is_unused(self, stream: Stream, number: int) -> bool:
        """Whether a slice is the session's and unused. A used one is no error: a read may overtake the commit's answer."""
        try:
            slice_allocations.prepare(self._txn, stream.session, [SliceUse(number)])
        except FsError:
            return False
        return True

    def _block_bytes(self, stream: Stream) -> int:
        return block_bytes_of(reads.volume(self._txn, stream.volume).settings_json)

    def _extent(self, stream: Stream, m: pb.FileUrls | pb.CheckBlocks | pb.ReadBlock) -> tuple[bytes, Extent]:
        """The chunk and the extent at the request's offset. Raises FsError unless the extent is of the request's slice."""
        inode = reads.getattr(self._txn, m.ino)
        if inode.volume != stream.volume or (stream.guard is not None and not stream.guard.may_read(inode)):
            raise gone(m.ino)  # the state may have changed since the guard saw the request
        if not inode.is_reg or m.offset >= inode.size:
            raise _stale(m)
        chunk = slices.chunk_at(self._txn, inode, m.offset // CHUNK_BYTES)
        extent = extents.covering(chunk, m.offset % CHUNK_BYTES)
        if extent is None or extent.slice != m.slice or extent.slice == ZEROS or extent.inline:
            raise _stale(m)
        if not 0 < extent.length <= extent.size - extent.off:
            raise CorruptState(f"inode {m.ino} has an extent outside its slice {m.slice}")
        return chunk, extent


def _stale(m: pb.FileUrls | pb.CheckBlocks | pb.ReadBlock) -> FsError:
    return FsError(errno.ESTALE, f"inode {m.ino} has other data at byte {m.offset}")


ANSWERS: Final[dict[str, Callable[[ObjectRequests, Stream, Any], Awaitable[pb.Response]]]] = {
    "probe_store": ObjectRequests.probe_store,
    "slice_urls": ObjectRequests.slice_urls,
    "file_urls": ObjectRequests.file_urls,
    "check_blocks": ObjectRequests.check_blocks,
    "read_block": ObjectRequests.read_block,
    "check_copy": ObjectRequests.check_copy,
}
