"""Chooses the slices that a pass moves to another storage class (docs/concepts/storage-classes.md).

The state counts the owners of a slice, but does not list them. So the plan adds up the owners that it meets in due files, and a
slice moves only if they are all there. Each name of a file brings an equal share of the file's chunks, and a chunk brings its
own saved versions. Any other owner, such as a file in the trash, keeps the slice where it is.
"""

from __future__ import annotations

import enum
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from fractions import Fraction
from itertools import islice
from typing import Final, NamedTuple

from keelfs.core import keys
from keelfs.core.data import extents, slices
from keelfs.core.inode.inode_flags import IMMUTABLE
from keelfs.core.lifecycle import slice_classes
from keelfs.core.lifecycle.classes import PricedClass, StoreClasses
from keelfs.core.lifecycle.clock import Cutoffs
from keelfs.core.lifecycle.due import DueEntry
from keelfs.core.lifecycle.rules import DirectoryPolicy
from keelfs.core.lifecycle.selection import FileMatcher, modified_ns, used_ns
from keelfs.core.lifecycle.uses import DAY_NS, UseMap
from keelfs.core.lifecycle.walk import WalkedEntry
from keelfs.core.model import Volume
from keelfs.core.paging import Paged
from keelfs.core.settings import block_bytes_of
from keelfs.core.snapshots import history
from keelfs.core.txn import ReadTxn

#: A move must pay for itself within this time.
PAYBACK_DAYS: Final = 365
#: A recalled slice stays for the age that its rule names, and at least for this time.
RECALLED_DAYS: Final = 7
#: The owners of a slice are checked in one step.
OWNERS_MAX: Final = 4096
_MONTH_DAYS: Final = 30
_GIB: Final = 1 << 30


class NotMoved(enum.StrEnum):
    """Why data that is due has not moved. Commands print these values."""

    QUEUED = "waiting for its turn"
    MIRROR = "waiting until a mirror's store has copied it"
    TOO_MANY = "left for a later pass"
    SHARED = "shared with a file or a name that is not due"
    CROWDED = f"shared by more than {OWNERS_MAX} files or names"
    BORROWED = "shared with another volume, or with the backups of a lost cluster"
    IN_USE = "open, or used or changed during the pass"
    SNAPSHOT = "in a held or mounted snapshot"
    IMMUTABLE = "immutable, so it must stay readable"
    NO_SAVING = "the move would cost more than it saves"
    EXPIRES = "a rule removes it within the new class's minimum duration"
    TOO_SOON = "the minimum duration of its present class has not ended"
    RECALLED = "recently recalled, or found to be imported or too well compressed"
    IMPORTED = "imported in place"
    ARCHIVED = "already in another archive class"
    ELSEWHERE = "found in another class in the store"
    CHANGING = "an earlier move or a recall has not ended"
    NO_CLASS = "the store has no such class"
    FAILED = "the move has failed"


@dataclass(slots=True, eq=False)
class MoveTally:
    """What has become of the data that is due under one policy. The counts go on changing while the plan is carried out."""

    moved_bytes: int = 0
    left_bytes: Counter[NotMoved] = field(default_factory=Counter)
    planned_bytes: int = 0
    waiting: NotMoved = NotMoved.QUEUED  # what holds up the planned bytes
    failure: str = ""

    @property
    def not_moved(self) -> Counter[NotMoved]:
        return self.left_bytes + Counter({self.waiting: self.planned_bytes})


class DueFile(NamedTuple):
    """One name of a file that is due for `target`."""

    due: DueEntry
    policy: DirectoryPolicy
    tally: MoveTally
    target: PricedClass
    read_ns: int  # as the walk saw it; a later read stops the move
    days_left: float  # until a rule may remove it; at most PAYBACK_DAYS
    recalled_before_ns: int  # a slice that was recalled later stays

    @property
    def entry(self) -> WalkedEntry:
        return self.due.entry


class DueChunk(NamedTuple):
    """A chunk of a due file, by its key."""

    file: DueFile
    key: bytes
    length: int  # the name's share of the bytes that the chunk uses of the slice


@dataclass(frozen=True, slots=True)
class PlannedMove:
    """A slice, and the due chunks that hold it: by key, directory and cookie, because a walk may find a name twice."""

    slice: int
    size: int
    chunks: dict[tuple[bytes, int, int], DueChunk]

    @property
    def target(self) -> PricedClass:
        """The warmest class for which one of its files is due."""
        return max((one.file.target for one in self.chunks.values()), key=lambda one: (not one.is_archive, one.price))

    @property
    def days_left(self) -> float:
        return max(one.file.days_left for one in self.chunks.values())


class MovePlan:
    """The plan of one pass over a volume. Its generators yield where the caller may pause, and raise CorruptState.

    It holds at most `chunks_max` chunks. Beyond that it keeps a sample of the slices, which `seed` chooses. A plan that simply
    stopped when it was full would meet the same slices in each pass, even if none of them can move."""

    def __init__(self, txn: ReadTxn, volume: Volume, cutoffs: Cutoffs, chunks_max: int, seed: int) -> None:
        self.volume: Final = volume
        self.classes: Final = StoreClasses.of(volume.settings_json)
        self.moves: Final[dict[int, PlannedMove]] = {}
        self.chunks = 0
        self._tallies: set[MoveTally] = set()
        self._txn = txn
        self._cutoffs = cutoffs
        self._block_bytes = block_bytes_of(volume.settings_json)
        self._chunks_max = chunks_max
        self._seed = seed
        self._one_in = 1

    def adding(
        self, findings: Iterable[DueEntry | None], policy: DirectoryPolicy, tally: MoveTally
    ) -> Iterator[DueEntry | None]:
        """Pass on what `due` finds under a policy, and add the files that are due for a move."""
        for found in findings:
            if found is not None and not found.rule.removes:
                yield from self._add_file(found, policy, tally)
            yield found

    def _add_file(self, due: DueEntry, policy: DirectoryPolicy, tally: MoveTally) -> Iterator[None]:
        entry, file = due.entry, self._due_file(due, policy, tally)
        self._tallies.add(tally)
        for key, value in Paged(self._txn).scan(keys.chunks(entry.inode.ino)):
            for slice_id, size in extents.in_objects(value):
                yield
                if self.present(slice_id).name == file.target.name:
                    continue
                length = sum(end - start for start, end in extents.used_ranges(value, slice_id)) // (entry.inode.nlink or 1)
                self._add(slice_id, size, DueChunk(file, key, length))
                while self.chunks > self._chunks_max:
                    yield from self._halve()

    def present(self, slice_id: int) -> PricedClass:
        """The class in which the state has a slice."""
        return self.classes.named(slice_classes.class_of(self._txn, slice_id))

    def objection(self, move: PlannedMove) -> NotMoved | None:
        """Why a slice of the finished plan cannot move now."""
        if not all(extents.holds(self._txn.get(one.key) or extents.EMPTY, move.slice) for one in move.chunks.values()):
            return NotMoved.IN_USE
        owners = 1 + slices.further_owners(self._txn, move.slice)
        shares = defaultdict[bytes, Fraction](Fraction)
        for one in move.chunks.values():
            shares[one.key] += Fraction(1, one.file.entry.inode.nlink or 1)
        if set(shares.values()) != {1}:
            return NotMoved.SHARED
        # Saved versions come and go with snapshots and backups, so they must be counted together with the owners.
        versions = (value for key in shares for _, value in self._txn.scan(keys.versions(key)))
        looked_at = islice(versions, OWNERS_MAX if owners > len(shares) else 0)
        saved = sum(extents.holds(history.saved_value(value) or extents.EMPTY, move.slice) for value in looked_at)
        return self._unfit(move) if len(shares) + saved == owners else NotMoved.SHARED

    def pays(self, move: PlannedMove, stored_part: float = 1.0) -> bool:
        """Whether a move saves more than it costs. `stored_part`: what compression has left of the blocks."""
        present, target, months = self.present(move.slice), move.target, move.days_left / _MONTH_DAYS

        def gain(size: int) -> float:
            size = int(size * stored_part)
            saved = (present.monthly_cost(size) - target.monthly_cost(size)) * months
            return saved - target.move_price - present.read_price * size / _GIB

        full, rest = divmod(move.size, self._block_bytes)
        return full * gain(self._block_bytes) + (gain(rest) if rest else 0) > 0

    def settle(self, move: PlannedMove, why: NotMoved | None, failure: str = "") -> None:
        """Take a slice out of the plan, and count it as moved unless there is a reason `why` not."""
        del self.moves[move.slice]
        for chunk in move.chunks.values():
            tally = chunk.file.tally
            tally.planned_bytes -= chunk.length
            tally.failure = tally.failure or failure
            if why is None:
                tally.moved_bytes += chunk.length
            else:
                tally.left_bytes[why] += chunk.length

    def note_stuck(self, failure: str) -> None:
        """Report why earlier changes do not end, for the policies whose data waits for one."""
        for tally in self._tallies:
            if tally.left_bytes[NotMoved.CHANGING]:
                tally.failure = tally.failure or failure

    def waits_for(self, why: NotMoved) -> None:
        """Tell the tallies what holds up the planned moves."""
        for tally in self._tallies:
            tally.waiting = why

    def _add(self, slice_id: int, size: int, chunk: DueChunk) -> None:
        name, tally = (chunk.key, chunk.file.entry.directory.inode.ino, chunk.file.entry.cookie), chunk.file.tally
        is_crowded = (1 + slices.further_owners(self._txn, slice_id)) * chunk.file.entry.inode.nlink > OWNERS_MAX
        why = NotMoved.CROWDED if is_crowded else self._unfit(PlannedMove(slice_id, size, {name: chunk}))
        if why or not self._is_sampled(slice_id):
            tally.left_bytes[why or NotMoved.TOO_MANY] += chunk.length
            if why is NotMoved.NO_CLASS:
                tally.failure = self.classes.objection(chunk.file.target.name)
        elif name not in (known := self.moves.setdefault(slice_id, PlannedMove(slice_id, size, {})).chunks):
            known[name] = chunk
            self.chunks += 1
            tally.planned_bytes += chunk.length

    def _unfit(self, move: PlannedMove) -> NotMoved | None:
        """Why a slice should not move, whoever else owns it."""
        present, target = self.present(move.slice), move.target
        since_ns = found.since_ns if (found := slice_classes.find(self._txn, move.slice)) else 0
        # The mover also records the default class if the store shows that a move is useless, so that passes seldom ask again.
        recalled_ns = since_ns if found and not found.name else 0
        reasons = {
            NotMoved.NO_CLASS: target.name not in self.classes.known,
            NotMoved.CHANGING: found and slice_classes.change_of(self._txn, self.volume.id, move.slice),
            NotMoved.ARCHIVED: present.is_archive,
            NotMoved.IMMUTABLE: target.is_archive
            and any(one.file.entry.inode.flags & IMMUTABLE for one in move.chunks.values()),
            NotMoved.EXPIRES: move.days_left < target.minimum_days,
            NotMoved.NO_SAVING: not self.pays(move),
            NotMoved.RECALLED: recalled_ns and any(recalled_ns >= one.file.recalled_before_ns for one in move.chunks.values()),
            NotMoved.TOO_SOON: present.minimum_days
            and (since_ns or _written_ns(move)) >= self._cutoffs.before(present.minimum_days * DAY_NS),
        }
        return next((why for why, applies in reasons.items() if applies), None)

    def _is_sampled(self, slice_id: int) -> bool:
        return not (slice_id + self._seed) % self._one_in

    def _halve(self) -> Iterator[None]:
        """Drop about half of the slices, and accept half as many from now on."""
        self._one_in *= 2
        for move in list(self.moves.values()):
            if not self._is_sampled(move.slice):
                self.settle(move, NotMoved.TOO_MANY)
                self.chunks -= len(move.chunks)
            yield

    def _due_file(self, due: DueEntry, policy: DirectoryPolicy, tally: MoveTally) -> DueFile:
        wanted, uses = due.rule.selection, UseMap(self._txn, self.volume.id)
        stays_ns = max(wanted.unused_ns or 0, wanted.unmodified_ns or 0, RECALLED_DAYS * DAY_NS)
        days_left = min([PAYBACK_DAYS, *_days_to_removals(due.entry, policy, self._cutoffs, uses)])
        target, read_ns = self.classes.named(due.rule.storage_class), uses.read_ns(due.entry.inode.ino)
        return DueFile(due, policy, tally, target, read_ns, days_left, self._cutoffs.before(stays_ns))


def _written_ns(move: PlannedMove) -> int:
    """Estimate when a slice without a record was written."""
    return min(one.file.entry.inode.ctime_ns for one in move.chunks.values())


def _days_to_removals(entry: WalkedEntry, policy: DirectoryPolicy, cutoffs: Cutoffs, uses: UseMap) -> Iterator[float]:
    """For each rule that will remove the file by its age, the days until then."""
    inode, moved_ns = entry.inode, entry.directory.moved_ns
    for rule in policy.rules:
        if not rule.removes:
            continue
        wanted = rule.selection
        ages = (modified_ns(inode, moved_ns), wanted.unmodified_ns), (used_ns(inode, moved_ns, uses), wanted.unused_ns)
        left_ns = [stamp_ns - cutoffs.before(age_ns) for stamp_ns, age_ns in ages if age_ns is not None]
        at_any_age = FileMatcher(wanted.at_any_age(), cutoffs, uses)
        names = [entry.name] if rule.keep is None else entry.path.split(b"/")
        # If its time has passed, keep=N spares the file: otherwise it would not be due for a move.
        if (
            max(left_ns, default=0) > 0
            and any(map(at_any_age.matches_name, names))
            and at_any_age.matches_inode(inode, moved_ns)
        ):
            yield max(left_ns) / DAY_NS
