"""Repairs extended attributes, link targets and ACLs (I18, I19, I21 to I24).

Losing an access ACL never grants more access: the inode becomes private, because the ACL may have denied access to some users.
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

# ACL number -> (volume, entries)
_Acls = dict[int, tuple[int, Acl]]

#: The new target of a symbolic link whose target is lost.
LOST_TARGET: Final = b"(target lost)"
_SHARED_BITS: Final = 0o077


def repair(planned: PlannedChanges, state: State, notes: RepairNotes) -> None:
    _repair_symlinks(planned, state, notes)
    acls = _valid_acls(planned, state, notes)
    uses = Counter(number for inode in state.saved_inodes() for number in (inode.acl, inode.default_acl) if number)
    xattr_sizes: dict[int, list[tuple[bytes, int]]] = {}
    for key, value in state.pairs(keys.XATTR):
        ino = keys.number_at(key)
        if state.inodes.find(ino) == NOWHERE:
            planned.delete(key)
        xattr_sizes.setdefault(ino, []).append((key[9:], len(value)))
    for inode in state.each_inode():
        after = _with_acls(inode, acls, notes)
        numbers = zip(acl.NAMES, (after.acl, after.default_acl), strict=True)
        sizes = [(name, len(acl.encode(acls[number][1]))) for name, number in numbers if number]
        sizes += xattr_sizes.get(inode.ino, ())
        after = after._replace(
            xattr_list=sum([xattrs.listed(name) for name, _ in sizes]),
            attribute_bytes=sum([len(name) + size for name, size in sizes]),
        )
        uses.update(number for number in (after.acl, after.default_acl) if number)
        if after != inode:
            planned.store(after._replace(size=_size(planned, after)))
    _rebuild_acl_records(planned, state, acls, uses)


def _size(planned: PlannedChanges, inode: Inode) -> int:
    """The inode's size; for a symbolic link, the length of its present target."""
    current = planned.inode(inode.ino)
    return inode.size if current is None else current.size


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


def _valid_acls(planned: PlannedChanges, state: State, notes: RepairNotes) -> _Acls:
    """Return the valid ACLs in canonical form, as (volume, entries) by number. Invalid ones are reported as lost."""
    acls: _Acls = {}
    for key, value in state.pairs(keys.ACL):
        try:
            record = codec.decode_acl(value)
            entries = acl.decode(record.value)
            acl.require_valid(entries)
        except FsError:
            notes.lost(f"access control list {keys.number_at(key)}, which was invalid")
            continue
        acls[keys.number_at(key)] = record.volume, entries
    return acls


def _with_acls(inode: Inode, acls: _Acls, notes: RepairNotes) -> Inode:
    """The inode with its remaining ACLs, and the mode that follows from its access ACL."""
    after = inode
    # Equal ACLs of a volume must share one number. Iterate in reverse, so that the lowest number wins.
    number_of = {value: number for number, value in reversed(acls.items())} if inode.acl or inode.default_acl else {}
    if inode.default_acl:
        record = acls.get(inode.default_acl)
        fits = record is not None and record[0] == inode.volume and inode.is_dir
        after = after._replace(default_acl=number_of[record] if record is not None and fits else 0)
        if inode.is_dir and not fits:
            notes.lost(f"the default ACL of directory {inode.ino}; set it again before anybody creates files there")
    if inode.acl:
        record = acls.get(inode.acl)
        entries = record[1] if record is not None and record[0] == inode.volume else None
        if entries is None and not inode.is_symlink:
            notes.lost(f"the access control list of inode {inode.ino}; only its owner has access now, so check its mode")
            after = after._replace(acl=0, mode=after.mode & ~_SHARED_BITS)
        elif entries is None or inode.is_symlink:
            after = after._replace(acl=0)
        else:
            number = number_of[inode.volume, entries] if acl.is_extended(entries) else 0
            after = after._replace(acl=number, mode=after.mode & ~0o777 | acl.mode_bits(entries))
    return after


def _rebuild_acl_records(planned: PlannedChanges, state: State, acls: _Acls, uses: Counter[int]) -> None:
    """Store the ACLs in use with their reference counts and digest keys, and delete all others."""
    expected: dict[bytes, bytes] = {}
    for number, (volume, entries) in acls.items():
        if uses[number]:
            value = acl.encode(entries)
            expected[keys.acl(number)] = codec.encode_acl(volume, uses[number], value)
            expected[keys.acl_number(acl_store.digest(volume, value))] = codec.encode_counter(number)
    for key, _ in itertools.chain(state.pairs(keys.ACL), state.pairs(keys.ACL_NUMBER)):
        if key not in expected:
            planned.delete(key)
    for key, value in expected.items():
        planned.put(key, value)
