"""The fixed wire layout of inode attributes (`bytes attr` in meta.proto).

A directory listing holds thousands of attributes, and a fixed struct takes a sixth of the time of a protobuf message to build
and read. The first 88 bytes match the kernel's `struct fuse_attr` (include/uapi/linux/fuse.h, little-endian), so a client
passes them on unchanged. The remaining fields are specific to KeelFS.

    offset  type  field
    0       u64   ino
    8       u64   size         bytes
    16      u64   blocks       allocated space in 512-byte units, as st_blocks; charged in multiples of 4 KiB
    24      i64   atime_s      seconds; the nanoseconds follow below
    32      i64   mtime_s
    40      i64   ctime_s
    48      u32   atime_nsec
    52      u32   mtime_nsec
    56      u32   ctime_nsec
    60      u32   mode         type and permission bits, as st_mode
    64      u32   nlink
    68      u32   uid
    72      u32   gid
    76      u32   rdev
    80      u32   blksize      preferred I/O size, bytes
    84      u32   fuse_flags   always 0
    88      i64   btime_ns
    96      u64   parent       directory that holds the only entry; 0 when there are several or none
    104     u64   version      grows with each change of the inode. The upper 44 bits are the core's version of the inode;
                               in the lower 20, a mount counts the changes that it makes under a lease
    112     u64   data_version the `version` of the last change to the file's contents or size; 0 for directories, unless they
                               were restored from the trash
    120     u32   flags        bit 0 (NO_XATTRS): the inode has no extended attributes; bit 1 (ONLY_ACLS): it has ACLs, but
                               no others; bits 8 to 31: how much of `blocks` is charged for extended attributes, in units of
                               4 KiB; the rest is reserved, 0
    124     u32   inode_flags  FS_*_FL of ioctl_iflags(2): immutable, append-only, nodump, noatime, sync. Bit 30 (TRASHED):
                               an entry of the trash, so it still exists although its nlink is 0. Bit 29: a junction

Two more fields follow unless NO_XATTRS is set. Within one history of a volume, an ID never stands for two ACLs.

    128     u64   acl          the ID of the access ACL, or 0
    136     u64   default_acl  the ID of the default ACL, or 0
"""

from __future__ import annotations

import struct
from typing import Final

ATTR: Final = struct.Struct("<QQQqqqIIIIIIIIIIqQQQII")
ATTR_BYTES: Final = 128
FUSE_ATTR_BYTES: Final = 88
BLKSIZE: Final = 4096
ACL_IDS: Final = struct.Struct("<QQ")
#: The longest list of the names of an inode's extended attributes that a listing carries, and that a mount caches.
XATTR_NAMES_BYTES_MAX: Final = 256
NO_XATTRS: Final = 1
ONLY_ACLS: Final = 2
TRASHED: Final = 1 << 30
JUNCTION: Final = 1 << 29
BARRED: Final = 1 << 28
#: The kernel must not cache the names of inodes with these flags, because the mount checks each lookup.
UNCACHED_NAME: Final = TRASHED | BARRED
ATTRIBUTES_SHIFT: Final = 8
VERSION_SHIFT: Final = 20
STAMPED: Final = struct.Struct("<QQ")  # an inode and its `stamp`

assert ATTR.size == ATTR_BYTES


def stamp(version: int, ctime_ns: int) -> int:
    """Return a 64-bit number that changes with every change of an inode.

    The ctime distinguishes equal versions in two diverged histories.
    """
    return (version * 0x9E3779B97F4A7C15 + ctime_ns) % (1 << 64)
