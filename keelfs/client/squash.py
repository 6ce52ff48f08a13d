"""Maps callers to an anonymous user: root squash and all squash, as in NFS.

A mapped caller is `anon`, without groups and privileges. The mounting kernel knows only the original caller, so the server
checks every call of a mapped caller (`Caller.enforce`): changes, opens, listings, lookups, access(2). The kernel caches no
names on such a mount, so that every lookup is checked (mount.py).

    root    root is mapped. The kernel checks all other users (default_permissions), and lets root through to us.
    all     every user is mapped. The kernel checks nothing, because the permissions of the original caller do not matter.

An open descriptor keeps its rights: reads, writes and ftruncate are not checked again. But every write clears set-id bits.
The kernel exempts root, who is mapped here, and a handle does not show who writes through it.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Awaitable, Callable
from typing import Any, Final, NamedTuple

from keelfs.base.errors import ignoring
from keelfs.client.attr import Attr
from keelfs.client.files.namespace import cred_of
from keelfs.client.filesystem import FileSystem
from keelfs.client.one_user import OneUserCalls
from keelfs.client.operations import (
    FATTR_KILL_SUIDGID,
    FATTR_SIZE,
    WITH_CALLER,
    AttrChanges,
    Caller,
    Opened,
    Operations,
    OperationsWrapper,
    member,
)
from keelfs.protos import meta_pb2 as pb

NOBODY: Final = 65534
WHO: Final = ("none", "root", "all")


class Squash(NamedTuple):
    who: str = "none"
    anon_uid: int = NOBODY
    anon_gid: int = NOBODY
    inside: tuple[int, int] | None = None  # in a rootless namespace: the uid and gid that anon has there (one_user.py)

    @property
    def maps_all(self) -> bool:
        """Whether every caller becomes anon. In a rootless namespace that holds even if `who` is "none"."""
        return self.who == "all" or self.inside is not None

    def maps(self, caller: Caller) -> bool:
        return self.maps_all or (self.who == "root" and caller.uid == 0)

    def wrap(self, files: FileSystem) -> Operations:
        calls: Operations = files if self.who == "none" else SquashedCalls(files, self)
        return calls if self.inside is None else OneUserCalls(calls, files, (self.anon_uid, self.anon_gid), self.inside)

    @property
    def anon(self) -> Caller:
        """The anonymous caller. Its pid is 0, so that it does not get the real process's groups and capabilities."""
        return Caller(self.anon_uid, self.anon_gid, 0, enforce=True)


class SquashedCalls(OperationsWrapper):
    """The operations of a file system, with callers mapped according to `squash`."""

    def __init__(self, files: FileSystem, squash: Squash) -> None:
        super().__init__(files)
        self._files = files
        self._cache = files.cache
        self._maps = squash.maps
        self._anon = squash.anon
        # Calls that this class does not override only need their caller replaced.
        for name in WITH_CALLER - vars(SquashedCalls).keys():
            setattr(self, name, self._for_mapped(member(files, name)))

    def _map(self, caller: Caller) -> Caller:
        return self._anon if self._maps(caller) else caller

    def _for_mapped(self, method: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **keywords: Any) -> Any:
            return method(
                *[self._map(argument) if isinstance(argument, Caller) else argument for argument in arguments], **keywords
            )

        return call

    async def _require(self, ino: int, mask: int) -> None:
        """Raise EACCES unless anon has all permissions in `mask`."""
        await self._cache.meta.read(pb.Request(access=pb.Access(ino=ino, mask=mask, cred=cred_of(self._anon))))

    # names

    def lookup(self, parent: int, name: bytes, caller: Caller) -> Attr | Awaitable[Attr | None] | None:
        return self._checked_lookup(parent, name) if self._maps(caller) else self._files.names.lookup(parent, name, caller)

    async def _checked_lookup(self, parent: int, name: bytes) -> Attr | None:
        """Look up a name at the server, which checks anon's permissions. Cached answers may be meant for other callers."""
        tick = self._cache.attrs.tick
        request = pb.Request(lookup=pb.Lookup(parent=parent, name=name, cred=cred_of(self._anon)))
        with ignoring(errno.ENOENT):
            response = await self._cache.meta.read(request)
            attr = await self._cache.shown(self._cache.learn(response.attr, tick))
            self._files.names.note_in_trash(parent, name, attr, self._anon)
            return self._files.names.trash.note_lookup(parent, attr, self._anon)
        return None

    def opendir(self, ino: int, caller: Caller) -> Opened | Awaitable[Opened]:
        return self._checked_opendir(ino) if self._maps(caller) else self._files.listings.opendir(ino, caller)

    async def _checked_opendir(self, ino: int) -> Opened:
        await self._require(ino, os.R_OK)
        return self._files.listings.opendir(ino, self._anon)

    # files

    def write(
        self, ino: int, fh: int, offset: int, data: memoryview, kill_priv: bool, flags: int | None = None, pid: int = 0
    ) -> int | Awaitable[int]:
        return self._files.io.write(ino, fh, offset, data, True, flags, pid)

    # attributes

    def access(self, ino: int, mask: int, caller: Caller) -> Awaitable[None] | None:
        return self._require(ino, mask & (os.R_OK | os.W_OK | os.X_OK)) if self._maps(caller) else None

    def getxattr(self, ino: int, name: bytes, caller: Caller) -> bytes | Awaitable[bytes]:
        is_virtual = self._files.attributes.virtual_of(name) is not None
        return self._files.attributes.getxattr(ino, name, caller if is_virtual else self._map(caller))

    async def setattr(self, ino: int, changes: AttrChanges, fh: int | None, caller: Caller) -> Attr:
        if not self._maps(caller):
            return await self._files.attributes.setattr(ino, changes, fh, caller)
        if not changes.valid & FATTR_SIZE:
            return await self._files.attributes.setattr(ino, changes, fh, self._anon)
        # Check the permission of a truncate(2) now, before the client drops dirty data beyond the new end.
        if fh is None:
            await self._require(ino, os.W_OK)
        unchecked = self._anon._replace(enforce=False)
        return await self._files.attributes.setattr(
            ino, changes._replace(valid=changes.valid | FATTR_KILL_SUIDGID), fh, unchecked
        )
