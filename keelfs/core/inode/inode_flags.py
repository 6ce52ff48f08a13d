"""Inode flags as in ioctl_iflags(2) and ext4, and the checks that enforce the immutable and append-only flags.

The kernel of a FUSE mount does not know these flags. So they are checked here for every caller, root included, even if `cred`
skips the permission checks. As in Linux, a caller without write permission in a directory gets EACCES, but EPERM when the
directory is immutable. An open file that becomes immutable accepts no more writes. One that becomes append-only can still be
written through descriptors that were opened before.
"""

from __future__ import annotations

import errno
from typing import Final

from keelfs.core.errors import FsError
from keelfs.core.model import Inode

IMMUTABLE: Final = 0x10  # FS_IMMUTABLE_FL
APPEND: Final = 0x20  # FS_APPEND_FL
NODUMP: Final = 0x40  # FS_NODUMP_FL
NOATIME: Final = 0x80  # FS_NOATIME_FL: reads leave the access time alone
SYNC: Final = 0x08  # FS_SYNC_FL: clients write as with O_SYNC
KNOWN: Final = IMMUTABLE | APPEND | NODUMP | NOATIME | SYNC
#: One of the trash's own directories (trash.py), which users cannot change. Not a kernel flag.
TRASH: Final = 1 << 31
#: An entry of the trash, which has a removal record (space/budgets.py). Programs see a link count of 0. Not a kernel flag.
TRASHED: Final = 1 << 30
#: A directory at which clients show another volume (junctions.py). Not a kernel flag.
JUNCTION: Final = 1 << 29
#: The root of a snapshot that has barriers (core/former_barriers.py). It is shown, but never stored. Not a kernel flag.
BARRED: Final = 1 << 28
#: A directory for which a token was created, or a grant or token was used (ops/note_tenant.py). Not a kernel flag.
TENANT: Final = 1 << 27
#: A directory that has lost a hard link, which the trash does not keep. Not a kernel flag.
LOST_LINKS: Final = 1 << 26
#: These describe a directory's past for restores from the trash. Nothing clears them. Clones and comparisons omit them.
#: Dumps keep them, because a dump may have the trash too.
PAST: Final = TENANT | LOST_LINKS
#: Inodes with these flags are not charged to their owner and group.
UNOWNED: Final = TRASH | TRASHED
#: Only root may change these flags (CAP_LINUX_IMMUTABLE).
PRIVILEGED: Final = IMMUTABLE | APPEND
_TYPE: Final = 0o170000
_HAVE_CONTENTS: Final = (0o100000, 0o040000)


def inherited(flags: int, mode: int) -> int:
    """Return the flags that a new inode of this mode inherits from its directory."""
    return flags & (NODUMP | NOATIME | SYNC if mode & _TYPE in _HAVE_CONTENTS else NODUMP | NOATIME)


def require_mutable(inode: Inode) -> None:
    """Raise EPERM if the inode is immutable. Protects a file's contents and a directory's entries."""
    if inode.flags & IMMUTABLE:
        raise FsError(errno.EPERM, f"inode {inode.ino} is immutable")


def require_unprotected(inode: Inode) -> None:
    """Raise EPERM if the inode is immutable or append-only. Protects against truncation and changes of mode, owner, times,
    extended attributes and names."""
    if inode.flags & (PRIVILEGED | TRASH):
        if inode.flags & IMMUTABLE:
            reason = "immutable"
        elif inode.flags & APPEND:
            reason = "append-only"
        else:
            reason = "an internal directory of the trash"
        raise FsError(errno.EPERM, f"inode {inode.ino} is {reason}")


def require_no_junction(inode: Inode) -> None:
    """Raise EBUSY for a junction, as for a mount point."""
    if inode.flags & JUNCTION:
        raise FsError(errno.EBUSY, f"directory {inode.ino} is a junction; detach its volume with `keelfs volume detach`")


def require_open(directory: Inode) -> None:
    """Raise EPERM if the directory accepts no new names: it is immutable, or internal to the trash."""
    require_mutable(directory)
    if directory.flags & TRASH:
        raise FsError(errno.EPERM, f"directory {directory.ino} is an internal directory of the trash")
