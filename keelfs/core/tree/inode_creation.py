"""Creates inodes: number, owner, mode, ACLs, first name and accounting.

`prepare` makes all checks and may refuse; `write` only writes. The number comes from the counter or from a range allocated to
the session. Each number is used once: it is removed from the range.
"""

from __future__ import annotations

import errno
from typing import Final, NamedTuple

from keelfs.core import codec, keys, numbers
from keelfs.core.context import Context
from keelfs.core.entry import Cred, Result
from keelfs.core.errors import FsError
from keelfs.core.inode import acl, acl_store, xattrs
from keelfs.core.inode.inode_flags import inherited
from keelfs.core.inode.permission import S_ISGID, may_set_setgid
from keelfs.core.model import DEPTH_MAX, DIRECTORY_SIZE, FIRST_COOKIE, LINK_MAX, Ino, Inode
from keelfs.core.tree import directory, orphan_mark
from keelfs.core.txn import ReadTxn, WriteTxn

#: A session that uses its numbers out of order leaves gaps. Beyond this many ranges, the oldest numbers are dropped.
RANGES_MAX: Final = 64

_TYPE: Final = 0o170000
_DIR: Final = 0o040000
_SYMLINK: Final = 0o120000
_SETGID_EXEC: Final = 0o2010


class NewInode(NamedTuple):
    """A prepared creation: the new inode, its directory after the change, and what else `write` needs."""

    inode: Inode
    parent: Inode
    name: bytes  # empty: the inode gets no name
    cookie: int
    allocation: bytes | None  # see take_allocated; None = the number comes from the counter
    lists: tuple[bytes, ...]  # the inode's ACLs; each gets another reference


class _Lists(NamedTuple):
    """The ACLs of a new inode, and the fields of Inode that depend on them."""

    values: tuple[bytes, ...] = ()
    xattr_bytes: int = 0
    acl: int = 0
    default_acl: int = 0
    attribute_bytes: int = 0


_NO_LISTS: Final = _Lists()


def prepare(
    txn: ReadTxn,
    ctx: Context,
    parent: Inode,
    name: bytes,
    mode: int,
    cred: Cred,
    wanted: int,
    *,
    umask: int = 0,
    rdev: int = 0,
    size: int = 0,
) -> NewInode:
    """Prepare a new inode. The caller has checked that the directory is writable and `name` is free. `mode` includes the type.
    The umask applies only if there is no default ACL. `wanted`: a number allocated to the session; 0 = the next one."""
    is_dir = mode & _TYPE == _DIR
    if is_dir and parent.nlink >= LINK_MAX:
        raise FsError(errno.EMLINK, f"directory {parent.ino} has {parent.nlink} links")
    if is_dir and len(ctx.accounting.above(parent.ino)) > DEPTH_MAX:
        raise FsError(errno.ENAMETOOLONG, f"a volume has at most {DEPTH_MAX} levels of directories")
    ino, allocation = wanted or numbers.next_free(txn, keys.NEXT_INO), None
    if wanted:
        allocation = take_allocated(txn, ctx.session, wanted)
    gid = cred.gid
    if parent.mode & S_ISGID:
        gid, mode = parent.gid, _mode_in_setgid_directory(mode, parent.gid, cred)
    lists = _NO_LISTS
    if parent.default_acl and mode & _TYPE != _SYMLINK and ctx.accounting.settings(parent.volume).acl:
        mode, lists = _inherit(txn, parent, mode)
    else:
        mode &= ~(umask & 0o777)
    inode = new_inode(ino, mode, cred.uid, gid, parent.volume, parent.ino, ctx.now_ns, ctx.version, size=size, rdev=rdev)
    if (ctime_ns := ctx.ctime_ns()) != ctx.now_ns:
        inode = inode._replace(ctime_ns=ctime_ns)
    if parent.flags or lists.values:
        inode = inode._replace(
            flags=inherited(parent.flags, mode),
            xattr_bytes=lists.xattr_bytes,
            acl=lists.acl,
            default_acl=lists.default_acl,
            attribute_bytes=lists.attribute_bytes,
        )
    ctx.accounting.require_new_inode(inode, parent.ino if name else 0)
    cookie = parent.next_cookie
    after = directory.touched(parent, ctx, subdirs=is_dir, next_cookie=cookie + 1)
    return NewInode(inode, after, name, cookie, allocation, lists.values)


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


def _inherit(txn: ReadTxn, parent: Inode, mode: int) -> tuple[int, _Lists]:
    """The mode and ACLs of a new inode in a directory with a default ACL. New directories inherit the default ACL as well."""
    default = acl_store.load(txn, parent.default_acl)
    mode, access = acl.inherit(default, mode)
    values, listed, own, inherited = [], 0, 0, 0
    if access is not None:
        values.append(acl.encode(access))
        listed += xattrs.listed(acl.ACCESS)
        own = acl_store.number_of(txn, parent.volume, values[0])
    if mode & _TYPE == _DIR:
        values.append(acl.encode(default))
        listed += xattrs.listed(acl.DEFAULT)
        inherited = parent.default_acl
    # In the attribute list, each name takes one byte more than its length.
    size = listed - len(values) + sum([len(value) for value in values])
    return mode, _Lists(tuple(values), listed, own, inherited, size)


def unnamed(created: NewInode) -> NewInode:
    """The same creation without an entry: the directory is unchanged, and the inode is an orphan that may get a name later."""
    return created._replace(inode=created.inode._replace(nlink=0, parent=0), name=b"")


def write(txn: WriteTxn, ctx: Context, created: NewInode) -> Result:
    """Write the inode. Returns the result of an operation that creates one: inode, parent, first (the cookie)."""
    inode, parent, name, cookie, allocation, lists = created
    accounting = ctx.accounting
    ino = inode.ino
    if allocation is None:
        txn.put(keys.NEXT_INO, codec.encode_counter(ino + 1))
    else:
        keep_allocated(txn, ctx.session, allocation)
    for value in lists:
        acl_store.use(txn, inode.volume, value)
    directory.store(txn, inode)
    if name:
        directory.put_entry(txn, parent.ino, name, ino, inode.mode >> 12, cookie)
        directory.store(txn, parent)
    else:
        txn.put(keys.orphan(ino), orphan_mark.encode(accounting.above(parent.ino), unnamed=True))
        accounting.removals.abandon(inode, parent.ino)
    accounting.add_inode(inode, parent.ino if name else 0)
    if inode.is_dir:
        accounting.open_trees(((ino, parent.ino),))
    return Result(0, "", inode, parent, None, None, False, cookie)


def take_allocated(txn: ReadTxn, session: int, number: int) -> bytes:
    """The session's encoded ranges without `number`, empty if none is left; EINVAL if none of them contains it."""
    value = txn.get(keys.inode_allocation(session))
    if value and (left := codec.without_first(value, number)):  # numbers are nearly always used in order
        return left
    ranges = [] if value is None else codec.decode_ranges(value)
    for at, (first, last) in enumerate(ranges):
        if first <= number <= last:
            ranges[at : at + 1] = [one for one in ((first, number - 1), (number + 1, last)) if one[0] <= one[1]]
            return codec.encode_ranges(ranges[-RANGES_MAX:]) if ranges else b""
    raise FsError(errno.EINVAL, f"inode number {number} is not allocated to the session, or was used")


def keep_allocated(txn: WriteTxn, session: int, left: bytes) -> None:
    """Store what `take_allocated` has left."""
    if left:
        txn.put(keys.inode_allocation(session), left)
    else:
        txn.delete(keys.inode_allocation(session))


def use_allocated(txn: WriteTxn, session: int, numbers: list[int]) -> None:
    """Call `take_allocated` and `keep_allocated` for each of the numbers."""
    first, count = numbers[0], len(numbers)
    left = codec.without_first(txn.get(keys.inode_allocation(session)) or b"", first, count)
    if left and numbers == list(range(first, first + count)):
        keep_allocated(txn, session, left)
        return
    for number in numbers:
        keep_allocated(txn, session, take_allocated(txn, session, number))


def is_allocated(txn: ReadTxn, session: int, number: int) -> bool:
    """Whether the session may still create an inode with this number."""
    value = txn.get(keys.inode_allocation(session))
    return value is not None and any(first <= number <= last for first, last in codec.decode_ranges(value))
