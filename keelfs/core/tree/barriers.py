"""Reads from the state what protects an inode: its own settings, and the directories above it (inode/protection.py)."""

from __future__ import annotations

import stat
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.context import Context
from keelfs.core.entry import Cred
from keelfs.core.inode import acl_store, ancestors, inode_flags, usage, xattrs
from keelfs.core.inode.protection import CLOSED, UMASK, Loss, Permissions, barriers_left
from keelfs.core.model import Inode
from keelfs.core.space import budgets, quotas
from keelfs.core.tree import trash
from keelfs.core.txn import ReadTxn, WriteTxn

#: Bounds on the work. Directories beyond them count as CLOSED above a source, and as open above a copy.
_CLOSED_MAX: Final = 16
_ACL_BYTES_MAX: Final = 4096
_RESTORE_LEVELS_MAX: Final = 64


def permissions_of(txn: ReadTxn, inode: Inode) -> Permissions:
    lists = [acl_store.kept(txn, number).value if number else b"" for number in (inode.acl, inode.default_acl)]
    return Permissions(inode.uid, inode.gid, inode.mode, *lists)


def settings_of(txn: ReadTxn, directory: Inode) -> list[Loss]:
    """Whether a directory has a quota and a policy. `txn` may be a snapshot's view."""
    has = {
        Loss.QUOTA: quotas.of_directory(txn, directory.ino).limits,
        Loss.POLICY: txn.get(keys.xattr(directory.ino, xattrs.POLICY)) if directory.xattr_list else None,
    }
    return [loss for loss, setting in has.items() if setting is not None]


def own_protection(txn: ReadTxn, parent: Inode, directory: Inode, cred: Cred) -> list[Loss]:
    """What a live directory would lose if this user removed it and created it again."""
    above = permissions_of(txn, parent)
    if not usage.ledger(txn, parent.volume).settings.acl:
        above = above._replace(default=b"")
    fresh = above.inherited(cred.uid, cred.gid, stat.S_IFDIR | 0o777, UMASK)
    has = {
        Loss.FLAGS: directory.flags & inode_flags.KNOWN != inode_flags.inherited(parent.flags, directory.mode),
        # By their indexes, because accounts are written only at the end of an entry.
        Loss.QUOTA: txn.get(keys.limited(directory.volume, directory.ino)) is not None,
        Loss.POLICY: txn.get(keys.policy(directory.volume, directory.ino)) is not None,
        Loss.SCHEDULE: txn.get(keys.schedule(directory.volume, directory.ino)) is not None,
    }
    return permissions_of(txn, directory).lost_in(fresh, Loss.PERMISSIONS) + [loss for loss in has if has[loss]]


def former_parent(txn: ReadTxn, inode: Inode) -> int:
    """The inode's directory; for an entry of the trash, the one from which it was removed."""
    removal = budgets.find(txn, inode.ino) if inode.flags & inode_flags.TRASHED else None
    if (
        removal is None
        or removal.stage is not budgets.Stage.KEPT
        or txn.get(keys.listing(inode.parent, removal.cookie)) is None
    ):
        return inode.parent
    return trash.origin_of(trash.label_at(txn, inode, removal), None)[0]


def way_up(txn: ReadTxn, ino: int, top: int, levels: int = len(ancestors.LEVELS)) -> Iterator[Inode | None]:
    """A directory and those above it up to `top`, as they were before any removal. It ends with None if the rest is unknown."""
    for _ in range(levels):
        if (value := txn.get(keys.inode(ino))) is None:
            break
        yield (directory := codec.decode_inode(ino, value))
        if ino == top:
            return
        ino = former_parent(txn, directory)
    yield None


def between(txn: ReadTxn, source: Iterable[Inode | None], target: Iterable[Inode | None], uid: int) -> list[Permissions]:
    """The barriers that an inode leaves, given the directories above its old and its new place.

    A directory above both makes up for none, because a mount may begin below it."""
    entered = {directory.ino: directory for directory in target if directory is not None}
    source = list(source)
    left = [then for then in source if then is None or then.ino not in entered or _key(then) != _key(entered[then.ino])]
    common = {then.ino for then in source if then} - {then.ino for then in left if then}
    closed = _closed(txn, [directory for ino, directory in entered.items() if ino not in common])
    return barriers_left([known or CLOSED for known in _closed(txn, left)], list(filter(None, closed)), uid)


def _key(directory: Inode) -> tuple[int, ...]:
    return directory.uid, directory.gid, directory.mode, directory.acl


def _closed(txn: ReadTxn, directories: Iterable[Inode | None]) -> list[Permissions | None]:
    """The distinct permissions of the directories that may keep somebody out. None stands for unknown ones."""
    distinct, size = dict[tuple[int, ...], Permissions](), 0
    for directory in directories:
        if directory is None or len(distinct) > _CLOSED_MAX or size > _ACL_BYTES_MAX:
            return [*distinct.values(), None]
        if (directory.acl or directory.mode & 0o011 != 0o011) and (key := _key(directory)) not in distinct:
            distinct[key] = permissions_of(txn, directory)
            size += len(distinct[key].access)
    return [*distinct.values()]


def confine_restored(txn: WriteTxn, ctx: Context, inode: Inode, target: int, uid: int) -> Inode:
    """Narrow the permissions of an entry of the trash that is about to move to `target`. The caller stores the inode."""
    above = ctx.accounting.above(target)
    common, source = set(above), list[Inode | None]()
    for directory in way_up(txn, former_parent(txn, inode), above[-1], _RESTORE_LEVELS_MAX):
        if directory is not None and directory.ino in common:
            above = above[: above.index(directory.ino)]
            break
        source.append(directory)
    entered = islice(way_up(txn, target, 0, _RESTORE_LEVELS_MAX), len(above))
    before = permissions_of(txn, inode)
    after = before.behind(between(txn, source, entered, uid))
    if after.access != before.access:  # of the same size, so no account changes
        number = acl_store.use(txn, inode.volume, after.access)
        acl_store.disuse(txn, inode.acl)
        inode = inode._replace(acl=number)
    return inode._replace(mode=after.mode)
