"""Garbage collection: finds objects that no file needs, and removes them.

An object is garbage if, by its name, it belongs to a slice whose number was issued to a client, and this slice is in no file,
is not queued for deletion, and cannot be committed by any open session. This state is final: slice numbers are issued only
once, only the session to which a number was allocated can add its slice to a file, and only files that have the slice can share
it. So it does not matter what happens between reading the metadata and the removal. docs/internals/objects.md has the full
argument.

When in doubt, nothing is removed. The listing is read completely before the first removal, and any error ends the collection.
The metadata is read again after the listing, before anything is removed. Unknown objects are reported and left alone.
"""

from __future__ import annotations

import enum
import re
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import dropwhile, islice, pairwise, starmap, takewhile
from operator import itemgetter
from typing import Final, NamedTuple, Protocol

from keelfs.objects import sharing
from keelfs.objects.layout import ORIGIN_SHIFT, object_key
from keelfs.objects.object_store import ObjectInfo, ObjectStore, Seekable, Unfinished

_NAME: Final = re.compile(r"(\d{1,20})_(\d{1,10})_(\d{1,10})", re.ASCII)
_PAGE_BITS: Final = 16
_BATCH: Final = 1000


class ObjectKind(enum.StrEnum):
    """The classification of an object, by its name, its age and the metadata."""

    LIVE = "live"  # used by a file, or maybe by a file of a volume that was loaded from a dump (sharing.py)
    QUEUED = "queued"  # clients will delete it soon
    WRITING = "writing"  # a session may still commit it
    YOUNG = "young"  # not needed, but younger than the age limit
    LEAKED = "leaked"  # not needed
    UNKNOWN = "unknown"  # not one of our names, or a slice number that was never issued


class SliceSet:
    """A set for numbers that lie close together. It takes one bit for each: 8 KiB for 65,536 neighbours."""

    def __init__(self, numbers: Iterable[int] = ()) -> None:
        self._pages: dict[int, bytearray] = {}
        self.update(numbers)

    def update(self, numbers: Iterable[int]) -> None:
        pages = self._pages
        for number in numbers:
            page = pages.get(number >> _PAGE_BITS)
            if page is None:
                page = pages[number >> _PAGE_BITS] = bytearray(1 << _PAGE_BITS - 3)
            page[number >> 3 & (1 << _PAGE_BITS - 3) - 1] |= 1 << (number & 7)

    def __or__(self, other: SliceSet) -> SliceSet:
        both = SliceSet()
        for number in self._pages.keys() | other._pages.keys():
            bits = int.from_bytes(self._pages.get(number, b"")) | int.from_bytes(other._pages.get(number, b""))
            both._pages[number] = bytearray(bits.to_bytes(1 << _PAGE_BITS - 3))
        return both

    def firsts(self) -> list[int]:
        """Where each group of neighbours begins."""
        return [page << _PAGE_BITS for page in self._pages]

    def __contains__(self, number: int) -> bool:
        page = self._pages.get(number >> _PAGE_BITS)
        return page is not None and bool(page[number >> 3 & (1 << _PAGE_BITS - 3) - 1] >> (number & 7) & 1)


def is_kept(slice_id: int, kept_below: int) -> bool:
    """Whether a listed backup may need a slice, if it may need the volume's own slices below this number. A slice that came
    with a dump is older than any backup of its volume."""
    return slice_id < kept_below or bool(kept_below and slice_id >> ORIGIN_SHIFT)


class Needed(NamedTuple):
    """The slices that the metadata refers to, at one moment."""

    used: SliceSet
    pending_deletions: SliceSet
    allocated: Sequence[tuple[int, int]]  # first and last, ascending, no two overlap
    next_slice: int  # numbers from here on were not issued yet
    origin: int = 0  # `kind` is asked about the objects of this adopted origin, to which nobody adds any more
    kept_below: int = 0  # see `is_kept`

    def joined(self, other: Needed) -> Needed:
        """What either of two Raft groups needs."""
        allocated: list[tuple[int, int]] = []
        for first, last in sorted([*self.allocated, *other.allocated]):
            if allocated and first <= allocated[-1][1]:
                first, last = allocated[-1][0], max(last, allocated.pop()[1])
            allocated.append((first, last))
        next_slice, kept_below = max(self.next_slice, other.next_slice), max(self.kept_below, other.kept_below)
        return Needed(
            self.used | other.used,
            self.pending_deletions | other.pending_deletions,
            allocated,
            next_slice,
            kept_below=kept_below,
        )

    def kind(self, slice_id: int) -> ObjectKind:
        slice_id |= self.origin << ORIGIN_SHIFT
        if slice_id in self.used or is_kept(slice_id, self.kept_below):
            return ObjectKind.LIVE
        if slice_id in self.pending_deletions:
            return ObjectKind.QUEUED
        at = bisect_left(self.allocated, slice_id, key=itemgetter(1))
        if at < len(self.allocated) and self.allocated[at][0] <= slice_id:
            return ObjectKind.WRITING
        return ObjectKind.LEAKED if self.origin or 0 < slice_id < self.next_slice else ObjectKind.UNKNOWN


class ObjectCount(NamedTuple):
    objects: int = 0
    bytes: int = 0


class Leaked(Protocol):
    """A list, or a file that stands for one."""

    def append(self, info: ObjectInfo, /) -> None: ...

    def __iter__(self) -> Iterator[ObjectInfo]: ...

    def __len__(self) -> int: ...


class GarbageReport(NamedTuple):
    """The objects in the store by kind, the leaked ones, and the names of some unknown ones."""

    counts: dict[ObjectKind, ObjectCount]
    leaked: Leaked
    unknown: list[str]


def joined(findings: Sequence[GarbageReport]) -> GarbageReport:
    """The counts and unknown names of several prefixes."""
    counts = {kind: ObjectCount(*map(sum, zip(*[one.counts[kind] for one in findings], strict=True))) for kind in ObjectKind}
    return GarbageReport(counts, [], [name for one in findings for name in one.unknown][:UNKNOWN_SHOWN])


class Keys(NamedTuple):
    """The keys above `after`, up to `last`. An empty one is no limit."""

    after: str = ""
    last: str = ""


#: Plain data: the kind, a number of objects, their bytes; for a single object that is reported, also its key and time.
Tally = tuple[str, int, int, str, float]


UNKNOWN_SHOWN: Final = 20


def slice_of(volume: str, key: str) -> int | None:
    """The slice that an object with this name belongs to, or None."""
    found = _NAME.fullmatch(key.rpartition("/")[2])
    if found is None:
        return None
    slice_id, index, size = map(int, found.groups())
    if slice_id >> ORIGIN_SHIFT or object_key(volume, slice_id, index, size) != key:
        return None
    return slice_id


def divided(volume: str, needed: Needed, parts: int) -> list[Keys]:
    """At most `parts` ranges that cover all keys. Each has about equally many of the used folders of a million numbers."""
    own = [first & (1 << ORIGIN_SHIFT) - 1 for first in needed.used.firsts() if first >> ORIGIN_SHIFT == needed.origin]
    names = sorted({object_key(volume, first, 0, 0).rsplit("/", 2)[0] + "/" for first in own})
    step = max(-(-len(names) // parts), 1)
    return list(starmap(Keys, pairwise(["", *names[step::step], ""])))


def survey(store: ObjectStore, volume: str, needed: Needed, before_s: float, part: Keys) -> Iterator[Tally]:
    """Classify the objects in a range. Those that were written after `before_s` are young. Raises ObjectStoreError."""
    objects, sizes = dict.fromkeys(ObjectKind, 0), dict.fromkeys(ObjectKind, 0)
    shown = 0
    for info, kind in _judged(store, volume, needed, part):
        if kind is ObjectKind.LEAKED and info.modified_s > before_s:
            kind = ObjectKind.YOUNG
        if kind is ObjectKind.LEAKED or (kind is ObjectKind.UNKNOWN and (shown := shown + 1) <= UNKNOWN_SHOWN):
            yield kind.value, 1, info.size, info.key, info.modified_s
        else:
            objects[kind] += 1
            sizes[kind] += info.size
    yield from [(kind.value, objects[kind], sizes[kind], "", 0.0) for kind in ObjectKind]


def added_up(tallies: Iterable[Tally], leaked: Leaked) -> GarbageReport:
    """The result of all ranges. `leaked` must be empty."""
    counts, unknown = dict.fromkeys(ObjectKind, ObjectCount()), list[str]()
    for name, objects, size, key, modified_s in tallies:
        kind = ObjectKind(name)
        counts[kind] = ObjectCount(counts[kind].objects + objects, counts[kind].bytes + size)
        if key and kind is ObjectKind.LEAKED:
            leaked.append(ObjectInfo(key, size, modified_s))
        elif key:
            unknown.append(key)
    return GarbageReport(counts, leaked, unknown[:UNKNOWN_SHOWN])


def _judged(store: ObjectStore, volume: str, needed: Needed, part: Keys) -> Iterator[tuple[ObjectInfo, ObjectKind]]:
    shared = sharing.last_shared(store, volume)
    if part.after and isinstance(store, Seekable):
        listed = store.list_after(f"{volume}/", part.after)
    else:
        listed = dropwhile(lambda info: info.key <= part.after, store.list(f"{volume}/"))
    for info in takewhile(lambda info: info.key <= part.last, listed) if part.last else listed:
        if (slice_id := slice_of(volume, info.key)) is not None:
            yield info, ObjectKind.LIVE if slice_id <= shared else needed.kind(slice_id)
        elif not sharing.is_note(info.key):  # a note is not data: it records who uses the objects
            yield info, ObjectKind.UNKNOWN
    if not part.after and isinstance(store, Unfinished):
        for info in store.unfinished(f"{volume}/"):
            yield info, ObjectKind.LEAKED


def remove(
    store: ObjectStore, volume: str, leaked: Iterable[ObjectInfo], metadata: Callable[[], Needed]
) -> Iterator[ObjectCount]:
    """Remove the objects that were found to be leaked, in batches. Yields the total so far. `metadata` must read all metadata
    again, consistently and as of a moment after the call, or raise. Objects that it needs after all stay: that would be a bug,
    but must not lose data. Raises ObjectStoreError."""
    needed, shared = metadata(), sharing.last_shared(store, volume)
    confirmed = (info for info in leaked if _is_leaked(volume, info.key, needed, shared))
    gone = ObjectCount()
    while batch := list(islice(confirmed, _BATCH)):
        store.delete([info.key for info in batch])
        gone = ObjectCount(gone.objects + len(batch), gone.bytes + sum(info.size for info in batch))
        yield gone


def _is_leaked(volume: str, key: str, needed: Needed, shared: int) -> bool:
    slice_id = slice_of(volume, key)
    return slice_id is None or (
        slice_id > shared and needed.kind(slice_id) is ObjectKind.LEAKED
        # Without a slice: an interrupted upload.
    )
