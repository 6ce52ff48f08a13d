"""Translates the ioctls for inode flags: those of ioctl_iflags(2), and FS_IOC_FSGETXATTR.

The kernel turns these ioctls, and file_getattr(2), into a FUSE ioctl with buffers of a fixed size. Before that, it checks that
the caller owns the file and, to change immutable or append-only, has CAP_LINUX_IMMUTABLE. But its cached owner may be
outdated, and before Linux 5.13 it checks nothing. So `Operations.setflags` checks every caller. All other ioctls fail with
ENOTTY.
"""

from __future__ import annotations

import errno
import struct
from typing import Any, Final

from keelfs.base.errors import FsError
from keelfs.client.operations import APPEND_FL, IMMUTABLE_FL, NOATIME_FL, NODUMP_FL, SYNC_FL, Caller, Operations
from keelfs.fuseclient.kernel import protocol as p
from keelfs.fuseclient.kernel.codec import Ioctl

# The ioctls of 64-bit and 32-bit programs: the argument is a long or an int, but only 32 bits matter in either case.
_GETFLAGS: Final = (0x80086601, 0x80046601)
_SETFLAGS: Final = (0x40086602, 0x40046602)
_ONLY_32_BIT: Final = (_GETFLAGS[1], _SETFLAGS[1])
_FSGETXATTR: Final = 0x801C581F
_FSSETXATTR: Final = 0x401C5820

_FLAGS: Final = struct.Struct("<I")
_FSXATTR: Final = struct.Struct("<IIIII8x")  # xflags extsize nextents projid cowextsize
#: FS_XFLAG_* -> FS_*_FL
_XFLAGS: Final = {0x08: IMMUTABLE_FL, 0x10: APPEND_FL, 0x20: SYNC_FL, 0x40: NOATIME_FL, 0x80: NODUMP_FL}


def call(operations: Operations, ino: int, request: Ioctl, caller: Caller) -> Any:
    """Execute an ioctl. Returns the inode's flags, or an awaitable."""
    # If a 64-bit program uses the 32-bit numbers, the kernel checks nothing, not even that the mount is writable.
    if request.cmd in _ONLY_32_BIT and not request.flags & p.IOCTL_32BIT:
        raise FsError(errno.ENOTTY)
    if request.cmd in _GETFLAGS or request.cmd == _FSGETXATTR:
        return operations.attributes.getflags(ino)
    if request.cmd in _SETFLAGS:
        return operations.attributes.setflags(ino, _unpack(_FLAGS, request.data)[0], caller)
    if request.cmd == _FSSETXATTR:
        return operations.attributes.setflags(ino, _parse_fsxattr(request.data), caller)
    raise FsError(errno.ENOTTY)


def answer(request: Ioctl, flags: int) -> bytes:
    """Encode the body of the reply to an ioctl, given the inode's flags."""
    if request.cmd == _FSGETXATTR:
        xflags = sum(xflag for xflag, flag in _XFLAGS.items() if flags & flag)
        out = _FSXATTR.pack(xflags, 0, 0, 0, 0)
    else:
        out = _FLAGS.pack(flags)
    return p.IOCTL_OUT.pack(0, 0, 0, 0) + out[: request.out_size].ljust(request.out_size, b"\0")


def _parse_fsxattr(data: bytes) -> int:
    """The flags of a struct fsxattr. Raises EOPNOTSUPP for other flags, extent sizes and projects: KeelFS has none."""
    xflags, extsize, _, projid, cowextsize = _unpack(_FSXATTR, data)
    if extsize or projid or cowextsize or xflags & ~sum(_XFLAGS):
        raise FsError(errno.EOPNOTSUPP)
    return sum(flag for xflag, flag in _XFLAGS.items() if xflags & xflag)


def _unpack(layout: struct.Struct, data: bytes) -> tuple[int, ...]:
    if len(data) < layout.size:
        raise FsError(errno.EINVAL)
    return layout.unpack_from(data)
