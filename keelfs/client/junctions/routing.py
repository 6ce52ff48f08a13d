"""Implements Operations for a tree of volumes, by sending each call to the volume that has the call's inode.

A tree is in one of two states. Until a lookup or a listing shows a junction, `_Direct` intercepts only lookup, readdir and
opendir. All other calls go straight to the *top* volume, at the root of the tree. After the first junction, `_Routed` handles
every call.

In a mount, the lookup of a junction returns placeholder attributes with the flag JUNCTION. The FUSE drivers mark these as not
cacheable, so the kernel asks for the real attributes before it checks a permission. In a client that does not use FUSE, such as
the Python API, the lookup itself waits for the real attributes.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final, Protocol

from keelfs.base.errors import FsError
from keelfs.base.log import get_logger
from keelfs.base.tasks import result_of
from keelfs.client.attr import Attr, as_junction, parent_of, shown_at
from keelfs.client.files.namespace import Both
from keelfs.client.files.open_files import DirHandle
from keelfs.client.junctions.volumes import AttachedVolume, AttachedVolumes, Junction, VolumeClient, VolumeKernel
from keelfs.client.junctions.walks import Walks
from keelfs.client.operations import (
    PART_OF,
    AttrChanges,
    AttributeOperations,
    Caller,
    DirItem,
    IoOperations,
    KernelCache,
    ListingOperations,
    LockOperations,
    NameOperations,
    Opened,
    Operations,
)
from keelfs.core.inode.inode_flags import JUNCTION
from keelfs.core.inode.junctions import ROOT, TARGET
from keelfs.core.snapshots.namespace import is_live

#: Translates the result of a volume's call into the result that the caller sees.
_Show = Callable[[AttachedVolume, Any], Any]

#: The part of Operations that each call belongs to, including the calls that only clients without FUSE make.
_PARTS: Final = (
    PART_OF | dict.fromkeys(("clone", "link_over", "rmdir_marked"), "names") | {"open_own": "io", "by_name": "listings"}
)
#: For each call that takes a second inode, its index among the arguments that follow the first inode.
_SECOND_INODE_INDEX: Final = {"link": 0, "clone": 0, "link_over": 0, "rename": 1, "copy_range": 2}
#: The calls that only read or update what a client knows about an open file. Nobody awaits them.
_IMMEDIATE: Final = (
    "size_for_writers",
    "open_size",
    "cached_writers",
    "may_be_kernels_truncation",
    "note_extended",
    "note_resized",
    "forget_size",
    "note_smaller_size",
    "end_call",
)

_log = get_logger(__name__)


def _method(client: VolumeClient, name: str) -> Any:
    return getattr(getattr(client.operations, _PARTS[name]) if name in _PARTS else client.operations, name)


def _unchanged(volume: AttachedVolume, result: Any) -> Any:
    return result


def _in_use(ino: int) -> FsError:
    return FsError(
        errno.ESTALE, f"inode number {ino} is still in use here for a lost file of another volume; close it, or mount again"
    )


class _Names(NameOperations, Protocol):
    """NameOperations for clients without FUSE, which make additional calls and need some calls to be coroutines.

    The next three protocols extend the other parts in the same way.
    """

    async def mkdir(self, parent: int, name: bytes, mode: int, umask: int, caller: Caller) -> Attr: ...
    async def symlink(self, parent: int, name: bytes, target: bytes, caller: Caller) -> Attr: ...
    async def link(self, ino: int, parent: int, name: bytes, caller: Caller) -> Attr: ...
    async def unlink(self, parent: int, name: bytes, caller: Caller, *, unchanged: Attr | None = ...) -> None: ...
    async def rmdir(self, parent: int, name: bytes, caller: Caller) -> None: ...
    async def rename(
        self, parent: int, name: bytes, parent2: int, name2: bytes, flags: int, caller: Caller, *, unchanged: Both = ...
    ) -> None: ...
    async def clone(self, ino: int, parent: int, name: bytes, caller: Caller) -> str: ...
    async def link_over(self, ino: int, parent: int, name: bytes, caller: Caller, *, unchanged: Attr | None = ...) -> None: ...
    async def rmdir_marked(self, parent: int, name: bytes, mark: bytes, value: bytes, caller: Caller) -> None: ...


class _Attributes(AttributeOperations, Protocol):
    async def setattr(self, ino: int, changes: AttrChanges, fh: int | None, caller: Caller) -> Attr: ...
    async def setxattr(
        self, ino: int, name: bytes, value: bytes, flags: int, caller: Caller, kill_sgid: bool = ...
    ) -> None: ...
    async def removexattr(self, ino: int, name: bytes, caller: Caller) -> None: ...


class _Io(IoOperations, Protocol):
    async def open(self, ino: int, flags: int, caller: Caller) -> Opened: ...
    async def open_own(self, ino: int, flags: int = ...) -> int: ...


class _Listings(ListingOperations, Protocol):
    async def by_name(self, ino: int, start: bytes, limit: int) -> tuple[list[DirItem], bytes | None]: ...


class Junctions:
    """Implements Operations for a tree of volumes that are joined at junctions."""

    names: _Names
    attributes: _Attributes
    io: _Io
    locks: LockOperations
    listings: _Listings

    def __init__(self, volumes: AttachedVolumes) -> None:
        top = volumes.clients()[0]
        top_operations = top.operations
        self.volumes = volumes
        self.root, self.acl = top_operations.root, top_operations.acl
        self.entry_ttl_s, self.attr_ttl_s = top_operations.entry_ttl_s, top_operations.attr_ttl_s
        self.check_lease = top_operations.check_lease
        self._top = top
        self._routed = _Routed(self, top)
        self.wrap(lambda operations: operations)

    def wrap(self, wrapper: Callable[[Operations], Operations]) -> None:
        """Send the top volume's calls through a wrapper of its operations. Call this before any operation."""
        self._top.operations = wrapper(self._top.operations)
        self.is_routing = False
        self._enter(_Direct(self._top, self._routed, self.volumes.top))
        if self.volumes.has_met_junctions:
            self.start_routing()

    def start_routing(self) -> None:
        """Switch to the routed state permanently. Every lookup of a junction calls this."""
        self.is_routing = True
        self._enter(self._routed)

    def _enter(self, state: Any) -> None:
        """Use `state` for all five parts of Operations. It must implement every call in _PARTS."""
        self.names = self.attributes = self.io = self.locks = self.listings = state

    @contextlib.asynccontextmanager
    async def using(self, ino: int) -> AsyncIterator[tuple[VolumeClient, int]]:
        """Yield the client of an inode's volume and the inode's number there, and keep the client open. Raises FsError."""
        volume, client, ino = await self.volumes.reach(ino)
        volume.calls += 1
        try:
            yield client, ino
        finally:
            volume.calls -= 1

    def client_at(self, ino: int) -> VolumeClient:
        """Return the client of an inode that is open or was just looked up. Other inodes may get the top volume's client."""
        route = self.volumes.find(ino) if self.is_routing else None
        return self._top if route is None else route[1]

    def register_inode(self, ino: int, volume: str) -> None:
        """Record the volume of an inode that was not looked up through this object, such as one found before os.fork.

        Raises ESTALE if another volume still holds the number.
        """
        if not self.volumes.claim(ino, home := self.volumes.named(volume)):
            raise _in_use(ino)
        if home is not self.volumes.top:
            self.start_routing()

    # the rest of Operations

    def attach_kernel(self, cache: KernelCache) -> None:
        self.volumes.kernel = cache
        self._top.operations.attach_kernel(VolumeKernel(self.volumes, cache, self.volumes.top))

    def is_cut_off(self) -> bool:
        return self.volumes.is_opening or any(client.operations.is_cut_off() for client in self.volumes.clients())

    def expect_repeated_lookups(self, pid: int, *, of_file: bool = False) -> None:
        for client in self.volumes.clients():
            client.operations.expect_repeated_lookups(pid, of_file=of_file)

    def forget(self, inodes: Sequence[int]) -> None:
        if not self.is_routing:
            self._top.operations.forget(inodes)
            return
        for ino in inodes:
            self.volumes.forget(ino, self.volumes.homes.of(ino))

    def resume_write(self, ino: int, fh: int, offset: int, count: int, flags: int) -> Awaitable[int]:
        return result_of(self._routed.call("resume_write", _unchanged, ino, fh, offset, count, flags))

    def fsync(self, ino: int, fh: int, datasync: bool) -> Any:
        return self._routed.call("fsync", _unchanged, ino, fh, datasync)

    def fsyncdir(self, ino: int, fh: int) -> Any:
        """Sync a directory and the volumes attached below it.

        Most kernels do not send syncfs to FUSE, so users run `sync MOUNTPOINT` instead. With a bind mount, any directory can be
        that mount point.
        """
        if self.is_routing and ino == self.root:
            return self.volumes.sync(lambda client: client.operations.fsyncdir(client.files.root, fh))
        if self.is_routing and (unsaved := self.volumes.unsaved() - {self.volumes.top}):
            return self._sync_below(ino, fh, unsaved)
        return self._routed.call_on_directory("fsyncdir", _unchanged, ino, fh)

    async def _sync_below(self, ino: int, fh: int, unsaved: set[AttachedVolume]) -> None:
        home = (await self.volumes.reach(ino))[0]
        top = self.root if home is self.volumes.top else home.shown(home.root)

        async def sync(volume: AttachedVolume) -> None:
            entrances = [
                ancestor.junction
                for ancestor in volume.ancestry()
                if ancestor.junction is not None and ancestor.junction.above is home
            ]
            if entrances and ino in await self._routed.ancestry(entrances[0].attr.ino, top):
                client = await self.volumes.client_of(volume)
                await result_of(client.operations.fsyncdir(client.files.root, fh))

        own_sync = result_of(self._routed.call_on_directory("fsyncdir", _unchanged, ino, fh))
        for outcome in await asyncio.gather(own_sync, *map(sync, unsaved), return_exceptions=True):
            if isinstance(outcome, BaseException):
                raise outcome

    async def syncfs(self) -> None:
        if self.is_routing:
            await self.volumes.sync(lambda client: client.operations.syncfs())
        else:
            await result_of(self._top.operations.syncfs())


class _Direct:
    """The calls of a tree in which no junction has been seen. Calls not defined here go straight to the top volume."""

    def __init__(self, client: VolumeClient, routed: _Routed, top: AttachedVolume) -> None:
        operations = client.operations
        for name, part in _PARTS.items():
            if not hasattr(self, name):
                setattr(self, name, getattr(getattr(operations if name in PART_OF else client.files, part), name))
        self._lookup, self._opendir, self._readdir = (
            operations.names.lookup,
            operations.listings.opendir,
            operations.listings.readdir,
        )
        self._routed = routed
        self._top = top

    def lookup(self, parent: int, name: bytes, caller: Caller) -> Any:
        answer = self._lookup(parent, name, caller)
        if answer is None or (type(answer) is Attr and not answer.inode_flags & JUNCTION):
            return answer
        return self._routed.looked_up(answer, self._top)

    def opendir(self, ino: int, caller: Caller) -> Any:
        self._routed.walks.note(caller.pid, self._top)
        return self._opendir(ino, caller)

    def readdir(self, ino: int, fh: int, cookie: int, *, plus: bool, flags: int = 0) -> Any:
        listing = self._readdir(ino, fh, cookie, plus=plus, flags=flags)
        return self._routed.show_items(self._top, listing) if isinstance(listing, Sequence) else self._listed(listing)

    async def _listed(self, listing: Awaitable[Sequence[DirItem]]) -> Sequence[DirItem]:
        return self._routed.show_items(self._top, await listing)


class _Routed:
    """The calls of a tree with junctions. Calls not defined here go to the volume of their first inode."""

    def __init__(self, tree: Junctions, top: VolumeClient) -> None:
        self.volumes = tree.volumes
        self.walks = Walks()
        self._tree = tree
        self._top = top
        # The open directories of attached volumes, by handle.
        self._directories: dict[int, tuple[AttachedVolume, VolumeClient, int]] = {}
        shows: dict[str, _Show] = dict.fromkeys(("mkdir", "mknod", "symlink", "getattr", "setattr"), self._show_attr)
        shows |= {"create": self._show_created, "tmpfile": self._show_created, "by_name": self._show_page}
        calls: dict[str, Any] = {name: partial(self.call, name, shows.get(name, _unchanged)) for name in _PARTS}
        calls |= {name: partial(self._call_with_two_inodes, name) for name in _SECOND_INODE_INDEX}
        calls |= {name: partial(self._remove, name) for name in ("unlink", "rmdir")}
        calls |= {name: partial(self._call_at_once, name) for name in _IMMEDIATE}
        for name, call in calls.items():
            if not hasattr(self, name):
                setattr(self, name, call)

    def call(self, name: str, show: _Show, ino: int, *arguments: Any, **options: Any) -> Any:
        route = self.volumes.find(ino)
        if route is not None:
            return self._call_at(route, name, show, *arguments, **options)
        return self._call_later(self.volumes.reach(ino), name, show, _copy_buffers(arguments), options)

    def _call_at_once(self, name: str, ino: int, *arguments: Any) -> Any:
        """Make a call that must not wait for a lease or a volume. If the volume is closed, the top one finds no open file."""
        return _method(self._tree.client_at(ino), name)(ino, *arguments)

    def _call_at(
        self, route: tuple[AttachedVolume, VolumeClient, int], name: str, show: _Show, *arguments: Any, **options: Any
    ) -> Any:
        volume, client, ino = route
        if client is not self._top:  # the driver checks the top volume's lease
            volume.used_s = time.monotonic()
            if (renewal := client.files.check_lease()) is not None:
                return self._call_later(_after_renewal(renewal, route), name, show, _copy_buffers(arguments), options)
        result = _method(client, name)(ino, *arguments, **options)
        return self._awaited(volume, result, show) if hasattr(result, "__await__") else show(volume, result)

    async def _call_later(
        self,
        route: Awaitable[tuple[AttachedVolume, VolumeClient, int]],
        name: str,
        show: _Show,
        arguments: list[Any],
        options: Any,
    ) -> Any:
        return await result_of(self._call_at(await route, name, show, *arguments, **options))

    async def _awaited(self, volume: AttachedVolume, result: Awaitable[Any], show: _Show) -> Any:
        volume.calls += 1
        try:
            return show(volume, await result)
        finally:
            volume.calls -= 1

    async def _call_with_two_inodes(self, name: str, ino: int, *arguments: Any, **options: Any) -> Any:
        rest, index = list(arguments), _SECOND_INODE_INDEX[name]
        second_volume, _, rest[index] = await self.volumes.reach(rest[index])
        route = await self.volumes.reach(ino)
        if route[0] is not second_volume:
            if name == "rename" and (moved_ino := await self._ino_of(ino, rest[0], rest[-1])):
                self.volumes.set_move(moved_ino, second_volume)
            raise FsError(errno.EXDEV, f"the two places are in the volumes {route[0].name!r} and {second_volume.name!r}")
        return await result_of(self._call_at(route, name, _unchanged, *rest, **options))

    # calls that need special handling

    def lookup(self, parent: int, name: bytes, caller: Caller) -> Any:
        if name == b".." and (junction := self.volumes.junctions.get(parent)) is not None:
            return self._parent(junction)
        answer = self.call("lookup", self._show_entry, parent, name, caller)
        return answer if answer is None or self.volumes.kernel is not None else self.looked_up(answer)

    async def _parent(self, junction: Junction) -> Attr:
        await self.volumes.client_of(junction.above)  # after a takeover, a volume's root is unknown until it is open
        return await result_of(self._tree.attributes.getattr(junction.above.shown(parent_of(junction.attr)), None))

    async def looked_up(self, answer: Attr | Awaitable[Attr | None], volume: AttachedVolume | None = None) -> Attr | None:
        """Await the answer to a lookup, and translate it for the caller.

        `volume` is the volume that answered. Omit it if the answer has already passed through `_show_entry`.
        """
        attr = answer if isinstance(answer, Attr) else await answer
        if attr is None:
            return None
        attr = attr if volume is None else self._show_entry(volume, attr)
        if self.volumes.kernel is None and attr.ino in self.volumes.junctions:
            return await result_of(self._tree.attributes.getattr(attr.ino, None))
        return attr

    def _remove(self, call: str, parent: int, name: bytes, caller: Caller, **options: Any) -> Any:
        if not self.volumes.moves:
            return self.call(call, _unchanged, parent, name, caller, **options)
        return self._remove_after_copy(call, parent, name, caller, **options)

    async def _remove_after_copy(self, call: str, parent: int, name: bytes, caller: Caller, **options: Any) -> None:
        """Remove a name once its copy in another volume is durable.

        After EXDEV, `mv` copies a tree and then removes the original. Without the wait, a crash could lose both the original
        and the copy. Raises EIO if the volume of the copy has refused a change.
        """
        volumes, ino = self.volumes, await self._ino_of(parent, name, caller)
        if unsaved := volumes.unsaved() & {*volumes.moves.values()}:
            for target in unsaved & {*map(volumes.moves.get, (ino, *await self.ancestry(parent, self._tree.root)))}:
                meta = (await volumes.client_of(target)).meta
                await result_of(meta.drained())
                if meta.router is not None and meta.router.journal.has_loss:
                    reason = (
                        f"its copy in volume {target.name!r} may have been set aside; see the log, then sync the mount point"
                    )
                    _log.error(f"a moved file is not removed: {reason}")
                    raise FsError(errno.EIO, reason)
        await result_of(self.call(call, _unchanged, parent, name, caller, **options))
        if ino in volumes.moves:
            volumes.set_move(ino, None)

    async def _ino_of(self, parent: int, name: bytes, caller: Caller) -> int:
        """Return the inode that a name resolves to, or 0 if the name does not exist."""
        attr: Attr | None = await result_of(self.call("lookup", self._show_entry, parent, name, caller))
        return 0 if attr is None else attr.ino

    async def ancestry(self, ino: int, top: int) -> list[int]:
        """Return a directory and its ancestors up to `top`, crossing junctions."""
        ancestors: dict[int, None] = {}
        while ino and ino not in ancestors and top not in ancestors:
            ancestors[ino] = None
            if (junction := self.volumes.junctions.get(ino)) is not None:
                # After a takeover, a volume's root is unknown until it is open.
                await self.volumes.client_of(junction.above)
                ino = junction.above.shown(parent_of(junction.attr))
            elif ino != top:
                ino = self.volumes.homes.of(ino).shown(parent_of(await result_of(self._tree.attributes.getattr(ino, None))))
        return list(ancestors)

    def getxattr(self, ino: int, name: bytes, caller: Caller) -> Any:
        """Read an extended attribute.

        Two attributes are answered here: TARGET, the volume that a junction names, and ROOT, the real inode number of an
        attached volume's root. Commands use them to find the volume of a path (config/target.py).
        """
        if name == TARGET and (junction := self.volumes.junctions.get(ino)) is not None:
            return self._target(junction)
        if name == ROOT:
            return self._root(ino)
        return self.call("getxattr", _unchanged, ino, name, caller)

    async def _root(self, ino: int) -> bytes:
        if (volume := (await self.volumes.reach(ino))[0]) is self.volumes.top:
            raise FsError(errno.ENODATA)
        return b"%d" % volume.root

    async def _target(self, junction: Junction) -> bytes:
        # The known name needs no request, so this works even if the parent volume is unreachable.
        if junction.volume is not None:
            return junction.volume.name.encode()
        if not (target := await self.volumes.target_of(junction)):
            raise FsError(errno.ENODATA)
        return target.encode()

    def release(self, ino: int, fh: int) -> None:
        if (volume := self.volumes.homes.of(ino)).client is None:
            self.volumes.log.released(volume, ino, fh)
        else:
            volume.client.operations.locks.release(ino, fh)

    async def opendir(self, ino: int, caller: Caller) -> Opened:
        """Open a directory. The handle stays with its volume, even if the junction is detached."""
        if self.volumes.kernel is not None and (junction := self.volumes.junctions.get(ino)) is not None:
            await self.walks.check(caller.pid, junction.above)
        route = await self.volumes.reach(ino)
        self.walks.note(caller.pid, route[0])
        opened: Opened = await result_of(self._call_at(route, "opendir", _unchanged, caller))
        if route[1] is not self._top:
            self._directories[opened.fh] = route
        return opened

    def call_on_directory(self, name: str, show: _Show, ino: int, fh: int, *arguments: Any, **options: Any) -> Any:
        if (route := self._directories.get(fh)) is not None:
            return self._call_at(route, name, show, fh, *arguments, **options)
        if fh in self._top.files.cache.handles.dirs or not self._tree.is_routing:
            return self._call_at((self.volumes.top, self._top, ino), name, show, fh, *arguments, **options)
        return self._call_later(self._inherited(ino, fh), name, show, [fh, *arguments], options)

    async def _inherited(self, ino: int, fh: int) -> tuple[AttachedVolume, VolumeClient, int]:
        """Restore the handle of a directory that an earlier process has opened."""
        route = await self.volumes.reach(ino)
        if route[1] is not self._top:
            self._directories[fh] = route
            route[1].files.cache.handles.dirs.setdefault(fh, DirHandle(route[2]))  # the handle keeps the volume open
        return route

    def readdir(self, ino: int, fh: int, cookie: int, *, plus: bool, flags: int = 0) -> Any:
        return self.call_on_directory("readdir", self.show_items, ino, fh, cookie, plus=plus, flags=flags)

    def releasedir(self, ino: int, fh: int) -> None:
        _, client, ino = self._directories.pop(fh, (self.volumes.top, self._top, ino))
        client.operations.listings.releasedir(ino, fh)

    # results

    def _show_attr(self, volume: AttachedVolume, attr: Attr) -> Attr:
        """Translate attributes for the caller. Raises ESTALE if another volume still holds their number."""
        if attr.ino != volume.root or volume.junction is None:
            if not self.volumes.claim(attr.ino, volume):
                raise _in_use(attr.ino)
            return attr
        volume.root_attr = shown_at(attr, volume.junction.attr)
        return volume.root_attr

    def _show_created(self, volume: AttachedVolume, created: tuple[Attr, Opened]) -> tuple[Attr, Opened]:
        attr, opened = created
        try:
            return self._show_attr(volume, attr), opened
        except FsError:
            if volume.client is not None:  # the caller never gets the handle, so it cannot release it
                volume.client.operations.locks.release(attr.ino, opened.fh)
            raise

    def _show_entry(self, volume: AttachedVolume, attr: Any) -> Any:
        """Translate the attributes of a directory entry, if any, for the caller. Also detect new and detached junctions."""
        if attr is None:
            return None
        shown = self._show_attr(volume, attr)  # first, because a junction with this number may be a lost one
        if shown.ino != attr.ino:  # a root, whose real number may also be that of a lost junction
            return shown
        junction = self.volumes.junctions.get(attr.ino)
        # Update a known junction only from newer attributes, because a listing may have older ones. After a rollback, another
        # inode can have its number.
        if (
            junction is None
            or junction.attr.data_version < attr.data_version
            or junction.attr.fields.btime_ns != attr.fields.btime_ns
        ):
            if not (attr.inode_flags & JUNCTION and is_live(attr.ino)):
                if junction is not None:
                    self.volumes.set_junction(attr.ino, None)
                return shown
            junction = Junction(shown, volume)
            self.volumes.set_junction(attr.ino, junction)
        self._tree.start_routing()
        if (target := junction.bound) is not None and target.root_attr is not None:
            return as_junction(target.root_attr)
        if self.volumes.kernel is None:
            return junction.attr
        junction.has_placeholder = True
        return as_junction(junction.attr, permissions=0)

    def show_items(self, volume: AttachedVolume, items: Sequence[DirItem]) -> Sequence[DirItem]:
        if not self._tree.is_routing:
            for item in items:
                if item.attr is not None and item.attr.inode_flags & JUNCTION:
                    break
            else:
                return items
        return [self._show_item(volume, item) for item in items]

    def _show_item(self, volume: AttachedVolume, item: DirItem) -> DirItem:
        if item.attr is not None:
            try:
                attr = self._show_entry(volume, item.attr)
            except FsError:  # the name is still listed, and its lookup gives the error
                return item._replace(attr=None)
            if item.ino not in self.volumes.junctions:
                return item
            return item._replace(attr=attr if self.volumes.kernel is None else None)
        if (shown := volume.shown(item.ino)) != item.ino:
            return item._replace(ino=shown)
        self.volumes.claim(item.ino, volume)  # without attributes, a number that is refused reaches no new inode
        return item

    def _show_page(self, volume: AttachedVolume, page: tuple[list[DirItem], bytes | None] | None) -> Any:
        return page and (list(self.show_items(volume, page[0])), page[1])


def _copy_buffers(arguments: Sequence[Any]) -> list[Any]:
    """Copy the buffers among the arguments of a call that has to wait: a write's data is valid only until the call returns."""
    return [memoryview(bytes(argument)) if isinstance(argument, memoryview) else argument for argument in arguments]


async def _after_renewal(
    renewal: Awaitable[None], route: tuple[AttachedVolume, VolumeClient, int]
) -> tuple[AttachedVolume, VolumeClient, int]:
    route[0].calls += 1
    try:
        await renewal
    finally:
        route[0].calls -= 1
    return route
