"""Answers CompareEntries: whether two files are equal in what their attributes do not show.

A restored file is a clone, which has another inode number and ctime, but the same extents.
"""

from __future__ import annotations

import errno
import struct
from collections.abc import Iterator
from itertools import zip_longest
from typing import Final

from keelfs.core import keys, reads
from keelfs.core.errors import FsError
from keelfs.core.inode import junctions, xattrs
from keelfs.core.inode.permission import READ
from keelfs.core.model import NAME_MAX, Inode
from keelfs.core.tree import directory
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.access.guard import Guard
from keelfs.protos import meta_pb2 as pb

NAMES_MAX: Final = 128
#: A page ends after comparing about this many records, or kibibytes of them.
WORK: Final = 1000
#: A position is the index of a name. Inside a file, the kind and the end of the last key that was compared follow.
_INDEX: Final = struct.Struct(">H")
_KINDS: Final = sorted((keys.CHUNK, keys.XATTR, keys.SYMLINK))
#: Settings that are stored as attributes, but that programs do not see, and that a restore leaves alone.
_SETTINGS: Final = (keys.XATTR + xattrs.POLICY, keys.XATTR + junctions.TARGET)
_PREFIX_BYTES: Final = len(keys.inode(0))


def page(txn: ReadTxn, guard: Guard | None, message: pb.CompareEntries, response: pb.Response) -> None:
    """Answer with one page. The caller has checked that both directories may be listed. Raises FsError."""
    if len(message.names) > NAMES_MAX or len(message.after) == 1 or len(message.after) > _INDEX.size + 1 + NAME_MAX:
        raise FsError(errno.EINVAL, f"there are more than {NAMES_MAX} names, or `after` is not from an earlier page")
    (start,), after = _INDEX.unpack_from(message.after or bytes(_INDEX.size)), message.after[_INDEX.size :]
    work = 0
    for index, name in list(enumerate(message.names))[start:]:
        one, other = (_child(txn, guard, parent, name) for parent in (message.parent, message.parent2))
        if one is None or other is None or (one.acl, one.default_acl) != (other.acl, other.default_acl):
            continue
        resumed = after if index == start else b""
        for record, twin in zip_longest(_records(txn, one.ino, resumed), _records(txn, other.ino, resumed)):
            if record != twin:
                break
            if (work := work + 1 + len(record[1]) // 1024) >= WORK:
                response.next_position = _INDEX.pack(index) + record[0]
                return
        else:
            response.equal_names.append(name)
    response.eof = True


def _child(txn: ReadTxn, guard: Guard | None, parent: int, name: bytes) -> Inode | None:
    if name == b".":
        return reads.getattr(txn, parent)
    if guard is not None and not guard.subtree.may_enter(parent):
        return None
    entry = directory.find(txn, parent, name) if 0 < len(name) <= NAME_MAX else None
    inode = None if entry is None else reads.getattr(txn, entry.ino)
    if inode is None or guard is None:
        return inode
    # A comparison with a file of one's own would confirm guesses about a file that one may not read.
    return inode if not guard.subtree.hides(inode) and guard.permits(inode, (READ,)) else None


def _records(txn: ReadTxn, ino: int, after: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield an inode's extents, extended attributes and link target. The keys lack the inode number."""
    for kind in _KINDS:
        prefix = kind + keys.inode(ino)[1:]
        if kind >= after[:1]:
            pairs = txn.scan(prefix, prefix + after[1:] if kind == after[:1] else b"")
            yield from ((end, value) for key, value in pairs if (end := kind + key[_PREFIX_BYTES:]) not in _SETTINGS)
