"""Restores the trash of a volume that is loaded from a dump.

A dump contains the trash's own directories as ordinary ones. Here they get their flags back, and the names of removed files are
rewritten with the inode numbers of the new volume. A directory outside `.trash` can have the flag TRASH only if a part of the
trash was dumped by itself, so that flag is dropped.
"""

from __future__ import annotations

import errno
import re
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.codec import LoadRecord
from keelfs.core.context import Context
from keelfs.core.errors import FsError
from keelfs.core.inode.inode_flags import IMMUTABLE, TRASH, TRASHED
from keelfs.core.loaded import LoadedNode
from keelfs.core.model import NAME_MAX, TRASH_DAYS_MAX, Inode
from keelfs.core.settings import parse_settings
from keelfs.core.space.accounting import UsageAccounting
from keelfs.core.tree import directory, trash
from keelfs.core.txn import WriteTxn

HOUR: Final = re.compile(rb"\d{4,}-\d\d-\d\d-\d\d")
REMOVED: Final = re.compile(rb"\d{1,20}-(\d+)-.+", re.DOTALL)
_DIR: Final = 4


def adapt_node(txn: WriteTxn, ctx: Context, progress: LoadRecord, parent: Inode, node: LoadedNode, ino: int) -> LoadedNode:
    """Return the node with the name and flags that it gets in the new volume.

    Either `parent` or `node` must have the flag TRASH. Raises EINVAL if the node is not valid at this position in a trash.
    """
    is_dir = node.mode >> 12 == _DIR
    if not parent.flags & TRASH:
        if parent.ino == progress.first_ino and node.name == trash.NAME and is_dir:
            _register_trash(txn, parent.volume, ino, node.trash_days)
            return node._replace(flags=IMMUTABLE | TRASH)
        return node._replace(flags=0)
    if not parent.flags & IMMUTABLE:
        return _relabel(txn, progress, node, ino)
    trash_record = trash.of_volume(txn, parent.volume)
    is_hour = trash_record is not None and trash_record.ino == parent.ino
    if not is_dir or not (HOUR.fullmatch(node.name) if is_hour else node.name == b"%d" % node.uid):
        raise FsError(errno.EINVAL, f"the dump's trash has {node.name!r} of mode {node.mode:o} among its own directories")
    # The trash has one directory per hour, whose btime holds the end of that hour in steady time. The dump has another
    # cluster's steady time, which means nothing here, so the retention starts again from now.
    return node._replace(flags=IMMUTABLE | TRASH, btime_ns=ctx.entry_ns) if is_hour else node._replace(flags=TRASH)


def record(txn: WriteTxn, accounting: UsageAccounting, inode: Inode, label: bytes, cookie: int) -> None:
    """Create or update the removal record of a loaded trash entry. An entry with other names gets no record.

    A dump does not say which budgets paid for the entry. So the budgets of the entry's former directory are charged, provided
    that the directory has already been loaded.
    """
    if not inode.parent:
        directory.store(txn, accounting.removals.release(inode))
    elif inode.flags & TRASHED:
        accounting.removals.reweigh(inode)
    else:
        origin = trash.origin_of(label, None)[0]
        payers = accounting.removals.limited_above(inode.volume, origin) if accounting.accounts.has_tree(origin) else ()
        directory.store(txn, accounting.removals.keep(inode, cookie, payers + accounting.removals.limited_owners(inode)))


def _register_trash(txn: WriteTxn, volume: int, ino: int, days: int) -> None:
    value = txn.get(keys.volume(volume))
    assert value is not None
    days = parse_settings(codec.decode_volume(volume, value).settings_json).trash_days or min(days, TRASH_DAYS_MAX) or 1
    txn.put(keys.trash(volume), codec.encode_trash(ino, days))


def _relabel(txn: WriteTxn, progress: LoadRecord, node: LoadedNode, ino: int) -> LoadedNode:
    """Return a trash entry with the inode numbers in its name replaced by those of the new volume."""
    if REMOVED.fullmatch(node.name) is None:
        raise FsError(errno.EINVAL, f"the dump's trash has an invalid entry with the name {node.name!r}")
    full_name = dict(node.xattrs).get(trash.FULL_NAME) or txn.get(keys.xattr(ino, trash.FULL_NAME))
    parent, name = trash.origin_of(node.name, full_name)
    if 0 < node.removed_from <= progress.nodes_max:
        parent = progress.first_ino + node.removed_from - 1
    else:
        parent = parent % trash.GONE | trash.GONE
    label = trash.label_of(parent, ino, name)
    flags = 0 if node.flags & TRASH else node.flags
    if len(label) < NAME_MAX or full_name or node.link:
        return node._replace(name=label, flags=flags)
    return node._replace(name=label, flags=flags, xattrs=(*node.xattrs, (trash.FULL_NAME, name)))
