"""Checks extended attributes, symlink targets and ACLs: I18, I19, I21 to I24."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Iterator
from functools import partial

from keelfs.core import codec, keys
from keelfs.core.codec import AclRecord
from keelfs.core.errors import FsError
from keelfs.core.inode import acl, acl_store, xattrs
from keelfs.core.invariants.inode_table import NOWHERE, SYMLINK
from keelfs.core.invariants.sorting import Sorted
from keelfs.core.invariants.state import InodeRange, State, Violation
from keelfs.core.model import SYMLINK_MAX, Inode
from keelfs.core.tree import acl_change


def check(state: State) -> Iterator[Violation]:
    yield from _symlinks(state)
    if not (state.inodes.has_rare or state.count[keys.XATTR] or state.count[keys.ACL] or state.count[keys.ACL_NUMBER]):
        return
    acls = {keys.number_at(key): codec.decode_acl(value) for key, value in state.pairs(keys.ACL)}
    uses = Sorted(state.workspace, 8)
    yield from state.check("checking attributes", partial(_inodes, state, acls, uses), state.parts)
    use_counts = Counter(uses)
    use_counts.update(number for inode in state.saved_inodes() for number in (inode.acl, inode.default_acl) if number)
    yield from _check_acls(state, acls, use_counts)


def _inodes(state: State, acls: dict[int, AclRecord], uses: Sorted, part: InodeRange) -> Iterator[Violation]:
    cursor = _XattrCursor(state, acls, part.numbers)
    with uses.adding() as add:
        for inode in state.each_inode(part.numbers):
            yield from cursor.check(inode)
            if inode.acl or inode.default_acl:
                for number in filter(None, (inode.acl, inode.default_acl)):
                    add(number)
                yield from _check_inode_acls(inode, acls)
    yield from cursor.strays(None)


def _symlinks(state: State) -> Iterator[Violation]:
    table = state.inodes
    for key, target in state.pairs(keys.SYMLINK):
        ino = keys.number_at(key)
        row = table.find(ino)
        if row == NOWHERE or table.mode[row] >> 12 != SYMLINK:
            yield Violation(19, f"inode {ino} has a link target, and is not a symbolic link", ino=ino)
            continue
        if not 1 <= len(target) <= SYMLINK_MAX or table.size[row] != len(target):
            yield Violation(19, f"symbolic link {ino} of size {table.size[row]} has a target of {len(target)} bytes", ino=ino)
    for ino in map(table.number.__getitem__, table.rows_of(SYMLINK)):
        if state.get(keys.symlink(ino)) is None:
            yield Violation(19, f"symbolic link {ino} has no target", ino=ino)


class _XattrCursor:
    """A cursor over the extended attributes, which advances in step with the scan of the inodes."""

    def __init__(self, state: State, acls: dict[int, AclRecord], numbers: range) -> None:
        self._acl_bytes = {number: len(record.value) for number, record in acls.items()}
        self._pairs = state.pairs(keys.XATTR, numbers)
        self._next = next(self._pairs, None)

    def check(self, inode: Inode) -> Iterator[Violation]:
        yield from self.strays(inode.ino)
        names = size = 0
        for name in acl.NAMES:
            if number := acl_change.number_of(inode, name):
                names, size = names + xattrs.listed(name), size + len(name) + self._acl_bytes.get(number, 0)
        while self._next is not None and keys.number_at(self._next[0]) == inode.ino:
            name, value = self._next[0][9:], self._next[1]
            names, size = names + xattrs.listed(name), size + len(name) + len(value)
            self._next = next(self._pairs, None)
        if (inode.xattr_list, inode.attribute_bytes) != (names, size):
            summary = f"the attribute list {inode.xattr_list:#x} with {inode.attribute_bytes} bytes"
            yield Violation(18, f"inode {inode.ino} records {summary}; a recount gives {names:#x} and {size}", ino=inode.ino)

    def strays(self, before: int | None) -> Iterator[Violation]:
        """Report the attributes that have no inode, up to the inode number `before`."""
        while self._next is not None and (before is None or keys.number_at(self._next[0]) < before):
            key = self._next[0]
            yield Violation(
                18, f"attribute {key[9:]!r} belongs to inode {keys.number_at(key)}, which is missing", ino=keys.number_at(key)
            )
            self._next = next(self._pairs, None)


def _check_inode_acls(inode: Inode, acls: dict[int, AclRecord]) -> Iterator[Violation]:
    if (inode.default_acl and not inode.is_dir) or (inode.acl and inode.is_symlink):
        yield Violation(
            24, f"inode {inode.ino} of mode {inode.mode:o} has ACLs {inode.acl} and {inode.default_acl}", ino=inode.ino
        )
    for number in (inode.acl, inode.default_acl):
        if number in acls and acls[number].volume != inode.volume:
            yield Violation(
                21,
                f"inode {inode.ino} of volume {inode.volume} has ACL {number} of volume {acls[number].volume}",
                ino=inode.ino,
            )
    record = acls.get(inode.acl)
    if record is None:
        return
    with contextlib.suppress(FsError):  # another invariant reports this
        entries = acl.decode(record.value)
        if not acl.is_extended(entries) or acl.mode_bits(entries) != inode.mode & 0o777:
            yield Violation(23, f"inode {inode.ino} has mode {inode.mode:o} and ACL {entries}", ino=inode.ino)


def _check_acls(state: State, acls: dict[int, AclRecord], use_counts: Counter[int]) -> Iterator[Violation]:
    by_digest = {key[1:]: codec.decode_counter(value) for key, value in state.pairs(keys.ACL_NUMBER)}
    for number in sorted(use_counts.keys() | acls.keys()):
        record = acls.get(number)
        if record is None or record.uses != use_counts[number]:
            status = "missing" if record is None else f"stored with {record.uses} uses"
            yield Violation(21, f"ACL {number} is used {use_counts[number]} times, and {status}")
        if record is None:
            continue
        if by_digest.pop(acl_store.digest(record.volume, record.value), None) != number:
            yield Violation(22, f"ACL {number} is not found by its bytes")
        try:
            entries = acl.decode(record.value)
            acl.require_valid(entries)
        except FsError as refusal:
            yield Violation(22, f"ACL {number}: {refusal}")
        else:
            if acl.encode(entries) != record.value:
                yield Violation(22, f"ACL {number} has ids in entries that name no user or group")
    for digest, number in by_digest.items():
        yield Violation(22, f"ACL {number} is indexed by {digest.hex()[:16]}, which is not its digest")
