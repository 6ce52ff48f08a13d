"""Reads from the state what protects an inode: its own settings, and the permissions of its ancestors.

An ancestor that keeps some users out is a *barrier*. A copy or a restored file that is no longer behind a barrier gets narrower
permissions (inode/protection.py).
"""

from __future__ import annotations

import stat
from collections.abc import Iterable
from itertools import islice
from typing import Final

from keelfs.core import keys
from keelfs.core.cluster import formats
from keelfs.core.context import Context
from keelfs.core.entry import Cred
from keelfs.core.inode import acl_store, inode_flags, usage, xattrs
from keelfs.core.inode.protection import CLOSED, UMASK, Loss, Permissions, lost_barriers
from keelfs.core.model import Inode
from keelfs.core.space import quotas
from keelfs.core.tree.trash import walk_up
from keelfs.core.txn import ReadTxn, WriteTxn

#: Limits on how many ancestors and ACL bytes are examined. To be safe, an unexamined ancestor of the source is assumed to admit
#: only root (CLOSED), and an unexamined ancestor of the copy to admit everyone.
_CLOSED_MAX: Final = 16
_ACL_BYTES_MAX: Final = 4096
_RESTORE_LEVELS_MAX: Final = 64


def permissions_of(txn: ReadTxn, inode: Inode) -> Permissions:
    acls = [acl_store.load_record(txn, number).value if number else b"" for number in (inode.acl, inode.default_acl)]
    return Permissions(inode.uid, inode.gid, inode.mode, *acls)


def settings_of(txn: ReadTxn, directory: Inode) -> list[Loss]:
    """Return Loss.QUOTA and Loss.POLICY for whichever of these the directory has. `txn` may be a snapshot's view."""
    settings = {
        Loss.QUOTA: quotas.of_directory(txn, directory.ino).limits,
        Loss.POLICY: txn.get(keys.xattr(directory.ino, xattrs.POLICY)) if directory.xattr_list else None,
    }
    return [loss for loss, setting in settings.items() if setting is not None]


def own_protection(txn: ReadTxn, parent: Inode, directory: Inode, cred: Cred) -> list[Loss]:
    """Return the kinds of protection that a live directory would lose if this user removed and recreated it."""
    parent_permissions = permissions_of(txn, parent)
    if not usage.ledger(txn, parent.volume).settings.acl:
        parent_permissions = parent_permissions._replace(default=b"")
    recreated = parent_permissions.inherited(cred.uid, cred.gid, stat.S_IFDIR | 0o777, UMASK)
    is_lost = {
        Loss.FLAGS: directory.flags & inode_flags.KNOWN != inode_flags.inherited(parent.flags, directory.mode),
        # Read the key LIMITED instead of the directory's account, because accounts are written only at the end of a log entry.
        Loss.QUOTA: txn.get(keys.limited(directory.volume, directory.ino)) is not None,
        Loss.POLICY: txn.get(keys.policy(directory.volume, directory.ino)) is not None,
        Loss.SCHEDULE: txn.get(keys.schedule(directory.volume, directory.ino)) is not None,
    }
    return permissions_of(txn, directory).lost_in(recreated, Loss.PERMISSIONS) + [loss for loss in is_lost if is_lost[loss]]


def between(txn: ReadTxn, source: Iterable[Inode | None], target: Iterable[Inode | None], uid: int) -> list[Permissions]:
    """Return the barriers that no longer protect an inode when it moves from the ancestors `source` to the ancestors `target`.

    A common ancestor cannot replace a lost barrier, because a mount whose root is below that ancestor bypasses it.
    """
    target_dirs = {directory.ino: directory for directory in target if directory is not None}
    source = list(source)
    left_dirs = [old for old in source if old is None or old.ino not in target_dirs or _key(old) != _key(target_dirs[old.ino])]
    common = {old.ino for old in source if old} - {old.ino for old in left_dirs if old}
    new_barriers = _closed(txn, [directory for ino, directory in target_dirs.items() if ino not in common])
    return lost_barriers(
        [permissions or CLOSED for permissions in _closed(txn, left_dirs)], list(filter(None, new_barriers)), uid
    )


def _key(directory: Inode) -> tuple[int, ...]:
    return directory.uid, directory.gid, directory.mode, directory.acl


def _closed(txn: ReadTxn, directories: Iterable[Inode | None]) -> list[Permissions | None]:
    """Return the distinct permissions of the directories that may deny access to some user.

    The list ends with None if a directory is unknown, or if there are too many to examine.
    """
    distinct: dict[tuple[int, ...], Permissions] = {}
    size = 0
    for directory in directories:
        if directory is None or len(distinct) > _CLOSED_MAX or size > _ACL_BYTES_MAX:
            return [*distinct.values(), None]
        if (directory.acl or directory.mode & 0o011 != 0o011) and (key := _key(directory)) not in distinct:
            distinct[key] = permissions_of(txn, directory)
            size += len(distinct[key].access)
    return [*distinct.values()]


def confine_restored(txn: WriteTxn, ctx: Context, inode: Inode, old_place: int, target: int, uid: int) -> Inode:
    """Narrow the permissions of a removed inode that the user `uid` is about to move to `target`. The caller stores the inode.

    If a directory above the old place may have kept the owner out, the inode goes to root, unless the owner restores it.
    """
    target_chain = ctx.accounting.above(target)
    common = set(target_chain)
    source: list[Inode | None] = []
    for directory in walk_up(txn, old_place, target_chain[-1], _RESTORE_LEVELS_MAX):
        if directory is not None and directory.ino in common:
            target_chain = target_chain[: target_chain.index(directory.ino)]
            break
        source.append(directory)
    target_dirs = islice(walk_up(txn, target, 0, _RESTORE_LEVELS_MAX), len(target_chain))
    before = permissions_of(txn, inode)
    lost = between(txn, source, target_dirs, uid)
    after = before.copied_by(uid if uid == inode.uid else 0, lost) if formats.has_0_6(txn) else before.behind(lost)
    if after.access != before.access:  # the ACL keeps its size, so no account changes
        number = acl_store.use(txn, inode.volume, after.access)
        acl_store.release(txn, inode.acl)
        inode = inode._replace(acl=number)
    confined = inode._replace(mode=after.mode, uid=after.uid)
    if not inode.flags & inode_flags.TRASHED:  # no owner is charged for an entry of the trash
        ctx.accounting.change_inode(inode, confined)
    return confined
