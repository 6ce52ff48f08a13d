"""The operations of the state machine, the entries that carry them, and their results.

An Entry has items in the order of application. An operation is a frozen dataclass that mirrors its message in protos/meta.proto
or protos/raft.proto. Its declaration (declaration.py) tells all other modules how to treat it. Names, targets and values are
bytes exactly as the client sent them. Nothing is validated here: the operation's own module in `ops/` checks bounds and rules.
"""

from __future__ import annotations

import enum
import json
from dataclasses import field
from typing import Final, NamedTuple

from keelfs.core.cluster_entry import AddGrant as AddGrant
from keelfs.core.cluster_entry import EndMirror as EndMirror
from keelfs.core.cluster_entry import Fence as Fence
from keelfs.core.cluster_entry import ForgetMirror as ForgetMirror
from keelfs.core.cluster_entry import JoinCatalog as JoinCatalog
from keelfs.core.cluster_entry import LeaveVolume as LeaveVolume
from keelfs.core.cluster_entry import MirrorSource as MirrorSource
from keelfs.core.cluster_entry import MirrorStore as MirrorStore
from keelfs.core.cluster_entry import NoteLag as NoteLag
from keelfs.core.cluster_entry import NoteMirror as NoteMirror
from keelfs.core.cluster_entry import NoteRehearsal as NoteRehearsal
from keelfs.core.cluster_entry import RaiseFormat as RaiseFormat
from keelfs.core.cluster_entry import RaiseNumbers as RaiseNumbers
from keelfs.core.cluster_entry import ReceiveVolume as ReceiveVolume
from keelfs.core.cluster_entry import ReleaseDeletions as ReleaseDeletions
from keelfs.core.cluster_entry import RevokeGrant as RevokeGrant
from keelfs.core.cluster_entry import RevokeToken as RevokeToken
from keelfs.core.cluster_entry import SetBackups as SetBackups
from keelfs.core.cluster_entry import SetGroup as SetGroup
from keelfs.core.cluster_entry import SetPlace as SetPlace
from keelfs.core.cluster_entry import SkipNumbers as SkipNumbers
from keelfs.core.declaration import (
    ByName,
    ByNumber,
    Despite,
    DiskUse,
    Does,
    Leased,
    May,
    Retry,
    Sent,
    Successor,
    operation,
    value,
)
from keelfs.core.declaration import Op as Op
from keelfs.core.lifecycle_entry import ChangeClasses as ChangeClasses
from keelfs.core.lifecycle_entry import Expire as Expire
from keelfs.core.lifecycle_entry import SetPolicy as SetPolicy
from keelfs.core.loaded import LoadedNode, LoadedOwner, LoadOrigin
from keelfs.core.model import RENAME_EXCHANGE as RENAME_EXCHANGE
from keelfs.core.model import RENAME_NOREPLACE as RENAME_NOREPLACE
from keelfs.core.model import RENAME_WHITEOUT as RENAME_WHITEOUT
from keelfs.core.model import ClonePiece, CopiedRange, Correction, Ino, KeyChange, Limits, Mode
from keelfs.core.result import Arrivals as Arrivals
from keelfs.core.result import Granted as Granted
from keelfs.core.result import Result as Result
from keelfs.core.session_entry import CloseSession as CloseSession
from keelfs.core.session_entry import ExpireReceipts as ExpireReceipts
from keelfs.core.session_entry import Incomplete as Incomplete
from keelfs.core.session_entry import NoteLostChanges as NoteLostChanges
from keelfs.core.session_entry import NoteSession as NoteSession
from keelfs.core.session_entry import OpenSession as OpenSession
from keelfs.core.session_entry import SetClaims as SetClaims
from keelfs.core.session_entry import Settle as Settle
from keelfs.core.session_entry import TrimLostChanges as TrimLostChanges


class SetAttrValid(enum.IntFlag):
    """The fields that a SetAttr sets. The values are those of FATTR_* in include/uapi/linux/fuse.h where they exist."""

    MODE = 1 << 0
    UID = 1 << 1
    GID = 1 << 2
    SIZE = 1 << 3
    ATIME = 1 << 4
    MTIME = 1 << 5
    ATIME_NOW = 1 << 7
    MTIME_NOW = 1 << 8
    CTIME = 1 << 10
    KILL_SUIDGID = 1 << 11


XATTR_CREATE: Final = 1
XATTR_REPLACE: Final = 2
INODE_IDS: Final = 1
SLICE_IDS: Final = 2
LOCK_RECORD: Final = 0
LOCK_FLOCK: Final = 1
QUOTA_DIRECTORY: Final = 0
QUOTA_USER: Final = 1
QUOTA_GROUP: Final = 2


@value
class Cred:
    """The caller's credentials.

    The core checks permissions, so `groups` must be complete. With `skip_checks`, the caller's kernel has already checked the
    permissions (default_permissions), and uid and gid only determine the owner of new inodes.
    """

    uid: int
    gid: int
    groups: tuple[int, ...] = ()
    skip_checks: bool = False
    # Groups that can only take access away: they apply where an inode gives the group fewer rights than it gives "other".
    barring: tuple[int, ...] = ()
    limited: bool = False  # as in a container, root can only override ownership and permissions


ROOT: Final = Cred(0, 0, skip_checks=True)


@value
class OwnerCheck:
    """The outcome of a mount's local check of a change that only the inode's owner may make.

    `uid` and `gid` are the owner and group on which the mount based its decision. `clears_setgid` is set if the caller is not
    allowed to set or keep the setgid bit.
    """

    uid: int | None = None
    gid: int | None = None
    clears_setgid: bool = False


UNCHECKED: Final = OwnerCheck()


@value
class Unchanged:
    """The inode that a conditional change must meet (inode/conditions.py)."""

    ino: int
    version: int


@operation("create", "ops.create.create", Does.MAKE_INODE | Does.ADD_NAME | Does.OPEN, DiskUse.GROWS, Despite.NOTHING,
    visible=True, since=0, volume=None,
    sent=Sent(Mode.APPEND_ONLY, (ByName("parent", May.SEARCH, existing="name"),), Leased.HOLDER, Retry.IF_UNSENT,
        Successor.ONCE, timed=True))  # fmt: skip
class Create(Op):
    """Create a regular file. If the name exists and `exclusive` is not set, the result is the existing file (`existed`)."""

    parent: Ino
    name: bytes
    mode: int
    umask: int
    exclusive: bool
    cred: Cred
    ino: int = 0  # 0 = take it from the counter; otherwise from a range allocated to the session


@operation("mkdir", "ops.create.mkdir", Does.MAKE_INODE | Does.ADD_NAME | Does.STEP, DiskUse.GROWS, Despite.NOTHING,
    visible=True, since=0, volume=None,
    sent=Sent(Mode.APPEND_ONLY, (ByName("parent", May.SEARCH),), Leased.HOLDER, Retry.IF_UNSENT, Successor.ONCE,
        timed=True))  # fmt: skip
class MkDir(Op):
    parent: Ino
    name: bytes
    mode: int
    umask: int
    cred: Cred
    ino: int = 0
    claims: bool = False  # claim the new directory, so that the session can lease it (lock/claims.py)


@operation("mknod", "ops.create.mknod", Does.MAKE_INODE | Does.ADD_NAME | Does.STEP, DiskUse.GROWS, Despite.NOTHING,
    visible=True, since=0, volume=None,
    sent=Sent(Mode.APPEND_ONLY, (ByName("parent", May.SEARCH),), Leased.HOLDER, Retry.IF_UNSENT, Successor.ONCE,
        timed=True))  # fmt: skip
class MkNod(Op):
    """Create an inode of any type that mknod(2) supports: regular file, FIFO, socket, character or block device. `mode` holds
    the type."""

    parent: Ino
    name: bytes
    mode: int
    umask: int
    rdev: int
    cred: Cred
    ino: int = 0


@operation("symlink", "ops.create.symlink", Does.MAKE_INODE | Does.ADD_NAME | Does.STEP, DiskUse.GROWS, Despite.NOTHING,
    visible=True, since=0, volume=None,
    sent=Sent(Mode.APPEND_ONLY, (ByName("parent", May.SEARCH),), Leased.HOLDER, Retry.IF_UNSENT, Successor.ONCE,
        timed=True))  # fmt: skip
class SymLink(Op):
    parent: Ino
    name: bytes
    target: bytes
    cred: Cred
    ino: int = 0


@operation("link", "ops.link.apply", Does.ADD_NAME | Does.ORPHAN | Does.BRING_DATA, DiskUse.GROWS, Despite.NOTHING,
    visible=True, since=0, volume="of_parent",
    sent=Sent(Mode.APPEND_ONLY, (ByNumber("ino", May.DEPENDS), ByName("parent", May.SEARCH)), Leased.HOLDER, Retry.IF_UNSENT,
        Successor.ONCE, timed=True))  # fmt: skip
class Link(Op):
    ino: Ino
    parent: Ino
    name: bytes
    cred: Cred


@operation("unlink", "ops.remove.unlink", Does.REMOVE_NAME | Does.ORPHAN | Does.STEP, DiskUse.SAVES, Despite.NOTHING,
    visible=True, since=0, volume=None,
    sent=Sent(Mode.READ_WRITE, (ByName("parent", May.SEARCH, existing="name"),), Leased.HOLDER, Retry.IF_UNSENT, Successor.ONCE,
        timed=True))  # fmt: skip
class Unlink(Op):
    parent: Ino
    name: bytes
    cred: Cred
    in_trash: bool = False
    unchanged: Unchanged | None = None


@operation("rmdir", "ops.remove.rmdir", Does.REMOVE_NAME | Does.MOVE_DIRECTORY | Does.ORPHAN | Does.STEP, DiskUse.SAVES,
    Despite.NOTHING, visible=True, since=0, volume=None,
    sent=Sent(Mode.READ_WRITE, (ByName("parent", May.SEARCH, existing="name"),), Leased.HOLDER, Retry.IF_UNSENT, Successor.ONCE,
        timed=True))  # fmt: skip
class RmDir(Op):
    parent: Ino
    name: bytes
    cred: Cred
    mark: bytes = b""  # an extended attribute that the directory must have
    mark_value: bytes = b""
    in_trash: bool = False


@operation("rename", "ops.rename.apply",
    Does.ADD_NAME | Does.REMOVE_NAME | Does.MOVE_DIRECTORY | Does.ORPHAN | Does.REGRANT | Does.BRING_DATA | Does.STEP,
    DiskUse.SAVES, Despite.NOTHING, visible=True, since=0, volume="of_parent",
    sent=Sent(Mode.READ_WRITE,
        (ByName("parent", May.DEPENDS, existing="name"), ByName("parent2", May.SEARCH, existing="name2")), Leased.HOLDER,
        Retry.IF_UNSENT, Successor.ONCE, timed=True))  # fmt: skip
class Rename(Op):
    parent: Ino
    name: bytes
    parent2: Ino
    name2: bytes
    flags: int
    cred: Cred
    unchanged: Unchanged | None = None
    unchanged2: Unchanged | None = None


@operation("setattr", "ops.setattr.apply", Does.SET_ATTRIBUTES | Does.RESIZE | Does.REGRANT, DiskUse.SAVES, Despite.NOTHING,
    visible=True, since=0, volume=None,
    sent=Sent(Mode.APPEND_ONLY, (ByNumber("ino", May.SEE),), Leased.HOLDER, Retry.IF_UNSENT, Successor.ONCE,
        timed=True))  # fmt: skip
class SetAttr(Op):
    ino: Ino
    valid: int  # SetAttrValid bits
    mode: int
    uid: int
    gid: int
    size: int
    atime_ns: int
    mtime_ns: int
    ctime_ns: int
    cred: Cred
    checked: OwnerCheck = UNCHECKED


@value
class NewSlice:
    chunk: int
    pos: int
    slice: int  # 0 = make a hole
    size: int
    off: int
    length: int
    data: bytes = b""  # inline data; empty = the slice is stored in objects
    joins: bool = False  # the slice is a pack that this session has committed before, and that some chunk still refers to
    digests: bytes = b""  # the block digests (data/digests.py)
    storage_class: str = ""  # see lifecycle/new_data.py


@operation("commit_slices", "ops.commit_slices.apply", Does.WRITE | Does.RESIZE | Does.ADD_SLICES, DiskUse.GROWS,
    Despite.NOTHING, visible=True, since=0, volume=None,
    sent=Sent(Mode.APPEND_ONLY, (ByNumber("ino", May.WRITE),), Leased.HOLDER, Retry.NEVER, Successor.COMPLETE,
        timed=True))  # fmt: skip
class CommitSlices(Op):
    ino: Ino
    slices: tuple[NewSlice, ...]
    mtime_ns: int  # 0 = the entry's time
    kill_priv: bool
    append: bool = False  # shift all slices by the same amount, so that the first one begins at the end of the file
    spills: bool = False  # the inline data is a spill, so the higher limit SPILL_MAX applies
    extends: bool = False  # refuse the commit if it would change a byte before the end of the file
    dated: bool = False  # a program has set `mtime_ns`, so it may be in the future


@operation("create_file", "ops.run.create_file", Does.MAKE_INODE | Does.ADD_NAME | Does.ADD_SLICES | Does.STEP, DiskUse.GROWS,
    Despite.NOTHING, visible=True, since=0, volume=None,
    sent=Sent(Mode.READ_WRITE, (ByName("parent", May.SEARCH),), Leased.HOLDER, Retry.NEVER, Successor.COMPLETE,
        timed=True))  # fmt: skip
class CreateFile(Op):
    """Create a file together with its contents and attributes, without opening it.

    `data` is the whole contents. `uid`, `gid` and `chmod` override the new file's owner, group and mode unless they are None.
    `spills` and `kill_priv` are as in CommitSlices. The first `preallocated` bytes are allocated, also beyond the file's end.
    """

    parent: Ino
    name: bytes
    mode: int
    umask: int
    cred: Cred
    ino: int
    atime_ns: int
    mtime_ns: int
    ctime_ns: int
    data: NewSlice | None = None
    uid: int | None = None
    gid: int | None = None
    chmod: int | None = None
    spills: bool = False
    kill_priv: bool = False
    preallocated: int = 0


#: The maximum number of steps in a Run.
STEPS_MAX: Final = 256
#: The maximum work of a Run, measured in directory levels traversed. Each group of the caller and each byte of an ACL counts as
#: two levels.
RUN_WORK_MAX: Final = 1 << 17


@operation("run", "ops.run.apply", Does.NOTHING, DiskUse.GROWS, Despite.NOTHING, visible=True, since=0, volume=None,
    sent=Sent(Mode.READ_WRITE, (), Leased.HOLDER, Retry.NEVER, Successor.COMPLETE, timed=True))  # fmt: skip
class Run(Op):
    """Apply several operations that declare Does.STEP atomically. Each step is confined to one directory.

    `times_ns` holds the time of each step, like Item.at_ns. A run does not declare the effects of its steps, because the server
    checks and observes each step as a separate change.
    """

    steps: tuple[Op, ...]
    times_ns: tuple[int, ...]


def steps_of(op: Op) -> tuple[Op, ...]:
    """Return the steps of a run, or a tuple of just `op` for any other operation."""
    return op.steps if type(op) is Run else (op,)


def change_count(op: Op) -> int:
    """Return how many changes an operation counts as for rate limiting: one per step, and at least one."""
    return max(len(op.steps), 1) if type(op) is Run else 1


@operation("setxattr", "ops.xattr.set_xattr", Does.SET_ATTRIBUTES | Does.RESIZE | Does.REGRANT, DiskUse.GROWS, Despite.NOTHING,
    visible=True, since=0, volume=None,
    sent=Sent(Mode.READ_WRITE, (ByNumber("ino", May.SEE),), Leased.HOLDER, Retry.IF_UNSENT, Successor.ONCE,
        timed=True))  # fmt: skip
class SetXattr(Op):
    ino: Ino
    name: bytes
    value: bytes
    flags: int
    cred: Cred
    checked: OwnerCheck = UNCHECKED  # for an ACL
    unchanged: Unchanged | None = None


@operation("removexattr", "ops.xattr.remove_xattr", Does.SET_ATTRIBUTES | Does.RESIZE | Does.REGRANT, DiskUse.SAVES,
    Despite.NOTHING, visible=True, since=0, volume="of_ino",
    sent=Sent(Mode.READ_WRITE, (ByNumber("ino", May.SEE),), Leased.HOLDER, Retry.IF_UNSENT, Successor.ONCE,
        timed=True))  # fmt: skip
class RemoveXattr(Op):
    ino: Ino
    name: bytes
    cred: Cred
    checked: OwnerCheck = UNCHECKED  # for an ACL


@operation("allocate_ids", "ops.allocate_ids.apply", Does.NOTHING, DiskUse.FREE, Despite.NOTHING, visible=False, since=0,
    volume=None, sent=Sent(Mode.APPEND_ONLY, (), Leased.UNRELATED, Retry.ALWAYS, Successor.DROP, timed=True))  # fmt: skip
class AllocateIds(Op):
    """Allocate new inode or slice numbers.

    `returned` gives back earlier ranges of slice numbers that the session has finished with. Each range is identified by its
    first number.
    """

    kind: int  # INODE_IDS or SLICE_IDS
    count: int
    returned: tuple[int, ...] = ()


@operation("finish_deletes", "ops.finish_deletes.apply", Does.NOTHING, DiskUse.FREE, Despite.LOST_STORE, visible=False, since=0,
    volume="of_slices",
    sent=Sent(Mode.READ_WRITE, (), Leased.OVERTAKES, Retry.NEVER, Successor.DROP, timed=False))  # fmt: skip
class FinishDeletes(Op):
    """Remove slices from the delete queue after their objects have been deleted."""

    slices: tuple[int, ...]


@operation("set_lock", "ops.lock.set_lock", Does.LOCK | Does.BESIDE_INODE, DiskUse.FREE, Despite.DAMAGE | Despite.FENCE,
    visible=False, since=0, volume=None,
    sent=Sent(Mode.READ_ONLY, (ByNumber("ino", May.DEPENDS),), Leased.NEUTRAL, Retry.NEVER, Successor.COMPLETE,
        timed=True))  # fmt: skip
class SetLock(Op):
    """Take, change or release a lock on the range first..last (inclusive).

    With `wait`, a request that conflicts is queued, and is identified by this operation's seq.
    """

    ino: Ino
    owner: int
    kind: int  # LOCK_RECORD or LOCK_FLOCK
    type: int  # F_RDLCK, F_WRLCK, F_UNLCK
    first: int
    last: int
    pid: int
    wait: bool = False
    one_mount: bool = False  # refuse the lock while another session holds any lock on the file


@operation("cancel_lock", "ops.lock.cancel_lock", Does.LOCK, DiskUse.FREE, Despite.DAMAGE | Despite.FENCE, visible=False,
    since=0, volume=None,
    sent=Sent(Mode.READ_ONLY, (), Leased.OVERTAKES, Retry.NEVER, Successor.DROP, timed=True))  # fmt: skip
class CancelLock(Op):
    """Stop waiting for the SetLock with this seq."""

    seq: int


@operation("fallocate", "ops.fallocate.apply", Does.WRITE | Does.RESIZE, DiskUse.GROWS, Despite.NOTHING, visible=True, since=0,
    volume=None,
    sent=Sent(Mode.APPEND_ONLY, (ByNumber("ino", May.WRITE),), Leased.HOLDER, Retry.NEVER, Successor.ONCE,
        timed=True))  # fmt: skip
class Fallocate(Op):
    ino: Ino
    mode: int  # FALLOC_FL_*
    offset: int
    length: int
    kill_priv: bool = False


@operation("copy_range", "ops.copy_range.apply", Does.WRITE | Does.RESIZE | Does.BRING_DATA, DiskUse.GROWS, Despite.NOTHING,
    visible=True, since=0, volume=None,
    sent=Sent(Mode.APPEND_ONLY, (ByNumber("ino", May.READ), ByNumber("ino2", May.WRITE)), Leased.SERVICE, Retry.NEVER,
        Successor.ONCE, timed=True))  # fmt: skip
class CopyRange(Op):
    """Make a range of `ino2` share the slices of a range of `ino`."""

    ino: Ino
    offset: int
    ino2: Ino
    offset2: int
    length: int
    kill_priv: bool = False


@operation("compact_chunk", "ops.compact_chunk.apply", Does.ADD_SLICES, DiskUse.SAVES, Despite.NOTHING, visible=True, since=0,
    volume=None,
    sent=Sent(Mode.APPEND_ONLY, (ByNumber("ino", May.DEPENDS),), Leased.SERVICE, Retry.NEVER, Successor.DROP,
        timed=False))  # fmt: skip
class CompactChunk(Op):
    """Replace `ranges` of a chunk by a new slice, which holds their bytes one after the other. The bytes were read
    from the extents that `digest` identifies."""

    ino: Ino
    chunk: int
    slice: int
    ranges: tuple[tuple[int, int], ...]  # position in the chunk and length, ascending
    digest: bytes
    digests: bytes = b""  # the block digests of the new slice
    fills: bool = False  # the ranges may contain holes and preallocated zeros, which become data


@operation("repack", "ops.repack.apply", Does.ADD_SLICES, DiskUse.SAVES, Despite.NOTHING, visible=False, since=0, volume=None,
    sent=Sent(Mode.READ_WRITE, (), Leased.SERVICE, Retry.NEVER, Successor.DROP, timed=False))  # fmt: skip
class Repack(Op):
    """Point the extents of `chunks` at the copies of their bytes in a new slice of `size` bytes."""

    slice: int
    size: int
    copies: tuple[CopiedRange, ...]
    chunks: tuple[tuple[Ino, int], ...]
    digests: bytes = b""  # the block digests of the new slice


@operation("tmpfile", "ops.create.tmp_file", Does.MAKE_INODE | Does.ORPHAN | Does.OPEN, DiskUse.GROWS, Despite.NOTHING,
    visible=True, since=0, volume=None,
    sent=Sent(Mode.APPEND_ONLY, (ByName("parent", May.SEARCH),), Leased.NEUTRAL, Retry.IF_UNSENT, Successor.ONCE,
        timed=True))  # fmt: skip
class TmpFile(Op):
    """Create a regular file without a name, for O_TMPFILE. `parent` is the directory given to open(2)."""

    parent: Ino
    mode: int
    umask: int
    cred: Cred
    ino: int = 0


@operation("set_flags", "ops.set_flags.apply", Does.SET_ATTRIBUTES, DiskUse.SAVES, Despite.NOTHING, visible=True, since=0,
    volume=None,
    sent=Sent(Mode.READ_WRITE, (ByNumber("ino", May.SEE),), Leased.HOLDER, Retry.IF_UNSENT, Successor.ONCE,
        timed=True))  # fmt: skip
class SetFlags(Op):
    ino: Ino
    flags: int  # FS_*_FL of ioctl_iflags(2)
    cred: Cred


@operation("note_reads", "ops.note_reads.apply", Does.NOTHING, DiskUse.SAVES, Despite.NOTHING, visible=False, since=0,
    volume="of_used", sent=Sent(Mode.READ_ONLY, (), Leased.UNRELATED, Retry.ALWAYS, Successor.DROP, timed=False))  # fmt: skip
class NoteReads(Op):
    """Record reads: `inodes` get the access time `atime_ns`, and `used` get the entry's day in the use map."""

    inodes: tuple[Ino, ...]
    atime_ns: int
    used: tuple[Ino, ...] = ()


@operation("clone", "ops.clone.apply", Does.ADD_NAME | Does.BRING_DATA | Does.COPY_TREE | Does.SUM_UP, DiskUse.GROWS,
    Despite.NOTHING, visible=True, since=0, volume=None,
    sent=Sent(Mode.APPEND_ONLY, (ByNumber("ino", May.SEE), ByName("parent", May.SEARCH)), Leased.SERVICE, Retry.NEVER,
        Successor.COMPLETE, timed=False))  # fmt: skip
class Clone(Op):
    """Finish a clone of `ino`: link the copy that GrowClone has built for this session and seq into `parent`."""

    ino: Ino
    parent: Ino
    name: bytes
    cred: Cred
    losses: str = ""


@operation("create_snapshot", "ops.snapshot.create", Does.SUM_UP | Does.BESIDE_INODE, DiskUse.GROWS, Despite.NOTHING,
    visible=True, since=0, volume="of_ino",
    sent=Sent(Mode.READ_WRITE, (ByNumber("ino", May.SEE),), Leased.UNRELATED, Retry.NEVER, Successor.COMPLETE,
        timed=True))  # fmt: skip
class CreateSnapshot(Op):
    """Create a snapshot of a directory.

    `path` is the directory's path from the volume's root, with a leading "/". It is informational, and is recorded only if it
    is correct.
    """

    ino: Ino
    name: bytes
    cred: Cred
    path: bytes = b""
    scope: int = 0  # see snapshots/catalog.py
    period: str = ""  # the schedule's period, if a schedule requests the snapshot


@operation("delete_snapshot", "ops.snapshot.delete", Does.NOTHING, DiskUse.FREE, Despite.NOTHING, visible=True, since=0,
    volume="stated",
    sent=Sent(Mode.READ_WRITE, (), Leased.UNRELATED, Retry.NEVER, Successor.COMPLETE, timed=True))  # fmt: skip
class DeleteSnapshot(Op):
    volume: int  # ignored for a session, which uses its own volume
    number: int
    cred: Cred


@operation("hold_snapshot", "ops.snapshot.hold", Does.NOTHING, DiskUse.FREE, Despite.NOTHING, visible=True, since=0,
    volume="stated",
    sent=Sent(Mode.READ_WRITE, (), Leased.UNRELATED, Retry.NEVER, Successor.COMPLETE, timed=True))  # fmt: skip
class HoldSnapshot(Op):
    """Add the hold named `hold`, which protects a snapshot from deletion, or release it."""

    volume: int  # ignored for a session, which uses its own volume
    number: int
    hold: str
    release: bool
    cred: Cred


@operation("schedule_snapshots", "ops.snapshot.set_schedule", Does.BESIDE_INODE, DiskUse.FREE, Despite.NOTHING, visible=True,
    since=0, volume="stated",
    sent=Sent(Mode.READ_WRITE, (ByNumber("ino", May.SEE),), Leased.UNRELATED, Retry.NEVER, Successor.COMPLETE,
        timed=True))  # fmt: skip
class ScheduleSnapshots(Op):
    """Set how many snapshots of each period a directory keeps. If all counts are 0, remove its schedule."""

    volume: int  # ignored for a session, which uses its own volume
    ino: Ino
    hourly: int
    daily: int
    weekly: int
    cred: Cred


@operation("create_volume", "ops.create_volume.apply", Does.NOTHING, DiskUse.GROWS, Despite.NOTHING, visible=True, since=0,
    volume="named", sent=None)  # fmt: skip
class CreateVolume(Op):
    name: str
    settings_json: str
    uid: int
    gid: int
    mode: int


@operation("destroy_volume", "ops.destroy_volume.apply", Does.NOTHING, DiskUse.FREE, Despite.DAMAGE | Despite.LOST_STORE,
    visible=True, since=0, volume="stated", sent=None)  # fmt: skip
class DestroyVolume(Op):
    """Delete a volume, at most `limit` inodes per entry, deepest first. Repeated until `count` of the result is 0."""

    volume: int
    limit: int


@operation("set_volume", "ops.set_volume.apply", Does.NOTHING, DiskUse.FREE, Despite.LOST_STORE, visible=True, since=0,
    volume="stated", sent=None)  # fmt: skip
class SetVolume(Op):
    volume: int
    settings_json: str  # only the settings that change

    @property
    def moves_data(self) -> bool:
        """Whether this changes where the volume's data is. Only valid for an operation that succeeded."""
        return not {"store", "far_store", "old_site"}.isdisjoint(json.loads(self.settings_json))

    @property
    def changes_rules(self) -> bool:
        """Whether this changes a setting that mounts need in order to apply operations locally."""
        rules = {"acl", "compression", "data_access", "durability", "encryption", "inline_bytes", "sources", "write_classes"}
        return not rules.isdisjoint(json.loads(self.settings_json))


@operation("set_quota", "ops.set_quota.apply", Does.NOTHING, DiskUse.FREE, Despite.NOTHING, visible=True, since=0,
    volume="stated", sent=None)  # fmt: skip
class SetQuota(Op):
    """Set the limits of a directory, user or group.

    If `limits` is None, restore the default. A directory has no limits by default.
    """

    volume: int
    kind: int  # QUOTA_*
    number: int  # inode, uid or gid; accounts.DEFAULT_ID for the default limits
    limits: Limits | None


@operation("set_junction", "ops.set_junction.apply", Does.MAKE_INODE | Does.ADD_NAME | Does.SET_ATTRIBUTES, DiskUse.GROWS,
    Despite.NOTHING, visible=True, since=0, volume="of_parent", sent=None)  # fmt: skip
class SetJunction(Op):
    """Attach the volume `target` at a directory, which is created if it is missing. An empty `target` detaches."""

    parent: Ino
    name: bytes
    target: str


@operation("repair", "ops.repair.apply", Does.NOTHING, DiskUse.FREE, Despite.DAMAGE | Despite.FENCE | Despite.MOVE,
    visible=True, since=0, volume="of_keys", sent=None)  # fmt: skip
class Repair(Op):
    """Change the values of keys, provided that each key still has the value that fsck saw."""

    changes: tuple[KeyChange, ...]
    corrections: tuple[Correction, ...] = ()


@operation("remove_tree", "ops.remove.remove_tree", Does.REMOVE_NAME | Does.MOVE_DIRECTORY | Does.ORPHAN | Does.REGRANT,
    DiskUse.SAVES, Despite.NOTHING, visible=True, since=0, volume="of_parent", sent=None)  # fmt: skip
class RemoveTree(Op):
    """Remove a file, or a directory with everything in it: to the trash, or permanently (`skip_trash`)."""

    parent: Ino
    name: bytes
    skip_trash: bool
    cred: Cred
    split: bool = False  # the target is inside a tree in the trash, and becomes a separate trash entry


@operation("sweep", "ops.sweep.apply", Does.ORPHAN, DiskUse.SAVES, Despite.FENCE, visible=True, since=0, volume="stated",
    sent=None)  # fmt: skip
class Sweep(Op):
    """Free about `limit` inodes of removed trees and of expired hour directories in the trash.

    Inodes that may be open become orphans instead. These are the inodes in `held`, which were open at the version `since`, and
    all inodes created later. If too many are open to list them, `spare_all` treats every inode as open.

    If `victims` is not empty, the operation only evicts these trash entries.
    """

    volume: int
    limit: int
    held: tuple[Ino, ...]
    since: int
    spare_all: bool = False
    victims: tuple[Ino, ...] = ()


@operation("reap", "ops.reap.apply", Does.NOTHING, DiskUse.FREE, Despite.FENCE, visible=False, since=0, volume="of_inodes",
    sent=None)  # fmt: skip
class Reap(Op):
    """Free orphans that the leader knows to be closed in all sessions.

    Of an orphan with more than `chunk_limit` chunks, only that many chunks are freed. An inode that has a name again, or no
    longer exists, is skipped.
    """

    inodes: tuple[Ino, ...]
    chunk_limit: int


@operation("mirror_record", "machine.follow_record", Does.NOTHING, DiskUse.FREE, Despite.FENCE, visible=True, since=0,
    volume="none", sent=None)  # fmt: skip
class MirrorRecord(Op):
    """An entry of the mirror's source: `entry` has the source's index, `payload` is its encoded form."""

    previous: int
    digest: bytes
    payload: bytes
    entry: Entry


@operation("turn_mirror", "machine.turn_mirror", Does.NOTHING, DiskUse.FREE, Despite.FENCE, visible=True, since=0,
    volume="none", sent=None)  # fmt: skip
class TurnMirror(Op):
    """Make a mirror follow the cluster that has replaced its source.

    `entry` and `digest` come from the changelog record of that cluster's promotion. `payload` is the encoded entry.
    """

    cluster: str
    source: str
    digest: bytes
    payload: bytes
    entry: Entry


@operation("begin_load", "ops.begin_load.apply", Does.NOTHING, DiskUse.GROWS, Despite.NOTHING, visible=True, since=0,
    volume="named", sent=None)  # fmt: skip
class BeginLoad(Op):
    """Create a volume to be filled from a dump with at most `nodes_max` inodes.

    Repeating the operation with the same dump resumes the load.
    """

    name: str
    settings_json: str
    dump: str
    nodes_max: int
    origins: tuple[LoadOrigin, ...]


@operation("load_nodes", "ops.load_nodes.apply", Does.NOTHING, DiskUse.GROWS, Despite.NOTHING, visible=True, since=0,
    volume="stated", sent=None)  # fmt: skip
class LoadNodes(Op):
    """Load batch number `batch` of a dump. `encoded` is the encoded form of `nodes`, which the log stores."""

    volume: int
    batch: int
    encoded: bytes
    nodes: tuple[LoadedNode, ...] = field(compare=False)
    owners: tuple[LoadedOwner, ...] = field(default=(), compare=False)


@operation("finish_load", "ops.finish_load.apply", Does.NOTHING, DiskUse.FREE, Despite.NOTHING, visible=True, since=0,
    volume="stated", sent=None)  # fmt: skip
class FinishLoad(Op):
    """Complete a load: all batches and nodes have arrived, and the volume may be used."""

    volume: int
    batches: int
    nodes: int


@operation("grow_clone", "ops.grow_clone.apply", Does.NOTHING, DiskUse.GROWS, Despite.NOTHING, visible=True, since=0,
    volume="stated", sent=None)  # fmt: skip
class GrowClone(Op):
    """Add inodes and contents to the unfinished copy for the Clone with this `session` and `seq`."""

    session: int
    seq: int
    volume: int
    inodes_max: int  # the copy's maximum number of inodes; only used in the first step
    inodes_done: int  # how many inodes the copy already has
    pieces: tuple[ClonePiece, ...]


@operation("recharge", "ops.recharge.apply", Does.RESIZE, DiskUse.FREE, Despite.NOTHING, visible=False, since=0,
    volume="of_ino", sent=None)  # fmt: skip
class Recharge(Op):
    """Take the next step of a backlog, which belongs to a hard-linked file or to a moved directory that has such files."""

    ino: Ino


@operation("count_removed", "ops.count_removed.apply", Does.NOTHING, DiskUse.FREE, Despite.NOTHING, visible=False, since=11,
    volume="of_ino", sent=None)  # fmt: skip
class CountRemoved(Op):
    """Record whether a removed file is open, and so counts for its quotas."""

    ino: Ino
    is_open: bool


@operation("note_tenant", "ops.note_tenant.apply", Does.NOTHING, DiskUse.FREE, Despite.NOTHING, visible=False, since=11,
    volume="of_ino", sent=None)  # fmt: skip
class NoteTenant(Op):
    """Record that a directory is a tenant's."""

    ino: Ino


@operation("record_ways", "ops.record_ways.apply", Does.NOTHING, DiskUse.FREE, Despite.NOTHING, visible=False, since=11,
    volume="none", sent=None)  # fmt: skip
class RecordWays(Op):
    """Record the ways of the next entries of the trash from before format 11."""


@operation("drop_clone", "ops.drop_clone.apply", Does.NOTHING, DiskUse.FREE, Despite.FENCE, visible=True, since=0,
    volume="of_clone", sent=None)  # fmt: skip
class DropClone(Op):
    """Discard an unfinished clone, which was never linked into a directory."""

    session: int
    seq: int


class Item(NamedTuple):
    """An operation and its sender.

    Session 0 is the service itself. An item with seq 0 is not deduplicated. `at_ns` is the time at which the client applied the
    operation under a lease and answered its caller, or 0 if the client waits for the result.

    Changes under a lease have ascending numbers, and an item carries those from `first_change` to `last_change`. If it has no
    seq, the leader has logged it in place of the mount, and `after` is such a number too.
    """

    session: int
    seq: int
    acked_seq: int
    op: Op
    at_ns: int = 0
    identity: str = ""  # the identity that requested the operation on the admin port
    after: int = 0  # the seq of a journaled item that this item depends on
    is_late: bool = False  # the lease or session under which the mount accepted the change may have expired since
    seen: int = 0  # the version up to which the mount knew the files (data/late_writes.py)
    # Marks one step of a Run. Only the observers of applied items see such items, just before the Run itself.
    is_step: bool = False
    ticket: bytes = b""  # deduplicates the operation across sessions (receipts.py)
    first_change: int = 0
    last_change: int = 0
    is_accepted: bool = False  # a program has been told that it succeeded, so it may exceed quotas (overdraft.py)
    incomplete: Incomplete | None = None
    machine: str = ""  # the host name that came with the request of `identity`


class Entry(NamedTuple):
    """One entry of the log.

    `now_ns` is the steady time. `wall_ns` is the time of day, or 0 if it equals the steady time. All items belong to `volume`,
    or to no volume (volumes.CLUSTER).
    `epoch` names the leadership that has logged the entry, or is 0 if the entry has no position (cluster/history.py).
    """

    index: int  # type: ignore[assignment]  # hides tuple.index, which is not needed here
    now_ns: int
    items: tuple[Item, ...]
    volume: int = 0
    wall_ns: int = 0
    epoch: int = 0
