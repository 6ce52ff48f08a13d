"""The calls on open files: open, create, read, write, truncate. file_table.py has flush and release.

- An open asks the metadata service, which returns the newest attributes and, for a small file, everything needed to read it.
  The mount knows the answer itself under an exclusive lease, and for reading a file that has not changed (open_cache.py).
- flush, fsync, truncation, fallocate and copy_range return once the change is visible on other mounts. A synchronous write
  waits for that only with direct I/O. A write through the page cache must not wait, because it may hold a page lock, and the
  kernel follows it with an fsync anyway.
- Each write has its own flags, which say whether it appends (kernel_file.py) and whether it is synchronous.
- Appenders, and the readers of a file that is changing, bypass the page cache. If an append uses it all the same, the kernel
  caches it at its own end of the file, although the commit decides the real offset. So those pages are dropped before the
  append is answered, which is when readers could first reach them.
- The kernel keeps its cached pages across an open if they were filled from the file's current data_version.
- A handle whose earlier writes may have been lost with a session refuses all changes with EIO (reopening.py).
- The pages of a mapping arrive after the program has written them, so they are accepted even if a quota is full. From then on,
  a page fault in a hole fails, and the program gets SIGBUS as on a full tmpfs. read(2) does not fail for a quota, with one
  exception: see `_read_unless_overdrawn`.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from collections.abc import Awaitable, Sequence
from functools import partial
from typing import Final

from keelfs.base.buffers import Buffer
from keelfs.base.errors import FsError
from keelfs.base.tasks import result_of
from keelfs.client.attr import Attr, data_version_of, is_named, mode_of, nlink_of, size_of
from keelfs.client.data.append_call import Appender
from keelfs.client.data.writer import RELIEFS_MAX
from keelfs.client.files import kernels_truncation, page_faults
from keelfs.client.files.access_times import AccessTimes
from keelfs.client.files.ended_watches import watch_again
from keelfs.client.files.file_table import SYSTEM, FileTable
from keelfs.client.files.kernel_file import PAGE_BYTES, KernelFile, access_of, may_continue
from keelfs.client.files.listings import Listings
from keelfs.client.files.metadata_cache import MetadataCache
from keelfs.client.files.namespace import Namespace, cred_of
from keelfs.client.files.open_cache import OpenCacheEntry
from keelfs.client.files.open_files import DIRECT_IO, UNCACHED_BIT, Handle, OpenFile, flags_of
from keelfs.client.files.permission import (
    Permissions,
    access_mask_for,
    enforced_cred,
    flags_allow,
    is_certain_to_open,
    keeps_set_id,
)
from keelfs.client.files.writers import APPENDS
from keelfs.client.operations import (
    FATTR_KILL_SUIDGID,
    FATTR_SIZE,
    IMMUTABLE_FL,
    OPEN_KILL_PRIV,
    SYNC_FL,
    WRITE_MAPPED,
    WRITE_MAY_BE_MAPPED,
    Caller,
    Opened,
)
from keelfs.client.session.terms import Terms
from keelfs.core.snapshots.namespace import is_live
from keelfs.protos import meta_pb2 as pb

#: Up to this size, copying a file's bytes takes less time than a request that shares them.
_COPIED_BYTES_MAX: Final = 256 << 10


class FileIo:
    def __init__(
        self, cache: MetadataCache, table: FileTable, names: Namespace, listings: Listings, times: AccessTimes
    ) -> None:
        self._late_holds = cache.late_holds
        self._table = table
        self._writers = cache.writers
        self._open_cache = cache.opens
        self._cache = cache
        self.times = times
        self.sync = False  # every file is written as with O_SYNC
        self.kernel_syncs = False  # the kernel knows that, and follows each write with an fsync
        self.direct_read_bytes = 0  # see FileSystemOptions
        self.terms: Terms | None = None  # the grant's restrictions; None if the grant is read-write
        self.denied = False  # the server denies all access
        self._meta = cache.meta
        self._attrs = cache.attrs
        self._files = cache.files
        self._handles = cache.handles
        self._names = names
        self._listings = listings
        self.trash = listings.trash
        self._reservation = cache.reservation

    # opening

    async def create(self, parent: int, name: bytes, mode: int, umask: int, flags: int, caller: Caller) -> tuple[Attr, Opened]:
        tick = self._attrs.tick
        checked = self._attrs.get_watched(parent) or self._attrs.former.get(parent)  # what the kernel has last got
        try:
            attr, response = await self._names.create(parent, name, mode, umask, bool(flags & os.O_EXCL), caller)
        except FsError as error:
            if error.errno == errno.ELOOP and self._cache.kernel is not None:
                raise FsError(errno.ESTALE, "the name has just become a symbolic link, which the kernel must follow") from error
            raise
        file = self._table.opening(attr)
        file.holds += 1
        # If an invalidation overtook the answer, the file was not open yet and could not be marked as stale. So mark it now.
        file.stale |= not self._attrs.fresh(attr.ino, tick)
        try:
            if response.existed and flags & os.O_TRUNC:
                await self._require_open(attr, flags, caller, checked, response)
                attr = await self._cut(file, flags, caller)
            elif response.existed:
                # The watch comes first. During any other wait, an answer could replace the attributes without a comparison.
                await self._ensure_watch(file, tick)
                await self._require_open(attr, flags, caller, checked, response)
            shown = await result_of(file.shown(attr, may_read=False))
        except BaseException:
            self._table.closed(file)
            raise
        opened = self._opened(file, flags, attr, caller)
        if response.existed:
            self._track_new_size(file, opened.fh, caller.pid, is_certain=file.opens == 1)
        else:
            self._track_new_file(file, opened.fh)
        return shown, opened

    async def _require_open(self, attr: Attr, flags: int, caller: Caller, checked: Attr | None, created: pb.Response) -> None:
        """Check permissions on an existing file: the kernel thought that the name was free and checked only the directory."""
        if self._cache.kernel is not None and _needs_kernels_open(attr, flags, caller):
            raise FsError(errno.ESTALE, "the name has just been taken, so the kernel must look it up again")
        if not stat.S_ISREG(mode_of(attr)):
            raise FsError(errno.EACCES)
        self._require_mode(attr, flags)
        if caller.enforce or self._cache.kernel is None:
            access = pb.Access(ino=attr.ino, mask=access_mask_for(flags), cred=enforced_cred(caller))
            await self._meta.read(pb.Request(access=access))
        elif not await self._is_certain_to_open(attr, flags, caller, checked, Attr(created.parent_attr)):
            raise FsError(errno.ESTALE, "the name has just been taken, so the kernel must check the file's permissions")
        if not flags_allow(attr, flags):
            raise FsError(errno.EPERM)

    async def _is_certain_to_open(self, attr: Attr, flags: int, caller: Caller, checked: Attr | None, parent: Attr) -> bool:
        """Return whether the kernel would allow the open.

        Leaving every such open to the kernel is not enough: it starts again only once, and a lock file may be replaced twice.
        """
        if flags & os.O_TRUNC and mode_of(parent) & stat.S_ISVTX and attr.fields.uid not in (caller.uid, parent.fields.uid):
            return False  # the kernel would apply fs.protected_regular only after the truncation
        file, directory = await self._permissions(attr), await self._permissions(parent)
        if checked is None or directory != await self._permissions(checked):
            directory = None
        return file is not None and is_certain_to_open(file, flags, directory, caller)

    async def _permissions(self, attr: Attr) -> Permissions | None:
        entries = await self._cache.access_acl(attr)
        return None if entries is None else Permissions(attr.fields.uid, attr.fields.gid, entries)

    def _require_mode(self, attr: Attr, flags: int) -> None:
        if self.terms is not None and not self.terms.allows_open(flags, size_of(self._cache.local(attr))):
            raise self.terms.wrong_mode()

    async def _ask_attr(self, ino: int) -> Attr:
        tick = self._attrs.tick
        response = await self._meta.read(pb.Request(getattr=pb.GetAttr(ino=ino)))
        return self._cache.learn(response.attr, tick)

    async def tmpfile(self, parent: int, mode: int, umask: int, flags: int, caller: Caller) -> tuple[Attr, Opened]:
        """Create a file without a name. Dirty data at its last close is stored only if the file got a name by then."""
        tick = self._attrs.tick
        tmpfile = pb.TmpFile(parent=parent, mode=mode, umask=umask, cred=cred_of(caller))
        response = await self._meta.change(pb.Request(tmpfile=tmpfile))
        attr = self._cache.learn(response.attr, tick)
        file = self._table.opening(attr)
        file.holds += 1
        file.unlinked = True
        # Use the directory's storage class. With O_EXCL, the file can never be linked there, so its data stays in the default
        # class.
        if not flags & os.O_EXCL:
            file.data.parent = parent
        opened = self._opened(file, flags, attr, caller)
        self._track_new_file(file, opened.fh)
        return attr, opened

    async def open(self, ino: int, flags: int, caller: Caller) -> Opened:
        """Open a file. O_RDONLY and plain O_RDWR need no request if the mount knows enough; other opens ask the server."""
        if writes := flags & (os.O_ACCMODE | os.O_TRUNC):
            await self.trash.require_changeable(ino, caller, opens=True)
        if self.trash.found:
            await self.trash.locate_link(ino, caller)
        self.trash.note_open(ino, caller)
        attr = self._attrs.get(ino)
        if attr is not None and not writes and not caller.enforce:
            opened = (
                self._open_leased(attr, flags, caller) if self._meta.is_leased(ino) else self._open_cached(attr, flags, caller)
            )
            if opened is not None:
                return opened
        elif (
            attr is not None and self._is_plain_rdwr(attr, flags, caller) and (opened := self._open_cached(attr, flags, caller))
        ):
            self._track_size(self._files[ino], opened.fh, attr)
            return opened
        if writes and self.terms is not None:
            self._require_mode(attr or await self._ask_attr(ino), flags)
        tick, checked = self._attrs.tick, attr
        file, attr = await self._table.ask_open(ino, flags, caller)
        if file.was_named:
            self.trash.note_outside(ino)
        try:
            if flags & os.O_TRUNC:
                attr = await self._cut(file, flags, caller)
            else:
                await self._ensure_watch(file, tick)
            if flags & os.O_ACCMODE:
                await file.resolve_size()  # the kernel gets the size below
        except BaseException:
            self._table.closed(file)
            raise
        opened = self._opened(file, flags, attr, caller)
        if flags & os.O_TRUNC:
            self._track_new_size(file, opened.fh, caller.pid, is_certain=True)
        elif flags & os.O_ACCMODE:
            self._track_size(file, opened.fh, checked)
        return opened

    async def _ensure_watch(self, file: OpenFile, tick: int) -> None:
        """Get a new watch on a file if the old watch may have ended during the open, and the kernel may have cached pages."""
        if tick < self._attrs.watch_ended_tick and file.stale and self._cache.pages.get(file.ino) is not None:
            await watch_again(self._cache, [file])

    def _is_plain_rdwr(self, attr: Attr, flags: int, caller: Caller) -> bool:
        """Return whether this is a plain O_RDWR open that needs no further check by the server.

        Many programs open files this way and then only read, so it qualifies for a cached open. A direct writer does not,
        because it must hear of other mounts' writes from the start (kernels_truncation.py).
        """
        special = os.O_TRUNC | os.O_APPEND | os.O_DIRECT
        if flags & (os.O_ACCMODE | special) != os.O_RDWR or caller.enforce or self.terms is not None:
            return False
        return is_live(attr.ino) and is_named(attr) and flags_allow(attr, flags) and not self._meta.is_leased(attr.ino)

    def _from_lookahead(self, attr: Attr) -> OpenCacheEntry | None:
        """On a file's first open, move its prefetched chunk map into the open cache. Return the new entry, if there is one."""
        first = self._listings.first_read(attr)
        if first is None:
            return None
        self._open_cache.put(attr.ino, version := data_version_of(attr), first)
        return OpenCacheEntry(version, first)

    def _open_leased(self, attr: Attr, flags: int, caller: Caller) -> Opened | None:
        """Open a leased file without a request, because no other mount can have changed it.

        Returns None if the kernel does not have the file's current pages.
        """
        if self._cache.pages.get(attr.ino) != attr.data_version:
            return None
        file = self._table.opening(attr)
        file.refresh(attr)
        if not file.holds:
            self._meta.hold(file.ino)
            file.holds = 1
        return self._opened(file, flags, attr, caller)

    def _open_cached(self, attr: Attr, flags: int, caller: Caller) -> Opened | None:
        """Open a file without waiting for the server, which is notified in the background if the file stays open.

        Returns None if cached opens are not allowed now, if another mount may be writing the file, or if neither its pages nor
        its chunk map are cached.
        """
        if not self._meta.attachment.cached_opens or self._late_holds.removals or self._writers.elsewhere.get(attr.ino):
            return None
        entry = self._open_cache.get(attr.ino)
        # Cached pages suffice only for readers. They do not prove that the file is outside a removed tree, where a writer's
        # data would be lost.
        if entry is None and self._has_pages(attr) and nlink_of(attr) and not flags & os.O_ACCMODE:
            first = None
        elif (entry := entry or self._from_lookahead(attr)) is not None and entry.data_version == attr.data_version:
            first = entry.first
        else:
            return None
        file = self._table.opening(attr)
        file.refresh(attr)
        if file.attr is attr and first is not None:  # an earlier open may have a map that is too large for the open cache
            file.first_map = first
        if not file.holds:
            self._late_holds.add(file)
        return self._opened(file, flags, attr, caller)

    def _has_pages(self, attr: Attr) -> bool:
        return self._cache.kernel is not None and self._cache.pages.get(attr.ino) == attr.data_version

    def _opened(self, file: OpenFile, flags: int, attr: Attr, caller: Caller) -> Opened:
        """Create the handle of an open. An epoch over cached files spends much of its time here."""
        ino, version, cache, access = file.ino, attr.data_version, self._cache, flags & os.O_ACCMODE
        # Another open may have been told to drop the old pages. Only a READ proves that the kernel has done so.
        keeps_pages = cache.pages.get(ino) == version and (file.opens == 1 or file.has_pages)
        if not keeps_pages:
            cache.pages.put(ino, version)
        # Whether it is open more than once, and one of the opens, here or elsewhere, may be a writer's.
        is_shared = (file.opens > 1 and file.opens > file.readers + (not access)) or bool(self._writers.elsewhere.get(ino))
        if access:
            writers: tuple[int, ...] = (caller.uid,)
            is_uncached = self._writes_uncached(file, flags)
            file.may_be_mapped |= access == os.O_RDWR
            if flags & os.O_APPEND:
                self._writers.begin(file, appends=True)
        else:
            writers = ()
            is_uncached = 0 < self.direct_read_bytes <= size_of(attr) or (
                (is_shared or file.is_followed or file.writing == APPENDS)
                and (self._is_changing(file) or _has_no_cached_reads(file))
            )
            if cache.kernel is not None:
                self._attrs.pin(ino)
        if attr.inode_flags & SYNC_FL:
            flags |= os.O_SYNC
        if access != os.O_WRONLY:
            file.has_pages |= keeps_pages
            self.times.note_open(file, attr, is_read_unseen=keeps_pages and not flags & os.O_NOATIME)
        fh = self._handles.open_file(file, flags | DIRECT_IO if is_uncached else flags, writers)
        if is_shared and file.has_page_readers and (in_kernel := cache.kernel_file(file)) is not None:
            cache.following.begin(ino, in_kernel.kernel)
            if file.opens > file.readers and in_kernel.kernel.old_size(ino) > file.size:
                cache.follow(file)  # the driver then resets the size before it answers
        return Opened(fh, keeps_pages, is_uncached, 0, False, writers)

    def _writes_uncached(self, file: OpenFile, flags: int) -> bool:
        """Return whether a new writer gets FOPEN_DIRECT_IO. docs/internals/decisions.md gives the reasons."""
        if flags & os.O_DIRECT:  # its writes can then be short, and run in parallel
            return flags & os.O_ACCMODE == os.O_WRONLY or bool(flags & os.O_APPEND) or self._is_changing(file)
        if not flags & os.O_APPEND:
            return False  # with the flag, io_uring would not advance the position, and would overwrite its own data
        # Without the flag, an fsync ends a synchronous append, which can then be longer. But cached readers could see it early.
        return not (flags & os.O_DSYNC or self.kernel_syncs) or file.cached_readers > 0

    def _is_changing(self, file: OpenFile) -> bool:
        """Return whether somebody appends to a file, or another mount writes it and uncached handles can be mapped."""
        elsewhere, kernel = self._writers.elsewhere.get(file.ino), self._cache.kernel
        if not (elsewhere or file.appenders or file.writing == APPENDS) or kernel is None or kernel.files is None:
            return False
        return bool(file.appenders) or APPENDS in (elsewhere, file.writing) or kernel.files.maps_uncached

    def _track_size(self, file: OpenFile, fh: int, checked: Attr | None) -> None:
        """Find the bounds of the kernel's size for a new writer, which may append at any time (kernel_file.py).

        `checked` are the cached attributes from before the open, which the kernel has got for its permission check.
        """
        in_kernel = self._kernel_file_of(file, fh)
        if in_kernel is None:
            return
        has_writers = file.opens - file.readers > 1
        if in_kernel.last_size < 0:
            in_kernel.last_size = file.size
        if in_kernel.ceiling is None and checked is not None and not has_writers:
            in_kernel.ceiling = max(size_of(checked), file.shown_size, in_kernel.kernel.old_size(file.ino))
        if has_writers and file.may_cache_appends and file.cached_readers:
            return  # a larger size could expose a running append (KernelFile.raise_for_reader)
        # Until the old pages are gone, a larger size would let readers see the zeros after the old end.
        if file.opens == 1 or in_kernel.kernel.dropped(file.ino) is None:
            in_kernel.raise_size(file.size, has_writers=has_writers, has_queued_writes=file.queued_writes > 0)

    def _track_new_size(self, file: OpenFile, fh: int, pid: int, *, is_certain: bool) -> None:
        """Record an open that sets the kernel's size: one with O_TRUNC, or a create that has found the file.

        `is_certain` is whether no append can restore the old size afterwards. O_TRUNC ensures that by locking the inode.
        """
        in_kernel = self._kernel_file_of(file, fh)
        if in_kernel is not None:
            in_kernel.note_opener(fh, pid)
            if is_certain:
                in_kernel.ceiling = file.size

    def _track_new_file(self, file: OpenFile, fh: int) -> None:
        in_kernel = self._kernel_file_of(file, fh)
        if in_kernel is not None and file.opens == 1:
            in_kernel.note_resized(0)

    def _kernel_file_of(self, file: OpenFile, fh: int) -> KernelFile | None:
        """Return the kernel's state of a file, and record the file's new handle in it."""
        in_kernel = self._cache.kernel_file(file)
        if in_kernel is not None and flags_of(fh) & (os.O_APPEND | DIRECT_IO) == os.O_APPEND:
            in_kernel.caches_appends = True
            in_kernel.access = in_kernel.access or access_of(file.attr)
        return in_kernel

    async def open_own(self, ino: int, flags: int = os.O_RDONLY) -> int:
        """Open a file for the mount's own use. Returns a handle that the kernel does not know."""
        file, _ = await self._table.ask_open(ino, os.O_RDONLY, SYSTEM)
        return self._handles.open_file(file, flags)

    # reading

    def read(
        self, ino: int, fh: int, offset: int, size: int, flags: int | None = None, pid: int = 0
    ) -> Sequence[Buffer] | Awaitable[Sequence[Buffer]]:
        if fh & UNCACHED_BIT and not (flags or 0) & os.O_DIRECT and ino in self._files:
            self._files[ino].is_mapped = True
        if self._reservation.overdrafts and fh & os.O_ACCMODE == os.O_RDWR and not (flags or 0) & os.O_DIRECT:
            return self._read_unless_overdrawn(ino, fh, offset, size, flags, pid)
        file = self._files.get(ino)
        if file is None or file.stale or not file.is_read:
            return self._read(ino, fh, offset, size, flags)
        if file.atime_due:
            self._count_read(file, fh, flags)
        file.has_pages = True
        if (
            file.loaded_data is None
            and file.first_map is None
            and self._open_cache.get(ino) is None
            and not self._meta.is_leased(ino)
        ):
            # The open fetched no chunk map, because it relied on the kernel's pages. A READ can still arrive, because the
            # kernel does not keep pages that a write has filled only in part. So look for a prefetched map now.
            file.first_map = self._listings.first_read(file.attr)
        # Most small files get this one read. Setting up their `data` would take longer than the read itself.
        if not offset and file.loaded_data is None and file.first_map is not None and size >= (file_size := size_of(file.attr)):
            contents = file.path.cached_contents(file.first_map, file_size)
            if contents is not None:
                return (contents,)
        return file.read(offset, size)

    async def _read_unless_overdrawn(
        self, ino: int, fh: int, offset: int, size: int, flags: int | None, pid: int
    ) -> Sequence[Buffer]:
        """Read, but refuse a page fault that would let a mapping overdraw a quota further.

        A fault's READ has the handle that was mapped. A write-back has any mapped handle of the file (fuse_write_file_get).
        If the READ may as well be from read(2), it is refused only once the overdraft is excessive, and only in a file whose
        mappings have added to it. Nothing else could stop the program, and its pages must not be dropped.

        After a READ of several pages has failed, the kernel asks for the one that it needs. So data can always be read.
        """
        pieces = await self._read(ino, fh, offset, size, flags)
        file = self._files.get(ino)
        if file is None or (length := min(size, file.size - offset)) <= 0:
            return pieces
        hole_bytes = file.data.growth(offset, length) or 0
        if hole_bytes < min(length, PAGE_BYTES):
            return pieces
        is_fault = await page_faults.is_in_writable_mapping(pid, ino)
        # Without flags, a direct read shows only in the handle.
        is_suspect = is_fault is None and file.has_overdrawn and (flags is not None or not flags_of(fh) & os.O_DIRECT)
        if (is_fault or is_suspect) and await self._reservation.is_overdrawn(ino, excessively=is_suspect):
            raise FsError(errno.EDQUOT, "a mapping has exceeded the quota")
        return pieces

    def _count_read(self, file: OpenFile, fh: int, flags: int | None) -> None:
        """Update the access time, unless the descriptor has O_NOATIME. Without `flags`, those of its open count."""
        current_flags = flags_of(fh) if flags is None else flags
        if not current_flags & os.O_NOATIME:
            file.atime_due = False
            self.times.note(file.ino)

    async def _read(self, ino: int, fh: int, offset: int, size: int, flags: int | None) -> Sequence[Buffer]:
        file = await self._table.current(ino, fh)
        self.times.note_reader(file)  # the file may have been opened before a takeover
        if file.atime_due:
            self._count_read(file, fh, flags)
        file.has_pages = True
        return await result_of(file.read(offset, size))

    # writing

    def write(
        self, ino: int, fh: int, offset: int, data: memoryview, kill_priv: bool, flags: int | None = None, pid: int = 0
    ) -> int | Awaitable[int]:
        """Write to a file. The fast path buffers the data immediately; `_write_slowly` handles all other cases."""
        if flags is None:
            flags = flags_of(fh)
        handle = self._handles.files.get(fh)
        if handle is not None:  # otherwise the handle predates a takeover, and the file must be reopened
            file, count = handle.file, len(data)
            file.note_opened(fh, pid)
            append = bool(flags & os.O_APPEND) and _is_at_end(file, offset)
            if append and not handle.is_appending:
                handle.set_appending(True)
            is_slow = (
                # The write may be refused: the file is immutable or append-only, or the grant restricts writes.
                file.fixed
                or self.terms is not None
                or handle.fenced
                or (append and _refusal_of_append(file, offset, count, flags) is not None)
                # The write must be followed by a flush.
                or (flags | handle.flags) & os.O_DSYNC
                or self.sync
                # The write must wait for earlier writes, for a truncation, for the file's new size, or for a flush that
                # separates appends from other writes. An append also waits for a reader's turn.
                or file.queued_writes
                or (append and (file.tail_read is not None or _must_wait_for_cut(file, offset, count, flags)))
                or file.busy
                or (file.stale and self._can_refresh(append=append))
                or file.data.needs_flush_before(place := file.data.append_at if append else offset, count, append)
                # The write needs more quota than is reserved. This is checked last, because `take` consumes reserved quota.
                or (self._reservation.limited and not self._reservation.take(file, place, count))
            )
            if not is_slow:
                try:
                    waiting = self._put(handle, offset, data, kill_priv, flags, append=append)
                except FsError:
                    self._note_refused(ino, offset, count, flags)
                    raise
                return count if waiting is None else _counted(waiting, count)
        return self._write_slowly(ino, fh, offset, bytes(data), kill_priv, flags)

    def _note_refused(self, ino: int, offset: int, length: int, flags: int) -> None:
        """Record the refused range of a write, and drop its pages, because the kernel has already copied the data into them."""
        file = self._files.get(ino)
        if not flags & os.O_DIRECT and self._cache.kernel is not None:
            self._cache.kernel.drop_written(ino, offset, length)
        elif flags & os.O_APPEND and file is not None and file.in_kernel is not None:
            file.in_kernel.refused_end = offset + length

    def _can_refresh(self, *, append: bool) -> bool:
        """Return whether a write to a stale file should wait for its new attributes.

        While the service is unreachable, only appends wait. Otherwise a process that has written to a mapping could not exit,
        because the kernel first writes its pages back.
        """
        return append or self._meta.connected or self.denied

    def _put(
        self, handle: Handle, offset: int, data: memoryview, kill_priv: bool, flags: int, *, append: bool
    ) -> Awaitable[None] | None:
        """Put a write into the buffer. Returns an awaitable if the writer must wait for buffer space."""
        file = handle.file
        if file.writing != APPENDS and (append or not file.writing):
            self._writers.begin(file, appends=append)
        if append:
            waiting = self._append(handle, offset, data, kill_priv, flags)
        else:
            waiting = file.data.write(offset, data, kill_priv, writers=handle.writers)
        file.clears_set_id = file.clears_set_id or kill_priv
        file.refusal = None
        return waiting

    def _append(self, handle: Handle, offset: int, data: memoryview, kill_priv: bool, flags: int) -> Awaitable[None] | None:
        """Put an append into the buffer. `offset` is the end of the file as the kernel knows it."""
        file = handle.file
        size, count, in_kernel = file.data.size, len(data), self._cache.kernel_file(file)
        appender = None
        self._cache.follow(file)
        if in_kernel is not None:
            in_kernel.note_append(offset, count, size, flags)
            if in_kernel.may_continue:
                kernel, ino = in_kernel.kernel, file.ino
                may_wait_for_read = partial(kernel.may_wait_for_read, ino, offset + count)
                appender = Appender(kernel, ino, lambda: file.queued_writes > 0 or kernel.has_write(ino), may_wait_for_read)
        waiting = file.data.write(file.data.append_at, data, kill_priv, append=True, appender=appender, writers=handle.writers)
        if offset > size and self._cache.kernel is not None:  # the kernel's size will be beyond the end of the file
            self._cache.kernel.invalidate_inode(file.ino, data=True, old_size=offset + count)
        self._drop_appended(file, offset, count, flags)
        return waiting

    def _drop_appended(self, file: OpenFile, offset: int, count: int, flags: int) -> None:
        """Drop the pages that an append has made wrong: the old last page, and those that the kernel has filled."""
        kernel, end = self._cache.kernel, offset + count
        self._cache.pages.drop(file.ino)  # the next open drops all pages
        # The driver drops the last page for cached readers. They need more only if the append itself has used the cache.
        # A needless drop would make the kernel ignore the end of a shortened file (fuseclient/kernel/file_ends.py).
        if kernel is None or not file.has_page_readers or (file.cached_readers and flags & os.O_DIRECT):
            return
        # The first page is dropped separately, because a READ may have locked it. That READ gets the appended data.
        kernel.drop_written(file.ino, offset, 1)
        next_page = offset - offset % PAGE_BYTES + PAGE_BYTES
        if end - next_page >= PAGE_BYTES and not flags & os.O_DIRECT:
            kernel.drop_written(file.ino, next_page, end - next_page)

    async def _write_slowly(self, ino: int, fh: int, offset: int, data: bytes, kill_priv: bool, flags: int) -> int:
        count = 0
        try:
            handle = self._handles.files.get(fh) or await self._table.handle(ino, fh)
            self._handles.require_unfenced(fh)
            file = handle.file
            file.queued_writes += 1
            try:
                count, waiting = await self._accept_in_turn(handle, fh, offset, data, kill_priv, flags)
            finally:
                file.queued_writes -= 1
        finally:
            if count < len(data):
                self._note_refused(ino, offset + count, len(data) - count, flags)
        if waiting is not None:
            await waiting
        return await self._finish_write(handle, count, flags)

    async def _accept_in_turn(
        self, handle: Handle, fh: int, offset: int, data: bytes, kill_priv: bool, flags: int
    ) -> tuple[int, Awaitable[None] | None]:
        """Like `_accept`, but first wait for earlier writes, for readers and for the file's attributes."""
        file, may_append = handle.file, flags & os.O_APPEND and not flags & WRITE_MAPPED
        async with file.append_order if may_append else contextlib.nullcontext():
            async with file.exclusive:
                if flags & os.O_APPEND:
                    await file.give_reader_a_turn()
                if file.stale:
                    await self._table.refresh(file)
                if file.in_kernel is None or not (may_append and _must_wait_for_cut(file, offset, len(data), flags)):
                    return await self._accept(handle, fh, offset, data, kill_priv, flags)
            await file.in_kernel.kernel.wait_for_cut(file.ino, offset + len(data), is_cached=not flags & os.O_DIRECT)
            async with file.exclusive:
                return await self._accept(handle, fh, offset, data, kill_priv, flags)

    async def _accept(
        self, handle: Handle, fh: int, offset: int, data: bytes, kill_priv: bool, flags: int
    ) -> tuple[int, Awaitable[None] | None]:
        """Buffer as much of the data as may be written. The caller holds `file.exclusive`.

        Returns that length, and what the writer has to wait for.
        """
        file, count = handle.file, len(data)
        append = bool(flags & os.O_APPEND) and _is_at_end(file, offset)
        if append and (refusal := _refusal_of_append(file, offset, count, flags)) is not None:
            raise refusal
        # The kernel does not know that a file is append-only, and so lets programs clear O_APPEND or map the file.
        if file.fixed & IMMUTABLE_FL or (file.fixed and handle.flags & os.O_APPEND and not append):
            raise FsError(errno.EPERM)
        if self.terms is not None and (self.terms.read_only or (not append and offset < file.data.size)):
            raise self.terms.wrong_mode()
        if file.data.needs_flush_before(file.data.append_at if append else offset, count, append):
            await file.store()
        if self._reservation.limited and count:
            count = await self._reserve(handle, file.data.append_at if append else offset, count, flags)
        self._handles.require_unfenced(fh)  # the session may have ended while the write waited
        return count, self._put(handle, offset, memoryview(data)[:count], kill_priv, flags, append=append)

    async def _reserve(self, handle: Handle, offset: int, count: int, flags: int) -> int:
        """Decide the quota of a write, and return how many bytes may be written. Raises FsError if none may."""
        file = handle.file
        if not (flags & WRITE_MAPPED or (flags & WRITE_MAY_BE_MAPPED and _looks_mapped(file, offset, count))):
            # Without FOPEN_DIRECT_IO, the kernel turns a short direct write into EIO (fuse_get_res_by_io).
            may_be_short = not flags & os.O_DIRECT or bool(handle.flags & DIRECT_IO)
            return await self._reservation.reserve_for(file, offset, count, may_be_short=may_be_short)
        if await self._reservation.accept_mapped(file, offset, count) and self._cache.kernel is not None:
            # Cached pages of holes could be written without a READ, which is the only request that can stop the program.
            self._cache.kernel.invalidate_inode(file.ino, data=True)
        return count

    async def resume_write(self, ino: int, fh: int, offset: int, count: int, flags: int) -> int:
        """Complete a write whose data the previous worker had already accepted before a takeover."""
        handle = self._handles.files.get(fh) or await self._table.handle(ino, fh)
        if flags & os.O_APPEND:
            self._drop_appended(handle.file, offset, count, flags)
        return await self._finish_write(handle, count, flags)

    async def _finish_write(self, handle: Handle, count: int, flags: int) -> int:
        """Store a synchronous write, and return its length."""
        file, ino = handle.file, handle.file.ino
        is_sync = (flags | handle.flags) & os.O_DSYNC or self.sync
        # The kernel sends an fsync after a synchronous write through the page cache, but not always after a direct one. Storing
        # each part of an append before that would let other mounts append between them.
        gets_fsync = flags & (os.O_DSYNC | os.O_DIRECT) == os.O_DSYNC and self._cache.kernel_file(file) is not None
        if is_sync and not (gets_fsync and flags & os.O_APPEND):
            file.end_call()
            await file.flush(handle)
            settled = self._meta.settled(ino)
            if settled is not None:
                await settled
            if flags & os.O_DIRECT or self._cache.kernel is None:
                await self._cache.visible(ino)
        return count

    def size_for_writers(self, ino: int) -> int | None:
        file = self._files.get(ino)
        return file.size if file is not None and file.opens > file.readers else None

    def open_size(self, ino: int) -> int | None:
        file = self._files.get(ino)
        return None if file is None else file.size

    def cached_writers(self, ino: int) -> int:
        return 0 if (file := self._files.get(ino)) is None else file.cached_writers

    def note_extended(self, ino: int, end: int) -> None:
        file = self._files.get(ino)
        if file is not None and file.in_kernel is not None:
            file.in_kernel.note_extended(end, file.size)

    def note_resized(self, ino: int, size: int) -> None:
        file = self._files.get(ino)
        if file is not None and file.in_kernel is not None:
            file.in_kernel.note_resized(size)

    def forget_size(self, ino: int) -> None:
        file = self._files.get(ino)
        if file is not None and file.in_kernel is not None:
            file.in_kernel.forget_size()

    def end_call(self, ino: int) -> None:
        if (file := self._files.get(ino)) is not None:
            file.end_call()

    def note_smaller_size(self, ino: int, size: int) -> None:
        file = self._files.get(ino)
        if file is not None and file.in_kernel is not None:
            file.in_kernel.note_size(size)
            file.in_kernel.last_size = -1 if file.in_kernel.is_inherited else size

    def may_be_kernels_truncation(self, ino: int, fh: int, size: int, has_failed_write: bool) -> bool:
        file = self._files.get(ino)
        if file is None:
            return has_failed_write
        is_suspect = kernels_truncation.is_suspect(file, flags_of(fh), size, has_failed_write)
        if is_suspect and self._cache.kernel is not None:
            self._cache.kernel.invalidate_inode(ino, data=False)  # so that the program's fstat reaches the mount
        return is_suspect

    # size

    async def _cut(self, file: OpenFile, flags: int, caller: Caller) -> Attr:
        """Truncate a file that is opened with O_TRUNC."""
        valid = FATTR_SIZE | FATTR_KILL_SUIDGID if flags & OPEN_KILL_PRIV else FATTR_SIZE
        return await self.resize(file, pb.SetAttr(ino=file.ino, valid=valid, size=0, cred=cred_of(caller)))

    async def resize(self, file: OpenFile, change: pb.SetAttr, fh: int = 0) -> Attr:
        """Apply a SetAttr that changes the size. `fh` is the handle of an ftruncate(2), or 0.

        Dirty data beyond the new size is dropped, so that it need not be stored. The rest is stored first, so that no later
        commit sets the times back.
        """
        file.note_opened(fh)
        if self.terms is not None:
            if self.terms.read_only or change.size != file.data.size:
                raise self.terms.wrong_mode()
            return await self._ask_attr(file.ino)  # O_TRUNC of an empty file, for example
        async with file.exclusive:
            self._handles.require_unfenced(fh)
            if file.fixed and file.stale:
                await self._table.refresh(file)
            if file.fixed:  # the server would refuse the change: check before dropping data
                raise FsError(errno.EPERM)
            if change.size < file.data.size:
                await file.data.truncate(change.size)
                if not file.dirty:
                    self._reservation.clean(file.ino)
            while True:
                attr, response = await self._change(file, pb.Request(setattr=change))
                if not response.has_more:  # a long file is truncated in several steps
                    break
        await self._cache.visible(file.ino)
        return attr

    # ranges

    def fallocate(self, ino: int, fh: int, offset: int, length: int, mode: int, caller: Caller) -> Awaitable[None]:
        """Allocate, zero or punch out a range. The kernel itself drops its pages of a range that changes."""
        change = pb.Fallocate(ino=ino, mode=mode, offset=offset, length=length, kill_priv=not keeps_set_id(caller))
        return self._fallocate(ino, fh, change)

    async def _fallocate(self, ino: int, fh: int, change: pb.Fallocate) -> None:
        """Repeat the request until the whole range is done: each one changes a limited number of chunks."""
        file = await self._table.current(ino, fh)
        file.note_opened(fh)
        async with file.exclusive:
            self._handles.require_unfenced(fh)
            while True:
                _, response = await self._change_range(
                    file, change.offset, pb.Request(fallocate=change, writers=self._named(fh))
                )
                if not 0 < response.bytes_done < change.length:
                    break
                change.offset += response.bytes_done
                change.length -= response.bytes_done
        await self._finish_range(ino, fh)

    async def _finish_range(self, ino: int, fh: int) -> None:
        """Wait until a change of a range is visible and, if the handle has O_SYNC or O_DSYNC, durable.

        Unlike after a write, the kernel sends no fsync. The flags of the open are exact, because F_SETFL cannot change these.
        """
        if flags_of(fh) & os.O_DSYNC and (settled := self._meta.settled(ino)) is not None:
            await settled
        await self._cache.visible(ino)

    async def copy_range(
        self, ino: int, fh: int, offset: int, ino2: int, fh2: int, offset2: int, length: int, caller: Caller
    ) -> int:
        """Copy a range by sharing its slices with the target file, and return the number of bytes copied.

        The dirty data of both files is stored first, so that the slices exist. A leaseholder never shares slices locally,
        because its journal may arrive after another mount has changed the source file. Into a small leased file, the mount
        copies the bytes instead if they are cheap to read, so that it need not wait for the service, and keeps the lease.
        """
        source, target = await self._table.current(ino, fh), await self._table.current(ino2, fh2)
        target.note_opened(fh2)
        if source is not target:
            await source.flush()
        kill_priv = not keeps_set_id(caller)
        count = min(length, source.data.size - offset) if source is not target else 0
        fits = 0 < count <= self._meta.write_back_bytes(ino2) - offset2
        if fits and (self._meta.is_leased(ino) or await _is_read_with_others(source)):
            data = memoryview(b"".join(await result_of(source.data.read(offset, count))))
            count = await result_of(self.write(ino2, fh2, offset2, data, kill_priv, 0))
            target.end_call()
            await target.flush()
        else:
            # Check that the data is not archived. Files without a name are skipped: they are newly written parts of uploads and
            # imports.
            if is_named(source.attr):
                await source.data.require_online(offset, length)
            change = pb.CopyRange(ino=ino, offset=offset, ino2=ino2, offset2=offset2, length=length, kill_priv=kill_priv)
            async with target.exclusive:
                self._handles.require_unfenced(fh2)
                _, response = await self._change_range(target, offset2, pb.Request(copy_range=change, writers=self._named(fh2)))
                count = response.bytes_done
        if count and not flags_of(fh) & os.O_NOATIME:
            self.times.note_implied_read_if_due(ino)
        await self._finish_range(ino2, fh2)
        return count

    def _named(self, fh: int) -> tuple[int, ...]:
        """The writers that a change through this handle names."""
        handle = self._handles.files.get(fh)
        return () if handle is None else self._meta.attachment.writers_to_name(handle.writers)

    async def _change_range(self, file: OpenFile, offset: int, change: pb.Request) -> tuple[Attr, pb.Response]:
        """Change a range with `_change`. If the chunk at `offset` has too many extents, compact it and try again."""
        for _ in range(RELIEFS_MAX):
            try:
                return await self._change(file, change)
            except FsError as error:
                if error.errno != errno.EFBIG or not await file.data.relieve(offset):
                    raise
        return await self._change(file, change)

    async def _change(self, file: OpenFile, change: pb.Request) -> tuple[Attr, pb.Response]:
        """Send a change of a file's contents to the metadata service. The caller holds `file.exclusive`.

        Dirty data is stored first, because the change must apply on top of it, and later commits must not set the times back.
        """
        try:
            if file.dirty:
                await file.store()
            tick = self._attrs.tick
            response = await self._meta.change(change)
        except BaseException:
            file.stale = True
            # The kernel keeps its pages if a call fails, although this step or an earlier one may have taken effect.
            self._cache.drop_wrong_pages(file.ino)
            raise
        return self._cache.resized(file.ino, response.attr, tick), response

    # seeking

    async def lseek(self, ino: int, fh: int, offset: int, whence: int) -> int:
        """Find the next data or hole. Raises ENXIO if there is none."""
        file = await self._table.current(ino, fh)
        kernel = self._cache.kernel
        if kernel is not None and file.may_be_mapped and await _finds_hole(file, offset, whence):
            # A mapping may have filled the hole, and the kernel does not write its pages back before this request. A drop does.
            kernel.invalidate_inode(ino, data=True)
            await result_of(kernel.cleared([ino]))
        return await result_of(file.data.seek(offset, whence))


async def _is_read_with_others(file: OpenFile) -> bool:
    """Return whether a file is small, and needs no download of its own, because it is inline or in a pack."""
    if file.size > _COPIED_BYTES_MAX:
        return False
    await file.data.locate(0, 1)
    extents = () if file.data.first_map is None else file.data.first_map.extents
    return len(extents) == 1 and (extents[0].inline or extents[0].size > 2 * file.size)


async def _finds_hole(file: OpenFile, offset: int, whence: int) -> bool:
    """Return whether the result of a seek depends on a hole within the file."""
    if offset >= file.size:
        return False
    if whence == os.SEEK_DATA:
        return await result_of(file.data.seek(offset, os.SEEK_HOLE)) == offset
    return await result_of(file.data.seek(offset, whence)) < file.size


def _needs_kernels_open(attr: Attr, flags: int, caller: Caller) -> bool:
    """Return whether a create that has found this file must leave the open to the kernel, which retries after ESTALE."""
    mode = mode_of(attr)
    if not stat.S_ISREG(mode):
        return True
    # O_NOATIME on another user's file takes a capability, which the mount may be unable to see.
    if flags & os.O_NOATIME and caller.uid != attr.fields.uid:
        return True
    # Before Linux 5.11 and with pyfuse3, a create does not say that its truncation must clear the set-id bits.
    return flags & (os.O_TRUNC | OPEN_KILL_PRIV) == os.O_TRUNC and bool(mode & (stat.S_ISUID | stat.S_ISGID))


def _looks_mapped(file: OpenFile, offset: int, length: int) -> bool:
    """Return whether a write could be the write-back of a mapping: whole pages inside a file from which the kernel has read."""
    end = offset + length
    return file.has_pages and not offset % PAGE_BYTES and (end == file.size or (end < file.size and not end % PAGE_BYTES))


def _has_no_cached_reads(file: OpenFile) -> bool:
    """Return whether the kernel may have too large a size, for which a cached read could be refused.

    Nothing can lower it beside cached writers, and beside earlier cached readers the attempt can fail.
    """
    if file.in_kernel is None:
        return False
    kernel = file.in_kernel.kernel
    is_in_use = file.cached_writers > 0 or (file.is_followed and kernel.maps_uncached)
    return is_in_use and kernel.old_size(file.ino) > file.size and not kernel.can_reset(file.ino)


def _is_at_end(file: OpenFile, offset: int) -> bool:
    """Return whether a write with O_APPEND is an append. With RWF_NOAPPEND, it is not at the kernel's end of the file."""
    return file.in_kernel is None or file.in_kernel.may_have_size(offset, file.data.size)


def _must_wait_for_cut(file: OpenFile, offset: int, length: int, flags: int) -> bool:
    """Return whether an append must wait before it enters the buffer, because its answer would have to wait for a READ.

    Afterwards, that READ would wait for the end of the call.
    """
    if not (file.is_followed and may_continue(offset, length, flags)):
        return False
    return file.in_kernel is not None and file.in_kernel.kernel.has_cut_below(file.ino, offset + length)


def _refusal_of_append(file: OpenFile, offset: int, length: int, flags: int) -> FsError | None:
    """Return the error for an append that could not be made correctly, or None."""
    in_kernel = file.in_kernel
    if in_kernel is None:
        return None
    if offset == in_kernel.refused_end > file.data.size:
        return FsError(errno.EIO, "an earlier part of this append was refused")
    if in_kernel.is_too_large and offset > file.data.size:
        return FsError(errno.ESTALE, "another mount has shortened the file, so the position would be wrong; call fstat first")
    if flags & WRITE_MAY_BE_MAPPED and in_kernel.may_be_mapped(offset, length, file.data.size):
        return FsError(errno.ESTALE, "this driver cannot tell the append from the page of a mapping; open the file again")
    return None


async def _counted(waiting: Awaitable[None], count: int) -> int:
    await waiting
    return count
