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
    kinds: dict[int, tuple[int, bool]] = {}
    owners: Counter[int] = Counter()
    covered: Counter[int] = Counter()
    sizes: dict[int, int] = {}
    last: dict[int, int] = {}  # file -> chunk of its last record so far
    agreed = _agreed_sizes(state)
    for key, value in state.pairs(keys.CHUNK):
        ino, index = keys.number_at(key), keys.short_at(key, 9)
        row = state.inodes.find(ino)
        if row == NOWHERE:  # its file is unknown: it stays with its slices, for a repair with a backup
            for held in extents.slices(value):
                owners[held.slice] += 1
                kinds.setdefault(held.slice, (held.size, held.inline))
            continue
        if state.inodes.mode[row] >> 12 != REGULAR:
            planned.delete(key)
            notes.lost(f"chunk {index} of inode {ino} belonged to no file")
            continue
        before = extents.decode(value)
        sized = [one._replace(size=agreed[one.slice]) if one.slice in agreed else one for one in before]
        chunk = _sound(planned, sized, kinds, notes) if index < FILE_SIZE_MAX // CHUNK_BYTES else []
        run = min(extents.run_before(value), index - last.get(ino, -1) - 1) if chunk else 0
        if run:
            chunk = [chunk[0]._replace(off=run)]
        last[ino] = index
        if len(chunk) < len(before):
            notes.lost(f"a part of inode {ino}, chunk {index}: {len(before) - len(chunk)} extents were invalid")
        if chunk != before:
            planned.put(key, extents.encode(chunk)) if chunk else planned.delete(key)
        covered[ino] += extents.allocated(index, extents.encode(chunk))
        owners.update({one.slice for one in chunk} - {ZEROS})
        ends = [index * CHUNK_BYTES + one.pos + one.length for one in chunk if one.slice != ZEROS]
        if ends and ends[-1] > state.inodes.size[row]:
            sizes[ino] = max(sizes.get(ino, 0), ends[-1])
    for _, value in state.saved_chunks():
        for held in extents.slices(value):
            owners[held.slice] += 1
            kinds.setdefault(held.slice, (held.size, held.inline))
    _repair_inodes(planned, state, covered, sizes, notes)
    _repair_slices(planned, state, kinds, owners)
    _repair_classes(planned, state, kinds)


def _agreed_sizes(state: State) -> dict[int, int]:
    """The size that most owners give each shared slice. The size is part of the objects' names, so one damaged record must not
    decide it for all files of a pack."""
    shared = {keys.number_at(key) for key, _ in state.pairs(keys.SLICE_REFS)}
    if not shared:
        return {}
    votes = Counter(one for _, value in state.all_chunks() for one in extents.slices(value) if one.slice in shared)
    return {one.slice: one.size for one, count in reversed(votes.most_common()) if count > 1}


def _repair_inodes(
    planned: PlannedChanges, state: State, covered: Counter[int], sizes: dict[int, int], notes: RepairNotes
) -> None:
    """Correct `allocated`, and the size of files that are shorter than their data. `sizes`: where the data of those ends."""
    for row, (ino, allocated) in enumerate(zip(state.inodes.number, state.inodes.allocated, strict=True)):
        if allocated != covered[ino] or ino in sizes:
            inode = planned.inode(ino)
            assert inode is not None
            size = sizes.get(ino, state.inodes.size[row])
            planned.store(inode._replace(allocated=covered[ino], size=size))
            if ino in sizes:
                notes.made(f"inode {ino} had a size smaller than its data; its size is now {size} bytes")


def _sound(
    planned: PlannedChanges, chunk: list[Extent], kinds: dict[int, tuple[int, bool]], notes: RepairNotes
) -> list[Extent]:
    """The valid extents, in order. An extent that overlaps an earlier one is cut."""
    kept: list[Extent] = []
    at = 0
    for one in sorted(chunk):
        cut = extents.clip(one, at, CHUNK_BYTES)
        if cut.slice != ZEROS:
            cut = cut._replace(length=min(cut.length, cut.size - cut.off))
        if cut.length < 1 or not cut.slice or not fits(cut, CHUNK_BYTES):
            continue
        if cut.slice != ZEROS:
            if cut.slice not in kinds:
                kinds[cut.slice] = _kind(planned, cut)
                if cut.inline and not kinds[cut.slice][1]:
                    notes.lost(f"the inline bytes of slice {cut.slice} are incomplete; reading them gives an error")
            size, inline = kinds[cut.slice]
            cut = cut._replace(size=size, inline=inline)
        kept.append(cut)
        at = cut.pos + cut.length
    return kept


def _kind(planned: PlannedChanges, one: Extent) -> tuple[int, bool]:
    """Size and kind of a slice from now on: inline only if its data exists."""
    value = planned.get(keys.inline(one.slice))
    return one.size, value is not None and len(value) == one.size


def _repair_slices(planned: PlannedChanges, state: State, kinds: dict[int, tuple[int, bool]], owners: Counter[int]) -> None:
    # The record counts the owners beyond the first, so a slice with one owner has none.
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
