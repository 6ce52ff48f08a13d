"""Recounts the hard links and the removed files that are open, from which accounts get `repeated` and `unnamed` (I27, I28)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from itertools import groupby

from keelfs.core import codec, keys
from keelfs.core.cluster import formats
from keelfs.core.inode import ancestors
from keelfs.core.invariants.inode_table import NOWHERE
from keelfs.core.invariants.state import State
from keelfs.core.model import Usage
from keelfs.core.space import budgets, doubts, links, unnamed
from keelfs.core.space.links import Below, Counted


class Counts:
    """The result of a recount. `wrong` maps each wrong key to its correct value, or to None if it should not exist."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._is_exact = formats.has_0_6(state.txn)
        cursor = state.get(keys.UNCOUNTED)
        self._migrated = keys.U64_MAX if cursor is None else codec.decode_counter(cursor)
        self._high, self._low, self._names = (state.workspace.column("Q", len(state.inodes)) for _ in range(3))
        self._unnamed: dict[bytes, Usage] = {}
        self.wrong: dict[bytes, bytes | None] = {}
        self._count_links()
        self._withhold()
        self._count_unnamed()

    def repeated(self, row: int) -> Usage:
        return Usage(self._high[row] << 64 | self._low[row], self._names[row])

    def unnamed(self, account: bytes) -> Usage:
        return self._unnamed.get(account, budgets.NOTHING)

    def owners(self) -> list[bytes]:
        """The keys of the users and groups that have removed files open."""
        return [key for key in self._unnamed if key[:1] == keys.OWNER]

    def _count_links(self) -> None:
        state, present = self._state, 0
        for ino, pairs in groupby(state.pairs(keys.LINK) if self._is_exact else (), lambda pair: keys.number_at(pair[0])):
            for key, value in self._keys_of(ino, [(keys.number_at(key, 9), value) for key, value in pairs]):
                stored = state.get(key)
                present += stored is not None
                if stored != value:
                    self.wrong[key] = value
        if present != state.count[keys.COUNTED] + state.count[keys.LINKED_BELOW]:
            self._find_strays()

    def _keys_of(self, ino: int, parents: list[tuple[int, bytes]]) -> Iterator[tuple[bytes, bytes]]:
        """Yield the keys that a hard-linked file should have, and add it to `repeated`.

        What a backlog or the migration has yet to reach is taken as it is stored.
        """
        state, table = self._state, self._state.inodes
        if (row := table.find(ino)) == NOWHERE:
            return
        is_behind = ino > self._migrated or state.get(keys.backlog(ino)) is not None
        sums: dict[int, tuple[int, int]] = {}
        is_late = is_behind
        for parent, names in parents:
            if (value := state.get(keys.counted(ino, parent))) is None and is_behind:
                continue
            stored = () if value is None else links.decode_counted(value).path
            has_moved = bool(state.count[keys.BACKLOG]) and any(state.get(keys.backlog(number)) for number in stored)
            is_late |= has_moved
            counted = Counted(codec.decode_names(names).number, stored if is_behind or has_moved else self._path(parent))
            yield keys.counted(ino, parent), links.encode_counted(counted)
            for directory in counted.path:
                before = sums.get(directory, (0, 0))
                sums[directory] = before[0] + 1, before[1] + counted.names
        for directory, numbers in sums.items():
            value = state.get(keys.linked_below(directory, ino)) if is_late else None
            below = Below(*numbers, table.charged[row] if value is None else links.decode_below(value).bytes)
            yield keys.linked_below(directory, ino), links.encode_below(below)
            if (directory_row := table.find(directory)) != NOWHERE:
                self._add_repeated(directory_row, below.repeated, 1)

    def _add_repeated(self, row: int, amount: Usage, sign: int) -> None:
        size, self._names[row] = budgets.plus(self.repeated(row), amount, sign)
        self._high[row], self._low[row] = divmod(size, 1 << 64)

    def _withhold(self) -> None:
        """Check the doubts, and take what they withhold out of `repeated`."""
        state, table, backlogs = self._state, self._state.inodes, Counter[int]()
        for key, _ in state.pairs(keys.AWAITED):
            ino, directory = keys.number_at(key), keys.number_at(key, 9)
            has_backlog = (row := table.find(ino)) != NOWHERE and table.nlink[row] > 1 and state.get(keys.backlog(ino))
            if not has_backlog or (table.is_living_directory(table.find(directory)) and not state.get(keys.doubt(directory))):
                self.wrong[key] = None
            else:
                backlogs[directory] += 1
        for key, value in state.pairs(keys.DOUBT):
            stored, row = doubts.decode(value), table.find(directory := keys.number_at(key))
            if not (backlogs[directory] and table.is_living_directory(row)):
                self.wrong[key] = None
                continue
            withheld = (
                Usage(*map(min, stored.withheld, self.repeated(row), strict=True)) if stored.is_active else budgets.NOTHING
            )
            self._add_repeated(row, withheld, -1)
            if (doubt := stored._replace(backlogs=backlogs[directory], withheld=withheld)) != stored:
                self.wrong[key] = doubts.encode(doubt)

    def _path(self, directory: int) -> tuple[int, ...]:
        path: dict[int, None] = {}
        while directory and directory not in path and len(path) in ancestors.LEVELS:
            path[directory] = None
            value = self._state.get(keys.tree(directory))
            directory = 0 if value is None else codec.parent_of_account(value)
        return (*path,)

    def _find_strays(self) -> None:
        state = self._state
        for key, _ in state.pairs(keys.COUNTED):
            if not self._is_exact or state.get(keys.LINK + key[1:]) is None:
                self.wrong[key] = None
        for key, _ in state.pairs(keys.LINKED_BELOW):
            directory, ino = keys.number_at(key), keys.number_at(key, 9)
            counts = state.pairs(keys.COUNTED, range(ino, ino + 1))
            values = filter(None, (self.wrong.get(counted_key, value) for counted_key, value in counts))
            if not any(directory in links.decode_counted(value).path for value in values) and not self.wrong.get(key):
                self.wrong[key] = None

    def _count_unnamed(self) -> None:
        for key, value in self._state.pairs(keys.UNNAMED):
            stored, ino = unnamed.decode(value), keys.number_at(key)
            inode = next(self._state.each_inode(range(ino, ino + 1)), None)
            if inode is None or not unnamed.is_removed(inode) or not self._is_exact:
                self.wrong[key] = None
                continue
            if (record := unnamed.record_for(inode, stored.accounts, stored.trash)) != stored:
                self.wrong[key] = unnamed.encode(record)
            for account in record.payers:
                self._unnamed[account] = budgets.plus(self.unnamed(account), Usage(record.size, 1))
