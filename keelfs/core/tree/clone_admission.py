"""Checks whether a clone may begin, before anything is copied. Conditions that can change until the copy is complete are
checked again when it gets its name (ops/clone.py).
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from keelfs.core import codec, keys
from keelfs.core.codec import AccountRecord
from keelfs.core.context import load_in
from keelfs.core.data import extents
from keelfs.core.entry import Clone
from keelfs.core.errors import FsError
from keelfs.core.inode import acl
from keelfs.core.inode.permission import EXEC, require
from keelfs.core.inode.usage import Cost, charged, cost_of
from keelfs.core.model import ClonePiece, Inode
from keelfs.core.naming import MAKE
from keelfs.core.space import quotas
from keelfs.core.space.quotas import Headroom
from keelfs.core.tree import clone_walk, directory
from keelfs.core.txn import ReadTxn


class Admitted(NamedTuple):
    top: Inode
    tight: bool  # the estimate `cost_of_copy` does not fit into the volume, so the caller must check `exact_costs`


def admit(txn: ReadTxn, volume: int, op: Clone, now_ns: int) -> Admitted:
    """Check a clone request.

    Raises the usual errors of creating a name (ENOENT, EEXIST, EACCES and so on), EINVAL if the clone would be inside its
    source, and EDQUOT if it would exceed a quota.
    """
    top, parent = load_in(txn, volume, op.ino), load_in(txn, volume, op.parent)
    if not top.nlink:
        raise FsError(errno.ENOENT, f"inode {top.ino} has no name any more")
    if not parent.is_dir:
        raise FsError(errno.ENOTDIR, f"inode {parent.ino} is not a directory")
    require(txn, parent, EXEC, op.cred)
    directory.require_free(txn, lambda ino: [number for number, _ in quotas.above(txn, ino)], parent, op.name, MAKE, op.cred)
    ancestors = list(quotas.above(txn, parent.ino))
    if top.ino in [number for number, _ in ancestors]:
        raise FsError(errno.EINVAL, "the clone would be inside its source")
    clone_walk.require_readable(txn, top, op.cred)  # before the leader creates a snapshot for it
    cost = cost_of_copy(txn, top, quotas.decode_contents)
    for _, account in ancestors:
        if not _fits(quotas.headroom(quotas.with_unnamed(account), now_ns), cost):
            amount = f"{cost.bytes} bytes and {cost.files + cost.dirs} inodes"
            raise FsError(errno.EDQUOT, f"the clone needs {amount}, which would exceed a quota")
    return Admitted(top, not _fits(quotas.headroom_of_volume(txn, volume), cost_of_copy(txn, top)))


def cost_of_copy(txn: ReadTxn, top: Inode, decode: Callable[[bytes], AccountRecord] = codec.decode_account) -> Cost:
    """Return the cost of a copy of `top`. By default, a hard-linked file is in it once for each name and directory."""
    if not top.is_dir:
        return cost_of(top)
    account = decode(txn.get(keys.tree(top.ino)) or b"")
    return Cost(account.bytes, account.files, account.dirs).plus(cost_of(top))


def exact_costs(pieces: Iterable[ClonePiece]) -> Iterator[Cost]:
    """Yield, after each piece, the running total of the usage that a copy adds to its volume."""
    size = files = dirs = allocated = attributes = 0
    for piece in pieces:
        if piece.inode is not None:
            size += charged(allocated, attributes)
            dirs += piece.inode.is_dir
            files += not piece.inode.is_dir
            allocated = 0
            acls = zip(acl.NAMES, (piece.acl, piece.default_acl), strict=True)
            attributes = len(piece.target) + sum([len(name) + len(value) for name, value in acls if value])
        elif piece.name:
            files += 1
        allocated += sum([extents.allocated(index, value) for index, value in piece.chunks])
        attributes += sum([len(name) + len(value) for name, value in piece.xattrs])
        yield Cost(size + charged(allocated, attributes), files, dirs)


def require_volume(txn: ReadTxn, volume: int, cost: Cost) -> None:
    """Raise ENOSPC if the volume has no room for `cost`."""
    if not _fits(quotas.headroom_of_volume(txn, volume), cost):
        raise FsError(errno.ENOSPC, f"the volume has no space for {cost.bytes} bytes and {cost.files + cost.dirs} inodes more")


def _fits(headroom: Headroom, cost: Cost) -> bool:
    return (headroom.bytes is None or cost.bytes <= headroom.bytes) and (
        headroom.inodes is None or cost.files + cost.dirs <= headroom.inodes
    )
