"""commit_slices: add written data to a file. Result: inode.

The slices overwrite the file in order. Their objects must be durable, and their numbers allocated to the session (EINVAL for a
number that is not, or that was committed elsewhere). One slice may supply several ranges of a chunk, because small writes share
an object. Slice 0 makes a hole, which extends the file if it ends beyond the file's size. Orphans accept writes, since a client
has them open. Immutable files do not (EPERM), even through descriptors opened earlier.

With `append`, the first slice begins at the end of the file. The client positions it at the file size that the client knows. If
other clients have changed the size since, all slices are shifted by the difference. A slice that then crosses a chunk boundary
belongs to both chunks. If inline slices were shifted, or lie far into the file (INLINE_REACH), their chunk may hold only
INLINE_CHUNK_MAX inline bytes. Beyond that, the result is EOPNOTSUPP, and the client must write the data to objects.

A pack is a slice that holds the data of several files. The first commit of a pack is an ordinary one. Later commits set
`joins`, and add their chunk to the pack's *owners*, which are the chunks that refer to it. Such a commit fails with EINVAL
unless the pack still has an owner, and the new range comes after all ranges committed so far.

With `spills`, a client that cannot reach the object store commits up to SPILL_MAX bytes inline (EINVAL in a volume without
inline data, unless it is encrypted). A commit must not leave more than SPILL_CHUNK_MAX inline bytes in a chunk (EOPNOTSUPP).

EFBIG if a chunk would exceed its limits; the client must compact it first. E2BIG if the commit spans several chunks and is more
work than about two full ones; the client must commit the chunks separately.
"""

from __future__ import annotations

import errno
from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from keelfs.core import keys
from keelfs.core.context import Context, load_for, load_volume
from keelfs.core.data import digests, encoding, extents, slice_allocations
from keelfs.core.data.extents import SliceRef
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
from keelfs.core.settings import parse_settings
from keelfs.core.tree import contents
from keelfs.core.txn import ReadTxn, WriteTxn

_CHUNKS_MAX: Final = FILE_SIZE_MAX // CHUNK_BYTES
#: The fixed cost of a chunk, measured in extents. _WORK_MAX is large enough for an append that crosses a chunk boundary.
_CHUNK_WORK: Final = 128
_WORK_MAX: Final = 2 * (EXTENTS_MAX + _CHUNK_WORK)


class _Layout(NamedTuple):
    """The result of writing the slices: changed chunks, freed slices, inline data to store."""

    chunks: dict[int, bytes]
    freed: list[SliceRef]
    inline: dict[int, bytes]
    allocated: int
    size: int


def apply(txn: WriteTxn, ctx: Context, op: CommitSlices) -> Result:
    inode = load_for(txn, ctx, op.ino)
    contents.require_regular(inode)
    if inode.flags:
        require_mutable(inode)
    uses, has_joins = _require_slices(op.slices)
    settings = ctx.accounting.settings(inode.volume)
    _require_inline_limits(txn, op.slices, inode.volume, settings, op.spills)
    try:
        pages = slice_allocations.prepare(txn, ctx.session, uses) if uses else {}
    except FsError:
        rest = _without_repeated(txn, ctx, inode, op.slices)
        if op.append or len(rest) == len(op.slices):
            raise
        return apply(txn, ctx, replace(op, slices=rest))
    if settings.slices_min:
        _require_in_store(settings, op.slices)
    slices = _moved_to_end(op.slices, inode.size) if op.append else op.slices
    if op.extends and any(new_slice.chunk * CHUNK_BYTES + new_slice.pos < inode.size for new_slice in slices):
        raise FsError(errno.EPERM, f"only appends are allowed, and inode {inode.ino} has {inode.size} bytes already")
    old_chunks = _chunks(txn, inode, slices)
    layout = _lay_out(old_chunks, inode.size, slices)
    # A file without data needs no check, because one commit alone cannot exceed either limit on a chunk's inline bytes.
    if layout.inline and inode.allocated:
        end = max([new_slice.chunk * CHUNK_BYTES + new_slice.pos + new_slice.length for new_slice in slices if new_slice.data])
        is_near_start = slices is op.slices and end <= INLINE_REACH * settings.inline_bytes
        _require_inline_capacity(layout, SPILL_CHUNK_MAX if op.spills or is_near_start else INLINE_CHUNK_MAX)
    shared_slices = _further_owners(old_chunks, slices) if has_joins or slices is not op.slices else ()
    # An mtime in the future is replaced by the entry's time unless a program has set it, because the clock may have been
    # corrected since the write.
    mtime_ns = op.mtime_ns if op.mtime_ns < ctx.now_ns or op.dated else 0
    update = contents.prepare(
        txn, ctx, inode, size=layout.size, more=layout.allocated, kill_priv=op.kill_priv, mtime_ns=mtime_ns
    )
    for slice_id, data in layout.inline.items():
        txn.put(keys.inline(slice_id), data)
    for new_slice in slices:
        if new_slice.digests and _is_uploaded(new_slice):
            digests.record(txn, inode.volume, new_slice.slice, new_slice.size, new_slice.digests)
            _record_class(txn, ctx, inode.volume, new_slice)
    slice_allocations.write(txn, pages)
    if shared_slices or layout.freed:
        share(txn, shared_slices)
        release(txn, ctx, inode.volume, layout.freed)
    for index, value in layout.chunks.items():
        put_chunk(txn, inode, index, value)
    contents.write(txn, ctx, update)
    return Result(0, "", update.inode)


def require_numbers(txn: ReadTxn, session: int, volume: int, slices: Sequence[NewSlice]) -> None:
    """Raise the FsError with which `apply` would refuse the numbers of these slices, whatever is committed before them."""
    ranges = slice_allocations.of_session(txn, session)
    for new_slice in slices:
        if new_slice.slice:
            slice_allocations.require_range(ranges, new_slice.slice)
    if any(map(_is_uploaded, slices)):
        _require_in_store(parse_settings(load_volume(txn, volume).settings_json), slices)


def _require_in_store(settings: StateSettings, slices: Sequence[NewSlice]) -> None:
    for new_slice in filter(_is_uploaded, slices):
        slice_allocations.require_in_store(settings, new_slice.slice)


def _is_uploaded(new_slice: NewSlice) -> bool:
    """Whether the slice brings new objects."""
    return bool(new_slice.slice) and not (new_slice.joins or new_slice.data)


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
        digests.record(txn, volume, data.slice, data.size, data.digests)
        _record_class(txn, ctx, volume, data)
    value, allocated = extents.of_small_file(data.length, data.slice, data.off, data.size, bool(data.data))
    txn.put(keys.chunk(ino, 0), value)
    return uses, allocated


def _record_class(txn: WriteTxn, ctx: Context, volume: int, new_slice: NewSlice) -> None:
    """Record the class of a new slice. A class that is not allowed is ignored, because a refusal would lose the data."""
    if new_slice.storage_class and new_data.is_allowed(txn, volume, new_slice.storage_class):
        slice_classes.record_new(txn, volume, new_slice.slice, new_slice.storage_class, ctx.now_ns)


def _without_repeated(txn: ReadTxn, ctx: Context, inode: Inode, slices: tuple[NewSlice, ...]) -> tuple[NewSlice, ...]:
    """Return `slices` without those that an earlier attempt has committed, and without any holes listed before them.

    This handles retries: a client whose commit has timed out sends its slices again, possibly with additional ones.
    """
    allocated = slice_allocations.of_session(txn, ctx.session)
    slices_by_chunk = {index: extents.numbers(value) for index, value in _chunks(txn, inode, slices).items()}
    rest: list[NewSlice] = []
    for new_slice in slices:
        is_own = not new_slice.joins and slice_allocations.range_of(allocated, new_slice.slice) is not None
        if is_own and new_slice.slice in slices_by_chunk[new_slice.chunk]:
            rest = [earlier for earlier in rest if earlier.slice]
        else:
            rest.append(new_slice)
    return tuple(rest)


def _require_slices(slices: tuple[NewSlice, ...]) -> tuple[Collection[SliceUse], bool]:
    """Validate the slices. Return the used range of each, and whether any of them joins a pack.

    Raises EINVAL for an invalid slice, and EFBIG beyond the maximum file size.
    """
    seen: dict[int, NewSlice] = {}
    uses: dict[int, SliceUse] = {}
    has_joins = False
    for new_slice in slices:
        if new_slice.chunk >= _CHUNKS_MAX:
            raise FsError(errno.EFBIG, f"a file has at most {FILE_SIZE_MAX} bytes")
        if new_slice.length < 1 or new_slice.pos + new_slice.length > CHUNK_BYTES:
            raise FsError(errno.EINVAL, f"{new_slice.length} bytes at {new_slice.pos} are not within a chunk")
        if not new_slice.slice:
            if new_slice.data or new_slice.joins:
                raise FsError(errno.EINVAL, "a hole cannot have data or join a pack")
            continue
        first = seen.get(new_slice.slice)
        if first is None:
            seen[new_slice.slice] = new_slice
        elif (
            new_slice.data
            or first.data
            or (first.chunk, first.size, first.joins) != (new_slice.chunk, new_slice.size, new_slice.joins)
        ):
            raise FsError(errno.EINVAL, f"repeated slice {new_slice.slice} is inline, or differs in chunk, size or `joins`")
        if new_slice.size > CHUNK_BYTES or new_slice.off + new_slice.length > new_slice.size:
            raise FsError(
                errno.EINVAL,
                f"slice {new_slice.slice} of size {new_slice.size}: invalid range of {new_slice.length} at {new_slice.off}",
            )
        start = new_slice.off
        end = new_slice.size if new_slice.data else new_slice.off + new_slice.length  # an inline slice is never a pack
        if first is not None:
            start, end = min(start, uses[new_slice.slice].start), max(end, uses[new_slice.slice].end)
        uses[new_slice.slice] = SliceUse(new_slice.slice, new_slice.size, start, end, new_slice.joins)
        has_joins |= new_slice.joins
    return uses.values(), has_joins


def _require_inline_limits(
    txn: ReadTxn, slices: Sequence[NewSlice], volume: int, settings: StateSettings, spills: bool
) -> None:
    """Raise EINVAL for inline slices that are too large, and for spills too far into the file."""
    slice_limit, bytes_left = settings.inline_bytes, INLINE_MAX
    if spills:
        if not slice_limit and not encoding.accepts_spills(txn, volume):
            raise FsError(errno.EINVAL, "the volume keeps no data in the metadata: its inline_bytes is 0")
        slice_limit = bytes_left = SPILL_MAX
    for new_slice in slices:
        if not new_slice.data:
            continue
        bytes_left -= len(new_slice.data)
        if len(new_slice.data) != new_slice.size or new_slice.size > slice_limit or bytes_left < 0 or new_slice.joins:
            raise FsError(
                errno.EINVAL, f"slice {new_slice.slice}: {len(new_slice.data)} inline bytes of {new_slice.size} are not allowed"
            )
        if spills and (new_slice.chunk or new_slice.pos + new_slice.length > SPILL_MAX):
            raise FsError(errno.EINVAL, f"slice {new_slice.slice}: spills are for the start of a file only")


def _moved_to_end(slices: tuple[NewSlice, ...], size: int) -> tuple[NewSlice, ...]:
    """Move appended slices to the end of a file of `size` bytes. A slice that crosses a chunk boundary is split in two."""
    has_duplicates = len({(new_slice.slice, new_slice.off) for new_slice in slices}) < len(slices)
    if has_duplicates or not all(new_slice.slice for new_slice in slices):
        raise FsError(errno.EINVAL, "an append cannot contain holes or repeated ranges")
    expected = min([new_slice.chunk * CHUNK_BYTES + new_slice.pos for new_slice in slices], default=size)
    if expected == size:
        return slices
    moved: list[NewSlice] = []
    for new_slice in slices:
        chunk, pos = divmod(new_slice.chunk * CHUNK_BYTES + new_slice.pos + size - expected, CHUNK_BYTES)
        head_length = min(new_slice.length, CHUNK_BYTES - pos)
        moved.append(replace(new_slice, chunk=chunk, pos=pos, length=head_length))
        if head_length < new_slice.length:
            moved.append(
                replace(
                    new_slice, chunk=chunk + 1, pos=0, off=new_slice.off + head_length, length=new_slice.length - head_length
                )
            )
    if max([new_slice.chunk for new_slice in moved]) >= _CHUNKS_MAX:
        raise FsError(errno.EFBIG, f"a file has at most {FILE_SIZE_MAX} bytes")
    return tuple(moved)


def _further_owners(old_chunks: dict[int, bytes], slices: Sequence[NewSlice]) -> list[SliceRef]:
    """Return the slices that gain an owner, once for each new owning chunk. The first owner of a new slice is not counted."""
    shared_slices: list[SliceRef] = []
    owned: set[int] = set()
    slices_by_chunk = {index: extents.numbers(value) for index, value in old_chunks.items()}
    for new_slice in {(new_slice.chunk, new_slice.slice): new_slice for new_slice in slices if new_slice.slice}.values():
        is_further = new_slice.slice not in slices_by_chunk[new_slice.chunk] if new_slice.joins else new_slice.slice in owned
        if is_further:
            shared_slices.append(SliceRef(new_slice.slice, new_slice.size, bool(new_slice.data)))
        owned.add(new_slice.slice)
    return shared_slices


def _require_inline_capacity(layout: _Layout, limit: int) -> None:
    """Check that the inline data of each chunk fits in one answer."""
    for index, value in layout.chunks.items():
        if extents.inline_bytes(value) > limit:
            raise FsError(errno.EOPNOTSUPP, f"chunk {index} would hold more than {limit} bytes in the metadata")


def _chunks(txn: ReadTxn, inode: Inode, slices: Sequence[NewSlice]) -> dict[int, bytes]:
    """Return the encoded extents of each chunk that the slices write to, by chunk index. E2BIG if they are too much work."""
    chunks: dict[int, bytes] = {}
    work = 0
    for new_slice in slices:
        if new_slice.chunk not in chunks:
            value = chunks[new_slice.chunk] = chunk_at(txn, inode, new_slice.chunk)
            work += _CHUNK_WORK + len(value) // extents.RECORD_BYTES
            if work > _WORK_MAX and len(chunks) > 1:
                raise FsError(errno.E2BIG, "too many chunks or extents for one commit; commit fewer chunks at a time")
    return chunks


def _lay_out(old_chunks: dict[int, bytes], size: int, slices: Sequence[NewSlice]) -> _Layout:
    """Compute the effect of writing the slices over the chunks of a file of `size` bytes, without storing anything."""
    new_extents: dict[int, list[Extent]] = {}
    inline: dict[int, bytes] = {}
    for new_slice in slices:
        new_extents.setdefault(new_slice.chunk, []).append(
            Extent(new_slice.pos, new_slice.length, new_slice.slice, new_slice.off, new_slice.size, bool(new_slice.data))
        )
        size = max(size, new_slice.chunk * CHUNK_BYTES + new_slice.pos + new_slice.length)
        if new_slice.data:
            inline[new_slice.slice] = new_slice.data
    chunks: dict[int, bytes] = {}
    freed: list[SliceRef] = []
    allocated = 0
    for index, old in old_chunks.items():
        value, freed_in_chunk = extents.splice(old, *new_extents[index])
        extents.require_capacity(index, old, value)
        chunks[index] = value
        freed += freed_in_chunk
        allocated += extents.growth(index, old, value)
    if len(freed) > CHUNK_SLICES_MAX and len(chunks) > 1:
        raise FsError(errno.E2BIG, f"the commit would free {len(freed)} slices; commit fewer chunks at a time")
    return _Layout(chunks, freed, inline, allocated, size)
