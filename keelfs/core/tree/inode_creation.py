"""Prepares new inodes: owner, mode, ACLs and number. A run stores them (open_run.py).

The number comes from the counter or from a range allocated to the session. Each number is used once: it is removed from the
range.
"""

from __future__ import annotations

import errno
from dataclasses import dataclass
from typing import Final

from keelfs.core import codec, keys, numbers, overdraft
from keelfs.core.context import Context
from keelfs.core.entry import Cred
from keelfs.core.errors import FsError
from keelfs.core.inode import acl, acl_store, xattrs
from keelfs.core.inode.inode_flags import inherited
from keelfs.core.inode.permission import S_ISGID, may_set_setgid
from keelfs.core.inode.usage import bytes_of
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
    """The prototype of a new inode, without number, times and versions, together with its encoded ACLs.

    `has_limits` is false if the new inode is exempt from quotas.
    """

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
    """Return the template of a new inode in `parent`, after checking its depth and the quotas.

    `mode` includes the type. The umask applies only if there is no default ACL.
    """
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
    try:
        ctx.accounting.require_new_inode(template.inode, inode.parent)
    except FsError as refusal:
        overdraft.take(txn, ctx, refusal, bytes_of(template.inode), inodes=1)
    return template


def new_inode(
    ino: int, mode: int, uid: int, gid: int, volume: int, parent: int, now: int, version: int, *, size: int = 0, rdev: int = 0
) -> Inode:
    """Return a new inode of any type, with one name and no extended attributes. All its times are `now`, in nanoseconds."""
    nlink, cookie, data_version = 1, 0, version
    if mode & _TYPE == _DIR:
        nlink, size, cookie, data_version = 2, DIRECTORY_SIZE, FIRST_COOKIE, 0
    # Positional arguments, because keyword arguments take three times as long. test_core_codec.py checks the order.
    sizes = (size, volume, parent, rdev, 0, cookie)
    return Inode(Ino(ino), mode, uid, gid, nlink, *sizes, now, now, now, now, version, data_version, 0, 0, 0, 0, 0)


def _mode_in_setgid_directory(mode: int, gid: int, cred: Cred) -> int:
    if mode & _TYPE == _DIR:
        return mode | S_ISGID
    return mode & ~S_ISGID if mode & _SETGID_EXEC == _SETGID_EXEC and not may_set_setgid(gid, cred) else mode


def _inherit(txn: ReadTxn, parent: Inode, inode: Inode) -> Template:
    """Give a new inode its mode and ACLs by the directory's default ACL. A new directory inherits the default ACL as well."""
    default = acl_store.load(txn, parent.default_acl)
    mode, access_acl = acl.inherit(default, inode.mode)
    access = b"" if access_acl is None else acl.encode(access_acl)
    child_default = acl.encode(default) if inode.is_dir else b""
    values = {name: value for name, value in ((acl.ACCESS, access), (acl.DEFAULT, child_default)) if value}
    inode = inode._replace(
        mode=mode,
        xattr_list=sum(map(xattrs.listed, values)),
        acl=acl_store.number_of(txn, parent.volume, access) if access else 0,
        default_acl=parent.default_acl if child_default else 0,
        attribute_bytes=sum([len(name) + len(value) for name, value in values.items()]),
    )
    return Template(inode, inode.is_dir, access, child_default)


def take_number(txn: WriteTxn, session: int, requested: int) -> int:
    """Take the inode number `requested` from the session's ranges, or the counter's next one if it is 0. Raises FsError."""
    if requested:
        take_allocated(txn, session, [requested])
        return requested
    ino = numbers.next_free(txn, keys.NEXT_INO)
    txn.put(keys.NEXT_INO, codec.encode_counter(ino + 1))
    return ino


def take_allocated(txn: WriteTxn, session: int, requested: list[int]) -> None:
    """Remove these numbers from the session's ranges. If any is not allocated, raise EINVAL and change nothing."""
    key, first = keys.inode_allocation(session), requested[0]
    value = txn.get(key) or b""
    remaining = codec.without_first(value, first, len(requested))
    # The rare slow path: numbers are nearly always used in order.
    if not remaining or requested != [*range(first, first + len(requested))]:
        ranges = codec.decode_ranges(value) if value else []
        for number in requested:
            ranges = _without(ranges, number)[-RANGES_MAX:]
        remaining = codec.encode_ranges(ranges) if ranges else b""
    if remaining:
        txn.put(key, remaining)
    else:
        txn.delete(key)


def _without(ranges: list[tuple[int, int]], number: int) -> list[tuple[int, int]]:
    for index, (first, last) in enumerate(ranges):
        if first <= number <= last:
            parts = [(low, high) for low, high in ((first, number - 1), (number + 1, last)) if low <= high]
            return [*ranges[:index], *parts, *ranges[index + 1 :]]
    raise FsError(errno.EINVAL, f"inode number {number} is not allocated to the session, or was used")


def is_allocated(txn: ReadTxn, session: int, number: int) -> bool:
    """Whether the session may still create an inode with this number."""
    value = txn.get(keys.inode_allocation(session))
    return value is not None and any(first <= number <= last for first, last in codec.decode_ranges(value))
