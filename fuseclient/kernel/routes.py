"""The table of routes: how each opcode is translated into a call of Operations, and its result into a reply.

A route has three functions: `decode` (codec.py), `call`, which makes one call of Operations, and `encode`, which packs the
result. `undo` releases what the reply would have given to the kernel, if it could not be delivered. `on_signal` says when a
caller that is being killed gets EINTR: at once for reads and for writing data. For changes of the tree only after a grace
period, because the kernel then releases the directory's lock although the change is still in progress.

Node ids are translated to inode numbers only here: the kernel's root is node 1, and every other node id is the inode number.
"""

from __future__ import annotations

import copy
import enum
import errno
import os
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from keelfs.base.bounded import BoundedMap
from keelfs.base.buffers import Buffer
from keelfs.base.errors import FsError
from keelfs.base.tasks import result_of
from keelfs.client.attr import Attr
from keelfs.client.files.namespace import RENAME_EXCHANGE
from keelfs.client.files.permission import keeps_set_id
from keelfs.client.operations import (
    FATTR_KILL_SUIDGID,
    FATTR_SIZE,
    OPEN_KILL_PRIV,
    AttrChanges,
    Caller,
    DirItem,
    LockRange,
    Opened,
    Operations,
)
from keelfs.client.statistics.meter import MountTotals
from keelfs.core.model import DIRECTORY_TYPE
from keelfs.core.snapshots.namespace import is_list, is_live
from keelfs.fuseclient.kernel import codec, file_attributes, replies
from keelfs.fuseclient.kernel import protocol as p
from keelfs.fuseclient.kernel.callers import locks_open_file
from keelfs.fuseclient.kernel.dentries import KEEPS_NAME, Dentries, Place, warn_of_limited_lifetime
from keelfs.fuseclient.kernel.nodes import NodeTable
from keelfs.fuseclient.kernel.notify import DeviceChannel, KernelNotifier
from keelfs.fuseclient.kernel.programs import Programs
from keelfs.fuseclient.kernel.protocol import Opcode
from keelfs.fuseclient.kernel.replies import Replies
from keelfs.fuseclient.kernel.truncations import Truncations
from keelfs.protos.lease_times import CACHED_S

Reply: TypeAlias = "bytes | list[Buffer]"
_CALLERS_MAX: Final = 1000


class RouteContext:
    """The parts of a mount that the routes use: its operations, its replies, and the inodes that the kernel references."""

    def __init__(
        self,
        operations: Operations,
        fd: int,
        *,
        suid: bool = False,
        totals: MountTotals | None = None,
        nodes: type[NodeTable] = NodeTable,
    ) -> None:
        """`suid`: set-id bits take effect on this mount."""
        self.operations = operations
        self.root = operations.root
        self.nodes = nodes(operations.root)
        self.dentries = Dentries(self.nodes)
        self.notifier = KernelNotifier(DeviceChannel(fd), self.nodes, self.dentries)
        self.pages = self.notifier.pages
        self.gated = self.notifier.gates.closed
        self.suid = suid
        self.caches_listings = False  # set by the driver, if the kernel can
        self.totals = totals or MountTotals()
        self.programs = Programs()
        self.set_id: set[int] = set()  # inodes that were sent with set-id bits
        #: By the process whose last lookup could not drop a moved directory's former name: that directory, and the name.
        self.moved: BoundedMap[int, tuple[int, Place]] = BoundedMap(_CALLERS_MAX)
        self.truncations = Truncations()
        self.caches_names = self.nodes.is_exact and operations.entry_ttl_s > 0
        self.is_doubtful = False
        self._uncached = self._replies(0, 0)
        self._contended = self._replies(0, operations.attr_ttl_s)
        self._usual = self._replies(operations.entry_ttl_s, operations.attr_ttl_s)

    def _replies(self, entry_ttl_s: float, attr_ttl_s: float) -> Replies:
        """The replies with these lifetimes. Missing names are cached only in a tree that never changes (dentries.py)."""
        negative_ttl_s = 0 if self.nodes.is_exact else entry_ttl_s
        # Only where no second version of a file has the same device number: diff and cp would take the two for one file.
        is_one_snapshot = not is_live(self.root) and not is_list(self.root)
        made = Replies(
            entry_ttl_s=entry_ttl_s, attr_ttl_s=attr_ttl_s, negative_ttl_s=negative_ttl_s, live_numbers=is_one_snapshot
        )
        made.set_id = self.set_id
        return made

    def note_failure(self, ino: int, request: object) -> None:
        """Remember a request that has failed or is short, if it may be a direct write."""
        if isinstance(request, codec.Write) and request.flags & (os.O_DIRECT | os.O_APPEND):
            self.truncations.write_failed(ino, request.fh)

    def limit_name_lifetime(self, why: str) -> None:
        """Let names expire within CACHED_S, because the driver cannot always expire them itself."""
        if self.caches_names and self._usual.entry_ttl_s > CACHED_S:
            warn_of_limited_lifetime(why)
            self._usual = self._replies(CACHED_S, self.operations.attr_ttl_s)

    @property
    def replies(self) -> Replies:
        return self._usual if self.notifier.may_cache and not (self.is_doubtful or self.gated) else self._uncached

    @property
    def doubts_acls(self) -> bool:
        """Whether `KernelNotifier.has_old_acls` can be true for any inode."""
        return bool(self.notifier.old_acls or self.notifier.has_inherited) and self.operations.acl

    def replies_in(self, directory: int) -> Replies:
        """The replies that give the kernel names of this directory."""
        usual = self.replies
        return self._contended if usual is self._usual and self.dentries.is_contended(directory) else usual

    def doubtful(self) -> RouteContext:
        """The same port for an answer that was delayed: it may be out of date, so the kernel must not cache it."""
        other = copy.copy(self)
        other.is_doubtful = True
        return other

    def forget(self, pairs: Iterable[tuple[int, int]]) -> None:
        """Subtract the references that the kernel returns as (inode, count) pairs, and forget inodes that have none left."""
        gone = self.nodes.forget(pairs)
        if gone:
            if self.set_id:
                self.set_id.difference_update(gone)
            self.notifier.forget(gone)
            self.dentries.forgot(len(gone))
            self.operations.forget(gone)

    def close(self, ino: int, fh: int) -> None:
        """Release a file handle."""
        self.programs.closed(fh)
        self.operations.locks.release(ino, fh)


Call: TypeAlias = "Callable[[RouteContext, int, Any, Caller], Any]"
Encode: TypeAlias = "Callable[[RouteContext, int, int, Any, Any], Reply]"
Undo: TypeAlias = "Callable[[RouteContext, int, Any], None]"


class OnSignal(enum.Enum):
    """What to do with a request if its caller gets a signal while it waits."""

    LEAVES = enum.auto()  # a killed caller gets EINTR at once
    LINGERS = enum.auto()  # a killed caller gets EINTR after a grace period
    CANCELS = enum.auto()  # any signal cancels the operation, whose result is the answer; a killed caller is as in LINGERS


@dataclass(frozen=True, slots=True)
class Route:
    opcode: Opcode
    decode: codec.Decoder
    call: Call
    encode: Encode
    on_signal: OnSignal
    undo: Undo | None


# --- calls: names


def _lookup(port: RouteContext, ino: int, r: codec.Named, caller: Caller) -> Any:
    if r.name == b".":  # a file handle without a cached name (open_by_handle_at, NFS); the inode need not be a directory
        return port.operations.attributes.getattr(ino, None)
    if port.moved and caller.pid in port.moved:
        return _lookup_after_drop(port, ino, r, caller)
    found = port.operations.names.lookup(ino, r.name, caller)
    if found is None or (isinstance(found, Attr) and port.dentries.place_elsewhere(found.ino, ino) is None):
        return found  # a cached answer needs no task
    return _await_lookup(port, ino, r, caller, found)


async def _lookup_after_drop(port: RouteContext, ino: int, r: codec.Named, caller: Caller) -> Attr | None:
    await port.notifier.drop_former_name(*port.moved.pop(caller.pid), locked=ino)
    return await _await_lookup(port, ino, r, caller, port.operations.names.lookup(ino, r.name, caller))


async def _await_lookup(
    port: RouteContext, ino: int, r: codec.Named, caller: Caller, found: Attr | Awaitable[Attr | None] | None
) -> Attr | None:
    """Finish a lookup. If it finds a directory that the kernel has in another parent, drop that name first (dentries.py)."""
    known = port.dentries.get(ino, r.name)
    # The inode last seen or put here. If it is elsewhere after a request, that place is newer than the answer, and must stay.
    here = known[0] if known is not None and port.dentries.place_elsewhere(known[0], ino) is None else None
    attr = await result_of(found)
    while attr is not None and attr.ino != here and r.name not in _NO_NAMES:
        if (former := port.dentries.place_elsewhere(attr.ino, ino)) is None:
            break
        here = attr.ino
        port.dentries.moved(here, (ino, r.name))
        if not await port.notifier.drop_former_name(attr.ino, former, locked=ino):
            port.moved.put(caller.pid, (attr.ino, former))
        attr = await result_of(port.operations.names.lookup(ino, r.name, caller))  # the name may have changed meanwhile
    return attr


def _kills(port: RouteContext, ino: int, caller: Caller) -> bool:
    """Whether the change clears set-id bits although the kernel does not request it: overlayfs, for example, makes its users'
    changes with credentials of its own."""
    return ino in port.set_id and not keeps_set_id(caller)


def _create(port: RouteContext, ino: int, r: codec.Create, caller: Caller) -> Any:
    flags = r.flags | OPEN_KILL_PRIV if r.open_flags & p.OPEN_KILL_SUIDGID else r.flags
    return port.operations.io.create(ino, r.name, r.mode, r.umask, flags, caller)


def _tmpfile(port: RouteContext, ino: int, r: codec.Create, caller: Caller) -> Any:
    return port.operations.io.tmpfile(ino, r.mode, r.umask, r.flags, caller)


def _mkdir(port: RouteContext, ino: int, r: codec.Mkdir, caller: Caller) -> Any:
    return port.operations.names.mkdir(ino, r.name, r.mode, r.umask, caller)


def _mknod(port: RouteContext, ino: int, r: codec.Mknod, caller: Caller) -> Any:
    return port.operations.names.mknod(ino, r.name, r.mode, r.umask, r.rdev, caller)


def _symlink(port: RouteContext, ino: int, r: codec.Symlink, caller: Caller) -> Any:
    return port.operations.names.symlink(ino, r.name, r.target, caller)


def _link(port: RouteContext, ino: int, r: codec.Link, caller: Caller) -> Any:
    return port.operations.names.link(port.nodes.ino(r.oldnodeid), ino, r.name, caller)


def _unlink(port: RouteContext, ino: int, r: codec.Named, caller: Caller) -> Any:
    return port.operations.names.unlink(ino, r.name, caller)


def _rmdir(port: RouteContext, ino: int, r: codec.Named, caller: Caller) -> Any:
    return port.operations.names.rmdir(ino, r.name, caller)


def _rename(port: RouteContext, ino: int, r: codec.Rename, caller: Caller) -> Any:
    target = port.nodes.ino(r.newdir)
    places = (ino, r.name), (target, r.newname)
    port.dentries.before_rename(*places)
    new_names = places if r.flags & RENAME_EXCHANGE else places[1:]
    if any(name in port.notifier.names_being_dropped for name in new_names) and port.dentries.has_directory(places):
        raise FsError(errno.ESTALE)  # the drop would follow the rename, and detach the mounts below it. The kernel tries again
    renaming = port.operations.names.rename(ino, r.name, target, r.newname, r.flags, caller)
    return _sparing_target(renaming) if port.dentries.has_directory(places[1:]) else renaming


async def _sparing_target(renaming: Awaitable[None]) -> None:
    """Finish a rename over a directory. After ENOENT the kernel would drop that name too, with the mounts below it. After
    ESTALE it looks both names up again, and finds by itself which one is missing."""
    try:
        await renaming
    except FsError as error:
        if error.errno == errno.ENOENT:
            raise FsError(errno.ESTALE, error.detail) from error
        raise


def _readlink(port: RouteContext, ino: int, r: codec.Empty, caller: Caller) -> Any:
    return port.operations.names.readlink(ino)


# --- calls: attributes

_COUNT_MAX: Final = 1 << 31  # a multiple of the page size
_NOT_A_CHANGE: Final = ~(p.FATTR_FH | p.FATTR_LOCKOWNER)


def _getattr(port: RouteContext, ino: int, r: codec.GetAttr, caller: Caller) -> Any:
    port.notifier.old_acls.discard(ino)
    port.notifier.invalid.asked(ino)
    if r.getattr_flags & p.GETATTR_FH:
        return port.operations.attributes.getattr(ino, r.fh)
    if ino in port.gated and port.dentries.has_cached(ino):
        return _getattr_at_gate(port, ino, caller)
    found = port.operations.attributes.getattr(ino, None)
    return _of_program(found) if port.programs and port.programs.decides(ino, caller.pid) else found


async def _getattr_at_gate(port: RouteContext, ino: int, caller: Caller) -> Attr:
    await port.notifier.gates.wait(ino, caller.pid, port.dentries.last_expiry_s(ino))
    await result_of(port.operations.check_lease())
    return await result_of(port.operations.attributes.getattr(ino, None))


async def _of_program(found: Attr | Awaitable[Attr]) -> Attr:
    """The attributes of a program that was set-id when it was opened; ESTALE if it is not any more. This makes execve(2) ignore
    the set-id bits (programs.py). In any other call, the kernel looks the path up and asks again."""
    attr = await found if isinstance(found, Awaitable) else found
    if not replies.is_set_id(attr):
        raise FsError(errno.ESTALE)
    return attr


def signed_ns(seconds: int, nanoseconds: int) -> int:
    """Convert a time. The kernel sends seconds as unsigned; times before 1970 are above 2**63."""
    if seconds >= 1 << 63:
        seconds -= 1 << 64
    return seconds * 1_000_000_000 + nanoseconds


async def _truncate_if_asked(port: RouteContext, ino: int, r: codec.SetAttr, caller: Caller) -> Any:
    await port.truncations.check(ino, r.fh, caller.pid)
    return await result_of(_change_attributes(port, ino, r, caller))


def _setattr(port: RouteContext, ino: int, r: codec.SetAttr, caller: Caller) -> Any:
    if r.valid & FATTR_SIZE and r.valid & p.FATTR_FH:
        return _truncate_if_asked(port, ino, r, caller)
    return _change_attributes(port, ino, r, caller)


def _change_attributes(port: RouteContext, ino: int, r: codec.SetAttr, caller: Caller) -> Any:
    valid = r.valid & _NOT_A_CHANGE
    if valid & FATTR_SIZE and _kills(port, ino, caller):
        valid |= FATTR_KILL_SUIDGID
    changes = AttrChanges(
        valid=valid,
        mode=r.mode,
        uid=r.uid,
        gid=r.gid,
        size=r.size,
        atime_ns=signed_ns(r.atime, r.atime_nsec),
        mtime_ns=signed_ns(r.mtime, r.mtime_nsec),
        ctime_ns=signed_ns(r.ctime, r.ctime_nsec),
    )
    return port.operations.attributes.setattr(ino, changes, r.fh if r.valid & p.FATTR_FH else None, caller)


def _statx(port: RouteContext, ino: int, r: codec.Statx, caller: Caller) -> Any:
    port.notifier.old_acls.discard(ino)
    port.notifier.invalid.asked(ino)
    return port.operations.attributes.getattr(ino, r.fh if r.getattr_flags & p.GETATTR_FH else None)


def _ioctl(port: RouteContext, ino: int, r: codec.Ioctl, caller: Caller) -> Any:
    return file_attributes.call(port.operations, ino, r, caller)


def _access(port: RouteContext, ino: int, r: codec.Access, caller: Caller) -> Any:
    return port.operations.attributes.access(ino, r.mask, caller)


def _getxattr(port: RouteContext, ino: int, r: codec.GetXattr, caller: Caller) -> Any:
    return port.operations.attributes.getxattr(ino, r.name, caller)


def _listxattr(port: RouteContext, ino: int, r: codec.ListXattr, caller: Caller) -> Any:
    return port.operations.attributes.listxattr(ino, caller)


def _setxattr(port: RouteContext, ino: int, r: codec.SetXattr, caller: Caller) -> Any:
    kill_sgid = bool(r.setxattr_flags & p.SETXATTR_ACL_KILL_SGID)
    return port.operations.attributes.setxattr(ino, r.name, r.value, r.flags, caller, kill_sgid)


def _removexattr(port: RouteContext, ino: int, r: codec.Named, caller: Caller) -> Any:
    return port.operations.attributes.removexattr(ino, r.name, caller)


def _statfs(port: RouteContext, ino: int, r: codec.Empty, caller: Caller) -> Any:
    return port.operations.attributes.statfs(ino, caller)


# --- calls: files and directories


def _open(port: RouteContext, ino: int, r: codec.Open, caller: Caller) -> Any:
    flags = r.flags
    if r.open_flags & p.OPEN_KILL_SUIDGID or (flags & os.O_TRUNC and _kills(port, ino, caller)):
        flags |= OPEN_KILL_PRIV
    opening = port.operations.io.open(ino, flags, caller)
    if port.suid and r.flags & p.FMODE_EXEC and ino in port.set_id:
        return _open_program(port, ino, opening, caller)
    return opening


async def _open_program(port: RouteContext, ino: int, opening: Opened | Awaitable[Opened], caller: Caller) -> Opened:
    file = await opening if isinstance(opening, Awaitable) else opening
    port.programs.opened(ino, file.fh, caller.pid)
    return file


def _read(port: RouteContext, ino: int, r: codec.Read, caller: Caller) -> Any:
    return port.operations.io.read(ino, r.fh, r.offset, r.size)


def _write(port: RouteContext, ino: int, r: codec.Write, caller: Caller) -> Any:
    # Releasing the view makes later accesses fail. Otherwise they would read the next request.
    with r.data as data:
        kill_priv = bool(r.write_flags & _KILLS) or _kills(port, ino, caller)
        return port.operations.io.write(ino, r.fh, r.offset, data, kill_priv)


#: Writes that clear set-id bits and capabilities. Pages of a mapping are among them, because their author is unknown.
_KILLS: Final = p.WRITE_KILL_SUIDGID | p.WRITE_CACHE


def _flush(port: RouteContext, ino: int, r: codec.Flush, caller: Caller) -> Any:
    return port.operations.locks.flush(ino, r.fh, r.lock_owner)


def _fsync(port: RouteContext, ino: int, r: codec.Fsync, caller: Caller) -> Any:
    return port.operations.fsync(ino, r.fh, bool(r.fsync_flags & p.FSYNC_FDATASYNC))


def _release(port: RouteContext, ino: int, r: codec.Release, caller: Caller) -> Any:
    port.truncations.forget(ino, r.fh)
    port.close(ino, r.fh)


def _lseek(port: RouteContext, ino: int, r: codec.Lseek, caller: Caller) -> Any:
    return port.operations.io.lseek(ino, r.fh, r.offset, r.whence)


def _fallocate(port: RouteContext, ino: int, r: codec.Fallocate, caller: Caller) -> Any:
    return port.operations.io.fallocate(ino, r.fh, r.offset, r.length, r.mode, caller)


def _copy_file_range(port: RouteContext, ino: int, r: codec.CopyFileRange, caller: Caller) -> Any:
    target = port.nodes.ino(r.nodeid_out)
    return port.operations.io.copy_range(ino, r.fh, r.offset, target, r.fh_out, r.offset_out, r.length, caller)


def _copy_file_range_32(port: RouteContext, ino: int, r: codec.CopyFileRange, caller: Caller) -> Any:
    """Limit the length: the reply has only 32 bits for the count."""
    return _copy_file_range(port, ino, r._replace(length=min(r.length, _COUNT_MAX)), caller)


LOCK_RECORD: Final = 0
LOCK_FLOCK: Final = 1


def _range(r: codec.Lk) -> LockRange:
    kind = LOCK_FLOCK if r.lk_flags & p.LK_FLOCK else LOCK_RECORD
    return LockRange(r.owner, kind, r.type, r.start, r.end, r.pid)


def _getlk(port: RouteContext, ino: int, r: codec.Lk, caller: Caller) -> Any:
    return port.operations.locks.getlk(ino, r.fh, _range(r))


def _setlk(port: RouteContext, ino: int, r: codec.Lk, caller: Caller) -> Any:
    return port.operations.locks.setlk(ino, r.fh, _range(r), wait=False)


async def _setlkw(port: RouteContext, ino: int, r: codec.Lk, caller: Caller) -> None:
    lock = _range(r)
    if lock.kind == LOCK_RECORD and await locks_open_file(caller.pid):
        lock = lock._replace(pid=0)
    waiting = port.operations.locks.setlk(ino, r.fh, lock, wait=True)
    if waiting is not None:
        await waiting


def _opendir(port: RouteContext, ino: int, r: codec.Open, caller: Caller) -> Any:
    return port.operations.listings.opendir(ino, caller)


def _readdir(port: RouteContext, ino: int, r: codec.Read, caller: Caller) -> Any:
    return port.operations.listings.readdir(ino, r.fh, r.offset, plus=False)


def _readdirplus(port: RouteContext, ino: int, r: codec.Read, caller: Caller) -> Any:
    return port.operations.listings.readdir(ino, r.fh, r.offset, plus=True)


def _releasedir(port: RouteContext, ino: int, r: codec.Release, caller: Caller) -> Any:
    port.operations.listings.releasedir(ino, r.fh)


def _syncfs(port: RouteContext, ino: int, r: codec.Empty, caller: Caller) -> Any:
    return port.operations.syncfs()


def _fsyncdir(port: RouteContext, ino: int, r: codec.Fsync, caller: Caller) -> Any:
    return port.operations.fsyncdir(ino, r.fh)


# --- answers


def _only(encode: Callable[[int, Any], bytes]) -> Encode:
    """An answer that depends on nothing but its value."""
    return lambda port, unique, ino, r, value: encode(unique, value)


def _done(port: RouteContext, unique: int, ino: int, r: Any, value: None) -> Reply:
    return replies.done(unique)


def _naming(port: RouteContext, parent: int, name: bytes, attr: Attr) -> Replies:
    """Record that the kernel gets a name and a reference to its inode. Returns the replies to use."""
    chosen = (port.doubtful() if port.doubts_acls and port.notifier.has_old_acls(attr.ino) else port).replies_in(parent)
    port.nodes.add(attr.ino)
    if port.nodes.is_exact and name not in _NO_NAMES:
        port.dentries.add(parent, ((name, attr),), chosen.entry_ttl_s)
    return chosen


#: These are not names of the directory. The kernel sends "/" for O_TMPFILE.
_NO_NAMES: Final = (b".", b"..", b"/")


def _entry(port: RouteContext, unique: int, ino: int, r: Any, attr: Attr) -> Reply:
    if port.pages.busy:
        port.notifier.overtake(attr.ino)
    return _naming(port, ino, r.name, attr).entry(unique, port.nodes.nodeid(attr.ino), attr)


def _looked_up(port: RouteContext, unique: int, ino: int, r: codec.Named, attr: Attr | None) -> Reply:
    if attr is not None:
        return _entry(port, unique, ino, r, attr)
    port.dentries.remove(ino, r.name)
    return port.replies.absent(unique)


def kept_name(port: RouteContext, unique: int, ino: int, r: codec.Named, code: int) -> bytes | None:
    """The reply to a LOOKUP that has failed although the name may still exist, if the kernel has that name. An error would
    detach the mounts below it. The kernel ignores the reply's attributes, so its next request fails in place of this one."""
    known = port.dentries.get(ino, r.name) if port.caches_names else None  # otherwise the error may depend on the caller
    if known is None or known[0] not in port.nodes or code in (errno.ENOENT, errno.ESTALE, errno.ENOTDIR):
        return None
    if port.notifier.ends.is_deferred(known[0]):  # no invalidation may be sent, so the kernel would believe the attributes
        return replies.error(unique, KEEPS_NAME)
    port.notifier.void_answers(known[0])
    port.nodes.add(known[0])
    return replies.same_entry(unique, known[0], known[2])


def _created(port: RouteContext, unique: int, ino: int, r: codec.Create, value: tuple[Attr, Opened]) -> Reply:
    attr, file = value
    return _naming(port, ino, r.name, attr).created(unique, port.nodes.nodeid(attr.ino), attr, file)


def _loses_name(port: RouteContext, parent: int, name: bytes) -> None:
    if port.notifier.ends.old_sizes and (known := port.dentries.get(parent, name)) is not None:
        port.notifier.changed_here(known[0])


def _removed(port: RouteContext, unique: int, ino: int, r: codec.Named, value: None) -> Reply:
    _loses_name(port, ino, r.name)
    port.dentries.remove(ino, r.name)
    return replies.done(unique)


def _renamed(port: RouteContext, unique: int, ino: int, r: codec.Rename, value: None) -> Reply:
    old, new, is_exchange = (ino, r.name), (port.nodes.ino(r.newdir), r.newname), bool(r.flags & RENAME_EXCHANGE)
    _loses_name(port, *new)
    for source, target in ((old, new), (new, old)) if is_exchange else ((old, new),):
        if port.caches_names and port.dentries.may_be_outdated(*source):
            port.notifier.expire_renamed(*target)
    port.dentries.renamed(old, new, exchanged=is_exchange)
    return replies.done(unique)


def _attr(port: RouteContext, unique: int, ino: int, r: Any, attr: Attr) -> Reply:
    if port.pages.busy:
        port.notifier.overtake(attr.ino)
    return port.replies.attr(unique, attr)


def _changed(port: RouteContext, unique: int, ino: int, r: codec.SetAttr, attr: Attr) -> Reply:
    """Build a reply whose attributes the kernel caches even if told not to."""
    port.set_id.discard(attr.ino)
    return _attr(port, unique, ino, r, attr)


def _extended(port: RouteContext, unique: int, ino: int, r: Any, attr: Attr) -> Reply:
    if port.pages.busy:
        port.notifier.overtake(attr.ino)
    return port.replies.statx(unique, attr)


def _inode_flags(port: RouteContext, unique: int, ino: int, r: codec.Ioctl, flags: int) -> Reply:
    return replies.body(unique, file_attributes.answer(r, flags))


def _sized(port: RouteContext, unique: int, ino: int, r: codec.GetXattr | codec.ListXattr, value: bytes) -> Reply:
    """The reply for an attribute or a list of them: its length if the buffer size is 0, ERANGE if that is too small."""
    if r.size == 0:
        return replies.length(unique, len(value))
    if len(value) > r.size:
        raise FsError(errno.ERANGE)
    return replies.body(unique, value)


def _data(port: RouteContext, unique: int, ino: int, r: codec.Read, pieces: Sequence[Buffer]) -> Reply:
    return replies.buffers(unique, pieces, r.size)


def _written(port: RouteContext, unique: int, ino: int, r: codec.Write, size: int) -> Reply:
    port.totals.written_bytes += size
    port.notifier.changed_here(ino)
    if size < r.size:
        port.note_failure(ino, r)
    if size < r.size and r.write_flags & p.WRITE_CACHE:
        # Pages of a mapping: the kernel marks them as clean whatever size is returned, and msync(2) reports only errors.
        return replies.error(unique, errno.EDQUOT)
    return replies.written(unique, size)


def _allocated(port: RouteContext, unique: int, ino: int, r: object, value: None) -> Reply:
    port.notifier.changed_here(ino)
    return replies.done(unique)


def _copied(reply: Callable[[int, int], bytes]) -> Encode:
    def encode(port: RouteContext, unique: int, ino: int, r: codec.CopyFileRange, count: int) -> Reply:
        port.notifier.changed_here(port.nodes.ino(r.nodeid_out))
        return reply(unique, count)

    return encode


def _opened_directory(port: RouteContext, unique: int, ino: int, r: codec.Open, directory: Opened) -> Reply:
    return replies.opened(unique, directory if port.caches_listings else Opened(directory.fh))


def _listing(port: RouteContext, unique: int, ino: int, r: codec.Read, items: Sequence[DirItem]) -> Reply:
    return replies.body(unique, replies.directory(items, r.size, port.replies.ino_mask))


def _left_to_lookups(port: RouteContext, parent: int, items: Sequence[DirItem]) -> set[int]:
    """The inodes whose attributes a listing must leave out. A program that needs them causes a lookup, which can wait until old
    pages are dropped, makes the kernel drop old ACLs, and moves a directory's name. A listing may silently fail to move it."""
    drops_pages, doubts_acls, notifier = port.pages.busy, port.doubts_acls, port.notifier
    return {
        item.ino
        for item in items
        if (drops_pages and notifier.is_dropping(item.ino))
        or (doubts_acls and item.attr and notifier.has_old_acls(item.ino))
        or (item.type == DIRECTORY_TYPE and port.dentries.place_elsewhere(item.ino, parent))
    }


def _listing_plus(port: RouteContext, unique: int, ino: int, r: codec.Read, items: Sequence[DirItem]) -> Reply:
    if left_out := _left_to_lookups(port, ino, items):
        items = [item._replace(attr=None) if item.ino in left_out else item for item in items]
    chosen = port.replies_in(ino)
    listing = chosen.directory_plus(items, r.size)
    port.nodes.add_all([attr.ino for _, attr in listing.referenced])
    if port.nodes.is_exact:
        port.dentries.add(ino, listing.referenced, chosen.entry_ttl_s)
    return replies.body(unique, listing.body)


# --- undoing replies that could not be delivered


def _forget_entry(port: RouteContext, ino: int, attr: Attr | None) -> None:
    if attr is not None:
        port.forget([(attr.ino, 1)])


def close_file(port: RouteContext, ino: int, file: Opened) -> None:
    port.close(ino, file.fh)


def close_directory(port: RouteContext, ino: int, directory: Opened) -> None:
    port.operations.listings.releasedir(ino, directory.fh)


def close_created(port: RouteContext, ino: int, made: tuple[Attr, Opened]) -> None:
    attr, file = made
    port.close(attr.ino, file.fh)


def _forget_created(port: RouteContext, ino: int, made: tuple[Attr, Opened]) -> None:
    close_created(port, ino, made)
    _forget_entry(port, ino, made[0])


_LEAVES: Final = OnSignal.LEAVES
_LINGERS: Final = OnSignal.LINGERS
_CANCELS: Final = OnSignal.CANCELS

_TABLE: Final[tuple[tuple[Opcode, Call, Encode, OnSignal, Undo | None], ...]] = (
    (Opcode.LOOKUP, _lookup, _looked_up, _LEAVES, _forget_entry),
    (Opcode.GETATTR, _getattr, _attr, _LEAVES, None),
    (Opcode.SETATTR, _setattr, _changed, _LINGERS, None),
    (Opcode.READLINK, _readlink, _only(replies.body), _LEAVES, None),
    (Opcode.SYMLINK, _symlink, _entry, _LINGERS, _forget_entry),
    (Opcode.MKNOD, _mknod, _entry, _LINGERS, _forget_entry),
    (Opcode.MKDIR, _mkdir, _entry, _LINGERS, _forget_entry),
    (Opcode.UNLINK, _unlink, _removed, _LINGERS, None),
    (Opcode.RMDIR, _rmdir, _removed, _LINGERS, None),
    (Opcode.RENAME, _rename, _renamed, _LINGERS, None),
    (Opcode.RENAME2, _rename, _renamed, _LINGERS, None),
    (Opcode.LINK, _link, _entry, _LINGERS, _forget_entry),
    (Opcode.OPEN, _open, _only(replies.opened), _LINGERS, close_file),
    (Opcode.READ, _read, _data, _LEAVES, None),
    (Opcode.WRITE, _write, _written, _LEAVES, None),
    (Opcode.STATFS, _statfs, _only(replies.statfs), _LEAVES, None),
    (Opcode.RELEASE, _release, _done, _LINGERS, None),
    (Opcode.FSYNC, _fsync, _done, _LEAVES, None),
    (Opcode.SETXATTR, _setxattr, _done, _LINGERS, None),
    (Opcode.GETXATTR, _getxattr, _sized, _LEAVES, None),
    (Opcode.LISTXATTR, _listxattr, _sized, _LEAVES, None),
    (Opcode.REMOVEXATTR, _removexattr, _done, _LINGERS, None),
    (Opcode.FLUSH, _flush, _done, _LEAVES, None),
    (Opcode.OPENDIR, _opendir, _opened_directory, _LINGERS, close_directory),
    (Opcode.READDIR, _readdir, _listing, _LEAVES, None),
    (Opcode.READDIRPLUS, _readdirplus, _listing_plus, _LEAVES, None),
    (Opcode.RELEASEDIR, _releasedir, _done, _LINGERS, None),
    (Opcode.FSYNCDIR, _fsyncdir, _done, _LEAVES, None),
    (Opcode.SYNCFS, _syncfs, _done, _LEAVES, None),
    (Opcode.ACCESS, _access, _done, _LEAVES, None),
    (Opcode.CREATE, _create, _created, _LINGERS, _forget_created),
    (Opcode.FALLOCATE, _fallocate, _allocated, _LINGERS, None),
    (Opcode.LSEEK, _lseek, _only(replies.position), _LEAVES, None),
    (Opcode.IOCTL, _ioctl, _inode_flags, _LINGERS, None),
    (Opcode.STATX, _statx, _extended, _LEAVES, None),
    (Opcode.GETLK, _getlk, _only(replies.lock), _LEAVES, None),
    (Opcode.SETLK, _setlk, _done, _LINGERS, None),
    (Opcode.SETLKW, _setlkw, _done, _CANCELS, None),
    (Opcode.COPY_FILE_RANGE, _copy_file_range_32, _copied(replies.written), _LINGERS, None),
    (Opcode.COPY_FILE_RANGE_64, _copy_file_range, _copied(replies.copied), _LINGERS, None),
    (Opcode.TMPFILE, _tmpfile, _created, _LINGERS, _forget_created),
)


def _file_of(ino: int, r: Any, attr: Attr | None) -> int:
    """The inode number of a regular file; 0 for other types."""
    return attr.ino if attr is not None and replies.is_file(attr) else 0


#: Answers that wait until the kernel has dropped the old pages of a file (notify.py), and which file that is. These are answers
#: with the file's size, and to an open: the kernel then requests the size, and ignores the answer if a page drop overtakes it.
#: Truncations do not wait: until they are answered, the kernel holds back dirty pages, and dropping pages would wait for those.
#: Listings do not wait either, because they leave out the attributes.
AFTER_PAGES: Final[dict[int, Callable[[int, Any, Any], int]]] = {
    Opcode.OPEN: lambda ino, r, file: ino,
    Opcode.CREATE: lambda ino, r, made: made[0].ino,
    Opcode.LINK: _file_of,
    Opcode.LOOKUP: _file_of,
    Opcode.GETATTR: _file_of,
    Opcode.STATX: _file_of,
    Opcode.SETATTR: lambda ino, r, attr: 0 if r.valid & FATTR_SIZE else ino,
}

#: Answers with attributes, and the inodes that they describe.
DESCRIBED: Final[dict[Encode, Callable[[Any], Collection[int]]]] = {
    _attr: lambda attr: (attr.ino,),
    _extended: lambda attr: (attr.ino,),
    _looked_up: lambda attr: () if attr is None else (attr.ino,),
    _entry: lambda attr: (attr.ino,),
    _changed: lambda attr: (attr.ino,),
    _created: lambda made: (made[0].ino,),
    _listing_plus: lambda items: {item.ino for item in items if item.attr is not None},  # each invalidation searches it
}

#: Requests about an inode, without a name: ENOENT can only mean that the inode is gone. The kernel may have cached its name
#: before another mount replaced the file. ESTALE makes the kernel look the name up again, so the program gets the new file.
GONE: Final = frozenset(
    {Opcode.OPEN, Opcode.OPENDIR, Opcode.GETATTR, Opcode.STATX, Opcode.SETATTR, Opcode.READLINK}
    | {Opcode.GETXATTR, Opcode.LISTXATTR, Opcode.SETXATTR, Opcode.REMOVEXATTR}
)


def routes(flags: int) -> dict[int, Route]:
    """The routes for the negotiated capabilities."""
    decoders = codec.decoders(flags)
    return {row[0]: Route(row[0], decoders[row[0]], *row[1:]) for row in _TABLE}
