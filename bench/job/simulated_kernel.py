"""Turns system calls into the calls that Linux makes on a mount.

Like Linux, it looks up each part of a path, reads the attributes of each directory to check permissions, and locks a directory
while it changes it. It caches only file contents: the client's own caches answer for names and attributes.
"""

from __future__ import annotations

import asyncio
import errno
import os
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from contextvars import ContextVar
from typing import Any, Final

from bench.sessions.shared_time import SharedTime
from keelfs.base.errors import FsError
from keelfs.base.tasks import result_of
from keelfs.client.operations import Caller, Operations

_UMASK: Final = 0o022
#: Each rank's task sets this, because the client keeps track of repeated lookups for each process.
CALLER: Final[ContextVar[Caller]] = ContextVar("caller")


class _NoCache:
    """Implements KernelCache. A client without one would behave like the Python API, and not like a mount."""

    files = None

    def invalidate_inode(self, ino: int, *, data: bool, old_size: int = 0) -> None: ...
    def drop_written(self, ino: int, offset: int, length: int) -> None: ...
    def invalidate_entry(self, parent: int, name: bytes) -> None: ...
    def expire_directory(self, ino: int) -> None: ...
    def note_remote_change(self, ino: int) -> None: ...
    def expire_names(self) -> None: ...
    def allow_caching(self, allowed: bool) -> None: ...
    def cleared(self, inodes: Sequence[int]) -> Awaitable[None] | None: ...
    def settled(self) -> Awaitable[None] | None: ...
    def caches_names(self, ino: int) -> bool:
        return False


class SimulatedKernel:
    """Implements SystemCalls for one mount. A file is read or written in one call, and renamed in its directory."""

    def __init__(self, files: Operations, clock: SharedTime) -> None:
        self._files, self._clock = files, clock
        self._directory_locks: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._name_locks: defaultdict[tuple[int, bytes], asyncio.Lock] = defaultdict(asyncio.Lock)
        self._page_locks: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._pages: dict[int, bytes] = {}  # by inode; never invalidated, because the job never overwrites data
        self._known_names: set[tuple[int, bytes]] = set()
        self._open_inodes: dict[int, int] = {}  # by handle
        files.attach_kernel(_NoCache())

    async def mkdir(self, path: str) -> None:
        parent, name = await self._walk(path)
        async with self._directory_locks[parent]:
            if await self._lookup(parent, name):
                raise FileExistsError(errno.EEXIST, path)
            await self._check_permission(parent)
            await self._call(self._files.names.mkdir, parent, name, 0o755, _UMASK, CALLER.get())

    async def stat(self, path: str) -> None:
        await self._retry_if_stale(self._resolve, path)

    async def listdir(self, path: str) -> list[str]:
        ino, listings = await self._resolve(path), self._files.listings
        fh = (await self._call(listings.opendir, ino, CALLER.get())).fh
        names, cookie = [], 0
        while items := await self._call(listings.readdir, ino, fh, cookie, plus=not cookie):
            names += [item.name.decode() for item in items if item.name not in (b".", b"..")]
            cookie = items[-1].cookie
        listings.releasedir(ino, fh)
        return names

    async def create(self, path: str) -> int:
        parent, name = await self._walk(path)
        async with self._directory_locks[parent]:
            await self._check_permission(parent)
            await self._lookup(parent, name)
            flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC
            attr, opened = await self._call(self._files.io.create, parent, name, 0o100644, _UMASK, flags, CALLER.get())
        self._open_inodes[opened.fh] = attr.ino
        return int(opened.fh)

    async def open(self, path: str) -> int:
        return await self._retry_if_stale(self._open, path)

    async def _retry_if_stale(self, call: Callable[[str], Awaitable[int]], path: str) -> int:
        """Repeat a call once, as Linux does, if another mount has replaced the file after its lookup."""
        try:
            return await call(path)
        except OSError as error:
            if error.errno != errno.ESTALE:
                raise
        self._files.expect_repeated_lookups(CALLER.get().pid, of_file=call == self._open)
        return await call(path)

    async def _open(self, path: str) -> int:
        ino = await self._resolve(path)
        opened = await self._call(self._files.io.open, ino, os.O_RDONLY, CALLER.get())
        if not opened.keep_cache:
            self._pages.pop(ino, None)
        self._open_inodes[opened.fh] = ino
        return int(opened.fh)

    async def read(self, fd: int, size: int) -> bytes:
        await self._clock.turn()
        ino = self._open_inodes[fd]
        async with self._page_locks[ino]:
            if ino not in self._pages:
                self._pages[ino] = b"".join(await self._call(self._files.io.read, ino, fd, 0, size))
            return self._pages[ino]

    async def write(self, fd: int, data: bytes) -> None:
        await self._clock.turn()
        await self._call(self._files.io.write, self._open_inodes[fd], fd, 0, memoryview(data), False)

    async def fsync(self, fd: int) -> None:
        await self._call(self._files.fsync, self._open_inodes[fd], fd, False)

    async def close(self, fd: int) -> None:
        ino = self._open_inodes.pop(fd)
        await self._call(self._files.locks.flush, ino, fd, fd)
        self._files.locks.release(ino, fd)

    async def rename(self, path: str, target: str) -> None:
        (parent, name), (_, new_name) = await self._walk(path), await self._walk(target)
        async with self._directory_locks[parent]:
            await self._lookup(parent, name)
            await self._lookup(parent, new_name)
            await self._check_permission(parent)  # for the right to remove the old name
            await self._check_permission(parent)  # and to add the new one
            await self._call(self._files.names.rename, parent, name, parent, new_name, 0, CALLER.get())

    async def unlink(self, path: str) -> None:
        await self._remove(self._files.names.unlink, path)

    async def rmdir(self, path: str) -> None:
        await self._remove(self._files.names.rmdir, path)

    async def _remove(self, operation: Callable[..., object], path: str) -> None:
        parent, name = await self._walk(path)
        async with self._directory_locks[parent]:
            ino = await self._lookup(parent, name)
            await self._check_permission(parent)
            await self._call(operation, parent, name, CALLER.get())
        self._files.forget([ino])

    async def _resolve(self, path: str) -> int:
        ino = await self._child(*await self._walk(path))
        await self._getattr(ino)
        return ino

    async def _walk(self, path: str) -> tuple[int, bytes]:
        """Return the inode of a path's parent directory, and the path's last component."""
        await self._clock.turn()  # or thousands of ranks would keep the loop from renewing the leases
        *directories, last = path.encode().split(b"/")
        ino = self._files.root
        await self._getattr(ino)
        for name in directories:
            ino = await self._child(ino, name)
            await self._getattr(ino)
        return ino, last

    async def _child(self, parent: int, name: bytes) -> int:
        """Look up a name that must exist.

        The first lookup of a name waits for changes to the directory, and for concurrent lookups of the same name.
        """
        if (parent, name) in self._known_names:
            ino = await self._lookup(parent, name)
        else:
            async with self._directory_locks[parent]:
                name_lock = self._name_locks[parent, name]
            async with name_lock:
                ino = await self._lookup(parent, name)
        if not ino:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), name.decode())
        return ino

    async def _lookup(self, parent: int, name: bytes) -> int:
        """Return the inode of a name, or 0."""
        try:
            attr = await self._call(self._files.names.lookup, parent, name, CALLER.get())
        except FileNotFoundError:
            return 0
        if attr is None:
            return 0
        self._known_names.add((parent, name))
        return int(attr.ino)

    async def _check_permission(self, directory: int) -> None:
        await asyncio.sleep(0)  # a real mount receives invalidations between two requests of the kernel
        attr = await self._call(self._files.attributes.getattr, directory, None)
        if attr.fields.uid != CALLER.get().uid:
            try:
                await self._call(self._files.attributes.getxattr, directory, b"system.posix_acl_access", CALLER.get())
            except OSError as error:
                if error.errno != errno.ENODATA:
                    raise

    async def _getattr(self, ino: int) -> None:
        await self._call(self._files.attributes.getattr, ino, None)

    async def _call(self, operation: Callable[..., object], *arguments: object, **options: object) -> Any:
        try:
            if (renewal := self._files.check_lease()) is not None:
                await renewal
            return await result_of(operation(*arguments, **options))
        except FsError as error:
            raise OSError(error.errno, f"{operation.__name__}: {error}") from error
