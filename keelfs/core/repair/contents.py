"""Repairs extents, slices and their counts (I10 to I13).

Data that is referred to is kept: a file shorter than its extents grows, and a slice in use leaves the delete queue. If inline
data is lost, its extents are changed to refer to objects that do not exist, so that reading them gives EIO, not zeros.
"""

from __future__ import annotations

from collections import Counter

from keelfs.core import codec, keys
from keelfs.core.data import extents
from keelfs.core.invariants import State
from keelfs.core.invariants.contents import fits
from keelfs.core.invariants.inode_table import NOWHERE, REGULAR
from keelfs.core.model import CHUNK_BYTES, FILE_SIZE_MAX, ZEROS, Extent
from keelfs.core.repair.planned_changes import PlannedChanges, RepairNotes


def repair(planned: PlannedChanges, state: State, notes: RepairNotes) -> None:
    kinds: dict[int, tuple[int, bool]] = {}  # slice -> (size, is inline)
    owners: Counter[int] = Counter()
    covered: Counter[int] = Counter()
    sizes: dict[int, int] = {}
    last_chunk: dict[int, int] = {}  # file -> chunk of its last record so far
    majority_sizes = _majority_sizes(state)
    for key, value in state.pairs(keys.CHUNK):
        ino, index = keys.number_at(key), keys.short_at(key, 9)
        row = state.inodes.find(ino)
        if row == NOWHERE:  # the inode is missing: keep the chunk and its slices, for a later repair from a backup
            for ref in extents.slices(value):
                owners[ref.slice] += 1
                kinds.setdefault(ref.slice, (ref.size, ref.inline))
            continue
        if state.inodes.mode[row] >> 12 != REGULAR:
            planned.delete(key)
            notes.lost(f"chunk {index} of inode {ino} belonged to no file")
            continue
        before = extents.decode(value)
        resized = [extent._replace(size=majority_sizes.get(extent.slice, extent.size)) for extent in before]
        chunk = _valid_extents(planned, resized, kinds, notes) if index < FILE_SIZE_MAX // CHUNK_BYTES else []
        run = min(extents.run_before(value), index - last_chunk.get(ino, -1) - 1) if chunk else 0
        if run:
            chunk = [chunk[0]._replace(off=run)]
        last_chunk[ino] = index
        if len(chunk) < len(before):
            notes.lost(f"a part of inode {ino}, chunk {index}: {len(before) - len(chunk)} extents were invalid")
        if chunk != before:
            if chunk:
                planned.put(key, extents.encode(chunk))
            else:
                planned.delete(key)
        covered[ino] += extents.allocated(index, extents.encode(chunk))
        owners.update({extent.slice for extent in chunk} - {ZEROS})
        ends = [index * CHUNK_BYTES + extent.pos + extent.length for extent in chunk if extent.slice != ZEROS]
        if ends and ends[-1] > state.inodes.size[row]:
            sizes[ino] = max(sizes.get(ino, 0), ends[-1])
    for _, value in state.saved_chunks():
        for ref in extents.slices(value):
            owners[ref.slice] += 1
            kinds.setdefault(ref.slice, (ref.size, ref.inline))
    _repair_inodes(planned, state, covered, sizes, notes)
    _repair_slices(planned, state, kinds, owners)
    _repair_classes(planned, state, kinds)


def _majority_sizes(state: State) -> dict[int, int]:
    """Return the size of each shared slice, by a majority vote among the chunks that refer to it.

    The size is part of the objects' names, so one damaged record must not decide it for all files of a pack.
    """
    shared = {keys.number_at(key) for key, _ in state.pairs(keys.SLICE_REFS)}
    if not shared:
        return {}
    votes = Counter(ref for _, value in state.all_chunks() for ref in extents.slices(value) if ref.slice in shared)
    return {ref.slice: ref.size for ref, count in reversed(votes.most_common()) if count > 1}


def _repair_inodes(
    planned: PlannedChanges, state: State, covered: Counter[int], sizes: dict[int, int], notes: RepairNotes
) -> None:
    """Correct `allocated`, and extend the files that are shorter than their data to their new size in `sizes`."""
    for row, (ino, allocated) in enumerate(zip(state.inodes.number, state.inodes.allocated, strict=True)):
        if allocated != covered[ino] or ino in sizes:
            inode = planned.inode(ino)
            assert inode is not None
            size = sizes.get(ino, state.inodes.size[row])
            planned.store(inode._replace(allocated=covered[ino], size=size))
            if ino in sizes:
                notes.remark(f"inode {ino} had a size smaller than its data; its size is now {size} bytes")


def _valid_extents(
    planned: PlannedChanges, chunk: list[Extent], kinds: dict[int, tuple[int, bool]], notes: RepairNotes
) -> list[Extent]:
    """The valid extents, in order. An extent that overlaps an earlier one is cut."""
    valid: list[Extent] = []
    end = 0
    for extent in sorted(chunk):
        clipped = extents.clip(extent, end, CHUNK_BYTES)
        if clipped.slice != ZEROS:
            clipped = clipped._replace(length=min(clipped.length, clipped.size - clipped.off))
        if clipped.length < 1 or not clipped.slice or not fits(clipped, CHUNK_BYTES):
            continue
        if clipped.slice != ZEROS:
            if clipped.slice not in kinds:
                kinds[clipped.slice] = _kind(planned, clipped)
                if clipped.inline and not kinds[clipped.slice][1]:
                    notes.lost(f"the inline bytes of slice {clipped.slice} are incomplete; reading them gives an error")
            size, inline = kinds[clipped.slice]
            clipped = clipped._replace(size=size, inline=inline)
        valid.append(clipped)
        end = clipped.pos + clipped.length
    return valid


def _kind(planned: PlannedChanges, extent: Extent) -> tuple[int, bool]:
    """Return (size, is inline) for the extent's slice. It counts as inline only if its inline data is complete."""
    value = planned.get(keys.inline(extent.slice))
    return extent.size, value is not None and len(value) == extent.size


def _repair_slices(planned: PlannedChanges, state: State, kinds: dict[int, tuple[int, bool]], owners: Counter[int]) -> None:
    # SLICE_REFS counts only the references beyond the first, so a slice that just one chunk refers to must not have this key.
    for key, value in state.pairs(keys.SLICE_REFS):
        if owners[keys.number_at(key)] < 2 or not codec.decode_counter(value):
            planned.delete(key)
    for slice_id, count in owners.items():
        if count > 1:
            planned.put(keys.slice_refs(slice_id), codec.encode_counter(count - 1))
    # A slice that a file still uses must leave the delete queue, or its objects would be deleted.
    for key, _ in state.pairs(keys.DELETE_QUEUE):
        if owners[keys.number_at(key)]:
            planned.delete(key)
    for key, _ in state.pairs(keys.DIGESTS):
        if not owners[keys.number_at(key)] or kinds[keys.number_at(key)][1]:
            planned.delete(key)
    for key, _ in state.pairs(keys.INLINE):
        if not kinds.get(keys.number_at(key), (0, False))[1]:
            planned.delete(key)


def _repair_classes(planned: PlannedChanges, state: State, kinds: dict[int, tuple[int, bool]]) -> None:
    for key, _ in state.pairs(keys.SLICE_CLASS):
        number = keys.number_at(key)
        is_in_use = number in kinds and not kinds[number][1]
        if not is_in_use and planned.get(keys.pending_deletion(number)) is None:
            planned.delete(key)
    for key, _ in state.pairs(keys.CLASS_CHANGE):
        if planned.get(keys.slice_class(keys.number_at(key, 5))) is None:
            planned.delete(key)
