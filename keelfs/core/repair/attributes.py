"""Repairs extended attributes, link targets and ACLs (I18, I19, I21 to I24).

Losing an access ACL never grants more access: the inode becomes private, because the ACL may have shut anybody out.
"""

from __future__ import annotations

import itertools
from collections import Counter
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.errors import FsError
from keelfs.core.inode import acl, acl_store, xattrs
from keelfs.core.inode.acl import Acl
from keelfs.core.invariants import State
from keelfs.core.invariants.inode_table import NOWHERE, SYMLINK
from keelfs.core.model import SYMLINK_MAX, Inode
from keelfs.core.repair.planned_changes import PlannedChanges, RepairNotes

_Lists = dict[int, tuple[int, Acl]]

#: The new target of a symbolic link whose target is lost.
LOST_TARGET: Final = b"(target lost)"
_SHARED_BITS: Final = 0o077


def repair(planned: PlannedChanges, state: State, notes: RepairNotes) -> None:
    _repair_symlinks(planned, state, notes)
    lists = _good_lists(planned, state, notes)
    uses = Counter(number for one in state.saved_inodes() for number in (one.acl, one.default_acl) if number)
    found: dict[int, list[tuple[bytes, int]]] = {}
    for key, value in state.pairs(keys.XATTR):
        ino = keys.number_at(key)
        if state.inodes.find(ino) == NOWHERE:
            planned.delete(key)
        found.setdefault(ino, []).append((key[9:], len(value)))
    for inode in state.each_inode():
        after = _with_lists(inode, lists, notes)
        numbers = zip(acl.NAMES, (after.acl, after.default_acl), strict=True)
        kept = [(name, len(acl.encode(lists[number][1]))) for name, number in numbers if number]
        kept += found.get(inode.ino, ())
        after = after._replace(
            xattr_list=sum([xattrs.listed(name) for name, _ in kept]),
            attribute_bytes=sum([len(name) + size for name, size in kept]),
        )
        uses.update(number for number in (after.acl, after.default_acl) if number)
        if after != inode:
            planned.store(after._replace(size=_size(planned, after)))
    _repair_kept(planned, state, lists, uses)


def _size(planned: PlannedChanges, inode: Inode) -> int:
    """The inode's size; for a symbolic link, the length of its present target."""
    now = planned.inode(inode.ino)
    return inode.size if now is None else now.size


def _repair_symlinks(planned: PlannedChanges, state: State, notes: RepairNotes) -> None:
    table = state.inodes
    for key, _ in state.pairs(keys.SYMLINK):
        row = table.find(keys.number_at(key))
        if row == NOWHERE or table.mode[row] >> 12 != SYMLINK:
            planned.delete(key)
    for ino, mode, size in zip(table.number, table.mode, table.size, strict=True):
        if mode >> 12 != SYMLINK:
            continue
        target = planned.get(keys.symlink(ino))
        if not target or len(target) > SYMLINK_MAX:
            target = LOST_TARGET
            planned.put(keys.symlink(ino), target)
            notes.lost(f"the target of symbolic link {ino}; it points to {LOST_TARGET.decode()!r} now")
        if size != len(target):
            inode = planned.inode(ino)
            assert inode is not None
            planned.store(inode._replace(size=len(target)))


def _good_lists(planned: PlannedChanges, state: State, notes: RepairNotes) -> _Lists:
    """Valid ACLs in canonical form, by number, with their volumes. Of duplicates, the first is kept."""
    lists: _Lists = {}
    for key, value in state.pairs(keys.ACL):
        try:
            held = codec.decode_acl(value)
            entries = acl.decode(held.value)
            acl.require_valid(entries)
        except FsError:
            notes.lost(f"access control list {keys.number_at(key)}, which was invalid")
            continue
        lists[keys.number_at(key)] = held.volume, entries
    return lists


def _with_lists(inode: Inode, lists: _Lists, notes: RepairNotes) -> Inode:
    """The inode with its remaining ACLs, and the mode that follows from its access ACL."""
    after = inode
    # Equal ACLs of a volume must share one number. Reversed, so that the first one wins.
    same = {value: number for number, value in reversed(lists.items())} if inode.acl or inode.default_acl else {}
    if inode.default_acl:
        kept = lists.get(inode.default_acl)
        fits = kept is not None and kept[0] == inode.volume and inode.is_dir
        after = after._replace(default_acl=same[kept] if kept is not None and fits else 0)
        if inode.is_dir and not fits:
            notes.lost(f"the default ACL of directory {inode.ino}; set it again before anybody creates files there")
    if inode.acl:
        kept = lists.get(inode.acl)
        found = kept[1] if kept is not None and kept[0] == inode.volume else None
        if found is None and not inode.is_symlink:
            notes.lost(f"the access control list of inode {inode.ino}; only its owner has access now, so check its mode")
            after = after._replace(acl=0, mode=after.mode & ~_SHARED_BITS)
        elif found is None or inode.is_symlink:
            after = after._replace(acl=0)
        else:
            number = same[inode.volume, found] if acl.says_more(found) else 0
            after = after._replace(acl=number, mode=after.mode & ~0o777 | acl.mode_bits(found))
    return after


def _repair_kept(planned: PlannedChanges, state: State, lists: _Lists, uses: Counter[int]) -> None:
    """Store the ACLs in use with their reference counts and digest keys, and delete all others."""
    wanted: dict[bytes, bytes] = {}
    for number, (volume, entries) in lists.items():
        if uses[number]:
            value = acl.encode(entries)
            wanted[keys.acl(number)] = codec.encode_acl(volume, uses[number], value)
            wanted[keys.acl_number(acl_store.digest(volume, value))] = codec.encode_counter(number)
    for key, _ in itertools.chain(state.pairs(keys.ACL), state.pairs(keys.ACL_NUMBER)):
        if key not in wanted:
            planned.delete(key)
    for key, value in wanted.items():
        planned.put(key, value)
