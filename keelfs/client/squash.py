"""Maps callers to an anonymous user: root squash and all squash, as in NFS.

A mapped caller is `anon`, without groups and privileges. The mounting kernel knows only the original caller, so the server
checks everything that a mapped caller does (`Cred.enforce`): changes, opens, listings, lookups, access(2). The kernel caches no
names on such a mount, so that every lookup is checked (mount.py).

    root    root is mapped. The kernel checks all other users (default_permissions), and lets root through to us.
    all     every user is mapped. The kernel checks nothing, because the permissions of the original caller do not matter.

An open descriptor keeps its rights: reads, writes and ftruncate are not checked again. But a write by a mapped caller clears
set-id bits, even if the kernel saw a write by root.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Awaitable, Callable
from typing import Any, Final, NamedTuple

from keelfs.base.errors import FsError
from keelfs.client.attr import Attr
from keelfs.client.data.data_api import DataPath
from keelfs.client.files.namespace import cred_of
from keelfs.client.files.quota_reservation import QuotaReservation
from keelfs.client.filesystem import DEFAULTS, FileSystem, Options
from keelfs.client.operations import FATTR_KILL_SUIDGID, FATTR_SIZE, Caller, Changes, Opened
from keelfs.client.session.meta_api import MetaApi
from keelfs.protos import meta_pb2 as pb

NOBODY: Final = 65534
WHO: Final = ("none", "root", "all")

#: Operations for which replacing the caller is enough. The others are methods below.
_MAPPED: Final = (
    *("mkdir", "mknod", "symlink", "link", "unlink", "rmdir", "rename"),
    *("stored_xattr", "listxattr", "setxattr", "removexattr", "setflags"),
    *("fallocate", "copy_range"),
)


class Squash(NamedTuple):
    who: str = "none"
    anon_uid: int = NOBODY
    anon_gid: int = NOBODY

    def maps(self, caller: Caller) -> bool:
        return self.who == "all" or (self.who == "root" and caller.uid == 0)

    @property
    def anon(self) -> Caller:
        """The anonymous caller. Its process number is 0, so that it does not get the real process's groups and capabilities."""
        return Caller(self.anon_uid, self.anon_gid, 0, enforce=True)


class SquashedFileSystem(FileSystem):
    """A FileSystem that maps callers as `squash` says."""

    def __init__(
        self,
        meta: MetaApi,
        data: DataPath,
        squash: Squash,
        options: Options = DEFAULTS,
        *,
        room: QuotaReservation | None = None,
    ) -> None:
        super().__init__(meta, data, options, room=room)
        self._maps = squash.maps
        self._anon = squash.anon
        self._theirs: set[int] = set()  # handles that a mapped caller opened
        for name in _MAPPED:
            setattr(self, name, self._for_mapped(getattr(self, name)))
        self._plain_lookup, self.lookup = self.lookup, self._lookup
        self._plain_create, self.create = self.create, self._create
        self._plain_tmpfile, self.tmpfile = self.tmpfile, self._tmpfile
        self._plain_open, self.open = self.open, self._open
        self._plain_opendir, self.opendir = self.opendir, self._opendir  # type: ignore[assignment]
        self._plain_setattr, self.setattr = self.setattr, self._setattr
        self._plain_write, self.write = self.write, self._write
        self._plain_release, self.release = self.release, self._release
        self.access = self._access

    def _map(self, caller: Caller) -> Caller:
        return self._anon if self._maps(caller) else caller

    def _for_mapped(self, method: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **more: Any) -> Any:
            return method(*[self._map(one) if isinstance(one, Caller) else one for one in arguments], **more)

        return call

    async def _require(self, ino: int, mask: int) -> None:
        """Raise EACCES unless anon has all permissions in `mask`."""
        await self.known.meta.read(pb.Request(access=pb.Access(ino=ino, mask=mask, cred=cred_of(self._anon))))

    # names

    def _lookup(self, parent: int, name: bytes, caller: Caller) -> Attr | Awaitable[Attr | None] | None:
        return self._checked_lookup(parent, name) if self._maps(caller) else self._plain_lookup(parent, name, caller)

    async def _checked_lookup(self, parent: int, name: bytes) -> Attr | None:
        """Ask the server, which checks anon's permissions: the cache holds answers for other callers."""
        tick = self.known.attrs.tick
        request = pb.Request(lookup=pb.Lookup(parent=parent, name=name, cred=cred_of(self._anon)))
        try:
            response = await self.known.meta.read(request)
        except FsError as error:
            if error.errno == errno.ENOENT:
                return None
            raise
        return self.known.local(self.known.learn(response.attr, tick))

    def _opendir(self, ino: int, caller: Caller) -> Opened | Awaitable[Opened]:
        return self._checked_opendir(ino) if self._maps(caller) else self._plain_opendir(ino, caller)

    async def _checked_opendir(self, ino: int) -> Opened:
        await self._require(ino, os.R_OK)
        return self._plain_opendir(ino, self._anon)

    # files

    async def _create(self, parent: int, name: bytes, mode: int, umask: int, flags: int, caller: Caller) -> tuple[Attr, Opened]:
        attr, opened = await self._plain_create(parent, name, mode, umask, flags, self._map(caller))
        return attr, self._opened(opened, caller)

    async def _tmpfile(self, parent: int, mode: int, umask: int, flags: int, caller: Caller) -> tuple[Attr, Opened]:
        attr, opened = await self._plain_tmpfile(parent, mode, umask, flags, self._map(caller))
        return attr, self._opened(opened, caller)

    async def _open(self, ino: int, flags: int, caller: Caller) -> Opened:
        return self._opened(await self._plain_open(ino, flags, self._map(caller)), caller)

    def _opened(self, opened: Opened, caller: Caller) -> Opened:
        if self._maps(caller):
            self._theirs.add(opened.fh)
        return opened

    def _write(self, ino: int, fh: int, offset: int, data: memoryview, kill_priv: bool) -> int | Awaitable[int]:
        return self._plain_write(ino, fh, offset, data, kill_priv or fh in self._theirs)

    def _release(self, ino: int, fh: int) -> None:
        self._theirs.discard(fh)
        self._plain_release(ino, fh)

    # attributes

    def _access(self, ino: int, mask: int, caller: Caller) -> Awaitable[None] | None:
        return self._require(ino, mask & (os.R_OK | os.W_OK | os.X_OK)) if self._maps(caller) else None

    async def _setattr(self, ino: int, changes: Changes, fh: int | None, caller: Caller) -> Attr:
        if not self._maps(caller):
            return await self._plain_setattr(ino, changes, fh, caller)
        if not changes.valid & FATTR_SIZE:
            return await self._plain_setattr(ino, changes, fh, self._anon)
        if fh is None:  # before the client drops data beyond the new end
            await self._require(ino, os.W_OK)
        allowed = self._anon._replace(enforce=False)
        return await self._plain_setattr(ino, changes._replace(valid=changes.valid | FATTR_KILL_SUIDGID), fh, allowed)
