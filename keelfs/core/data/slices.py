"""Reference counts of slices. A slice without references goes to the delete queue; inline bytes are deleted at once.

An owner is a chunk record that holds at least one extent of the slice. The first owner is not recorded: the state counts only
further ones (keys.SLICE_REFS). An operation that changes several records calls `share` before `release`, so that a slice which
moves from one record to another is not freed in between.

Mounts process the delete queue. If they have no credentials for the store, the leader does. FinishDeletes then removes the
entries from the queue.

Chunk records are read and written only here: a record may stand for a run of chunks (extents.py), which the callers do not see.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from keelfs.core import codec, keys
from keelfs.core.context import Context
from keelfs.core.data import extents
from keelfs.core.data.extents import SliceRef
from keelfs.core.model import CHUNK_BYTES, Inode
from keelfs.core.txn import ReadTxn, WriteTxn

#: A range of up to this many chunks is read key by key instead of with a scan.
_FEW: Final = 4
#: A file with fewer allocated bytes than this cannot contain a run of several chunks, so most files need no search for one.
_RUN_BYTES_MIN: Final = 2 * CHUNK_BYTES


class ChunkRun(NamedTuple):
    """Consecutive chunks, `first` to `last`, that all have the extents in `value`.

    A run of more than one chunk is either all zeros or a hole.
    """

    first: int
    last: int
    value: bytes


def share(txn: WriteTxn, slice_refs: Iterable[SliceRef]) -> None:
    """Add one owner to each of these slices. Each slice must already have an owner."""
    for ref in slice_refs:
        add_owners(txn, ref.slice, 1)


def add_owners(txn: WriteTxn, slice_id: int, count: int) -> None:
    """Add `count` owners to a slice, which must already have an owner."""
    txn.put(keys.slice_refs(slice_id), codec.encode_counter(further_owners(txn, slice_id) + count))


def regain(txn: WriteTxn, slice_refs: Iterable[SliceRef], inline: Mapping[int, bytes]) -> None:
    """Add a record as an owner of slices that may have lost their last owner in the meantime.

    A slice that was freed is restored. If it is inline, its data is rewritten from `inline`. Otherwise it is taken off the
    delete queue, but its digests stay lost.
    """
    for ref in slice_refs:
        if not is_freed(txn, ref):
            share(txn, (ref,))
        elif ref.inline:
            txn.put(keys.inline(ref.slice), inline[ref.slice])
        else:
            txn.delete(keys.pending_deletion(ref.slice))


def is_freed(txn: ReadTxn, ref: SliceRef) -> bool:
    """Whether a slice has lost its last owner. The answer is valid only until the slice leaves the delete queue."""
    return txn.get(keys.inline(ref.slice)) is None if ref.inline else txn.get(keys.pending_deletion(ref.slice)) is not None


def further_owners(txn: ReadTxn, slice_id: int) -> int:
    """Return the number of a slice's owners besides the first."""
    value = txn.get(keys.slice_refs(slice_id))
    return 0 if value is None else codec.decode_counter(value)


def release(txn: WriteTxn, ctx: Context, volume: int, slice_refs: Iterable[SliceRef]) -> int:
    """Remove a record as an owner of these slices, and free those without another owner. Returns how many went to the delete
    queue."""
    queued = 0
    for ref in slice_refs:
        others = further_owners(txn, ref.slice)
        if others > 1:
            txn.put(keys.slice_refs(ref.slice), codec.encode_counter(others - 1))
        elif others:
            txn.delete(keys.slice_refs(ref.slice))
        elif ref.inline:
            txn.delete(keys.inline(ref.slice))
        else:
            txn.put(keys.pending_deletion(ref.slice), codec.encode_pending_deletion(ref.size, volume, ctx.entry_ns))
            txn.delete(keys.digests(ref.slice))
            queued += 1
    return queued


def chunk_at(txn: ReadTxn, inode: Inode, index: int) -> bytes:
    """Return the encoded extents of one chunk."""
    value = txn.get(keys.chunk(inode.ino, index))
    if inode.allocated >= _RUN_BYTES_MIN and (value is None or extents.run_before(value)):
        return next((run.value for run in _scan(txn, inode.ino, index, index)), extents.EMPTY)
    return extents.EMPTY if value is None else value


def chunk_runs(txn: ReadTxn, inode: Inode, first: int, last: int) -> Iterator[ChunkRun]:
    """Yield the runs within chunks `first` to `last` of a file, in order, skipping holes."""
    if last - first < _FEW and inode.allocated < _RUN_BYTES_MIN:
        records = [(index, txn.get(keys.chunk(inode.ino, index))) for index in range(first, last + 1)]
        return iter([ChunkRun(index, index, value) for index, value in records if value is not None])
    return _scan(txn, inode.ino, first, last)


def _scan(txn: ReadTxn, ino: int, first: int, last: int) -> Iterator[ChunkRun]:
    for key, value in txn.scan(keys.chunks(ino), keys.chunk(ino, first - 1) if first else b""):
        index, before = keys.short_at(key, 9), extents.run_before(value)
        if index - before > last:
            return
        yield ChunkRun(max(index - before, first), min(index, last), extents.run(0) if before else value)
        if index >= last:
            return


def put_chunk(txn: WriteTxn, inode: Inode, index: int, value: bytes) -> None:
    """Store a chunk's extents. `inode` is the inode before the change."""
    put_run(txn, inode, ChunkRun(index, index, value))


def put_run(txn: WriteTxn, inode: Inode, new: ChunkRun) -> None:
    """Store new extents for consecutive chunks whose old extents were identical. `inode` is the inode before the change."""
    first, last, value = new
    if inode.allocated >= _RUN_BYTES_MIN:
        _split_run(txn, inode.ino, first, last)
    if value == extents.EMPTY:
        txn.delete(keys.chunk(inode.ino, last))  # a chunk without extents has no key
    else:
        txn.put(keys.chunk(inode.ino, last), extents.run(last - first) if last > first else value)


def _split_run(txn: WriteTxn, ino: int, first: int, last: int) -> None:
    """Split the run that contains these chunks, if any, into one run before them and one after them."""
    value = txn.get(keys.chunk(ino, last))
    if value is not None and not extents.run_before(value):
        return
    key, value = next(iter(txn.scan(keys.chunks(ino), keys.chunk(ino, last - 1) if last else b"")), (b"", extents.EMPTY))
    before = extents.run_before(value)
    if not before:
        return
    end = keys.short_at(key, 9)
    start = end - before
    if start > last:
        return
    if end > last:
        txn.put(key, extents.run(end - last - 1))
    if start < first:
        txn.put(keys.chunk(ino, first - 1), extents.run(first - 1 - start))
