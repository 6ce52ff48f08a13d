"""The caches of a mount, and how they are updated: by answers, by the mount's own changes, and by notifications.

The parts of the file system share one object (namespace.py, attributes.py, file_io.py, listings.py). It keeps the caches
consistent with each other and invalidates those of the kernel.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import stat
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from typing import TYPE_CHECKING, Final

from keelfs.base import eager
from keelfs.base.bounded import Recent
from keelfs.base.errors import FsError
from keelfs.base.log import get_logger
from keelfs.base.tasks import BackgroundTasks, result_of
from keelfs.client.attr import (
    Attr,
    acl_id_of,
    data_version_of,
    is_named,
    local_acl_id,
    mode_of,
    nlink_of,
    parent_of,
    parse,
    size_of,
    times_of,
    type_of,
    version_of,
    with_atime,
    with_later_times,
)
from keelfs.client.cache.attr_cache import LIMIT as ATTRS_MAX
from keelfs.client.cache.attr_cache import AttrCache
from keelfs.client.cache.dir_cache import HUGE, DirCache
from keelfs.client.cache.dir_cache import LIMIT as ENTRIES_MAX
from keelfs.client.cache.xattr_cache import XattrCache
from keelfs.client.data.data_api import DataPath
from keelfs.client.files.following import Following
from keelfs.client.files.kernel_file import KernelFile, access_of
from keelfs.client.files.open_cache import HOLD_AFTER_S, LateHolds, OpenCache
from keelfs.client.files.open_files import Handles, OpenFile
from keelfs.client.files.quota_reservation import QuotaReservation
from keelfs.client.files.repeated_lookups import RepeatedLookups
from keelfs.client.files.writers import Writers
from keelfs.client.operations import KernelCache
from keelfs.core.inode import acl, acl_store
from keelfs.core.model import DIRECTORY_TYPE
from keelfs.core.snapshots.namespace import INO_BITS
from keelfs.objects.slices import ChunkMap
from keelfs.protos import meta_pb2 as pb

if TYPE_CHECKING:
    from keelfs.client.session.meta_api import MetaApi

_SOON_S: Final = 2.0
_UNREACHABLE_S: Final = 5.0
_INVALIDATION_BATCH: Final = 500
_PAGES_MAX: Final = 100_000
#: The size limit of `MetadataCache.pages` on a mount, where the kernel's FORGET requests remove entries. An entry takes about
#: 100 bytes.
_KERNEL_PAGES_MAX: Final = 4_000_000
_TARGETS_MAX: Final = 20_000

_log = get_logger(__name__)


class MetadataCache:
    def __init__(
        self,
        meta: MetaApi,
        data: DataPath,
        reservation: QuotaReservation | None = None,
        *,
        attrs_max: int = ATTRS_MAX,
        entries_max: int = ENTRIES_MAX,
        huge: int = HUGE,
        kernel_ttl_s: float = 0.0,
        hold_after_s: float = HOLD_AFTER_S,
    ) -> None:
        """`kernel_ttl_s` is how long the kernel caches attributes that are not invalidated."""
        self.meta = meta
        meta.events.notification.subscribe(self.notified)
        meta.events.in_effect.subscribe(self.in_effect)
        meta.events.holds_follow.subscribe(self.holds_follow)
        meta.events.caches_names.subscribe(lambda ino: self.kernel is not None and self.kernel.caches_names(ino))
        meta.events.quantum_began.subscribe(lambda ino: self.kernel.note_remote_change(ino) if self.kernel else None)
        self.data = data
        self.held = meta.held_inodes
        self.root = meta.root
        self.kernel: KernelCache | None = None
        self.always_asks = False  # lookup, opendir, and reads of attributes and flags use no cached answer
        self.on_lock_granted: Callable[[int], None] | None = None
        self.attrs = AttrCache(attrs_max, lambda: asyncio.get_running_loop().time())
        self.root_attr: Attr | None = None  # last known, used while the service is unreachable
        self.dirs = DirCache(entries_max, huge, self.attrs.pinned)
        self.files: dict[int, OpenFile] = {}
        self.handles = Handles()
        self.opens = OpenCache()
        self.late_holds = LateHolds(hold_after_s)
        self.writers = Writers(meta)
        self.following = Following(meta, self._newest)
        self.on_uncached_changed: Callable[[OpenFile], None] = lambda file: None  # set by the FileTable
        self.targets: Recent[int, bytes] = Recent(_TARGETS_MAX)
        self.xattrs = XattrCache()
        self.repeated_lookups = RepeatedLookups(meta)
        #: inode -> data_version of the pages that the kernel may hold. An open file's pages are always watched, so this mount's
        #: changes keep its entry current. A closed file's entry may be outdated (`check_pages`).
        self.pages: Recent[int, int] = Recent(_PAGES_MAX)
        self._expires_soon = kernel_ttl_s <= _SOON_S
        self._reset_s = -_SOON_S  # when notifications were last missed, by the loop's clock
        self._cached_before_reset: set[int] = set()  # the inodes that the kernel cached before a reset
        self._expiring: set[int] = set()  # the busy directories for which `_expire_times` is scheduled
        self._tasks = BackgroundTasks()
        data.on_commit = self.committed
        self.reservation = reservation or QuotaReservation(meta)
        self.reservation.run_in_background = self.run_in_background
        self.reservation.attr_of = self.attrs.get_watched

    def attach_kernel(self, kernel: KernelCache) -> None:
        self.kernel, self.pages = kernel, Recent(_KERNEL_PAGES_MAX)
        for file in self.files.values():  # from before a takeover
            if file.opens > file.readers and (in_kernel := self.kernel_file(file)) is not None:
                in_kernel.is_inherited = True

    # answers

    def learn(self, raw: bytes, tick: int) -> Attr:
        """Cache attributes from the answer to a request sent at `tick`. Returns the newest known ones."""
        attr = parse(raw)
        ino = attr.ino
        if self.held.has_lost and self.held.is_taken(attr):
            return attr
        newest = self.attrs.put(ino, attr, tick)
        if ino == self.root:
            self.held.note(attr)
            self.root_attr = newest
        if self.files:
            file = self.files.get(ino)
            if file is not None:
                newest = self.refresh(file, newest, tick)
                # If an invalidation has overtaken the answer, the file must stay stale, or reads would miss that change.
                if self.attrs.fresh(ino, tick):
                    file.stale = False
        return newest

    def hand_out(self, attr: Attr) -> None:
        """Note an entry that the kernel will hold until `FileSystem.forget`. Raises ESTALE (session/held_inodes.py)."""
        if self.kernel is not None or self.held.is_taken(attr):
            self.held.note(attr)

    def refresh(self, file: OpenFile, attr: Attr, tick: int) -> Attr:
        """Apply attributes that were requested at `tick` to an open file. Returns the newest known ones."""
        if attr.version < file.attr.version and file.attr is not file.doubted_attr and not self.attrs.fresh(file.ino, tick):
            # The answer is outdated, so use the known attributes instead. If the answer was overtaken only by the end of a
            # watch, the kernel got no invalidation, and would cache the outdated attributes.
            attr = file.attr
        elif file.comparisons:
            self.invalidate_if_changed(file, attr)
        file.refresh(attr)
        return attr

    def invalidate_if_changed(self, file: OpenFile, attr: Attr) -> None:
        """Invalidate the kernel's copy of a file if `attr` shows that it is outdated. The access time does not count."""
        if attr.data_version != file.attr.data_version and (file.dirty or not file.pages_dropped):
            self.drop_contents(file)
        elif self.kernel is not None and not file.attr_dropped and with_atime(attr, times_of(file.attr)[0]) != file.attr:
            self.kernel.invalidate_inode(file.ino, data=False)

    def drop_contents(self, file: OpenFile) -> None:
        """Drop the kernel's pages and attributes of a file that may have changed without notice."""
        self.pages.drop(file.ino)
        self.follow(file)
        if self.kernel is not None:
            self.kernel.invalidate_inode(file.ino, data=True, old_size=file.shown_size)

    def learn_map(self, attr: Attr, first: ChunkMap, tick: int) -> None:
        """Cache the map of a file's first chunk, from the answer to a request sent at `tick`."""
        if self.held.is_taken(attr):
            return
        if is_named(attr) and self.attrs.fresh(attr.ino, tick) and not self.meta.is_leased(attr.ino):
            self.learn(attr.raw, tick)
            self.opens.put(attr.ino, data_version_of(attr), first)

    async def read_acl(self, ino: int, name: bytes) -> bytes:
        """Fetch an ACL, and cache it by its ID. Anyone may read it. Raises FsError."""
        tick = self.attrs.tick
        request = pb.Request(getxattr=pb.GetXattr(ino=ino, name=name, with_attr=True))
        try:
            response = await self.repeated_lookups.keep_during(ino, self.meta.read(request))
        except FsError as error:
            if error.errno == errno.EOPNOTSUPP:
                # ACLs were disabled after we mounted. The kernel still asks on every check, and EOPNOTSUPP would deny access.
                raise FsError(errno.ENODATA) from error
            raise
        # Cached attributes keep the IDs that they got under a lease.
        self.xattrs.acls.put(local_acl_id(acl_store.digest(self.meta.attachment.volume_id, response.data)), response.data)
        if response.attr and self.attrs.fresh(0, tick):  # only the end of the stream overtakes this answer
            self.xattrs.acls.put(acl_id_of(parse(response.attr), name), response.data)
        return response.data

    async def access_acl(self, attr: Attr) -> acl.Acl | None:
        """Return the ACL that belongs to these attributes, or that their mode expresses. None if it has been replaced."""
        acl_id = acl_id_of(attr, acl.ACCESS)
        # Linux ignores an ACL whose mask is empty (acl_permission_check).
        if not (acl_id and self.meta.attachment.settings.acl and mode_of(attr) & stat.S_IRWXG):
            return acl.of_mode(mode_of(attr))
        if self.xattrs.acls.get(acl_id) is None:
            with contextlib.suppress(FsError):
                await self.read_acl(attr.ino, acl.ACCESS)
        value = self.xattrs.acls.get(acl_id)
        return None if value is None else acl.decode(value)

    def local(self, attr: Attr) -> Attr:
        """The attributes, updated with local writes that are not committed yet."""
        file = self.files.get(attr.ino)
        return attr if file is None else file.local(attr)

    async def shown(self, attr: Attr, *, may_read: bool = True, may_seek: bool = False) -> Attr:
        """Return the attributes for a program (OpenFile.shown)."""
        file = self.files.get(attr.ino)
        return attr if file is None else await result_of(file.shown(attr, may_read=may_read, may_seek=may_seek))

    def committed(self, attr: Attr, moved: bool = False) -> None:
        """Cache the attributes that a commit of this mount has returned. See DataPath.on_commit for `moved`.

        Call this as soon as the answer arrives. Later changes in the same log entry have the same version, so their attributes
        must be cached afterwards.
        """
        ino = attr.ino
        file = self.files.get(ino)
        if file is not None:
            file.version = max(file.version, version_of(attr))
            file.committed_version = data_version_of(attr)
            file.attr_dropped = file.pages_dropped = False
            if file.in_kernel is not None:
                file.in_kernel.note_size(file.size)
            # Changes in one log entry have the same version, so only the service can tell which of two such sizes is newer.
            file.stale |= attr.data_version == file.attr.data_version and size_of(attr) != size_of(file.attr)
            # Do not cache the attributes of a stale file, because the change that made it stale may be newer than the commit.
            if file.stale:
                self.attrs.drop(ino)  # what was cached before this commit is out of date in any case
            else:
                self.attrs.put(ino, attr, self.attrs.tick)
            if not file.dirty:
                file.clears_set_id = False
                self.reservation.clean(ino)
        if moved:
            self.drop_wrong_pages(ino)
        else:
            self._wrote(ino, attr)

    def drop_wrong_pages(self, ino: int) -> None:
        """Drop the kernel's pages of a file, because this mount's own change has not turned out as the kernel assumes."""
        self.pages.drop(ino)
        self.follow(self.files.get(ino))
        if self.kernel is not None:
            self.kernel.invalidate_inode(ino, data=True, old_size=self.shown_size(ino))

    def check_pages(self, ino: int, current: Attr | None) -> None:
        """Forget the version of a closed file's pages unless `current` confirms it. The next open then drops the pages.

        These pages outlast their watch, so they may have missed changes. Without this check, a change by this mount would mark
        them as current.
        """
        if current is None or self.pages.get(ino) != current.data_version:
            self.pages.drop(ino)

    def resized(self, ino: int, raw: bytes, tick: int) -> Attr:
        """Like `learn`, for this mount's change of a size or a range. The kernel itself drops the pages concerned."""
        if ino not in self.files:
            # Cached attributes are watched, and notifications precede answers. So if the attributes are still cached, the
            # change has started from their version.
            self.check_pages(ino, self.attrs.get(ino))
        attr = self.learn(raw, tick)
        self._wrote(ino, attr)
        return attr

    def _wrote(self, ino: int, attr: Attr) -> None:
        if self.pages.get(ino) is not None:
            self.pages.put(ino, data_version_of(attr))

    def unlinked(self, raw: bytes, tick: int) -> int:
        """Update the caches for an inode that has lost a name. Returns its number."""
        attr = parse(raw)
        ino = attr.ino
        self.opens.drop(ino)
        file = self.files.get(ino)
        if nlink_of(attr) or file is not None:
            self.learn(raw, tick)
        else:
            # The inode is still reachable in the trash, so keep older in-flight answers about it from being cached.
            if is_named(attr):
                self.attrs.drop(ino)
            self.attrs.forget(attr)
            self.xattrs.drop(ino)
            self.pages.drop(ino)
            self.targets.drop(ino)
        if file is not None:
            file.unlinked = not is_named(attr)
        return ino

    # notifications

    def notified(self, notification: pb.Notification) -> None:
        kind = notification.WhichOneof("what")
        if kind == "inval_inode":
            self._changed(notification.inval_inode.ino, notification.inval_inode.data)
            if notification.inval_inode.whole_snapshot:
                self._snapshot_deleted(notification.inval_inode.ino >> INO_BITS)
        elif kind == "busy_directory":
            self._note_busy(parse(notification.busy_directory.attr))
        elif kind == "preview":
            self._take_preview(notification.preview)
        elif kind == "file_changing":
            changing = notification.file_changing
            self.writers.learn(changing.ino, changing.writing, self.files.get(changing.ino))
            self.follow(self.files.get(changing.ino))
        elif kind == "truncation":
            self.follow(self.files.get(notification.truncation.ino))
            self.following.notified(notification.truncation)
        elif kind == "lock_granted" and self.on_lock_granted is not None:
            self.on_lock_granted(notification.lock_granted.seq)
        elif kind == "limits_changed":
            self.reservation.limits_changed(notification.limits_changed.limited)
        elif kind == "quota_wanted":
            self.reservation.return_unused(notification.quota_wanted.pool)
        elif kind == "inval_entry":
            entry = notification.inval_entry
            parent, name = entry.parent, entry.name
            self.dirs.doubt(parent, name)
            if not entry.keeps_directory:
                self.attrs.drop(parent)
            if self.kernel is not None:
                self.kernel.invalidate_entry(parent, name)

    def _take_preview(self, preview: pb.Preview) -> None:
        """Cache a directory that the kernel is about to ask for. It arrives in order with the invalidations."""
        attr, tick = parse(preview.attr), self.attrs.tick
        if preview.times_lag:
            self._note_busy(attr)
        if self.meta.is_ahead(attr.ino) or (preview.name and self.meta.is_ahead(parent_of(attr))):
            return
        self.learn(attr.raw, tick)
        if preview.crowded:
            self.dirs.note_crowded(attr.ino)
        if preview.name:
            self.dirs.learn(self.dirs.at(parent_of(attr)), preview.name, attr)

    def _note_busy(self, attr: Attr) -> None:
        """Take the times of a directory that several mounts are changing, and make the kernel drop them when they expire."""
        ino = attr.ino
        was_busy = self.attrs.note_busy(attr)
        if ino == self.root and self.root_attr is not None:
            self.root_attr = with_later_times(self.root_attr, attr)
        self._stop_prefetch(ino)
        self.dirs.note_crowded(ino)
        if self.kernel is None:
            return
        self.kernel.note_remote_change(ino)
        if ino not in self._expiring:
            self._expiring.add(ino)
            asyncio.get_running_loop().call_later(self.attrs.busy_s(ino), self._expire_times, self.kernel, ino)
        if not was_busy:  # so that a single change by another mount shows at once
            self.kernel.invalidate_inode(ino, data=False)

    def _expire_times(self, kernel: KernelCache, ino: int) -> None:
        kernel.invalidate_inode(ino, data=False)
        if left_s := self.attrs.busy_s(ino):  # newer times have arrived, which the kernel may get next
            asyncio.get_running_loop().call_later(left_s, self._expire_times, kernel, ino)
        else:
            self._expiring.remove(ino)

    def in_effect(self, notifications: Sequence[pb.Notification]) -> Awaitable[None] | None:
        """Return an awaitable that completes when no program can see the invalidated state, or None if that already holds.

        `notified` has already updated the caches here, but the kernel drops its copies asynchronously. An earlier
        acknowledgement would let another mount's change return while programs here still see the old state.
        """
        if self.kernel is None:
            return None
        # This is not done in `notified`, because that also receives the invalidations of this mount's own changes.
        for notification in notifications:
            if ino := notification.inval_inode.ino:
                self.kernel.note_remote_change(ino)
        inodes = {
            notification.inval_inode.ino or notification.inval_entry.parent or notification.watch_ended.ino
            for notification in notifications
        }
        return self.kernel.cleared([ino for ino in inodes if ino])

    def holds_follow(self, notifications: Sequence[pb.Notification]) -> bool:
        """Return whether these invalidations concern a file whose cached open the service does not know about yet."""
        unreported = self.late_holds.files
        return bool(unreported) and any(
            self.files.get(notification.inval_inode.ino) in unreported for notification in notifications
        )

    def forget(self, ended: pb.WatchEnded) -> set[int]:
        """Forget the names and attributes that a watch has covered. Returns the inodes of the entries."""
        # For an open file, the kernel keeps its copy until the file's version has been compared (ended_watches.py).
        if (ino := ended.ino) in self.files:
            self._forget_inode(ino)
        else:
            self._changed(ino, False)
        self.attrs.end_watch(ino)
        if not ended.entries:
            return set()
        self.dirs.forget(ino)
        self.xattrs.clear()
        for child in (children := self.attrs.drop_children(ino)):
            self.opens.drop(child)
        if self.kernel is not None:
            self.kernel.expire_directory(ino)
        return children

    async def watch_file(self, ino: int) -> Attr:
        """Fetch an open file's attributes, and get a watch on the file itself.

        The request does not wait for other mounts, so the caller may hold page locks.
        """
        tick = self.attrs.tick
        response = await self.meta.read(pb.Request(getattr=pb.GetAttr(ino=ino, own_watch=True), at_once=True))
        return self.learn(response.attr, tick)

    def kernel_file(self, file: OpenFile) -> KernelFile | None:
        """Return the kernel's state of a file, and track it from now on. Returns None without a kernel."""
        if file.in_kernel is None and self.kernel is not None and self.kernel.files is not None:
            file.in_kernel = KernelFile(self.kernel.files, file.ino)
        return file.in_kernel

    def follow(self, file: OpenFile | None) -> None:
        """Call this before a change that the kernel's pages do not show. It matters if a handle can read them."""
        if file is not None and file.has_page_readers and not file.is_followed and (in_kernel := self.kernel_file(file)):
            file.is_followed = True
            in_kernel.access = in_kernel.access or access_of(file.attr)
            in_kernel.kernel.follow(file.ino, file.size, self.shown_size(file.ino))
            self.following.begin(file.ino, in_kernel.kernel)

    def unfollow(self, file: OpenFile) -> None:
        """Call this after the release of a handle."""
        if file.has_page_readers:
            return
        self.following.end(file.ino)
        if file.is_followed and file.in_kernel is not None:
            file.is_followed = False
            file.in_kernel.kernel.unfollow(file.ino, max(file.shown_size, file.in_kernel.appended_end))

    async def _newest(self, ino: int) -> Attr:
        return await self.shown(await self.watch_file(ino), may_read=False)

    def _forget_inode(self, ino: int) -> None:
        self.attrs.drop(ino)
        self.xattrs.drop(ino)
        self.opens.drop(ino)
        file = self.files.get(ino)
        if file is not None:
            file.stale, file.has_own_watch = True, False
        else:
            self._stop_prefetch(ino)

    def _stop_prefetch(self, ino: int) -> None:
        if (directory := self.dirs.get(ino)) is not None:
            directory.misses = directory.credit.misses = 0  # a listing is not worth prefetching while another mount changes it

    def _changed(self, ino: int, data: bool) -> None:
        old_size = self.shown_size(ino) if data else 0
        if data:
            self.follow(self.files.get(ino))
        self._forget_inode(ino)
        if (file := self.files.get(ino)) is not None:
            file.attr_dropped = True
            file.pages_dropped |= data
            self.reservation.doubt(ino)
        if data:
            self.pages.drop(ino)
            if file is not None and file.uncached_readers:
                self.on_uncached_changed(file)
        if self.kernel is not None:
            self.kernel.invalidate_inode(ino, data=data, old_size=old_size)

    def shown_size(self, ino: int) -> int:
        """Return the largest size that the kernel may have received for a file since its last change, or 0 if none."""
        attr, file = self.attrs.get(ino), self.files.get(ino)
        size = size_of(attr) if attr is not None and type_of(attr) != DIRECTORY_TYPE else 0
        return size if file is None else max(size, file.shown_size)

    def _snapshot_deleted(self, slot: int) -> None:
        """Drop a deleted snapshot's inodes, whose numbers may be reused. Cached contents are checked by their version."""
        for ino in [ino for ino in self.files if ino >> INO_BITS == slot]:
            self._changed(ino, True)
        for ino in [ino for ino in self.attrs.inodes() if ino >> INO_BITS == slot]:
            self.attrs.drop(ino)
        for ino in [ino for ino in self.dirs.inodes() if ino >> INO_BITS == slot]:
            self.dirs.forget(ino)
        self.xattrs.clear()
        if self.kernel is not None:
            self.kernel.expire_names()

    def forget_all(self, kept: Collection[int] = ()) -> None:
        """Clear the caches, because notifications may have been missed.

        `pages` is not cleared, since the next open compares the versions. `kept` are the open files whose pages the kernel may
        keep.
        """
        self._reset_s = asyncio.get_running_loop().time()
        if self.kernel is not None:
            self.kernel.expire_names()
            if not self._expires_soon:
                self._cached_before_reset.update(self.attrs.inodes())
            for ino in {handle.ino for handle in self.handles.dirs.values() if handle.fills is not None}:
                # Drop the kernel's listing of each open directory, because rewinddir(3) would reuse it without a request.
                self.kernel.invalidate_inode(ino, data=True)
        self.attrs.clear()
        self.dirs.clear(self.files)
        self.xattrs.clear()
        self.xattrs.acls.clear()
        self.opens.clear()
        for file in self.files.values():
            file.stale, file.has_own_watch = True, False
            if self.kernel is not None and file.ino in kept:
                self.kernel.invalidate_inode(file.ino, data=False)
        self.drop_pages(ino for ino in self.files if ino not in kept)

    def drop_pages(self, inodes: Iterable[int]) -> None:
        """Drop the kernel's pages of files that may have changed."""
        if self.kernel is not None:
            for ino in inodes:
                self.kernel.invalidate_inode(ino, data=True, old_size=self.shown_size(ino))

    def kernel_is_behind(self) -> bool:
        """Whether the kernel may still have an outdated name in its cache."""
        if self.kernel is None:
            return False
        return self.kernel.settled() is not None or asyncio.get_running_loop().time() - self._reset_s < _SOON_S

    def reconnected(self) -> None:
        """Invalidate the attributes that the kernel cached before the reset, now that the service answers again."""
        inodes, self._cached_before_reset = list(self._cached_before_reset), set()
        if self.kernel is not None:
            # During the outage, the root's attributes were answered from memory. Other directories are invalidated too, because
            # a program reaches its working directory without a lookup.
            for ino in {self.root, *self.attrs.former.keys()}:
                self.kernel.invalidate_inode(ino, data=False)
        if self.kernel is not None and inodes:
            self.run_in_background(self.expire_attributes(inodes), "invalidating the kernel's cache")

    async def expire_attributes(self, inodes: list[int]) -> None:
        """Invalidate the kernel's attributes, in batches, so that a long list does not block the event loop."""
        if self.kernel is not None:
            for count, ino in enumerate(inodes, 1):
                self.kernel.invalidate_inode(ino, data=False)
                if not count % _INVALIDATION_BATCH:
                    await asyncio.sleep(0)

    # background work

    async def visible(self, ino: int) -> None:
        """Wait until other mounts show the stored contents. The caller must not hold `file.exclusive`."""
        waiting = self.meta.visible(ino)
        if waiting is not None:
            await waiting

    def run_in_background(self, work: Awaitable[object], description: str) -> asyncio.Task[object]:
        """Run `work` in the background; a failure is logged."""
        return self._tasks.start(self._logged(work, description))

    def start_now(self, work: Awaitable[None], description: str) -> asyncio.Task[object] | None:
        """Run `work` here until it has to wait, and then in the background. Returns its task, or None if it has ended."""
        started = eager.start(self._logged(work, description))
        return self._tasks.add(started) if isinstance(started, asyncio.Task) else None

    async def _logged(self, work: Awaitable[object], description: str) -> object:
        try:
            return await work
        except Exception as error:
            _log.warning("a background task failed", what=description, why=str(error) or type(error).__name__)
            return None

    async def settled(self) -> None:
        """Wait for all background work. While the metadata service is unreachable, wait only if there is dirty data."""
        while self._tasks:
            done, pending = await asyncio.wait(set(self._tasks), timeout=_UNREACHABLE_S)
            if not done and not self.meta.connected and not any(file.dirty for file in self.files.values()):
                for task in pending:
                    task.cancel()
                await asyncio.wait(pending)
                return
