"""Finds the files for which a rule of a policy is due.

Rules
 - A policy covers the tree below its directory, except subdirectories that have their own.
 - If several rules are due, a removal wins. Of several moves, the last one in the policy wins.
 - A rule with keep=N compares the entries of each directory that match its names. An entry is *superseded* if N others are
   newer by their mtime, N by their cookie, which is the order of their arrival, and N by the earlier of btime and mtime. The
   mtime alone would follow a wrong clock, and the cookie alone the order in which a program has copied the entries. A restore
   from the trash renews both for a directory.
 - Only entries of the same owner that hold data count as newer, so neither a neighbour nor a job that fails at its start can
   displace a checkpoint. A file counts once, and only if it has the size and owners that the rule selects.
 - Such a rule is due only in superseded entries. It *keeps* the other matching ones: no rule with the same action touches them.
   It does not look for further entries inside a matching one, whose shards may have similar names.
 - Directories are due only for removal, in a superseded entry, after their contents. They go only if they are empty by then.
 - Sockets, FIFOs and devices are also due only there. The kernel uses them without a request, so their age means nothing.

The caller checks what the inodes do not tell, such as whether a file is open.
"""

from __future__ import annotations

import enum
import heapq
import stat
from collections import defaultdict
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass
from functools import partial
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
    """An entry, and the rule that is due for it."""

    entry: WalkedEntry
    rule: PolicyRule
    superseded_by: tuple[tuple[WalkedEntry, ...], ...] = ()  # for each rule with keep=N; many entries share the inner tuples
    outranked: tuple[PolicyRule, ...] = ()  # the other rules that are due

    @property
    def newer(self) -> list[WalkedEntry]:
        """The entries without which a rule with keep=N would spare this one."""
        return [one for entries in self.superseded_by for one in entries]


class _Standing(enum.Enum):
    """What a rule with keep=N says of an entry, unless it is superseded."""

    UNMATCHED = enum.auto()
    KEPT = enum.auto()


_Verdict = _Standing | tuple[WalkedEntry, ...]  # or the entries that supersede it


class _Newest:
    """The newest entries of one owner in one directory, in each order."""

    def __init__(self, keep: int) -> None:
        self._keep = keep
        self._heaps: tuple[list[tuple[int, int, WalkedEntry]], ...] = ([], [], [])
        self._all: tuple[WalkedEntry, ...] = ()

    def add(self, entry: WalkedEntry) -> None:
        for heap, rank in zip(self._heaps, _ranks(entry.inode), strict=True):
            if not (ancestors.has_links(entry.inode) and any(one.inode.ino == entry.inode.ino for _, _, one in heap)):
                (heapq.heappush if len(heap) < self._keep else heapq.heappushpop)(heap, (rank, entry.cookie, entry))

    def verdict(self, entry: WalkedEntry) -> _Verdict:
        """Judge an entry, after all were added."""
        for heap, rank in zip(self._heaps, _ranks(entry.inode), strict=True):
            if len(heap) < self._keep or (rank, entry.cookie) >= heap[0][:2]:
                return _Standing.KEPT
        self._all = self._all or tuple({cookie: newer for heap in self._heaps for _, cookie, newer in heap}.values())
        return self._all


def _ranks(inode: Inode) -> tuple[int, int, int]:
    """An entry's rank in each order. The cookie breaks ties."""
    return inode.mtime_ns, 0, min(inode.btime_ns, inode.mtime_ns)


@dataclass(frozen=True, slots=True)
class _Level:
    """A directory that is being walked. The dictionaries have the rules with keep=N, by their positions in the policy."""

    entries: Iterator[WalkedEntry]
    verdicts: dict[int, _Verdict]  # on the directory itself
    newest: dict[int, defaultdict[int, _Newest]]  # for the rules that it has not matched, by owner
    own: DueEntry | None  # the removal of the directory itself


def due(
    txn: ReadTxn,
    directory: Inode,
    policy: DirectoryPolicy,
    cutoffs: Cutoffs,
    below: tuple[bytes, ...] = (),
    enters: Callable[[Inode], bool] = lambda _: True,
) -> Iterator[DueEntry | None]:
    """Yield what is due under a directory's policy, which need not be set yet. None is only a place to pause, and the state may
    change there. `below` limits the search to a subdirectory, given by the names on the way, and `enters` chooses among
    the directories in it. Raises CorruptState."""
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
            is_wanted = is_covered and (len(levels) <= len(below) or enters(entry.inode))
            if is_wanted and (inside := walk.enter(txn, entry)) is not None:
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
        self._at_any_age = [FileMatcher(rule.selection.at_any_age(), cutoffs, UseMap(txn, volume)) for rule in policy.rules]
        self._order = sorted(range(len(self._rules)), key=lambda at: (0, at) if self._rules[at].removes else (1, -at))

    def level(
        self, directory: WalkedDirectory, verdicts: dict[int, _Verdict], own: DueEntry | None
    ) -> Generator[None, None, _Level]:
        """Prepare the walk through a directory, by finding its newest entries."""
        newest = {
            at: defaultdict[int, _Newest](partial(_Newest, self._rules[at].keep))
            for at, verdict in verdicts.items()
            if verdict is _Standing.UNMATCHED
        }
        for entry in walk.entries(self._txn, directory) if newest else ():
            for at, ranking in newest.items():
                matcher, inode = self._at_any_age[at], entry.inode
                is_selected = matcher.matches_name(entry.name) and (inode.is_dir or matcher.matches_inode(inode, 0))
                if is_selected and holds_data(self._txn, inode):
                    ranking[inode.uid].add(entry)
            yield None
        return _Level(walk.entries(self._txn, directory), verdicts, newest, own)

    def verdicts(self, level: _Level, entry: WalkedEntry) -> dict[int, _Verdict]:
        """What the rules with keep=N say of an entry. They keep symbolic links, such as `ckpt-latest`."""
        return level.verdicts | {
            at: ranking[entry.inode.uid].verdict(entry) if entry.inode.is_dir or entry.inode.is_reg else _Standing.KEPT
            for at, ranking in level.newest.items()
            if self._matchers[at].matches_name(entry.name)
        }

    def due_for(self, entry: WalkedEntry, verdicts: dict[int, _Verdict]) -> DueEntry | None:
        """The rule that wins for an entry, if any is due."""
        inode, found = as_judged(entry.inode), []
        keeping = [self._rules[at] for at, verdict in verdicts.items() if verdict is _Standing.KEPT]
        for at in self._order:
            rule, matcher, verdict = self._rules[at], self._matchers[at], verdicts.get(at)
            is_spared = keeping and any(one.removes == rule.removes for one in keeping)
            if is_spared or not (rule.removes or inode.is_reg):
                continue
            if rule.keep:
                is_named = isinstance(verdict, tuple) and _belongs_to(entry, verdict[0].inode.uid)
            else:
                is_named = (inode.is_reg or stat.S_ISLNK(inode.mode)) and matcher.matches_name(entry.name)
            if is_named and matcher.matches_inode(inode, entry.directory.moved_ns):
                found.append(rule)
        if not found:
            return None
        return DueEntry(entry, found[0], tuple(one for one in verdicts.values() if isinstance(one, tuple)), tuple(found[1:]))


def _belongs_to(entry: WalkedEntry, uid: int) -> bool:
    """Whether this user is root, or owns the entry or its directory. Users can supersede their own directories at will, which
    must not remove what others keep further down."""
    return uid in (0, entry.inode.uid, entry.directory.inode.uid)
