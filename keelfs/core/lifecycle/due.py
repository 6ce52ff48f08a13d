"""Finds the files for which a rule of a policy is due.

Rules
 - A policy covers the tree below its directory, except subdirectories that have their own.
 - If several rules are due, a removal wins. Of several moves, the last one in the policy wins.
 - A rule with keep=N compares the entries of each directory that match its names. An entry is *superseded* if N others are
   newer by their mtime, and N by their cookie, which is the order of their arrival. The mtime alone would follow a wrong clock,
   and the cookie alone the order in which a program has copied the entries. Only entries of the same owner that hold data count
   as newer, so neither a neighbour nor a job that fails at its start can displace a checkpoint.
 - Such a rule is due only in superseded entries. It *keeps* the other matching ones: no rule with the same action touches them.
   It does not look for further entries inside a matching one, whose shards may have similar names.
 - Directories are due only for removal, in a superseded entry, after their contents. They go only if they are empty by then.

The caller checks what the inodes do not tell, such as whether a file is open.
"""

from __future__ import annotations

import enum
import heapq
from collections import defaultdict
from collections.abc import Generator, Iterator
from dataclasses import dataclass
from typing import NamedTuple

from keelfs.core import codec, keys
from keelfs.core.inode import ancestors
from keelfs.core.lifecycle import rules, walk
from keelfs.core.lifecycle.clock import Cutoffs
from keelfs.core.lifecycle.rules import DirectoryPolicy, PolicyRule
from keelfs.core.lifecycle.selection import FileMatcher
from keelfs.core.lifecycle.uses import UseMap
from keelfs.core.lifecycle.walk import WalkedDirectory, WalkedEntry
from keelfs.core.model import Inode
from keelfs.core.txn import ReadTxn


class DueEntry(NamedTuple):
    """An entry, and the rule that is due for it. For keep=N, `newer` has the entries that supersede it."""

    entry: WalkedEntry
    rule: PolicyRule
    newer: tuple[WalkedEntry, ...] = ()


class _Standing(enum.Enum):
    """What a rule with keep=N says of an entry, unless it is superseded."""

    UNMATCHED = enum.auto()
    KEPT = enum.auto()


_Verdict = _Standing | tuple[WalkedEntry, ...]  # or the entries that supersede it


class _Newest:
    """The newest entries of each owner in one directory, in both orders. The first item of each heap is its oldest."""

    def __init__(self, keep: int) -> None:
        self._keep = keep
        self._by_mtime = defaultdict[int, list[tuple[int, int, WalkedEntry]]](list)
        self._by_cookie = defaultdict[int, list[tuple[int, int, WalkedEntry]]](list)

    def add(self, entry: WalkedEntry) -> None:
        for heaps, rank in ((self._by_mtime, entry.inode.mtime_ns), (self._by_cookie, 0)):
            heap = heaps[entry.inode.uid]
            (heapq.heappush if len(heap) < self._keep else heapq.heappushpop)(heap, (rank, entry.cookie, entry))

    def verdict(self, entry: WalkedEntry) -> _Verdict:
        by_mtime, by_cookie = self._by_mtime[entry.inode.uid], self._by_cookie[entry.inode.uid]
        if len(by_mtime) < self._keep or entry.cookie >= by_cookie[0][1]:
            return _Standing.KEPT
        if (entry.inode.mtime_ns, entry.cookie) >= by_mtime[0][:2]:
            return _Standing.KEPT
        return tuple({cookie: newer for _, cookie, newer in by_mtime + by_cookie}.values())


@dataclass(frozen=True, slots=True)
class _Level:
    """A directory that is being walked. The dictionaries have the rules with keep=N, by their positions in the policy."""

    entries: Iterator[WalkedEntry]
    verdicts: dict[int, _Verdict]  # on the directory itself
    newest: dict[int, _Newest]  # for the rules that it has not matched
    own: DueEntry | None  # the removal of the directory itself


def due(
    txn: ReadTxn, directory: Inode, policy: DirectoryPolicy, cutoffs: Cutoffs, below: tuple[bytes, ...] = ()
) -> Iterator[DueEntry | None]:
    """Yield what is due under a directory's policy, which need not be set yet. None is only a place to pause, and the state may
    change there. `below` limits the search to a subdirectory, given by the names on the way. Raises CorruptState."""
    if not policy.rules:
        return
    judge = _Judge(txn, policy, cutoffs, directory.volume)
    unmatched: dict[int, _Verdict] = {at: _Standing.UNMATCHED for at, rule in enumerate(policy.rules) if rule.keep}
    levels = [(yield from judge.level(walk.top(txn, directory), unmatched, None))]
    while levels:
        entry = next(levels[-1].entries, None)
        if entry is None:
            own = levels.pop().own
            yield own if len(levels) >= len(below) else None
        elif len(levels) <= len(below) and entry.name != below[len(levels) - 1]:
            yield None
        elif not entry.inode.is_dir:
            yield judge.due_for(entry, judge.verdicts(levels[-1], entry))
        else:
            is_covered = rules.of(txn, entry.inode) is None and len(levels) < len(ancestors.LEVELS)
            if is_covered and (inside := walk.enter(txn, entry)) is not None:
                verdicts = judge.verdicts(levels[-1], entry)
                levels.append((yield from judge.level(inside, verdicts, judge.due_for(entry, verdicts))))
            yield None


def holds_data(txn: ReadTxn, inode: Inode) -> bool:
    """Whether an entry can supersede others."""
    if not inode.is_dir:
        return inode.is_reg and inode.size > 0
    value = txn.get(keys.tree(inode.ino))
    return value is not None and (account := codec.decode_account(value)).files > 0 and account.bytes > 0


def as_judged(inode: Inode) -> Inode:
    """The inode with the ctime that rules look at. That of a directory also changes when its files expire."""
    return inode._replace(ctime_ns=max(inode.btime_ns, inode.mtime_ns)) if inode.is_dir else inode


class _Judge:
    """Applies the rules of one policy to entries."""

    def __init__(self, txn: ReadTxn, policy: DirectoryPolicy, cutoffs: Cutoffs, volume: int) -> None:
        self._txn = txn
        self._rules = policy.rules
        self._matchers = [FileMatcher(rule.selection, cutoffs, UseMap(txn, volume)) for rule in policy.rules]
        self._order = sorted(range(len(self._rules)), key=lambda at: (0, at) if self._rules[at].removes else (1, -at))

    def level(
        self, directory: WalkedDirectory, verdicts: dict[int, _Verdict], own: DueEntry | None
    ) -> Generator[None, None, _Level]:
        """Prepare the walk through a directory, by finding its newest entries."""
        newest = {at: _Newest(self._rules[at].keep) for at, verdict in verdicts.items() if verdict is _Standing.UNMATCHED}
        for entry in walk.entries(self._txn, directory) if newest else ():
            for at, ranking in newest.items():
                if self._matchers[at].matches_name(entry.name) and holds_data(self._txn, entry.inode):
                    ranking.add(entry)
            yield None
        return _Level(walk.entries(self._txn, directory), verdicts, newest, own)

    def verdicts(self, level: _Level, entry: WalkedEntry) -> dict[int, _Verdict]:
        """What the rules with keep=N say of an entry. They keep symbolic links, such as `ckpt-latest`."""
        return level.verdicts | {
            at: ranking.verdict(entry) if entry.inode.is_dir or entry.inode.is_reg else _Standing.KEPT
            for at, ranking in level.newest.items()
            if self._matchers[at].matches_name(entry.name)
        }

    def due_for(self, entry: WalkedEntry, verdicts: dict[int, _Verdict]) -> DueEntry | None:
        """The rule that wins for an entry, if any is due."""
        inode = as_judged(entry.inode)
        keeping = [self._rules[at] for at, verdict in verdicts.items() if verdict is _Standing.KEPT]
        for at in self._order:
            rule, matcher, verdict = self._rules[at], self._matchers[at], verdicts.get(at)
            is_spared = keeping and any(one.removes == rule.removes for one in keeping)
            if is_spared or not (rule.removes or inode.is_reg):
                continue
            is_named = isinstance(verdict, tuple) if rule.keep else not inode.is_dir and matcher.matches_name(entry.name)
            if is_named and matcher.matches_inode(inode, entry.directory.moved_ns):
                # Without its newer entries, any rule with keep=N would spare this one.
                newer = [one for each in verdicts.values() if isinstance(each, tuple) for one in each]
                return DueEntry(entry, rule, tuple(newer))
        return None
