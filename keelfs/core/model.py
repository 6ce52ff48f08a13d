"""The types of the metadata: plain immutable values, without behavior.

Sizes are bytes, times are signed nanoseconds since the epoch, versions grow with the log index (context.py).
"""

from __future__ import annotations

import enum
import stat
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple, NewType

Ino = NewType("Ino", int)

CHUNK_BYTES: Final = 64 << 20
NAME_MAX: Final = 255
SYMLINK_MAX: Final = 4095
XATTR_NAME_MAX: Final = 255
XATTR_VALUE_MAX: Final = 64 << 10
XATTR_LIST_MAX: Final = 64 << 10
#: Limits on one inode's extended attributes: their count (excluding ACLs), and the total bytes of their names and values
#: (including ACLs).
XATTRS_MAX: Final = 1024
XATTRS_BYTES_MAX: Final = 1 << 20
#: The maximum nlink of a directory.
LINK_MAX: Final = 2**31 - 1
#: The maximum nlink of any other inode, as on ext4.
NAMES_MAX: Final = 65_000
#: The maximum depth of directories below a volume's root. A path of PATH_MAX bytes has at most 2,048 levels.
DEPTH_MAX: Final = 2304
#: The maximum number of names in the path of a grant.
GRANT_DEPTH_MAX: Final = 15
#: Levels that a mount may add below a leased directory on its own. A rename leaves room for them (ops/rename.py).
LEASED_LEVELS: Final = 64
FILE_SIZE_MAX: Final = 2**57
DURABILITIES: Final = ("async", "dirsync", "sync")  # the mount options that a volume can impose
BLOCK_BYTES: Final = 4 << 20  # unless the volume's settings give another size
INLINE_MAX: Final = 64 << 10
#: At file offsets beyond INLINE_REACH * `inline_bytes`, clients commit inline slices only at the end of the file, and a chunk
#: may hold less inline data. Otherwise a file that is written in small pieces could end up entirely in the metadata.
INLINE_REACH: Final = 16
#: The value of `SessionRecord.dormant` while the session's locks or results are being deleted in steps.
CLOSING: Final = 2**32 - 1
#: A commit that spills may hold this many inline bytes, within this many bytes from the start of the file.
SPILL_MAX: Final = 1 << 20
#: The maximum inline bytes of a chunk after any commit. Slices that are partly overwritten count in full.
SPILL_CHUNK_MAX: Final = 4 << 20
#: The special slice number of a preallocated extent that was never written. It reads as zeros, and has no stored data and no
#: reference count.
ZEROS: Final = 2**64 - 1
#: The upper bits of a slice's number are its *origin*, which says where its objects come from: 0 for this cluster's clients,
#: and any other value for a loaded dump.
ORIGIN_SHIFT: Final = 48
ORIGINS_MAX: Final = 2**16 - 2  # the highest origin is reserved, because it contains ZEROS
TRASH_DAYS_MAX: Final = 36500
#: Limits per chunk, so that one operation can handle a whole chunk. A mount that reaches them compacts the chunk.
EXTENTS_MAX: Final = 8192
CHUNK_SLICES_MAX: Final = 2048

#: A byte limit without an inode limit allows INODES_FREE inodes, plus one for each BYTES_PER_INODE of the byte limit.
INODES_FREE: Final = 8192
BYTES_PER_INODE: Final = 4096

#: st_size of every directory; directories have no allocated bytes.
DIRECTORY_SIZE: Final = 4096

#: The cookie of a directory's first entry: 1 and 2 are left for "." and "..", which the client lists itself.
FIRST_COOKIE: Final = 3
#: A directory skips this many cookies when a symbolic link takes over the cookie of a name that it replaces. A policy that
#: looks for new links can thus tell that it must check the old cookies too (ops/expire.py).
RELINK_COOKIES: Final = 4096

#: The type of an entry that names a directory.
DIRECTORY_TYPE: Final = stat.S_IFDIR >> 12
_REGULAR: Final = stat.S_IFREG >> 12
SYMLINK_TYPE: Final = stat.S_IFLNK >> 12

#: The flags of renameat2.
RENAME_NOREPLACE: Final = 1
RENAME_EXCHANGE: Final = 2
RENAME_WHITEOUT: Final = 4
#: A KeelFS extension for restoring from the trash. It acts like RENAME_NOREPLACE. In addition, users who could not reach the
#: entry through its former directories cannot access it after the restore either.
RENAME_RESTORE: Final = 1 << 16 | RENAME_NOREPLACE


class Inode(NamedTuple):
    """An inode of any type. Some fields are used only for certain types, as the comments say."""

    ino: Ino
    mode: int  # type and permission bits, as st_mode
    uid: int
    gid: int
    nlink: int
    size: int
    volume: int  # id of the volume it belongs to
    parent: int  # the directory that holds its only entry; 0 when several do (see keys.LINK) or none does
    rdev: int  # devices only
    allocated: int  # regular files: the sum of extents.allocated over the chunks
    next_cookie: int  # directories: the cookie that the next entry gets
    atime_ns: int
    mtime_ns: int
    ctime_ns: int
    btime_ns: int
    version: int  # the version of the last change to this inode
    # The version of the last change to the contents or size. A directory reuses this field for the version at which it was
    # moved to the trash, or has 0.
    data_version: int
    xattr_list: int = 0  # the count and the length of the names, packed (xattrs.listed); 0 = no extended attributes
    acl: int = 0  # number of the access ACL (keys.ACL); 0 = only the mode applies
    default_acl: int = 0  # directories: number of the default ACL
    flags: int = 0  # FS_*_FL of ioctl_iflags(2)
    attribute_bytes: int = 0  # names and values of all extended attributes, ACLs included

    @property
    def is_dir(self) -> bool:
        return self.mode >> 12 == DIRECTORY_TYPE

    @property
    def is_reg(self) -> bool:
        return self.mode >> 12 == _REGULAR

    @property
    def is_symlink(self) -> bool:
        return self.mode >> 12 == SYMLINK_TYPE


#: The index of each field of Inode. To copy an inode into a list, assign `fields[AT.size]` and call `inode_from` is four times
#: as fast as `_replace`.
AT: Final = Inode._make(range(len(Inode._fields)))
inode_from: Final[Callable[[list[int]], Inode]] = partial(tuple.__new__, Inode)


class Dentry(NamedTuple):
    """A directory entry. `type` is st_mode >> 12; `cookie` orders a listing and is never reused."""

    ino: Ino
    type: int
    cookie: int


class Extent(NamedTuple):
    """A range of a chunk: the `length` bytes at `pos` come from offset `off` of a slice.

    A chunk's extents are sorted and disjoint. Slice 0 is never stored, because a hole is simply a range without an extent. An
    extent of ZEROS has `off` 0 and `size` 0.
    """

    pos: int
    length: int
    slice: int
    off: int
    size: int  # the size of the whole slice, which is needed to name its objects
    inline: bool  # the slice's data is stored in the metadata


class SessionTimers(NamedTuple):
    """The timers of a session, which must outlast a leader.

    The durations count only time in which there was a leader, so they are not differences of steady times.
    """

    silent_ms: int = 0  # how long leaders have not heard from its client
    blocking_ms: int = 0  # how long its claims have blocked the changes of others
    dormant_ns: int = 0  # the steady time at which it became dormant, or 0


NO_TIMERS: Final = SessionTimers()


class SessionRecord(NamedTuple):
    """A client's session. Its results up to `acked_seq` have been deleted, and must not be requested again."""

    session: int
    volume: int
    root: Ino
    secret: bytes
    client: str
    opened_index: int  # the version of the entry that opened it
    acked_seq: int
    identity: str = ""  # authenticated, unlike `client`; empty on a server without TLS
    dormant: int = 0  # 0 if the session is open; otherwise 1 + the number of its results, or CLOSING
    stateless: bool = False  # its client caches and holds nothing, and never resumes it
    timers: SessionTimers = NO_TIMERS


class Volume(NamedTuple):
    id: int
    name: str
    root: Ino
    settings_json: str
    created_ns: int
    destroyed: bool  # being removed; sessions cannot attach
    loading: bool = False  # being loaded from a dump; sessions cannot attach
    away: bool = False  # another Raft group owns it, and its keys are arriving or leaving; queries do not find it

    @property
    def is_live(self) -> bool:
        return not (self.destroyed or self.loading or self.away)


class Usage(NamedTuple):
    """The usage of a volume; `bytes` as charged by usage.py."""

    bytes: int
    inodes: int


def implied_inodes(limit_bytes: int) -> int:
    """Return the inode limit that a byte limit implies, or 0 for no limit. Empty files use no bytes, but do use metadata."""
    return limit_bytes and INODES_FREE + limit_bytes // BYTES_PER_INODE


class Limits(NamedTuple):
    """The limits of a directory, user or group; 0 = no limit. A soft limit may be exceeded for `grace_s` seconds."""

    bytes: int = 0
    inodes: int = 0
    soft_bytes: int = 0
    soft_inodes: int = 0
    grace_s: int = 0
    trash_bytes: int = 0  # 0 = as much as the quota
    trash_inodes: int = 0

    @property
    def quota(self) -> Usage:
        """The hard limits, or else the soft ones."""
        return Usage(self.bytes or self.soft_bytes, self.inodes or self.soft_inodes or self.inodes_max)

    @property
    def budget(self) -> Usage:
        """How much the trash keeps for the account (space/budgets.py); 0 = no limit."""
        return Usage(self.trash_bytes or self.quota.bytes, self.trash_inodes or self.quota.inodes)

    @property
    def inodes_max(self) -> int:
        """The effective hard inode limit, whether explicit or implied by the byte limit."""
        return self.inodes or implied_inodes(self.bytes)


class StateSettings(NamedTuple):
    """The settings of a volume that the state machine itself uses (a subset of settings_json)."""

    capacity_bytes: int  # 0 = no limit
    capacity_inodes: int
    inline_bytes: int
    acl: bool = True  # POSIX ACLs are enforced; if not, existing ones are kept
    trash_days: int = 0  # for how long removed files can be restored; 0 = no trash
    slices_min: int = 0  # new slices below this number are refused: their objects may be in the volume's previous store

    @property
    def inodes_max(self) -> int:
        """The effective inode limit, whether explicit or implied by the capacity."""
        return self.capacity_inodes or implied_inodes(self.capacity_bytes)

    @property
    def capacity(self) -> Usage:
        return Usage(self.capacity_bytes, self.inodes_max)


class KeyChange(NamedTuple):
    """Write `value` to a key, or delete the key if it is None. `expected` is the digest of the present value, empty if the key
    does not exist (ops/repair.py)."""

    key: bytes
    expected: bytes
    value: bytes | None


class Correction(NamedTuple):
    """The amounts that a repair adds to an account or a ledger. They are negative if its counts are too high."""

    key: bytes
    bytes: int
    files: int
    dirs: int


class ClonePiece(NamedTuple):
    """One piece of a clone that is being built. There are three forms:

    - A new inode with its first name.
    - A hard link to an earlier inode, with neither `inode` nor contents.
    - More contents for an earlier inode, without a name.
    """

    number: int  # the inodes of a clone are numbered in order of arrival; 0 is its root
    parent: int = 0  # the number of the directory that gets `name`
    name: bytes = b""
    inode: Inode | None = None  # owner, mode, size, times, flags; the state determines the rest
    target: bytes = b""
    acl: bytes = b""
    default_acl: bytes = b""
    xattrs: tuple[tuple[bytes, bytes], ...] = ()
    chunks: tuple[tuple[int, bytes], ...] = ()  # index, extents


class CopiedRange(NamedTuple):
    """`length` bytes at `off` of `slice` were copied to `to` of a new slice."""

    slice: int
    off: int
    length: int
    to: int


class Mode(enum.StrEnum):
    """The mode of a grant. Each mode includes the rights of the modes listed before it."""

    READ_ONLY = "read-only"
    APPEND_ONLY = "append-only"
    READ_WRITE = "read-write"

    def includes(self, other: Mode) -> bool:
        return _RANKS[self] >= _RANKS[other]


_RANKS: Final = {mode: rank for rank, mode in enumerate(Mode)}
