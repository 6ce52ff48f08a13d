"""Prepares new inodes: owner, mode, ACLs and number. A run stores them (open_run.py).

The number comes from the counter or from a range allocated to the session. Each number is used once: it is removed from the
range.
"""

from __future__ import annotations

import errno
from dataclasses import dataclass
from typing import Final

from keelfs.core import codec, keys, numbers
from keelfs.core.context import Context
from keelfs.core.entry import Cred
from keelfs.core.errors import FsError
from keelfs.core.inode import acl, acl_store, xattrs
from keelfs.core.inode.inode_flags import inherited
from keelfs.core.inode.permission import S_ISGID, may_set_setgid
from keelfs.core.model import DEPTH_MAX, DIRECTORY_SIZE, FIRST_COOKIE, Ino, Inode
from keelfs.core.txn import ReadTxn, WriteTxn

#: A session that uses its numbers out of order leaves gaps. Beyond this many ranges, the oldest numbers are dropped.
RANGES_MAX: Final = 64

_TYPE: Final = 0o170000
_DIR: Final = 0o040000
_SYMLINK: Final = 0o120000
_SETGID_EXEC: Final = 0o2010


@dataclass(slots=True, eq=False)
class Template:
    """A new inode without its number, times and versions, and its encoded ACLs. `has_limits`: quotas apply to it."""

    inode: Inode
    is_dir: bool = False
    access_acl: bytes = b""
    default_acl: bytes = b""
    has_limits: bool = True


def prepare(
    txn: ReadTxn,
    ctx: Context,
    parent: Inode,
    mode: int,
    cred: Cred,
    umask: int,
    rdev: int = 0,
    size: int = 0,
    *,
    is_named: bool = True,
) -> Template:
    """Decide what a new inode in `parent` looks like, and check its depth and the quotas for it. `mode` includes the type. The
    umask applies only if there is no default ACL."""
    is_dir = mode & _TYPE == _DIR
    if is_dir and len(ctx.accounting.above(parent.ino)) > DEPTH_MAX:
        raise FsError(errno.ENAMETOOLONG, f"a volume has at most {DEPTH_MAX} levels of directories")
    gid = cred.gid
    if parent.mode & S_ISGID:
        gid, mode = parent.gid, _mode_in_setgid_directory(mode, parent.gid, cred)
    inherits = parent.default_acl and mode & _TYPE != _SYMLINK and ctx.accounting.settings(parent.volume).acl
    if not inherits:
        mode &= ~(umask & 0o777)
    inode = new_inode(0, mode, cred.uid, gid, parent.volume, parent.ino, ctx.now_ns, ctx.version, size=size, rdev=rdev)
    if parent.flags:
        inode = inode._replace(flags=inherited(parent.flags, mode))
    if not is_named:
        inode = inode._replace(nlink=0, parent=0)
    template = _inherit(txn, parent, inode) if inherits else Template(inode, is_dir)
    ctx.accounting.require_new_inode(template.inode, inode.parent)
    return template


def new_inode(
    ino: int, mode: int, uid: int, gid: int, volume: int, parent: int, now: int, version: int, *, size: int = 0, rdev: int = 0
) -> Inode:
    """An inode with one name and without attributes, of any type. `now`: its times, in nanoseconds."""
    nlink, cookie, data_version = 1, 0, version
    if mode & _TYPE == _DIR:
        nlink, size, cookie, data_version = 2, DIRECTORY_SIZE, FIRST_COOKIE, 0
    # By position, because with names this takes three times as long (test_core_codec.py guards the order).
    sizes = (size, volume, parent, rdev, 0, cookie)
    return Inode(Ino(ino), mode, uid, gid, nlink, *sizes, now, now, now, now, version, data_version, 0, 0, 0, 0, 0)


def _mode_in_setgid_directory(mode: int, gid: int, cred: Cred) -> int:
    if mode & _TYPE == _DIR:
        return mode | S_ISGID
    return mode & ~S_ISGID if mode & _SETGID_EXEC == _SETGID_EXEC and not may_set_setgid(gid, cred) else mode


def _inherit(txn: ReadTxn, parent: Inode, inode: Inode) -> Template:
    """Give a new inode its mode and ACLs by the directory's default ACL. A new directory inherits the default ACL as well."""
    default = acl_store.load(txn, parent.default_acl)
    mode, own = acl.inherit(default, inode.mode)
    access, passed_on = b"" if own is None else acl.encode(own), acl.encode(default) if inode.is_dir else b""
    values = {name: value for name, value in ((acl.ACCESS, access), (acl.DEFAULT, passed_on)) if value}
    inode = inode._replace(
        mode=mode,
        xattr_list=sum(map(xattrs.listed, values)),
        acl=acl_store.number_of(txn, parent.volume, access) if access else 0,
        default_acl=parent.default_acl if passed_on else 0,
        attribute_bytes=sum([len(name) + len(value) for name, value in values.items()]),
    )
    return Template(inode, inode.is_dir, access, passed_on)


def take_number(txn: WriteTxn, session: int, wanted: int) -> int:
    """Take a number for a new inode: `wanted` from the session's ranges, or with 0 the next one. Raises FsError."""
    if wanted:
        take_allocated(txn, session, [wanted])
        return wanted
    ino = numbers.next_free(txn, keys.NEXT_INO)
    txn.put(keys.NEXT_INO, codec.encode_counter(ino + 1))
    return ino


def take_allocated(txn: WriteTxn, session: int, wanted: list[int]) -> None:
    """Remove these numbers from the session's ranges. EINVAL if one is not there; then nothing has changed."""
    key, first = keys.inode_allocation(session), wanted[0]
    value = txn.get(key) or b""
    left = codec.without_first(value, first, len(wanted))
    if not left or wanted != [*range(first, first + len(wanted))]:  # numbers are nearly always used in order
        ranges = codec.decode_ranges(value) if value else []
        for number in wanted:
            ranges = _without(ranges, number)[-RANGES_MAX:]
        left = codec.encode_ranges(ranges) if ranges else b""
    if left:
        txn.put(key, left)
    else:
        txn.delete(key)


def _without(ranges: list[tuple[int, int]], number: int) -> list[tuple[int, int]]:
    for at, (first, last) in enumerate(ranges):
        if first <= number <= last:
            return [
                *ranges[:at],
                *[one for one in ((first, number - 1), (number + 1, last)) if one[0] <= one[1]],
                *ranges[at + 1 :],
            ]
    raise FsError(errno.EINVAL, f"inode number {number} is not allocated to the session, or was used")


def is_allocated(txn: ReadTxn, session: int, number: int) -> bool:
    """Whether the session may still create an inode with this number."""
    value = txn.get(keys.inode_allocation(session))
    return value is not None and any(first <= number <= last for first, last in codec.decode_ranges(value))
