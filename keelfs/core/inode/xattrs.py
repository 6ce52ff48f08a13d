"""Extended attributes: their names and namespaces, and who may access them, as in xattr(7).

`user.` attributes exist only on regular files and directories, and on a sticky directory only the owner sets them. `trusted.`
is for root. `security.` is stored as bytes, which the kernel interprets, and changed by root. `system.` has only ACLs. On an
ordinary mount the kernel has already checked the caller for `user.`, `trusted.` and `security.`.

An inode stores the number of its attributes and the length of their name list (`Inode.xattr_list`). So no scan is needed to
check the limits, or to remove an inode that has no attributes. The inode also stores the total length of all names and values
(`Inode.attribute_bytes`), which is charged to quotas (usage.py). ACLs count in both lengths, but are stored separately
(acl_change.py).
"""

from __future__ import annotations

import errno
from typing import TYPE_CHECKING, Final

from keelfs.core import keys
from keelfs.core.errors import FsError
from keelfs.core.inode import acl
from keelfs.core.inode.inode_flags import require_unprotected
from keelfs.core.inode.permission import READ, S_ISVTX, WRITE, is_owner, require, require_root
from keelfs.core.model import XATTR_LIST_MAX, XATTR_NAME_MAX, XATTRS_BYTES_MAX, XATTRS_MAX, Inode
from keelfs.core.txn import ReadTxn

if TYPE_CHECKING:
    from keelfs.core.entry import Cred

USER: Final = b"user."
TRUSTED: Final = b"trusted."
SECURITY: Final = b"security."
SYSTEM: Final = b"system."
CAPABILITY: Final = b"security.capability"
#: The policy of a directory (lifecycle/rules.py). Requests can read it, but neither set nor list it.
POLICY: Final = b"system.keel.policy"
# `Inode.xattr_list` packs two numbers: the count of attributes times _COUNT_UNIT, plus the length of the name list in bytes,
# which is always below _COUNT_UNIT.
_COUNT_UNIT: Final = 1 << 17


def require_name(name: bytes) -> bytes:
    """Validate an attribute's name, and return its namespace.

    Raises ERANGE for an invalid length, EOPNOTSUPP for an unknown namespace, and EINVAL if nothing follows the namespace. In
    `system.`, only ACLs are supported, because neither Linux nor KeelFS defines who may set other attributes there.
    """
    if not 0 < len(name) <= XATTR_NAME_MAX:
        raise FsError(errno.ERANGE, f"an attribute's name must have 1 to {XATTR_NAME_MAX} bytes, not {len(name)}")
    if name in acl.NAMES:
        return SYSTEM
    for space in (USER, SECURITY, TRUSTED):
        if name.startswith(space):
            if len(name) == len(space) or b"\0" in name:
                raise FsError(errno.EINVAL, "an attribute's name must not contain NUL or be only a namespace")
            return space
    raise FsError(errno.EOPNOTSUPP, "an attribute's name must start with 'user.', 'trusted.' or 'security.'")


def require_change(txn: ReadTxn, inode: Inode, space: bytes, cred: Cred) -> None:
    """Raise EPERM or EACCES if `cred` may not change attributes of this namespace, or if the inode's flags forbid it."""
    if inode.flags:
        require_unprotected(inode)
    if space == USER:
        if not (inode.is_reg or inode.is_dir):
            raise FsError(errno.EPERM, "user attributes are for regular files and directories")
        if not cred.skip_checks and inode.is_dir and inode.mode & S_ISVTX and not is_owner(inode, cred):
            raise FsError(errno.EPERM, f"directory {inode.ino} is sticky and belongs to uid {inode.uid}")
        require(txn, inode, WRITE, cred)
    else:
        require_root(cred, f"{space.decode()}* attributes")


def require_readable(txn: ReadTxn, inode: Inode, space: bytes, cred: Cred) -> None:
    """Check that `cred` may read attributes of this namespace.

    Raises ENODATA if their existence is hidden from the caller, and EACCES if the caller lacks read permission.
    """
    if space == USER:
        if not (inode.is_reg or inode.is_dir):
            raise FsError(errno.ENODATA, "user attributes are for regular files and directories")
        require(txn, inode, READ, cred)
    elif space == TRUSTED and not cred.skip_checks and cred.uid != 0:
        raise FsError(errno.ENODATA, "only root can read trusted attributes")


def without_capability(txn: ReadTxn, inode: Inode) -> Inode:
    """Return the inode without its file capabilities, which a write or a change of owner removes.

    The inode is unchanged if it has none. The caller must delete the attribute's key.
    """
    value = txn.get(keys.xattr(inode.ino, CAPABILITY)) if inode.xattr_list else None
    return inode if value is None else changed(inode, CAPABILITY, value, None)


def changed(inode: Inode, name: bytes, before: bytes | None, after: bytes | None) -> Inode:
    """Return the inode with its attribute totals updated for a changed attribute or ACL. None means no value."""
    listing, size = inode.xattr_list, inode.attribute_bytes
    if before is not None:
        listing, size = listing - listed(name), size - len(name) - len(before)
    if after is not None:
        listing, size = listing + listed(name), size + len(name) + len(after)
    return inode._replace(xattr_list=listing, attribute_bytes=size)


def require_capacity(before: Inode, after: Inode) -> None:
    """Raise ENOSPC if the attributes grow beyond the limits of one inode.

    An inode that was loaded from a dump may exceed the limits already.
    """
    if after.attribute_bytes > max(XATTRS_BYTES_MAX, before.attribute_bytes):
        raise FsError(errno.ENOSPC, f"the attributes of an inode have at most {XATTRS_BYTES_MAX} bytes")
    if after.xattr_list % _COUNT_UNIT > XATTR_LIST_MAX:
        raise FsError(errno.ENOSPC, f"the names of all attributes have at most {XATTR_LIST_MAX} bytes")
    if after.xattr_list // _COUNT_UNIT > max(XATTRS_MAX, before.xattr_list // _COUNT_UNIT):
        raise FsError(errno.ENOSPC, f"an inode has at most {XATTRS_MAX} attributes")


def count(inode: Inode) -> int:
    """Return the number of the inode's attributes, apart from ACLs."""
    return inode.xattr_list // _COUNT_UNIT


def list_bytes(inode: Inode) -> int:
    """Return an upper bound for the length of the list of its attributes' names."""
    return inode.xattr_list % _COUNT_UNIT


def listed(name: bytes) -> int:
    """Return what one attribute adds to `Inode.xattr_list`. An ACL adds to the list's length, but not to the count."""
    return len(name) + 1 + (0 if name in acl.NAMES else _COUNT_UNIT)
