"""Finds the files for which a rule of a policy is due.

Rules
 - A policy covers the tree below its directory, except subdirectories that have their own.
 - If several rules are due, a removal wins. Of several moves to a storage class, the last one in the policy wins.
 - A rule with keep=N applies to whole units (units.py). It does not search inside a unit for more units, because a checkpoint's
   shards may have similar names. The rule is due for units that are superseded (series.py) and old enough. A removal then
   applies to the unit as a whole, and a move to each of the unit's files.
 - A rule with keep=N *keeps* the units that are not superseded: no rule with the same action touches them. A unit is also kept
   if a symbolic link points to it, and that link is in the unit's directory, in the directory above, or in another unit.
 - If a rule with keep=N is a removal, other rules must not remove a part of a unit that it matches.
 - Directories, sockets, FIFOs and devices are removed only as part of a unit. The kernel uses the last three without sending a
   request, so their age means nothing.

The caller checks the conditions that the inodes do not record, such as whether a file is open.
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
from keelfs.core.lifecycle.series import KeepReason, OnRefusal, Refusal, Superseded
from keelfs.core.lifecycle.units import Unit
from keelfs.core.lifecycle.uses import UseMap
from keelfs.core.lifecycle.walk import WalkedDirectory, WalkedEntry
from keelfs.core.model import Inode
from keelfs.core.txn import ReadTxn


class DueEntry(NamedTuple):
    """An entry, and the rule that is due for it."""

    entry: WalkedEntry
    rule: PolicyRule
    # For each rule with keep=N, the newer entries that supersede this one. Many DueEntry objects share the inner tuples.
    superseded_by: tuple[tuple[WalkedEntry, ...], ...] = ()
    outranked: tuple[PolicyRule, ...] = ()  # the other rules that are due
    unit: Unit | None = None  # for a rule with keep=N: the unit to remove, or the unit of the file to move

    @property
    def newer(self) -> list[WalkedEntry]:
        """The newer entries that supersede this one under the rules with keep=N."""
        return [entry for entries in self.superseded_by for entry in entries]


class _Standing(enum.Enum):
    """The verdict of a rule with keep=N on an entry that is not superseded."""

    UNMATCHED = enum.auto()
    KEPT = enum.auto()


_Verdict = _Standing | Superseded


@dataclass(frozen=True, slots=True)
class _Level:
    """The state of a directory that is being walked. The dictionaries are keyed by the indexes of the rules with keep=N."""

    entries: Iterator[WalkedEntry]
    verdicts: dict[int, _Verdict]  # the verdicts on the directory itself
    # The superseded units in this directory, by name. Rules that matched this directory or an ancestor as a unit are left out.
    superseded: dict[int, dict[bytes, Superseded]]
    # The path components in the targets of this directory's symlinks, and each adjacent pair of components as "a/b".
    linked: set[bytes] = field(default_factory=set)


def due(
    txn: ReadTxn,
    directory: Inode,
    policy: DirectoryPolicy,
    cutoffs: Cutoffs,
    below: tuple[bytes, ...] = (),
    enters: Callable[[Inode], bool] = lambda _: True,
    on_refusal: OnRefusal = lambda entry, reason: None,
    kept: Counter[KeepReason] | None = None,
) -> Iterator[DueEntry | None]:
    """Yield the entries below a directory for which a rule of `policy` is due. The policy need not be set yet.

    None is a point at which the caller may pause and the state may change. Raises CorruptState.

    - `below`: limits the search to the subdirectory with these path components.
    - `enters`: selects the directories to descend into from there.
    - `on_refusal`: is called for each entry that a rule with keep=N cannot evaluate.
    - `kept`: counts, by reason, the units beyond N that such a rule does not remove.
    """
    if not policy.rules:
        return
    evaluator = _RuleEvaluator(txn, policy, cutoffs, directory.volume, on_refusal, Counter() if kept is None else kept)
    unmatched: dict[int, _Verdict] = {
        index: _Standing.UNMATCHED for index, rule in enumerate(policy.rules) if rule.keep is not None
    }
    levels = [(yield from evaluator.level(walk.top(txn, directory), unmatched, set()))]
    while levels:
        entry = next(levels[-1].entries, None)
        if entry is None:
            levels.pop()
            yield None
        elif len(levels) <= len(below) and entry.name != below[len(levels) - 1]:
            yield None
        elif not entry.inode.is_dir:
            yield evaluator.due_for(entry, evaluator.verdicts(levels[-1], entry))
        else:
            is_covered = rules.of(txn, entry.inode) is None and len(levels) < len(ancestors.LEVELS)
            should_enter = is_covered and (len(levels) <= len(below) or enters(entry.inode))
            if should_enter and (subdirectory := walk.enter(txn, entry)) is not None:
                verdicts = evaluator.verdicts(levels[-1], entry)
                removal = evaluator.due_for(entry, verdicts)
                yield removal
                if removal is None:
                    levels.append((yield from evaluator.level(subdirectory, verdicts, levels[-1].linked)))
            yield None


class _RuleEvaluator:
    """Applies the rules of one policy to entries."""

    def __init__(
        self,
        txn: ReadTxn,
        policy: DirectoryPolicy,
        cutoffs: Cutoffs,
        volume: int,
        on_refusal: OnRefusal,
        kept_counts: Counter[KeepReason],
    ) -> None:
        self._kept_counts = kept_counts
        self._cutoffs = cutoffs
        self._on_refusal = on_refusal
        self._txn = txn
        self._rules = policy.rules
        self._matchers = [FileMatcher(rule.selection, cutoffs, UseMap(txn, volume)) for rule in policy.rules]
        self._at_any_age = [FileMatcher(rule.selection.at_any_age(), cutoffs, UseMap(txn, volume)) for rule in policy.rules]
        self._order = sorted(
            range(len(self._rules)), key=lambda index: (0, index) if self._rules[index].removes else (1, -index)
        )

    def level(
        self, directory: WalkedDirectory, verdicts: dict[int, _Verdict], linked_above: set[bytes]
    ) -> Generator[None, None, _Level]:
        """Prepare the walk through a directory, by finding its superseded units."""
        rule_indexes = [index for index, verdict in verdicts.items() if verdict is _Standing.UNMATCHED]
        level = _Level(walk.entries(self._txn, directory), verdicts, {index: {} for index in rule_indexes})
        selected = (yield from self._survey(directory, rule_indexes, level.linked)) if rule_indexes else {}
        for index, candidates in selected.items():
            rule = self._rules[index]
            kept_counts = self._kept_counts if rule.removes and rule.keep else Counter()
            for verdict in series.superseded(candidates, rule, self._cutoffs, self._on_refusal, kept_counts):
                yield None
                if verdict is None:
                    continue
                unit, name = verdict.unit, verdict.unit.top.name
                if name in level.linked or directory.name + b"/" + name in linked_above:
                    kept_counts[KeepReason.LINKED] += 1
                    continue
                level.superseded[index][name] = verdict
                if not unit.is_old(rule.selection, self._cutoffs):
                    only_read = unit.is_old(rule.selection, self._cutoffs, counts_reads=False)
                    kept_counts[KeepReason.READ if only_read else KeepReason.CHANGED] += 1
        return level

    def _survey(
        self, directory: WalkedDirectory, rule_indexes: list[int], linked: set[bytes]
    ) -> Generator[None, None, dict[int, list[Unit]]]:
        """Return the units that each of these rules selects in a directory, and fill `linked`."""
        selected: dict[int, list[Unit]] = {index: [] for index in rule_indexes}
        count, unit = 0, None
        for entry in walk.entries(self._txn, directory):
            self._note_link(entry.inode, entry.name, linked)
            matching = [index for index in rule_indexes if self._matchers[index].matches_name(entry.name)]
            if matching and (entry.inode.is_dir or entry.inode.is_reg):
                count, unit = count + 1, Unit(entry)
                for part in unit.survey(self._txn, self._cutoffs.wall_ns, units.ENTRIES_MAX):
                    self._note_link(part.inode, entry.name, linked)
                    yield None
                for index in matching:
                    if self._at_any_age[index].matches_inode(entry.inode._replace(size=unit.size), 0):
                        selected[index].append(unit)
            if unit is not None and count + len(linked) > series.NAMES_MAX:
                self._on_refusal(unit.top, Refusal.TOO_MANY)
                return {}
            yield None
        return selected

    def _note_link(self, inode: Inode, own_name: bytes, linked: set[bytes]) -> None:
        """If `inode` is a symlink, add the path components of its target to `linked`.

        `own_name` is the entry that contains the symlink. That name is left out, so that a link inside a unit does not protect
        the unit itself.
        """
        if inode.is_symlink and len(linked) <= series.NAMES_MAX:
            names = units.names_in_link(self._txn, inode.ino)
            linked.update(set(names) - {own_name}, map(b"/".join, pairwise(names)))

    def verdicts(self, level: _Level, entry: WalkedEntry) -> dict[int, _Verdict]:
        """Return the verdict of each rule with keep=N on an entry. Matching symlinks, such as `ckpt-latest`, are kept."""
        return level.verdicts | {
            index: superseded.get(entry.name, _Standing.KEPT)
            for index, superseded in level.superseded.items()
            if self._matchers[index].matches_name(entry.name)
        }

    def due_for(self, entry: WalkedEntry, verdicts: dict[int, _Verdict]) -> DueEntry | None:
        """Return a DueEntry with the highest-priority rule that is due for `entry`, or None if no rule is due."""
        winners = [
            index
            for index in self._order
            if self._is_due(index, entry, verdicts.get(index)) and not self._is_protected(index, entry, verdicts)
        ]
        if not winners:
            return None
        rule, *outranked = (self._rules[index] for index in winners)
        superseded = {index: verdict for index, verdict in verdicts.items() if isinstance(verdict, Superseded)}
        unit = None if rule.keep is None else superseded[winners[0]].unit
        return DueEntry(entry, rule, tuple(verdict.newer for verdict in superseded.values()), tuple(outranked), unit)

    def _is_due(self, index: int, entry: WalkedEntry, verdict: _Verdict | None) -> bool:
        rule, matcher, inode = self._rules[index], self._matchers[index], entry.inode
        if verdict is None:
            is_file = inode.is_reg or (rule.removes and inode.is_symlink)
            return is_file and matcher.matches_name(entry.name) and matcher.matches_inode(inode, entry.directory.moved_ns)
        if not isinstance(verdict, Superseded) or not verdict.unit.is_old(rule.selection, self._cutoffs):
            return False
        top = verdict.unit.top.inode
        return inode.ino == top.ino if rule.removes else inode.is_reg and units.belongs_to(entry, top.uid)

    def _is_protected(self, index: int, entry: WalkedEntry, verdicts: dict[int, _Verdict]) -> bool:
        """Whether a rule with keep=N protects the entry from the rule with this index."""
        rule = self._rules[index]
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
