"""Says what the directories on a path demand of one user, whose groups are not known yet.

The state has no group memberships. So a directory's mode and ACL are reduced to a *gate*, a condition on the user's groups,
which can be stored and checked when the user comes with credentials.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from keelfs.core.entry import Cred
from keelfs.core.inode import acl, acl_store, usage
from keelfs.core.inode.permission import EXEC, in_group
from keelfs.core.model import Inode
from keelfs.core.txn import ReadTxn

_HEAD: Final = struct.Struct(">H?HH")
_ENCODED_BYTES_MAX: Final = 4096
_UNKNOWN_DEPTH: Final = 0xFFFF


class Gate(NamedTuple):
    """Lets a user search a directory if the user is in a group of `admits`, or with `admits_others` in none of `bars`.

    `depth` is the directory's distance from the volume's root. Unlike an inode number, it survives a dump.
    """

    admits: tuple[int, ...] = ()
    bars: tuple[int, ...] = ()
    admits_others: bool = False
    depth: int = _UNKNOWN_DEPTH

    def passes(self, cred: Cred | None) -> bool:
        """Whether the user surely passes. With `skip_checks` only the primary one is known, and with None no group."""
        if cred is None or cred.skip_checks:
            return cred is not None and cred.gid in self.admits
        if any(in_group(cred, gid) for gid in self.admits):
            return True
        return self.admits_others and not any(in_group(cred, gid) or gid in cred.barring for gid in self.bars)


#: Stands for directories that were not examined.
CLOSED: Final = Gate()


def of_directory(txn: ReadTxn, directory: Inode, uid: int) -> Gate | None:
    """Return the gate that `permission.allowed` applies to a user other than root, or None if any groups would pass."""
    has_acl = directory.acl and uid != directory.uid and usage.ledger(txn, directory.volume).settings.acl
    entries = acl_store.load(txn, directory.acl) if has_acl else ()
    return of_permissions(directory.uid, directory.gid, directory.mode, entries, uid)


def of_permissions(owner: int, group: int, mode: int, entries: acl.Acl, uid: int) -> Gate | None:
    """Like `of_directory`, for a directory's owner, group, mode and access ACL, which may be empty."""
    if uid == owner:
        return None if mode >> 6 & EXEC else CLOSED
    mask = mode >> 3 & 7
    groups = [(group, mask & EXEC)]
    if entries and mask:  # Linux ignores an ACL whose mask is empty
        groups = []
        for entry in entries:
            if entry.tag == acl.USER and entry.id == uid:
                return None if entry.perm & mask & EXEC else CLOSED
            if entry.tag in (acl.GROUP_OBJ, acl.GROUP):
                groups.append((entry.id if entry.tag == acl.GROUP else group, entry.perm & mask & EXEC))
    admits = tuple([gid for gid, may_search in groups if may_search])
    if not mode & EXEC:
        return Gate(admits)
    bars = tuple([gid for gid, may_search in groups if not may_search])
    return Gate(admits, bars, admits_others=True) if bars else None


def of_path(txn: ReadTxn, directories: Sequence[Inode | None], uid: int) -> list[Gate]:
    """Return the gates of a directory and its ancestors, which end with the volume's root, or with None if some are unknown."""
    path = [directory for directory in directories if directory is not None]
    if len(path) < len(directories):
        return [CLOSED]
    gates = [(depth, of_directory(txn, directory, uid)) for depth, directory in enumerate(reversed(path))]
    return [gate._replace(depth=depth) for depth, gate in gates if gate is not None]


def encode(gates: Iterable[Gate]) -> bytes:
    """Encode gates. Too many groups give CLOSED."""
    encoded = b"".join(
        [
            _HEAD.pack(depth, admits_others, len(admits), len(bars)) + struct.pack(f">{len(admits + bars)}I", *admits, *bars)
            for admits, bars, admits_others, depth in gates
        ]
    )
    return encoded if len(encoded) <= _ENCODED_BYTES_MAX else encode([CLOSED])


def decode(encoded: bytes) -> list[Gate]:
    """Decode gates. Anything else, which a dump may bring, gives CLOSED."""
    if len(encoded) > _ENCODED_BYTES_MAX:
        return [CLOSED]
    gates, offset = [], 0
    try:
        while offset < len(encoded):
            depth, admits_others, admitted, barred = _HEAD.unpack_from(encoded, offset)
            groups = struct.unpack_from(f">{admitted + barred}I", encoded, offset + _HEAD.size)
            gates.append(Gate(groups[:admitted], groups[admitted:], admits_others, depth))
            offset += _HEAD.size + 4 * len(groups)
    except struct.error:
        return [CLOSED]
    return gates
