"""commit_slices: add written data to a file. Result: inode.

The slices are written over the file in order. Their numbers are allocated to the session (EINVAL for a number that is not, or
that was committed elsewhere), and their objects are durable. One slice may supply several ranges
of a chunk, because small writes share an object. Slice 0 makes a hole; a hole also extends the file to its end. Orphans accept
writes, since a client has them open. Immutable files do not (EPERM), even through descriptors opened before.

With `append`, the first slice begins at the end of the file. The client places it at the end it knows; if others have changed
the size since, all slices move by the difference. A slice that then crosses the end of a chunk is in both chunks.

Inline slices that have moved, or lie beyond INLINE_REACH, may fill a chunk up to INLINE_CHUNK_MAX inline bytes (EOPNOTSUPP:
write them to objects).

A pack is a slice that holds the data of several files. The first commit of a pack is an ordinary one. The others set `joins`,
and their chunk becomes a further owner. EINVAL unless the pack has an owner, and the bytes follow all that were committed.

With `spills`, a client that cannot reach the object store commits up to SPILL_MAX bytes inline (EINVAL in a volume without
inline data, unless it is encrypted). No commit takes a chunk beyond SPILL_CHUNK_MAX inline bytes (EOPNOTSUPP).

EFBIG if a chunk would exceed its limits: compact it. E2BIG if several chunks are more work together than about two full ones:
commit them separately.
"""

from __future__ import annotations

import errno
from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from keelfs.core import keys
from keelfs.core.context import Context, load_for
from keelfs.core.data import digests, encoding, extents, slice_allocations
from keelfs.core.data.extents import Held
from keelfs.core.data.ranges import INLINE_CHUNK_MAX
from keelfs.core.data.slice_uses import SliceUse
from keelfs.core.data.slices import chunk_at, put_chunk, release, share
from keelfs.core.entry import CommitSlices, NewSlice, Result
from keelfs.core.errors import FsError
from keelfs.core.inode.inode_flags import require_mutable
from keelfs.core.lifecycle import new_data, slice_classes
from keelfs.core.model import (
    CHUNK_BYTES,
    CHUNK_SLICES_MAX,
    EXTENTS_MAX,
    FILE_SIZE_MAX,
    INLINE_MAX,
    INLINE_REACH,
    SPILL_CHUNK_MAX,
    SPILL_MAX,
    Extent,
    Inode,
    StateSettings,
)
from keelfs.core.tree import contents
from keelfs.core.txn import ReadTxn, WriteTxn

_CHUNKS_MAX: Final = FILE_SIZE_MAX // CHUNK_BYTES
#: A chunk is as much work as this many of its extents. The limit allows an append that crosses the end of a chunk.
_CHUNK_WORK: Final = 128
_WORK_MAX: Final = 2 * (EXTENTS_MAX + _CHUNK_WORK)


class _Laid(NamedTuple):
    """The result of writing the slices: changed chunks, freed slices, inline data to store."""

    chunks: dict[int, bytes]
    freed: list[Held]
    inline: dict[int, bytes]
    allocated: int
    size: int


def apply(txn: WriteTxn, ctx: Context, op: CommitSlices) -> Result:
    inode = load_for(txn, ctx, op.ino)
    contents.require_regular(inode)
    if inode.flags:
        require_mutable(inode)
    new, joined = _require_slices(op.slices)
    settings = ctx.accounting.settings(inode.volume)
    _require_inline_limits(txn, op.slices, inode.volume, settings, op.spills)
    try:
        pages = slice_allocations.prepare(txn, ctx.session, new) if new else {}
    except FsError:
        rest = _without_repeated(txn, ctx, inode, op.slices)
        if op.append or len(rest) == len(op.slices):
            raise
        return apply(txn, ctx, replace(op, slices=rest))
    for one in op.slices if settings.slices_min else ():
        if one.slice and not (one.joins or one.data):
            slice_allocations.require_in_store(settings, one.slice)
    slices = _moved_to_end(op.slices, inode.size) if op.append else op.slices
    if op.extends and any(one.chunk * CHUNK_BYTES + one.pos < inode.size for one in slices):
        raise FsError(errno.EPERM, f"only appends are allowed, and inode {inode.ino} has {inode.size} bytes already")
    before = _chunks(txn, inode, slices)
    laid = _lay(before, inode.size, slices)
    if laid.inline and inode.allocated:  # a first commit is within both limits
        end = max([new.chunk * CHUNK_BYTES + new.pos + new.length for new in slices if new.data])
        is_near = slices is op.slices and end <= INLINE_REACH * settings.inline_bytes
        _require_inline_capacity(laid, SPILL_CHUNK_MAX if op.spills or is_near else INLINE_CHUNK_MAX)
    gained = _further_owners(before, slices) if joined or slices is not op.slices else ()
    mtime_ns = op.mtime_ns if op.mtime_ns < ctx.now_ns or op.dated else 0  # the clock may have been corrected since the write
    decided = contents.prepare(txn, ctx, inode, size=laid.size, more=laid.allocated, kill_priv=op.kill_priv, mtime_ns=mtime_ns)
    for slice_id, data in laid.inline.items():
        txn.put(keys.inline(slice_id), data)
    for one in slices:
        if one.digests and one.slice and not (one.joins or one.data):
            digests.keep(txn, inode.volume, one.slice, one.size, one.digests)
            _keep_class(txn, ctx, inode.volume, one)
    slice_allocations.write(txn, pages)
    if gained or laid.freed:
        share(txn, gained)
        release(txn, ctx, inode.volume, laid.freed)
    for index, value in laid.chunks.items():
        put_chunk(txn, inode, index, value)
    contents.write(txn, ctx, decided)
    return Result(0, "", decided.inode)


def write_whole(
    txn: WriteTxn, ctx: Context, ino: int, volume: int, data: NewSlice, spills: bool
) -> tuple[Collection[SliceUse], int]:
    """Store one slice as the whole contents of a file that has none. Returns the slice's use, which the caller must record,
    and the file's allocated bytes. Raises FsError."""
    settings = ctx.accounting.settings(volume)
    if data.chunk or data.pos or not data.slice:
        raise FsError(errno.EINVAL, f"the data of inode {ino} is a hole, or does not begin at its start")
    uses, _ = _require_slices((data,))
    if data.data:
        _require_inline_limits(txn, (data,), volume, settings, spills)
        txn.put(keys.inline(data.slice), data.data)
    elif not data.joins:
        slice_allocations.require_in_store(settings, data.slice)
        digests.keep(txn, volume, data.slice, data.size, data.digests)
        _keep_class(txn, ctx, volume, data)
    value, allocated = extents.of_small_file(data.length, data.slice, data.off, data.size, bool(data.data))
    txn.put(keys.chunk(ino, 0), value)
    return uses, allocated


def _keep_class(txn: WriteTxn, ctx: Context, volume: int, new: NewSlice) -> None:
    """Record the class of a new slice. A wrong class is ignored, because a refusal would lose the data."""
    if new.storage_class and new_data.is_allowed(txn, volume, new.storage_class):
        slice_classes.keep(txn, volume, new.slice, new.storage_class, ctx.now_ns)


def _without_repeated(txn: ReadTxn, ctx: Context, inode: Inode, slices: tuple[NewSlice, ...]) -> tuple[NewSlice, ...]:
    """A client that has given up waiting for a commit sends its slices again, perhaps with further ones. Leave out those that
    their chunks have already, and the holes before them."""
    allocated = slice_allocations.of_session(txn, ctx.session)
    held = {index: extents.numbers(value) for index, value in _chunks(txn, inode, slices).items()}
    rest: list[NewSlice] = []
    for new in slices:
        is_own = not new.joins and slice_allocations.range_of(allocated, new.slice) is not None
        if is_own and new.slice in held[new.chunk]:
            rest = [one for one in rest if one.slice]
        else:
            rest.append(new)
    return tuple(rest)


def _require_slices(slices: tuple[NewSlice, ...]) -> tuple[Collection[SliceUse], bool]:
    """The use of each slice, and whether any is a join. EINVAL for invalid slices, EFBIG beyond the largest file size."""
    seen: dict[int, NewSlice] = {}
    uses: dict[int, SliceUse] = {}
    joined = False
    for new in slices:
        if new.chunk >= _CHUNKS_MAX:
            raise FsError(errno.EFBIG, f"a file has at most {FILE_SIZE_MAX} bytes")
        if new.length < 1 or new.pos + new.length > CHUNK_BYTES:
            raise FsError(errno.EINVAL, f"{new.length} bytes at {new.pos} are not within a chunk")
        if not new.slice:
            if new.data or new.joins:
                raise FsError(errno.EINVAL, "a hole has no bytes")
            continue
        first = seen.get(new.slice)
        if first is None:
            seen[new.slice] = new
        elif new.data or first.data or (first.chunk, first.size, first.joins) != (new.chunk, new.size, new.joins):
            raise FsError(errno.EINVAL, f"slice {new.slice} comes twice: inline, or with another chunk, size or `joins`")
        if new.size > CHUNK_BYTES or new.off + new.length > new.size:
            raise FsError(errno.EINVAL, f"slice {new.slice} of {new.size} bytes has no {new.length} at {new.off}")
        start, end = new.off, new.size if new.data else new.off + new.length  # an inline slice is never a pack
        if first is not None:
            start, end = min(start, uses[new.slice].start), max(end, uses[new.slice].end)
        uses[new.slice] = SliceUse(new.slice, new.size, start, end, new.joins)
        joined |= new.joins
    return uses.values(), joined


def _require_inline_limits(
    txn: ReadTxn, slices: Sequence[NewSlice], volume: int, settings: StateSettings, spills: bool
) -> None:
    """Raise EINVAL for inline slices that are too large, and for spills too far into the file."""
    each, left = settings.inline_bytes, INLINE_MAX
    if spills:
        if not each and not encoding.accepts_spills(txn, volume):
            raise FsError(errno.EINVAL, "the volume keeps no data in the metadata: its inline_bytes is 0")
        each = left = SPILL_MAX
    for new in slices:
        if not new.data:
            continue
        left -= len(new.data)
        if len(new.data) != new.size or new.size > each or left < 0 or new.joins:
            raise FsError(errno.EINVAL, f"slice {new.slice}: {len(new.data)} inline bytes of {new.size} are not allowed")
        if spills and (new.chunk or new.pos + new.length > SPILL_MAX):
            raise FsError(errno.EINVAL, f"slice {new.slice}: spills are for the start of a file only")


def _moved_to_end(slices: tuple[NewSlice, ...], size: int) -> tuple[NewSlice, ...]:
    """The appended slices at their positions in a file of `size` bytes. A slice that crosses the end of a chunk is split in
    two."""
    if len({(new.slice, new.off) for new in slices}) < len(slices) or not all(new.slice for new in slices):
        raise FsError(errno.EINVAL, "what is appended has neither holes nor ranges that come twice")
    expected = min([new.chunk * CHUNK_BYTES + new.pos for new in slices], default=size)
    if expected == size:
        return slices
    moved: list[NewSlice] = []
    for new in slices:
        chunk, pos = divmod(new.chunk * CHUNK_BYTES + new.pos + size - expected, CHUNK_BYTES)
        fits = min(new.length, CHUNK_BYTES - pos)
        moved.append(replace(new, chunk=chunk, pos=pos, length=fits))
        if fits < new.length:
            moved.append(replace(new, chunk=chunk + 1, pos=0, off=new.off + fits, length=new.length - fits))
    if max([new.chunk for new in moved]) >= _CHUNKS_MAX:
        raise FsError(errno.EFBIG, f"a file has at most {FILE_SIZE_MAX} bytes")
    return tuple(moved)


def _further_owners(before: dict[int, bytes], slices: Sequence[NewSlice]) -> list[Held]:
    """Each slice once for every chunk that becomes an owner of it, except for the first owner of a new slice."""
    gained: list[Held] = []
    owned: set[int] = set()
    held = {index: extents.numbers(value) for index, value in before.items()}
    for new in {(one.chunk, one.slice): one for one in slices if one.slice}.values():
        is_further = new.slice not in held[new.chunk] if new.joins else new.slice in owned
        if is_further:
            gained.append(Held(new.slice, new.size, bool(new.data)))
        owned.add(new.slice)
    return gained


def _require_inline_capacity(laid: _Laid, limit: int) -> None:
    """Check that the inline data of each chunk fits in one answer."""
    for index, value in laid.chunks.items():
        if extents.inline_bytes(value) > limit:
            raise FsError(errno.EOPNOTSUPP, f"chunk {index} would hold more than {limit} bytes in the metadata")


def _chunks(txn: ReadTxn, inode: Inode, slices: Sequence[NewSlice]) -> dict[int, bytes]:
    """The extents of the chunks that the slices go to."""
    found: dict[int, bytes] = {}
    work = 0
    for new in slices:
        if new.chunk not in found:
            value = found[new.chunk] = chunk_at(txn, inode, new.chunk)
            work += _CHUNK_WORK + len(value) // extents.RECORD_BYTES
            if work > _WORK_MAX and len(found) > 1:
                raise FsError(errno.E2BIG, "too many chunks or extents for one commit; commit fewer chunks at a time")
    return found


def _lay(before: dict[int, bytes], size: int, slices: Sequence[NewSlice]) -> _Laid:
    written: dict[int, list[Extent]] = {}
    inline: dict[int, bytes] = {}
    for new in slices:
        written.setdefault(new.chunk, []).append(Extent(new.pos, new.length, new.slice, new.off, new.size, bool(new.data)))
        size = max(size, new.chunk * CHUNK_BYTES + new.pos + new.length)
        if new.data:
            inline[new.slice] = new.data
    chunks: dict[int, bytes] = {}
    freed: list[Held] = []
    allocated = 0
    for index, old in before.items():
        value, ended = extents.splice(old, *written[index])
        extents.require_capacity(index, old, value)
        chunks[index] = value
        freed += ended
        allocated += extents.growth(index, old, value)
    if len(freed) > CHUNK_SLICES_MAX and len(chunks) > 1:
        raise FsError(errno.E2BIG, f"the commit would free {len(freed)} slices; commit fewer chunks at a time")
    return _Laid(chunks, freed, inline, allocated, size)
