"""Finds the units of one directory that a rule with keep=N no longer keeps.

Rules
 - A *series* consists of one user's units whose names differ only in a number, the *step*. The rule keeps N units of each
   series. So a checkpoint is never displaced by another user's, by another job's, or by `ckpt-9.tmp`.
 - Units with the same step may be parts of one checkpoint, so the rule reports them and leaves them alone.
 - A unit is *superseded* if N others are newer in each of three orderings: by latest ctime, by latest mtime, and by the log
   order of the writes to each unit's largest file. No single ordering is reliable. A chmod or a restore distorts the ctimes. A
   wrong clock, or a note added to an old checkpoint, distorts the ctimes and mtimes. `cp -a` distorts the ctimes and the log
   order.
 - A unit counts as newer only if it has data, and at least as many parts (units.py) as the older unit, because a job that
   crashes while saving leaves fewer parts. At least one of the newer units must have stopped changing.
 - The unit with the highest step is always kept, because jobs resume from it, and `cp -r` distorts all three orderings.
"""

from __future__ import annotations

import enum
import heapq
import math
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from keelfs.core.inode import ancestors
from keelfs.core.lifecycle import units
from keelfs.core.lifecycle.clock import Cutoffs
from keelfs.core.lifecycle.rules import UNIT_AGE_NS, PolicyRule
from keelfs.core.lifecycle.units import Unit
from keelfs.core.lifecycle.walk import WalkedEntry

#: The limit on the units and link targets of one directory, which are compared in memory.
NAMES_MAX: Final = 50_000

_NAMED_STEP: Final = re.compile(rb"(?:step|iter|iteration)[=_-]?(\d+)", re.IGNORECASE)
_DATE: Final = rb"20\d\d-?(?:0[1-9]|1[0-2])-?[0-3]\d(?:[T_-](?:\d{6}|\d\d(?:[-:]\d\d){1,2}))?(?!\d)"
#: Matches a number or a date. The numbers of shards and jobs match without being captured, since they are not steps.
_NUMBER: Final = re.compile(rb"(?:rank|shard|part|job|seed|fold)[=_-]?\d+|\d+-of-\d+|(%b|\d+)" % _DATE, re.IGNORECASE)
#: Matches numbers that change along with the step, such as the loss. They are ignored when names are grouped into series.
_PROGRESS: Final = re.compile(rb"(epoch|loss|acc|accuracy|samples)[=_-]?\d+(?:\.\d+)?", re.IGNORECASE)
#: Matches the words that mark a name as another copy of a checkpoint, as opposed to a part of it.
_COPY: Final = re.compile(rb"(?<![a-z])(?:best|last|latest|final|tmp|temp|partial|incomplete)(?![a-z])", re.IGNORECASE)


class Refusal(enum.StrEnum):
    """Why a rule cannot judge an entry. Commands print these values."""

    SAME_STEP = (
        "another entry has the same number, so both may be parts of one checkpoint; "
        "give each checkpoint and each job its own directory, or narrow name="
    )
    NO_SERIES = (
        "the matching names differ in more than one number, so they may be unrelated; number them alike, or narrow name="
    )
    TOO_LARGE = f"it has more than {units.ENTRIES_MAX} entries or {units.OWNERS_MAX} owners; use `keelfs file remove`"
    TOO_MANY = f"its directory has more than {NAMES_MAX} matching names and link targets; remove some, or narrow name="


class KeepReason(enum.StrEnum):
    """Why a rule with keep=N keeps a unit in addition to the N newest. Commands print these values."""

    CHANGED = "changed too recently"
    READ = "read too recently (a read counts until midnight UTC; with unmodified= alone, reads do not count)"
    LINKED = "named by a symbolic link"
    IN_DOUBT = "not clearly superseded (newer ones are too recent or have fewer files, or times and steps disagree)"


OnRefusal = Callable[[WalkedEntry, Refusal], None]


class Superseded(NamedTuple):
    """A superseded unit, and the newer entries that supersede it."""

    unit: Unit
    newer: tuple[WalkedEntry, ...]  # many units share this tuple


class _Name(NamedTuple):
    series: bytes
    step: int  # -1 if the name has no step
    copy: bytes


def superseded(
    candidates: Sequence[Unit], rule: PolicyRule, cutoffs: Cutoffs, on_refusal: OnRefusal, kept_counts: Counter[KeepReason]
) -> Iterator[Superseded | None]:
    """Yield the units of a directory that the rule does not keep, regardless of their age.

    None is a point at which to pause. Units that are kept beyond N are counted in `kept_counts`.
    """
    names, steps = dict[Unit, _Name](), Counter[tuple[int, int, bytes]]()
    for unit in candidates:
        name = names[unit] = _parse(unit.top.name, rule.selection.names)
        steps[unit.top.inode.uid, name.step, name.copy] += name.step >= 0
        yield None
    all_series = defaultdict[tuple[int, bytes], list[Unit]](list)
    for unit, name in names.items():
        if unit.entries > units.ENTRIES_MAX or len(unit.owners) > units.OWNERS_MAX:
            on_refusal(unit.top, Refusal.TOO_LARGE)
        elif steps[unit.top.inode.uid, name.step, name.copy] > 1:
            on_refusal(unit.top, Refusal.SAME_STEP)
        elif rule.keep:
            all_series[unit.top.inode.uid, name.series].append(unit)
        else:
            yield Superseded(unit, ())
        yield None
    keep = rule.keep or 0
    unrelated = defaultdict[int, list[Unit]](list)
    age_ns = min(UNIT_AGE_NS, max(rule.selection.unused_ns or 0, rule.selection.unmodified_ns or 0))
    settled_ns = cutoffs.before(age_ns) if age_ns else math.inf
    for (uid, _), members in all_series.items():
        if len(members) == 1 and not names[members[0]].copy:
            unrelated[uid] += members
        highest = max(members, key=lambda unit: (unit.size > 0, names[unit].step))
        surplus = len(members) - keep
        for verdict in _rank(members, highest, keep, settled_ns):
            surplus -= verdict is not None
            yield verdict
        if surplus > 0:
            kept_counts[KeepReason.IN_DOUBT] += surplus
    for unit in (unit for members in unrelated.values() if len(members) > keep for unit in members):
        on_refusal(unit.top, Refusal.NO_SERIES)
        yield None


def _parse(name: bytes, patterns: Sequence[bytes]) -> _Name:
    """Split a name into its series, step and copy marker.

    The step is the number after "step" or "iter", or else the first number after the literal prefix of the pattern.
    """
    prefixes = (re.split(rb"[*?\[]", pattern)[0].rstrip(b"0123456789") for pattern in patterns)
    prefix_length = max((len(prefix) for prefix in prefixes if name.startswith(prefix)), default=0)
    numbers = (number for kind in (_NAMED_STEP, _NUMBER) for number in kind.finditer(name) if number.end(1) > prefix_length)
    copy = b"".join(_COPY.findall(name))
    if (step := next(numbers, None)) is None:
        return _Name(name, -1, copy)
    series = _PROGRESS.sub(rb"\1", name[: step.start(1)] + b"/" + name[step.end(1) :])
    return _Name(series, int(re.sub(rb"\D", b"", step[1])), copy)


def _rank(members: list[Unit], highest: Unit, keep: int, settled_ns: float) -> Iterator[Superseded | None]:
    """Yield the superseded units of a series. Units that last changed before `settled_ns` are no longer being written."""
    by_parts = defaultdict[int, list[Unit]](list)
    for unit in members:
        by_parts[unit.parts].append(unit)
    newest, settled = _Newest(keep), _Newest(1)
    for parts in sorted(by_parts, reverse=True):
        for unit in by_parts[parts]:
            if unit.size:
                newest.add(unit)
                if unit.ctime_ns < settled_ns:
                    settled.add(unit)
            yield None
        newer = tuple((newest.entries() | settled.entries()).values())
        for unit in by_parts[parts]:
            yield Superseded(unit, newer) if unit is not highest and newest.outrank(unit) and settled.outrank(unit) else None


class _Newest:
    """Tracks the `keep` newest units in each of the three orderings. A hard-linked file counts once."""

    def __init__(self, keep: int) -> None:
        self._keep = keep
        self._heaps: tuple[list[tuple[tuple[int, ...], WalkedEntry]], ...] = ([], [], [])

    def add(self, unit: Unit) -> None:
        inode = unit.top.inode
        for heap, rank in zip(self._heaps, _ranks(unit), strict=True):
            if not (ancestors.has_links(inode) and any(entry.inode.ino == inode.ino for _, entry in heap)):
                (heapq.heappush if len(heap) < self._keep else heapq.heappushpop)(heap, (rank, unit.top))

    def outrank(self, unit: Unit) -> bool:
        """Whether `keep` tracked units are newer than `unit` in each ordering."""
        return all(len(heap) == self._keep and rank < heap[0][0] for heap, rank in zip(self._heaps, _ranks(unit), strict=True))

    def entries(self) -> dict[int, WalkedEntry]:
        return {entry.cookie: entry for heap in self._heaps for _, entry in heap}


def _ranks(unit: Unit) -> tuple[tuple[int, ...], ...]:
    """Return a unit's rank in each ordering. The cookie breaks ties."""
    cookie = unit.top.cookie
    return (unit.ctime_ns, cookie), (unit.mtime_ns, cookie), (*unit.largest[1:], cookie)
