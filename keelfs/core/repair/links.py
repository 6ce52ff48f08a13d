"""Recounts the names of inodes, and corrects nlink, `parent`, and the keys LINK and ORPHAN (I3, I4, I6 to I8).

This runs after all entries are correct and everything that should have a name has one. An inode without names and with nlink 0
is an orphan and will be reaped.
"""

from __future__ import annotations

from itertools import groupby

from keelfs.core import codec, keys
from keelfs.core.invariants import State
from keelfs.core.invariants.inode_table import DIRECTORY, NOWHERE
from keelfs.core.invariants.sorting import Sorted
from keelfs.core.repair.planned_changes import PlannedChanges, RepairNotes
from keelfs.core.tree import orphan_mark


def repair(planned: PlannedChanges, state: State, notes: RepairNotes) -> None:
    table = state.inodes
    names, subdirs = (state.workspace.column("I", len(table)) for _ in range(2))
    parents = state.workspace.column("Q", len(table))
    links = Sorted(state.workspace, 16)
    with links.adding() as add_link:
        for key, value in state.pairs(keys.DENTRY):
            parent = keys.number_at(key)
            child, kind, _ = codec.decode_dentry(value)
            row, parent_row = table.find(child), table.find(parent)
            if row == NOWHERE or parent_row == NOWHERE:
                continue
            names[row] += 1
            parents[row] = parent
            subdirs[parent_row] += kind == DIRECTORY
            if kind != DIRECTORY:
                add_link(child << 64 | parent)
    roots = state.unnamed_roots
    for row, ino in enumerate(table.number):
        count = names[row]
        if table.mode[row] >> 12 == DIRECTORY:
            # A directory without a name counts as removed only if it is marked as an orphan. Roots and detached trees have no
            # name either.
            nlink = 2 + subdirs[row] if count or ino in roots or ino not in state.orphans else 0
            parent = 0 if ino in roots or not nlink else parents[row]
        else:
            nlink = count or int(ino in roots)
            parent = parents[row] if count == 1 else 0
        _set_nlink_and_parent(planned, ino, (table.nlink[row], table.parent[row]), (nlink, parent))
        if nlink:
            planned.delete(keys.orphan(ino))
        elif ino not in state.orphans:
            planned.put(keys.orphan(ino), orphan_mark.encode())
    for ino in state.orphans:
        if table.find(ino) == NOWHERE:
            planned.delete(keys.orphan(ino))
    _repair_links(planned, state, links, names)


def _set_nlink_and_parent(planned: PlannedChanges, ino: int, actual: tuple[int, int], expected: tuple[int, int]) -> None:
    if actual != expected:
        inode = planned.inode(ino)
        assert inode is not None
        planned.store(inode._replace(nlink=expected[0], parent=expected[1]))


def _repair_links(planned: PlannedChanges, state: State, links: Sorted, names: memoryview) -> None:
    """Correct the counts of names by directory, for files with several names."""
    expected_keys = set()
    for record, group in groupby(links):
        ino, parent = record >> 64, record & (1 << 64) - 1
        if names[state.inodes.find(ino)] > 1:
            key = keys.link(ino, parent)
            expected_keys.add(key)
            value = state.get(key)
            charged = state.inodes.charged[state.inodes.find(ino)] if value is None else codec.decode_names(value).bytes
            planned.put(key, codec.encode_names(sum(1 for _ in group), charged))
    for key, _ in state.pairs(keys.LINK):
        if key not in expected_keys:
            planned.delete(key)
