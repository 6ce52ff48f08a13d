"""An alternative driver that serves Operations through libfuse: a thin adapter for pyfuse3 3.5.

The default driver is fuseclient/kernel. Because of pyfuse3, this one lacks:
- DONT_MASK: the kernel applies the umask even where a default ACL overrides it. So a new file inherits the ACL, but with
  no more permissions than the umask leaves.
- fallocate, copy_file_range, SEEK_DATA/SEEK_HOLE, O_TMPFILE, ioctl (inode flags), statx, syncfs and locks across mounts.
- HANDLE_KILLPRIV_V2: the kernel clears set-id bits with a separate setattr, after checking the attributes. It sends no such
  setattr for a direct write, and pyfuse3 does not identify the writer. So every direct write clears the
  set-id bits, even a write by root.
- The file handle in getattr, INTERRUPT, takeover and passthrough.
- The caller's identity in getattr and in requests on open files: `keelfs client profile` and `keelfs client log` show no
  process or user for these requests.
- Notifications that expire names: names are therefore cached for at most 1 s, and another mount waits that long for a lease.
- CREATE and REPLACE of setxattr: pyfuse3 emulates them with a getxattr first, so two calls may race.
- The flags of write. A write at the end of the file is an append only if open(2) had O_APPEND, and every direct write is
  synchronous. A write that may be either an append or the page of a mapping is refused.
- The flags of read, opendir and readdir: O_NOATIME counts only for files, and only if it was given to open(2).
- The inode in statfs: `df` shows the limits at the mount's root, even in a directory with a tighter quota.
- "Now" in setattr: pyfuse3 passes the client's time instead (`_may_be_touch`).

The other fields that pyfuse3 hides do not matter. kernel/codec.py says why for most. Lock owners are not needed, because the
kernel handles all locks itself. The caller's umask is not needed, because the kernel has already applied it.

A request costs about four times as much CPU time as with the default driver.

pyfuse3 keeps its session in module globals, so there can be only one mount per process. The adapter assigns its own handles:
pyfuse3 identifies a file only by its handle, but Operations also needs the inode.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import inspect
import os
import stat
import time
from collections import Counter
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from time import monotonic
from types import SimpleNamespace
from typing import Any, Final, NamedTuple, NoReturn

from keelfs.base import eager, extras
from keelfs.base.errors import FsError
from keelfs.base.log import get_logger
from keelfs.base.processes import THREAD
from keelfs.client import operations as o
from keelfs.client.attr import Attr
from keelfs.client.blocks.fair_shares import USER
from keelfs.client.files.permission import is_setgid_program, keeps_set_id, keeps_setgid, mode_at_birth
from keelfs.client.operations import AttrChanges, Caller, Operations
from keelfs.client.statistics.meter import Call, MeterLane, MountTotals, RequestMeter
from keelfs.core.inode.acl import ACCESS
from keelfs.fuseclient.kernel.dentries import BRIEF_S, warn_of_limited_lifetime
from keelfs.fuseclient.kernel.file_ends import POLL_S, refusal
from keelfs.fuseclient.kernel.mount import MountError, MountOptions, check_mountpoint
from keelfs.fuseclient.kernel.nodes import NodeTable
from keelfs.fuseclient.kernel.notify import DeviceChannel, KernelNotifier
from keelfs.fuseclient.kernel.replies import is_set_id
from keelfs.fuseclient.kernel.truncations import Truncations
from keelfs.protos.attr_layout import JUNCTION, UNCACHED_NAME
from keelfs.protos.lease_times import CACHED_S

try:
    import pyfuse3
    import pyfuse3.asyncio
except ImportError as missing:
    raise extras.missing("pyfuse3", missing) from missing

log = get_logger(__name__)

_NS: Final = 1_000_000_000
_FIELDS: Final = (
    ("update_mode", o.FATTR_MODE),
    ("update_uid", o.FATTR_UID),
    ("update_gid", o.FATTR_GID),
    ("update_size", o.FATTR_SIZE),
    ("update_atime", o.FATTR_ATIME),
    ("update_mtime", o.FATTR_MTIME),
    ("update_ctime", o.FATTR_CTIME),
)
_BOTH_NOW: Final = o.FATTR_ATIME_NOW | o.FATTR_MTIME_NOW
# The oldest timestamp that can still mean "now", because the request may have waited in the kernel's queue.
_TOUCH_AGE_MAX_NS: Final = 60 * _NS


class DriverHandle(NamedTuple):
    ino: int
    fh: int
    is_direct: bool = False
    user: int = 0  # the uid that opened the file
    write_flags: int = 0


class _Handles(dict[int, DriverHandle]):
    """The open files and directories, by the numbers that pyfuse3 knows."""

    _last = 0

    def __missing__(self, number: int) -> NoReturn:
        raise pyfuse3.FUSEError(errno.EBADF)

    def add(self, handle: DriverHandle) -> int:
        self._last += 1
        self[self._last] = handle
        return self._last

    def add_file(self, ino: int, file: o.Opened, flags: int) -> Any:
        is_direct = file.direct_io or bool(flags & os.O_DIRECT)
        number: Any = self.add(DriverHandle(ino, file.fh, is_direct, USER.get(), _write_flags(flags, is_direct=is_direct)))
        return pyfuse3.FileInfo(fh=number, keep_cache=file.keep_cache, direct_io=file.direct_io)


def _write_flags(open_flags: int, *, is_direct: bool) -> int:
    """Return the flags for all writes of a handle, because pyfuse3 hides those of each write."""
    flags = open_flags & (os.O_APPEND | os.O_DSYNC)
    if is_direct:
        # Any write may have RWF_DSYNC, and the kernel sends no fsync after a direct one.
        flags |= os.O_DIRECT | os.O_DSYNC
    elif open_flags & os.O_ACCMODE == os.O_RDWR:
        flags |= o.WRITE_MAY_BE_MAPPED
    return flags


class _SessionChannel(DeviceChannel):
    """A channel that is created before the mount, and gets its descriptor afterwards."""

    def __init__(self) -> None:
        self._fd = -1

    def connect(self) -> None:
        super().__init__(_session_fd())


class Adapter(pyfuse3.Operations):
    """Implements pyfuse3's handlers with Operations.

    Errors other than FsError are logged and become EIO, because pyfuse3 would exit on them.
    """

    supports_dot_lookup = False
    enable_writeback_cache = False

    def __init__(self, operations: Operations, ready: asyncio.Event, meter: RequestMeter | None, *, acl: bool) -> None:
        super().__init__()
        self.enable_acl = acl
        self._meter = meter
        self._totals = MountTotals() if meter is None else meter.totals
        self.nodes = NodeTable(operations.root)
        self.requests: Counter[str] = Counter()
        self._operations = operations
        self._ready = ready
        self._handles = _Handles()
        self._truncations = Truncations()
        self.channel = _SessionChannel()
        self.notifications = KernelNotifier(self.channel, self.nodes, None)
        self._last_pages = self.notifications.last_pages
        self._last_pages.size_of = lambda ino: operations.io.open_size(ino)
        self._last_pages.reads_of = lambda ino: [read for file, read in self._reading if file == ino]
        self._reading: list[tuple[int, range]] = []  # the inode and the bytes of each pending read of pages
        self._entry_ttl_s = min(operations.entry_ttl_s, BRIEF_S)
        if operations.entry_ttl_s > CACHED_S:
            warn_of_limited_lifetime("with pyfuse3", BRIEF_S)

    def init(self) -> None:
        self.notifications.start(expires_names=False)
        self._ready.set()

    # --- translation

    async def _invoke(self, name: str, *arguments: Any, **options: Any) -> Any:
        """Call the operation with this name, and record it in the statistics. Raises pyfuse3.FUSEError if it fails."""
        self.requests[name] += 1
        if isinstance(caller := arguments[-1], Caller):
            USER.set(caller.uid)
            THREAD.set(caller.pid)
        meter = self._meter
        began_s = monotonic()
        meter_key, value, code = None, None, 0
        try:
            if (renewal := self._operations.check_lease()) is not None:
                await renewal
            value = o.member(self._operations, name)(*arguments, **options)
            if inspect.iscoroutine(value):
                value = eager.start(value)
            if inspect.isawaitable(value):
                if meter is not None:
                    meter.begin(meter_key := object(), _describe_call(meter.lanes[name].waiting, began_s, arguments))
                value = await value
        except FsError as refusal:
            code = refusal.errno
        except Exception:
            log.exception("%s failed", name)
            code = errno.EIO
        finally:
            if meter is not None and meter_key is not None:
                meter.end(meter_key, monotonic(), value, code)
            elif meter is not None:
                lane, now_s = meter.lanes[name].at_once, monotonic()
                lane.countdown -= 1
                if lane.countdown <= 0 or now_s - began_s >= meter.record_from_s:
                    meter.record(_describe_call(lane, began_s, arguments), now_s, value, code)
        if code:
            self._totals.errors += code == errno.EIO
            raise pyfuse3.FUSEError(code)
        return value

    async def _wait_for_page_drop(self, ino: int) -> None:
        """Wait until the kernel has dropped the old pages of an inode (fuseclient/kernel/notify.py)."""
        if (dropped := self.notifications.dropped(ino)) is not None:
            await asyncio.wait([dropped])

    async def _wait_for_size(self, attr: Attr) -> None:
        """Wait until the kernel may get the size in these attributes (kernel/last_pages.py)."""
        await self._wait_for_page_drop(attr.ino)
        await self._last_pages.wait_for_size(attr.ino, attr.fields.size)

    def _attributes(self, attr: Attr) -> Any:
        self.notifications.void_if_dropping(attr.ino)
        if attr.ino in self._last_pages.files:
            self._last_pages.note_attributes(attr.ino, attr.fields.size, 0)
        f = attr.fields
        entry = pyfuse3.EntryAttributes()
        entry.st_ino = self.nodes.nodeid(f.ino)
        entry.st_mode, entry.st_nlink, entry.st_uid, entry.st_gid, entry.st_rdev = f.mode, f.nlink, f.uid, f.gid, f.rdev
        entry.st_size, entry.st_blocks, entry.st_blksize = f.size, f.blocks, f.blksize
        entry.st_atime_ns = f.atime_s * _NS + f.atime_nsec
        entry.st_mtime_ns = f.mtime_s * _NS + f.mtime_nsec
        entry.st_ctime_ns = f.ctime_s * _NS + f.ctime_nsec
        # A directory that is restored from the trash needs a new generation, or the kernel would still treat it as removed.
        entry.generation = f.data_version if stat.S_ISDIR(f.mode) else 0
        entry.entry_timeout = 0 if attr.inode_flags & UNCACHED_NAME else self._entry_ttl_s
        entry.attr_timeout = 0 if is_set_id(attr) or attr.inode_flags & JUNCTION else self._operations.attr_ttl_s
        if not self.notifications.may_cache or (self.enable_acl and self.notifications.has_old_acls(attr.ino)):
            entry.entry_timeout = entry.attr_timeout = 0
        return entry

    def _entry(self, attr: Attr) -> Any:
        self.nodes.add(attr.ino)
        return self._attributes(attr)

    # --- names

    async def lookup(self, parent_inode: int, name: bytes, ctx: Any) -> Any:
        attr = await self._invoke("lookup", self.nodes.ino(parent_inode), name, _caller(ctx))
        if attr is None:
            raise pyfuse3.FUSEError(errno.ENOENT)
        await self._wait_for_size(attr)
        return self._entry(attr)

    async def forget(self, inode_list: Sequence[tuple[int, int]]) -> None:
        evicted = self.nodes.forget(inode_list)
        if evicted:
            self.notifications.forget(evicted)
            self._operations.forget(evicted)

    async def create(self, parent_inode: int, name: bytes, mode: int, flags: int, ctx: Any) -> Any:
        mode = await self._mode_at_birth(parent_inode, mode, ctx)
        attr, file = await self._invoke("create", self.nodes.ino(parent_inode), name, mode, 0, flags, _caller(ctx))
        await self._wait_for_size(attr)
        return self._handles.add_file(attr.ino, file, flags), self._entry(attr)

    async def _mode_at_birth(self, parent_inode: int, mode: int, ctx: Any) -> int:
        if not is_setgid_program(mode):
            return mode
        return mode_at_birth(mode, await self._invoke("getattr", self.nodes.ino(parent_inode), None), _caller(ctx))

    async def mkdir(self, parent_inode: int, name: bytes, mode: int, ctx: Any) -> Any:
        return self._entry(await self._invoke("mkdir", self.nodes.ino(parent_inode), name, mode, 0, _caller(ctx)))

    async def mknod(self, parent_inode: int, name: bytes, mode: int, rdev: int, ctx: Any) -> Any:
        mode = await self._mode_at_birth(parent_inode, mode, ctx)
        return self._entry(await self._invoke("mknod", self.nodes.ino(parent_inode), name, mode, 0, rdev, _caller(ctx)))

    async def symlink(self, parent_inode: int, name: bytes, target: bytes, ctx: Any) -> Any:
        return self._entry(await self._invoke("symlink", self.nodes.ino(parent_inode), name, target, _caller(ctx)))

    async def link(self, inode: int, new_parent_inode: int, new_name: bytes, ctx: Any) -> Any:
        attr = await self._invoke("link", self.nodes.ino(inode), self.nodes.ino(new_parent_inode), new_name, _caller(ctx))
        await self._wait_for_size(attr)
        return self._entry(attr)

    async def unlink(self, parent_inode: int, name: bytes, ctx: Any) -> None:
        await self._invoke("unlink", self.nodes.ino(parent_inode), name, _caller(ctx))

    async def rmdir(self, parent_inode: int, name: bytes, ctx: Any) -> None:
        await self._invoke("rmdir", self.nodes.ino(parent_inode), name, _caller(ctx))

    async def rename(
        self, parent_inode_old: int, name_old: bytes, parent_inode_new: int, name_new: bytes, flags: int, ctx: Any
    ) -> None:
        old, new = self.nodes.ino(parent_inode_old), self.nodes.ino(parent_inode_new)
        await self._invoke("rename", old, name_old, new, name_new, flags, _caller(ctx))

    async def readlink(self, inode: int, ctx: Any) -> Any:
        return await self._invoke("readlink", self.nodes.ino(inode))

    # --- attributes

    async def getattr(self, inode: int, ctx: Any) -> Any:
        self.notifications.old_acls.discard(inode)
        attr = await self._invoke("getattr", self.nodes.ino(inode), None)
        await self._wait_for_size(attr)
        return self._attributes(attr)

    async def setattr(self, inode: int, attr: Any, fields: Any, fh: int | None, ctx: Any) -> Any:
        changes = AttrChanges(
            valid=sum(bit for name, bit in _FIELDS if getattr(fields, name)),
            mode=attr.st_mode,
            uid=attr.st_uid,
            gid=attr.st_gid,
            size=attr.st_size,
            atime_ns=attr.st_atime_ns,
            mtime_ns=attr.st_mtime_ns,
            ctime_ns=attr.st_ctime_ns,
        )
        handle = None if fh is None else self._handles[fh].fh
        ino, caller = self.nodes.ino(inode), _caller(ctx)
        if fields.update_size and handle is not None:
            try:
                is_suspect = partial(self._operations.io.may_be_kernels_truncation, ino, handle, changes.size)
                await self._truncations.check(ino, handle, caller.pid, is_suspect)
            except FsError as error:
                self._truncations.forget(ino, handle)
                if (current := await self._invoke("getattr", ino, None)).fields.size == changes.size:
                    return self._attributes(current)
                self._operations.io.note_smaller_size(ino, changes.size)
                raise pyfuse3.FUSEError(error.errno) from None
        try:
            new_attr = await self._invoke("setattr", ino, changes, handle, caller)
        except pyfuse3.FUSEError as refusal:
            if refusal.errno != errno.EPERM or not _may_be_touch(changes):
                raise
            new_attr = await self._invoke("setattr", ino, changes._replace(valid=changes.valid | _BOTH_NOW), handle, caller)
        if fields.update_size:
            await self._last_pages.wait_for_size(ino, new_attr.fields.size, locks_inode=True)
            self._operations.io.note_resized(ino, new_attr.fields.size)
        else:  # AFTER_PAGES in kernel/new_sizes.py explains why truncations do not wait
            await self._wait_for_size(new_attr)
        return self._attributes(new_attr)

    async def access(self, inode: int, mode: int, ctx: Any) -> bool:
        try:
            await self._invoke("access", self.nodes.ino(inode), mode, _caller(ctx))
        except pyfuse3.FUSEError as refusal:
            if refusal.errno == errno.EACCES:
                return False
            raise
        return True

    async def getxattr(self, inode: int, name: bytes, ctx: Any) -> Any:
        return await self._invoke("getxattr", self.nodes.ino(inode), name, _caller(ctx))

    async def listxattr(self, inode: int, ctx: Any) -> list[bytes]:
        names: bytes = await self._invoke("listxattr", self.nodes.ino(inode), _caller(ctx))
        return names.split(b"\0")[:-1]

    async def setxattr(self, inode: int, name: bytes, value: bytes, ctx: Any) -> None:
        ino, caller = self.nodes.ino(inode), _caller(ctx)
        # The kernel says whether the setgid bit must be cleared (SETXATTR_ACL_KILL_SGID), but libfuse does not pass that on.
        kill_sgid = name == ACCESS and not keeps_setgid(await self._invoke("getattr", ino, None), caller)
        await self._invoke("setxattr", ino, name, value, 0, caller, kill_sgid=kill_sgid)

    async def removexattr(self, inode: int, name: bytes, ctx: Any) -> None:
        await self._invoke("removexattr", self.nodes.ino(inode), name, _caller(ctx))

    async def statfs(self, ctx: Any) -> Any:
        usage = await self._invoke("statfs", self._operations.root, _caller(ctx))
        statvfs = pyfuse3.StatvfsData()
        statvfs.f_bsize = statvfs.f_frsize = usage.block_bytes
        statvfs.f_blocks, statvfs.f_bfree, statvfs.f_bavail = usage.blocks, usage.blocks_free, usage.blocks_free
        statvfs.f_files, statvfs.f_ffree, statvfs.f_favail = usage.files, usage.files_free, usage.files_free
        statvfs.f_namemax = usage.name_max
        return statvfs

    # --- files

    async def open(self, inode: int, flags: int, ctx: Any) -> Any:
        ino, caller = self.nodes.ino(inode), _caller(ctx)
        if flags & os.O_TRUNC and not keeps_set_id(caller):  # the kernel sends no setattr for this truncation
            flags |= o.OPEN_KILL_PRIV
        file = await self._invoke("open", ino, flags, caller)
        await self._wait_for_page_drop(ino)
        if flags & os.O_ACCMODE:
            await self._last_pages.wait_for_size(ino, 0)  # see NEW_SIZES in kernel/new_sizes.py
        return self._handles.add_file(ino, file, flags)

    async def read(self, fh: int, off: int, size: int) -> bytes:
        handle = self._handles[fh]
        USER.set(handle.user)
        if handle.is_direct:
            data = b"".join(await self._invoke("read", handle.ino, handle.fh, off, size))
            while self.notifications.ends.is_deferred(handle.ino):  # noqa: ASYNC110  # the answer could overtake that round
                await asyncio.sleep(POLL_S)
        else:
            self._reading.append(read := (handle.ino, range(off, off + size)))
            try:
                data = await self._read_pages(handle, off, size)
            finally:
                self._reading.remove(read)
        self._totals.read_bytes += len(data)
        return data

    async def _read_pages(self, handle: DriverHandle, off: int, size: int) -> bytes:
        """Read for the page cache. A short read may have to be repeated, delayed or refused (kernel/last_pages.py)."""
        ino, invalidated, ends, last_pages = (
            handle.ino,
            self.notifications.invalidated,
            self.notifications.ends,
            self._last_pages,
        )
        tick = invalidated.tick
        if ino in last_pages.files:
            last_pages.note_read(ino, off, size, 0, handle.fh)
        while True:
            data = b"".join(await self._invoke("read", ino, handle.fh, off, size))
            is_early = len(data) < size and off + len(data) < ends.old_sizes.get(ino, 0)
            if not (is_early and last_pages.has_grown(ino)):
                break
            await asyncio.sleep(0)
        may_answer = partial(ends.may_answer, ino, off, size, len(data), 0, is_overtaken=invalidated.hit(ino, tick))
        try:
            while True:
                last_pages.require_unexposed(ino, off, size)
                if is_early:
                    self.notifications.files.require_certain_end(ino, handle.fh, self._operations.io.cached_writers(ino))
                if (verdict := may_answer()) is True:
                    break
                if verdict is False:
                    raise refusal()
                await asyncio.wait((verdict,))
        except FsError as error:
            raise pyfuse3.FUSEError(error.errno) from None
        last_pages.note_reader(ino, 0, handle.fh)
        if len(data) < size:
            last_pages.note_padding(ino, off + len(data), off + size)
        return data

    async def write(self, fh: int, off: int, buf: bytes) -> Any:
        handle = self._handles[fh]
        USER.set(handle.user)
        size = 0
        try:
            size = await self._invoke(
                "write", handle.ino, handle.fh, off, memoryview(buf), handle.is_direct, handle.write_flags
            )
        finally:
            # After a failed direct write, the kernel may send a truncation that must be refused (kernel/truncations.py). Record
            # the failure for any handle, because pyfuse3 does not show an O_DIRECT that was set by fcntl(2).
            if size < len(buf):
                self._truncations.write_failed(handle.ino, handle.fh)
        if handle.ino in self._last_pages.files:
            self._last_pages.note_locked(handle.ino)
            if not handle.is_direct:
                self._last_pages.drop_beside_write(handle.ino, off + size - 1, self.notifications.drop_written)
            await self._last_pages.wait_for_size(handle.ino, off + size)
            self.notifications.files.note_written(handle.ino, 0, drops_pages=handle.is_direct)
        self._totals.written_bytes += size
        self._operations.io.note_extended(handle.ino, off + size)
        self.notifications.note_local_change(handle.ino)
        return size

    async def flush(self, fh: int) -> None:
        handle = self._handles[fh]
        await self._invoke("flush", handle.ino, handle.fh, 0)

    async def fsync(self, fh: int, datasync: bool) -> None:
        handle = self._handles[fh]
        await self._invoke("fsync", handle.ino, handle.fh, bool(datasync))

    async def release(self, fh: int) -> None:
        handle = self._handles[fh]
        del self._handles[fh]
        self._truncations.forget(handle.ino, handle.fh)
        await self._invoke("release", handle.ino, handle.fh)

    # --- directories

    async def opendir(self, inode: int, ctx: Any) -> int:
        ino = self.nodes.ino(inode)
        opened = await self._invoke("opendir", ino, _caller(ctx))
        return self._handles.add(DriverHandle(ino, opened.fh))

    async def readdir(self, fh: int, start_id: int, token: Any) -> None:
        handle = self._handles[fh]
        items = await self._invoke("readdir", handle.ino, handle.fh, start_id, plus=True)
        for item in items:
            is_dot_entry = item.name in (b".", b"..")
            if item.attr is not None and not is_dot_entry and item.ino not in self._last_pages.files:
                attributes = self._attributes(item.attr)
            elif is_dot_entry:
                attributes = pyfuse3.EntryAttributes()
                attributes.st_ino, attributes.st_mode = self.nodes.nodeid(item.ino), stat.S_IFDIR
            else:
                attr = await self._invoke("getattr", item.ino, None)
                await self._last_pages.wait_for_size(attr.ino, attr.fields.size)
                attributes = self._attributes(attr)
            if not pyfuse3.readdir_reply(token, item.name, attributes, item.cookie):
                return
            if not is_dot_entry:
                self.nodes.add(item.ino)

    async def releasedir(self, fh: int) -> None:
        handle = self._handles[fh]
        del self._handles[fh]
        await self._invoke("releasedir", handle.ino, handle.fh)

    async def fsyncdir(self, fh: int, datasync: bool) -> None:
        handle = self._handles[fh]
        await self._invoke("fsyncdir", handle.ino, handle.fh)


def _may_be_touch(changes: AttrChanges) -> bool:
    """Return whether a setattr may mean "set both times to now", for which the caller need not own the file.

    pyfuse3 passes such a request on with explicit times, which only the owner may set.
    """
    is_recent = 0 <= time.time_ns() - changes.mtime_ns < _TOUCH_AGE_MAX_NS
    return changes.valid == o.FATTR_ATIME | o.FATTR_MTIME and changes.atime_ns == changes.mtime_ns and is_recent


def _caller(ctx: Any) -> Caller:
    return Caller(ctx.uid, ctx.gid, ctx.pid)


def _describe_call(lane: MeterLane, began_s: float, arguments: Sequence[Any]) -> Call:
    """Describe a call of Operations for the statistics."""
    ino, *rest = arguments[1:] if lane.name == "link" else arguments
    request = SimpleNamespace(name=rest[0] if rest and isinstance(rest[0], bytes) else b"")
    if lane.name == "rename":
        request.newdir, request.newname = rest[1:3]
    elif lane.name in ("read", "write"):
        request.size = rest[2] if lane.name == "read" else len(rest[2])
    caller = arguments[-1]
    uid, pid = (caller.uid, caller.pid) if isinstance(caller, Caller) else (None, 0)
    return lane, began_s, ino, request, uid, pid


def _session_fd() -> int:
    """Return libfuse's descriptor of /dev/fuse. pyfuse3 does not expose it, and lacks most notifications. Raises MountError."""
    for link in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):  # the descriptor of this listing
            if link.readlink() == Path("/dev/fuse"):
                return int(link.name)
    raise MountError("cannot find libfuse's descriptor in /proc/self/fd; mount /proc, or use --driver kernel")


class Pyfuse3Driver:
    """A mount through libfuse. It has the same interface as KernelDriver, but also mounts."""

    def __init__(
        self,
        mountpoint: str | os.PathLike[str],
        operations: Operations,
        options: MountOptions | None = None,
        meter: RequestMeter | None = None,
        *,
        acl: bool = False,
    ) -> None:
        """Mount the file system. With `acl`, the kernel enforces POSIX ACLs. Raises MountError (kernel/mount.py)."""
        mount_options = options or MountOptions()
        self.path = check_mountpoint(mountpoint, mount_options)
        self.ready = asyncio.Event()
        self._has_ended = False
        self._operations = operations
        self._adapter = Adapter(operations, self.ready, meter, acl=acl)
        pyfuse3.asyncio.enable()
        try:
            pyfuse3.init(self._adapter, self.path, _libfuse_options(mount_options))
        except RuntimeError as failure:
            raise MountError(f"cannot mount on {self.path} through libfuse: {failure}; see stderr for details") from None
        self._adapter.channel.connect()
        operations.attach_kernel(self._adapter.notifications)

    async def serve(self) -> None:
        """Serve until the mount is gone, then make Operations forget all inodes."""
        try:
            await pyfuse3.main()
        finally:
            self._has_ended = True
            await asyncio.to_thread(self._adapter.notifications.close)
            await asyncio.to_thread(pyfuse3.close, unmount=True)
            inodes = self._adapter.nodes.clear()
            if inodes:
                self._operations.forget(inodes)

    async def stop(self) -> None:
        """End `serve`, which then unmounts."""
        # After `pyfuse3.close`, `terminate` would crash the process, which may still be storing dirty data.
        if not self._has_ended:
            pyfuse3.terminate()

    def stats(self) -> dict[str, int]:
        return {**self._adapter.requests, "nodes": len(self._adapter.nodes)}


def _libfuse_options(options: MountOptions) -> set[str]:
    # No max_read: libfuse requires the same value in its init callback, and pyfuse3 cannot set it there.
    base_options = {options.fsname_option, f"subtype={options.subtype}", *options.selinux}
    switches = (
        (options.default_permissions, "default_permissions"),
        (options.allow_other, "allow_other"),
        (options.read_only, "ro"),
        (options.noexec, "noexec"),
        (options.nosymfollow, "nosymfollow"),
        (options.sync, "sync"),
        (options.dirsync, "dirsync"),
        (options.atime == "noatime", "noatime"),
        (not options.nosuid, "suid"),
        (not options.nodev, "dev"),
    )
    return base_options | {option for is_set, option in switches if is_set}
