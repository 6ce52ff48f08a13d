"""Finds the files for which a rule of a policy is due.

Rules
 - A policy covers the tree below its directory, except subdirectories that have their own.
 - If several rules are due, a removal wins. Of several moves, the last one in the policy wins.
 - A rule with keep=N judges whole units (units.py), and does not look for further ones inside, where shards may have similar
   names. It is due for those that are superseded (series.py) and old enough: a removal for the unit, a move for its files.
 - It *keeps* the units that are not superseded: no rule with the same action touches them. It also keeps those that a symbolic
   link names from their directory, from the one above it, or from another unit.
 - If it removes, no other rule removes a part of one of its units.
 - Directories, sockets, FIFOs and devices go only with a unit. The kernel uses the last three without a request, so their age
   means nothing.

The caller checks what the inodes do not tell, such as whether a file is open.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from typing import NamedTuple

from keelfs.core.inode import ancestors
from keelfs.core.lifecycle import rules, series, units, walk
from keelfs.core.lifecycle.clock import Cutoffs
from keelfs.core.lifecycle.rules import DirectoryPolicy, PolicyRule
from keelfs.core.lifecycle.selection import FileMatcher
from keelfs.core.lifecycle.series import Kept, OnRefusal, Refusal, Superseded
from keelfs.core.lifecycle.units import Unit
from keelfs.core.lifecycle.uses import UseMap
from keelfs.core.lifecycle.walk import WalkedDirectory, WalkedEntry
from keelfs.core.model import Inode
from keelfs.core.txn import ReadTxn


class DueEntry(NamedTuple):
    """An entry, and the rule that is due for it."""

    entry: WalkedEntry
    rule: PolicyRule
    superseded_by: tuple[tuple[WalkedEntry, ...], ...] = ()  # for each rule with keep=N; many entries share the inner tuples
    outranked: tuple[PolicyRule, ...] = ()  # the other rules that are due
    unit: Unit | None = None  # if the rule has keep=N: what it removes, or what the file to move is a part of

    @property
    def newer(self) -> list[WalkedEntry]:
        """The entries without which a rule with keep=N would spare this one."""
        return [one for entries in self.superseded_by for one in entries]


class _Standing(enum.Enum):
    """What a rule with keep=N says of an entry, unless it is superseded."""

    UNMATCHED = enum.auto()
    KEPT = enum.auto()


_Verdict = _Standing | Superseded


@dataclass(frozen=True, slots=True)
class _Level:
    """A directory that is being walked. The dictionaries have the rules with keep=N, by their positions in the policy."""

    entries: Iterator[WalkedEntry]
    verdicts: dict[int, _Verdict]  # on the directory itself
    superseded: dict[int, dict[bytes, Superseded]]  # for the rules that it has not matched, by name
    linked: set[bytes] = field(default_factory=set)  # the names in the targets of its links, and each two in a row as a path


def due(
    txn: ReadTxn,
    directory: Inode,
    policy: DirectoryPolicy,
    cutoffs: Cutoffs,
    below: tuple[bytes, ...] = (),
    enters: Callable[[Inode], bool] = lambda _: True,
    on_refusal: OnRefusal = lambda entry, why: None,
    kept: Counter[Kept] | None = None,
) -> Iterator[DueEntry | None]:
    """Yield what is due under a directory's policy, which need not be set yet. None is only a place to pause, and the state may
    change there. `below` limits the search to a subdirectory, given by the names on the way, and `enters` chooses among
    the directories in it. `on_refusal` gets the entries that a rule with keep=N cannot judge, and `kept` counts
    the units beyond N that it does not remove. Raises CorruptState."""
    if not policy.rules:
        return
    judge = _Judge(txn, policy, cutoffs, directory.volume, on_refusal, Counter() if kept is None else kept)
    unmatched: dict[int, _Verdict] = {at: _Standing.UNMATCHED for at, rule in enumerate(policy.rules) if rule.keep is not None}
    levels = [(yield from judge.level(walk.top(txn, directory), unmatched, set()))]
    while levels:
        entry = next(levels[-1].entries, None)
        if entry is None:
            levels.pop()
            yield None
        elif len(levels) <= len(below) and entry.name != below[len(levels) - 1]:
            yield None
        elif not entry.inode.is_dir:
            yield judge.due_for(entry, judge.verdicts(levels[-1], entry))
        else:
            is_covered = rules.of(txn, entry.inode) is None and len(levels) < len(ancestors.LEVELS)
            is_wanted = is_covered and (len(levels) <= len(below) or enters(entry.inode))
            if is_wanted and (inside := walk.enter(txn, entry)) is not None:
                verdicts = judge.verdicts(levels[-1], entry)
                removal = judge.due_for(entry, verdicts)
                yield removal
                if removal is None:
                    levels.append((yield from judge.level(inside, verdicts, levels[-1].linked)))
            yield None


class _Judge:
    """Applies the rules of one policy to entries."""

    def __init__(
        self, txn: ReadTxn, policy: DirectoryPolicy, cutoffs: Cutoffs, volume: int, on_refusal: OnRefusal, kept: Counter[Kept]
    ) -> None:
        self._kept = kept
        self._cutoffs = cutoffs
        self._on_refusal = on_refusal
        self._txn = txn
        self._rules = policy.rules
        self._matchers = [FileMatcher(rule.selection, cutoffs, UseMap(txn, volume)) for rule in policy.rules]
        self._at_any_age = [FileMatcher(rule.selection.at_any_age(), cutoffs, UseMap(txn, volume)) for rule in policy.rules]
        self._order = sorted(range(len(self._rules)), key=lambda at: (0, at) if self._rules[at].removes else (1, -at))

    def level(
        self, directory: WalkedDirectory, verdicts: dict[int, _Verdict], linked_above: set[bytes]
    ) -> Generator[None, None, _Level]:
        """Prepare the walk through a directory, by finding its superseded units."""
        searching = [at for at, verdict in verdicts.items() if verdict is _Standing.UNMATCHED]
        level = _Level(walk.entries(self._txn, directory), verdicts, {at: {} for at in searching})
        selected = (yield from self._survey(directory, searching, level.linked)) if searching else {}
        for at, candidates in selected.items():
            rule = self._rules[at]
            kept = self._kept if rule.removes and rule.keep else Counter()
            for verdict in series.superseded(candidates, rule, self._cutoffs, self._on_refusal, kept):
                yield None
                if verdict is None:
                    continue
                unit, name = verdict.unit, verdict.unit.top.name
                if name in level.linked or directory.name + b"/" + name in linked_above:
                    kept[Kept.LINKED] += 1
                    continue
                level.superseded[at][name] = verdict
                if not unit.is_old(rule.selection, self._cutoffs):
                    kept[Kept.READ if unit.is_old(rule.selection, self._cutoffs, counts_reads=False) else Kept.CHANGED] += 1
        return level

    def _survey(
        self, directory: WalkedDirectory, searching: list[int], linked: set[bytes]
    ) -> Generator[None, None, dict[int, list[Unit]]]:
        """Return the units that each of these rules selects in a directory, and fill `linked`."""
        selected: dict[int, list[Unit]] = {at: [] for at in searching}
        count, unit = 0, None
        for entry in walk.entries(self._txn, directory):
            self._note_link(entry.inode, entry.name, linked)
            matching = [at for at in searching if self._matchers[at].matches_name(entry.name)]
            if matching and (entry.inode.is_dir or entry.inode.is_reg):
                count, unit = count + 1, Unit(entry)
                for part in unit.survey(self._txn, self._cutoffs.wall_ns, units.ENTRIES_MAX):
                    self._note_link(part.inode, entry.name, linked)
                    yield None
                for at in matching:
                    if self._at_any_age[at].matches_inode(entry.inode._replace(size=unit.size), 0):
                        selected[at].append(unit)
            if unit is not None and count + len(linked) > series.NAMES_MAX:
                self._on_refusal(unit.top, Refusal.TOO_MANY)
                return {}
            yield None
        return selected

    def _note_link(self, inode: Inode, own_name: bytes, linked: set[bytes]) -> None:
        """Add what a symbolic link names, except the entry in which it is itself."""
        if inode.is_symlink and len(linked) <= series.NAMES_MAX:
            names = units.names_in_link(self._txn, inode.ino)
            linked.update(set(names) - {own_name}, map(b"/".join, pairwise(names)))

    def verdicts(self, level: _Level, entry: WalkedEntry) -> dict[int, _Verdict]:
        """What the rules with keep=N say of an entry. They keep symbolic links, such as `ckpt-latest`."""
        return level.verdicts | {
            at: superseded.get(entry.name, _Standing.KEPT)
            for at, superseded in level.superseded.items()
            if self._matchers[at].matches_name(entry.name)
        }

    def due_for(self, entry: WalkedEntry, verdicts: dict[int, _Verdict]) -> DueEntry | None:
        """The rule that wins for an entry, if any is due."""
        winners = [
            at for at in self._order if self._is_due(at, entry, verdicts.get(at)) and not self._is_spared(at, entry, verdicts)
        ]
        if not winners:
            return None
        rule, *outranked = (self._rules[at] for at in winners)
        superseded = {at: verdict for at, verdict in verdicts.items() if isinstance(verdict, Superseded)}
        unit = None if rule.keep is None else superseded[winners[0]].unit
        return DueEntry(entry, rule, tuple(verdict.newer for verdict in superseded.values()), tuple(outranked), unit)

    def _is_due(self, at: int, entry: WalkedEntry, verdict: _Verdict | None) -> bool:
        rule, matcher, inode = self._rules[at], self._matchers[at], entry.inode
        if verdict is None:
            is_file = inode.is_reg or (rule.removes and inode.is_symlink)
            return is_file and matcher.matches_name(entry.name) and matcher.matches_inode(inode, entry.directory.moved_ns)
        if not isinstance(verdict, Superseded) or not verdict.unit.is_old(rule.selection, self._cutoffs):
            return False
        top = verdict.unit.top.inode
        return inode.ino == top.ino if rule.removes else inode.is_reg and units.belongs_to(entry, top.uid)

    def _is_spared(self, at: int, entry: WalkedEntry, verdicts: dict[int, _Verdict]) -> bool:
        """Whether a rule with keep=N shields the entry from the rule at this position."""
        rule = self._rules[at]
        for verdict in (verdict for other, verdict in verdicts.items() if self._rules[other].removes == rule.removes):
            if verdict is _Standing.KEPT:
                return True
            if (
                rule.removes
                and isinstance(verdict, Superseded)
                and (rule.keep is None or verdict.unit.top.inode.ino != entry.inode.ino)
            ):
                return True
        return False
