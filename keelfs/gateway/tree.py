"""The files and directories of one access key, as both protocols use them.

- Only regular files and directories with UTF-8 names exist here. No symbolic link is followed, so no path leads outside.
- A new file has no name until it is complete. If the gateway dies, the servers remove the file when its session ends.
- Gateways replace or remove a file only while they hold a lock on it, so a condition on the old file holds until the change.

Errors are FsError.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import fcntl
import os
import stat
import weakref
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Final

from keelfs.api.entries import NameOrder, place
from keelfs.api.file_handle import PIECE_BYTES, FileHandle
from keelfs.api.parallel import for_each
from keelfs.api.paths import PathResolver, is_directory
from keelfs.api.protection import Origin, Protector
from keelfs.base.buffers import Buffer, joined
from keelfs.base.errors import FsError, ignoring
from keelfs.base.log import get_logger
from keelfs.base.tasks import result_of
from keelfs.client.attr import Attr, data_version_of, inode_flags_of, lacks_xattrs, mode_of, parse, size_of
from keelfs.client.files.locks import LAST, LOCK_RECORD
from keelfs.client.files.namespace import NAME_MAX, RENAME_NOREPLACE, STAGED, cred_of
from keelfs.client.operations import FIXED_FL, DirItem, LockRange
from keelfs.core.inode.protection import UMASK, names_of
from keelfs.core.model import DIRECTORY_TYPE
from keelfs.protos import meta_pb2 as pb

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from keelfs.api.client import Client
    from keelfs.client.junctions.routing import Junctions
    from keelfs.client.operations import Caller
    from keelfs.client.session.meta_client import MetaClient

#: The names from the key's directory down to a file.
Names = tuple[bytes, ...]
#: Gets the file that is about to be replaced or removed, or None, and raises to prevent that.
Condition = Callable[[Attr | None], Awaitable[None]]

_log = get_logger(__name__)

STAGED_S: Final = 60  # a hidden name of `link_over` that is older has been left by a crash
LOCK_WAIT_S: Final = 20.0
GONE: Final = (errno.ENOENT, errno.ESTALE)
#: The types of entries that a gateway shows.
_SHOWN: Final = (stat.S_IFREG >> 12, stat.S_IFDIR >> 12)
_LOOKUPS: Final = 256  # at a time


def is_name(name: bytes) -> bool:
    """Whether a file or directory of this name can be used through a gateway."""
    if name in (b"", b".", b"..") or len(name) > NAME_MAX or b"\0" in name or name.startswith(STAGED):
        return False
    return name.isascii() or name.decode(errors="ignore").encode() == name


class GatewayFile(FileHandle):
    """A file that requests read or append to. `attr` is from the open or the last `sync`. `size` includes appended bytes."""

    def __init__(self, files: Junctions, caller: Caller, attr: Attr, fh: int) -> None:
        super().__init__(files, attr.ino, fh)
        self._caller = caller
        self.attr = attr
        self.size = size_of(attr)
        self.origins: list[Origin] = []  # the files from which its data was copied

    async def read_exactly(self, offset: int, size: int) -> Sequence[Buffer]:
        """Read a range as views of the client's memory. ESTALE if a mount has changed the contents."""
        data = await self.read_once(offset, size)
        await self._require_unchanged()
        if sum(map(len, data)) != size:
            raise FsError(errno.ESTALE, "the file was shortened while it was read")
        return data

    async def pieces(self, start: int, stop: int) -> AsyncIterator[Buffer]:
        """Yield a range in pieces that end at multiples of PIECE_BYTES, so that most lie in one block and need no copy."""
        while start < stop:
            end = min(start - start % PIECE_BYTES + PIECE_BYTES, stop)
            yield joined(await self.read_exactly(start, end - start))
            start = end

    async def _require_unchanged(self) -> None:
        if data_version_of(await self.getattr()) != data_version_of(self.attr):
            raise FsError(errno.ESTALE, "the file was changed while it was read")

    async def append(self, data: Buffer) -> None:
        await self.write(self.size, data)
        self.size += len(data)

    async def append_from(self, source: GatewayFile, start: int, stop: int) -> None:
        """Share the blocks of a range. Only if the servers refuse that, copy the bytes."""
        try:
            if await self.share(self.size, source, start, stop - start, self._caller) < stop - start:
                raise FsError(errno.ESTALE, "the file was shortened while it was copied")
            self.size += stop - start
        except FsError as error:
            if error.errno not in (errno.EOPNOTSUPP, errno.EXDEV):
                raise
            async for piece in source.pieces(start, stop):
                await self.append(piece)
        await source._require_unchanged()

    async def sync(self) -> None:
        await self.fsync()
        self.attr = await self.getattr()

    async def lock(self) -> None:
        """Lock the file's last possible byte, where the lock hinders few programs. EAGAIN if it is locked."""
        wanted = LockRange(self.fh, LOCK_RECORD, fcntl.F_WRLCK, LAST, LAST, 0)
        await result_of(self.files.locks.setlk(self.ino, self.fh, wanted, wait=False))


class Tree:
    def __init__(self, client: Client) -> None:
        self._client, self._meta, self._files = client, client.meta, client.files
        self._terms = client.meta.terms
        self._paths = PathResolver(client)
        self._name_locks: weakref.WeakValueDictionary[tuple[int, bytes], asyncio.Lock] = weakref.WeakValueDictionary()

    @property
    def _caller(self) -> Caller:
        return self._paths.caller

    @property
    def protector(self) -> Protector:
        return Protector(self._paths)

    @property
    def is_connected(self) -> bool:
        return self._meta.connected

    @property
    def may_change(self) -> bool:
        """Whether the grant allows more than reading and adding."""
        return self._meta.terms.read_write

    # reading

    async def find(self, names: Names) -> Attr | None:
        """The attributes at a path, or None."""
        way = await self._way(names)
        return way[-1] if len(way) > len(names) else None

    async def origin(self, source: Names, attr: Attr, target: Names) -> Origin:
        """What protects the source of a copy, which has these attributes."""
        if len(above := await self._way(source[:-1])) < len(source):
            raise FsError(errno.ESTALE, "the source was moved while it was copied")
        return await self.protector.origin([*above, attr], await self._way(target[:-1]), self.protector)

    async def _way(self, names: Names) -> list[Attr]:
        """The attributes along a path, as far as it exists. Each request begins here, so it checks the lease and the grant."""
        self._files.check_lease()
        if self._terms != self._meta.terms:  # the grant may name another user now
            self._terms, self._paths = self._meta.terms, PathResolver(self._client)
        way = [await result_of(self._files.attributes.getattr(self._meta.root, None))]
        for name in names:
            if not is_directory(way[-1]) or (child := await self.child(way[-1], name)) is None:
                break
            way.append(child)
        return way

    async def child(self, parent: Attr, name: bytes) -> Attr | None:
        found = await self._look_up(parent, name) if is_name(name) else None
        return found if found is not None and mode_of(found) >> 12 in _SHOWN else None

    async def _look_up(self, parent: Attr, name: bytes) -> Attr | None:
        await self._paths.require(parent, os.X_OK)
        return await result_of(self._files.names.lookup(parent.ino, name, self._caller))

    async def names(self, directory: Attr) -> NameOrder:
        """A directory's names in order, to pass to `first`."""
        await self._paths.require(directory, os.R_OK)
        return NameOrder(self._paths, directory.ino)

    async def first(self, directory: Attr, names: NameOrder, start: bytes) -> DirItem | None:
        """Like `NameOrder.first`, among the entries that exist here."""
        while (item := await names.first(start)) is not None and not (item.type in _SHOWN and is_name(item.name)):
            if item.name.startswith(STAGED):
                await self._sweep(directory, item.name)
            start = place(item) + b"\0"
        return item

    async def is_empty(self, directory: Attr) -> bool:
        return await self.first(directory, await self.names(directory), b"") is None

    async def listed(self, directory: Attr, item: DirItem) -> Attr | None:
        """Like `child`, for an entry of a listing."""
        await self._paths.require(directory, os.X_OK)
        return item.attr or await self.child(directory, item.name)

    async def members(self, directory: Attr, most: int, *, files: bool = True) -> dict[bytes, Attr]:
        """The subdirectories, and with `files` the files, by name. ENOSPC if they are more than `most`."""
        names, items, start = await self.names(directory), list[DirItem](), b""
        while (item := await self.first(directory, names, start)) is not None:
            start = place(item) + b"\0"
            if files or item.type == DIRECTORY_TYPE:
                items.append(item)
            if len(items) > most:
                raise FsError(errno.ENOSPC, f"this request cannot list a directory with more than {most} names")
        found: dict[bytes, Attr | None] = dict.fromkeys([item.name for item in items])

        async def describe(item: DirItem) -> None:
            found[item.name] = await self.listed(directory, item)

        await for_each(items, describe, _LOOKUPS)
        return {name: attr for name, attr in found.items() if attr is not None}

    async def _sweep(self, directory: Attr, name: bytes) -> None:
        """Remove a hidden name that `link_over` has left. If its client was only slow, the rename fails."""
        with contextlib.suppress(FsError):
            found = await self._look_up(directory, name)
            if found is not None and self._meta.time.now_ns() / 1e9 - found.fields.ctime_s > STAGED_S:
                await self._files.names.unlink(directory.ino, name, self._caller)

    async def open(self, attr: Attr) -> GatewayFile:
        await self._paths.require(attr, os.R_OK)
        fh = (await self._files.io.open(attr.ino, os.O_RDONLY, self._caller)).fh
        try:
            return GatewayFile(self._files, self._caller, await result_of(self._files.attributes.getattr(attr.ino, fh)), fh)
        except BaseException:
            self._files.locks.release(attr.ino, fh)
            raise

    async def open_path(self, names: Names) -> GatewayFile | None:
        """Open the file at a path; None unless it is a file. Looks again if the file is replaced meanwhile."""
        attempts = Attempts()
        while True:
            await attempts.wait()
            found = await self.find(names)
            with ignoring(*GONE):
                return None if found is None or is_directory(found) else await self.open(found)

    async def attribute(self, attr: Attr, name: bytes) -> bytes:
        """The value of an extended attribute; empty if it is missing or may not be read."""
        if not lacks_xattrs(attr):
            with ignoring(errno.ENODATA, errno.EACCES, *GONE):
                return await result_of(self._files.attributes.getxattr(attr.ino, name, self._caller))
        return b""

    # changing

    async def set_attribute(self, attr: Attr, name: bytes, value: bytes, flags: int = 0) -> None:
        await self._files.attributes.setxattr(attr.ino, name, value, flags, self._caller)

    async def make_directory(self, parent: Attr, name: bytes) -> Attr:
        return await self._files.names.mkdir(parent.ino, _valid(name), 0o777, UMASK, self._caller)

    async def copy_directory(self, origin: Origin, parent: Attr, name: bytes) -> Attr:
        return await self.protector.copy_directory(origin, parent, _valid(name), UMASK)

    async def remove_directory(self, parent: Attr, names: Names, directory: Attr) -> None:
        """Remove a directory, and log the protection that a new one would lack."""
        losses = await self.protector.own_protection(directory)
        await self._files.names.rmdir(parent.ino, _valid(names[-1]), self._caller)
        if losses:
            _log.warning("a directory is removed with its protection", path=b"/".join(names).decode(), had=names_of(losses))

    async def require_plain(self, parent: Attr, name: bytes, directory: Attr) -> None:
        """Raise EPERM if somebody has given a directory its own protection."""
        if losses := await self.protector.deliberate_protection(parent, directory):
            raise FsError(errno.EPERM, f"{name.decode()} would lose its protection ({names_of(losses)}); remove it on a mount")

    async def remove_marked(self, parent: Attr, name: bytes, attribute: bytes, value: bytes) -> None:
        """Remove a directory. ENODATA unless its attribute has this value then; EPERM if it has its own protection."""
        await self._files.names.rmdir_marked(parent.ino, _valid(name), attribute, value, self._caller)

    async def move(self, parent: Attr, name: bytes, parent2: Attr, name2: bytes, *, replace: bool) -> None:
        old = await self._look_up(parent2, _valid(name2))
        if old is not None and mode_of(old) >> 12 not in _SHOWN:
            raise FsError(errno.EISDIR, "a special file has this name")
        flags = 0 if replace else RENAME_NOREPLACE
        await self._files.names.rename(parent.ino, _valid(name), parent2.ino, name2, flags, self._caller)

    async def unnamed(self, directory: Attr) -> GatewayFile:
        """A new file, with the group and the ACL that this directory gives it."""
        attr, opened = await self._files.io.tmpfile(directory.ino, stat.S_IFREG | 0o666, UMASK, os.O_RDWR, self._caller)
        return GatewayFile(self._files, self._caller, attr, opened.fh)

    async def publish(self, file: GatewayFile, parent: Attr, name: bytes, condition: Condition) -> None:
        """Give a synced file its permissions, and then its name. EISDIR if something other than a file has the name."""
        attempts = Attempts()
        while True:
            await attempts.wait()
            async with self._locked(parent, _valid(name)) as old:
                meta = self._files.client_at(parent.ino).meta
                session = meta.session_id
                await condition(old)
                # The hidden name would have to stay.
                if old is not None and (not meta.terms.read_write or inode_flags_of(parent) & FIXED_FL):
                    raise FsError(errno.EPERM, "files may only be added here")
                await self.protector.protect_file(file.ino, parent, name, old, file.origins)
                if old is not None:
                    _require_session(meta, session)
                    return await self._files.names.link_over(file.attr.ino, parent.ino, name, self._caller)
                with ignoring(errno.EEXIST):
                    await self._files.names.link(file.attr.ino, parent.ino, name, self._caller)
                    return None

    async def remove(self, parent: Attr, name: bytes, condition: Condition) -> None:
        """Remove a file, if there is one. EISDIR if something else has the name."""
        async with self._locked(parent, _valid(name)) as old:
            meta = self._files.client_at(parent.ino).meta
            session = meta.session_id
            await condition(old)
            if old is not None:
                _require_session(meta, session)
                with ignoring(errno.ENOENT):
                    await self._files.names.unlink(parent.ino, name, self._caller)

    @contextlib.asynccontextmanager
    async def _locked(self, parent: Attr, name: bytes) -> AsyncIterator[Attr | None]:
        """The file that has the name, and keeps it against other gateways. None: the name is free, but not reserved."""
        async with self._name_locks.setdefault((parent.ino, name), asyncio.Lock()):
            attempts = Attempts()
            while True:
                await attempts.wait()
                old = await self._ask(parent, name)
                if old is not None and not stat.S_ISREG(mode_of(old)):
                    raise FsError(errno.EISDIR, "a directory or a special file has this name")
                if old is None:
                    yield None
                    return
                with contextlib.ExitStack() as stack:
                    now = None
                    with ignoring(errno.EAGAIN, *GONE):
                        await stack.enter_context(await self.open(old)).lock()
                        now = await self._ask(parent, name)
                    if now is not None and now.ino == old.ino:
                        yield now
                        return

    async def _ask(self, parent: Attr, name: bytes) -> Attr | None:
        """A lookup that no cache answers."""
        with ignoring(errno.ENOENT):
            async with self._files.using(parent.ino) as (home, ino):
                asking = pb.Lookup(parent=ino, name=name, cred=cred_of(self._caller))
                found = parse((await home.meta.read(pb.Request(lookup=asking))).attr)
            self._files.recall(found.ino, home.meta.url.volume)
            return found
        return None


def _require_session(meta: MetaClient, session: int) -> None:
    if meta.session_id != session:
        raise FsError(errno.EAGAIN, "the session ended, and with it the lock")


def _valid(name: bytes) -> bytes:
    if not is_name(name):
        raise FsError(errno.EINVAL, "a file cannot have this name")
    return name


class Attempts:
    """The growing pauses before the attempts to change a file that others change too."""

    def __init__(self) -> None:
        self._waited_s = self._next_s = 0.0

    async def wait(self) -> None:
        """Pause before the next attempt, but not before the first. EAGAIN after LOCK_WAIT_S."""
        if self._waited_s > LOCK_WAIT_S:
            raise FsError(errno.EAGAIN, "the file is locked, or others keep changing it")
        if self._next_s:
            await asyncio.sleep(self._next_s)
        self._waited_s += self._next_s
        self._next_s = min(2 * self._next_s + 0.001, 0.1)
