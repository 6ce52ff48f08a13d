"""Permission checks: mode bits, ACLs, ownership and the sticky bit, as in Linux without capabilities.

With `Cred.skip_checks`, the checks pass: the caller's kernel has already made them. uid 0 stands for all capabilities. As
with CAP_DAC_OVERRIDE, it may execute a file only if some execute bit is set, and may search any directory.
"""

from __future__ import annotations

import errno
import stat
from typing import TYPE_CHECKING, Final

from keelfs.core.errors import FsError
from keelfs.core.inode import acl, acl_store, usage
from keelfs.core.inode.inode_flags import APPEND, require_mutable, require_no_junction, require_unprotected
from keelfs.core.model import Inode
from keelfs.core.txn import ReadTxn

if TYPE_CHECKING:
    from keelfs.core.entry import Cred, OwnerCheck

READ: Final = 4
WRITE: Final = 2
EXEC: Final = 1

S_ISUID: Final = 0o4000
S_ISGID: Final = 0o2000
S_ISVTX: Final = 0o1000
_ANY_EXEC: Final = 0o111
_GROUP_EXEC: Final = 0o010
_GROUP_BITS: Final = 0o070


def in_group(cred: Cred, gid: int) -> bool:
    return cred.gid == gid or gid in cred.groups


def is_owner(inode: Inode, cred: Cred) -> bool:
    """Whether the caller is the owner or root."""
    return cred.uid in (0, inode.uid)


def allowed(txn: ReadTxn, inode: Inode, mask: int, cred: Cred) -> bool:
    """Whether mode and ACL grant all of `mask`. Checks even with `skip_checks`."""
    mode = inode.mode
    if cred.uid == 0:
        return not mask & EXEC or inode.is_dir or bool(mode & _ANY_EXEC)
    if cred.uid == inode.uid:
        return (mode >> 6) & mask == mask
    # As in Linux: if the mask is empty, the ACL is ignored, and users that it names count as others.
    if inode.acl and mode & _GROUP_BITS and usage.ledger(txn, inode.volume).settings.acl:
        entries = acl_store.load(txn, inode.acl)
        return acl.permits(entries, mask, cred.uid, inode.gid, lambda gid: in_group(cred, gid), cred.barring)
    if in_group(cred, inode.gid):
        return (mode >> 3) & mask == mask
    if inode.gid in cred.barring:
        mode &= mode >> 3
    return mode & mask == mask


def require(txn: ReadTxn, inode: Inode, mask: int, cred: Cred) -> None:
    """Raise EACCES unless mode and ACL grant all of `mask`."""
    if not cred.skip_checks and not allowed(txn, inode, mask, cred):
        raise access_denied(inode, mask, cred)


def access_denied(inode: Inode, mask: int, cred: Cred) -> FsError:
    needed = "".join(letter for letter, bit in (("r", READ), ("w", WRITE), ("x", EXEC)) if mask & bit)
    return FsError(
        errno.EACCES, f"uid {cred.uid} needs permission {needed!r} on inode {inode.ino} (mode {inode.mode & 0o7777:o})"
    )


def require_as_checked(inode: Inode, checked: OwnerCheck) -> None:
    """Raise EPERM if the inode's owner or group has changed since the mount checked the caller's permission."""
    if checked.uid not in (None, inode.uid) or checked.gid not in (None, inode.gid):
        raise FsError(errno.EPERM, f"another mount has changed the owner or the group of inode {inode.ino}")


def require_owner(inode: Inode, cred: Cred) -> None:
    """Raise EPERM unless the caller is the owner or root."""
    if not cred.skip_checks and not is_owner(inode, cred):
        raise FsError(errno.EPERM, f"inode {inode.ino} belongs to uid {inode.uid}, not {cred.uid}")


def require_root(cred: Cred, action: str) -> None:
    if not cred.skip_checks and cred.uid != 0:
        raise FsError(errno.EPERM, f"{action} needs root")


def require_removal(txn: ReadTxn, directory: Inode, victim: Inode, cred: Cred, *, may_write: bool = False) -> None:
    """Check that the caller may remove a name from a directory.

    This needs write permission, which is not checked again if `may_write` is set. In a sticky directory, the caller must also
    own the directory or the inode. Names in an append-only directory, and names of immutable or append-only inodes, cannot be
    removed. A junction gives EBUSY.
    """
    if directory.flags:
        require_mutable(directory)
    if not cred.skip_checks and not may_write:
        require(txn, directory, WRITE | EXEC, cred)
    if directory.flags & APPEND:
        require_unprotected(directory)
    if victim.flags:
        require_no_junction(victim)
        require_unprotected(victim)
    if not cred.skip_checks and directory.mode & S_ISVTX and cred.uid not in (0, victim.uid, directory.uid):
        raise FsError(errno.EPERM, f"directory {directory.ino} is sticky and inode {victim.ino} belongs to another user")


def may_set_setgid(gid: int, cred: Cred) -> bool:
    """Whether the caller may set the setgid bit on an inode with group `gid`."""
    return cred.skip_checks or cred.uid == 0 or in_group(cred, gid)


def others_may_link(mode: int) -> bool:
    """Whether users other than the owner may hard-link a file with this mode, given read and write permission.

    This is the rule of protected_hardlinks in proc_sys_fs(5).
    """
    return stat.S_ISREG(mode) and without_suid(mode) == mode


def without_suid(mode: int) -> int:
    """Clear setuid and setgid in a mode, as a write or a change of owner does.

    Setgid without group-execute means mandatory locking, and is kept.
    """
    mode &= ~S_ISUID
    return mode & ~S_ISGID if mode & _GROUP_EXEC else mode
